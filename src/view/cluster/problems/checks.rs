//! Classifies what the nodes' checks of their own files, keys and peers have found.
//!
//! A finding is a problem if data is at risk: a node would lose its data at a restart, keys expire early, or clients may be
//! writing to two clusters. The others are warnings, because they leave all data readable, and some occur during a planned
//! rotation.

use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{CheckFinding, NodeCheck, NodeEvidence};

use super::{Problem, ProblemKind, Subject};
use crate::escape;
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

/// A finding as the user sees it.
struct Classified {
    node: NodeId,
    /// `None` for a warning.
    kind: Option<ProblemKind>,
    message: HealthMessage,
}

pub(super) fn problems<'a>(observed: impl Iterator<Item = &'a NodeEvidence>) -> Vec<Problem> {
    let problem =
        |it: Classified| Some(Problem { kind: it.kind?, subject: Subject::Node(it.node, it.message) });
    classify_all(observed).into_iter().filter_map(problem).collect()
}

/// The findings that do not make the cluster unhealthy.
pub fn warnings<'a>(observed: impl Iterator<Item = &'a NodeEvidence>) -> Vec<HealthMessage> {
    classify_all(observed).into_iter().filter(|it| it.kind.is_none()).map(|it| it.message).collect()
}

/// The messages of both the problems and the warnings.
pub fn messages<'a>(observed: impl Iterator<Item = &'a NodeEvidence>) -> Vec<HealthMessage> {
    classify_all(observed).into_iter().map(|it| it.message).collect()
}

/// Keeps the first finding of each topic. With a list of founders, all members report the same second cluster.
fn classify_all<'a>(observed: impl Iterator<Item = &'a NodeEvidence>) -> Vec<Classified> {
    let mut all: Vec<Classified> = Vec::new();
    for evidence in observed {
        for finding in &evidence.findings {
            let next = classify(NodeId(evidence.node), finding);
            if all.iter().all(|known| known.message.topic != next.message.topic) {
                all.push(next);
            }
        }
    }
    all
}

fn classify(node: NodeId, finding: &CheckFinding) -> Classified {
    let (kind, topic) = match finding.check() {
        NodeCheck::Files => (Some(ProblemKind::FilesMissing), Topic::Check(node, "files")),
        NodeCheck::SecondCluster => (Some(ProblemKind::SecondCluster), Topic::SecondCluster),
        NodeCheck::KeyFile => (Some(ProblemKind::UnlockKeyMissing), Topic::Check(node, "key-file")),
        NodeCheck::Time => (Some(ProblemKind::TimeAhead), Topic::TimeAhead),
        NodeCheck::KeyRotation => (None, Topic::Check(node, "key-rotation")),
        NodeCheck::Secret => (None, Topic::Check(node, "secret")),
        NodeCheck::PeerSecret => (None, Topic::Check(node, "peer-secret")),
        NodeCheck::Unknown => (None, Topic::Check(node, "check")),
    };
    let severity = if kind.is_some() { Severity::Bad } else { Severity::Warning };
    let text = format!("{node} reports: {}", escape::value(finding.text.as_bytes()));
    Classified { node, kind, message: HealthMessage::new(topic, severity, text, hint(node, finding.check())) }
}

fn hint(node: NodeId, check: NodeCheck) -> String {
    match check {
        NodeCheck::Files => format!(
            "if {node} has the only replica of a shard, first run nomad backup now LOCATION; then join a node \
             with empty directories, and run nomad node drain {node}"
        ),
        NodeCheck::SecondCluster => {
            "correct --peers, or save the keys of the unwanted cluster and restart its nodes with empty \
             directories and without --bootstrap"
                .to_owned()
        }
        NodeCheck::KeyFile => format!(
            "restore that key before the node stops, or switch to the file's first key: run nomad encryption \
             rotate --data DIR on {node}"
        ),
        NodeCheck::KeyRotation => {
            format!("keep both keys, remove the cause, and run nomad encryption rotate --data DIR on {node}")
        }
        NodeCheck::Secret => format!(
            "copy the current secret to {node}, or register its file: nomad token secret --rotate --secret-file FILE"
        ),
        NodeCheck::PeerSecret => "give all nodes the same secret file, or correct --peers".to_owned(),
        NodeCheck::Time => {
            "if the clocks are right (timedatectl), wait: the lead shrinks by 3 s per minute; or keep all nodes \
             stopped for as long as the lead"
                .to_owned()
        }
        NodeCheck::Unknown => format!("see the log of {node}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evidence(node: u64, checks: &[i32]) -> NodeEvidence {
        let findings =
            checks.iter().map(|check| CheckFinding { check: *check, text: format!("fault {check}") });
        let mut evidence = NodeEvidence { node, ..NodeEvidence::default() };
        evidence.findings.extend(findings);
        evidence
    }

    #[test]
    fn only_findings_that_put_data_at_risk_are_problems() {
        let second_cluster = NodeCheck::SecondCluster as i32;
        let observed =
            [evidence(1, &[1, 2, 3, 4, 5, 6, 99]), evidence(2, &[second_cluster, NodeCheck::Files as i32])];
        let found: Vec<_> =
            problems(observed.iter()).iter().map(|it| (it.kind, it.node().unwrap().0)).collect();
        let expected = [
            (ProblemKind::FilesMissing, 1),
            (ProblemKind::SecondCluster, 1),
            (ProblemKind::UnlockKeyMissing, 1),
            (ProblemKind::FilesMissing, 2),
        ];
        assert_eq!(found, expected, "the second cluster counts once");
        let texts: Vec<_> = warnings(observed.iter()).into_iter().map(|it| it.text).collect();
        assert_eq!(texts, [4, 5, 6, 99].map(|check| format!("n1 reports: fault {check}")));
    }
}
