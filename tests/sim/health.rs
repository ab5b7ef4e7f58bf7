//! Compares the health that `nomad status` shows with what a client experiences.
//!
//! | check | invariant |
//! |---|---|
//! | *honest health* | if a client has been unable to write a key for 15 s, health names a problem |
//! | *green again* | within a minute after the faults have ended, health names no problem but a lost machine |
//!
//! A machine whose monotonic clock jumps while it is cut off can put the cluster time ahead. Health rightly names that
//! lead until it is slewed away (`src/model/clock/cluster_time/mod.rs`), so that problem alone has more time after such a fault.
//!
//! Every failed write counts. No fault cuts a client's links, and a `put` without a class or permissions has no refusal
//! that a healthy cluster gives: `Error::Full` means a full disk, which health must name. A status that fails or finds
//! no quorum names a problem.
//!
//! A cluster recovers a moment before its client does, so one green status during an outage proves nothing. *honest
//! health* fails after [`GREEN_POLLS`] green statuses in a row, and polls early enough to have those after 15 s.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use nodenomad_client::{Client, Error};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::schedule::placement::META_VOTERS_MAX;
use nodenomad_simulation::{World, first_panic, show_panics, simulate_seed};
use nodenomad_view::cluster::Health;
use nodenomad_view::cluster::problems::{Problem, ProblemKind, Subject};
use nodenomad_view::observation;
use tokio::time::{Instant, sleep, timeout};

use crate::faults::FaultKind;

/// Two keys in each of the first shards, so that most children of splits have one too.
const KEYS: [&str; 6] = ["a/health", "e/health", "h/health", "m/health", "q/health", "w/health"];
/// The pause between two writes of a key, and between two requests for the status.
const PAUSE: Duration = Duration::from_secs(1);
/// Health must name a problem once an outage has lasted this long.
const NAMED_WITHIN: Duration = Duration::from_secs(15);
const GREEN_POLLS: u32 = 6;
const POLL_AFTER: Duration = Duration::from_secs(10);
const GREEN_WITHIN: Duration = Duration::from_secs(60);
/// The time that slewing needs for each millisecond of a lead.
const SLEW_TIME: Duration = Duration::from_millis(20);

/// The names of the counts in the summary. Without a meta leader, health is never green, so the second count is the
/// more meaningful one.
const OUTAGES: &str = "write outages of 15 s";
const OUTAGES_WITH_LEADER: &str = "write outages of 15 s with a meta leader";

/// Checks *honest health*.
pub struct HealthChecker {
    world: Rc<World>,
    writer: Client,
    /// The keys whose last write has failed or is in progress.
    outages: RefCell<BTreeMap<&'static str, Outage>>,
    checked: Cell<u64>,
    checked_with_leader: Cell<u64>,
}

#[derive(Debug)]
struct Outage {
    /// The start of the first write after the last success.
    since: Instant,
    last_error: Option<Error>,
}

impl HealthChecker {
    pub fn new(world: &Rc<World>, writer: Client) -> Rc<HealthChecker> {
        Rc::new(HealthChecker {
            world: world.clone(),
            writer,
            outages: RefCell::default(),
            checked: Cell::new(0),
            checked_with_leader: Cell::new(0),
        })
    }

    /// Writes, and requests the status during outages. Never returns.
    pub async fn watch(self: Rc<Self>) {
        join(join_all(KEYS.map(|key| self.write(key))), self.poll()).await;
    }

    /// How often the invariant has applied.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        BTreeMap::from([(OUTAGES, self.checked.get()), (OUTAGES_WITH_LEADER, self.checked_with_leader.get())])
    }

    async fn write(&self, key: &'static str) {
        loop {
            let since = Instant::now();
            self.outages.borrow_mut().entry(key).or_insert(Outage { since, last_error: None });
            // The scans of the register workload expect a number in every value.
            let written = self.writer.put(key.as_bytes(), "1").await;
            if let Err(error) = written {
                self.outages.borrow_mut().entry(key).and_modify(|outage| outage.last_error = Some(error));
            } else {
                self.outages.borrow_mut().remove(key);
            }
            sleep(PAUSE).await;
        }
    }

    fn longest_outage(&self) -> Duration {
        self.outages.borrow().values().map(|outage| outage.since.elapsed()).max().unwrap_or_default()
    }

    async fn poll(&self) {
        loop {
            sleep(PAUSE).await;
            self.follow_outage().await;
        }
    }

    /// Requests the status for as long as a long outage lasts.
    async fn follow_outage(&self) {
        let mut green_polls = 0;
        let mut is_counted = false;
        while self.longest_outage() >= POLL_AFTER {
            let health = status(&self.world).await;
            green_polls =
                if health.as_ref().is_ok_and(|health| health.healthy) { green_polls + 1 } else { 0 };
            if self.longest_outage() >= NAMED_WITHIN {
                assert!(
                    green_polls < GREEN_POLLS,
                    "honest health: health is green, but writes fail: {:#?}\n{}",
                    self.describe_outages(),
                    self.world.describe()
                );
                if !std::mem::replace(&mut is_counted, true) {
                    let has_leader = health.is_ok_and(|health| health.quorum);
                    self.checked.set(self.checked.get() + 1);
                    self.checked_with_leader.set(self.checked_with_leader.get() + u64::from(has_leader));
                }
            }
            sleep(PAUSE).await;
        }
    }

    fn describe_outages(&self) -> Vec<String> {
        let outages = self.outages.borrow();
        let lines = outages
            .iter()
            .map(|(key, outage)| format!("{key} for {:?}: {:?}", outage.since.elapsed(), outage.last_error));
        lines.collect()
    }
}

