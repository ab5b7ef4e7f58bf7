//! Node startup: constructs the components and wires them together.
//!
//! The same code runs in production and in simulation. Everything that differs is injected through
//! [`NodeDeps`].
//!
//! | step | state afterwards |
//! |---|---|
//! | `open_log` | the write-ahead log has been read, and a lost log has been detected |
//! | `open_replicas` | the node's replicas are converted to sorted runs and open, and it can call other nodes |
//! | `open_meta` | the node has its meta shard replica, or has bootstrapped the cluster; `member.json` records that it has served |
//! | `prepare_requests` | the node can handle every kind of request |
//! | `accept` | the node accepts connections |
//! | `watch_health`, `follow_cluster`, `start_maintenance` | the background tasks are running |
//!
//! Before the node accepts its first connection, it records that in `member.json`. From then on, a missing
//! log means that the node has lost its votes and acknowledged entries. Such a node refuses to start, and
//! must be replaced by a newly joined node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use nodenomad_machine::clock::Clock;
use nodenomad_machine::member::{Member, MembershipStore};
use nodenomad_machine::versions::VersionTracker;
use nodenomad_memory_table::TableBudget;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::backup::Holds;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::WEIGHT_DEFAULT;
use nodenomad_model::wire::NodeRecord;
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::peers::Peers;
use nodenomad_net::rng::Rng;
use nodenomad_net::rpc::{ServeCounts, ServeLimits, serve};
use nodenomad_net::transport::{Address, Transport};
use nodenomad_replication::raft::heartbeat::HeartbeatInterval;
use nodenomad_replication::raft::rate_limit::RateLimiter;
use nodenomad_replication::replica::{self, ReplicaMetrics, ReplicaParts, VoteChecks};
use nodenomad_replication::shards::{self, Shards};
use nodenomad_store::StoreError;
use nodenomad_wal::{FailureHook, GroupId, Wal, WalError};
use tokio::sync::{Semaphore, watch};

use super::conversion::convert_replicas;
use super::early_reports;
use super::file_check::FileCheck;
use super::running::{Node, NodeDeps, NodeError, StopReason};
use super::scrubber::Scrubber;
use super::worker;
use crate::counters::request_metrics::RequestMetrics;
use crate::features::audit::AuditLog;
use crate::features::authentication::Authenticator;
use crate::features::history_recorder::HistoryReader;
use crate::features::pubsub::{PubSub, PubSubDeps};
use crate::features::txn::{TransactionDeps, TxnCoordinator};
use crate::joining::formation::agent::{AgentDeps, FormationAgent};
use crate::liveness::failover::{Failover, FailoverDeps};
use crate::liveness::handshake::NodeHandshake;
use crate::liveness::incarnation::{IncarnationTracker, log_reached};
use crate::liveness::node_heartbeat::{HeartbeatDeps, NodeHeartbeats};
use crate::liveness::relay::Relays;
use crate::liveness::{handover, isolation_detector, quorum, stall};
use crate::meta::addresses::AddressBook;
use crate::meta::controller::shards::placement_client::PlacementClient;
use crate::meta::controller::{Controller, ControllerState};
use crate::meta::join::JoinHandler;
use crate::meta::metadata::MetadataStore;
use crate::meta::recovery_agent::RecoveryAgent;
use crate::meta::reports::{NodeReports, ReportSources};
use crate::meta::token_use::TokensInUse;
use crate::meta::trusted_keys::TrustedKeys;
use crate::meta::{agent, bootstrap, split_children};
use crate::metadata_view::ClusterView;
use crate::metrics::{MetricSources, Metrics};
use crate::serve::request_limiter::RequestLimiter;
use crate::serve::{Admission, NodeRequestHandler, NodeService, RANGE_MOVE_WAITERS_MAX, WATCHERS_MAX};
use crate::space::disk_space::DiskSpace;
use crate::space::file_space;
use crate::space::space_reclaimer::SpaceReclaimer;
use crate::upkeep::compactor::Compactor;
use crate::upkeep::flusher::{FlushMetrics, Flusher};
use crate::upkeep::salvage::log_options;
use crate::upkeep::tier_change;

/// Signals that the node must stop, and why.
type Stopper = watch::Sender<Option<StopReason>>;

