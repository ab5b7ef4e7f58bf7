//! Mutation testing of the simulation: plants known bugs and measures how soon each is caught, which shows
//! that the checks work.
//!
//! A run with a planted bug uses the fault kinds and fault points that expose the bug, and ends at the first
//! violation. `README.md` has the table of results, and [`quick`] is part of `.ci/all`. A bug counts as
//! caught only if one of the checks named in its plan detects it, because any other failure could be a bug in
//! the simulation itself.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use nodenomad_net::fault::{Armed, Bug, ExtraBug, Point};
use nodenomad_net::planted_bug;
use nodenomad_simulation::parallel;
use parking_lot::Mutex;

use crate::faults::FaultKind;
use crate::handover_scenarios;
use crate::redis;
use crate::timestamp_scenarios;
use crate::txn_scenarios;
use crate::vote_check_scenarios::{self, Scenario};
use crate::{Options, RunSpec};

/// Seeds to try before a bug counts as not caught.
const SEEDS_MAX: u64 = 200;
/// The same limit for `--planted`, which starts with a seed that is known to expose the bug.
const SEEDS_MAX_QUICK: u64 = 20;
/// Seeds to run with the same faults but without the bug. None of them may fail.
const SEEDS_WITHOUT_BUG: u64 = 20;
/// The names of the checks. A check's failure message starts with its name.
const CHECKS: [&str; 29] = [
    "accounts",
    "acknowledged on disk",
    "atomicity",
    "ceiling",
    "election safety",
    "epoch",
    "equal replicas",
    "expiry",
    "file behind its log",
    "history",
    "linearizability",
    "lists",
    "log matching",
    "monotone applied",
    "monotone terms",
    "no unexplained damage",
    "one life a replica",
    "one place a replica",
    "outcome",
    "progress",
    "purged within the file",
    "quorum on disk",
    "ranges",
    "readable on disk",
    "set",
    "settling in time",
    "unused runs",
    "verify",
    "votes on disk",
];

/// A planted bug and the conditions that expose it.
#[derive(Clone, Debug)]
pub struct BugPlan {
    /// If all three are `None`, the plan runs the same conditions without the bug.
    bug: Option<Bug>,
    extra_bug: Option<ExtraBug>,
    pub rule_bug: Option<planted_bug::Bug>,
    pub name: &'static str,
    /// The checks that are expected to detect the bug. Other failures do not count.
    checks: &'static [&'static str],
    pub kinds: &'static [FaultKind],
    /// Fault points to enable, with their probabilities in thousandths.
    points: &'static [(Point, u64)],
    /// The period in which faults start, and the maximum duration of each fault.
    pub bounds_ms: (u64, u64),
    /// A seed that exposes the bug within seconds.
    quick_seed: u64,
    /// The exact sequence of events that exposes the bug, run instead of a random workload. The seed
    /// determines only the remaining details.
    pub scenario: Option<Scenario>,
}

/// These bugs need no faults. The reference model in `tests/cluster/model.rs` plants and detects them.
const DETECTED_BY_MODEL: [Bug; 2] = [Bug::ScanSkipsMemtable, Bug::FrozenSnapshotClock];

/// The event sequences in `tests/cluster/schema/fence.rs` plant and detect these bugs.
const DETECTED_BY_FENCE_TESTS: [Bug; 4] =
    [Bug::FenceIgnored, Bug::FenceSkipsLocks, Bug::UniqueEntryNotValidated, Bug::IndexReadsNewest];

/// Each of these bugs has its own event sequence in `tests/cluster/memory_tier/sequences.rs`.
const DETECTED_BY_MEMORY_TESTS: [Bug; 10] = [
    Bug::TableOutlivesTerm,
    Bug::TableIdIgnored,
    Bug::ReleasedTableServes,
    Bug::EvictionNotCopied,
    Bug::UnreleasedCopyAdopted,
    Bug::ReleaseForgotten,
    Bug::OldCopyAdopted,
    Bug::RetriesNotCopied,
    Bug::SplitKeepsRows,
    Bug::TierChangeKeepsRows,
];

