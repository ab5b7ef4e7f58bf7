//! A running node: its components and its graceful shutdown. Startup is in [`super::start`].
//!
//! Shutdown transfers leadership first, and then stops the components in reverse order.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_machine::clock::Clock;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::Member;
use nodenomad_model::id::NodeId;
use nodenomad_model::memory::Budgets;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{KnownKeys, Secrets};
use nodenomad_net::peers::Peers;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::{Address, Transport};
use tokio::sync::{oneshot, watch};

use super::http::{HttpPort, ProbeServer, ProbedNode};
use crate::joining::formation::options::FormationDeps;
use crate::liveness::incarnation::IncarnationError;
use crate::liveness::{catch_up, handover};
pub use nodenomad_machine::member::StopReason;
use nodenomad_machine::process::{ProcessorSupply, UsageSample};
use nodenomad_machine::wall_clock::WallClock;
use nodenomad_replication::replica::ReplicaError;
use nodenomad_replication::shards::Shards;
use nodenomad_store::{Deletions, ExpiringHashes, StoreOptions};
use nodenomad_wal::{Wal, WalError, WalOptions};

use crate::meta::addresses::{self, AddressBook};
use crate::meta::bootstrap::BootstrapError;
use crate::meta::reports::NodeReports;
use crate::metadata_view::ClusterView;
use crate::metrics::Metrics;
use crate::readiness::Readiness;
use crate::serve::NodeRequestHandler;

/// The dependencies and configuration of a node, which are either real or simulated.
pub struct NodeDeps {
    pub disk: Arc<dyn Disk>,
    pub transport: Arc<dyn Transport>,
    pub exec: Exec,
    pub wall_clock: Arc<dyn WallClock>,
    pub rng: Rng,
    pub member: Member,
    /// The address at which other nodes reach this one: HOST:PORT.
    pub advertise: String,
    /// The label of a [`nodenomad_model::metadata::locality::Locality`].
    pub zone: String,
    /// `None` keeps the recorded weight.
    pub weight: Option<u32>,
    /// The normalized [`nodenomad_model::metadata::label`]s with which the node was started.
    pub labels: Vec<String>,
    /// The fingerprint of the cluster's CA, which join tokens pin. Empty on an insecure cluster.
    pub ca_fingerprint: String,
    pub secrets: Secrets,
    /// The cluster's CA. Set only while bootstrapping a secure cluster.
    pub authority: Option<AuthorityRecord>,
    /// Set if the node runs with a list of founders.
    pub formation: Option<FormationDeps>,
    pub wal: WalOptions,
    pub store: StoreOptions,
    /// Receives the progress of the start.
    pub readiness: Readiness,
    pub budgets: Budgets,
    /// Returns free memory to the operating system. Called on a blocking thread.
    pub release_memory: fn(),
    /// Reads the resource usage of the process.
    pub resource_usage: fn() -> UsageSample,
    /// Reads how much processor time the process can get.
    pub processor_supply: fn() -> ProcessorSupply,
    /// The memory that the process may use.
    pub memory_limit_bytes: u64,
}

/// Why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("cannot use the write-ahead log")]
    Wal(#[from] WalError),
    #[error("cannot open a replica")]
    Replica(#[from] ReplicaError),
    #[error("cannot bootstrap the cluster")]
    Bootstrap(#[from] BootstrapError),
    #[error("the meta shard replica named in member.json does not match the replica on disk")]
    MetaReplicaMismatch,
    /// The node must not vote or acknowledge entries under its old IDs again.
    #[error("this node has run before, but its write-ahead log is gone")]
    LogMissing,
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
}

/// A running member. Dropping it stops nothing; call [`Node::shutdown`].
pub struct Node {
    pub member: Member,
    pub shards: Shards,
    pub view: ClusterView,
    pub metrics: Arc<Metrics>,
    pub reports: NodeReports,
    pub requests: Arc<NodeRequestHandler>,
    pub wal: Wal,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) peers: Peers,
    pub(crate) budgets: Budgets,
    pub(crate) deletions: Arc<Deletions>,
    pub(crate) expiring_hashes: Arc<ExpiringHashes>,
    pub(crate) http_port: Arc<HttpPort>,
    pub(crate) exec: Exec,
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) stopped: watch::Receiver<Option<StopReason>>,
}

/// A node, for the services that run in it with its privileges: scheduled backups and the host of the gateways.
/// Protocol code never gets this handle.
#[derive(Clone)]
pub struct NodeHandle {
    pub node: NodeId,
    /// The node's advertised address.
    pub quic: String,
    pub transport: Arc<dyn Transport>,
    pub exec: Exec,
    pub view: ClusterView,
    /// The keys of the certificates that are valid.
    pub known: watch::Receiver<Arc<KnownKeys>>,
    pub requests: Arc<NodeRequestHandler>,
    pub clock: Clock,
    pub cluster_id: String,
    /// The cluster runs without authentication.
    pub insecure: bool,
    pub budgets: Budgets,
    pub deletions: Arc<Deletions>,
    pub expiring_hashes: Arc<ExpiringHashes>,
    pub http_port: Arc<HttpPort>,
    stop: watch::Receiver<bool>,
}