/// The node's opened storage, and its connections to other nodes.
struct OpenedNode {
    clock: Clock,
    wal: Wal,
    shards: Shards,
    records: MetadataStore,
    peers: Peers,
    incarnations: Arc<IncarnationTracker>,
    handshake: NodeHandshake,
    /// The latest known cluster settings, and the sender that updates them.
    settings: watch::Receiver<Settings>,
    settings_sender: watch::Sender<Settings>,
    holds_sender: watch::Sender<Holds>,
}

impl Node {
    /// Starts a node, and returns once it is serving.
    #[compile_once]
    pub async fn start(mut deps: NodeDeps) -> Result<Node, NodeError> {
        let clock = Clock::new(deps.wall_clock.clone());
        let started_ms = clock.wall_ms();
        let (stopper, stopped) = watch::channel(None);
        deps.exec.spawn(stop_on_unsupported_version(deps.store.versions.clone(), stopper.clone()));
        let wal = open_log(&mut deps, &stopper).await?;
        let opened = open_replicas(&deps, clock.clone(), wal.clone(), &stopper).await?;
        open_meta(&mut deps, &opened).await?;
        let (stop, stopping) = watch::channel(false);
        let view = ClusterView::follow(opened.shards.clone(), deps.exec, stop.subscribe());
        let membership = Arc::new(MembershipStore::new(deps.disk.clone(), deps.member.clone()));
        let requests = Arc::new(prepare_requests(&deps, &opened, &view, &membership, stop.subscribe())?);

        let (shards, exec, served) = (opened.shards.clone(), deps.exec, Arc::<ServeCounts>::default());
        let peers = opened.peers.clone();
        requests.follow_refusals(&*deps.transport);
        exec.spawn(accept(
            deps.transport.clone(),
            NodeService(requests.clone()),
            exec,
            served.clone(),
            stopping,
        ));
        exec.spawn(requests.reports.clone().run(requests.addresses.clone()));
        watch_health(&opened, &requests);
        follow_cluster(opened, &requests, membership, &stopper);
        exec.spawn(requests.controller.clone().run(stop.subscribe()));
        exec.spawn(requests.transactions.clone().run_lock_sweeper(stop.subscribe()));
        exec.spawn(requests.transactions.clone().run_fence_driver(stop.subscribe()));
        let flushes = start_maintenance(&deps, &requests, wal.clone(), stopper);
        let metrics = Arc::new(Metrics::new(MetricSources {
            shards: shards.clone(),
            wal: wal.clone(),
            clock,
            view: view.clone(),
            requests: requests.clone(),
            served,
            transport: deps.transport.counts(),
            flushes,
            runs: deps.store.runs.clone(),
            scheduler: deps.store.scheduler.clone(),
            udp_address: deps.transport.local_addr(),
            http_refused: OnceLock::new(),
            started_ms,
        }));
        // The metrics own the request handler, so a strong reference would be a cycle.
        let exported = Arc::downgrade(&metrics);
        requests.history.export_metrics(move || exported.upgrade().map(|it| it.text()).unwrap_or_default());
        let node = Node {
            member: deps.member,
            shards,
            view,
            metrics,
            reports: requests.reports.clone(),
            addresses: requests.addresses.clone(),
            requests,
            wal,
            transport: deps.transport,
            peers,
            budgets: deps.budgets,
            deletions: deps.store.deletions,
            expiring_hashes: deps.store.expiring_hashes,
            http_port: Arc::default(),
            exec,
            stop,
            stopped,
        };
        let jitter = Rng::from_seed(node.member.node.0);
        worker::start(&node.handle(deps.advertise), Scrubber(node.requests.clone()), &jitter);
        Ok(node)
    }
}

/// Opens the write-ahead log. Fails if the log was lost.
async fn open_log(deps: &mut NodeDeps, stopper: &Stopper) -> Result<Wal, NodeError> {
    deps.wal.on_failure = Some(on_failure(stopper.clone()));
    deps.wal.versions = deps.store.versions.clone();
    deps.disk.create_dir(Path::new("wal")).map_err(WalError::from)?;
    let listed = shards::list_replicas(&*deps.disk).map_err(WalError::from)?;
    // Existing replicas normally reveal a lost log. If they are gone too, only the `opened` flag reveals it.
    if deps.member.opened && listed.is_empty() && !Wal::exists_in(&*deps.disk, Path::new("wal"))? {
        return Err(NodeError::LogMissing);
    }
    let sole = replica::list_sole_voter_markers(&*deps.disk).map_err(WalError::from)?;
    deps.wal.sole = sole.iter().map(|(_, replica)| GroupId(replica.0)).collect();
    // A marker counts even if the directory of its replica is lost.
    deps.wal.known = deps.wal.sole.clone();
    deps.wal.reached = log_reached(&*deps.disk).map_err(WalError::from)?;
    deps.wal.data_disk = deps.disk.log_disk().map(|_| deps.disk.clone());
    // The log watches the free space of the disk that it is given.
    let disk = deps.disk.log_disk().unwrap_or_else(|| deps.disk.clone());
    let options = log_options(&deps.disk, deps.wal.clone()).map_err(WalError::from)?;
    let exec = deps.exec;
    Ok(deps.exec.blocking(move || Wal::open(disk, Path::new("wal"), exec, options)).await?)
}