/// The plans for all other bugs.
pub static PLANS: [BugPlan;
    Bug::ALL.len() - DETECTED_BY_MODEL.len() - DETECTED_BY_FENCE_TESTS.len() - DETECTED_BY_MEMORY_TESTS.len()] = [
    BugPlan {
        bug: Some(Bug::AckBeforeFsync),
        name: "ack-before-fsync",
        checks: &["quorum on disk", "acknowledged on disk"],
        kinds: &[FaultKind::Power],
        points: &[],
        bounds_ms: (5_000, 12_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::VoteNotDurable),
        name: "vote-not-durable",
        checks: &["votes on disk"],
        kinds: &[FaultKind::Power],
        points: &[],
        bounds_ms: (5_000, 12_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::AppliedApart),
        name: "applied-apart",
        checks: &["equal replicas", "set", "linearizability", "lists"],
        kinds: &[FaultKind::Crash],
        points: &[(Point::EarlyFlush, 500)],
        bounds_ms: (6_000, 2_000),
        quick_seed: 2,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::ReadWithoutRound),
        name: "read-without-round",
        checks: &["linearizability", "lists"],
        kinds: &[FaultKind::Isolate, FaultKind::Split],
        points: &[],
        bounds_ms: (12_000, 12_000),
        quick_seed: 2,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::RetryAppliedTwice),
        name: "retry-applied-twice",
        checks: &["linearizability", "lists"],
        kinds: &[FaultKind::Reset, FaultKind::Kill],
        points: &[(Point::LostAnswer, 100)],
        bounds_ms: (2_000, 2_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::TornTail),
        name: "torn-tail",
        checks: &["log matching", "equal replicas", "linearizability", "lists"],
        kinds: &[FaultKind::Crash],
        points: &[],
        bounds_ms: (10_000, 2_000),
        quick_seed: 84,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::EndAtBadRecord),
        name: "end-at-bad-record",
        checks: &["acknowledged on disk"],
        kinds: &[FaultKind::Rot],
        points: &[],
        bounds_ms: (10_000, 2_000),
        quick_seed: 3,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::DamagedVotes),
        name: "damaged-votes",
        checks: &["acknowledged on disk"],
        kinds: &[FaultKind::Rot],
        points: &[],
        bounds_ms: (10_000, 2_000),
        quick_seed: 2,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::IdReused),
        name: "id-reused",
        checks: &["one life a replica", "one place a replica", "acknowledged on disk"],
        kinds: &[FaultKind::Rot],
        points: &[],
        bounds_ms: (20_000, 500),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::PurgePastDurable),
        name: "purge-past-durable",
        checks: &["purged within the file"],
        kinds: &[FaultKind::Power],
        points: &[(Point::EarlyFlush, 300), (Point::EarlyForget, 500)],
        bounds_ms: (10_000, 2_000),
        quick_seed: 3,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::FlushOvertakesLog),
        name: "flush-overtakes-log",
        checks: &["file behind its log"],
        kinds: &[FaultKind::Slow],
        points: &[(Point::EarlyFlush, 1000), (Point::SlowConsumer, 300)],
        bounds_ms: (10_000, 2_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::VoteRecycled),
        name: "vote-recycled",
        checks: &["votes on disk"],
        kinds: &[FaultKind::Power],
        points: &[(Point::EarlySegment, 200), (Point::SmallBatch, 300)],
        bounds_ms: (10_000, 2_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan::scripted(
        Bug::LocalExpiry,
        "local-expiry",
        &["expiry"],
        timestamp_scenarios::expiry_after_leader_change,
    ),
    BugPlan {
        bug: Some(Bug::CeilingIgnored),
        name: "ceiling-ignored",
        checks: &["ceiling"],
        kinds: &[FaultKind::Blackout],
        points: &[],
        bounds_ms: (10_000, 150),
        quick_seed: 53,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::OwnGarbage),
        name: "own-garbage",
        checks: &["history"],
        kinds: &[FaultKind::Kill],
        points: &[(Point::EarlyFlush, 500)],
        bounds_ms: (10_000, 2_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan::scripted(
        Bug::StaleSnapshot,
        "stale-snapshot",
        &["monotone applied"],
        handover_scenarios::stale_snapshot,
    ),
    BugPlan {
        bug: Some(Bug::EpochAtReceipt),
        name: "epoch-at-receipt",
        checks: &["epoch"],
        kinds: &[FaultKind::Rot],
        points: &[(Point::SlowConsumer, 300)],
        bounds_ms: (10_000, 2_000),
        quick_seed: 2,
        ..BugPlan::BASE
    },
    BugPlan {
        bug: Some(Bug::CopyDiffers),
        name: "copy-differs",
        checks: &["verify"],
        kinds: &[FaultKind::Move],
        points: &[],
        bounds_ms: (10_000, 6_000),
        quick_seed: 1,
        ..BugPlan::BASE
    },
    BugPlan::scripted(
        Bug::SnapshotAnsweredEarly,
        "snapshot-answered-early",
        &["acknowledged on disk"],
        handover_scenarios::redundant_snapshot,
    ),
    BugPlan::scripted(
        Bug::ReadWhileMerged,
        "read-while-merged",
        &["linearizability"],
        handover_scenarios::read_after_merge,
    ),
    BugPlan::scripted(
        Bug::OldAnswerCounts,
        "old-answer-counts",
        &["linearizability"],
        vote_check_scenarios::stale_vote_response,
    ),
    BugPlan::scripted(
        Bug::LostVoteCounts,
        "lost-vote-counts",
        &["linearizability"],
        vote_check_scenarios::lost_vote,
    ),
    BugPlan {
        points: &[(Point::SlowApply, 500)],
        ..BugPlan::scripted(
            Bug::ToldCommitIgnored,
            "told-commit-ignored",
            &["linearizability"],
            vote_check_scenarios::follower_applies_first,
        )
    },
    BugPlan {
        points: &[(Point::SlowApply, 1000)],
        ..BugPlan::scripted(
            Bug::ReadBeforeFirstEntry,
            "read-before-first-entry",
            &["linearizability"],
            vote_check_scenarios::read_before_first_entry,
        )
    },
    BugPlan::scripted(
        Bug::LearnerCounts,
        "learner-counts",
        &["linearizability"],
        vote_check_scenarios::learner,
    ),
    BugPlan::scripted(
        Bug::LateReaderJoins,
        "late-reader-joins",
        &["linearizability"],
        vote_check_scenarios::late_reader,
    ),
    BugPlan {
        points: &[(Point::SlowApply, 500)],
        ..BugPlan::scripted(
            Bug::LogEndIgnored,
            "log-end-ignored",
            &["history"],
            vote_check_scenarios::abandoned_write,
        )
    },
    BugPlan::scripted(
        Bug::OldVoters,
        "old-voters",
        &["linearizability"],
        timestamp_scenarios::snapshot_with_stale_map,
    ),
    BugPlan::scripted(
        Bug::ToldPastLocks,
        "told-past-locks",
        &["history"],
        timestamp_scenarios::watch_past_a_lock,
    ),
    BugPlan::scripted(Bug::WatchIgnored, "watch-ignored", &["accounts"], redis::transfers),
    BugPlan::scripted(
        Bug::SnapshotPastLocks,
        "snapshot-past-locks",
        &["linearizability"],
        txn_scenarios::snapshot_after_a_commit,
    ),
    BugPlan::scripted(
        Bug::ForgottenIsAborted,
        "forgotten-is-aborted",
        &["outcome"],
        txn_scenarios::status_of_pruned_commit,
    ),
    BugPlan::scripted(Bug::LocksLeftAlone, "locks-left-alone", &["progress"], txn_scenarios::orphaned_locks),
    BugPlan::scripted(
        Bug::RepeatCarriedOut,
        "repeat-carried-out",
        &["atomicity"],
        txn_scenarios::retry_after_condition_changed,
    ),
    BugPlan::scripted(
        Bug::DecideRefusedInMemory,
        "decide-refused-in-memory",
        &["outcome"],
        txn_scenarios::duplicate_decide_meets_a_turn,
    ),
    BugPlan::scripted(
        Bug::OnePartAShard,
        "one-part-a-shard",
        &["progress"],
        txn_scenarios::more_keys_than_one_entry,
    ),
    BugPlan::scripted(
        Bug::ThereIsUnchanged,
        "there-is-unchanged",
        &["progress"],
        txn_scenarios::existence_dependency,
    ),
    BugPlan::scripted(
        Bug::LifeFromResolve,
        "life-from-resolve",
        &["expiry"],
        txn_scenarios::keys_expire_together,
    ),
    BugPlan::scripted(
        Bug::WritersStarve,
        "writers-starve",
        &["progress"],
        txn_scenarios::writer_among_readers,
    ),
    BugPlan::scripted(
        Bug::LeadsAheadOfTime,
        "leads-ahead-of-time",
        &["progress"],
        txn_scenarios::leader_ahead_of_time,
    ),
    BugPlan::scripted(
        Bug::HistoryCutShort,
        "history-cut-short",
        &["progress"],
        txn_scenarios::snapshot_of_a_busy_shard,
    ),
];

/// The plans for merges that link files.
static LINK_PLANS: [BugPlan; 2] = [
    BugPlan {
        rule_bug: Some(planted_bug::Bug::UnflushedShardLinked),
        name: "unflushed-shard-linked",
        checks: &["set"],
        scenario: Some(|world| handover_scenarios::delete_between_split_and_merge(world, "y")),
        ..BugPlan::BASE
    },
    BugPlan {
        rule_bug: Some(planted_bug::Bug::LinkedBoundsDropped),
        name: "linked-bounds-dropped",
        checks: &["set"],
        scenario: Some(|world| handover_scenarios::delete_between_split_and_merge(world, "a")),
        ..BugPlan::BASE
    },
];

/// Plans that `--plant` runs and `--planted` omits to save time.
static SEARCH_PLANS: [BugPlan; 2] = [
    BugPlan {
        extra_bug: Some(ExtraBug::RunNamesNotSynced),
        name: "run-names-not-synced",
        checks: &["readable on disk"],
        kinds: &[FaultKind::Power],
        points: &[(Point::EarlyFlush, 300)],
        bounds_ms: (5_000, 2_000),
        ..BugPlan::BASE
    },
    BugPlan {
        extra_bug: Some(ExtraBug::PendingRowsDropped),
        name: "pending-rows-dropped",
        checks: &["equal replicas", "set", "linearizability", "lists", "history"],
        kinds: &[FaultKind::Halve, FaultKind::Fuse, FaultKind::Kill],
        points: &[(Point::EarlyFlush, 1000)],
        bounds_ms: (15_000, 2_000),
        ..BugPlan::BASE
    },
];

/// The result of a search through seeds.
#[derive(Default)]
struct SearchResult {
    seeds: u64,
    /// The check that detected the bug, the seed, and the failure message.
    caught: Option<(String, u64, String)>,
    /// Seeds that failed for another reason, with that reason.
    others: Vec<(u64, String)>,
    took: Duration,
}

impl BugPlan {
    /// The defaults of all plans.
    const BASE: BugPlan = BugPlan {
        bug: None,
        extra_bug: None,
        rule_bug: None,
        name: "",
        checks: &[],
        kinds: &[],
        points: &[],
        bounds_ms: (0, 0),
        quick_seed: 1,
        scenario: None,
    };

    const fn scripted(
        bug: Bug,
        name: &'static str,
        checks: &'static [&'static str],
        scenario: Scenario,
    ) -> BugPlan {
        BugPlan { bug: Some(bug), name, checks, scenario: Some(scenario), ..BugPlan::BASE }
    }

    /// The seeds from which `--planted` searches. Each search must detect the bug.
    fn quick_seeds(&self) -> std::ops::Range<u64> {
        let count = match self.bug {
            // These scenarios depend on timing, which varies with the seed.
            Some(Bug::WritersStarve | Bug::LeadsAheadOfTime) => 2,
            _ => 1,
        };
        self.quick_seed..self.quick_seed + count
    }

    /// Enables this plan's bug and fault points.
    pub fn arm(&self, armed: Armed) -> Armed {
        // A scripted scenario has only the faults that it specifies.
        let none: Vec<_> =
            Point::ALL.iter().filter(|_| self.scenario.is_some()).map(|point| (*point, 0)).collect();
        let armed = armed.with_points(&none).with_points(self.points);
        let armed = self.bug.into_iter().fold(armed, Armed::with_bug);
        self.extra_bug.into_iter().fold(armed, Armed::with_extra_bug)
    }

    /// Returns the same plan without the bug. The copy is leaked, because plans must live as long as the
    /// program.
    fn without_bug(&self) -> &'static BugPlan {
        Box::leak(Box::new(BugPlan { bug: None, extra_bug: None, rule_bug: None, ..self.clone() }))
    }
}

