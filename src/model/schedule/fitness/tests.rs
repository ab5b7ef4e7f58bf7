use super::*;

const SHARD: ShardId = ShardId(1);

fn node(down: &[u64], sync_ms: u64) -> NodeHealth {
    NodeHealth {
        down_links: Some(down.iter().copied().map(NodeId).collect()),
        sync_time: Some(Duration::from_millis(sync_ms)),
        ..NodeHealth::default()
    }
}

fn sound() -> NodeHealth {
    node(&[], 1)
}

/// What node `own` observes, where `nodes` has the health of the nodes 1, 2 and so on.
fn seen_by(own: u64, nodes: &[NodeHealth]) -> Observation {
    let mut peers: BTreeMap<NodeId, NodeHealth> = (1..).map(NodeId).zip(nodes.iter().cloned()).collect();
    let members = peers.keys().copied().collect();
    let own = peers.remove(&NodeId(own)).unwrap();
    peers.retain(|peer, _| own.unreached(&[*peer]) == Some(0));
    Observation { own, peers, members, moves_degraded: true, ..Observation::default() }
}

/// A shard whose voters are on the nodes 1 to 3.
fn shard(id: ShardId) -> LedShard {
    let voter = |node| Voter { replica: ReplicaId(node * 10), node: NodeId(node), lag: Some(0) };
    LedShard { id, voters: [1, 2, 3].map(voter).to_vec() }
}

fn observe_at(tracker: &mut FitnessTracker, second: u64, observation: &Observation) -> Vec<Transfer> {
    let observation = Observation { now: Duration::from_secs(second), ..observation.clone() };
    tracker.observe(&observation, &[shard(SHARD)])
}

/// The second, target and reason of the first transfer.
fn first_transfer(observation: &Observation) -> Option<(u64, u64, Defect)> {
    let mut tracker = FitnessTracker::default();
    (0..=60).find_map(|second| {
        let transfer = observe_at(&mut tracker, second, observation).pop()?;
        Some((second, transfer.to.node.0, transfer.defect))
    })
}

#[test]
fn each_defect_moves_leadership_after_its_grace_period() {
    for (own, second, defect) in [
        (NodeHealth { is_clock_ahead: true, ..sound() }, 2, Defect::ClockAhead),
        (NodeHealth { is_unreachable: true, ..sound() }, 2, Defect::AddressUnreachable),
        (NodeHealth { has_lost_files: true, ..sound() }, 2, Defect::FilesLost),
        (NodeHealth { is_full: true, ..sound() }, 2, Defect::DiskFull),
        (node(&[2], 1), 5, Defect::WorseLinks),
        (node(&[], 101), 30, Defect::SlowDisk),
    ] {
        let observation = seen_by(1, &[own, sound(), sound()]);
        let expected = Some((second, 3, defect));
        assert_eq!(first_transfer(&observation), expected);
        let moved = Observation { recently_moved: [SHARD].into(), ..observation.clone() };
        assert_eq!(first_transfer(&moved), expected.filter(|_| !defect.is_intermittent()));
        let disabled = Observation { moves_degraded: false, ..observation };
        assert_eq!(first_transfer(&disabled), expected.filter(|_| !defect.is_degradation()));
    }
}

#[test]
fn lossy_leader_hands_over_even_after_a_move_and_gets_nothing_back() {
    let nodes = [NodeHealth { is_lossy: true, ..sound() }, node(&[], 101), node(&[], 101)];
    let moved = Observation { recently_moved: [SHARD].into(), ..seen_by(1, &nodes) };
    assert_eq!(first_transfer(&moved), Some((0, 3, Defect::PacketLoss)));
    assert_eq!(first_transfer(&seen_by(3, &nodes)), None);
}

#[test]
fn target_is_caught_up_and_strictly_better() {
    let chosen = |nodes: [NodeHealth; 3], lags: [Option<u64>; 2], defect: Defect| {
        let mut shard = shard(SHARD);
        shard.voters[1].lag = lags[0];
        shard.voters[2].lag = lags[1];
        seen_by(1, &nodes).successor(&shard, defect).map(|voter| voter.node.0)
    };
    let all_sound = || [sound(), sound(), sound()];
    let behind = [Some(LAG_MAX + 1), Some(LAG_MAX + 2)];
    assert_eq!(chosen(all_sound(), [Some(5), Some(10)], Defect::DiskFull), Some(2));
    assert_eq!(chosen(all_sound(), [None, Some(10)], Defect::DiskFull), Some(3));
    assert_eq!(chosen(all_sound(), behind, Defect::DiskFull), None);
    assert_eq!(chosen(all_sound(), behind, Defect::Stopping), Some(2));

    let lags = [Some(5), Some(0)];
    let on_probation = NodeHealth { is_on_probation: true, ..sound() };
    assert_eq!(chosen([sound(), sound(), on_probation.clone()], lags, Defect::Stopping), Some(2));
    assert_eq!(chosen([node(&[2], 1), sound(), on_probation], lags, Defect::WorseLinks), Some(3));
    let nearly_full = NodeHealth { lacks_spare_space: true, ..sound() };
    let ahead = NodeHealth { is_clock_ahead: true, ..sound() };
    assert_eq!(chosen([sound(), nearly_full.clone(), ahead.clone()], lags, Defect::DiskFull), None);
    assert_eq!(chosen([sound(), nearly_full, ahead], lags, Defect::ClockAhead), Some(2));
    let unknown = NodeHealth::default();
    assert_eq!(chosen([node(&[2], 1), sound(), unknown.clone()], lags, Defect::WorseLinks), None);
    assert_eq!(chosen([node(&[], 500), node(&[], 50), unknown], lags, Defect::SlowDisk), None);
    assert_eq!(chosen([node(&[], 500), node(&[3], 1), node(&[2], 1)], lags, Defect::SlowDisk), None);
}

