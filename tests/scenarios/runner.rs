//! Executes the steps of a scenario. Holds the simulated cluster, its clients, and the state that earlier
//! steps have created.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::identity::JoinToken;
use nodenomad_net::wire::{ConfigSet, NodeRequest, NodeRequestKind, admin_request};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{Clients, Links, perform};
use crate::conditions::{Baseline, CheckResult};
use crate::language::form::{StepArgs, Token, node};
use crate::language::outcome::Outcome;
use crate::language::table::StepKind;
use crate::language::{Step, time_ms};
use crate::load::{CounterLoad, Load};
use nodenomad_simulation::World;
use nodenomad_simulation::world::SPLIT_AT;

/// The timeout for steps that do not specify one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// How soon the process of a node that has stopped is terminated.
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(50);

/// A difference between what a step expects and what happened.
pub struct Mismatch {
    pub expected: String,
    pub found: String,
}

pub fn mismatch<T>(expected: impl Into<String>, found: impl Into<String>) -> Result<T, Mismatch> {
    Err(Mismatch { expected: expected.into(), found: found.into() })
}

/// The replicas that a machine had when it went down, with their last log indexes.
pub type ReplicasAtExit = BTreeMap<ShardId, (ReplicaId, u64)>;

/// What is recorded about machines whose processes have exited.
#[derive(Default)]
pub struct ExitRecords {
    /// For each node that has stopped by itself since it was last started, the reason.
    pub stopped: RefCell<BTreeMap<usize, String>>,
    pub replicas_at_exit: RefCell<BTreeMap<usize, ReplicasAtExit>>,
}

pub struct Runner {
    pub world: Rc<World>,
    pub clients: Clients,
    pub links: Links,
    pub exits: Rc<ExitRecords>,
    pub load: Option<Load>,
    pub counting: Option<CounterLoad>,
    /// The term and leader of each shard at `note terms`.
    pub noted_terms: BTreeMap<ShardId, (u64, usize)>,
    pub disk_copies: BTreeMap<usize, nodenomad_machine::disk::sim::SimDisk>,
    token: JoinToken,
    started: BTreeMap<String, JoinHandle<Outcome>>,
}

/// Returns the machines that a placeholder's tokens name.
pub fn machines(tokens: &[Token], count: usize) -> Vec<usize> {
    match tokens {
        [all] if all.is("all") => (0..count).collect(),
        _ => tokens.iter().filter_map(|word| node(&word.text)).map(|n| n - 1).collect(),
    }
}

/// Returns the shards that a placeholder's tokens name.
pub fn shards(tokens: &[Token]) -> Vec<ShardId> {
    match tokens[0].text.as_str() {
        "all" => (0..SPLIT_AT.len() as u64 + 2).map(ShardId).collect(),
        "meta" => vec![ShardId::META],
        text => vec![ShardId(text[1..].parse().expect("a shard has a number"))],
    }
}

pub fn duration(text: &str) -> Duration {
    Duration::from_millis(time_ms(text).expect("validated by the parser") as u64)
}

impl Runner {
    /// Creates the cluster that the scenario's first step describes.
    pub async fn new(world: Rc<World>, nodes: usize) -> Runner {
        match nodes {
            1 => drop(world.start_single_node().await),
            _ => drop(world.start_cluster(nodes).await),
        }
        let exits = Rc::new(ExitRecords::default());
        tokio::task::spawn_local(supervise(world.clone(), exits.clone()));
        let mut links = Links::default();
        let clients = Clients::new(&world, &mut links).await;
        let token = world.token().await;
        Runner {
            world,
            clients,
            links,
            exits,
            load: None,
            counting: None,
            noted_terms: BTreeMap::new(),
            disk_copies: BTreeMap::new(),
            token,
            started: BTreeMap::new(),
        }
    }

    pub fn machines(&self, tokens: &[Token]) -> Vec<usize> {
        machines(tokens, self.world.count())
    }