fn all_plans() -> impl Iterator<Item = &'static BugPlan> {
    PLANS.iter().chain(&LINK_PLANS).chain(&SEARCH_PLANS)
}

/// Returns the plan with this name, or all plans for `all`.
pub fn named(name: &str) -> Result<Vec<&'static BugPlan>, String> {
    let found: Vec<&BugPlan> = all_plans().filter(|plan| name == "all" || plan.name == name).collect();
    let names = || all_plans().map(|plan| plan.name).collect::<Vec<_>>().join(", ");
    if found.is_empty() { Err(format!("expected `all` or one of {}", names())) } else { Ok(found) }
}

/// Tries seeds until one of the plan's checks detects the bug.
fn search(plan: &'static BugPlan, options: &Options, from: u64, count: u64) -> SearchResult {
    let begin = Instant::now();
    let mut result = SearchResult::default();
    nodenomad_simulation::show_panics(false);
    for seed in from..from + count {
        result.seeds += 1;
        let Err(why) = RunSpec::generate(seed, options, Some(plan)).execute(false) else { continue };
        let (text, file) = nodenomad_simulation::first_panic().unwrap_or((why, String::new()));
        match check_of(&text, &file) {
            Some(check) if plan.checks.contains(&&*check) => {
                result.caught = Some((check, seed, text));
                break;
            }
            check => {
                result.others.push((seed, format!("{}: {text}", check.unwrap_or("no check".to_owned()))))
            }
        }
    }
    nodenomad_simulation::show_panics(true);
    result.took = begin.elapsed();
    result
}