/// Like `nomad status`, uses a new client, which has no outdated map or connection.
async fn status(world: &World) -> Result<Health, Error> {
    let client = world.try_client("status").await?;
    Box::pin(observation::health(&client)).await
}

/// Checks *green again*.
pub async fn wait_until_green(world: &World, healed_at: Instant, faults: &BTreeMap<FaultKind, u64>) {
    let lost: Vec<NodeId> = world.lost().into_iter().map(|n| world.machine(n).id()).collect();
    // A lost machine is a member until an operator removes it, and a voter of the meta shard if no node can replace it.
    let keeps_vote = !lost.is_empty() && world.count() == META_VOTERS_MAX;
    let is_expected = |problem: &Problem| match (problem.kind, &problem.subject) {
        (ProblemKind::NodeDown, Subject::Node(node, _)) => lost.contains(node),
        (ProblemKind::ShardUnderReplicated, Subject::Shard(shard, ..)) => {
            keeps_vote && *shard == ShardId::META
        }
        _ => false,
    };
    let may_lead = faults.get(&FaultKind::Counter).is_some_and(|count| *count > 0);
    let mut lead_ms: u64 = 0;
    loop {
        let health = status(world).await;
        let is_green = health.as_ref().is_ok_and(|health| match lost.is_empty() {
            true => health.healthy,
            false => !health.healthy && health.problems.iter().all(is_expected),
        });
        if is_green {
            return;
        }
        let running = (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running());
        // A lead that keeps growing must not extend its own time limit.
        if lead_ms == 0 || healed_at.elapsed() < GREEN_WITHIN {
            lead_ms = running.map(|machine| machine.node().requests.clock.lead_ms()).fold(lead_ms, u64::max);
        }
        let is_lead = |problem: &Problem| problem.kind == ProblemKind::TimeAhead || is_expected(problem);
        let is_slewing = may_lead && health.as_ref().is_ok_and(|health| health.problems.iter().all(is_lead));
        let slewing = if is_slewing { SLEW_TIME * lead_ms as u32 } else { Duration::ZERO };
        assert!(
            healed_at.elapsed() < GREEN_WITHIN + slewing,
            "green again: {:?} after the faults, with the lost nodes {lost:?}, the problems are {:#?}\n{}",
            healed_at.elapsed(),
            health.map(|health| health.problems),
            world.describe()
        );
        sleep(PAUSE).await;
    }
}

/// Shows that each check can fail, and that an outage which health names is counted.
pub fn check_detection() {
    simulate_seed(1, shard_without_quorum);
    assert_fails("honest health: ", outage_that_no_node_sees);
    assert_fails("green again: ", node_that_stays_down);
}

fn assert_fails<F: Future>(check: &str, scenario: impl Fn(Rc<World>) -> F) {
    show_panics(false);
    let _ = catch_unwind(AssertUnwindSafe(|| simulate_seed(1, scenario)));
    show_panics(true);
    let panic = first_panic();
    assert!(panic.as_ref().is_some_and(|(text, _)| text.starts_with(check)), "expected {check}{panic:?}");
}

async fn shard_without_quorum(world: Rc<World>) {
    world.bootstrap().await;
    // The migrations to the other nodes would otherwise stay reversible for a minute.
    world.configure(&world.client("first").await, "undo_window_ms", "0").await;
    let token = world.token().await;
    for _ in 1..5 {
        world.join(&token).await;
    }
    let client = world.client("writer").await;
    world.wait_until_replicated(&client).await;
    let map = client.map();
    for replica in &map.shard(ShardId(1)).expect("the first user shard exists").replicas[..2] {
        world.machine(world.machine_index(replica.node)).crash();
    }
    let checker = HealthChecker::new(&world, client);
    let _ = timeout(2 * NAMED_WITHIN, checker.clone().watch()).await;
    assert_eq!(checker.counts(), BTreeMap::from([(OUTAGES, 1), (OUTAGES_WITH_LEADER, 1)]));
}

async fn outage_that_no_node_sees(world: Rc<World>) {
    world.start_cluster(3).await;
    wait_until_green(&world, Instant::now(), &BTreeMap::new()).await;
    let (address, writer) = world.client_of("cut off", &[0, 1, 2]).await;
    (0..3).for_each(|n| world.net.partition(&address, &world.machine(n).address, true));
    let _ = timeout(NAMED_WITHIN + 3 * PAUSE, HealthChecker::new(&world, writer).watch()).await;
}

async fn node_that_stays_down(world: Rc<World>) {
    world.start_cluster(3).await;
    world.machine(2).crash();
    sleep(POLL_AFTER).await;
    wait_until_green(&world, Instant::now(), &BTreeMap::new()).await;
}