    /// Runs one step, then checks that no background workload has found an error.
    pub async fn run_step(&mut self, step: &Step) -> Result<(), Mismatch> {
        let args = &step.args;
        match step.verb {
            StepKind::Nodes => {}
            StepKind::Do => self.run_operation(step).await?,
            StepKind::Begin => {
                let (kind, operation) = step.operation.clone().expect("this step has an operation");
                let client = self.clients.for_step(args).clone();
                let task = tokio::task::spawn_local(async move { perform(&client, kind, &operation).await });
                self.started.insert(args.text("NAME").to_owned(), task);
            }
            StepKind::ExpectOutcome => self.expect_outcome(step).await?,
            StepKind::Expect | StepKind::Until | StepKind::Hold => self.check_condition(step).await?,
            StepKind::Config => {
                let (name, value) = (args.text("NAME"), args.text("VALUE"));
                self.world.configure(&self.clients.any, name, value).await;
            }
            StepKind::Lead => {
                self.lead(&shards(args.tokens("SHARD")), self.machines(args.tokens("NODE"))[0]).await?
            }
            StepKind::Join => self.join().await,
            StepKind::Leave => self.leave(self.machines(args.tokens("NODE"))[0]).await?,
            StepKind::Load => self.load = Some(Load::start(&self.world, &mut self.links, args).await),
            StepKind::EndLoad => match self.load.take() {
                Some(load) => load.end(&self.clients.any).await?,
                None => return mismatch("a running load", "there is none"),
            },
            StepKind::Count => {
                self.counting = Some(CounterLoad::start(&self.world, &mut self.links, args).await)
            }
            StepKind::EndCount => match self.counting.take() {
                Some(counting) => counting.end(&self.clients.any).await?,
                None => return mismatch("a running count", "there is none"),
            },
            StepKind::Wait => sleep(duration(args.text("TIME"))).await,
            StepKind::Note => self.noted_terms = self.terms(),
            _ => self.apply_fault(step).await?,
        }
        self.check_background()
    }

    /// Fails if a background workload has found an error.
    fn check_background(&self) -> Result<(), Mismatch> {
        match self.load.as_ref().and_then(|load| load.failure()) {
            Some(found) => mismatch("the load reads only correct values", found),
            None => Ok(()),
        }
    }

    async fn run_operation(&self, step: &Step) -> Result<(), Mismatch> {
        let (kind, operation) = step.operation.as_ref().expect("this step has an operation");
        let begin = Instant::now();
        let found = perform(self.clients.for_step(&step.args), *kind, operation).await;
        check_outcome(step, &found, begin.elapsed())
    }

    async fn expect_outcome(&mut self, step: &Step) -> Result<(), Mismatch> {
        let name = step.args.text("NAME");
        let Some(mut task) = self.started.remove(name) else {
            return mismatch("an operation in progress", "an earlier step already checked its outcome");
        };
        if step.outcomes.contains(&Outcome::Waiting) && !task.is_finished() {
            self.started.insert(name.to_owned(), task);
            return Ok(());
        }
        let (begin, limit) = (Instant::now(), step.args.optional("within").map_or(DEFAULT_TIMEOUT, duration));
        match timeout(limit, &mut task).await {
            Ok(found) => check_outcome(step, &found.expect("clients do not panic"), begin.elapsed()),
            Err(_) => mismatch(outcomes(step), format!("no outcome after {limit:?}")),
        }
    }

