//! Tests of the formation rules, without nodes.

use std::collections::BTreeMap;

use super::decision::{Decision, LISTEN_MS, Origin, Probe, can_promise, decide, stable_name};
use super::lifecycle::{COEXISTENCE_MS, Step, next_step, register};
use super::reason::{Silence, WaitReason};
use super::secret::{self, OVERLAP_MS, REVOKED_MAX, RotationError};
use crate::id::NodeId;
use crate::metadata::map::NodeState;
use crate::schedule::placement::tests::cluster::Cluster;
use crate::version::SUPPORTED;
use crate::wire::{CandidateState, FormationRecord, MemberName, MemberState, Replacement, peer_state::Stage};

const NAMES: [&str; 3] = ["a:1", "b:1", "c:1"];

fn empty(n: usize) -> CandidateState {
    CandidateState {
        directory: n as u64 + 1,
        versions: SUPPORTED.to_wire(),
        founders: NAMES.map(str::to_owned).to_vec(),
        within_deadline: true,
        ..CandidateState::default()
    }
}

/// Returns a poll in which `c` gives this answer, and the other founders are empty.
fn poll(of_c: Result<Stage, Silence>) -> Vec<Probe> {
    let answers = [Ok(Stage::Candidate(empty(0))), Ok(Stage::Candidate(empty(1))), of_c];
    let probe = |(name, answer): (&str, _)| Probe {
        name: name.to_owned(),
        address: name.to_owned(),
        origin: Origin::Listed,
        answer,
    };
    NAMES.into_iter().zip(answers).map(probe).collect()
}

#[test]
fn only_the_first_founder_founds() {
    let probes = poll(Ok(Stage::Candidate(empty(2))));
    assert!(matches!(decide(&empty(0), LISTEN_MS, &probes), Decision::Found(_)));
    assert_eq!(decide(&empty(0), LISTEN_MS - 1, &probes), Decision::Wait(WaitReason::Listening));
    for n in [1, 2] {
        assert_eq!(decide(&empty(n), LISTEN_MS, &probes), Decision::Wait(WaitReason::Founder("a:1".into())));
    }
    assert_eq!(decide(&empty(3), LISTEN_MS, &probes), Decision::Wait(WaitReason::NotListed));
}

#[test]
fn node_without_a_list_founds_only_on_request() {
    let asked = CandidateState { founders: Vec::new(), confirmed: true, ..empty(0) };
    let announced = |answer| poll(answer).split_off(2);
    let founds = |own: &CandidateState, listened_ms, probes: &[Probe]| {
        matches!(decide(own, listened_ms, probes), Decision::Found(_))
    };
    assert!(
        founds(&asked, LISTEN_MS, &[]) && founds(&asked, LISTEN_MS, &announced(Err(Silence::OtherSecret)))
    );
    assert!(!founds(&asked, LISTEN_MS - 1, &[]));
    assert!(!founds(&asked, LISTEN_MS, &announced(Err(Silence::NoAnswer))), "it may be a member");
    assert!(!founds(&CandidateState { confirmed: false, ..asked.clone() }, LISTEN_MS, &[]));
    assert!(!founds(&CandidateState { joining: true, ..asked.clone() }, LISTEN_MS, &[]));
    let member = announced(Ok(Stage::Member(MemberState::default())));
    assert!(matches!(decide(&asked, LISTEN_MS, &member), Decision::Join(_)));
}

#[test]
fn only_empty_founders_found() {
    let candidate = |state| Ok(Stage::Candidate(state));
    let answers = [
        (Err(Silence::NoAnswer), "2 of 3 founders are present; no answer from c:1"),
        (Err(Silence::Unresolved), "does not resolve"),
        (Err(Silence::OtherSecret), "different secret"),
        (candidate(CandidateState { joining: true, ..empty(2) }), "has begun to join"),
        (candidate(CandidateState { expected_cluster: "x".into(), ..empty(2) }), "expects cluster x"),
        (candidate(CandidateState { founders: vec!["c:1".into()], ..empty(2) }), "different list"),
        (candidate(CandidateState { within_deadline: false, ..empty(2) }), "--new-cluster"),
        (candidate(CandidateState { within_deadline: false, ..empty(2) }), "create a new secret"),
        (candidate(CandidateState { versions: None, ..empty(2) }), "no common cluster version"),
        (candidate(CandidateState { obstacle: "why".into(), ..empty(2) }), "c:1 is waiting: why"),
        (candidate(empty(1)), "b:1 and c:1 are the same node"),
        (
            Ok(Stage::Member(MemberState { refusal: "why".into(), ..MemberState::default() })),
            "through c:1: why",
        ),
    ];
    for (answer, expected) in answers {
        let decision = decide(&empty(0), LISTEN_MS, &poll(answer));
        let is_expected =
            matches!(&decision, Decision::Wait(reason) if reason.to_string().contains(expected));
        assert!(is_expected, "{expected}: {decision:?}");
    }
}

