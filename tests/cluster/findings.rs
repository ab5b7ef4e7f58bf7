//! Every kind of finding leads somewhere: each case produces one, and runs the command that it prints.
//!
//! [`cases!`] matches all topics, so a new one does not compile without a case. A case causes its fault in the
//! simulation, or edits the reports of a sound cluster where the fault is costly to cause. The commands are those of
//! the real command line, on a client of the simulation. `tests/process/findings.rs` runs those that need a real machine.

mod edited_replies;
mod past_events;

use std::ffi::OsString;
use std::future::ready;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use clap::error::ErrorKind;
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use nodenomad_admin::findings::Inspector;
use nodenomad_admin::why::{self, Subject};
use nodenomad_admin::{backups, cuts, jobs, recovery};
use nodenomad_client::{Client, RangeQuery};
use nodenomad_cmd::cli::{self, Cli};
use nodenomad_cmd::cluster::global::Simulation;
use nodenomad_cmd::output::ui::{ColorChoice, Ui};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::backup::{INTERVAL_MIN_MS, LOG_KEEP_MIN_MS};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reports::why::NO_CHANGE;
use nodenomad_model::wire::{BackupLog, BackupSchedule, CredentialKind, CredentialRecord, LoadStep};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{
    AcceptRequest, AddressEvidence, AvailableWrite, BalanceNote, CheckFinding, DamageEvent, DamageMark,
    DamageRecords, ExpiringToken, Integrity, LaneId, LaneStatus, MapReply, MonitorReply, MonitorRequest,
    NodeCheck, NodeEvidence, OutboxStatus, ProcessorUse, ScrubAge, StalledJob, WorkerState, WorkerStatus,
    outbox_request, reply,
};
use nodenomad_replication::replica::directory;
use nodenomad_simulation::wire_client::{WireClient, prepare};
use nodenomad_simulation::{World, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};
use nodenomad_view::observation::{self, LeaderWait};
use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use crate::backup::repository;
use crate::owners::register_credential;
use crate::query::restricted_client;
use crate::storage::write_and_flush;

const SECOND: Duration = Duration::from_secs(1);
const GIB: u64 = 1 << 30;
/// The commands of these cases that use real files on threads, or real sockets.
const NEED_A_MACHINE: [&str; 2] = ["backup now", "health --serving"];

/// Defines a test for each hint of each topic, from the function with the same name in this module.
macro_rules! cases {
    ($($topic:pat => $($name:ident)|+,)*) => {
        #[allow(dead_code, reason = "the compiler checks that the match is exhaustive")]
        fn has_a_case(topic: &Topic) {
            match topic {
                $($topic => {})*
                // The summary has no hint, and the other two need a real machine.
                Topic::Summary | Topic::Local | Topic::NoBackup => {}
            }
        }

        mod hint_addresses {
            use super::*;

            $($(#[test]
            fn $name() {
                for_seeds(concat!("findings::hint_addresses::", stringify!($name)), [1], |world| async move {
                    let case = Case { world, is_wanted: |topic| matches!(topic, $topic) };
                    let Followed = Box::pin(super::$name(case)).await;
                });
            })+)*
        }
    };
}

cases! {
    Topic::Quorum => lost_quorum | isolated_nodes,
    Topic::ShardQuorum => shard_without_a_quorum,
    Topic::OutOfReach => leader_out_of_reach,
    Topic::TwoNodes => two_nodes,
    Topic::Down(_) => silent_node,
    Topic::Disk(_) => full_disk | nearly_full_disk,
    Topic::SlowDisk(_) => slow_disk,
    Topic::Clock(_) => wrong_clock,
    Topic::Certificate(_) => expiring_certificate,
    Topic::Token(_) => expiring_token,
    Topic::RoundTrip(_) => long_round_trip,
    Topic::Links(_) => broken_link | lossy_node,
    Topic::Address(_) => unreachable_address,
    Topic::Lag(_) => lagging_replicas,
    Topic::Drain(_) => drain | drained_node | draining_outbox,
    Topic::Outbox(_) => undelivered_write | corrupt_outbox,
    Topic::Check(..) => missing_files | peer_with_another_secret | unknown_check,
    Topic::SecondCluster => second_cluster,
    Topic::TimeAhead => time_ahead,
    Topic::Damage(..) => damage_in_repair | damage_without_a_quorum | damage_in_all_replicas | repaired_damage
        | disputed_replicas | damaged_meta_shard,
    Topic::Scrubs => overdue_scrub,
    Topic::Shards(_) => missing_replicas | no_node_for_a_third_replica,
    Topic::Backups => late_backup | late_backup_log | starting_backup_log,
    Topic::Class(_) => full_class,
    Topic::Region(_) => dependence_on_a_region,
    Topic::DiskGrowth(_) => filling_disk,
    Topic::NodeCount => too_few_nodes | too_few_processors,
    Topic::Balance(_) => busy_node | node_with_a_hot_key,
    Topic::HotShard(_) => hot_shard,
    Topic::StalledJob(_) => stalled_job | job_with_a_silent_target | job_with_a_running_target,
    Topic::HistoryCut(_) => history_cut,
    Topic::Worker(..) => feed_at_risk | broken_feed | view_without_an_owner | failing_tasks | failing_lane,
    Topic::Latency => latency_spike,
    Topic::Starved(_) => starved_host,
    Topic::DeadLetters => dead_letter,
    Topic::OldLock(_) => old_lock,
    Topic::Contention(_) => contended_key,
    Topic::Placement(_) => spilled_class | class_with_too_few_nodes,
    Topic::Permissions => unenforced_permissions,
}

