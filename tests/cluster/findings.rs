//! Every kind of finding leads somewhere: each case produces one, and runs the command that it prints.
//!
//! [`cases!`] matches all topics, so a new one does not compile without a case. A case causes its fault in the
//! simulation, or edits the reports of a sound cluster where the fault is costly to cause. Commands are parsed by the
//! real command line, and executed by the operations that it calls.

use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use clap::error::ErrorKind;
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use nodenomad_admin::findings::{Inspector, collect};
use nodenomad_admin::why::{self, Subject};
use nodenomad_admin::{access, backups, clients, cuts, nodes, outbox, recovery, scrubs, sizes, tokens};
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::backup::INTERVAL_MIN_MS;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reports::capacity::DiskGrowth;
use nodenomad_model::reports::why::NO_CHANGE;
use nodenomad_model::wire::{BackupSchedule, CredentialKind, CredentialRecord};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{
    AcceptRequest, AddressEvidence, AvailableWrite, BalanceNote, CheckFinding, DamageMark, DamageRecords,
    ExpiringToken, MapReply, MonitorReply, MonitorRequest, NodeCheck, NodeEvidence, OldLock, ProcessorUse,
    ScrubAge, SlowDisk, StalledJob, TransactionContention, backup_request, outbox_request,
};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::capacity::{self, Trend, Trends};
use nodenomad_view::observation::LeaderWait;
use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use nodenomad_view::{findings, links};
use serde_json::json;
use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::backup::repository;
use crate::owners::register_credential;
use crate::query::restricted_client;

const SECOND: Duration = Duration::from_secs(1);
const GIB: u64 = 1 << 30;

/// Defines a test for each topic, from the function with the same name in this module.
macro_rules! cases {
    ($($topic:pat => $name:ident,)*) => {
        #[allow(dead_code, reason = "the compiler checks that the match is exhaustive")]
        fn has_a_case(topic: &Topic) {
            match topic {
                $($topic => {})*
                // The summary has no hint, and the checks of a machine need a real one.
                Topic::Summary | Topic::Local => {}
            }
        }

        mod hint_addresses {
            use super::*;

            $(#[test]
            fn $name() {
                for_seeds(concat!("findings::hint_addresses::", stringify!($name)), [1], |world| async move {
                    let case = Case { world, is_wanted: |topic| matches!(topic, $topic) };
                    let Followed = Box::pin(super::$name(case)).await;
                });
            })*
        }
    };
}

cases! {
    Topic::Quorum => lost_quorum,
    Topic::ShardQuorum => shard_without_a_quorum,
    Topic::OutOfReach => leader_out_of_reach,
    Topic::TwoNodes => two_nodes,
    Topic::Down(_) => silent_node,
    Topic::Disk(_) => full_disk,
    Topic::SlowDisk(_) => slow_disk,
    Topic::Clock(_) => wrong_clock,
    Topic::Certificate(_) => expiring_certificate,
    Topic::Token(_) => expiring_token,
    Topic::RoundTrip(_) => long_round_trip,
    Topic::Links(_) => broken_link,
    Topic::Address(_) => unreachable_address,
    Topic::Lag(_) => lagging_replicas,
    Topic::Drain(_) => drain,
    Topic::Outbox(_) => undelivered_write,
    Topic::Check(..) => failed_check,
    Topic::SecondCluster => second_cluster,
    Topic::TimeAhead => time_ahead,
    Topic::Damage(..) => damage,
    Topic::Scrubs => overdue_scrub,
    Topic::Shards(_) => missing_replicas,
    Topic::Backups => late_backup,
    Topic::Class(_) => full_class,
    Topic::Region(_) => dependence_on_a_region,
    Topic::DiskGrowth(_) => filling_disk,
    Topic::NodeCount => too_few_nodes,
    Topic::Balance(_) => busy_node,
    Topic::HotShard(_) => hot_shard,
    Topic::StalledJob(_) => stalled_job,
    Topic::HistoryCut(_) => history_cut,
    Topic::Worker(..) => feed_at_risk,
    Topic::Latency => latency_spike,
    Topic::Starved(_) => starved_host,
    Topic::DeadLetters => dead_letter,
    Topic::OldLock(_) => old_lock,
    Topic::Contention(_) => contended_key,
    Topic::Placement(_) => spilled_class,
    Topic::NoBackup => no_backup,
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
    /// The model, if its reports were edited. `why` cannot get their findings from the cluster.
    edited: Option<ViewModel>,
}

