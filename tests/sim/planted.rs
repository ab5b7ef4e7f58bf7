//! Bugs that are planted, and how soon each is caught: what shows that the judges see something.
//!
//! A run with a bug has those kinds of faults and fault points that bring it out, and is over with the first
//! thing that is wrong. `README.md` has the table; [`quick`] is part of `cargo test`. Who sees a bug is one
//! of the judges that its plan names, or nobody: what fails otherwise may be the simulation itself.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use nodenomad_net::fault::{Armed, Bug, Point};
use nodenomad_simulation::parallel;
use parking_lot::Mutex;

use crate::faults::Kind;
use crate::handovers;
use crate::moments;
use crate::redis;
use crate::rules;
use crate::votes::{self, Tale};
use crate::{Options, Story};

/// Seeds until a bug counts as not caught.
const SEEDS_MAX: u64 = 200;
/// The same in `cargo test`, which begins with a seed that is known to show it.
const SEEDS_MAX_QUICK: u64 = 20;
/// Seeds with the same faults and without the bug, in which nothing may be seen.
const SEEDS_SOUND: u64 = 20;
/// What all of them may take in `cargo test`.
const QUICK: Duration = Duration::from_secs(60);
/// Whose messages begin with their names.
const JUDGES: [&str; 27] = [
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
    "nobody damaged",
    "one life a replica",
    "one place a replica",
    "outcome",
    "progress",
    "purged within the file",
    "quorum on disk",
    "ranges",
    "set",
    "settling in time",
    "verify",
    "votes on disk",
];

/// A bug, and what brings it out.
#[derive(Clone, Debug)]
pub struct Plan {
    /// `None`: the same without it.
    bug: Option<Bug>,
    pub name: &'static str,
    /// Who is to see it; whatever else fails does not count.
    judges: &'static [&'static str],
    pub kinds: &'static [Kind],
    /// In thousandths.
    points: &'static [(Point, u64)],
    /// How long faults go on, and how long each lasts at most.
    pub bounds_ms: (u64, u64),
    /// A seed that shows it within seconds.
    quick: u64,
    /// Instead of a cluster at work: the very sequence that brings it out. The seed only draws the rest.
    pub tale: Option<Tale>,
}

/// These bugs need no faults. The reference model in `tests/cluster/model.rs` plants and detects them.
const DETECTED_BY_MODEL: [Bug; 2] = [Bug::ScanSkipsMemtable, Bug::FrozenSnapshotClock];

