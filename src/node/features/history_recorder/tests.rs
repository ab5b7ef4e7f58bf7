use std::collections::BTreeMap;
use std::path::Path;

use nodenomad_machine::disk::EntryMetadata;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::load_history::{NODE_RESOLUTIONS, POINTS_MAX, SPAN_MAX_MS};
use nodenomad_model::reports::timeline::{AlertTracker, Problem, leader_event};
use nodenomad_model::wire::{LoadStep, TimelineEvent};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{EventQuery, PastClient, PastClientQuery};

use super::files::{self, EVENTS_MAX, FREE_MIN_BYTES, HistoryWriter, Update};
use super::*;
use crate::features::audit::files::AuditFiles;

const DAY_MS: u64 = 86_400_000;
const START_MS: u64 = 20_000 * DAY_MS;

fn writer(disk: &SimDisk) -> HistoryWriter {
    HistoryWriter::new(Arc::new(disk.clone()))
}

fn load(shard: Option<ShardId>, at_ms: u64, reads: u64) -> Update {
    Update::Load(vec![(shard, at_ms, LoadStep { covered_ms: 1, reads, ..LoadStep::default() })])
}

fn reads(disk: &SimDisk, shard: Option<ShardId>, window: Window) -> Vec<u64> {
    let (resolution, steps) = window.steps(files::resolutions(shard)).unwrap();
    files::read_load(disk, shard, window, resolution, steps)
        .unwrap()
        .iter()
        .map(|point| point.reads)
        .collect()
}

fn event(at_ms: u64) -> TimelineEvent {
    TimelineEvent {
        at_ms,
        kind: "node.state".to_owned(),
        text: "text".to_owned(),
        ..TimelineEvent::default()
    }
}

fn events(disk: &SimDisk, query: EventQuery) -> Vec<TimelineEvent> {
    files::read_events(disk, &EventQuery { limit: 1000, ..query }, 0).unwrap()
}

#[test]
fn load_matches_a_model_past_the_end_of_every_ring() {
    for (seed, shard) in [(1, None), (2, Some(ShardId(7)))] {
        let (disk, rng, resolutions) = (SimDisk::new(), Rng::from_seed(seed), files::resolutions(shard));
        // By step length and slot: the step that was last written there, and its sum.
        let mut model: BTreeMap<(u64, u64), (u64, u64)> = BTreeMap::new();
        let (mut now_ms, mut points_with_data) = (START_MS, 0);
        for round in 1..=3000 {
            // Jumps by the length of a ring land in slots that are in use.
            let ring_ms = resolutions[rng.between(0, resolutions.len() as u64) as usize].kept_ms;
            now_ms = match rng.between(0, 100) {
                0 => now_ms - rng.between(0, DAY_MS),
                1 => now_ms - ring_ms,
                2..=4 => now_ms + ring_ms,
                _ => now_ms + rng.between(0, 3 * resolutions[0].step_ms),
            };
            let count = rng.between(1, 1000);
            writer(&disk).apply(load(shard, now_ms, count)).unwrap();
            for ring in resolutions {
                let step = now_ms / ring.step_ms;
                let slot = model.entry((ring.step_ms, step % ring.steps())).or_default();
                *slot = (step, count + if slot.0 == step { slot.1 } else { 0 });
            }
            if round % 50 == 0 {
                let span_ms = SPAN_MAX_MS >> rng.between(0, 18);
                let window = Window::covering(resolutions, now_ms, now_ms, span_ms, POINTS_MAX);
                let step_ms = window.steps(resolutions).unwrap().0.step_ms;
                let mut expected = vec![0; window.points as usize];
                for (_, (step, sum)) in model.range((step_ms, 0)..(step_ms + 1, 0)) {
                    window.point_at(step * step_ms).into_iter().for_each(|point| expected[point] += sum);
                }
                assert_eq!(reads(&disk, shard, window), expected, "seed {seed}, {window:?}");
                points_with_data += expected.iter().filter(|sum| **sum > 0).count();
            }
        }
        assert!(now_ms > START_MS + SPAN_MAX_MS && points_with_data > 100);
    }
}