struct Case {
    world: Rc<World>,
    is_wanted: fn(&Topic) -> bool,
}

/// The finding of a case.
struct Found {
    client: Client,
    message: HealthMessage,
    /// The client that has received the finding, whose replies can be edited. `why` needs it to get the finding again.
    observer: Client,
}

/// Shows that a case has followed its hint.
struct Followed;

/// A poll of the meta leader, with the observations of that node.
struct Reports {
    map: MapReply,
    poll: MonitorReply,
    evidence: NodeEvidence,
    workers: Vec<WorkerStatus>,
}

impl Case {
    fn find(&self, model: &ViewModel) -> Option<HealthMessage> {
        model.messages.iter().find(|it| (self.is_wanted)(&it.topic) && !it.hint.is_empty()).cloned()
    }

    /// Waits until the list of `status` has the finding.
    async fn wait(&self, client: &Client) -> Found {
        let mut last = Err(String::new());
        for _ in 0..60 {
            let model = collect(client).await;
            if let Some(message) = model.as_ref().ok().and_then(|model| self.find(model)) {
                return Found { client: client.clone(), message, observer: client.clone() };
            }
            last = model.map(|model| model.messages).map_err(|error| error.to_string());
            sleep(SECOND).await;
        }
        panic!("the finding does not appear: {last:#?}");
    }

    /// Takes the finding from edited reports.
    async fn edit(&self, client: &Client, edit: impl FnOnce(&mut Reports)) -> Found {
        let observer = with_edited_reports(&self.world, client, edit).await;
        Found { client: client.clone(), ..self.wait(&observer).await }
    }

    /// Like [`Case::edit`], for a single node.
    async fn reported(&self, edit: impl FnOnce(&mut Reports)) -> Found {
        self.edit(&self.world.start_single_node().await, edit).await
    }

    /// Runs the command, after which the finding must be gone.
    async fn resolve(&self, client: &Client) -> Followed {
        let output = self.wait(client).await.run().await;
        self.wait_until_gone(client, &output).await
    }

    async fn wait_until_gone(&self, client: &Client, step: &str) -> Followed {
        let is_gone = || async { collect(client).await.is_ok_and(|model| self.find(&model).is_none()) };
        self.world.until(&format!("the finding is gone after: {step}"), 30 * SECOND, is_gone).await;
        Followed
    }
}

async fn collect(client: &Client) -> Result<ViewModel, nodenomad_client::Error> {
    Box::pin(Inspector::default().collect(client, LeaderWait::Brief)).await
}

/// Returns a client whose polls of the meta leader all return one edited poll.
async fn with_edited_reports(world: &World, client: &Client, edit: impl FnOnce(&mut Reports)) -> Client {
    sleep(2 * SECOND).await;
    let (mut poll, _) = client.monitor_with_details(MonitorRequest::default()).await.unwrap();
    let evidence = NodeEvidence { node: poll.node, ..NodeEvidence::default() };
    let mut reports = Reports { map: poll.map.take().unwrap(), poll, evidence, workers: Vec::new() };
    edit(&mut reports);
    let Reports { map, mut poll, evidence, workers } = reports;
    poll.map = Some(map);
    let observer = edited_replies::client(world, move |received| {
        if let Some(reply::Body::Monitor(monitor)) = &mut received.body {
            monitor.clone_from(&poll);
            (received.evidence, received.workers) = (vec![evidence.clone()], workers.clone());
        }
    });
    observer.await
}

impl Found {
    /// Checks which of its topic's findings this is.
    fn saying(self, text: &str) -> Found {
        assert!(self.message.text.contains(text), "{:?} lacks {text:?}", self.message);
        self
    }

    /// The output of the hint's commands must contain each of `expected`.
    async fn shows(&self, expected: &[&str]) -> Followed {
        let output = self.run().await;
        let missing: Vec<_> = expected.iter().filter(|text| !output.contains(**text)).collect();
        assert!(missing.is_empty(), "{:?} prints {output}\nwithout {missing:?}", self.message);
        Followed
    }

    /// The hint is a step outside of the cluster. `why node` must repeat it, if the finding is about a node.
    async fn advises(&self, step: &str) -> Followed {
        let HealthMessage { hint, topic, .. } = &self.message;
        assert!(hint.contains(step) && !hint.contains("nomad "), "{:?}", self.message);
        if let Some(node) = topic.node() {
            let text = self.why(node).await;
            assert!(text.contains(hint.as_str()), "{text}");
        }
        Followed
    }

    async fn why(&self, node: NodeId) -> String {
        single_spaced(&execute(&self.observer, &format!("why node {node}")).await.unwrap())
    }

    /// Runs each command of the hint. After the first, a hint can also name a command without its arguments.
    async fn run(&self) -> String {
        let mut output = String::new();
        for rest in self.message.hint.split("nomad ").skip(1) {
            let line = rest.split([';', ',']).next().unwrap().replace("NODE", "n1").replace("USER", "root");
            if NEED_A_MACHINE.iter().any(|command| line.starts_with(command)) {
                continue;
            }
            let client = if line.starts_with("why ") { &self.observer } else { &self.client };
            output += &match execute(client, &line).await {
                Ok(printed) => printed,
                Err(help) if help.kind() == ErrorKind::DisplayHelp => help.to_string(),
                Err(it) if it.kind() == ErrorKind::MissingRequiredArgument && !output.is_empty() => continue,
                Err(error) => panic!("`nomad {line}` is not a command: {error}"),
            };
            output.push('\n');
        }
        let output = single_spaced(&output);
        let leads_on =
            !output.is_empty() && !output.contains(NO_CHANGE) && !output.contains("Try: nomad why");
        assert!(leads_on, "{:?} prints {output}", self.message);
        output
    }
}

