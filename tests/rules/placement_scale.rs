//! Checks that replica placement scales: 100 nodes and 10,000 shards must be planned within a second. Balance
//! and the amount of data movement at that size are tested in `src/model/schedule/assign/tests.rs`. This test only
//! measures time. It lives here because it reads the real clock, which code in `src/` must not do.

use std::time::{Duration, Instant};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::{Node, NodeState, Replica, Role, Shard, ShardMap};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::assign::{CandidateNode, ShardPlacement, assign};
use nodenomad_model::schedule::forecast::{forecast, with_state};
use nodenomad_model::schedule::placement::{Liveness, plan};
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::{NodeRecord, ShardRecord};
use prost::Message;

const NODES: u64 = 100;
const SHARDS: u64 = 10_000;
const LIMIT: Duration = Duration::from_secs(1);

fn position(i: u64) -> u64 {
    (i + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

/// Returns the fastest of three runs, to exclude delays caused by other work on the machine.
fn best<T>(mut work: impl FnMut() -> T) -> (Duration, T) {
    let mut run = || {
        let start = Instant::now();
        let result = work();
        (start.elapsed(), result)
    };
    let runs = [run(), run(), run()];
    runs.into_iter().min_by_key(|(took, _)| *took).expect("there are three runs")
}

#[test]
fn large_cluster_is_planned_within_a_second() {
    let sites: Vec<CandidateNode> = (1..=NODES + 1)
        .map(|id| CandidateNode { node: NodeId(id), zone: String::new(), weight: 100 })
        .collect();
    let old = &sites[..NODES as usize];
    let fresh: Vec<ShardPlacement> = (0..SHARDS)
        .map(|i| ShardPlacement { ring_position: position(i), nodes: vec![], stays: false })
        .collect();
    let (took, assignments) = best(|| assign(old.to_vec(), &fresh, 3));
    println!("initial placement: {took:?}");
    assert!(took < LIMIT, "the initial placement took {took:?}");

    let placed: Vec<ShardPlacement> = fresh
        .iter()
        .zip(&assignments)
        .map(|(shard, nodes)| ShardPlacement { nodes: nodes.clone(), ..shard.clone() })
        .collect();
    let (took, _) = best(|| assign(sites.clone(), &placed, 3));
    println!("placement after a join: {took:?}");
    assert!(took < LIMIT, "planning a join took {took:?}");

    let mut rows = Vec::new();
    for id in 1..=NODES {
        let (quic, http, zone, state) = (String::new(), String::new(), String::new(), NodeState::Member);
        let node = Node {
            id: NodeId(id),
            quic,
            http,
            host: String::new(),
            zone,
            weight: 100,
            joined_at_ms: 0,
            state,
            meta_replica: ReplicaId(0),
            versions: SUPPORTED,
        };
        rows.push((SystemKey::Node(node.id).key(), NodeRecord::from(&node).encode_to_vec(), Timestamp(1)));
    }
    for (i, (shard, nodes)) in placed.iter().zip(&assignments).enumerate() {
        let id = i as u64 + 1;
        let replica = |(n, node): (usize, &NodeId)| Replica {
            id: ReplicaId(id * 10 + n as u64),
            node: *node,
            role: Role::Voter,
        };
        let range = KeyRange::new(Key::from_name(format!("{i:08}").as_bytes()).unwrap(), None);
        let replicas = nodes.iter().enumerate().map(replica).collect();
        let shard = Shard {
            id: ShardId(id),
            range,
            epoch: 1,
            replicas,
            ring_position: shard.ring_position,
            by_itself: false,
        };
        rows.push((
            SystemKey::Shard(shard.id).key(),
            ShardRecord::from(&shard).encode_to_vec(),
            Timestamp(1),
        ));
    }
    let map = ShardMap::from_rows(rows).unwrap();
    let (settings, _) = map.settings();
    let silent =
        Liveness { silence_ms: [(NodeId(7), settings.silent_after_ms + 1)].into(), ..Liveness::default() };
    let (took, proposals) = best(|| plan(&map, &settings, &silent));
    println!("planning the next step: {took:?}");
    assert!(took < LIMIT, "the next plan took {took:?}");
    assert!(!proposals.is_empty() && proposals.iter().all(|proposal| proposal.remove.is_some()));

    // Forecast all changes caused by a drain or a join. At every step, each shard must tolerate the loss of
    // one more voter.
    let all_live = Liveness::default();
    let drained = with_state(&map, NodeId(7), NodeState::Draining);
    let held = map.shards().filter(|shard| shard.replica_on(NodeId(7)).is_some()).count();
    let (took, changes) = best(|| forecast(&drained, &settings, &all_live));
    println!("forecast of a drain: {took:?}");
    assert!(took < LIMIT, "the forecast of a drain took {took:?}");
    assert!(changes.iter().all(|change| change.margin >= 1));
    let moved = changes.iter().filter(|change| change.from.is_some()).count();
    assert!(
        moved >= held && moved as f64 <= held as f64 * 1.1,
        "{moved} replicas moved, but the drained node had {held}"
    );
}
