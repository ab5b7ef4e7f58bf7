//! A production node, with real files, QUIC and clocks. No other module refers to these implementations.
//!
//! [`data_dir`] manages the state that persists across restarts, including bootstrapping and joining.
//! `addresses` chooses the listen and advertised addresses, `certificate` renews the node's certificate, and
//! `revocation` detects when that certificate is revoked. `peers` forms a cluster from a list of founders,
//! and [`lan`] finds members without one. `old_directory` starts a cluster that skips cluster versions.

pub mod lan;
pub mod data_dir;
mod certificate;
mod addresses;
mod revocation;
mod peers;
mod previous_address;
mod old_directory;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use crate::joining::enrollment::IDENTITY_FILE;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::heap;
use nodenomad_machine::process::{self, memory_bytes};
use nodenomad_model::id::{NodeId, ShardId, format_nodes};
use nodenomad_model::memory::Budgets;
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::NodeRecord;
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, IdentityError, Secrets, fingerprint, key_hash};
use nodenomad_net::rng::Rng;
use nodenomad_net::scheduler::Scheduler;
use nodenomad_net::transport::{Address, Transport};
use nodenomad_net::wire::{AdminRequest, TokenNew, admin_request};
use tokio::sync::oneshot;

use super::http::STARTING;
use super::running::{Node, NodeDeps, NodeError};
pub use super::running::{NodeHandle, StopReason};
use crate::features::history_recorder::recorder::Recorder;
use crate::joining::enrollment::{InitError, Initialised};
use crate::joining::formation::candidate::FormationError;
use crate::joining::formation::neighbors::Neighbors;
use crate::joining::formation::options::FormationOptions;
use crate::joining::formation::registry;
use crate::liveness::incarnation::is_log_outdated;
use crate::meta::controller::admin::AdminError;
use crate::meta::join::{self, JoinError};
use crate::readiness::Readiness;
pub use addresses::HTTP_ADDRESS_FILE;
use addresses::{bind, bind_http, choose_listen_address};
use certificate::CertificateRenewer;
pub use data_dir::NodeFile;
use data_dir::initialise;
use lan::{Announcement, Lan, LanError, OtherClusters};
use nodenomad_machine::storage::{self, Encryption, Storage, StorageError, StorageOptions};
use nodenomad_machine::wall_clock::SystemWallClock;
use nodenomad_store::{FeedBudget, MemoryBudget, RunOptions, StoreOptions};
use nodenomad_wal::WalOptions;
use previous_address::check_previous_address;

/// How long startup waits for the cluster before reporting the node as ready anyway.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long startup waits for the node to catch up, so that `/readyz` usually succeeds as soon as `node.json` exists.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The lifetime and number of uses of the join token that a bootstrap prints on a terminal.
const FIRST_TOKEN: TokenNew = TokenNew { ttl_ms: 24 * 3600 * 1000, uses: 100 };
/// Run files can keep the open file limit divided by this number open, up to the maximum. The rest is for the replicas'
/// manifests, the log and connections.
const RUN_DESCRIPTORS_DIVISOR: u64 = 4;
const RUN_DESCRIPTORS_MAX: u64 = 16_384;
/// The placeholder for the CA fingerprint in the join tokens of an insecure cluster.
const NO_FINGERPRINT: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// How a data directory becomes part of a cluster. If it already belongs to one, only the join addresses
/// matter: the node searches there if it cannot find the other members.
#[derive(Clone, Debug, Default)]
pub enum InitMode {
    /// The directory must already belong to a cluster.
    #[default]
    Resume,
    /// Create a new cluster, with the initial shards split at these keys.
    Bootstrap { split_at: Vec<Vec<u8>> },
    /// Join the cluster that one of these addresses belongs to. The token is only needed to become a member.
    Join { addresses: Vec<Address>, token: String },
    /// Join the cluster of these founders, or found it with them. A member keeps polling them.
    Peers(FormationOptions),
}

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    pub data_dir: PathBuf,
    pub storage: StorageOptions,
    pub start: InitMode,
    /// Announces the node on the local network, and looks for the members there instead of at the addresses in
    /// `start`.
    pub lan: bool,
    /// The UDP address for members and clients. Port 0 selects a free port, which is reused at the next
    /// start.
    pub listen: SocketAddr,
    /// The TCP address for HTTP. Defaults to `listen`.
    pub http_listen: Option<SocketAddr>,
    /// HOST or HOST:PORT at which other nodes reach this one. Defaults to the listen address.
    pub advertise: Option<String>,
    /// The label of a [`nodenomad_model::metadata::locality::Locality`].
    pub zone: String,
    /// The node's relative capacity. 100 is an ordinary node. `None` keeps the recorded weight.
    pub weight: Option<u32>,
    /// The normalized [`nodenomad_model::metadata::label`]s with which the node was started.
    pub labels: Vec<String>,
    /// Disables authentication. Allowed only on a loopback address. A node keeps the mode of its first start.
    pub insecure: bool,
    /// Whether all listeners, including those of the gateways, have loopback addresses.
    pub is_loopback_only: bool,
    /// The memory limit of the process. `None` means that of its control group, or the machine's memory.
    pub memory_bytes: Option<u64>,
    /// The holds that `/readyz` reports. The caller can add its own.
    pub readiness: Readiness,
}

