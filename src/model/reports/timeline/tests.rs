use prost::Message;

use super::*;
use crate::metadata::class::{Class, Classes, PrefixClass, Preset};
use crate::metadata::system::SystemKey;
use crate::wire::{MergeJob, ReplicaRecord, ReplicaRole, ShardRecord};

struct Ended(Option<MigrationRecord>);

impl MetadataRecords for Ended {
    fn ended_migration(&self, _: MigrationId) -> Option<MigrationRecord> {
        self.0.clone()
    }

    fn node_action(&self, _: &Node) -> Option<Attribution> {
        None
    }
}

fn map(shards: &[u64], job: Option<&JobRecord>) -> ShardMap {
    let shards = shards.iter().map(|&shard| {
        let record = ShardRecord { shard, start: Key::FIRST_USER.to_bytes(), ..ShardRecord::default() };
        (SystemKey::Shard(ShardId(shard)), record.encode_to_vec())
    });
    let rows = shards.chain(job.map(|job| (SystemKey::Job(ShardId(job.shard)), job.encode_to_vec())));
    ShardMap::from_rows(rows.map(|(key, value)| (key.key(), value, Timestamp(1)))).unwrap()
}

fn lines(maps: &[ShardMap], ended: Option<MigrationRecord>) -> Vec<String> {
    let records = Ended(ended);
    let events = maps.windows(2).flat_map(|pair| events_between(&pair[0], &pair[1], &records));
    events.map(|event| format!("{} {} [{}]", event.at_ms, event.text, event.user)).collect()
}

fn job() -> JobRecord {
    JobRecord { id: 4, shard: 1, started_at_ms: 10, requested_by: "ann".to_owned(), ..JobRecord::default() }
}

fn migration(direction: Direction, cut_over_at_ms: u64, acted_at_ms: u64) -> JobRecord {
    let [source, target] = [1, 2].map(|node| Some(ReplicaRecord { node, ..ReplicaRecord::default() }));
    let migration =
        Migration { source, target, direction: direction.into(), cut_over_at_ms, ..Migration::default() };
    let last_action = Some(Box::new(Attribution { user: "bob".to_owned(), at_ms: acted_at_ms }));
    JobRecord { migration: Some(migration), last_action, ..job() }
}

fn ended(job: &JobRecord, end: MigrationEnd) -> Option<MigrationRecord> {
    Some(MigrationRecord {
        migration: job.migration.clone(),
        end: end.into(),
        ended_at_ms: 60,
        ..Default::default()
    })
}

#[test]
fn each_step_of_a_migration_is_one_event() {
    let states = [
        migration(Direction::Forward, 0, 0),
        migration(Direction::Paused, 0, 20),
        migration(Direction::Paused, 0, 20),
        migration(Direction::Forward, 0, 30),
        migration(Direction::Forward, 40, 30),
        migration(Direction::Undo, 40, 50),
    ];
    let jobs = [None].into_iter().chain(states.iter().map(Some)).chain([None]);
    let maps: Vec<ShardMap> = jobs.map(|job| map(&[1], job)).collect();
    let expected = [
        "10 m4 started to move s1 from n1 to n2 [ann]",
        "20 m4 was paused [bob]",
        "30 m4 was resumed [bob]",
        "40 m4 moved s1 from n1 to n2 []",
        "50 m4 was undone, to move s1 back to n1 [bob]",
        "60 m4 moved s1 back to n1 []",
    ];
    assert_eq!(lines(&maps, ended(&states[5], MigrationEnd::EndUndone)), expected);
    let skipping = [maps[0].clone(), maps[6].clone()];
    assert_eq!(
        lines(&skipping, None),
        [expected[0], expected[3], expected[4]],
        "a node that catches up agrees"
    );
}

#[test]
fn only_a_cancellation_names_a_user_for_the_rollback() {
    let mut job = migration(Direction::Back, 0, 20);
    let maps = [map(&[1], Some(&job)), map(&[1], None)];
    assert_eq!(lines(&maps, ended(&job, MigrationEnd::EndRolledBack)), ["60 m4 was rolled back [bob]"]);
    job.migration.as_mut().unwrap().because = "n2 is considered lost".to_owned();
    assert_eq!(lines(&maps, ended(&job, MigrationEnd::EndRolledBack)), ["60 m4 was rolled back []"]);
}

#[test]
fn splits_and_merges_are_events_only_if_they_take_effect() {
    let split = JobRecord { split: Some(SplitJob { child: 2, ..SplitJob::default() }.into()), ..job() };
    let merge = JobRecord {
        id: 5,
        merge: Some(MergeJob { left: 1, right: 2, ..MergeJob::default() }.into()),
        ..job()
    };
    let maps = [
        map(&[1], Some(&split)),
        map(&[1], None),
        map(&[1], Some(&split)),
        map(&[1, 2], Some(&split)),
        map(&[1, 2], Some(&merge)),
        map(&[1, 2], None),
        map(&[1, 2], Some(&merge)),
        map(&[1], None),
    ];
    assert_eq!(lines(&maps, None), ["10 s2 was split off from s1 [ann]", "10 s2 was merged into s1 [ann]"]);
}