impl NodeHandle {
    /// Spawns a task that is dropped when the node stops.
    pub fn until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        until_stopped(self.exec, self.stop.clone(), Box::pin(task));
    }

    /// Returns when the node begins to stop. Requests in progress then have `DRAIN_TIME` to finish.
    pub async fn stopping(&self) {
        // An error means that the node was dropped.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }
}

fn until_stopped(exec: Exec, mut stop: watch::Receiver<bool>, task: BoxFuture<'static, ()>) {
    exec.spawn(async move {
        tokio::select! {
            biased;
            // An error means that the node was dropped.
            _ = stop.wait_for(|stop| *stop) => {}
            () = task => {}
        }
    });
}

/// How long shutdown waits for requests in progress.
const DRAIN_TIME: Duration = Duration::from_millis(500);

impl Node {
    /// Connects the HTTP monitoring endpoints to this node. Their port closes when the node stops.
    pub fn serve_http(&self, server: ProbeServer) {
        server.attach(self.start_probes(), self.http_port.clone());
        self.until_stopped(async move {
            let _server = server;
            std::future::pending::<()>().await;
        });
    }

    /// Returns the components that the probes read.
    pub fn start_probes(&self) -> ProbedNode {
        ProbedNode { requests: self.requests.clone(), wal: self.wal.clone(), metrics: self.metrics.clone() }
    }

    /// Holds `readiness` until the rule of [`catch_up`] is met, and whenever no peer reaches the node's address. The
    /// receiver completes when the node has caught up.
    pub fn catch_up(&self, readiness: &Readiness) -> oneshot::Receiver<()> {
        self.until_stopped(self.requests.heartbeats.own_address().gate(readiness.clone()));
        let (own, hold) = (self.member.node, readiness.hold("catching up"));
        let requests = self.requests.clone();
        let may_lack_holds = self.shards.parts().may_lack_holds.clone();
        may_lack_holds.store(true, Ordering::Relaxed);
        let on_metadata = move || {
            _ = requests.metadata_caught_up.set(());
            may_lack_holds.store(false, Ordering::Relaxed);
        };
        let caught_up = catch_up::run(own, self.shards.clone(), self.view.clone(), hold, on_metadata);
        let (sender, receiver) = oneshot::channel();
        let view = self.view.clone();
        self.until_stopped(async move {
            let hold = caught_up.await;
            // The caller may have stopped waiting.
            let _ = sender.send(());
            catch_up::wait_for_voters(view, hold).await;
        });
        receiver
    }

    pub(crate) fn until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        until_stopped(self.exec, self.stop.subscribe(), Box::pin(task));
    }

    /// The handle for services that run in this node. `quic` is its advertised address.
    pub fn handle(&self, quic: String) -> NodeHandle {
        NodeHandle {
            node: self.member.node,
            quic,
            transport: self.transport.clone(),
            exec: self.exec,
            view: self.view.clone(),
            known: self.addresses.keys().watch(),
            requests: self.requests.clone(),
            clock: self.requests.clock.clone(),
            cluster_id: self.member.cluster_id.clone(),
            insecure: self.member.insecure,
            budgets: self.budgets,
            deletions: self.deletions.clone(),
            expiring_hashes: self.expiring_hashes.clone(),
            http_port: self.http_port.clone(),
            stop: self.stop.subscribe(),
        }
    }

    /// Searches for other members at these addresses while no leader of the meta shard is known.
    pub fn discover_members(&self, candidates: Vec<Address>) {
        self.exec.spawn(addresses::probe_seeds(self.addresses.clone(), candidates, self.transport.clone()));
    }

    /// Waits until the node stops on its own, and returns the reason.
    pub async fn stopped(&self) -> StopReason {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await {
            Ok(why) => why.clone().expect("`wait_for` returns only once a reason is set"),
            Err(_) => StopReason::Requested,
        }
    }

    /// Transfers leadership, drains requests in progress, flushes and closes the node.
    pub async fn shutdown(&self) {
        self.reports.set_leaving();
        self.stop.send_replace(true);
        handover::transfer_all(&self.shards, &self.requests.heartbeats).await;
        tokio::time::sleep(DRAIN_TIME).await;
        self.transport.close().await;
        self.requests.audit.close().await;
        let disk_space = &self.requests.disk_space;
        // Flush only if that leaves the reserve for the next start. The log retains unflushed data.
        self.shards
            .close_all(async |bytes| disk_space.check().is_ok() && disk_space.fits_flush(bytes).await)
            .await;
        self.wal.close().await;
    }
}