/// Information about a node that has started serving. `node.json` holds the part that scripts read.
#[derive(Clone, Debug)]
pub struct ReadyInfo {
    pub node: NodeId,
    pub cluster_id: String,
    /// The node's advertised address.
    pub quic: String,
    pub http: String,
    /// After a bootstrap: the administrator's identity. `None` on an insecure cluster.
    pub admin: Option<Identity>,
    pub bootstrapped: bool,
    pub insecure: bool,
}

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{} does not belong to a cluster yet", dir.display())]
    NotInitialised { dir: PathBuf },
    #[error("cannot use {} as a data directory", dir.display())]
    Directory { dir: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Storage(StorageError),
    #[error("the token is malformed")]
    Token(#[source] IdentityError),
    #[error("cannot use the node's identity")]
    Identity(#[from] IdentityError),
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddr, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("cannot join the cluster")]
    Join(#[from] JoinError),
    #[error(transparent)]
    Formation(FormationError),
    #[error(transparent)]
    Lan(#[from] LanError),
    #[error("an insecure cluster can listen only on a loopback address, not on {address}")]
    InsecureAddress { address: SocketAddr },
    #[error("--insecure differs from the first start of this node, and a restart cannot change it")]
    OtherSecurity { is_insecure: bool },
    #[error(
        "its data is below cluster version {}, and an earlier release still runs on {}; nothing was changed",
        SUPPORTED.lowest,
        format_nodes(members)
    )]
    EarlierRelease { members: Vec<NodeId> },
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("cannot create the first user: {0}")]
    FirstUser(String),
    #[error("the node stopped before it was ready")]
    Stopped(StopReason),
}

impl StartError {
    fn from_init(options: &ServerOptions, error: InitError) -> StartError {
        match error {
            InitError::Identity(error) => StartError::Identity(error),
            InitError::Disk(source) => StartError::Directory { dir: options.data_dir.clone(), source },
        }
    }
}

/// A running member.
pub struct Server {
    node: Node,
    info: ReadyInfo,
    encryption: Option<Arc<Encryption>>,
    lan: Option<Arc<Lan>>,
}

/// See [`Server::start_and_persist`].
pub type Persist<'a> = Box<dyn FnOnce(&ReadyInfo, NodeHandle) -> std::io::Result<()> + 'a>;

impl Server {
    /// Starts a node, and returns once it is serving.
    pub async fn start(options: ServerOptions) -> Result<Server, StartError> {
        Server::start_and_persist(options, Box::new(|_, _| Ok(()))).await
    }