#[test]
fn a_start_with_another_release_is_also_an_upgrade() {
    let start = |release, has_run, last| start_events(1, NodeId(2), release, has_run, last);
    let texts = |events: Vec<TimelineEvent>| events.into_iter().map(|it| it.text).collect::<Vec<_>>();
    let first = start("0.6.0", false, None);
    assert_eq!(texts(first.clone()), ["n2 started with release 0.6.0"]);
    assert_eq!(texts(start("0.6.0", true, first.first())), ["n2 restarted with release 0.6.0"]);
    assert_eq!(texts(start("0.6.1", true, first.first()))[1], "n2 changed from 0.6.0 to 0.6.1");
    assert_eq!(texts(start("0.6.0", true, None))[1], "n2 changed from an earlier release to 0.6.0");
}

#[test]
fn a_repair_is_an_event_once_its_replica_votes() {
    let added = ReplicaRecord { node: 3, replica: 9, role: ReplicaRole::RoleVoter.into() };
    let job = |reason: &str| JobRecord { add: Some(added), reason: reason.to_owned(), ..job() };
    let start = Key::FIRST_USER.to_bytes();
    let record = ShardRecord { shard: 1, start, replicas: vec![added], ..ShardRecord::default() };
    let repaired =
        ShardMap::from_rows([(SystemKey::Shard(ShardId(1)).key(), record.encode_to_vec(), Timestamp(1))])
            .unwrap();
    let events = |reason, after| untimed_events_between(&map(&[1], Some(&job(reason))), after);
    assert_eq!(events("damaged", &repaired)[0].text, "s1 was repaired with a new replica on n3");
    let rolled_back = map(&[1], None);
    assert_eq!((events("grow", &repaired), events("damaged", &rolled_back)), (vec![], vec![]));
}

#[test]
fn a_split_names_its_cause() {
    let mut classes = Classes::default();
    classes.insert(PrefixClass::new(b"/cache/", Class::preset(Preset::Ephemeral)).unwrap());
    for (at, by_itself, reason) in [
        ("/cache/", true, CLASS_SPLIT_REASON),
        ("/cache0", true, CLASS_SPLIT_REASON),
        ("/cache/m", true, "the shard was too large or too busy"),
        ("/cache/", false, REQUESTED),
    ] {
        let key = Key::from_name(at.as_bytes()).unwrap();
        let split = SplitJob { child: 2, at: key.to_bytes(), by_itself, ..SplitJob::default() };
        let job = JobRecord { split: Some(split.into()), ..job() };
        let after = map(&[1, 2], Some(&job)).with_classes(classes.clone());
        let events = events_between(&map(&[1], Some(&job)), &after, &Ended(None));
        assert_eq!(events[0].reason, reason, "{at}");
    }
}

#[test]
fn lasting_problem_becomes_one_alert_with_a_start_and_an_end() {
    let problem = |text: &str| Problem { text: text.to_owned(), is_failure: false, shard: None, node: None };
    let mut tracker = AlertTracker::default();
    assert_eq!(tracker.observe(1000, vec![problem("long"), problem("short")]), []);
    let [mut open] = tracker.observe(5000, vec![problem("long")]).try_into().unwrap();
    let [ended] = tracker.observe(7000, vec![]).try_into().unwrap();
    let interval = |event: &TimelineEvent| (event.at_ms, event.until_ms(), event.alert.unwrap().is_open);
    assert_eq!([interval(&open), interval(&ended)], [(1000, 5000, true), (1000, 5000, false)]);
    assert_eq!(tracker.observe(9000, vec![]), []);
    open.expire(5001 + ALERT_EXPIRES_MS);
    assert_eq!(open, ended, "the node restarted while the alert was open");

    let many = || (0..2 * ALERTS_MAX).map(|n| problem(&n.to_string())).collect();
    tracker.observe(10_000, many());
    assert_eq!(tracker.observe(20_000, many()).len(), ALERTS_MAX);
}

#[test]
fn merged_timelines_keep_the_newest_events_once() {
    let mut newest = NewestEvents::new(2);
    for (at_ms, user) in [(2, ""), (3, "ann"), (1, ""), (2, "bob"), (3, "")] {
        newest.add(TimelineEvent { user: user.to_owned(), ..event(at_ms, "node.state", "text".to_owned()) });
    }
    let events = newest.into_vec();
    assert_eq!(
        events.iter().map(|event| (event.at_ms, &*event.user)).collect::<Vec<_>>(),
        [(3, "ann"), (2, "bob")]
    );
    assert_eq!(
        ["node", "node.state", "no", "shard"].map(|kind| events[0].has_kind(kind)),
        [true, true, false, false]
    );
}