/// Runs a command line with `--yes`, and returns all that it prints.
async fn execute(client: &Client, line: &str) -> Result<String, clap::Error> {
    let args: Vec<OsString> = ["nomad"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
    let Cli { mut global, command } = cli::parse(&args)?;
    let ui = Ui::new(None, ColorChoice::Never, false, true).for_pane(1000);
    global.simulation = Some(Simulation { client: client.clone(), ui: ui.clone() });
    let failure = nodenomad_cmd::entry::run_boxed(command, &global).await.err();
    Ok(ui.take_captured() + &failure.map(|it| it.one_line()).unwrap_or_default())
}

fn single_spaced(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Enforces permissions on a new node. Returns a user who has all of them, and one who can only monitor.
async fn root_and_monitor(world: &World) -> (Client, Client) {
    world.bootstrap().await;
    let root = restricted_client(world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
    register_credential(world, "root").await;
    (root, restricted_client(world, "eve", &[("monitor", "")]).await)
}

fn keep_writing(client: Client, value_bytes: usize) -> JoinHandle<()> {
    spawn_local(async move {
        loop {
            let _ = client.put(b"key", vec![0; value_bytes]).await;
            sleep(Duration::from_millis(100)).await;
        }
    })
}

/// Writes keys under `big/`, which belong to s1. A full class refuses some.
async fn fill(client: &Client, keys: usize, value_bytes: usize) {
    let names: Vec<String> = (0..keys).map(|n| format!("big/{n:04}")).collect();
    for batch in names.chunks(50) {
        join_all(batch.iter().map(|name| client.put(name.as_bytes(), vec![b'v'; value_bytes]))).await;
    }
}

async fn lost_quorum(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await.with_timeout(600 * SECOND);
    (1..3).for_each(|n| case.world.machine(n).cut_power());
    let begin_ms = case.world.now_ms();
    let text = why::explain(&client, Subject::Node(2)).await.unwrap().join("\n");
    assert!(case.world.now_ms() - begin_ms < 10_000, "`why` has waited for the timeout");
    for part in ["are unknown", "the cluster has no quorum", "n2 is silent. Try: start n2."] {
        assert!(text.contains(part), "{text}");
    }
    let text = why::explain(&client, Subject::Shard(1)).await.unwrap().join("\n");
    assert!(text.contains("have no leader") && text.contains("n3 is silent"), "{text}");
    assert!(why::explain(&client, Subject::Node(9)).await.is_err());
    case.wait(&client).await.shows(&["lost its quorum"]).await
}

async fn isolated_nodes(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        case.world.partition(one, other, true);
    }
    sleep(15 * SECOND).await;
    case.wait(&client).await.shows(&["n1 n2 down", "n1 n3 down", "n2 n3 down"]).await
}

/// Loses two replicas of s1 in a cluster of five nodes.
async fn lose_majority_of_a_shard(world: &World) -> (Client, Vec<NodeId>) {
    let client = world.start_cluster(5).await;
    world.configure(&client, "rebalance", "0").await;
    sleep(10 * SECOND).await;
    world.wait_until_replicated(&client).await;
    let map = client.newest_map().await.unwrap();
    let lost: Vec<NodeId> = map.shard(ShardId(1)).unwrap().replicas[1..].iter().map(|it| it.node).collect();
    let machines: Vec<usize> = lost.iter().map(|node| world.machine_index(*node)).collect();
    machines.into_iter().for_each(|n| world.machine(n).lose());
    sleep(10 * SECOND).await;
    (client, lost)
}

async fn shard_without_a_quorum(case: Case) -> Followed {
    let (client, _) = lose_majority_of_a_shard(&case.world).await;
    case.wait(&client)
        .await
        .shows(&["shard s1 (", "source the replica on n", "to recover, add --apply"])
        .await
}

async fn history_cut(case: Case) -> Followed {
    let (client, lost) = lose_majority_of_a_shard(&case.world).await;
    let plan = recovery::plan(&client, &[], &lost).await.unwrap();
    recovery::start(&client, &plan, false).await.unwrap();
    recovery::wait(&client, &plan, |_| ()).await.unwrap();
    // Each recovered shard can have its own cut.
    for cut in cuts::list(&client).await.unwrap().into_iter().skip(1) {
        cuts::accept(&client, cut.id).await.unwrap();
    }
    sleep(3 * SECOND).await;
    case.resolve(&client).await
}

async fn leader_out_of_reach(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.transfer_all_leaders(&client, 0).await;
    let (address, client) = case.world.client_of("operator", &[2]).await;
    case.world.net.partition(&address, &case.world.machine(0).address, true);
    case.wait(&client).await.advises("let UDP pass").await;
    case.world.net.partition(&address, &case.world.machine(0).address, false);
    case.wait_until_gone(&client, "UDP passes").await
}

/// Reports a cluster from which one of three nodes has been removed.
async fn without_n3(case: &Case) -> Found {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        it.map.nodes.retain(|node| node.node != 3);
        it.map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.node != 3));
    });
    found.await
}