#[test]
fn busiest_plausible_step_fits_into_its_slot() {
    let (counts, large) = (vec![1 << 27; 19], 1 << 48);
    let of_shard = LoadStep {
        covered_ms: 3_600_000,
        reads: 1 << 40,
        writes: 1 << 40,
        used_bytes: large,
        ..LoadStep::default()
    };
    let of_node = LoadStep {
        errors: 1 << 32,
        read_counts: counts.clone(),
        write_counts: counts,
        cpu_ms: 1 << 32,
        memory_bytes: large,
        free_bytes: large,
        replicas: 100_000,
        leaders: 100_000,
        ..of_shard.clone()
    };
    let mut writer = writer(&SimDisk::new());
    writer.apply(Update::Load(vec![(None, 0, of_node), (Some(ShardId(1)), 0, of_shard)])).unwrap();
    let wordy = TimelineEvent {
        reason: "é".repeat(999),
        user: "u".repeat(999),
        text: "t".repeat(99),
        ..event(START_MS)
    };
    let leader = leader_event(START_MS, ShardId(1 << 32), NodeId(1 << 20), Some(NodeId(1 << 20)));
    writer.apply(Update::Events(vec![wordy, leader])).unwrap();
}

#[test]
fn damage_loses_only_the_damaged_slot() {
    let window = Window { start_ms: 0, step_ms: NODE_RESOLUTIONS[0].step_ms, points: 3 };
    for byte in 0..18 {
        let disk = SimDisk::new();
        (0..3).for_each(|step| writer(&disk).apply(load(None, step * window.step_ms, 5)).unwrap());
        let path = Path::new("history/load-10s");
        disk.flip_bit(path, 256 + byte, 0);
        assert_eq!(reads(&disk, None, window), [5, 0, 5], "byte {byte}");
        disk.open(path, false).unwrap().set_len(2 * 256 + byte).unwrap();
        writer(&disk).apply(load(None, window.step_ms, 7)).unwrap();
        assert_eq!(reads(&disk, None, window), [5, 7, 0], "a torn last slot");
    }
}

#[test]
fn timeline_keeps_the_newest_events_across_restarts() {
    let (disk, total) = (SimDisk::new(), EVENTS_MAX + 30);
    writer(&disk).apply(Update::Events(vec![leader_event(5, ShardId(1), NodeId(2), None)])).unwrap();
    for times in [0..total - 10, total - 10..total] {
        writer(&disk).apply(Update::Events(times.map(event).collect())).unwrap();
    }
    let times = |query| events(&disk, query).iter().map(|event| event.at_ms).collect::<Vec<_>>();
    assert_eq!(times(EventQuery { from_ms: total - 2, ..EventQuery::default() }), [total - 1, total - 2]);
    assert_eq!(times(EventQuery { before_ms: Some(32), ..EventQuery::default() }), [31, 30, 5]);
    assert_eq!(times(EventQuery { shard: Some(1), ..EventQuery::default() }), [5]);
    assert_eq!(disk.open(Path::new("history/events"), false).unwrap().len().unwrap(), EVENTS_MAX * 512);
}

#[test]
fn alert_is_updated_in_its_slot() {
    let (disk, mut tracker) = (SimDisk::new(), AlertTracker::default());
    let mut writer = writer(&disk);
    let problem =
        Problem { text: "n2 is not responding".to_owned(), is_failure: false, shard: None, node: None };
    for tick in 0..=10 {
        let problems = if tick < 10 { vec![problem.clone()] } else { Vec::new() };
        writer.apply(Update::Alerts(tracker.observe(tick * 2000, problems))).unwrap();
    }
    let [alert] = events(&disk, EventQuery { from_ms: 9000, ..EventQuery::default() }).try_into().unwrap();
    assert_eq!((alert.at_ms, alert.until_ms(), alert.alert.unwrap().is_open), (0, 18_000, false));
    assert_eq!(disk.open(Path::new("history/events"), false).unwrap().len().unwrap(), 512);
}