/// Shows that a case has followed its hint.
struct Followed;

/// A poll of the meta leader, with the observations of that node.
struct Reports {
    map: MapReply,
    poll: MonitorReply,
    evidence: NodeEvidence,
}

impl Case {
    fn find(&self, model: &ViewModel) -> Option<HealthMessage> {
        model.messages.iter().find(|it| (self.is_wanted)(&it.topic) && !it.hint.is_empty()).cloned()
    }

    /// Waits until the list of `status` has the finding.
    async fn wait(&self, client: &Client) -> Found {
        let mut last = Err(String::new());
        for _ in 0..60 {
            let model = Box::pin(collect(client, LeaderWait::Brief)).await;
            if let Some(message) = model.as_ref().ok().and_then(|model| self.find(model)) {
                return Found { client: client.clone(), message, edited: None };
            }
            last = model.map(|model| model.messages).map_err(|error| error.to_string());
            sleep(SECOND).await;
        }
        panic!("the finding does not appear: {last:#?}");
    }

    /// Takes the finding from edited reports.
    async fn edit(&self, client: &Client, edit: impl FnOnce(&mut Reports)) -> Found {
        let model = edited_model(client, edit).await;
        self.take(client, model)
    }

    fn take(&self, client: &Client, model: ViewModel) -> Found {
        let message = self.find(&model).unwrap_or_else(|| panic!("no such finding: {:#?}", model.messages));
        Found { client: client.clone(), message, edited: Some(model) }
    }

    /// Like [`Case::edit`], for a single node.
    async fn reported(&self, edit: impl FnOnce(&mut Reports)) -> Found {
        self.edit(&self.world.start_single_node().await, edit).await
    }

    /// Runs the command, after which the finding must be gone.
    async fn resolve(&self, client: &Client) -> Followed {
        let output = self.wait(client).await.run().await;
        let is_gone = || async {
            let model = Box::pin(collect(client, LeaderWait::Brief)).await;
            model.is_ok_and(|model| self.find(&model).is_none())
        };
        self.world.until(&format!("the finding is gone after: {output}"), 30 * SECOND, is_gone).await;
        Followed
    }
}

async fn edited_model(client: &Client, edit: impl FnOnce(&mut Reports)) -> ViewModel {
    sleep(2 * SECOND).await;
    let (mut poll, mut details) = client.monitor_with_details(MonitorRequest::default()).await.unwrap();
    let evidence = NodeEvidence { node: poll.node, ..NodeEvidence::default() };
    let mut reports = Reports { map: poll.map.take().unwrap(), poll, evidence };
    edit(&mut reports);
    details.evidence = vec![reports.evidence];
    let mut model = ViewModel::with_details(&reports.map, &reports.poll, &details);
    Inspector::default().inspect(client, &mut model, |_| true).await;
    model
}

impl Found {
    /// The output of the hint's first command must contain each of `expected`.
    async fn shows(&self, expected: &[&str]) -> Followed {
        let output = self.run().await;
        let missing: Vec<_> = expected.iter().filter(|text| !output.contains(**text)).collect();
        assert!(missing.is_empty(), "{:?} prints {output}\nwithout {missing:?}", self.message);
        Followed
    }

    /// The hint is a step outside of the cluster. `why node` must repeat it, if the finding is about a node.
    fn advises(&self, step: &str) -> Followed {
        let HealthMessage { hint, topic, .. } = &self.message;
        assert!(hint.contains(step), "{:?}", self.message);
        assert_commands_exist(hint);
        if let Some((node, model)) = topic.node().zip(self.edited.as_ref()) {
            let text = why::findings_about(model, Subject::Node(node.0)).unwrap().join("\n");
            assert!(text.contains(hint.as_str()), "{text}");
        }
        Followed
    }