async fn two_nodes(case: Case) -> Followed {
    without_n3(&case).await.shows(&["--join"]).await
}

async fn no_node_for_a_third_replica(case: Case) -> Followed {
    without_n3(&case).await.saying("2 of 3 replicas").shows(&["--join"]).await
}

async fn silent_node(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.machine(2).cut_power();
    let found = case.wait(&client).await;
    found.shows(&["Problem: n3 is silent", "Try: start n3; if its data is lost: nomad node remove n3"]).await
}

async fn missing_replicas(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.machine(2).cut_power();
    sleep(10 * SECOND).await;
    case.wait(&client).await.shows(&["2 of 3 replicas", "n3 is silent"]).await
}

async fn full_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    case.world.machine(0).disk.borrow().leave_free(100 << 20);
    case.wait(&client).await.shows(&["big/"]).await
}

async fn nearly_full_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    let found = case.edit(&client, |it| {
        let node = &mut it.poll.nodes[0];
        (node.disk_bytes, node.free_bytes) = (100 * GIB, 10 * GIB);
    });
    found.await.shows(&["big/"]).await
}

/// A simulated node records no history, so its replies get one in which the free space declines.
async fn filling_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    sleep(2 * SECOND).await;
    let per_step = collect(&client).await.unwrap().nodes[0].view.spare_bytes() / 150;
    let observer = edited_replies::client(&case.world, move |received| {
        if let Some(reply::Body::History(history)) = &mut received.body {
            let step = |n: u64| LoadStep { covered_ms: 1, free_bytes: per_step * n, ..LoadStep::default() };
            history.points = (0..60).rev().map(step).collect();
        }
    });
    let found = Found { client, ..case.wait(&observer.await).await };
    let text = found.why(NodeId(1)).await;
    assert!(text.contains("n1: disk full in about 2h") && text.contains("Try: nomad kv du"), "{text}");
    found.shows(&["big/"]).await
}

async fn full_class(case: Case) -> Followed {
    case.world.services.borrow_mut().upkeep = true;
    let client = case.world.start_single_node().await;
    client.set_class(b"big/", "persistent", &["max=128KiB", "evict=no"]).await.unwrap();
    fill(&client, 150, 1000).await;
    case.wait(&client).await.shows(&["big/"]).await
}

/// A forgotten prefix can be the cause, so the sizes come before the command that adds a node.
async fn too_few_nodes(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    let found = case.edit(&client, |it| {
        let node = &mut it.poll.nodes[0];
        (node.disk_bytes, node.free_bytes, node.replicas[1].bytes) = (100 * GIB, 10 * GIB, 90 * GIB);
    });
    let output = found.await.run().await;
    assert!(output.split_once("big/").is_some_and(|(_, rest)| rest.contains("--join")), "{output}");
    Followed
}

async fn too_few_processors(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    sleep(2 * SECOND).await;
    let observer = edited_replies::client(&case.world, |received| match &mut received.body {
        Some(reply::Body::Monitor(poll)) => {
            poll.nodes.iter_mut().for_each(|node| node.processors = 2);
            received.evidence.iter_mut().for_each(|evidence| evidence.processors = None);
        }
        Some(reply::Body::History(history)) => {
            let step = |_| LoadStep { covered_ms: 1000, cpu_ms: 1980, ..LoadStep::default() };
            history.points = (0..60).map(step).collect();
        }
        _ => {}
    });
    let found = Found { client, ..case.wait(&observer.await).await };
    found.saying("to keep processor use below").shows(&["--join"]).await
}

async fn busy_node(case: Case) -> Followed {
    let note = BalanceNote { node: 1, shard: 1, text: "n1 is busy".to_owned(), needs_nodes: Some(true) };
    case.reported(|it| it.evidence.balance_notes.push(note)).await.shows(&["--join"]).await
}

/// The CPU use of a simulated node is its modeled work, so 250 reads per second saturate a very small one.
async fn node_with_a_hot_key(case: Case) -> Followed {
    case.world.set_processor_capacity(0.0002);
    let client = case.world.start_cluster_split_at(3, Vec::new()).await;
    for key in ["a", "hot", "z"] {
        client.put(key.as_bytes(), "1").await.unwrap();
    }
    let read = |client: Client| async move {
        for key in ["hot"; 18].into_iter().chain(["a", "z"]).cycle() {
            client.get(key.as_bytes()).await.unwrap();
            sleep(Duration::from_millis(32)).await;
        }
    };
    let readers: Vec<_> = (0..8).map(|_| spawn_local(read(client.clone()))).collect();
    sleep(25 * SECOND).await;
    let found = case.wait(&client).await;
    assert!(found.message.hint.starts_with("nomad why node"), "{:?}", found.message);
    let followed = found.shows(&["receives most requests for s1", "nor more nodes will help"]).await;
    readers.iter().for_each(JoinHandle::abort);
    followed
}

async fn dependence_on_a_region(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        it.map.nodes.iter_mut().for_each(|node| node.zone = format!("r{}/", node.node));
        it.map.shards[1].replicas.truncate(1);
    });
    found.await.shows(&["--join"]).await
}

async fn slow_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let writer = keep_writing(client.clone(), 1);
    case.world.machine(0).slow_down(1500);
    let followed = case.wait(&client).await.shows(&["n1 write s2 alone key ok", "fsync"]).await;
    writer.abort();
    followed
}

async fn wrong_clock(case: Case) -> Followed {
    case.reported(|it| it.poll.node_loads[0].clock_ahead_ms = 400).await.advises("timedatectl").await
}

