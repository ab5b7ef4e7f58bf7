//! Executes command lines in a simulated cluster, and keeps their transcript.
//!
//! The commands of the CLI use real sockets, files and threads. So this module parses a line with the CLI's parser, and
//! makes the library calls of that command itself.

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::{ArgMatches, FromArgMatches};
use nodenomad_admin::jobs::{self, JobOptions, Reversal};
use nodenomad_admin::{cuts, recovery};
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob, RestoreOptions, RestoreStep};
use nodenomad_client::Client;
use nodenomad_cmd::input::key_args::KeyArgs;
use nodenomad_cmd::input::restore_args::RestoreArgs;
use nodenomad_cmd::input::time_arg::TimeArg;
use nodenomad_graph::Graph;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::data_job::RestoreChoice;
use nodenomad_net::identity::Secrets;
use nodenomad_simulation::World;
use nodenomad_simulation::machine::EXEC;
use tokio::sync::Notify;

use super::model::Model;
use crate::combinations::backups::{location, logged_point};

/// The output of a restore that was killed.
pub const KILLED: &str = "killed";

thread_local! {
    /// Outlives a simulation that panics.
    pub static TRANSCRIPT: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// The lines that a command prints, or its error.
type Output = Result<Vec<String>, String>;

pub struct Operator {
    pub world: Rc<World>,
    pub client: Client,
    pub repository: Repository,
    pub model: Rc<Model>,
    /// Kills a restore when it has reported its progress this often.
    pub kill_after: Option<u64>,
}

impl Operator {
    pub fn note(&self, text: &str) {
        TRANSCRIPT.with_borrow_mut(|lines| lines.push(format!("{} ms  {text}", self.world.now_ms())));
    }

    /// Notes an action, and makes the application write during it.
    pub fn announce(&self, action: &str) {
        self.note(&format!("$ {action}"));
        self.model.start_burst();
    }

    pub async fn run(&self, line: &str) -> Vec<String> {
        self.try_run(line).await.unwrap_or_else(|error| panic!("`{line}` fails: {error}"))
    }

    pub async fn try_run(&self, line: &str) -> Output {
        self.announce(line);
        let parsed = nodenomad_cmd::command().try_get_matches_from(split_words(line));
        let parsed = parsed.unwrap_or_else(|error| panic!("`{line}` is not a command: {error}"));
        let output = Box::pin(self.execute(&parsed)).await;
        self.note(&format!("  {output:?}"));
        output
    }

    async fn execute(&self, parsed: &ArgMatches) -> Output {
        let client = &self.client;
        let (noun, arguments) = parsed.subcommand().unwrap();
        let (verb, arguments) = arguments.subcommand().unwrap_or(("", arguments));
        let id = || *arguments.get_one::<u64>("id").unwrap();
        match (noun, verb) {
            ("restore", "") => Box::pin(self.restore(arguments)).await,
            ("shard", "recover") => Box::pin(self.recover_shards(arguments)).await,
            ("recover", "accept") => cuts::accept(client, id()).await.map(|()| Vec::new()).map_err(explain),
            ("job", "forget") => Ok(vec![jobs::forget(client, id()).await.map_err(explain)?.summary]),
            ("job", "undo" | "cancel") => {
                let reversal = if verb == "undo" { Reversal::Undo } else { Reversal::Cancel };
                let choice = parse_choice(arguments);
                let options = JobOptions { choice: Some(&choice), ..JobOptions::default() };
                let reverted =
                    jobs::revert(client, id(), reversal, arguments.get_flag("overwrite"), &options);
                let outcome = Box::pin(reverted).await.map_err(explain)?;
                Ok([vec![outcome.summary], outcome.warnings].concat())
            }
            ("schema", "check") => {
                let name = arguments.get_one::<String>("name").unwrap();
                let report = client.check_schema(name, &|_, _| {}).await.map_err(explain)?;
                if report.is_clean() { Ok(Vec::new()) } else { Err(explain(report)) }
            }
            ("graph", "check") if arguments.get_flag("repair") => {
                let prefix = arguments.get_one::<String>("prefix").unwrap().as_str();
                let repair = async { Graph::open(client, prefix).await?.snapshot().await?.repair().await };
                Ok(vec![format!("{} problems", Box::pin(repair).await.map_err(explain)?.problems)])
            }
            _ => panic!("the test cannot execute `nomad {noun} {verb}`"),
        }
    }

    /// Returns the commands that the plan recommends.
    async fn recover_shards(&self, arguments: &ArgMatches) -> Output {
        let shards: Vec<ShardId> =
            arguments.get_many::<ShardId>("shards").into_iter().flatten().copied().collect();
        let lost = arguments.get_raw("lost").into_iter().flatten();
        let lost: Vec<NodeId> = lost.map(|id| id.to_str().unwrap().parse().unwrap()).collect();
        let plan = recovery::plan(&self.client, &shards, &lost).await.map_err(explain)?;
        if arguments.get_flag("apply") {
            recovery::start(&self.client, &plan, arguments.get_flag("accept_missing"))
                .await
                .map_err(explain)?;
            recovery::wait(&self.client, &plan, |cause| self.note(cause)).await.map_err(explain)?;
        }
        Ok(plan.follow_ups.iter().map(|it| it.command.clone()).collect())
    }

    async fn restore(&self, arguments: &ArgMatches) -> Output {
        let Operator { world, client, repository, .. } = self;
        assert_eq!(arguments.get_one::<String>("place").unwrap().as_str(), repository.location.name());
        assert!(!arguments.contains_id("id"), "the test cannot execute --backup");
        let now = client.fresh_snapshot().await.map_err(explain)?.at();
        let time = |name: &str| arguments.get_one::<TimeArg>(name).map(|time| time.at(now));
        let cluster_id = client.map().cluster_id.clone();
        let point = logged_point(repository, &cluster_id, time("at")).await;
        let choice = parse_choice(arguments);
        let options = RestoreOptions {
            on_conflict: choice.on_conflict(),
            changed_after: time("changed_after").unwrap_or(Timestamp::ZERO),
            ..RestoreOptions::default()
        };
        let overwrite = arguments.get_flag("overwrite") || choice.is_per_key();
        let mapping = if choice.ranges.is_empty() { KeyMapping::All } else { KeyMapping::Ranges(choice) };
        let scratch = Repository::scratch(location(), Secrets::Simulated(world.rng.fork()));
        let mut changes = LogOverlay::new(scratch, EXEC, SORT_BUFFER_BYTES);
        changes.read(repository, &point, &mapping.range().unwrap(), |_| ()).await.map_err(explain)?;
        let job = RestoreJob {
            client: client.clone(),
            repository: repository.clone(),
            mapping,
            overwrite,
            salt: world.rng.number(),
        };

        let kill = Notify::new();
        let reports_left = AtomicU64::new(self.kill_after.unwrap_or(u64::MAX));
        let report = |_: RestoreStep| {
            if reports_left.fetch_sub(1, Ordering::Relaxed) == 1 {
                kill.notify_one();
            }
        };
        let outcome = tokio::select! {
            biased;
            () = kill.notified() => return Ok(vec![KILLED.to_owned()]),
            outcome = Box::pin(job.run_with(&point.manifest, &changes, options, &report)) => outcome.map_err(explain)?,
        };
        Ok([vec![format!("as of {} ms: {:?}", point.at.ms(), outcome.report)], outcome.warnings].concat())
    }
}

/// Returns the command with which a hint ends.
pub fn command_in(hint: &str) -> &str {
    &hint[hint.rfind("nomad ").unwrap_or_else(|| panic!("`{hint}` has no command"))..]
}

fn parse_choice(arguments: &ArgMatches) -> RestoreChoice {
    assert!(!arguments.contains_id("prefix"), "the test cannot execute --prefix");
    let naming = KeyArgs::from_arg_matches(arguments).unwrap();
    RestoreArgs::from_arg_matches(arguments).unwrap().choice(&naming).unwrap()
}

/// Splits a line as a shell does, if it uses only single quotes.
fn split_words(line: &str) -> Vec<String> {
    let mut is_quoted = false;
    let words = line.split(|character: char| {
        is_quoted ^= character == '\'';
        character == ' ' && !is_quoted
    });
    words.filter(|word| !word.is_empty()).map(|word| word.replace('\'', "")).collect()
}

fn explain(error: impl Debug) -> String {
    format!("{error:?}")
}