/// Opens the replicas that are on this disk.
async fn open_replicas(
    deps: &NodeDeps,
    clock: Clock,
    wal: Wal,
    stopper: &Stopper,
) -> Result<OpenedNode, NodeError> {
    let peers = Peers::new(deps.transport.clone(), deps.exec, deps.rng.fork());
    let nonce = deps.rng.number();
    let incarnations = Arc::new(IncarnationTracker::begin(deps.disk.clone(), wal.clone(), nonce)?);
    let handshake = NodeHandshake::new(nonce, incarnations.clone(), stopper.clone());
    peers.set_handshake(Arc::new(handshake.clone()));
    peers.set_addresses(seed_addresses(&deps.member));
    let (settings_sender, settings) = watch::channel(Settings::default());
    let (holds_sender, holds) = watch::channel(Holds::default());
    let counts = Arc::<ReplicaMetrics>::default();
    let shards = Shards::new(ReplicaParts {
        node: deps.member.node,
        disk: deps.disk.clone(),
        wal: wal.clone(),
        peers: peers.clone(),
        clock: clock.clone(),
        exec: deps.exec,
        store: deps.store.clone(),
        settings: settings.clone(),
        holds,
        may_lack_holds: Arc::default(),
        rate_limiter: RateLimiter::new(settings.clone()),
        heartbeat: HeartbeatInterval::new(settings.clone()),
        wake_signal: Arc::default(),
        raft_counts: Arc::default(),
        vote_checks: VoteChecks::new(peers.clone(), deps.exec, counts.clone()),
        counts,
        table_budget: TableBudget::new(deps.budgets.memory_tier),
    });
    convert_replicas(deps).await?;
    shards.open_all().await?;
    let records = MetadataStore::new(shards.clone());
    Ok(OpenedNode {
        clock,
        wal,
        shards,
        records,
        peers,
        incarnations,
        handshake,
        settings,
        settings_sender,
        holds_sender,
    })
}

/// Bootstraps the cluster if this is its first node, and opens the replica of the meta shard.
async fn open_meta(deps: &mut NodeDeps, opened: &OpenedNode) -> Result<(), NodeError> {
    let OpenedNode { shards, records, .. } = opened;
    let own = own_record(deps, opened.clock.wall_ms());
    if let Some(first) = &deps.member.bootstrap {
        let (rng, authority) = (deps.rng.fork(), deps.authority.clone());
        bootstrap::create_cluster(&deps.member, first, shards, records, &rng, own, authority).await?;
    }
    let meta = shards.open(ShardId::META, deps.member.meta_replica).await?;
    if meta.is_none() && shards.damaged().iter().all(|damaged| damaged.id != deps.member.meta_replica) {
        return Err(NodeError::MetaReplicaMismatch);
    }
    if !deps.member.opened {
        // Persist this before accepting connections. From now on other nodes can change the bootstrapped
        // state, so the bootstrap must not be repeated, and they rely on this node's votes, so a lost log
        // must be detected.
        (deps.member.opened, deps.member.bootstrap) = (true, None);
        deps.member.save(&deps.disk).map_err(WalError::from)?;
    }
    Ok(())
}

