//! Starting a member: where its parts are put together.
//!
//! Everything here is the same in the real and in the simulated world; what differs comes in as
//! [`NodeParts`].
//!
//! | step | what is so afterwards |
//! |---|---|
//! | `open_log` | the log is read; a lost one was noticed |
//! | `open_replicas` | the node has its replicas, and can call others |
//! | `open_meta` | it knows the cluster, or has begun it; `member.json` says that it serves |
//! | `prepare_requests` | whatever may be asked of it can be answered |
//! | `accept` | others reach it |
//! | `watch_health`, `follow_cluster`, `flush` | it does its own work |
//!
//! Before others reach it for the first time, `member.json` says so. From then on a log that is not there was
//! lost, and with it what this node has voted and acknowledged: it does not start, and is replaced by a node
//! that joins anew.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Semaphore, watch};

use nodenomad_model::backup::Holds;
use nodenomad_model::config::Settings;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::NodeRecord;
use nodenomad_net::exec::Exec;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::{ServeCounts, ServeLimits, serve};
use nodenomad_net::transport::{Address, Transport};

use super::audit::Audit;
use super::clock::Clock;
use super::disk_space::DiskSpace;
use super::file_room;
use super::flusher::{FlushCounts, Flusher};
use super::greeting::Greetings;
use super::handover;
use super::life::Lives;
use super::member::{Member, Standing};
use super::messages::Messages;
use super::meta::addresses::Addresses;
use super::meta::agent;
use super::meta::bootstrap;
use super::meta::controller::steps::Steps;
use super::meta::controller::{Controller, Memory};
use super::meta::join::Admission;
use super::meta::keys::Keys;
use super::meta::records::Records;
use super::meta::reports::{ReportParts, Reports};
use super::meta::split_children;
use super::meta::view::View;
use super::metrics::{Metrics, Sources};
use super::pulse::Pulses;
use super::quorum;
use super::raft::heartbeat::Heartbeat;
use super::raft::pace::Pace;
use super::replica::{self, ReplicaCounts, ReplicaParts, Turns, VoteChecks};
use super::request_counts::RequestCounts;
use super::running::{Node, NodeError, NodeParts, Stopped};
use super::serve::intake::Intake;
use super::serve::{EARLY_MAX, Front, LISTENERS_MAX, Requests};
use super::shards::{self, Shards};
use super::sign_in::SignIn;
use super::stall;
use super::txn::{TransactionParts, Transactions};
use super::versions::Versions;
use super::wal::{FailureHook, GroupId, Wal, WalError};

/// Tells that the node has to stop, and why.
type Stopper = watch::Sender<Option<Stopped>>;

/// What a node has on its disk, and how it calls others.
struct Opened {
    clock: Clock,
    wal: Wal,
    shards: Shards,
    records: Records,
    peers: Peers,
    lives: Arc<Lives>,
    greetings: Greetings,
    /// The cluster's settings as far as they are known, and where they are told.
    settings: watch::Receiver<Settings>,
    settings_sender: watch::Sender<Settings>,
    holds_sender: watch::Sender<Holds>,
}

impl Node {
    /// Starts a member. Returns when it serves.
    pub async fn start(mut parts: NodeParts) -> Result<Node, NodeError> {
        let clock = Clock::new(parts.wall.clone());
        let started_ms = clock.wall_ms();
        let (stopper, stopped) = watch::channel(None);
        parts.exec.spawn(stop_when_outgrown(parts.store.versions.clone(), stopper.clone()));
        let wal = open_log(&mut parts, &stopper).await?;
        let opened = open_replicas(&parts, clock.clone(), wal.clone(), &stopper).await?;
        open_meta(&mut parts, &opened).await?;
        let (stop, stopping) = watch::channel(false);
        let view = View::follow(opened.shards.clone(), parts.exec, stop.subscribe());
        let standing = Arc::new(Standing::new(parts.disk.clone(), parts.member.clone()));
        let requests = Arc::new(prepare_requests(&parts, &opened, &view, &standing)?);

        let (shards, exec, served) = (opened.shards.clone(), parts.exec, Arc::<ServeCounts>::default());
        let peers = opened.peers.clone();
        requests.follow_refusals(&*parts.transport);
        exec.spawn(accept(parts.transport.clone(), Front(requests.clone()), exec, served.clone(), stopping));
        exec.spawn(requests.reports.clone().run(requests.addresses.clone()));
        watch_health(&opened, &requests);
        follow_cluster(opened, &requests, standing, &stopper);
        exec.spawn(requests.controller.clone().run(stop.subscribe()));
        exec.spawn(requests.transactions.clone().look_after_locks(stop.subscribe()));
        let flushes = flush(&parts, &requests, stopper);
        let metrics = Arc::new(Metrics::new(Sources {
            shards: shards.clone(),
            wal: wal.clone(),
            clock,
            view: view.clone(),
            requests: requests.clone(),
            served,
            transport: parts.transport.counts(),
            flushes,
            http_refused: Counter::default(),
            started_ms,
        }));
        Ok(Node {
            member: parts.member,
            shards,
            view,
            metrics,
            reports: requests.reports.clone(),
            addresses: requests.addresses.clone(),
            requests,
            wal,
            transport: parts.transport,
            peers,
            budgets: parts.budgets,
            deletions: parts.store.deletions,
            exec,
            stop,
            stopped,
        })
    }
}