#[test]
fn files_of_shards_that_are_no_longer_led_expire() {
    let (disk, dir) = (SimDisk::new(), Path::new("history/shards"));
    writer(&disk).apply(load(Some(ShardId(3)), START_MS, 1)).unwrap();
    let EntryMetadata::File { modified_at_ms, .. } = disk.metadata(&dir.join("s3-600s")).unwrap() else {
        panic!("not a file")
    };
    for (days, files) in [(29, 2), (31, 0)] {
        writer(&disk).apply(Update::Expire { wall_ms: modified_at_ms + days * DAY_MS }).unwrap();
        assert_eq!(disk.list(dir).unwrap().len(), files);
    }
}

#[test]
fn nothing_is_written_to_a_nearly_full_disk() {
    let disk = SimDisk::new();
    let mut writer = writer(&disk);
    disk.set_capacity(FREE_MIN_BYTES - 1);
    assert_eq!(writer.apply(Update::Events(vec![event(1)])).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(disk.used_bytes(), 0);
    disk.set_capacity(2 * FREE_MIN_BYTES);
    writer.apply(Update::Events(vec![event(2)])).unwrap();
    assert_eq!(events(&disk, EventQuery::default()), [event(2)]);
}

#[test]
fn only_a_later_start_is_a_restart() {
    let disk = SimDisk::new();
    (1..=2).for_each(|at_ms| writer(&disk).apply(Update::Started(at_ms, NodeId(1))).unwrap());
    let events = events(&disk, EventQuery::default());
    let verbs: Vec<_> = events.iter().map(|event| event.text.split(' ').nth(1).unwrap()).collect();
    assert_eq!(verbs, ["restarted", "started"]);
}

#[test]
fn a_prefix_that_an_older_release_has_stored_is_not_returned() {
    let (disk, reason) = (SimDisk::new(), "the class cache of `/secret/` needs its own shards".to_owned());
    writer(&disk).apply(Update::Events(vec![TimelineEvent { reason, ..event(1) }])).unwrap();
    assert_eq!(events(&disk, EventQuery::default())[0].reason, "a data class needs its own shards");
}

#[test]
fn clients_are_summed_over_the_minutes_of_a_period() {
    let disk = SimDisk::new();
    let client = |user: &str, work| PastClient { user: user.to_owned(), work, ..PastClient::default() };
    let too_long = client(&"x".repeat(500), 1);
    for (minute, clients) in
        [vec![client("a", 5), client("b", 4)], vec![client("b", 3), too_long], vec![client("a", 9)]]
            .into_iter()
            .enumerate()
    {
        writer(&disk).apply(Update::Clients(START_MS + minute as u64 * 60_000, clients)).unwrap();
    }
    let period = PastClientQuery { from_ms: START_MS + 59_999, to_ms: START_MS + 60_000 };
    assert_eq!(files::read_clients(&disk, period).unwrap(), [client("b", 7), client("a", 5)]);
}

#[test]
fn changes_in_the_audit_log_are_found_behind_a_flood_of_logins() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let line = |what: &str, result: &str| {
        let line = serde_json::json!({"time": "2027-01-01T00:00:00Z", "who": "client ann", "what": what, "result": result});
        format!("{line}\n")
    };
    let mut text =
        line("set slow_ms", "done") + &line("drain n9", "forwarded") + &line("remove n9", "forbidden");
    // The lines span several chunks of the scan.
    for n in 0..900 {
        text += &(line(&format!("drain n{n}"), "done") + &line("log in as ann", "done").repeat(3));
    }
    AuditFiles::new(disk.clone()).append(text.as_bytes()).unwrap();
    let read = |query: EventQuery| {
        let mut newest = NewestEvents::new(PAGE_EVENTS_MAX);
        audit_events::read(disk.clone(), &query, &mut newest).unwrap();
        newest.into_vec().into_iter().map(|event| event.text).collect::<Vec<_>>()
    };
    assert_eq!(read(EventQuery { user: "ann".to_owned(), ..EventQuery::default() }).len(), 900);
    let of_node = EventQuery { node: Some(9), kinds: vec!["audit".to_owned()], ..EventQuery::default() };
    assert_eq!(read(of_node), ["remove n9 (forbidden)", "drain n9"]);
}