/// All the others.
pub static PLANS: [Plan; Bug::ALL.len() - DETECTED_BY_MODEL.len()] = [
    Plan {
        bug: Some(Bug::AckBeforeFsync),
        name: "ack-before-fsync",
        judges: &["quorum on disk", "acknowledged on disk"],
        kinds: &[Kind::Power],
        points: &[],
        bounds_ms: (5_000, 12_000),
        quick: 1,
        tale: None,
    },
    Plan {
        bug: Some(Bug::VoteNotDurable),
        name: "vote-not-durable",
        judges: &["votes on disk"],
        kinds: &[Kind::Power],
        points: &[],
        bounds_ms: (5_000, 12_000),
        quick: 1,
        tale: None,
    },
    Plan {
        bug: Some(Bug::AppliedApart),
        name: "applied-apart",
        judges: &["equal replicas", "set", "linearizability", "lists"],
        kinds: &[Kind::Crash],
        points: &[(Point::EarlyFlush, 500)],
        bounds_ms: (6_000, 2_000),
        quick: 2,
        tale: None,
    },
    Plan {
        bug: Some(Bug::ReadWithoutRound),
        name: "read-without-round",
        judges: &["linearizability", "lists"],
        kinds: &[Kind::Isolate, Kind::Split],
        points: &[],
        bounds_ms: (12_000, 12_000),
        quick: 2,
        tale: None,
    },
    Plan {
        bug: Some(Bug::RetryAppliedTwice),
        name: "retry-applied-twice",
        judges: &["linearizability", "lists"],
        kinds: &[Kind::Reset, Kind::Kill],
        points: &[(Point::LostAnswer, 100)],
        bounds_ms: (2_000, 2_000),
        quick: 1,
        tale: None,
    },
    Plan {
        bug: Some(Bug::TornTail),
        name: "torn-tail",
        judges: &["log matching", "equal replicas", "linearizability", "lists"],
        kinds: &[Kind::Crash],
        points: &[],
        bounds_ms: (10_000, 2_000),
        quick: 45,
        tale: None,
    },
    Plan {
        bug: Some(Bug::EndAtBadRecord),
        name: "end-at-bad-record",
        judges: &["acknowledged on disk"],
        kinds: &[Kind::Rot],
        points: &[],
        bounds_ms: (10_000, 2_000),
        quick: 3,
        tale: None,
    },
    Plan {
        bug: Some(Bug::DamagedVotes),
        name: "damaged-votes",
        judges: &["acknowledged on disk"],
        kinds: &[Kind::Rot],
        points: &[],
        bounds_ms: (10_000, 2_000),
        quick: 2,
        tale: None,
    },
    Plan {
        bug: Some(Bug::IdReused),
        name: "id-reused",
        judges: &["one life a replica", "one place a replica", "acknowledged on disk"],
        kinds: &[Kind::Rot],
        points: &[],
        bounds_ms: (20_000, 500),
        quick: 1,
        tale: None,
    },
    Plan {
        bug: Some(Bug::PurgePastDurable),
        name: "purge-past-durable",
        judges: &["purged within the file"],
        kinds: &[Kind::Power],
        points: &[(Point::EarlyFlush, 300), (Point::EarlyForget, 500)],
        bounds_ms: (10_000, 2_000),
        quick: 2,
        tale: None,
    },
    Plan {
        bug: Some(Bug::FlushOvertakesLog),
        name: "flush-overtakes-log",
        judges: &["file behind its log"],
        kinds: &[Kind::Slow],
        points: &[(Point::EarlyFlush, 1000), (Point::SlowConsumer, 300)],
        bounds_ms: (10_000, 2_000),
        quick: 1,
        tale: None,
    },
    Plan {
        bug: Some(Bug::VoteRecycled),
        name: "vote-recycled",
        judges: &["votes on disk"],
        kinds: &[Kind::Power],
        points: &[(Point::EarlySegment, 200), (Point::SmallBatch, 300)],
        bounds_ms: (10_000, 2_000),
        quick: 1,
        tale: None,
    },
    Plan::story(Bug::LocalExpiry, "local-expiry", &["expiry"], moments::by_another_clock),
    Plan {
        bug: Some(Bug::CeilingIgnored),
        name: "ceiling-ignored",
        judges: &["ceiling"],
        kinds: &[Kind::Blackout],
        points: &[],
        bounds_ms: (10_000, 150),
        quick: 6,
        tale: None,
    },
    Plan {
        bug: Some(Bug::OwnGarbage),
        name: "own-garbage",
        judges: &["history"],
        kinds: &[Kind::Kill],
        points: &[(Point::EarlyFlush, 500)],
        bounds_ms: (10_000, 2_000),
        quick: 1,
        tale: None,
    },
    Plan {
        bug: Some(Bug::StaleSnapshot),
        name: "stale-snapshot",
        judges: &["monotone applied", "an assertion in node/store/apply.rs"],
        kinds: &[Kind::Isolate, Kind::Split, Kind::Slow],
        points: &[(Point::EarlyFlush, 500), (Point::EarlyForget, 500)],
        bounds_ms: (15_000, 6_000),
        quick: 6,
        tale: None,
    },
    Plan {
        bug: Some(Bug::EpochAtReceipt),
        name: "epoch-at-receipt",
        judges: &["epoch"],
        kinds: &[Kind::Rot],
        points: &[(Point::SlowConsumer, 300)],
        bounds_ms: (10_000, 2_000),
        quick: 2,
        tale: None,
    },
    Plan {
        bug: Some(Bug::CopyDiffers),
        name: "copy-differs",
        judges: &["verify"],
        kinds: &[Kind::Move],
        points: &[],
        bounds_ms: (10_000, 6_000),
        quick: 1,
        tale: None,
    },
    Plan::story(
        Bug::SnapshotAnsweredEarly,
        "snapshot-answered-early",
        &["acknowledged on disk"],
        handovers::redundant_snapshot,
    ),
    Plan::story(Bug::ReadWhileMerged, "read-while-merged", &["linearizability"], handovers::read_after_merge),
    Plan::story(Bug::OldAnswerCounts, "old-answer-counts", &["linearizability"], votes::answer_from_before),
    Plan::story(Bug::LostVoteCounts, "lost-vote-counts", &["linearizability"], votes::lost_vote),
    Plan {
        points: &[(Point::SlowApply, 500)],
        ..Plan::story(Bug::ToldCommitIgnored, "told-commit-ignored", &["linearizability"], votes::told_commit)
    },
    Plan {
        points: &[(Point::SlowApply, 1000)],
        ..Plan::story(
            Bug::ReadBeforeFirstEntry,
            "read-before-first-entry",
            &["linearizability"],
            votes::first_entry,
        )
    },
    Plan::story(Bug::LearnerCounts, "learner-counts", &["linearizability"], votes::learner),
    Plan::story(Bug::LateReaderJoins, "late-reader-joins", &["linearizability"], votes::late_reader),
    Plan {
        points: &[(Point::SlowApply, 500)],
        ..Plan::story(Bug::LogEndIgnored, "log-end-ignored", &["history"], votes::given_up)
    },
    Plan::story(Bug::OldVoters, "old-voters", &["linearizability"], moments::by_an_old_map),
    Plan::story(Bug::ToldPastLocks, "told-past-locks", &["history"], moments::past_a_lock),
    Plan::story(Bug::WatchIgnored, "watch-ignored", &["accounts"], redis::transfers),
    Plan::story(
        Bug::SnapshotPastLocks,
        "snapshot-past-locks",
        &["linearizability"],
        rules::snapshot_after_a_commit,
    ),
    Plan::story(Bug::ForgottenIsAborted, "forgotten-is-aborted", &["outcome"], rules::forgotten_commit),
    Plan::story(Bug::LocksLeftAlone, "locks-left-alone", &["progress"], rules::locks_that_nobody_meets),
    Plan::story(Bug::RepeatCarriedOut, "repeat-carried-out", &["atomicity"], rules::repeat_after_a_change),
    Plan::story(Bug::OnePartAShard, "one-part-a-shard", &["progress"], rules::more_than_an_entry_holds),
    Plan::story(Bug::ThereIsUnchanged, "there-is-unchanged", &["progress"], rules::key_that_must_be_there),
    Plan::story(Bug::LifeFromResolve, "life-from-resolve", &["expiry"], rules::keys_that_end_together),
    Plan::story(Bug::WritersStarve, "writers-starve", &["progress"], rules::writer_among_readers),
    Plan::story(Bug::LeadsAheadOfTime, "leads-ahead-of-time", &["progress"], rules::leader_ahead_of_time),
    Plan::story(Bug::HistoryCutShort, "history-cut-short", &["progress"], rules::snapshot_of_a_busy_shard),
];

