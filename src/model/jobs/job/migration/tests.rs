use prost::Message;

use super::*;
use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::metadata::system::SystemKey;
use crate::wire::{NodeRecord, ShardRecord};

const SHARD: ShardId = ShardId(1);

fn record(replica: u64, node: u64, role: ReplicaRole) -> ReplicaRecord {
    ReplicaRecord { replica, node, role: role.into() }
}

/// Builds a map in which node 4 is draining, node 5 has left, and the shard has voters on the first `voters`
/// nodes.
fn map(voters: u64, job: Option<JobRecord>) -> ShardMap {
    let node = |node: u64, state: &str| {
        let record = NodeRecord { node, state: state.to_owned(), weight: 100, ..NodeRecord::default() };
        (SystemKey::Node(NodeId(node)), record.encode_to_vec())
    };
    let shard = |id: u64, voters: u64| {
        let replicas = (1..=voters).map(|n| record(10 * id + n, n, ReplicaRole::RoleVoter)).collect();
        let start = if id == 0 { Key::FIRST } else { Key::FIRST_USER };
        let start = start.to_bytes();
        let record = ShardRecord { shard: id, start, epoch: 1, replicas, ..ShardRecord::default() };
        (SystemKey::Shard(ShardId(id)), record.encode_to_vec())
    };
    let mut rows = vec![shard(0, 3), shard(1, voters), node(4, "draining"), node(5, "left")];
    rows.extend([1, 2, 3, 6, 7].map(|n| node(n, "member")));
    rows.extend(job.map(|job| (SystemKey::Job(SHARD), job.encode_to_vec())));
    let mut map = ShardMap::default();
    for (key, value) in rows {
        map.set(&key.key(), Some(&value), Timestamp(1)).unwrap();
    }
    map
}

fn request(from: impl Into<Option<u64>>, to: u64) -> MoveRequest {
    MoveRequest { shard: SHARD, from: from.into().map(NodeId), to: NodeId(to), force: false, keep_p99_us: 0 }
}

fn try_begin(map: &ShardMap, liveness: &Liveness, request: MoveRequest) -> Result<Move, MigrationRefusal> {
    begin(map, &Settings::default(), liveness, request)
}

fn moving() -> JobRecord {
    let plan = try_begin(&map(3, None), &Liveness::default(), request(3, 6)).unwrap();
    plan.job(9, ReplicaId(40), 60_000, 5)
}

#[test]
fn request_becomes_a_job() {
    let job = moving();
    let (source, target) = (record(13, 3, ReplicaRole::RoleVoter), record(40, 6, ReplicaRole::RoleVoter));
    assert_eq!((job.id, job.shard, job.remove, &job.voters[..]), (9, 1, 13, &[11, 12, 40][..]));
    let migration = job.migration.unwrap();
    assert_eq!((migration.source, migration.target), (Some(source), Some(target)));
    assert_eq!((&migration.voters_before[..], migration.undo_window_ms), (&[11, 12, 13][..], 60_000));
    assert_eq!((migration.direction(), migration.cut_over_at_ms), (Direction::Forward, 0));
}

#[test]
fn invalid_requests_are_rejected() {
    let healthy = Liveness::default();
    let map = map(3, None);
    let refusal = |request, liveness: &Liveness| try_begin(&map, liveness, request).unwrap_err();
    assert_eq!(
        refusal(MoveRequest { shard: ShardId(8), ..request(1, 6) }, &healthy),
        MigrationRefusal::NoShard(ShardId(8))
    );
    assert_eq!(refusal(request(1, 9), &healthy), MigrationRefusal::NoNode(NodeId(9)));
    assert_eq!(
        refusal(request(1, 4), &healthy),
        MigrationRefusal::NoMember { node: NodeId(4), state: "draining" }
    );
    assert!(matches!(refusal(request(1, 5), &healthy), MigrationRefusal::NoMember { node: NodeId(5), .. }));
    assert_eq!(refusal(request(1, 2), &healthy), MigrationRefusal::There { shard: SHARD, node: NodeId(2) });
    let nodes = vec![NodeId(1), NodeId(2), NodeId(3)];
    let not_there = MigrationRefusal::NotThere { shard: SHARD, from: NodeId(6), nodes };
    assert_eq!(refusal(request(6, 7), &healthy), not_there);
    let silent = |nodes: &[u64]| Liveness {
        silence_ms: nodes.iter().map(|node| (NodeId(*node), 20_000)).collect(),
        ..Liveness::default()
    };
    assert_eq!(
        refusal(request(1, 6), &silent(&[6])),
        MigrationRefusal::Silent { node: NodeId(6), silent_ms: 20_000 }
    );
    // Moving away from an unresponsive node is allowed, provided that two of the three new voters are alive.
    assert!(try_begin(&map, &silent(&[3]), request(3, 6)).is_ok());
    assert!(try_begin(&map, &silent(&[1]), request(3, 6)).is_ok());
    let refused = refusal(request(3, 6), &silent(&[1, 2]));
    assert_eq!(refused, MigrationRefusal::NoQuorum { shard: SHARD, alive: 1, voters: 3 });
}