async fn expiring_certificate(case: Case) -> Followed {
    let found = case.reported(|it| {
        let node = &mut it.poll.nodes[0];
        (node.certificate_until_ms, node.certificate_life_ms) = (it.poll.now_ms + 9_000, 90_000);
    });
    found.await.shows(&["n1: certificate expires in 9s", "see the node's log"]).await
}

async fn expiring_token(case: Case) -> Followed {
    let (root, _) = root_and_monitor(&case.world).await;
    // A simulated cluster has no CA, and so issues no token.
    let (id, kind) = ("0123456789abcdef".to_owned(), CredentialKind::CredentialToken.into());
    let record = CredentialRecord { id: id.clone(), user: "eve".to_owned(), kind, ..Default::default() };
    let key = SystemKey::Credential(id.clone());
    case.world.machine(0).node().requests.metadata.write(&key, &record, None).await.unwrap();
    let token = ExpiringToken { id: id.clone(), user: "eve".to_owned(), left_ms: 3_600_000 };
    let found = case.edit(&root, |it| it.evidence.expiring_tokens.push(token)).await;
    found.shows(&[&format!("revoked {id} and closed")]).await
}

async fn long_round_trip(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.net.set_latency(Duration::from_millis(175), Duration::from_millis(176));
    sleep(20 * SECOND).await;
    case.wait(&client).await.shows(&["n1 - 3"]).await
}

/// Cuts the link between n2 and n3, and returns when the cluster can tell.
async fn cut_link(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    world.partition(1, 2, true);
    sleep(15 * SECOND).await;
    client
}

async fn broken_link(case: Case) -> Followed {
    case.wait(&cut_link(&case.world).await).await.shows(&["n2 n3 down"]).await
}

async fn lossy_node(case: Case) -> Followed {
    let client = cut_link(&case.world).await;
    let found = case.edit(&client, |it| {
        (it.evidence.node, it.evidence.cut_off) = (2, "loses packets".to_owned());
    });
    found.await.saying("n2 loses packets, and refuses requests").shows(&["LOST CAUSE", "n2 n3 down"]).await
}

async fn lagging_replicas(case: Case) -> Followed {
    let client = cut_link(&case.world).await;
    let found = case.edit(&client, |it| {
        let replicas = it.map.shards.iter().flat_map(|shard| &shard.replicas);
        it.evidence.lagging_replicas.extend(replicas.filter(|one| one.node == 3).map(|one| one.replica));
    });
    found.await.shows(&["n2 n3 down"]).await
}

async fn unreachable_address(case: Case) -> Followed {
    let address = AddressEvidence { address: "db:1".to_owned(), failure: "refused".to_owned(), for_ms: 9 };
    case.reported(|it| it.evidence.address = Some(address)).await.advises("--advertise").await
}

async fn drain(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    execute(&client, "node drain n3 --force").await.unwrap();
    case.wait(&client).await.shows(&["n3 is draining, ", "It still holds", "Try: nomad migrate ls"]).await
}

async fn with_n4_drained(case: &Case) -> Client {
    let client = case.world.start_cluster(4).await;
    execute(&client, "node drain n4").await.unwrap();
    let is_drained = || async { case.wait(&client).await.message.text == "n4 is drained" };
    case.world.until("n4 is drained", 60 * SECOND, is_drained).await;
    client
}

async fn drained_node(case: Case) -> Followed {
    case.resolve(&with_n4_drained(&case).await).await
}

/// Reports three writes in the outbox of `node`, of which `lost` are corrupt.
fn fill_outbox(reports: &mut Reports, node: u64, lost: u64) {
    let status = reports.poll.nodes.iter_mut().find(|it| it.node == node).unwrap();
    status.outbox = Some(Box::new(OutboxStatus { pending: 3, lost, ..OutboxStatus::default() }));
}

/// Returns a client to which every node lists those three writes, as lane 7 of `node`.
async fn listing_a_lane(world: &World, node: u64, lost: u64) -> Client {
    let client = edited_replies::client(world, move |received| {
        if let Some(reply::Body::Outbox(outbox)) = &mut received.body {
            let (lane, problem) = (Some(LaneId { node, number: 7 }), "a fault".to_owned());
            outbox.lanes = vec![LaneStatus { lane, pending: 3, lost, problem, ..LaneStatus::default() }];
        }
    });
    client.await
}

async fn draining_outbox(case: Case) -> Followed {
    case.world.services.borrow_mut().outbox = true;
    let found = case.edit(&with_n4_drained(&case).await, |it| fill_outbox(it, 4, 0)).await;
    let found = Found { client: listing_a_lane(&case.world, 4, 0).await, ..found };
    found.saying("n4 is draining its outbox").shows(&["n4/7 n4 3 - a fault"]).await
}

async fn corrupt_outbox(case: Case) -> Followed {
    case.world.services.borrow_mut().outbox = true;
    let found = case.reported(|it| fill_outbox(it, 1, 2)).await;
    let found = Found { client: listing_a_lane(&case.world, 1, 2).await, ..found };
    found.saying("corrupt writes").shows(&["n1/7 n1 3 - 2 lost", "nomad outbox drop n1/7"]).await
}