/// Opens the write-ahead log, if it was not lost.
async fn open_log(parts: &mut NodeParts, stopper: &Stopper) -> Result<Wal, NodeError> {
    parts.wal.on_failure = Some(on_failure(stopper.clone()));
    parts.wal.versions = parts.store.versions.clone();
    parts.disk.create_dir(Path::new("wal")).map_err(WalError::from)?;
    let listed = shards::listed(&*parts.disk).map_err(WalError::from)?;
    // A lost log is told by the replicas that are there; where these are gone too, only this tells.
    if parts.member.opened && listed.is_empty() && !Wal::is_in(&*parts.disk, Path::new("wal"))? {
        return Err(NodeError::LogGone);
    }
    let sole = replica::listed_sole(&*parts.disk).map_err(WalError::from)?;
    parts.wal.sole = sole.iter().map(|(_, replica)| GroupId(replica.0)).collect();
    parts.wal.known = listed.iter().chain(&sole).map(|(_, replica)| GroupId(replica.0)).collect();
    let (disk, exec, options) = (parts.disk.clone(), parts.exec, parts.wal.clone());
    Ok(parts.exec.blocking(move || Wal::open(disk, Path::new("wal"), exec, options)).await?)
}

/// Opens the replicas that are on this disk.
async fn open_replicas(
    parts: &NodeParts,
    clock: Clock,
    wal: Wal,
    stopper: &Stopper,
) -> Result<Opened, NodeError> {
    let peers = Peers::new(parts.transport.clone(), parts.exec, parts.chance.fork());
    let drawn = parts.chance.number();
    let lives = Arc::new(Lives::begin(parts.disk.clone(), wal.clone(), drawn)?);
    let greetings = Greetings::new(drawn, lives.clone(), stopper.clone());
    peers.greet_with(Arc::new(greetings.clone()));
    peers.set_addresses(seed_addresses(&parts.member));
    let (settings_sender, settings) = watch::channel(Settings::default());
    let (holds_sender, holds) = watch::channel(Holds::default());
    let counts = Arc::<ReplicaCounts>::default();
    let shards = Shards::new(ReplicaParts {
        node: parts.member.node,
        disk: parts.disk.clone(),
        wal: wal.clone(),
        peers: peers.clone(),
        clock: clock.clone(),
        exec: parts.exec,
        store: parts.store.clone(),
        settings: settings.clone(),
        holds,
        pace: Pace::new(settings.clone()),
        heartbeat: Heartbeat::new(settings.clone()),
        roused: Arc::default(),
        raft_counts: Arc::default(),
        vote_checks: VoteChecks::new(peers.clone(), parts.exec, counts.clone()),
        counts,
        turns: Turns::new(parts.exec),
    });
    shards.open_all().await?;
    let records = Records::new(shards.clone());
    Ok(Opened {
        clock,
        wal,
        shards,
        records,
        peers,
        lives,
        greetings,
        settings,
        settings_sender,
        holds_sender,
    })
}

/// Begins the cluster, if this is its first node, and makes sure that the replica of the meta shard is here.
async fn open_meta(parts: &mut NodeParts, opened: &Opened) -> Result<(), NodeError> {
    let Opened { shards, records, .. } = opened;
    let own = own_record(parts, opened.clock.wall_ms());
    if let Some(first) = &parts.member.bootstrap {
        let (chance, authority) = (parts.chance.fork(), parts.authority.clone());
        bootstrap::begin(&parts.member, first, shards, records, &chance, own, authority).await?;
    }
    let meta = shards.open(ShardId::META, parts.member.meta_replica).await?;
    if meta.is_none() && shards.damaged().iter().all(|damaged| damaged.id != parts.member.meta_replica) {
        return Err(NodeError::OtherMetaReplica);
    }
    if !parts.member.opened {
        // Before others reach it: from now on they may change what was begun, so it must not be begun again,
        // and count on what is promised here, so it must not be forgotten.
        (parts.member.opened, parts.member.bootstrap) = (true, None);
        parts.member.save(&parts.disk).map_err(WalError::from)?;
    }
    Ok(())
}