#[test]
fn source_defaults_to_the_fullest_node() {
    let mut map = map(3, None);
    let source = |map: &ShardMap, liveness: &Liveness| {
        try_begin(map, liveness, request(None, 6)).unwrap().job(9, ReplicaId(40), 0, 5).remove
    };
    let liveness = Liveness { stored_bytes: [(SHARD, 10), (ShardId(2), 90)].into(), ..Liveness::default() };
    assert_eq!(source(&map, &liveness), 11, "all nodes are equally full");
    let start = Key::from_name(b"m").unwrap().to_bytes();
    let replicas = vec![record(22, 2, ReplicaRole::RoleVoter)];
    let other = ShardRecord { shard: 2, start, epoch: 1, replicas, ..ShardRecord::default() };
    map.set(&SystemKey::Shard(ShardId(2)).key(), Some(&other.encode_to_vec()), Timestamp(1)).unwrap();
    assert_eq!(source(&map, &liveness), 12);
    // A replica must stay if the voters would have no live majority without it.
    let silence_ms = [(NodeId(1), 20_000)].into();
    assert_eq!(
        source(&map, &Liveness { silence_ms, ..liveness.clone() }),
        12,
        "the new replica counts towards the quorum"
    );
    let heavy = NodeRecord { node: 2, state: "member".into(), weight: 10_000, ..NodeRecord::default() };
    map.set(&SystemKey::Node(NodeId(2)).key(), Some(&heavy.encode_to_vec()), Timestamp(2)).unwrap();
    assert_eq!(source(&map, &liveness), 11, "node 2 holds little data relative to its weight");
}

/// Builds a map with four members in these zones. The first three are voters of the meta shard, and the
/// fourth, n6, is a learner.
fn with_meta(zones: [&str; 4], job: Option<&JobRecord>) -> ShardMap {
    let mut replicas: Vec<_> = (1..=3).map(|n| record(n, n, ReplicaRole::RoleVoter)).collect();
    replicas.push(record(6, 6, ReplicaRole::RoleLearner));
    let start = Key::FIRST.to_bytes();
    let shard = ShardRecord { shard: 0, start, epoch: 1, replicas, ..ShardRecord::default() };
    let mut map = ShardMap::default();
    let mut set = |key: SystemKey, value: Vec<u8>| map.set(&key.key(), Some(&value), Timestamp(1)).unwrap();
    set(SystemKey::Shard(ShardId::META), shard.encode_to_vec());
    for (node, zone) in [1, 2, 3, 6].into_iter().zip(zones) {
        let (state, zone) = ("member".to_owned(), zone.to_owned());
        let node = NodeRecord { node, state, zone, weight: 100, ..NodeRecord::default() };
        set(SystemKey::Node(NodeId(node.node)), node.encode_to_vec());
    }
    job.into_iter().for_each(|job| set(SystemKey::Job(ShardId::META), job.encode_to_vec()));
    map
}

fn meta(from: impl Into<Option<u64>>, to: u64) -> MoveRequest {
    MoveRequest { shard: ShardId::META, ..request(from, to) }
}

fn swapping() -> JobRecord {
    let plan = try_begin(&with_meta([""; 4], None), &Liveness::default(), meta(1, 6)).unwrap();
    plan.job(9, ReplicaId(0), 60_000, 5)
}