async fn failing_lane(case: Case) -> Followed {
    case.world.services.borrow_mut().outbox = true;
    let (kind, subject, detail) = ("outbox lane".to_owned(), "n1/7".to_owned(), "a fault".to_owned());
    let state = WorkerState::WorkerRetrying.into();
    let task = WorkerStatus { node: 1, kind, subject, state, detail, for_ms: 90_000 };
    let found = case.reported(|it| it.workers.push(task)).await;
    let found = Found { client: listing_a_lane(&case.world, 1, 0).await, ..found };
    found.saying("outbox lane n1/7 has been failing").shows(&["n1/7 n1 3 - a fault"]).await
}

/// Starts `count` nodes, which accept the writes under `a/` before they commit them.
async fn with_available_writes(world: &World, count: usize) -> Client {
    world.services.borrow_mut().outbox = true;
    let client = if count == 1 { world.start_single_node().await } else { world.start_cluster(count).await };
    client.set_class(b"a/", "persistent", &["writes=available", "accept_after=0s"]).await.unwrap();
    client
}

async fn accept(client: &Client, change: Change) {
    let key = Key::from_name(b"a/text").unwrap().to_bytes();
    let writes = vec![AvailableWrite { key, change: Some(change), ..AvailableWrite::default() }];
    let request = outbox_request::Body::Accept(AcceptRequest { writes, wait_ms: 7500 });
    client.outbox(Some(NodeId(1)), request).await.unwrap();
}

async fn undelivered_write(case: Case) -> Followed {
    let client = with_available_writes(&case.world, 3).await;
    (1..3).for_each(|n| case.world.machine(n).cut_power());
    accept(&client, Change::Increment(1)).await;
    case.wait(&client).await.shows(&["WRITES OLDEST", " n1 1 "]).await
}

async fn dead_letter(case: Case) -> Followed {
    let client = with_available_writes(&case.world, 1).await;
    accept(&client, Change::Put("not a number".into())).await;
    accept(&client, Change::Increment(1)).await;
    let found = case.wait(&client).await;
    assert!(found.message.text.starts_with("1 dead letter: "), "{:?}", found.message);
    found.shows(&["incr a/text"]).await
}

async fn failed(case: &Case, check: NodeCheck) -> Found {
    let finding = CheckFinding { check: check as i32, text: "a fault".to_owned() };
    case.reported(|it| it.evidence.findings.push(finding)).await
}

/// A node that runs cannot be removed before it is drained.
async fn missing_files(case: Case) -> Followed {
    let client = case.world.start_cluster(4).await;
    case.world.machine(0).disk().remove_dir(Path::new("replicas")).unwrap();
    case.wait(&client).await.shows(&["n1 is draining"]).await
}

async fn peer_with_another_secret(case: Case) -> Followed {
    failed(&case, NodeCheck::PeerSecret).await.advises("the same secret file").await
}

async fn unknown_check(case: Case) -> Followed {
    failed(&case, NodeCheck::Unknown).await.advises("the log of n1").await
}

async fn second_cluster(case: Case) -> Followed {
    failed(&case, NodeCheck::SecondCluster).await.advises("correct --peers").await
}

async fn time_ahead(case: Case) -> Followed {
    failed(&case, NodeCheck::Time).await.advises("timedatectl").await
}

/// Reports damage in one of the first `voters` replicas of s1, and omits the others.
async fn damaged(case: &Case, voters: usize) -> Found {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        let shard = it.map.shards.iter_mut().find(|shard| shard.shard == 1).unwrap();
        shard.replicas.truncate(voters);
        let marks =
            vec![DamageMark { shard: 1, replica: shard.replicas[0].replica, ..DamageMark::default() }];
        it.evidence.damage = Some(DamageRecords { marks, ..DamageRecords::default() });
    });
    found.await
}

async fn damage_in_repair(case: Case) -> Followed {
    damaged(&case, 3).await.shows(&["damage in s1; it is being repaired"]).await
}

async fn damage_without_a_quorum(case: Case) -> Followed {
    damaged(&case, 2).await.shows(&["shard 1 ", "ROLE STATE"]).await
}

async fn damage_in_all_replicas(case: Case) -> Followed {
    let (client, machine) = (case.world.start_single_node().await, case.world.machine(0));
    write_and_flush(&case.world, &client, &["a"]).await;
    let replica = case.world.replica(0, ShardId(1)).unwrap().id;
    machine.disk.borrow().flip_bit(&machine.run_files(&directory(ShardId(1), replica))[0], 5000, 0);
    execute(&client, "shard scrub s1").await.unwrap();
    case.wait(&client).await.shows(&["1 damaged", "shard s1 (", "to recover, add --apply"]).await
}

/// Reports damage in the only replica of a shard.
async fn marked(case: &Case, shard: u64, integrity: Integrity) -> Found {
    let found = case.reported(|it| {
        let replica = it.map.shards.iter().find(|record| record.shard == shard).unwrap().replicas[0].replica;
        let marks = vec![DamageMark { shard, replica, integrity: integrity.into(), is_set_aside: false }];
        it.evidence.damage = Some(DamageRecords { marks, ..DamageRecords::default() });
    });
    found.await
}

async fn disputed_replicas(case: Case) -> Followed {
    let text = "replicas differ without a majority";
    assert!(include_str!("../../docs/troubleshooting.md").contains(text));
    marked(&case, 1, Integrity::Disputed).await.saying(text).advises("docs/troubleshooting.md").await
}

async fn damaged_meta_shard(case: Case) -> Followed {
    let found = marked(&case, 0, Integrity::Corrupt).await.saying("damage in s0; no replica is sound");
    found.shows(&["0 sound", "Write the surviving data as a backup"]).await
}