/// Puts together all that answers need.
fn prepare_requests(
    parts: &NodeParts,
    opened: &Opened,
    view: &View,
    standing: &Arc<Standing>,
) -> Result<Requests, NodeError> {
    let Opened { clock, wal, shards, records, peers, greetings, .. } = opened;
    let disk_space = DiskSpace::new(parts.disk.clone(), wal.clone(), parts.exec, opened.settings.clone())
        .map_err(WalError::from)?;
    parts.exec.spawn(disk_space.clone().watch());
    let counts = Arc::<RequestCounts>::default();
    let pulses = Pulses::new(
        parts.member.node,
        greetings.clone(),
        shards.clone(),
        wal.clone(),
        disk_space.clone(),
        clock.clone(),
    );
    let reports = Reports::new(ReportParts {
        node: parts.member.node,
        quic: parts.advertise.clone(),
        clock: clock.clone(),
        shards: shards.clone(),
        wal: wal.clone(),
        disk_space: disk_space.clone(),
        requests: counts.clone(),
        pulses: pulses.clone(),
        processors: parts.exec.processors(),
        used: parts.used,
    });
    let transactions = Transactions::new(TransactionParts {
        node: parts.member.node,
        shards: shards.clone(),
        view: view.clone(),
        peers: peers.clone(),
        clock: clock.clone(),
        exec: parts.exec,
        disk_space: disk_space.clone(),
    });
    let keys = Keys::new(view.clone(), clock.clone());
    parts.transport.believe_only(keys.watch());
    parts.exec.spawn(keys.clone().follow());
    let addresses = Addresses::new(parts.advertise.clone(), standing.clone(), peers.clone(), keys);
    Ok(Requests {
        shards: shards.clone(),
        clock: clock.clone(),
        disk: parts.disk.clone(),
        exec: parts.exec,
        view: view.clone(),
        records: records.clone(),
        addresses: Arc::new(addresses),
        admission: admission(parts, opened, view),
        controller: Arc::new(controller(parts, opened, view, &reports)),
        reports,
        counts,
        intake: Arc::new(Intake::new(&parts.budgets)),
        outdated: OnceLock::new(),
        early: Semaphore::new(EARLY_MAX),
        listeners: Semaphore::new(LISTENERS_MAX),
        disk_space,
        memory: parts.store.memory.clone(),
        pulses,
        greetings: greetings.clone(),
        visitors: Arc::default(),
        messages: Arc::new(messages(parts, opened, view)),
        transactions,
        sign_in: SignIn::new(view.watch(), clock.clone(), parts.exec),
        audit: Audit::new(parts.member.node, clock.clone(), parts.disk.clone(), parts.exec),
    })
}

fn messages(parts: &NodeParts, opened: &Opened, view: &View) -> Messages {
    let life = opened.greetings.incarnation();
    let budget_bytes = parts.budgets.messages as usize;
    Messages::new(parts.member.node, life, view.clone(), opened.peers.clone(), parts.exec, budget_bytes)
}

fn admission(parts: &NodeParts, opened: &Opened, view: &View) -> Admission {
    Admission {
        records: opened.records.clone(),
        view: view.clone(),
        clock: opened.clock.clone(),
        cluster_id: parts.member.cluster_id.clone(),
        insecure: parts.member.insecure,
    }
}

fn controller(parts: &NodeParts, opened: &Opened, view: &View, reports: &Reports) -> Controller {
    Controller {
        records: opened.records.clone(),
        view: view.clone(),
        reports: reports.clone(),
        clock: opened.clock.clone(),
        steps: Steps { peers: opened.peers.clone(), shards: opened.shards.clone() },
        chance: parts.chance.fork(),
        secrets: parts.secrets.clone(),
        ca_fingerprint: parts.ca_fingerprint.clone(),
        memory: Memory::default(),
    }
}

/// Where to find members before the map is there.
fn seed_addresses(member: &Member) -> BTreeMap<NodeId, Address> {
    let others = member.seeds.iter().filter(|seed| seed.node != member.node);
    others.map(|seed| (seed.node, Address(seed.quic.clone()))).collect()
}