    /// Like [`Server::start`], but calls `persist` before `node.json` marks the node as ready. `persist`
    /// stores what must not be lost, above all the administrator's identity. After a crash before that point,
    /// the next start issues the identity again. It also starts the services that `node.json` announces.
    #[compile_once(local)]
    pub async fn start_and_persist(
        options: ServerOptions,
        persist: Persist<'_>,
    ) -> Result<Server, StartError> {
        if options.insecure && !options.listen.ip().is_loopback() {
            return Err(StartError::InsecureAddress { address: options.listen });
        }
        let directory = |source| StartError::Directory { dir: options.data_dir.clone(), source };
        let Storage { disk, encryption } = open_storage(&options).await?;
        let last = NodeFile::read(&disk);
        let listen = choose_listen_address(options.listen, last.as_ref().map(|last| last.quic.as_str()))?;
        let starting = options.readiness.hold(match options.start {
            InitMode::Join { .. } => "joining the cluster",
            _ => STARTING,
        });
        let probes = bind_http(&options, &*disk, last.as_ref()).await?;
        let formation = peers::formation_deps(&options, &options.readiness)?;
        let lan = options.lan.then(|| Lan::open(listen.ip())).transpose()?.map(Arc::new);
        let mut ready = match formation.clone() {
            Some(formation) => peers::initialise(&options, formation, lan.clone(), &disk, listen).await?,
            None => initialise(&options, lan.as_deref(), &disk, listen).await?,
        };
        // Without the option, nothing has checked the addresses of an insecure node.
        let stays_local = ready.member.insecure && options.is_loopback_only;
        if ready.member.insecure != options.insecure && !stays_local {
            return Err(StartError::OtherSecurity { is_insecure: ready.member.insecure });
        }
        let is_old = old_directory::is_old(&*disk);
        let (transport, listen) = bind(&ready, is_old || ready.member.fenced, listen, options.listen)?;
        // This follows the checks of the options, so that a mistake in them leaves an old directory to its release.
        if is_old {
            old_directory::fence(&disk, &mut ready).map_err(directory)?;
        }
        let advertise = options.advertised(listen);

        starting.working("replaying the write-ahead log");
        let deps =
            NodeDeps { formation, ..node_deps(&options, &ready, &disk, transport.clone(), &advertise) };
        if let Some(last) = last.as_ref().filter(|_| !ready.fresh) {
            check_previous_address(&deps, &last.quic).await.map_err(NodeError::from)?;
        }
        let node = Node::start(deps).await?;
        if encryption.is_some() {
            node.reports.set_encrypted();
        }
        starting.working(STARTING);
        let (http, caught_up) = (probes.address(), node.catch_up(&options.readiness));
        node.serve_http(probes);
        node.until_stopped(history_recorder(&node).run());
        // On a shared disk, these syncs would delay those of the log.
        if disk.log_disk().is_some() {
            node.until_stopped(node.requests.handshake.incarnations().follow_log(node.exec));
        }
        if let (Some(lan), Some(identity)) = (&lan, &ready.identity) {
            let (cluster_id, ca_fingerprint) = (&ready.member.cluster_id, &fingerprint(&identity.ca_der));
            let address = advertise.parse().unwrap_or(listen);
            lan.announce(&Announcement { node: ready.member.node, cluster_id, ca_fingerprint, address })?;
            let book = node.requests.addresses.clone();
            node.until_stopped(lan.clone().search(cluster_id.clone(), book, transport.clone()));
            let others = Arc::new(OtherClusters { lan: lan.clone(), cluster_id: cluster_id.clone() });
            node.until_stopped(node.requests.formation.clone().watch_neighbors(Neighbors::on_lan(others)));
        }
        if let InitMode::Peers(FormationOptions { registry: Some(source), .. }) = &options.start {
            let book = node.requests.addresses.clone();
            node.until_stopped(registry::search(source.clone(), book, transport.clone()));
            let neighbors = Neighbors::in_registry(source.clone());
            node.until_stopped(node.requests.formation.clone().watch_neighbors(neighbors));
        }
        if let Some(identity) = &ready.identity {
            // The certificate may have expired while the node was down. Until it is renewed, peers reject
            // this node and retry.
            let certificate = CertificateRenewer::new(identity.clone(), transport, disk.clone(), &node)?;
            certificate.start().await;
            let endorsements = crate::meta::endorsements::Collector {
                own: node.member.node,
                addresses: node.addresses.clone(),
                transport: node.transport.clone(),
                disk: disk.clone(),
                exec: node.exec,
            };
            node.until_stopped(endorsements.run(identity.clone()));
            let watch =
                revocation::watch(node.requests.clone(), node.peers.clone(), key_hash(&identity.cert_der)?);
            node.until_stopped(watch);
        }
        if let (InitMode::Join { addresses, .. }, false) = (&options.start, ready.fresh) {
            node.discover_members(addresses.clone());
        }
        if let InitMode::Peers(formation) = &options.start {
            node.discover_members(formation.founders.iter().cloned().map(Address).collect());
        }
        let http = options.advertised_http(&advertise, http);
        let info = announce(&node, &ready, advertise, http).await?;
        tokio::select! {
            biased;
            why = node.stopped() => {
                if !matches!(why, StopReason::Disk(_)) {
                    node.shutdown().await;
                }
                return Err(StartError::Stopped(why));
            }
            () = wait_until_known(&node, caught_up) => {}
        }
        if let Err(error) = persist(&info, node.handle(info.quic.clone())) {
            node.shutdown().await;
            return Err(directory(error));
        }
        if info.admin.is_some() {
            node.requests.formation.finish_founding().map_err(directory)?;
        }
        // The other founders can join only now. If they do not, the agent reports why the cluster stays closed.
        let serving = tokio::time::timeout(READY_TIMEOUT, node.requests.formation.wait_until_serving());
        tokio::select! {
            biased;
            _ = node.stopped() => {}
            _ = serving => {}
        }
        NodeFile::from_ready_info(&info, listen).write(&disk).map_err(directory)?;
        Ok(Server { node, info, encryption, lan })
    }