/// Builds the shared state of the request handlers.
fn prepare_requests(
    deps: &NodeDeps,
    opened: &OpenedNode,
    view: &ClusterView,
    membership: &Arc<MembershipStore>,
    stop: watch::Receiver<bool>,
) -> Result<NodeRequestHandler, NodeError> {
    let OpenedNode { clock, wal, shards, records, peers, handshake, .. } = opened;
    let disk_space = DiskSpace::new(
        deps.disk.clone(),
        wal.clone(),
        deps.exec,
        opened.settings.clone(),
        deps.store.clone(),
    )
    .map_err(WalError::from)?;
    deps.exec.spawn(disk_space.clone().watch());
    let counts = Arc::<RequestMetrics>::default();
    let heartbeats = NodeHeartbeats::new(HeartbeatDeps {
        node: deps.member.node,
        advertise: deps.advertise.clone(),
        handshake: handshake.clone(),
        shards: shards.clone(),
        wal: wal.clone(),
        disk_space: disk_space.clone(),
        clock: clock.clone(),
        peers: peers.clone(),
        exec: deps.exec,
    });
    let reports = NodeReports::new(ReportSources {
        node: deps.member.node,
        quic: deps.advertise.clone(),
        zone: deps.zone.clone(),
        weight: deps.weight,
        labels: deps.labels.clone(),
        clock: clock.clone(),
        shards: shards.clone(),
        wal: wal.clone(),
        disk_space: disk_space.clone(),
        requests: counts.clone(),
        heartbeats: heartbeats.clone(),
        tokens: TokensInUse::new(view.clone(), clock.clone()),
        processors: deps.exec.processors(),
        used: deps.resource_usage,
        processor_supply: deps.processor_supply,
    });
    let relays = Relays::new(deps.member.node, heartbeats.clone());
    deps.exec.spawn(relays.clone().run(view.clone(), peers.clone()));
    let failover = FailoverDeps {
        node: deps.member.node,
        shards: shards.clone(),
        view: view.clone(),
        peers: peers.clone(),
        handshake: handshake.clone(),
        exec: deps.exec,
        stop: stop.clone(),
    };
    let failover = Failover::start(failover, &*deps.transport);
    let transactions = TxnCoordinator::new(TransactionDeps {
        failover: failover.clone(),
        node: deps.member.node,
        shards: shards.clone(),
        view: view.clone(),
        peers: peers.clone(),
        relays: relays.clone(),
        clock: clock.clone(),
        exec: deps.exec,
        disk_space: disk_space.clone(),
    });
    let pubsub = PubSubDeps {
        node: deps.member.node,
        view: view.clone(),
        peers: peers.clone(),
        relays: relays.clone(),
        failover: failover.clone(),
        exec: deps.exec,
    };
    let keys = TrustedKeys::new(view.clone(), clock.clone());
    deps.transport.believe_only(keys.watch());
    deps.exec.spawn(keys.clone().follow());
    let addresses =
        Arc::new(AddressBook::new(deps.advertise.clone(), membership.clone(), peers.clone(), keys));
    let files = FileCheck {
        disk: deps.disk.clone(),
        exec: deps.exec,
        shards: shards.clone(),
        disk_space: disk_space.clone(),
        reports: reports.clone(),
    };
    deps.exec.spawn(files.run(stop.clone()));
    let formation = AgentDeps {
        node: deps.member.node,
        advertise: deps.advertise.clone(),
        disk: deps.disk.clone(),
        exec: deps.exec,
        admission: admission(deps, opened, view),
        addresses: addresses.clone(),
        reports: reports.clone(),
        formation: deps.formation.clone(),
    };
    Ok(NodeRequestHandler {
        shards: shards.clone(),
        clock: clock.clone(),
        disk: deps.disk.clone(),
        exec: deps.exec,
        view: view.clone(),
        metadata: records.clone(),
        addresses,
        formation: FormationAgent::start(formation, deps.authority.is_some(), stop),
        join_handler: admission(deps, opened, view),
        controller: Arc::new(controller(deps, opened, view, &reports, &disk_space)),
        reports,
        counts,
        limiter: Arc::new(RequestLimiter::new(&deps.budgets)),
        admission: Admission::new(deps.exec),
        slow_log: Arc::default(),
        clients: Arc::new(crate::counters::client_activity::ClientActivity::new(deps.exec.processors())),
        outdated: OnceLock::new(),
        metadata_caught_up: OnceLock::new(),
        metadata_applied: watch::Sender::default(),
        stop_intent: Default::default(),
        restarted_at: opened
            .incarnations
            .own()
            .is_none_or(|own| own.number > 1)
            .then(tokio::time::Instant::now),
        range_move_permits: Semaphore::new(RANGE_MOVE_WAITERS_MAX),
        watch_permits: Semaphore::new(WATCHERS_MAX),
        disk_space,
        memory: deps.store.memory.clone(),
        heartbeats,
        handshake: handshake.clone(),
        recent_clients: Arc::default(),
        messages: Arc::new(PubSub::new(pubsub, handshake.incarnation(), deps.budgets.messages as usize)),
        channel_service: Default::default(),
        relays,
        transactions,
        failover,
        sign_in: Authenticator::new(view.watch(), clock.clone(), deps.exec),
        audit: AuditLog::new(deps.member.node, clock.clone(), deps.disk.clone(), deps.exec),
        history: Arc::new(HistoryReader::new(deps.disk.clone(), deps.exec)),
    })
}