fn own_record(parts: &NodeParts, now_ms: u64) -> NodeRecord {
    NodeRecord {
        node: parts.member.node.0,
        quic: parts.advertise.clone(),
        http: String::new(),
        zone: parts.zone.clone(),
        weight: parts.weight,
        joined_at_ms: now_ms,
        state: "member".to_owned(),
        meta_replica: parts.member.meta_replica.0,
        versions: parts.store.versions.supported().to_wire(),
    }
}

/// Takes connections until told to stop.
async fn accept(
    transport: Arc<dyn Transport>,
    front: Front,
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
        let visit = front.0.visitors.enter(&*connection);
        let served = serve(connection, Arc::new(front.clone()), exec, limits, counts.clone());
        exec.spawn(async move {
            served.await;
            drop(visit);
        });
    }
}

/// Looks whether disk, clock and the others are well, and does what follows for this node's shards.
fn watch_health(opened: &Opened, requests: &Requests) {
    let Opened { clock, wal, shards, peers, settings, .. } = opened;
    let Requests { exec, disk_space, pulses, .. } = requests;
    exec.spawn(stall::watch(wal.clone(), shards.clone()));
    exec.spawn(quorum::watch(shards.clone()));
    exec.spawn(file_room::watch(clock.clone(), disk_space.clone(), shards.clone(), *exec));
    let unfit = handover::while_unfit(clock.clone(), disk_space.clone(), shards.clone(), pulses.clone());
    exec.spawn(unfit);
    exec.spawn(pulses.clone().run(peers.clone(), *exec, settings.clone()));
}

/// Does what follows for this node from the cluster's records, and from what becomes of its replicas.
fn follow_cluster(opened: Opened, requests: &Requests, standing: Arc<Standing>, stopper: &Stopper) {
    let Opened { shards, lives, greetings, settings_sender, holds_sender, .. } = opened;
    let Requests { exec, view, reports, addresses, disk_space, .. } = requests;
    let own = reports.node();
    exec.spawn(agent::follow_addresses(view.clone(), addresses.clone(), settings_sender, holds_sender));
    exec.spawn(agent::follow_own_state(view.clone(), own, greetings));
    exec.spawn(agent::follow_seat(reports.seat(), shards.clone(), standing));
    exec.spawn(stop_with(agent::watch_damage(shards.clone()), stopper.clone()));
    exec.spawn(stop_with(lives.remember(), stopper.clone()));
    exec.spawn(stop_with(agent::follow_voters(shards.clone()), stopper.clone()));
    exec.spawn(split_children::follow(view.clone(), shards.clone(), disk_space.clone(), own));
    exec.spawn(agent::follow_placement(view.clone(), shards, own));
}

/// Writes memory to the shards' files from now on; what it counts.
fn flush(parts: &NodeParts, requests: &Requests, stopper: Stopper) -> Arc<FlushCounts> {
    let counts = Arc::<FlushCounts>::default();
    let flusher = Flusher {
        node: parts.member.node,
        shards: requests.shards.clone(),
        view: requests.view.clone(),
        counts: counts.clone(),
        disk_space: requests.disk_space.clone(),
        memory: requests.memory.clone(),
        exec: parts.exec,
        give_back: parts.give_back,
    };
    parts.exec.spawn(watch_flusher(flusher, stopper));
    counts
}

fn on_failure(stopped: Stopper) -> FailureHook {
    Arc::new(move |error| {
        tracing::error!(%error, "the write-ahead log failed; this node stops");
        stop_for(&stopped, Stopped::Disk(error.to_string()));
    })
}

/// Stops the node. Of several reasons the first one holds: others follow from it, and say less.
fn stop_for(stopped: &Stopper, why: Stopped) {
    stopped.send_if_modified(|known| {
        let is_first = known.is_none();
        known.get_or_insert(why);
        is_first
    });
}

/// Stops the node once there is a reason to.
async fn stop_with(reason: impl Future<Output = String>, stopped: Stopper) {
    let why = reason.await;
    tracing::error!(why, "this node cannot go on");
    stop_for(&stopped, Stopped::Disk(why));
}

async fn stop_when_outgrown(versions: Versions, stopped: Stopper) {
    let outgrown = versions.outgrown().await;
    tracing::error!(%outgrown, "this node needs another program");
    stop_for(&stopped, Stopped::Outgrown(outgrown));
}

async fn watch_flusher(flusher: Flusher, stopped: Stopper) {
    let error = flusher.run().await;
    tracing::error!(%error, "a flush failed; this node stops");
    stop_for(&stopped, Stopped::Disk(error.to_string()));
}