    /// The keys of the node's files, if they are encrypted.
    pub fn encryption(&self) -> Option<Arc<Encryption>> {
        self.encryption.clone()
    }

    /// Creates a join token on the node that has just created the cluster, and so leads the meta shard.
    pub async fn first_token(&self) -> Result<String, AdminError> {
        let body = Some(admin_request::Body::TokenNew(FIRST_TOKEN));
        Ok(self.node.requests.controller.serve(AdminRequest { body, on_behalf_of: None }).await?.token)
    }

    /// The members as this node knows them.
    pub fn members(&self) -> Vec<NodeRecord> {
        join::members(&self.node.view.current().map)
    }

    pub fn ready_info(&self) -> &ReadyInfo {
        &self.info
    }

    /// The handle for services that run in this node.
    pub fn handle(&self) -> NodeHandle {
        self.node.handle(self.info.quic.clone())
    }

    /// Waits until the node stops on its own, and returns the reason.
    pub async fn stopped(&self) -> StopReason {
        self.node.stopped().await
    }

    /// Transfers leadership, drains requests in progress, flushes and closes the node.
    #[compile_once(local)]
    pub async fn shutdown(&self) {
        if let Some(lan) = &self.lan {
            lan.close();
        }
        self.node.shutdown().await;
        if self.node.requests.disk.log_disk().is_some() {
            let incarnations = self.node.requests.handshake.incarnations();
            self.node.exec.blocking(move || incarnations.record_log_position()).await;
        }
    }
}

async fn open_storage(options: &ServerOptions) -> Result<Storage, StartError> {
    // The checks come first, because opening records the log's path. Opening also reports the errors that are ignored here.
    let StorageOptions { wal_dir, keys } = &options.storage;
    let stored = storage::open_read_only(&options.data_dir, keys, Some(wal_dir.as_slice()));
    if let Ok(disk) = stored
        && (wal_dir.is_some() || disk.log_disk().is_none())
    {
        if is_log_outdated(&*disk) {
            let dir =
                wal_dir.clone().filter(|_| disk.log_disk().is_some()).unwrap_or(options.data_dir.clone());
            return Err(StartError::Storage(StorageError::LogOutdated { dir }));
        }
        old_directory::check(&disk).await?;
    }
    Storage::open(&options.data_dir, &options.storage).map_err(|error| match error {
        StorageError::Io(source) => StartError::Directory { dir: options.data_dir.clone(), source },
        refusal => StartError::Storage(refusal),
    })
}