fn admission(deps: &NodeDeps, opened: &OpenedNode, view: &ClusterView) -> JoinHandler {
    JoinHandler {
        metadata: opened.records.clone(),
        view: view.clone(),
        clock: opened.clock.clone(),
        cluster_id: deps.member.cluster_id.clone(),
        insecure: deps.member.insecure,
        peers: opened.peers.clone(),
    }
}

fn controller(
    deps: &NodeDeps,
    opened: &OpenedNode,
    view: &ClusterView,
    reports: &NodeReports,
    disk_space: &Arc<DiskSpace>,
) -> Controller {
    Controller {
        metadata: opened.records.clone(),
        view: view.clone(),
        reports: reports.clone(),
        clock: opened.clock.clone(),
        placement_client: PlacementClient { peers: opened.peers.clone(), shards: opened.shards.clone() },
        recovery_agent: RecoveryAgent::new(opened.shards.clone(), view.clone(), disk_space.clone()),
        rng: deps.rng.fork(),
        secrets: deps.secrets.clone(),
        ca_fingerprint: deps.ca_fingerprint.clone(),
        state: ControllerState::default(),
    }
}

/// The addresses of members, for use until the cluster map is available.
fn seed_addresses(member: &Member) -> BTreeMap<NodeId, Address> {
    let others = member.seeds.iter().filter(|seed| seed.node != member.node);
    others.map(|seed| (seed.node, Address(seed.quic.clone()))).collect()
}

fn own_record(deps: &NodeDeps, now_ms: u64) -> NodeRecord {
    NodeRecord {
        node: deps.member.node.0,
        quic: deps.advertise.clone(),
        http: String::new(),
        zone: deps.zone.clone(),
        weight: deps.weight.unwrap_or(WEIGHT_DEFAULT),
        joined_at_ms: now_ms,
        state: "member".to_owned(),
        meta_replica: deps.member.meta_replica.0,
        versions: deps.store.versions.supported().to_wire(),
        ..NodeRecord::default()
    }
}

/// Accepts connections until the node stops.
async fn accept(
    transport: Arc<dyn Transport>,
    front: NodeService,
    exec: Exec,
    counts: Arc<ServeCounts>,
    mut stopping: watch::Receiver<bool>,
) {
    loop {
        let connection = tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => return,
            connection = transport.accept() => connection,
        };
        let Some(connection) = connection else { return };
        let limits = ServeLimits::for_class(connection.class());
        let connection_guard = front.0.recent_clients.track(&*connection);
        let closer = front.0.allow_disconnect(&connection);
        let token_hold = front.0.reports.tokens().hold_for(&*connection);
        let served = serve(connection, Arc::new(front.clone()), exec, limits, counts.clone());
        exec.spawn(async move {
            served.await;
            drop(connection_guard);
            drop(closer);
            drop(token_hold);
        });
    }
}

/// Starts the tasks that monitor the disk, the clock and other nodes, and that react on behalf of this node's
/// shards.
fn watch_health(opened: &OpenedNode, requests: &NodeRequestHandler) {
    let OpenedNode { wal, shards, peers, settings, .. } = opened;
    let NodeRequestHandler { exec, disk_space, heartbeats, .. } = requests;
    exec.spawn(stall::watch(wal.clone(), shards.clone()));
    exec.spawn(quorum::watch(shards.clone()));
    let own = requests.reports.node();
    let relays = requests.relays.clone();
    exec.spawn(isolation_detector::watch(
        own,
        requests.view.clone(),
        shards.clone(),
        heartbeats.clone(),
        relays,
    ));
    exec.spawn(file_space::watch(wal.clone(), disk_space.clone(), shards.clone()));
    exec.spawn(handover::transfer_while_unfit(requests.view.clone(), shards.clone(), heartbeats.clone()));
    let addresses = requests.addresses.clone();
    exec.spawn(heartbeats.clone().run(peers.clone(), *exec, settings.clone(), move || addresses.members()));
}