/// How seeds came out.
#[derive(Default)]
struct Searched {
    seeds: u64,
    /// The judge that saw the bug, the seed that showed it, and what was said.
    caught: Option<(String, u64, String)>,
    /// Seeds that failed for another reason, and for which.
    others: Vec<(u64, String)>,
    took: Duration,
}

impl Plan {
    const fn story(bug: Bug, name: &'static str, judges: &'static [&'static str], tale: Tale) -> Plan {
        Plan {
            bug: Some(bug),
            name,
            judges,
            kinds: &[],
            points: &[],
            bounds_ms: (0, 0),
            quick: 1,
            tale: Some(tale),
        }
    }

    /// The seeds from which `cargo test` searches. Each search must detect the bug.
    fn quick_seeds(&self) -> std::ops::Range<u64> {
        let count = match self.bug {
            // These stories depend on timing, which differs with the seed.
            Some(Bug::WritersStarve | Bug::LeadsAheadOfTime) => 2,
            _ => 1,
        };
        self.quick..self.quick + count
    }

    /// Switches on what it has.
    pub fn arm(&self, armed: Armed) -> Armed {
        // A tale has the faults that it tells of, and no others.
        let none: Vec<_> =
            Point::ALL.iter().filter(|_| self.tale.is_some()).map(|point| (*point, 0)).collect();
        let armed = armed.with_points(&none).with_points(self.points);
        match self.bug {
            Some(bug) => armed.with_bug(bug),
            None => armed,
        }
    }

    /// The same faults without the bug. A plan lives as long as the program.
    fn without_bug(&self) -> &'static Plan {
        Box::leak(Box::new(Plan { bug: None, ..self.clone() }))
    }
}

/// The plans of this name, or all.
pub fn named(name: &str) -> Result<Vec<&'static Plan>, String> {
    let found: Vec<&Plan> = PLANS.iter().filter(|plan| name == "all" || plan.name == name).collect();
    let names = || PLANS.iter().map(|plan| plan.name).collect::<Vec<_>>().join(", ");
    if found.is_empty() { Err(format!("write all, or one of {}", names())) } else { Ok(found) }
}

/// Tries seeds until one of the plan's judges sees the bug.
fn search(plan: &'static Plan, options: &Options, from: u64, count: u64) -> Searched {
    let begin = Instant::now();
    let mut searched = Searched::default();
    nodenomad_simulation::show_panics(false);
    for seed in from..from + count {
        searched.seeds += 1;
        let Err(why) = Story::draw(seed, options, Some(plan)).live(false) else { continue };
        let (text, file) = nodenomad_simulation::first_panic().unwrap_or((why, String::new()));
        match judge_of(&text, &file) {
            Some(judge) if plan.judges.contains(&&*judge) => {
                searched.caught = Some((judge, seed, text));
                break;
            }
            judge => {
                searched.others.push((seed, format!("{}: {text}", judge.unwrap_or("nobody".to_owned()))))
            }
        }
    }
    nodenomad_simulation::show_panics(true);
    searched.took = begin.elapsed();
    searched
}