/// Builds the production dependencies of a node.
fn node_deps(
    options: &ServerOptions,
    ready: &Initialised,
    disk: &Arc<dyn Disk>,
    transport: Arc<dyn Transport>,
    advertise: &str,
) -> NodeDeps {
    let pinned = ready.identity.as_ref().map(|identity| fingerprint(&identity.ca_der));
    let memory_limit_bytes = options.memory_bytes.unwrap_or_else(memory_bytes);
    let budgets = Budgets::of(memory_limit_bytes);
    let open_files_max = process::usage().max_fds.unwrap_or(u64::MAX);
    let descriptors = (open_files_max / RUN_DESCRIPTORS_DIVISOR).clamp(1, RUN_DESCRIPTORS_MAX);
    NodeDeps {
        disk: disk.clone(),
        transport,
        exec: Exec::Threads,
        wall_clock: Arc::new(SystemWallClock),
        rng: Rng::system(),
        member: ready.member.clone(),
        advertise: advertise.to_owned(),
        zone: options.zone.clone(),
        weight: options.weight,
        labels: options.labels.clone(),
        ca_fingerprint: pinned.unwrap_or_else(|| NO_FINGERPRINT.to_owned()),
        secrets: Secrets::System,
        authority: ready.authority.clone(),
        formation: None,
        wal: WalOptions { cache_bytes: budgets.log_cache as usize, ..WalOptions::default() },
        store: StoreOptions {
            runs: RunOptions::new(budgets.page_cache, descriptors as usize),
            scheduler: Scheduler::new(process::usage_meter()),
            feeds: FeedBudget::new(budgets.change_feeds as usize),
            ..StoreOptions::new(MemoryBudget::new(budgets.memtables))
        },
        readiness: options.readiness.clone(),
        budgets,
        release_memory: heap::purge,
        resource_usage: process::sample_usage,
        processor_supply: process::processor_supply,
        memory_limit_bytes,
    }
}

/// Only a production node records its history. A simulated node that idles for days would spend its time on that.
fn history_recorder(node: &Node) -> Recorder {
    let requests = &node.requests;
    Recorder {
        disk: requests.disk.clone(),
        exec: requests.exec,
        clock: requests.clock.clone(),
        wal: node.wal.clone(),
        shards: node.shards.clone(),
        view: node.view.clone(),
        metadata: requests.metadata.clone(),
        reports: node.reports.clone(),
        addresses: requests.addresses.clone(),
        disk_space: requests.disk_space.clone(),
        requests: requests.counts.clone(),
        clients: requests.clients.clone(),
    }
}

/// Advertises the node's HTTP address to the cluster, and collects the information for the operator. After a
/// bootstrap, this creates the first user.
async fn announce(
    node: &Node,
    ready: &Initialised,
    quic: String,
    http: String,
) -> Result<ReadyInfo, StartError> {
    node.reports.set_host(process::host_name());
    node.reports.set_http(http.clone());
    let own_key = ready.identity.as_ref().map(|identity| key_hash(&identity.cert_der)).transpose()?;
    let admin = match (&ready.authority, own_key) {
        (Some(_), Some(own_key)) => {
            // After an interrupted bootstrap, the node must first elect itself leader.
            if let Some(meta) = node.shards.get(ShardId::META) {
                let leads = meta.group.wait_until(|| meta.group.leadership().here);
                let _ = tokio::time::timeout(READY_TIMEOUT, leads).await;
            }
            let begun = node.requests.controller.init_access(&own_key).await;
            Some(begun.map_err(|error| StartError::FirstUser(error.to_string()))?)
        }
        _ => None,
    };
    Ok(ReadyInfo {
        node: ready.member.node,
        cluster_id: ready.member.cluster_id.clone(),
        quic,
        http,
        admin,
        bootstrapped: ready.fresh && ready.member.bootstrap.is_some(),
        insecure: ready.member.insecure,
    })
}

/// Waits until this node appears in the cluster metadata and knows a leader of the meta shard, and then briefly until
/// it has caught up. Gives up after a timeout, because the nodes of a cluster may be starting one by one.
async fn wait_until_known(node: &Node, caught_up: oneshot::Receiver<()>) {
    let known = async {
        let mut changes = node.view.watch();
        let own = node.member.node;
        // An error means that the node is shutting down.
        let _ = changes.wait_for(|cluster| cluster.map.node(own).is_some()).await;
        if let Some(meta) = node.shards.get(ShardId::META) {
            meta.group.wait_until(|| meta.group.leadership().node.is_some()).await;
        }
    };
    if tokio::time::timeout(READY_TIMEOUT, known).await.is_err() {
        tracing::warn!(
            "the meta shard has no quorum yet; waiting for the other nodes. If their addresses have \
             changed, run the same command with --join HOST:PORT of one of them"
        );
        return;
    }
    // A node that is far behind can already serve clients, through the leaders on other nodes.
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
}