/// Identifies what detected a failure: a check, whose name starts the message, or an assertion in the product
/// code. Returns `None` if the simulation itself failed.
fn check_of(text: &str, file: &str) -> Option<String> {
    if !file.is_empty() && !file.starts_with("tests/") {
        return Some(format!("an assertion in {}", file.rsplit_once("src/").map_or(file, |(_, file)| file)));
    }
    // `assert_eq!` puts its own text before the message.
    let text = text.strip_prefix("assertion `left == right` failed: ").unwrap_or(text);
    let (check, _) = text.split_once(": ")?;
    CHECKS.contains(&check).then(|| check.to_owned())
}

fn truncate_message(text: &str) -> String {
    text.chars().take(300).collect()
}

/// Implements `--plant` and prints a table row for each bug. Returns false if a bug was not caught, or if a
/// run without the bug failed.
pub fn run(plans: &[&'static BugPlan], options: &Options) -> bool {
    let from = options.seed.unwrap_or(1);
    if options.sound {
        return plans.iter().filter(|plan| !passes_without_bug(plan, options, from)).count() == 0;
    }
    let missed = Mutex::new(false);
    println!("| bug | detected by | seeds needed | seconds |\n|---|---|---|---|");
    let Ok(()) = parallel::try_for_each::<_, Infallible>(plans.iter(), |plan| {
        let result = search(plan, options, from, SEEDS_MAX);
        let (seeds, seconds) = (result.seeds, result.took.as_secs_f64());
        match result.caught {
            Some((check, seed, text)) => {
                println!("| {} | {check} | {seeds} | {seconds:.1} |", plan.name);
                eprintln!("  seed {seed}: {}", truncate_message(&text));
            }
            None => {
                *missed.lock() = true;
                println!("| {} | not detected | over {seeds} | {seconds:.1} |", plan.name);
            }
        }
        for (seed, why) in result.others {
            eprintln!(
                "  seed {seed} failed for another reason, which does not count: {}",
                truncate_message(&why)
            );
        }
        Ok(())
    });
    !missed.into_inner()
}

/// Returns true if no seed fails when the bug is absent.
fn passes_without_bug(plan: &BugPlan, options: &Options, from: u64) -> bool {
    let SearchResult { seeds, caught, others, took } =
        search(plan.without_bug(), options, from, SEEDS_WITHOUT_BUG);
    let failures: Vec<_> = caught.into_iter().map(|(_, seed, text)| (seed, text)).chain(others).collect();
    println!(
        "{}: {seeds} seeds without the bug in {:.1} s, {} failed",
        plan.name,
        took.as_secs_f64(),
        failures.len()
    );
    for (seed, text) in &failures {
        println!("  seed {seed}: {}", truncate_message(text));
    }
    failures.is_empty()
}

/// Plants each bug with a seed that is known to show it. Returns false if one is not detected.
pub fn quick(options: &Options) -> bool {
    let begin = Instant::now();
    for bug in Bug::ALL
        .iter()
        .filter(|bug| !DETECTED_BY_MODEL.contains(bug) && !DETECTED_BY_FENCE_TESTS.contains(bug))
        .filter(|bug| !DETECTED_BY_MEMORY_TESTS.contains(bug))
    {
        assert!(PLANS.iter().any(|plan| plan.bug == Some(*bug)), "{bug:?} has no plan");
    }
    for plan in all_plans() {
        let row = format!("| `{}` ", plan.name);
        assert!(include_str!("README.md").contains(&row), "{} has no row in README.md", plan.name);
    }
    let caught = Mutex::new(Vec::new());
    let runs =
        PLANS.iter().chain(&LINK_PLANS).flat_map(|plan| plan.quick_seeds().map(move |seed| (plan, seed)));
    // A change of the schedules can move the seeds of several bugs, so one miss does not end the run.
    let failures = Mutex::new(Vec::new());
    let Ok(()) = parallel::try_for_each::<_, Infallible>(runs, |(plan, seed)| {
        let SearchResult { seeds, caught: found, others, .. } = search(plan, options, seed, SEEDS_MAX_QUICK);
        let Some((check, ..)) = found else {
            failures.lock().push(format!(
                "none of {:?} detects the planted bug {} in {SEEDS_MAX_QUICK} seeds starting at {seed}; \
                 other failures: {others:?}",
                plan.checks, plan.name
            ));
            return Ok(());
        };
        caught.lock().push(format!("{} ({check}, seeds {seeds})", plan.name));
        if plan.scenario.is_some()
            && let Err(why) = RunSpec::generate(seed, options, Some(plan.without_bug())).execute(false)
        {
            failures.lock().push(format!("{}: seed {seed} also fails without the bug: {why}", plan.name));
        }
        Ok(())
    });
    println!("planted and caught in {:.0} s: {}", begin.elapsed().as_secs_f64(), caught.lock().join("; "));
    let failures = failures.into_inner();
    failures.iter().for_each(|why| println!("{why}"));
    failures.is_empty()
}