/// Who saw it: a judge says its name first; or it was an assertion of the program itself. `None`: the
/// simulation failed.
fn judge_of(text: &str, file: &str) -> Option<String> {
    if !file.is_empty() && !file.starts_with("tests/") {
        return Some(format!("an assertion in {}", file.rsplit_once("src/").map_or(file, |(_, file)| file)));
    }
    // What `assert_eq` says of itself comes first.
    let text = text.strip_prefix("assertion `left == right` failed: ").unwrap_or(text);
    let (judge, _) = text.split_once(": ")?;
    JUDGES.contains(&judge).then(|| judge.to_owned())
}

fn start_of(text: &str) -> String {
    text.chars().take(300).collect()
}

/// The command: prints a row of the table for each; false if one was not caught, or without the bug something
/// was.
pub fn run(plans: &[&'static Plan], options: &Options) -> bool {
    let from = options.seed.unwrap_or(1);
    if options.sound {
        return plans.iter().filter(|plan| !is_sound(plan, options, from)).count() == 0;
    }
    let missed = Mutex::new(false);
    println!("| bug | judge that saw it | seeds needed | seconds |\n|---|---|---|---|");
    let Ok(()) = parallel::try_for_each::<_, Infallible>(plans.iter(), |plan| {
        let searched = search(plan, options, from, SEEDS_MAX);
        let (seeds, seconds) = (searched.seeds, searched.took.as_secs_f64());
        match searched.caught {
            Some((judge, seed, text)) => {
                println!("| {} | {judge} | {seeds} | {seconds:.1} |", plan.name);
                eprintln!("  seed {seed}: {}", start_of(&text));
            }
            None => {
                *missed.lock() = true;
                println!("| {} | nobody | over {seeds} | {seconds:.1} |", plan.name);
            }
        }
        for (seed, why) in searched.others {
            eprintln!("  seed {seed} failed otherwise, which does not count: {}", start_of(&why));
        }
        Ok(())
    });
    !missed.into_inner()
}

/// Whether nothing is seen where there is no bug.
fn is_sound(plan: &Plan, options: &Options, from: u64) -> bool {
    let Searched { seeds, caught, others, took } = search(plan.without_bug(), options, from, SEEDS_SOUND);
    let seen: Vec<_> = caught.into_iter().map(|(_, seed, text)| (seed, text)).chain(others).collect();
    println!(
        "{}: {seeds} seeds without the bug in {:.1} s, {} fail",
        plan.name,
        took.as_secs_f64(),
        seen.len()
    );
    for (seed, text) in &seen {
        println!("  seed {seed}: {}", start_of(text));
    }
    seen.is_empty()
}

/// Plants each bug with a seed that is known to show it. Returns false if one is not detected.
pub fn quick(options: &Options) -> bool {
    let begin = Instant::now();
    for bug in Bug::ALL.iter().filter(|bug| !DETECTED_BY_MODEL.contains(bug)) {
        assert!(PLANS.iter().any(|plan| plan.bug == Some(*bug)), "{bug:?} has a plan");
    }
    for plan in &PLANS {
        let row = format!("| `{}`", plan.name);
        assert!(include_str!("README.md").contains(&row), "{} has a row in README.md", plan.name);
    }
    let caught = Mutex::new(Vec::new());
    let runs = PLANS.iter().flat_map(|plan| plan.quick_seeds().map(move |seed| (plan, seed)));
    let outcome = parallel::try_for_each(runs, |(plan, seed)| {
        let Searched { seeds, caught: found, others, .. } = search(plan, options, seed, SEEDS_MAX_QUICK);
        let Some((judge, ..)) = found else {
            return Err(format!(
                "none of {:?} sees the planted bug {} in {SEEDS_MAX_QUICK} seeds from {seed} on; others: {others:?}",
                plan.judges, plan.name
            ));
        };
        caught.lock().push(format!("{} ({judge}, seeds {seeds})", plan.name));
        if plan.tale.is_some()
            && let Err(why) = Story::draw(seed, options, Some(plan.without_bug())).live(false)
        {
            return Err(format!("{}: seed {seed} also fails without the bug: {why}", plan.name));
        }
        Ok(())
    });
    if let Err(why) = outcome {
        println!("{why}");
        return false;
    }
    println!("planted and caught in {:.0} s: {}", begin.elapsed().as_secs_f64(), caught.lock().join("; "));
    if begin.elapsed() > QUICK {
        println!("warning: that is to take {QUICK:?}");
    }
    true
}
