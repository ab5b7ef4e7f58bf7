//! Every kind of finding leads somewhere: each case produces one, and runs the command that it prints.
//!
//! [`cases!`] matches all topics, so a new one does not compile without a case. A case causes its fault in the
//! simulation, or edits the reports of a sound cluster where the fault is costly to cause. The commands are those of
//! the real command line, on a client of the simulation. `tests/process/findings.rs` runs those that need a real machine.

mod edited_replies;
mod nodes;
mod data;
mod capacity;
mod background;
mod security;
mod placement;
mod past_events;

use std::ffi::OsString;
use std::rc::Rc;
use std::time::Duration;

use clap::error::ErrorKind;
use futures_util::future::join_all;
use nodenomad_admin::findings::Inspector;
use nodenomad_client::Client;
use nodenomad_cmd::cli::{self, Cli};
use nodenomad_cmd::cluster::global::Simulation;
use nodenomad_cmd::output::ui::{ColorChoice, Ui};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reports::why::NO_CHANGE;
use nodenomad_net::wire::{MapReply, MonitorReply, MonitorRequest, NodeEvidence, WorkerStatus, reply};
use nodenomad_simulation::{World, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};
use nodenomad_view::observation::LeaderWait;
use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use tokio::time::sleep;

use self::background::*;
use self::capacity::*;
use self::data::*;
use self::nodes::*;
use self::placement::*;
use self::security::*;
use crate::owners::register_credential;
use crate::query::restricted_client;

const SECOND: Duration = Duration::from_secs(1);
const GIB: u64 = 1 << 30;
/// The commands of these cases that use real files on threads, or real sockets.
const NEED_A_MACHINE: [&str; 2] = ["backup now", "health --serving"];

/// Defines a test for each hint of each topic, from the function with the same name in a submodule.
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
    Topic::Placement(_) => class_with_too_few_nodes | missing_label | missing_label_with_spill | spilled_class
        | missing_cold_node | data_on_a_cold_node | too_few_regions | too_few_zones | class_without_space
        | class_without_space_to_free | leak_through_an_outbox | leak_through_an_index | leak_through_a_view,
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

/// Writes keys under `big/`, which belong to s1. A full class refuses some.
async fn fill(client: &Client, keys: usize, value_bytes: usize) {
    let names: Vec<String> = (0..keys).map(|n| format!("big/{n:04}")).collect();
    for batch in names.chunks(50) {
        join_all(batch.iter().map(|name| client.put(name.as_bytes(), vec![b'v'; value_bytes]))).await;
    }
}

async fn with_n4_drained(case: &Case) -> Client {
    let client = case.world.start_cluster(4).await;
    execute(&client, "node drain n4").await.unwrap();
    let is_drained = || async { case.wait(&client).await.message.text == "n4 is drained" };
    case.world.until("n4 is drained", 60 * SECOND, is_drained).await;
    client
}

async fn create_view(client: &Client) {
    let query = ViewQuery::parse("SELECT count(*) FROM 'big/'").unwrap();
    View::create(client, "total", &query, "v/").await.unwrap().wait_for(client, None).await.unwrap();
}