#[test]
fn meta_shard_counts_members_but_needs_a_quorum() {
    let chosen = |id: ShardId, second: NodeHealth| {
        let nodes = [node(&[4, 5, 6], 1), second, node(&[4, 5, 6], 1), sound(), sound(), sound()];
        seen_by(1, &nodes).successor(&shard(id), Defect::WorseLinks).map(|voter| voter.node.0)
    };
    assert_eq!(chosen(ShardId::META, sound()), Some(2));
    assert_eq!(chosen(SHARD, sound()), None);
    assert_eq!(chosen(ShardId::META, node(&[1, 3], 1)), None);
}

#[test]
fn dead_node_uniform_slowness_and_brief_outages_are_no_defects() {
    for nodes in [
        [node(&[3], 1), node(&[3], 1), sound()],
        [node(&[2, 3], 1), sound(), sound()],
        [node(&[], 900), node(&[], 200), node(&[], 90)],
        [node(&[], 100), sound(), sound()],
    ] {
        assert_eq!(seen_by(1, &nodes).defects(), [], "{nodes:?}");
    }
    let mut tracker = FitnessTracker::default();
    for second in 0..600 {
        let down: &[u64] = if second % 6 > 0 { &[2] } else { &[] };
        let own = node(down, if second % 31 > 0 { 500 } else { 1 });
        assert_eq!(observe_at(&mut tracker, second, &seen_by(1, &[own, sound(), sound()])), []);
        assert!(!tracker.is_on_probation(), "after {second} s");
    }
}

#[test]
fn no_transfer_undoes_another() {
    let variants = |other: u64| {
        let down = [other];
        [
            sound(),
            node(&down, 1),
            node(&[], 500),
            node(&down, 500),
            NodeHealth { is_full: true, ..sound() },
            NodeHealth { is_clock_ahead: true, ..sound() },
            NodeHealth { is_unreachable: true, ..node(&down, 1) },
        ]
    };
    for n in 0..7 * 7 * 7 {
        let nodes = [variants(2)[n % 7].clone(), variants(3)[n / 7 % 7].clone(), variants(1)[n / 49].clone()];
        let mut leaders = vec![1];
        while let Some((_, next, _)) = first_transfer(&seen_by(leaders[leaders.len() - 1], &nodes)) {
            assert!(!leaders.contains(&next), "{leaders:?} and {next} again: {nodes:#?}");
            leaders.push(next);
        }
    }
}

#[test]
fn failed_transfer_waits_for_another_grace_period() {
    let observation = seen_by(1, &[NodeHealth { is_full: true, ..sound() }, sound(), sound()]);
    let mut tracker = FitnessTracker::default();
    let mut attempts = Vec::new();
    for second in 0..9 {
        for transfer in observe_at(&mut tracker, second, &observation) {
            tracker.record_attempt(transfer);
            attempts.push(second);
        }
    }
    assert_eq!(attempts, [2, 5, 8]);
}

#[test]
fn probation_doubles_with_each_relapse() {
    let broken = seen_by(1, &[node(&[2], 1), sound(), sound()]);
    let healed = seen_by(1, &[sound(), sound(), sound()]);
    let mut tracker = FitnessTracker::default();
    let mut second = 0;
    let mut is_on_probation_after = |observation: &Observation| {
        second += 1;
        observe_at(&mut tracker, second, observation);
        tracker.is_on_probation()
    };
    let minutes = [0, 0, 0, 0, 0, 0, RELAPSE_WINDOW.as_secs()].map(|sound_seconds| {
        assert!((0..sound_seconds).all(|_| !is_on_probation_after(&healed)));
        assert_eq!((0..20).filter(|_| is_on_probation_after(&broken)).count(), 15);
        (1..3600).find(|_| !is_on_probation_after(&healed)).unwrap() / 60
    });
    assert_eq!(minutes, [1, 2, 4, 8, 15, 15, 1]);
}

#[test]
fn toggling_for_an_hour_moves_a_shard_twice() {
    for (defective, defective_seconds, period) in [(node(&[2], 1), 10, 80), (node(&[], 500), 40, 120)] {
        let mut tracker = FitnessTracker::default();
        let mut leads = true;
        let mut transfers = 0;
        for second in 0..3600 {
            let own = if second % period < defective_seconds { defective.clone() } else { sound() };
            let due = observe_at(&mut tracker, second, &seen_by(1, &[own, sound(), sound()]));
            transfers += usize::from(leads && !due.is_empty());
            // The balancer returns the shard as soon as it may.
            leads = !tracker.is_on_probation();
        }
        assert_eq!(transfers, 2, "{defective:?}");
    }
}