async fn repaired_damage(case: Case) -> Followed {
    let found = case.reported(|it| {
        let event = DamageEvent { shard: 1, replica: 99, at_ms: it.poll.now_ms, cause: "a fault".to_owned() };
        it.evidence.damage = Some(DamageRecords { events: vec![event], ..DamageRecords::default() });
    });
    found.await.advises("check the disk and memory of n1").await
}

async fn overdue_scrub(case: Case) -> Followed {
    let age = ScrubAge { oldest_shard: 2, oldest_at_ms: 1, unscrubbed: 0, interval_ms: 1 };
    case.reported(|it| it.evidence.scrub_age = Some(age)).await.shows(&["2 sound"]).await
}

/// Starts a node that can write backups, and returns their location.
async fn with_backups(world: &World) -> (Client, String) {
    let (repository, _) = repository().await;
    let place = repository.location.name().to_owned();
    let open = Arc::new(move |_| ready(Ok(repository.clone())).boxed());
    world.services.borrow_mut().backups = Some(open);
    (world.start_single_node().await, place)
}

async fn late_backup(case: Case) -> Followed {
    let (client, place) = with_backups(&case.world).await;
    let schedule = BackupSchedule { place: place.clone(), every_ms: INTERVAL_MIN_MS, ..Default::default() };
    backups::set_schedule(&client, schedule).await.unwrap();
    let found = case.edit(&client, |it| it.poll.now_ms += 10 * INTERVAL_MIN_MS).await;
    found.shows(&[&format!("to {place}"), "backup"]).await
}

async fn late_backup_log(case: Case) -> Followed {
    let (client, place) = with_backups(&case.world).await;
    let log = BackupLog { place: place.clone(), keep_ms: LOG_KEEP_MIN_MS, ..Default::default() };
    backups::set_log(&client, log).await.unwrap();
    case.edit(&client, |it| it.poll.now_ms += 3_600_000).await.shows(&[&place]).await
}

/// No service writes the log of this node, so the log does not get beyond its start.
async fn starting_backup_log(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let (place, upto) = ("/backups".to_owned(), client.fresh_snapshot().await.unwrap().at().0);
    let log = BackupLog { place, keep_ms: LOG_KEEP_MIN_MS, upto, ..Default::default() };
    case.world.machine(0).node().requests.metadata.write(&SystemKey::BackupLog, &log, None).await.unwrap();
    let found = case.wait(&client).await.saying("the backup log is starting");
    found.shows(&["/backups", "none yet: the log is catching up"]).await
}

async fn unenforced_permissions(case: Case) -> Followed {
    case.wait(&case.world.start_single_node().await).await.shows(&["would lose permissions"]).await
}

/// Few scans make a shard hot, so the finding must not call its figure operations.
async fn hot_shard(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 1000, 1).await;
    sleep(10 * SECOND).await;
    let scanner = client.clone();
    let scans = spawn_local(async move {
        loop {
            let rows = scanner.range(RangeQuery::new(KeyRange::with_prefix(b"big/").unwrap()));
            assert_eq!(rows.try_collect::<Vec<_>>().await.unwrap().len(), 1000);
            sleep(Duration::from_millis(20)).await;
        }
    });
    let expected = ["s1 is hot: ", "single-key requests per second", "nomad clients", "nomad shard split s1"];
    let followed = case.wait(&client).await.shows(&expected).await;
    scans.abort();
    followed
}

async fn stalled_job(case: Case) -> Followed {
    let (name, cause) = ("the split".to_owned(), "no space".to_owned());
    let job = StalledJob { shard: 1, name, stalled_ms: 90_000, cause, target: 0 };
    case.reported(|it| it.evidence.stalled_jobs.push(job)).await.shows(&["is stalled for", "no space"]).await
}

async fn job_with_a_silent_target(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.machine(2).cut_power();
    sleep(10 * SECOND).await;
    let (name, cause) = ("the move".to_owned(), "no response".to_owned());
    let job = StalledJob { shard: 1, name, stalled_ms: 90_000, cause, target: 3 };
    let found = case.edit(&client, |it| it.evidence.stalled_jobs.push(job)).await;
    found.shows(&["the move is stalled for", "n3 is silent", "Try: start n3"]).await
}

async fn job_with_a_running_target(case: Case) -> Followed {
    let (name, cause) = ("the move".to_owned(), "no response".to_owned());
    let job = StalledJob { shard: 1, name, stalled_ms: 90_000, cause, target: 1 };
    let found = case.reported(|it| it.evidence.stalled_jobs.push(job)).await;
    found.advises(&format!("check that all nodes reach n1 at {}", case.world.machine(0).address)).await
}

async fn feed_at_risk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.create_feed("orders", b"order/", Some(120 * SECOND)).await.unwrap();
    client.put(b"order/1", "").await.unwrap();
    sleep(55 * SECOND).await;
    let found = case.wait(&client).await;
    assert!(found.message.text.starts_with("feed orders is at risk of breaking"), "{:?}", found.message);
    found.shows(&["LAG HELD KEEP", "orders "]).await
}

async fn broken_feed(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.create_feed("orders", b"order/", Some(120 * SECOND)).await.unwrap();
    client.put(b"order/1", "").await.unwrap();
    sleep(150 * SECOND).await;
    let found = case.wait(&client).await.saying("feed orders is broken");
    found.shows(&["orders broken ", "the feed orders is broken: ", "nomad feed rm orders"]).await
}