    async fn run(&self) -> String {
        let hint = &self.message.hint;
        assert_commands_exist(hint);
        let line = hint[hint.find("nomad ").expect("the hint has a command")..].split(';').next().unwrap();
        let parsed = match nodenomad_cmd::command().try_get_matches_from(line.split(' ')) {
            Err(help) if help.kind() == ErrorKind::DisplayHelp => return help.to_string(),
            parsed => parsed.unwrap_or_else(|error| panic!("`{line}` is not a command: {error}")),
        };
        let (noun, arguments) = parsed.subcommand().unwrap();
        let (verb, arguments) = arguments.subcommand().unwrap_or(("", arguments));
        let (client, last) = (&self.client, line.rsplit(' ').next().unwrap());
        match (noun, verb) {
            ("why", "node") => self.why(Subject::Node(last.parse::<NodeId>().unwrap().0)).await,
            ("why", "shard") => self.why(Subject::Shard(last.parse::<ShardId>().unwrap().0)).await,
            ("node", "links") => json!(links::fetch(client).await.unwrap()).to_string(),
            ("node", "label") => {
                let change = nodes::LabelChange { set: vec![last.to_owned()], remove: Vec::new() };
                nodes::label(client, NodeId(1), change, nodes::Options::default()).await.unwrap().summary
            }
            ("clients", "") => json!(clients::list(client).await.unwrap().result.clients[0]).to_string(),
            ("kv", "du") => {
                format!("{:?}", sizes::measure(client, b"", &"/".into(), 10).await.unwrap().result)
            }
            ("outbox", "ls") => json!(outbox::list(client, 0, None).await.unwrap().result).to_string(),
            ("feed", "ls") => format!("{:?}", client.feeds().await.unwrap()),
            ("token", "new") => tokens::for_nodes(client, 60_000, 1).await.unwrap().result.command,
            ("cert", "revoke") => tokens::revoke(client, last, false).await.unwrap().summary,
            ("access", "enforce") => {
                format!("would enforce: {}", access::preview_enforcement(client).await.unwrap().is_some())
            }
            ("backup", "schedule") => format!("{:?}", backups::status(client).await.unwrap().schedule),
            ("backup", "now") => Box::pin(back_up(client)).await,
            ("recover", "accept") => format!("{:?}", cuts::accept(client, last.parse().unwrap()).await),
            ("shard", "scrub") => {
                json!(scrubs::run(client, &[last.parse().unwrap()], |_| ()).await.unwrap().result).to_string()
            }
            ("shard", "recover") => {
                let shards: Vec<ShardId> =
                    arguments.get_many::<ShardId>("shards").unwrap().copied().collect();
                let lost: Vec<NodeId> =
                    line.split("--lost ").last().unwrap().split(' ').map(|id| id.parse().unwrap()).collect();
                json!(recovery::plan(client, &shards, &lost).await.unwrap()).to_string()
            }
            _ => panic!("the test cannot execute `{line}`"),
        }
    }

    async fn why(&self, subject: Subject) -> String {
        let sentences = match &self.edited {
            Some(model) => why::findings_about(model, subject).unwrap(),
            None => Box::pin(why::explain(&self.client, subject)).await.unwrap(),
        };
        let text = sentences.join("\n");
        assert!(!text.contains(NO_CHANGE) && !text.contains("Try: nomad why"), "{text}");
        text
    }
}

/// Each `nomad` in a hint must be followed by a command.
fn assert_commands_exist(hint: &str) {
    let root = nodenomad_cmd::command();
    for rest in hint.split("nomad ").skip(1) {
        let mut words = rest.split([' ', ';', ',', ')']);
        let command = words.next().and_then(|noun| root.find_subcommand(noun));
        let is_complete = |it: &clap::Command, verb: &str| {
            !it.is_subcommand_required_set() || verb == "--help" || it.find_subcommand(verb).is_some()
        };
        assert!(command.is_some_and(|it| is_complete(it, words.next().unwrap_or_default())), "{hint}");
    }
}