/// Starts the tasks that react to changes in the cluster metadata and in this node's replicas.
fn follow_cluster(
    opened: OpenedNode,
    requests: &NodeRequestHandler,
    membership: Arc<MembershipStore>,
    stopper: &Stopper,
) {
    let OpenedNode { shards, incarnations, handshake, settings_sender, holds_sender, .. } = opened;
    let NodeRequestHandler { exec, view, reports, addresses, disk_space, .. } = requests;
    let own = reports.node();
    let applied = requests.metadata_applied.clone();
    exec.spawn(agent::follow_addresses(
        view.clone(),
        addresses.clone(),
        settings_sender,
        holds_sender,
        applied,
    ));
    exec.spawn(tier_change::maintain(shards.clone(), view.clone()));
    exec.spawn(early_reports::run(view.clone(), shards.clone(), reports.clone()));
    exec.spawn(agent::watch_own_removal(view.clone(), own, handshake));
    exec.spawn(agent::follow_meta_replacement(reports.watch_meta_replacement(), shards.clone(), membership));
    exec.spawn(stop_with(agent::watch_damage(shards.clone()), stopper.clone()));
    exec.spawn(stop_with(incarnations.persist_peers(), stopper.clone()));
    exec.spawn(stop_with(agent::maintain_sole_voter_markers(shards.clone()), stopper.clone()));
    exec.spawn(split_children::follow(view.clone(), shards.clone(), disk_space.clone(), own));
    exec.spawn(agent::follow_placement(view.clone(), shards, own));
}

/// Starts the flusher and the compactor, and returns their metrics.
fn start_maintenance(
    deps: &NodeDeps,
    requests: &NodeRequestHandler,
    wal: Wal,
    stopper: Stopper,
) -> Arc<FlushMetrics> {
    let counts = Arc::<FlushMetrics>::default();
    let flusher = Flusher {
        node: deps.member.node,
        shards: requests.shards.clone(),
        view: requests.view.clone(),
        heartbeats: requests.heartbeats.clone(),
        metrics: counts.clone(),
        disk_space: requests.disk_space.clone(),
        memory: requests.memory.clone(),
        reclaimer: SpaceReclaimer::new(requests.shards.clone(), wal, deps.exec),
        exec: deps.exec,
        release_memory: deps.release_memory,
        resource_usage: deps.resource_usage,
        memory_limit_bytes: deps.memory_limit_bytes,
    };
    let compactor = Compactor {
        shards: requests.shards.clone(),
        disk_space: requests.disk_space.clone(),
        memory: requests.memory.clone(),
        runs: deps.store.runs.clone(),
        metrics: counts.clone(),
        scheduler: deps.store.scheduler.clone(),
        view: requests.view.clone(),
        exec: deps.exec,
    };
    deps.exec.spawn(stop_on_failure("a flush", flusher.run(), stopper.clone()));
    deps.exec.spawn(stop_on_failure("a compaction", compactor.run(), stopper));
    counts
}

fn on_failure(stopped: Stopper) -> FailureHook {
    Arc::new(move |error| {
        tracing::error!(%error, "stopping the node: the write-ahead log failed");
        stop_for(&stopped, StopReason::Disk(error.to_string()));
    })
}

/// Stops the node. Only the first reason is kept, because later ones are usually its consequences.
fn stop_for(stopped: &Stopper, why: StopReason) {
    stopped.send_if_modified(|known| {
        let is_first = known.is_none();
        known.get_or_insert(why);
        is_first
    });
}

/// Stops the node when `reason` completes.
async fn stop_with(reason: impl Future<Output = String>, stopped: Stopper) {
    let why = reason.await;
    tracing::error!(why, "stopping the node after a fatal error");
    stop_for(&stopped, StopReason::Disk(why));
}

async fn stop_on_unsupported_version(versions: VersionTracker, stopped: Stopper) {
    let outgrown = versions.wait_until_unsupported().await;
    tracing::error!(%outgrown, "stopping the node: this release does not support the cluster's version");
    stop_for(&stopped, StopReason::UnsupportedVersion(outgrown));
}

async fn stop_on_failure(what: &'static str, task: impl Future<Output = StoreError>, stopped: Stopper) {
    let error = task.await;
    tracing::error!(%error, "stopping the node: {what} failed");
    stop_for(&stopped, StopReason::Disk(error.to_string()));
}
