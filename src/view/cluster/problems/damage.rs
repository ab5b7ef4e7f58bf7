//! Describes the damage that nodes report. Unrepaired damage is a problem, and repaired damage a warning for a day.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{DamageMark, Integrity, NodeEvidence};

use super::{Evidence, Problem, ProblemKind, Subject};
use crate::cluster::ShardView;
use crate::escape;
use crate::humanize::short_duration;
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

/// Up to this many shards are named in a message. More are only counted.
const NAMED_MAX: usize = 3;

/// Whether the cluster can repair a damaged replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Prospect {
    NoSoundReplica,
    NoMajority,
    NeedsQuorum,
    Repairing,
}

/// One problem for each node and prospect. A replica that has left the shard map has been replaced.
pub(super) fn unrepaired(evidence: Evidence<'_>) -> Vec<Problem> {
    let damage = evidence.observed.values().filter_map(|observed| observed.damage.as_ref());
    let marks: BTreeMap<u64, &DamageMark> =
        damage.flat_map(|damage| &damage.marks).map(|mark| (mark.replica, mark)).collect();
    let mut groups: BTreeMap<(u64, Prospect), BTreeSet<u64>> = BTreeMap::new();
    for shard in evidence.shards {
        for replica in &shard.replicas {
            if let Some(mark) = marks.get(&replica.replica) {
                groups.entry((replica.node, prospect(shard, mark, &marks))).or_default().insert(shard.id);
            }
        }
    }
    groups.into_iter().map(|((node, prospect), shards)| problem(NodeId(node), prospect, &shards)).collect()
}

fn prospect(shard: &ShardView, mark: &DamageMark, marks: &BTreeMap<u64, &DamageMark>) -> Prospect {
    let voters = || shard.replicas.iter().filter(|replica| replica.role == "voter");
    let serving = voters().filter(|other| other.replica != mark.replica && other.state.is_healthy());
    if mark.integrity() == Integrity::Disputed {
        Prospect::NoMajority
    } else if voters().all(|voter| marks.contains_key(&voter.replica)) {
        Prospect::NoSoundReplica
    } else if 2 * serving.count() <= voters().count() {
        Prospect::NeedsQuorum
    } else {
        Prospect::Repairing
    }
}

fn problem(node: NodeId, prospect: Prospect, shards: &BTreeSet<u64>) -> Problem {
    let first = ShardId(shards.first().copied().unwrap_or_default());
    let (topic, state, hint) = match prospect {
        Prospect::NoSoundReplica => (
            "lost",
            "no replica is sound",
            match first == ShardId::META {
                true => format!("nomad shard scrub {first}; if damage remains: nomad recover --help"),
                false => format!("nomad shard scrub {first}; if damage remains: nomad shard recover {first}"),
            },
        ),
        Prospect::NoMajority => (
            "disputed",
            "the replicas differ without a majority",
            "choose the replica to keep, as docs/troubleshooting.md describes".to_owned(),
        ),
        Prospect::NeedsQuorum => (
            "waiting",
            "the repair needs a quorum of the others",
            format!("nomad shard show {first}; start the missing nodes, or give the shard three replicas"),
        ),
        Prospect::Repairing => ("repairing", "it is being repaired", format!("nomad why shard {first}")),
    };
    let severity = if prospect == Prospect::Repairing { Severity::Warning } else { Severity::Bad };
    let text = format!("{node}: damage in {}; {state}", names(shards));
    let message = HealthMessage::new(Topic::Damage(node, topic), severity, text, hint);
    Problem { kind: ProblemKind::UnrepairedDamage, subject: Subject::Node(node, message) }
}

/// A warning for each node that has recently found damage which is now gone.
pub(crate) fn repaired(observed: &BTreeMap<u64, &NodeEvidence>, now_ms: u64) -> Vec<HealthMessage> {
    let warning = |(node, evidence): (&u64, &&NodeEvidence)| {
        let damage = evidence.damage.as_ref()?;
        let is_marked = |replica: u64| damage.marks.iter().any(|mark| mark.replica == replica);
        let events: Vec<_> = damage.events.iter().filter(|event| !is_marked(event.replica)).collect();
        let last = events.last()?;
        let node = NodeId(*node);
        let shards = names(&events.iter().map(|event| event.shard).collect());
        let age = short_duration(now_ms.saturating_sub(last.at_ms));
        let text = format!("{node}: damage in {shards} was repaired; last found {age} ago");
        let hint = format!("check the disk and memory of {node}: {}", escape::value(last.cause.as_bytes()));
        Some(HealthMessage::new(Topic::Damage(node, "repaired"), Severity::Warning, text, hint))
    };
    observed.iter().filter_map(warning).collect()
}

/// The age of the oldest scrub, if the meta leader has reported it. Twice the interval is a warning.
pub(crate) fn oldest_scrub(observed: &BTreeMap<u64, &NodeEvidence>, now_ms: u64) -> Option<HealthMessage> {
    let age = observed.values().find_map(|evidence| evidence.scrub_age)?;
    let message =
        |severity, text, hint: String| Some(HealthMessage::new(Topic::Scrubs, severity, text, hint));
    if age.oldest_at_ms == 0 {
        return message(Severity::Good, "no shard has been scrubbed yet".to_owned(), String::new());
    }
    let shard = ShardId(age.oldest_shard);
    let age_ms = now_ms.saturating_sub(age.oldest_at_ms);
    let mut text = format!("the oldest scrub, of {shard}, was {} ago", short_duration(age_ms));
    if age.unscrubbed > 0 {
        text += &format!("; {} had none", counted(age.unscrubbed, "shard has", "shards have"));
    }
    match age.interval_ms > 0 && age_ms > 2 * age.interval_ms {
        true => message(Severity::Warning, text, format!("nomad shard scrub {shard}")),
        false => message(Severity::Good, text, String::new()),
    }
}

fn names(shards: &BTreeSet<u64>) -> String {
    match shards.len() {
        many if many > NAMED_MAX => format!("{many} shards"),
        _ => shards.iter().map(|shard| ShardId(*shard).to_string()).collect::<Vec<_>>().join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::ScrubAge;

    #[test]
    fn a_scrub_is_overdue_after_twice_the_interval() {
        let describe = |interval_ms, now_ms| {
            let age = ScrubAge { oldest_shard: 3, oldest_at_ms: 1000, unscrubbed: 1, interval_ms };
            let evidence = NodeEvidence { scrub_age: Some(age), ..NodeEvidence::default() };
            oldest_scrub(&BTreeMap::from([(1, &evidence)]), now_ms).unwrap()
        };
        let overdue = describe(10_000, 22_000);
        assert_eq!(overdue.text, "the oldest scrub, of s3, was 21s ago; 1 shard has had none");
        assert_eq!((overdue.state, overdue.hint.as_str()), (Severity::Warning, "nomad shard scrub s3"));
        assert_eq!([describe(10_000, 21_000).state, describe(0, 22_000).state], [Severity::Good; 2]);
    }
}