async fn back_up(client: &Client) -> String {
    let (client, repository) = (client.clone(), repository().await.0);
    let job = BackupJob { client, repository, exec: EXEC, full: false, manual: true, bytes_per_s: None };
    let manifest = job.run(|_| ()).await.unwrap();
    let done = job.repository.completion_report(&manifest).await;
    send_backup_request(&job.client, backup_request::Body::Done(done)).await.unwrap();
    "the backup is complete".to_owned()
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
    case.wait(&client).await.shows(&[r#""shard":1"#]).await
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
    case.wait(&client).await.advises("UDP")
}

async fn two_nodes(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        it.map.nodes.retain(|node| node.node != 3);
        it.map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.node != 3));
    });
    found.await.shows(&["--join"]).await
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

/// A simulated node records no history, so the trend is given.
async fn filling_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    let mut model = edited_model(&client, |_| ()).await;
    let (hour_ms, spare) = (3_600_000, model.nodes[0].view.spare_bytes() as f64);
    let growth = Some(DiskGrowth { bytes_per_ms: spare / 2.5 / hour_ms as f64, observed_ms: hour_ms });
    let trends = Trends::from([(1, Trend { growth: [growth, None], busy_processors: 0.0 })]);
    model.add_messages(capacity::forecasts(&model, &trends));
    let found = case.take(&client, model);
    let text = found.why(Subject::Node(1)).await;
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

async fn too_few_nodes(case: Case) -> Followed {
    let found = case.reported(|it| {
        let node = &mut it.poll.nodes[0];
        (node.disk_bytes, node.free_bytes, node.replicas[1].bytes) = (100 * GIB, 10 * GIB, 90 * GIB);
    });
    found.await.shows(&["--join"]).await
}

async fn busy_node(case: Case) -> Followed {
    let note = BalanceNote { node: 1, shard: 1, text: "n1 is busy".to_owned(), needs_nodes: Some(true) };
    case.reported(|it| it.evidence.balance_notes.push(note)).await.shows(&["--join"]).await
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
    let disk = SlowDisk { sync_us: 900_000, ..SlowDisk::default() };
    case.reported(|it| it.evidence.slow_disk = Some(disk)).await.advises("replace the disk")
}

async fn wrong_clock(case: Case) -> Followed {
    case.reported(|it| it.poll.node_loads[0].clock_ahead_ms = 400).await.advises("timedatectl")
}

async fn expiring_certificate(case: Case) -> Followed {
    let found = case.reported(|it| {
        let node = &mut it.poll.nodes[0];
        (node.certificate_until_ms, node.certificate_life_ms) = (it.poll.now_ms + 9_000, 90_000);
    });
    found.await.shows(&["n1: certificate expires in 9s", "see the node's log"]).await
}