#[test]
fn promise_excludes_other_clusters() {
    let bound = CandidateState { promised: "x".into(), ..empty(0) };
    assert!(can_promise(&bound, &empty(1), "x") && !can_promise(&bound, &empty(1), "y"));
    let member =
        |id: &str| poll(Ok(Stage::Member(MemberState { cluster_id: id.into(), ..Default::default() })));
    assert!(matches!(decide(&bound, 0, &member("x")), Decision::Join(_)));
    assert_eq!(decide(&bound, 0, &member("y")), Decision::Wait(WaitReason::Promised("x".into())));
}

#[test]
fn unlisted_ip_address_is_not_a_name() {
    let probes = poll(Err(Silence::NoAnswer));
    assert_eq!(stable_name(&empty(1), "10.0.0.2:1", &probes).as_deref(), Some("b:1"));
    assert_eq!(stable_name(&empty(3), "d:1", &probes).as_deref(), Some("d:1"));
    assert_eq!(stable_name(&empty(3), "10.0.0.4:1", &probes), None);
}

fn step(cluster: &Cluster, record: &FormationRecord, reports: &[(u64, u64)]) -> Option<Step> {
    let reports: BTreeMap<_, _> = reports.iter().map(|(node, at_ms)| (NodeId(*node), *at_ms)).collect();
    next_step(record, &cluster.map(), &cluster.settings, &cluster.liveness, &reports)
}

#[test]
fn cluster_opens_with_its_configured_voters() {
    for (founders, replicas, needed) in [(1, 3, 1), (2, 3, 1), (3, 3, 3), (3, 1, 3), (5, 3, 3), (5, 5, 5)] {
        let mut cluster = Cluster::single_node(2);
        cluster.settings.replicas = replicas;
        let record = FormationRecord { founders, ..FormationRecord::default() };
        for node in 2..=needed {
            assert_eq!(step(&cluster, &record, &[]), None, "{founders} founders, before n{node}");
            cluster.join(node, "");
            cluster.converge();
        }
        assert_eq!(step(&cluster, &record, &[]), Some(Step::Open), "{founders} founders");
    }
}

#[test]
fn member_is_replaced_before_it_is_removed() {
    let mut cluster = Cluster::single_node(2);
    (2..=3).for_each(|node| cluster.join(node, ""));
    cluster.converge();
    let names = vec![MemberName { node: 2, name: "b:1".into() }];
    let mut record = FormationRecord { open: true, names, ..FormationRecord::default() };
    register(&mut record, &cluster.map(), NodeId(4), "b:1");
    cluster.join(4, "");
    cluster.liveness.silence_ms.insert(NodeId(2), 11_000);
    assert_eq!(step(&cluster, &record, &[(4, 0)]), None, "n4 is not in the meta shard");
    cluster.converge();
    assert_eq!(step(&cluster, &record, &[(4, 0)]), Some(Step::Remove(NodeId(2))));
    let late_ms = cluster.nodes[&NodeId(4)].joined_at_ms + COEXISTENCE_MS + 1;
    assert_eq!(step(&cluster, &record, &[(2, late_ms), (4, 0)]), Some(Step::Cancel(NodeId(2))));
    for (node, silence_ms, why) in
        [(2, 9_000, "n2 may be restarting"), (3, 11_000, "quorum"), (4, 11_000, "n4")]
    {
        let mut cluster = cluster.clone();
        cluster.liveness.silence_ms.insert(NodeId(node), silence_ms);
        assert_eq!(step(&cluster, &record, &[(4, 0)]), None, "{why}");
    }
    cluster.set_state(2, NodeState::Left);
    assert_eq!(step(&cluster, &record, &[(4, 0)]), None, "n2 still has replicas");
    cluster.converge();
    assert_eq!(step(&cluster, &record, &[(4, 0)]), Some(Step::Finish(NodeId(2))));
    register(&mut record, &cluster.map(), NodeId(5), "b:1");
    assert_eq!(record.replacements, [Replacement { old: 2, new: 5 }, Replacement { old: 4, new: 5 }]);
}

#[test]
fn revocation_ends_both_secrets() {
    let mut record = FormationRecord::default();
    let accepted = |record: &FormationRecord, at_ms| {
        secret::accepted_keys(record, at_ms).map(|key| key[0]).collect::<Vec<_>>()
    };
    for key in [1, 2, 2] {
        secret::rotate(&mut record, &[key; 32], 0).unwrap();
    }
    assert_eq!((accepted(&record, OVERLAP_MS - 1), accepted(&record, OVERLAP_MS)), (vec![2, 1], vec![2]));
    secret::revoke(&mut record);
    assert!(accepted(&record, 0).is_empty());
    assert_eq!(secret::rotate(&mut record, &[1; 32], 0), Err(RotationError::Revoked));
    assert_eq!(secret::rotate(&mut record, &[3; 31], 0), Err(RotationError::Malformed));
    for key in 3..100 {
        secret::rotate(&mut record, &[key; 32], 0).unwrap();
        secret::revoke(&mut record);
    }
    assert_eq!(record.revoked_keys.len(), REVOKED_MAX);
}