#[test]
fn meta_shard_migration_swaps_a_vote() {
    let job = swapping();
    assert!(is_swap(&job));
    assert_eq!((job.add, job.remove, &job.voters[..]), (None, 0, &[2, 3, 6][..]));
    let migration = job.migration.unwrap();
    assert_eq!(migration.source, Some(record(1, 1, ReplicaRole::RoleVoter)));
    assert_eq!(migration.target, Some(record(6, 6, ReplicaRole::RoleVoter)));

    let (healthy, map) = (Liveness::default(), with_meta([""; 4], None));
    let refusal = |request, liveness: &Liveness| try_begin(&map, liveness, request).unwrap_err();
    let (shard, nodes) = (ShardId::META, vec![NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(refusal(meta(1, 2), &healthy), MigrationRefusal::Votes { shard, node: NodeId(2) });
    assert_eq!(
        try_begin(&map, &healthy, meta(None, 6)),
        try_begin(&map, &healthy, meta(1, 6)),
        "all nodes are equally full"
    );
    assert_eq!(refusal(meta(7, 6), &healthy), MigrationRefusal::NoVote { shard, from: NodeId(7), nodes });
    let damaged = Liveness { damaged: [ReplicaId(6)].into(), ..Liveness::default() };
    assert!(matches!(refusal(meta(1, 6), &damaged), MigrationRefusal::Busy { .. }));
    let silence_ms = [2, 3].map(|node| (NodeId(node), 20_000)).into();
    let silent = Liveness { silence_ms, ..Liveness::default() };
    assert_eq!(refusal(meta(1, 6), &silent), MigrationRefusal::NoQuorum { shard, alive: 1, voters: 3 });
}

#[test]
fn swap_that_placement_would_reverse_is_rejected() {
    let healthy = Liveness::default();
    let map = with_meta(["a", "b", "c", "a"], None);
    assert!(try_begin(&map, &healthy, meta(1, 6)).is_ok(), "within its zone");
    let reelected = MigrationRefusal::Reelected { shard: ShardId::META, from: NodeId(2), to: NodeId(6) };
    assert_eq!(try_begin(&map, &healthy, meta(2, 6)), Err(reelected));
    let mut joined = with_meta([""; 4], None);
    let node = NodeRecord { node: 7, state: "member".to_owned(), weight: 100, ..NodeRecord::default() };
    joined.set(&SystemKey::Node(NodeId(7)).key(), Some(&node.encode_to_vec()), Timestamp(2)).unwrap();
    let busy = try_begin(&joined, &healthy, meta(1, 6)).unwrap_err();
    assert!(matches!(busy, MigrationRefusal::Busy { .. }), "a node is joining: {busy}");
}

#[test]
fn swap_yields_to_a_joining_node() {
    let mut job = swapping();
    assert_eq!(superseded(&with_meta([""; 4], Some(&job)), &job), None);
    let mut joined = with_meta([""; 4], Some(&job));
    let node = NodeRecord { node: 7, state: "member".to_owned(), weight: 100, ..NodeRecord::default() };
    joined.set(&SystemKey::Node(NodeId(7)).key(), Some(&node.encode_to_vec()), Timestamp(2)).unwrap();
    assert!(superseded(&joined, &job).is_some_and(|because| because.contains("n7")));
    job.set_phase(JobPhase::JobRemove);
    assert_eq!(superseded(&joined, &job), None, "it is cut over");
    assert_eq!(close_undo_window_if_needed(&with_meta([""; 4], Some(&job)), &job), None);
    assert_eq!(
        close_undo_window_if_needed(&joined, &job).unwrap().migration.unwrap().direction(),
        Direction::Keep
    );
    let undone = apply_action(&job, MigrationAction::Undo, 6).unwrap();
    assert_eq!((undone.remove, &undone.voters[..]), (0, &[1, 2, 3][..]), "no replica is removed");
}

#[test]
fn target_without_disk_space_is_rejected() {
    let mut liveness = Liveness::default();
    liveness.stored_bytes.insert(SHARD, 1_000);
    liveness.room_bytes.insert(NodeId(6), 999);
    let disk_full =
        MigrationRefusal::NoRoom { shard: SHARD, node: NodeId(6), needed_bytes: 1_000, free_bytes: 999 };
    assert_eq!(try_begin(&map(3, None), &liveness, request(3, 6)), Err(disk_full));
    liveness.room_bytes.insert(NodeId(6), 1_000);
    assert!(try_begin(&map(3, None), &liveness, request(3, 6)).is_ok());
}

#[test]
fn sharing_a_zone_requires_force() {
    let mut map = map(3, None);
    let zones = [(1, "a"), (2, "b"), (3, "c"), (6, "a"), (7, "c")];
    for (node, zone) in zones {
        let (state, zone) = ("member".to_owned(), zone.to_owned());
        let record = NodeRecord { node, state, zone, weight: 100, ..NodeRecord::default() };
        map.set(&SystemKey::Node(NodeId(node)).key(), Some(&record.encode_to_vec()), Timestamp(2)).unwrap();
    }
    let healthy = Liveness::default();
    let zone = "a".to_owned();
    let together = MigrationRefusal::Together { shard: SHARD, node: NodeId(6), other: NodeId(1), zone };
    assert_eq!(try_begin(&map, &healthy, request(3, 6)), Err(together));
    assert!(try_begin(&map, &healthy, MoveRequest { force: true, ..request(3, 6) }).is_ok());
    assert!(try_begin(&map, &healthy, request(1, 6)).is_ok(), "within its zone");
    assert!(try_begin(&map, &healthy, request(3, 7)).is_ok());
}

#[test]
fn sharing_a_region_requires_force() {
    let mut map = map(3, None);
    for (node, zone) in [(1, "us/a"), (2, "eu/a"), (3, "ap/a"), (6, "us/b")] {
        let (state, zone) = ("member".to_owned(), zone.to_owned());
        let record = NodeRecord { node, state, zone, weight: 100, ..NodeRecord::default() };
        map.set(&SystemKey::Node(NodeId(node)).key(), Some(&record.encode_to_vec()), Timestamp(2)).unwrap();
    }
    let healthy = Liveness::default();
    let refusal = try_begin(&map, &healthy, request(3, 6)).unwrap_err().to_string();
    assert!(refusal.starts_with("n6 is in region `us` with n1") && refusal.ends_with("regions"), "{refusal}");
    assert!(try_begin(&map, &healthy, MoveRequest { force: true, ..request(3, 6) }).is_ok());
    assert!(try_begin(&map, &healthy, request(1, 6)).is_ok(), "within its region");
}

#[test]
fn drain_migration_is_cancelled_only_with_the_drain() {
    let mut map = map(4, None);
    let mut job = moving();
    job.reason = Reason::Drain.to_string();
    let source = job.migration.as_mut().unwrap().source.as_mut().unwrap();
    source.node = 4;
    let drains = MigrationRefusal::Drains { id: MigrationId(9), node: NodeId(4) };
    assert_eq!(apply_action(&job, MigrationAction::Cancel, 0), Err(drains));
    assert!(apply_action(&job, MigrationAction::Pause, 0).is_ok());
    assert_eq!(superseded(&map, &job), None);
    let record = NodeRecord { node: 4, state: "member".to_owned(), weight: 100, ..NodeRecord::default() };
    map.set(&SystemKey::Node(NodeId(4)).key(), Some(&record.encode_to_vec()), Timestamp(2)).unwrap();
    assert_eq!(superseded(&map, &job).as_deref(), Some("n4 is no longer being drained"));
    assert_eq!(superseded(&map, &rolled_back(&job, "so")), None, "already rolling back");
    let over = JobRecord { phase: JobPhase::JobRemove.into(), ..job };
    assert_eq!(superseded(&map, &over), None, "too late");
    assert_eq!(superseded(&map, &moving()), None, "a user requested this migration");
}

#[test]
fn drain_migration_to_a_draining_node_is_rolled_back() {
    let mut map = map(3, None);
    let mut requested = moving();
    requested.migration.as_mut().unwrap().source.as_mut().unwrap().node = 4;
    let job = JobRecord { reason: Reason::Drain.to_string(), ..requested.clone() };
    assert_eq!(superseded(&map, &job), None);
    let record = NodeRecord { node: 6, state: "draining".to_owned(), weight: 100, ..NodeRecord::default() };
    map.set(&SystemKey::Node(NodeId(6)).key(), Some(&record.encode_to_vec()), Timestamp(2)).unwrap();
    assert_eq!(superseded(&map, &job).as_deref(), Some("n6 is being drained too"));
    let over = JobRecord { phase: JobPhase::JobRemove.into(), ..job };
    assert_eq!(superseded(&map, &over), None, "too late");
    assert_eq!(superseded(&map, &requested), None, "a user requested this migration");
}

#[test]
fn drain_closes_undo_windows() {
    let mut map = map(3, None);
    let job = JobRecord { phase: JobPhase::JobRemove.into(), ..moving() };
    assert_eq!(close_undo_window_if_needed(&map, &job), None);
    for (node, state) in [(1, "draining"), (1, "member"), (3, "draining"), (3, "member"), (6, "draining")] {
        let record = NodeRecord { node, state: state.to_owned(), weight: 100, ..NodeRecord::default() };
        map.set(&SystemKey::Node(NodeId(node)).key(), Some(&record.encode_to_vec()), Timestamp(2)).unwrap();
        let kept = close_undo_window_if_needed(&map, &job);
        // Node 1 has a replica of the shard, but an undo does not involve it.
        assert_eq!(kept.is_some(), state == "draining" && node != 1, "{node} {state}");
        assert!(kept.is_none_or(|kept| kept.migration.unwrap().direction() == Direction::Keep));
    }
    assert_eq!(close_undo_window_if_needed(&map, &moving()), None, "not before the cut-over");
    assert_eq!(
        close_undo_window_if_needed(&map, &apply_action(&job, MigrationAction::Undo, 0).unwrap()),
        None,
        "nor while it is undone"
    );
}

#[test]
fn rebalancing_closes_the_oldest_undo_windows() {
    let mut map = map(3, None);
    let job = |n: u64, reason: Reason| {
        let job = JobRecord { phase: JobPhase::JobRemove.into(), id: n, shard: 100 + n, ..moving() };
        let migration = Migration { cut_over_at_ms: n, ..job.migration.clone().unwrap() };
        JobRecord { reason: reason.to_string(), migration: Some(migration), ..job }
    };
    let max = REBALANCE_UNDO_WINDOWS_MAX as u64;
    for n in 1..=max {
        let job = job(n, Reason::Rebalance);
        map.set(&SystemKey::Job(ShardId(job.shard)).key(), Some(&job.encode_to_vec()), Timestamp(2)).unwrap();
    }
    assert_eq!(
        close_undo_window_if_needed(&map, &job(1, Reason::Rebalance)),
        None,
        "there are not too many yet"
    );
    let one_more = job(max + 1, Reason::Rebalance);
    let key = SystemKey::Job(ShardId(one_more.shard)).key();
    map.set(&key, Some(&one_more.encode_to_vec()), Timestamp(2)).unwrap();
    assert!(
        close_undo_window_if_needed(&map, &job(1, Reason::Rebalance)).is_some(),
        "the oldest undo window is closed"
    );
    assert_eq!(close_undo_window_if_needed(&map, &job(2, Reason::Rebalance)), None);
    assert_eq!(
        close_undo_window_if_needed(&map, &job(0, Reason::Move)),
        None,
        "a user-requested migration keeps its undo window"
    );
}

#[test]
fn default_source_prefers_a_draining_node() {
    assert!(try_begin(&map(1, None), &Liveness::default(), request(None, 6)).is_ok());
    let plan = try_begin(&map(4, None), &Liveness::default(), request(None, 6)).unwrap();
    assert_eq!(plan.source.node, NodeId(4), "it drains");
}

#[test]
fn shard_has_one_job_at_a_time() {
    let refused = try_begin(&map(3, Some(moving())), &Liveness::default(), request(2, 7));
    assert_eq!(refused, Err(MigrationRefusal::Moving(SHARD, MigrationId(9))));
    let repair = JobRecord { migration: None, reason: "repair".to_owned(), ..moving() };
    let refused = try_begin(&map(3, Some(repair)), &Liveness::default(), request(2, 7));
    assert_eq!(refused, Err(MigrationRefusal::Busy { shard: SHARD, reason: "repair".to_owned() }));
}

#[test]
fn concurrent_migrations_are_bounded() {
    let with = |count: usize| {
        let mut map = map(3, None);
        for shard in (100..).take(count) {
            let job = JobRecord { shard, ..moving() };
            map.set(&SystemKey::Job(ShardId(shard)).key(), Some(&job.encode_to_vec()), Timestamp(2)).unwrap();
        }
        try_begin(&map, &Liveness::default(), request(3, 6)).map(|_| ())
    };
    assert_eq!(with(MOVES_MAX - 1), Ok(()));
    assert_eq!(with(MOVES_MAX), Err(MigrationRefusal::TooMany));
}

#[test]
fn each_stage_accepts_only_valid_actions() {
    use MigrationAction::{Cancel, Keep, Pause, Resume, Undo};
    let id = MigrationId(9);
    let direction = |job: &JobRecord| job.migration.as_ref().unwrap().direction();
    let direction_after =
        |job: &JobRecord, action| apply_action(job, action, 1_000).map(|job| direction(&job));
    let at = |phase: JobPhase| JobRecord { phase: phase.into(), ..moving() };
    for phase in [JobPhase::JobLearn, JobPhase::JobVerify, JobPhase::JobPromote] {
        let job = at(phase);
        assert_eq!(direction_after(&job, Pause), Ok(Direction::Paused));
        assert_eq!(direction_after(&apply_action(&job, Pause, 0).unwrap(), Resume), Ok(Direction::Forward));
        assert_eq!(direction_after(&job, Cancel), Ok(Direction::Back));
        let back = apply_action(&job, Cancel, 0).unwrap();
        assert_eq!(direction_after(&back, Resume), Err(MigrationRefusal::GoingBack(id)));
        assert_eq!(direction_after(&back, Cancel), Ok(Direction::Back), "cancelling is idempotent");
        assert_eq!(direction_after(&job, Undo), Err(MigrationRefusal::NotCutOver(id)));
        assert_eq!(direction_after(&job, Keep), Err(MigrationRefusal::NotCutOver(id)));
    }
    let over = at(JobPhase::JobRemove);
    for action in [Pause, Resume, Cancel] {
        assert_eq!(direction_after(&over, action), Err(MigrationRefusal::CutOver(id)));
    }
    assert_eq!(direction_after(&over, Keep), Ok(Direction::Keep));
    assert_eq!(
        direction_after(&apply_action(&over, Keep, 0).unwrap(), Undo),
        Err(MigrationRefusal::WindowOver(id))
    );
    assert_eq!(apply_action(&over, Undo, 60_000), Err(MigrationRefusal::WindowOver(id)));
    let undo = apply_action(&over, Undo, 59_999).unwrap();
    assert_eq!((undo.add, undo.remove, undo.phase()), (None, 40, JobPhase::JobPromote));
    assert_eq!((&undo.voters[..], direction(&undo)), (&[11, 12, 13][..], Direction::Undo));
    assert_eq!(direction_after(&undo, Cancel), Err(MigrationRefusal::GoingBack(id)));
    let own = JobRecord { migration: None, ..moving() };
    assert_eq!(apply_action(&own, Pause, 0), Err(MigrationRefusal::NotUnderWay(id)));
    assert_eq!(rolled_back(&over, "why").migration.unwrap().because, "why");
}

#[test]
fn outcome_is_derived_from_the_replicas() {
    let migration = moving().migration.unwrap();
    let with = |direction: Direction| Migration { direction: direction.into(), ..migration.clone() };
    let others = [record(11, 1, ReplicaRole::RoleVoter), record(12, 2, ReplicaRole::RoleVoter)];
    let (source, target) = (migration.source.unwrap(), migration.target.unwrap());
    let ended = |direction, more: &[ReplicaRecord]| end(&with(direction), &[&others[..], more].concat());
    assert_eq!(ended(Direction::Forward, &[target]), MigrationEnd::EndDone);
    assert_eq!(ended(Direction::Back, &[target]), MigrationEnd::EndDone, "the cancellation came too late");
    assert_eq!(ended(Direction::Back, &[source]), MigrationEnd::EndRolledBack);
    assert_eq!(ended(Direction::Undo, &[source]), MigrationEnd::EndUndone);
    let fenced = record(source.replica, source.node, ReplicaRole::RoleLearner);
    assert_eq!(ended(Direction::Undo, &[target, fenced]), MigrationEnd::EndFailed);
    assert_eq!(ended(Direction::Undo, &[target]), MigrationEnd::EndFailed);
    assert_eq!(ended(Direction::Forward, &[]), MigrationEnd::EndFailed);
}

#[test]
fn stages_follow_the_phases() {
    use JobPhase::*;
    let stages = [
        Stage::of(JobLearn, false),
        Stage::of(JobLearn, true),
        Stage::of(JobVerify, true),
        Stage::of(JobPromote, true),
        Stage::of(JobRemove, true),
    ];
    assert_eq!(stages, Stage::ALL);
    assert_eq!(stages.map(|stage| stage.to_string()).join(" "), "prepare transfer verify update cleanup");
}