    async fn check_condition(&self, step: &Step) -> Result<(), Mismatch> {
        let (condition, args) = step.condition.as_ref().expect("this step has a condition");
        let baseline = Baseline::now(self);
        let evaluate = || baseline.evaluate(self, *condition, args);
        let begin = Instant::now();
        let limit = |name, default| step.args.optional(name).map_or(default, duration);
        match step.verb {
            StepKind::Expect => match evaluate().await {
                CheckResult::Holds => Ok(()),
                CheckResult::DoesNotHold(found) | CheckResult::Impossible(found) => {
                    mismatch("the condition holds now", found)
                }
            },
            StepKind::Hold => {
                let hold_for = Duration::from_millis(time_ms(step.args.text("TIME")).unwrap_or(0) as u64);
                while begin.elapsed() < hold_for {
                    self.check_background()?;
                    if let CheckResult::DoesNotHold(found) | CheckResult::Impossible(found) = evaluate().await
                    {
                        return mismatch(
                            "the condition keeps holding",
                            format!("after {:?}: {found}", begin.elapsed()),
                        );
                    }
                    sleep(POLL_INTERVAL).await;
                }
                Ok(())
            }
            _ => {
                let within = limit("within", DEFAULT_TIMEOUT);
                let mut last = String::from("the check did not finish");
                loop {
                    self.check_background()?;
                    let left = within.saturating_sub(begin.elapsed());
                    match timeout(left, evaluate()).await {
                        Ok(CheckResult::Holds) => return Ok(()),
                        Ok(CheckResult::DoesNotHold(found)) => last = found,
                        Ok(CheckResult::Impossible(found)) => {
                            return mismatch("the condition eventually holds", found);
                        }
                        Err(_) => {}
                    }
                    if begin.elapsed() >= within {
                        return mismatch(format!("the condition holds within {within:?}"), last);
                    }
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Disables leader balancing, then transfers leadership of the shards until machine `n` leads them.
    async fn lead(&self, shards: &[ShardId], n: usize) -> Result<(), Mismatch> {
        let set =
            ConfigSet { name: "balance_leaders".to_owned(), value: "0".to_owned(), ..ConfigSet::default() };
        let begin = Instant::now();
        while let Err(error) = self.clients.any.admin(admin_request::Body::ConfigSet(set.clone())).await {
            if begin.elapsed() > DEFAULT_TIMEOUT {
                return mismatch("leader balancing is disabled", error.to_string());
            }
            sleep(POLL_INTERVAL).await;
        }
        for shard in shards {
            let begin = Instant::now();
            while self.world.leader_of(*shard) != Some(n) {
                if begin.elapsed() > DEFAULT_TIMEOUT {
                    return mismatch(
                        format!("n{} leads {shard}", n + 1),
                        "the leadership transfer timed out",
                    );
                }
                if let (Some(leader), Some(to)) =
                    (self.world.leader_of(*shard), self.world.machine(n).node().shards.get(*shard))
                    && let Some(replica) = self.world.machine(leader).node().shards.get(*shard)
                {
                    replica.group.transfer_leadership(to.id, Duration::from_secs(3)).await;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn join(&mut self) {
        self.world.join(&self.token).await;
        self.clients.add(&self.world, &mut self.links).await;
    }

    async fn leave(&self, n: usize) -> Result<(), Mismatch> {
        let node = self.world.machine(n).id().0;
        let request =
            NodeRequest { node, order: NodeRequestKind::NodeRemove.into(), force: true, dry_run: false };
        match self.clients.any.admin(admin_request::Body::NodeOrder(request)).await {
            Ok(_) => Ok(()),
            Err(error) => mismatch("the node is removed", format!("{error}: {}", error.cause())),
        }
    }

    /// Returns the current term and leader of each shard.
    pub fn terms(&self) -> BTreeMap<ShardId, (u64, usize)> {
        let all = (0..SPLIT_AT.len() as u64 + 2).map(ShardId);
        let term = |n: usize, shard| {
            self.world.machine(n).node().shards.get(shard).map(|replica| replica.group.leadership().term)
        };
        all.filter_map(|shard| {
            let leader = self.world.leader_of(shard)?;
            Some((shard, (term(leader, shard)?, leader)))
        })
        .collect()
    }
}

/// Formats the outcomes that a step expects.
fn outcomes(step: &Step) -> String {
    let all: Vec<String> = step.outcomes.iter().map(Outcome::to_string).collect();
    all.join(" or ")
}

fn check_outcome(step: &Step, found: &Outcome, took: Duration) -> Result<(), Mismatch> {
    if !step.outcomes.iter().any(|outcome| outcome.matches(found)) {
        return mismatch(outcomes(step), format!("{found}, after {took:?}"));
    }
    let limit = limit_of(&step.args);
    match limit.filter(|limit| took > *limit) {
        Some(limit) => {
            mismatch(format!("{} within {limit:?}", outcomes(step)), format!("{found}, after {took:?}"))
        }
        None => Ok(()),
    }
}

fn limit_of(args: &StepArgs) -> Option<Duration> {
    args.optional("within").map(duration)
}

/// Records the replicas of a node whose process is about to exit.
pub fn record_replicas(world: &World, exits: &ExitRecords, n: usize) {
    if !world.machine(n).is_running() {
        return;
    }
    let replicas = world.machine(n).node().shards.all();
    let replicas_at_exit =
        replicas.iter().map(|replica| (replica.shard, (replica.id, world.log_bounds(n, replica.shard).1)));
    exits.replicas_at_exit.borrow_mut().insert(n, replicas_at_exit.collect());
}

/// Terminates the process of any node that has stopped, as the real program does.
async fn supervise(world: Rc<World>, exits: Rc<ExitRecords>) {
    loop {
        sleep(SUPERVISE_INTERVAL).await;
        for n in 0..world.count() {
            let machine = world.machine(n);
            if !machine.is_running() {
                continue;
            }
            if let Some(why) = machine.node().stopped().now_or_never() {
                record_replicas(&world, &exits, n);
                exits.stopped.borrow_mut().insert(n, format!("{why:?}"));
                machine.crash();
            }
        }
    }
}