async fn expiring_token(case: Case) -> Followed {
    case.world.bootstrap().await;
    let root = restricted_client(&case.world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
    register_credential(&case.world, "root").await;
    restricted_client(&case.world, "ann", &[("read", "")]).await;
    // A simulated cluster has no CA, and so issues no token.
    let (id, kind) = ("0123456789abcdef".to_owned(), CredentialKind::CredentialToken.into());
    let record = CredentialRecord { id: id.clone(), user: "ann".to_owned(), kind, ..Default::default() };
    let key = SystemKey::Credential(id.clone());
    case.world.machine(0).node().requests.metadata.write(&key, &record, None).await.unwrap();
    let token = ExpiringToken { id: id.clone(), user: "ann".to_owned(), left_ms: 3_600_000 };
    let found = case.edit(&root, |it| it.evidence.expiring_tokens.push(token)).await;
    found.shows(&[&format!("{id} can no longer be used")]).await
}

async fn long_round_trip(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.net.set_latency(Duration::from_millis(175), Duration::from_millis(176));
    sleep(20 * SECOND).await;
    case.wait(&client).await.shows(&[r#""round_trip_us":3"#]).await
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
    case.wait(&cut_link(&case.world).await).await.shows(&[r#""state":"down""#]).await
}

async fn lagging_replicas(case: Case) -> Followed {
    let client = cut_link(&case.world).await;
    let found = case.edit(&client, |it| {
        let replicas = it.map.shards.iter().flat_map(|shard| &shard.replicas);
        it.evidence.lagging_replicas.extend(replicas.filter(|one| one.node == 3).map(|one| one.replica));
    });
    found.await.shows(&[r#""state":"down""#]).await
}

async fn unreachable_address(case: Case) -> Followed {
    let address = AddressEvidence { address: "db:1".to_owned(), failure: "refused".to_owned(), for_ms: 9 };
    case.reported(|it| it.evidence.address = Some(address)).await.advises("--advertise")
}

async fn drain(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    nodes::drain(&client, NodeId(3), nodes::Options { force: true, dry_run: false }).await.unwrap();
    case.wait(&client).await.shows(&["n3 is draining, ", "It still holds", "Try: nomad migrate ls"]).await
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
    case.wait(&client).await.shows(&[r#""pending":1"#]).await
}

async fn dead_letter(case: Case) -> Followed {
    let client = with_available_writes(&case.world, 1).await;
    accept(&client, Change::Put("not a number".into())).await;
    accept(&client, Change::Increment(1)).await;
    let found = case.wait(&client).await;
    assert!(found.message.text.starts_with("1 dead letter: "), "{:?}", found.message);
    found.shows(&["a/text", "incr"]).await
}

async fn failed(case: &Case, check: NodeCheck) -> Found {
    let finding = CheckFinding { check: check as i32, text: "a fault".to_owned() };
    case.reported(|it| it.evidence.findings.push(finding)).await
}

async fn failed_check(case: Case) -> Followed {
    failed(&case, NodeCheck::Files).await.advises("join a node with empty directories")
}

async fn second_cluster(case: Case) -> Followed {
    failed(&case, NodeCheck::SecondCluster).await.advises("correct --peers")
}

async fn time_ahead(case: Case) -> Followed {
    failed(&case, NodeCheck::Time).await.advises("timedatectl")
}

async fn damage(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        let shard = it.map.shards.iter().find(|shard| shard.shard == 1).unwrap();
        let marks =
            vec![DamageMark { shard: 1, replica: shard.replicas[0].replica, ..DamageMark::default() }];
        it.evidence.damage = Some(DamageRecords { marks, ..DamageRecords::default() });
    });
    found.await.shows(&["damage in s1; it is being repaired"]).await
}

async fn overdue_scrub(case: Case) -> Followed {
    let age = ScrubAge { oldest_shard: 2, oldest_at_ms: 1, unscrubbed: 0, interval_ms: 1 };
    case.reported(|it| it.evidence.scrub_age = Some(age)).await.shows(&[r#""shard":2"#, "sound"]).await
}

async fn late_backup(case: Case) -> Followed {
    let (repository, _) = repository().await;
    let place = repository.location.name().to_owned();
    let open = Arc::new(move |_| ready(Ok(repository.clone())).boxed());
    case.world.services.borrow_mut().backups = Some(open);
    let client = case.world.start_single_node().await;
    let schedule = BackupSchedule { place: place.clone(), every_ms: INTERVAL_MIN_MS, ..Default::default() };
    backups::set_schedule(&client, schedule).await.unwrap();
    let found = case.edit(&client, |it| it.poll.now_ms += 10 * INTERVAL_MIN_MS).await;
    found.shows(&[&place]).await
}

async fn no_backup(case: Case) -> Followed {
    case.resolve(&case.world.start_single_node().await).await
}

async fn unenforced_permissions(case: Case) -> Followed {
    case.wait(&case.world.start_single_node().await).await.shows(&["would enforce: true"]).await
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

async fn feed_at_risk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.create_feed("orders", b"order/", Some(120 * SECOND)).await.unwrap();
    client.put(b"order/1", "").await.unwrap();
    sleep(55 * SECOND).await;
    let found = case.wait(&client).await;
    assert!(found.message.text.starts_with("feed orders is at risk of breaking"), "{:?}", found.message);
    found.shows(&["orders", "lag"]).await
}

async fn latency_spike(case: Case) -> Followed {
    let operator = case.world.start_single_node().await;
    let write = |client: Client, value_bytes: usize| {
        spawn_local(async move {
            loop {
                client.put(b"key", vec![0; value_bytes]).await.unwrap();
                sleep(Duration::from_millis(100)).await;
            }
        })
    };
    let mut writers = vec![write(case.world.client("calm").await, 1)];
    sleep(40 * SECOND).await;
    let heavy = case.world.client("heavy").await;
    writers.extend((0..4).map(|_| write(heavy.clone(), 1000)));
    sleep(10 * SECOND).await;
    assert_eq!(case.find(&collect(&operator, LeaderWait::Brief).await.unwrap()), None);
    case.world.machine(0).slow_down(300);
    let found = case.wait(&operator).await;
    let text = &found.message.text;
    assert!(text.starts_with("write p99 is ") && text.contains("; heavy (native"), "{text}");
    let followed = found.shows(&[r#""user":"heavy""#]).await;
    writers.iter().for_each(|writer| writer.abort());
    followed
}

async fn starved_host(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let using = |used, idle| Some(ProcessorUse { capacity: 2.0, used, idle, ..ProcessorUse::default() });
    for (used, idle) in [(0.01, 0.0), (1.9, 0.05), (0.5, 1.0)] {
        let model = edited_model(&client, |it| it.evidence.processors = using(used, idle)).await;
        assert_eq!(case.find(&model), None, "{used} used, {idle} idle");
    }
    let found = case.edit(&client, |it| it.evidence.processors = using(0.5, 0.02)).await;
    assert!(found.why(Subject::Node(1)).await.contains("n1 gets 0.5 of 2.0 processors"));
    found.advises("stop other programs")
}

async fn contention(case: &Case, reported: TransactionContention) -> Found {
    let client = case.world.start_single_node().await;
    let mut model = edited_model(&client, |_| ()).await;
    model.add_messages(findings::transactions(NodeId(1), &reported, |_| true));
    case.take(&client, model)
}

async fn old_lock(case: Case) -> Followed {
    let old_locks = vec![OldLock { shard: 1, held_ms: 5000, ..OldLock::default() }];
    let found = contention(&case, TransactionContention { old_locks, ..Default::default() }).await;
    found.shows(&["has held locks in s1"]).await
}

async fn contended_key(case: Case) -> Followed {
    let key = Key::from_name(b"counter").unwrap().to_bytes();
    let reported = TransactionContention { aborted: 150, key, of_key: 120, ..Default::default() };
    let hidden = findings::transactions(NodeId(1), &reported, |_| false);
    assert!(hidden[0].text.ends_with("conflicts on one key"), "{hidden:?}");
    let found = contention(&case, reported).await;
    assert!(found.message.text.ends_with("conflicts on counter"), "{:?}", found.message);
    found.advises("split it")
}

async fn spilled_class(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.set_class(b"d/", "persistent", &["placement=performance", "spill=yes"]).await.unwrap();
    case.resolve(&client).await
}

#[test]
fn a_node_names_a_contended_key_only_to_its_readers() {
    for_seeds("a_node_names_a_contended_key_only_to_its_readers", [1], |world| async move {
        world.bootstrap().await;
        let root = restricted_client(&world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
        let eve = restricted_client(&world, "eve", &[("monitor", "")]).await;
        let txn = root.begin();
        txn.get(b"secret").await.unwrap();
        root.put(b"secret", "first").await.unwrap();
        for key in [&b"a"[..], b"secret"] {
            txn.put(key, "second").unwrap();
        }
        txn.commit().await.unwrap_err();
        let key = async |client: &Client| {
            let (mut status, _) = client.node_status_with_details(NodeId(1)).await.unwrap();
            status.nodes.remove(0).transactions.unwrap().key
        };
        assert_eq!(key(&root).await, Key::from_name(b"secret").unwrap().to_bytes());
        assert!(key(&eve).await.is_empty());
    });
}