async fn create_view(client: &Client) {
    let query = ViewQuery::parse("SELECT count(*) FROM 'big/'").unwrap();
    View::create(client, "total", &query, "v/").await.unwrap().wait_for(client, None).await.unwrap();
}

async fn view_without_an_owner(case: Case) -> Followed {
    case.world.services.borrow_mut().views = true;
    let (root, _) = root_and_monitor(&case.world).await;
    create_view(&restricted_client(&case.world, "ann", &[("read", ""), ("write", "")]).await).await;
    execute(&root, "user rm ann").await.unwrap();
    case.resolve(&root).await
}

async fn failing_tasks(case: Case) -> Followed {
    case.world.services.borrow_mut().views = true;
    case.world.services.borrow_mut().jobs = true;
    let client = case.world.start_single_node().await;
    create_view(&client).await;
    client.apply_schema(r#"{"title": "person", "x-prefix": "p/"}"#).await.unwrap();
    client.put(b"old/1", "").await.unwrap();
    execute(&client, "kv del --prefix old/").await.unwrap();
    let job = jobs::list(&client).await.unwrap().iter().map(|job| job.id).max().unwrap().to_string();
    for (kind, subject, shown) in [
        ("view", "total", "TARGET total "),
        ("schema", "person", "person"),
        ("job", job.as_str(), "old/"),
        ("planner", "", "planner has stopped: a fault. Try: see the node's log"),
    ] {
        let (kind, subject, detail) = (kind.to_owned(), subject.to_owned(), "a fault".to_owned());
        let state = WorkerState::WorkerStopped.into();
        let task = WorkerStatus { node: 1, kind, subject, state, detail, for_ms: 0 };
        case.edit(&client, |it| it.workers.push(task)).await.shows(&[shown]).await;
    }
    Followed
}

async fn latency_spike(case: Case) -> Followed {
    let operator = case.world.start_single_node().await;
    let mut writers = vec![keep_writing(case.world.client("calm").await, 1)];
    sleep(40 * SECOND).await;
    let heavy = case.world.client("heavy").await;
    writers.extend((0..4).map(|_| keep_writing(heavy.clone(), 1000)));
    sleep(10 * SECOND).await;
    assert_eq!(case.find(&collect(&operator).await.unwrap()), None);
    case.world.machine(0).slow_down(300);
    let found = case.wait(&operator).await;
    let text = &found.message.text;
    assert!(text.starts_with("write p99 is ") && text.contains("; heavy (native"), "{text}");
    let followed = found.shows(&["PREFIX heavy "]).await;
    writers.iter().for_each(|writer| writer.abort());
    followed
}

async fn starved_host(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let using = |used, idle| Some(ProcessorUse { capacity: 2.0, used, idle, ..ProcessorUse::default() });
    for (used, idle) in [(0.01, 0.0), (1.9, 0.05), (0.5, 1.0)] {
        let edit = |it: &mut Reports| it.evidence.processors = using(used, idle);
        let model = collect(&with_edited_reports(&case.world, &client, edit).await).await.unwrap();
        assert_eq!(case.find(&model), None, "{used} used, {idle} idle");
    }
    let found = case.edit(&client, |it| it.evidence.processors = using(0.5, 0.02)).await;
    let text = found.why(NodeId(1)).await;
    assert!(text.contains("n1 gets 0.5 of 2.0 processors"), "{text}");
    found.advises("stop other programs").await
}

/// The name of a transaction contains a key, so a user who cannot read that key gets another hint.
async fn old_lock(case: Case) -> Followed {
    let (root, monitor) = root_and_monitor(&case.world).await;
    let identity = WireClient::new(&case.world, "desk").identity(root.fresh_snapshot().await.unwrap().at().0);
    prepare(&case.world, identity, "a", "z").await;
    case.wait(&monitor).await.shows(&["has held locks in s1"]).await;
    case.wait(&root).await.shows(&["has lost its coordinator", "It has locked a in s1"]).await
}

async fn contended_key(case: Case) -> Followed {
    let (root, monitor) = root_and_monitor(&case.world).await;
    for _ in 0..100 {
        let txn = root.begin();
        txn.get(b"count/n").await.unwrap();
        root.put(b"count/n", "first").await.unwrap();
        for key in [&b"count/n"[..], b"z"] {
            txn.put(key, "second").unwrap();
        }
        txn.commit().await.unwrap_err();
    }
    // A node hides the key from its own clients, and a gateway from its callers.
    let mut of_gateway = observation::from_leader(&root).await.unwrap();
    Inspector::default().inspect(&root, &mut of_gateway, |_| false).await;
    for hidden in [case.wait(&monitor).await.message, case.find(&of_gateway).unwrap()] {
        assert!(hidden.text.ends_with("conflicts on one key"), "{hidden:?}");
    }
    let found = case.wait(&root).await;
    assert!(found.message.text.ends_with("conflicts on count/n"), "{:?}", found.message);
    found.shows(&["PREFIX root ", "count/"]).await
}

async fn spilled_class(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.set_class(b"d/", "persistent", &["placement=performance", "spill=yes"]).await.unwrap();
    case.resolve(&client).await
}

async fn class_with_too_few_nodes(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    sleep(3 * SECOND).await;
    client.set_class(b"d/", "persistent", &["copies=3"]).await.unwrap();
    execute(&client, "node drain n3 --force").await.unwrap();
    case.wait(&client).await.saying("needs 3 nodes, but only 2 are available").shows(&["--join"]).await
}
