use bytes::Bytes;

use super::*;

fn membership(voters: &[u64], learners: &[u64]) -> Membership {
    Membership {
        log_id: None,
        configs: vec![VoterSet { replicas: voters.to_vec() }],
        members: voters.iter().chain(learners).map(|id| Member { replica: *id, node: *id }).collect(),
    }
}

#[test]
fn map_follows_the_log_and_never_regresses() {
    let seen = membership(&[1, 2, 3], &[]);
    let bounds = KeyRange::user();
    let start = Bytes::copy_from_slice(bounds.start.as_bytes());
    let two = ShardRecord { shard: 1, start, epoch: 5, ..ShardRecord::default() };
    let record = ShardRecord { replicas: replicas(&membership(&[1, 2], &[3, 4])), ..two };
    // A newer epoch: the record follows the log, and replica 4 is dropped.
    let repaired = map_repair(&record, &seen, 6, Some(&bounds)).unwrap();
    assert_eq!((repaired.epoch, &repaired.replicas), (6, &replicas(&seen)));
    assert_eq!(dropped(&record, &repaired), [ReplicaId(4)]);
    // A repaired record needs no further repair, regardless of the order of members.
    let mut shuffled = seen.clone();
    shuffled.members.reverse();
    assert_eq!(map_repair(&repaired, &shuffled, 6, Some(&bounds)), None);
    // Stale reports are ignored, as are same-epoch reports that would drop a replica or change the bounds.
    assert_eq!(map_repair(&record, &seen, 4, Some(&bounds)), None);
    assert_eq!(map_repair(&record, &seen, 5, Some(&bounds)), None);
    assert_eq!(map_repair(&repaired, &seen, 6, Some(&KeyRange::system())), None);
    // A same-epoch report that only adds replicas is accepted.
    let more = membership(&[1, 2, 3], &[4, 5]);
    assert!(map_repair(&record, &more, 5, Some(&bounds)).is_some());
    // Joint and empty memberships are never recorded.
    let mut joint = seen.clone();
    joint.configs.push(VoterSet { replicas: vec![1] });
    assert_eq!(map_repair(&record, &joint, 9, Some(&bounds)), None);
    assert_eq!(map_repair(&record, &Membership::default(), 9, Some(&bounds)), None);
    let split = KeyRange::new(bounds.start.clone(), Some(Key::from_name(b"m").unwrap()));
    assert_eq!(map_repair(&record, &seen, 9, Some(&split)).unwrap().end, split.end.unwrap().to_bytes());
}
