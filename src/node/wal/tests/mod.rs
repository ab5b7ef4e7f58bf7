mod ballast;
mod damage;
mod encrypted;
mod rolling;
mod spares;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use nodenomad_machine::disk::real::RealDisk;
use nodenomad_machine::disk::sim::{DiskOp, SimDisk};
use nodenomad_net::rng::Rng;

const SEGMENT: u64 = 16 << 10;

fn options() -> WalOptions {
    WalOptions { segment_bytes: SEGMENT, cache_bytes: 4 << 10, spare_segments: 2, ..WalOptions::default() }
}

fn open(disk: &SimDisk) -> Result<Wal, WalError> {
    let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
    Wal::open(encrypted::mount(disk), Path::new("wal"), exec, options())
}

/// Runs `work` on a single-threaded runtime with paused time.
fn simulate<R>(work: impl Future<Output = R>) -> R {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, work)
}

fn record(term: u64, index: u64, len: usize) -> LogRecord {
    let bytes = (0..len).map(|n| (index as usize * 31 + term as usize * 7 + n) as u8).collect::<Vec<_>>();
    LogRecord { point: LogPoint { term, index }, bytes: bytes.into() }
}

fn vote(term: u64) -> Vote {
    Vote { term, replica: term % 3, committed: term.is_multiple_of(2) }
}

fn read_all(log: &GroupLog) -> Vec<LogRecord> {
    let state = log.state();
    let (first, last) =
        (state.purged.map_or(0, |purged| purged.index + 1), state.last.map_or(0, |last| last.index));
    let mut records: Vec<LogRecord> = Vec::new();
    let mut next = records.len() as u64 + first;
    while next <= last {
        let read = log.read(next..last + 1, 1000).unwrap();
        if read.is_empty() {
            break;
        }
        next = read.last().unwrap().point.index + 1;
        records.extend(read);
    }
    records
}

#[test]
fn bytes_after_an_index_are_counted() {
    simulate(async {
        let wal = open(&SimDisk::new()).unwrap();
        let log = wal.group(GroupId(1));
        let count = 10_000;
        append(&log, (1..=count).map(|index| record(1, index, 1 + index as usize % 3)).collect()).await;
        let bytes = |from: u64| (from..=count).map(|index| 1 + index % 3).sum::<u64>();
        for index in [0, 1, 4096, 5000, count - 1, count, count + 1] {
            assert_eq!(log.bytes_after(index), bytes(index + 1), "after {index}");
        }
        assert_eq!(log.bytes_after(0), log.live_bytes());
        log.purge(LogPoint { term: 1, index: 100 }).await.unwrap();
        assert_eq!((log.bytes_after(0), log.live_bytes()), (bytes(101), bytes(101)));
        log.truncate_after(Some(LogPoint { term: 1, index: 9000 })).await.unwrap();
        assert_eq!(log.bytes_after(100), bytes(101) - bytes(9001));
        append(&log, vec![record(2, 9001, 5)]).await;
        assert_eq!((log.bytes_after(9000), log.bytes_after(8999)), (5, 5 + 1));
    });
}

/// The expected contents of a group.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    vote: Option<Vote>,
    purged: Option<LogPoint>,
    records: Vec<LogRecord>,
}

impl Model {
    fn next(&self) -> u64 {
        let purged = self.purged.map_or(0, |purged| purged.index + 1);
        self.records.last().map_or(purged, |last| last.point.index + 1)
    }

    fn from_log(log: &GroupLog) -> Model {
        let state = log.state();
        Model { vote: state.vote, purged: state.purged, records: read_all(log) }
    }
}

#[derive(Clone, Debug)]
enum Op {
    Append { group: u64, count: u64, len: usize },
    Overwrite { group: u64, back: u64 },
    Vote { group: u64 },
    Purge { group: u64, keep: u64 },
    PurgeBeyond { group: u64 },
    Destroy { group: u64 },
    Trim,
    Reopen,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let group = 1..4u64;
    let op = prop_oneof![
        8 => (group.clone(), 1..8u64, 1..900usize).prop_map(|(group, count, len)| Op::Append { group, count, len }),
        2 => (group.clone(), 0..5u64).prop_map(|(group, back)| Op::Overwrite { group, back }),
        2 => group.clone().prop_map(|group| Op::Vote { group }),
        3 => (group.clone(), 0..6u64).prop_map(|(group, keep)| Op::Purge { group, keep }),
        1 => group.clone().prop_map(|group| Op::PurgeBeyond { group }),
        1 => group.prop_map(|group| Op::Destroy { group }),
        1 => Just(Op::Trim),
        2 => Just(Op::Reopen),
    ];
    prop::collection::vec(op, 1..120)
}

async fn append(log: &GroupLog, records: Vec<LogRecord>) {
    let (sender, receiver) = oneshot::channel();
    let done = Box::new(move |result: io::Result<()>| {
        sender.send(result.is_ok()).expect("the test is waiting for the result")
    });
    log.append(records, done).await.unwrap();
    assert!(receiver.await.unwrap());
}

async fn run(ops: Vec<Op>) {
    let disk = SimDisk::new();
    let mut wal = open(&disk).unwrap();
    let mut models: BTreeMap<u64, Model> = BTreeMap::new();
    let mut names: BTreeMap<u64, u64> = (1..4).map(|n| (n, n)).collect();
    let mut term = 1;
    for op in ops {
        match op {
            Op::Append { group, count, len } => {
                let id = names[&group];
                let model = models.entry(id).or_default();
                let first = model.next();
                let records: Vec<_> = (first..first + count).map(|index| record(term, index, len)).collect();
                model.records.extend(records.clone());
                append(&wal.group(GroupId(id)), records).await;
            }
            Op::Overwrite { group, back } => {
                term += 1;
                let id = names[&group];
                let model = models.entry(id).or_default();
                let kept = model.records.len().saturating_sub(back as usize);
                model.records.truncate(kept);
                let last = model.records.last().map(|record| record.point).or(model.purged);
                wal.group(GroupId(id)).truncate_after(last).await.unwrap();
                let new = record(term, model.next(), 20);
                model.records.push(new.clone());
                append(&wal.group(GroupId(id)), vec![new]).await;
            }
            Op::Vote { group } => {
                term += 1;
                models.entry(names[&group]).or_default().vote = Some(vote(term));
                wal.group(GroupId(names[&group])).save_vote(vote(term)).await.unwrap();
            }
            Op::Purge { group, keep } => {
                let model = models.entry(names[&group]).or_default();
                let Some(at) = model.records.len().checked_sub(keep as usize + 1) else { continue };
                model.purged = Some(model.records[at].point);
                model.records.drain(..=at);
                wal.group(GroupId(names[&group])).purge(model.purged.unwrap()).await.unwrap();
            }
            Op::PurgeBeyond { group } => {
                let model = models.entry(names[&group]).or_default();
                let point = LogPoint { term, index: model.next() + 10 };
                *model = Model { vote: model.vote, purged: Some(point), records: Vec::new() };
                wal.group(GroupId(names[&group])).purge(point).await.unwrap();
            }
            Op::Destroy { group } => {
                wal.group(GroupId(names[&group])).destroy().await.unwrap();
                models.remove(&names[&group]);
                // A group ID is never reused.
                names.insert(group, names[&group] + 10);
            }
            Op::Trim => wal.trim().await,
            Op::Reopen => {
                wal.close().await;
                wal = open(&disk).unwrap();
            }
        }
        for (id, model) in &models {
            assert_eq!(&Model::from_log(&wal.group(GroupId(*id))), model, "group {id}");
        }
    }
    wal.close().await;
    let wal = open(&disk).unwrap();
    for (id, model) in &models {
        assert_eq!(&Model::from_log(&wal.group(GroupId(*id))), model, "group {id} after the final reopen");
    }
    let mut expected: Vec<_> = models.keys().map(|id| GroupId(*id)).collect();
    expected.retain(|id| models[&id.0] != Model::default());
    let mut found = wal.groups();
    found.retain(|id| Model::from_log(&wal.group(*id)) != Model::default());
    assert_eq!(found, expected, "a destroyed group reappeared, or a live group is missing");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn log_matches_a_reference_model(ops in ops()) {
        simulate(run(ops));
    }
}

#[test]
fn acknowledged_writes_survive_a_power_cut() {
    // Killing a process proves nothing about durability. The test must actually lose the unsynced bytes.
    let mut interrupted = 0;
    for seed in 0..150 {
        let rng = Rng::from_seed(seed);
        let disk = SimDisk::new();
        let acknowledged: Arc<Mutex<BTreeMap<u64, (u64, u64)>>> = Arc::default();
        let submitted = simulate(async {
            let wal = open(&disk).unwrap();
            let mut tasks = Vec::new();
            for id in 1..4u64 {
                let (log, acknowledged) = (wal.group(GroupId(id)), acknowledged.clone());
                tasks.push(tokio::task::spawn_local(async move {
                    for index in 0..300u64 {
                        if index % 20 == 0 {
                            log.save_vote(vote(index + 1)).await?;
                            acknowledged.lock().entry(id).or_default().0 = index + 1;
                        }
                        let acknowledged = acknowledged.clone();
                        let done = Box::new(move |result: io::Result<()>| {
                            if result.is_ok() {
                                acknowledged.lock().entry(id).or_default().1 = index + 1;
                            }
                        });
                        log.append(vec![record(1, index, 100)], done).await?;
                        tokio::time::sleep(Duration::from_micros(30)).await;
                        if index % 50 == 49 {
                            log.purge(LogPoint { term: 1, index: index - 20 }).await?;
                        }
                    }
                    Ok::<(), WalError>(())
                }));
            }
            tokio::time::sleep(Duration::from_micros(rng.between(100, 12_000))).await;
            let submitted = wal.metrics().batch_jobs.count();
            let _after = disk.power_cut(&rng);
            submitted
        });
        let acknowledged = acknowledged.lock().clone();
        interrupted += u64::from(submitted < 100);
        simulate(async {
            let disk = disk.reopen();
            let wal = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            for (id, (term, next)) in acknowledged {
                let state = wal.group(GroupId(id)).state();
                assert!(
                    state.vote.map_or(0, |vote| vote.term) >= term,
                    "seed {seed}: an acknowledged vote was lost"
                );
                let last = state.last.map_or(0, |last| last.index + 1);
                assert!(last >= next, "seed {seed} group {id}: {next} acknowledged, {last} recovered");
                for found in read_all(&wal.group(GroupId(id))) {
                    assert_eq!(found, record(1, found.point.index, 100), "seed {seed}");
                }
            }
        });
    }
    assert!(interrupted > 10, "the power cut must often interrupt the writes");
}

/// Writes a log of one group with `count` entries, one per batch, after the checkpoint. Returns the offset of
/// each batch.
fn write_single_entry_batches(disk: &SimDisk, count: u64) -> Vec<u64> {
    simulate(async {
        let wal = open(disk).unwrap();
        let log = wal.group(GroupId(1));
        for index in 0..count {
            append(&log, vec![record(1, index, 300)]).await;
        }
    });
    (0..count).map(|index| frame::SECTOR * (index + 2)).collect()
}

fn segment_path() -> PathBuf {
    segment::path(Path::new("wal"), 1)
}

#[test]
fn recovery_discards_only_the_torn_tail() {
    // A torn tail is discarded, and every synced record before it is kept.
    let whole = 6u64;
    for keep in 0..frame::SECTOR {
        let disk = SimDisk::new();
        let begins = write_single_entry_batches(&disk, whole);
        let file = disk.open(&segment_path(), false).unwrap();
        let begin = begins[whole as usize - 1];
        file.write_at(begin + keep, &vec![0xEE; (frame::SECTOR - keep) as usize]).unwrap();
        simulate(async {
            let wal = open(&disk).unwrap();
            // The batch holds a header, one entry frame and two group IDs. The rest is padding.
            let expected = if keep >= 40 + 13 + 16 + 300 + 16 { whole } else { whole - 1 };
            let last = wal.group(GroupId(1)).state().last;
            assert_eq!(last.map(|last| last.index + 1), Some(expected), "cut at {keep}");
            assert_eq!(wal.damage(), []);
        });
    }
}

/// A stalled disk must not also exhaust the node's memory.
#[test]
fn stalled_log_bounds_its_backlog_and_resumes() {
    const ENTRY: usize = 4 << 20;
    const COUNT: u64 = 24;
    simulate(async {
        let gate = nodenomad_net::exec::Gate::new();
        let exec = Exec::Inline { delay: Duration::ZERO, gate: Some(gate) };
        let options = WalOptions { segment_bytes: 13 << 20, ..options() };
        let wal = Wal::open(Arc::new(SimDisk::new()), Path::new("wal"), exec, options).unwrap();
        gate.close();
        let (accepted, done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let bytes = Bytes::from(vec![7; ENTRY]);
        let submit = |group| {
            let (log, accepted, done) = (wal.group(GroupId(group)), accepted.clone(), done.clone());
            let records = vec![LogRecord { point: LogPoint { term: 1, index: 0 }, bytes: bytes.clone() }];
            tokio::task::spawn_local(async move {
                let count = Box::new(move |result: io::Result<()>| {
                    result.unwrap();
                    done.fetch_add(1, Ordering::Relaxed);
                });
                log.append(records, count).await.unwrap();
                accepted.fetch_add(1, Ordering::Relaxed);
            })
        };
        let submitted: Vec<_> = (0..COUNT).map(submit).collect();
        tokio::time::sleep(Duration::from_secs(60)).await;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        assert_eq!((count(&accepted), count(&done)), ((BACKLOG_MAX_BYTES / ENTRY) as u64 - 1, 0));
        assert_eq!(wal.stalled_for().as_secs(), 60);
        gate.open();
        for task in submitted {
            task.await.unwrap();
        }
        wal.close().await;
        assert_eq!((count(&done), wal.stalled_for()), (COUNT, Duration::ZERO));
        assert_eq!(wal.group(GroupId(COUNT - 1)).read(0..1, ENTRY).unwrap()[0].bytes, bytes);
    });
}

#[test]
fn idle_group_does_not_pin_old_segments() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open(&disk).unwrap();
        let (quiet, busy) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
        append(&quiet, (0..5).map(|index| record(1, index, 200)).collect()).await;
        quiet.save_vote(vote(9)).await.unwrap();
        for index in 0..2000 {
            append(&busy, vec![record(1, index, 800)]).await;
            if index >= 5 {
                busy.purge(LogPoint { term: 1, index: index - 5 }).await.unwrap();
            }
        }
        assert!(wal.stats().segments <= 10, "{} segments", wal.stats().segments);
        let before = Model::from_log(&quiet);
        assert_eq!(before.records.len(), 5);
        wal.close().await;
        let wal = open(&disk).unwrap();
        assert_eq!(Model::from_log(&wal.group(GroupId(1))), before);
        assert_eq!(wal.group(GroupId(2)).state().last, Some(LogPoint { term: 1, index: 1999 }));
    });
}

#[test]
fn a_few_idle_entries_do_not_lengthen_the_log() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open(&disk).unwrap();
        let (quiet, busy) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
        append(&quiet, vec![record(1, 0, 100)]).await;
        for index in 0..500 {
            append(&busy, vec![record(1, index, 800)]).await;
            if index >= 5 {
                busy.purge(LogPoint { term: 1, index: index - 5 }).await.unwrap();
            }
            assert!(wal.stats().bytes <= 3 * SEGMENT, "{:?} at entry {index}", wal.stats());
        }
        wal.close().await;
        assert_eq!(read_all(&open(&disk).unwrap().group(GroupId(1))), [record(1, 0, 100)]);
    });
}

#[test]
fn one_rollover_of_a_short_log_copies_only_a_few_entries() {
    simulate(async {
        let wal = open(&SimDisk::new()).unwrap();
        let (quiet, busy) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
        // No segment gets two idle entries, and a rollover may copy 256 bytes.
        for index in 0..60 {
            if index % 20 == 0 {
                append(&quiet, vec![record(1, index / 20, 150)]).await;
            }
            append(&busy, vec![record(1, index, 800)]).await;
        }
        busy.purge(LogPoint { term: 1, index: 59 }).await.unwrap();
        let mut copies = Vec::new();
        for index in 60..100 {
            let before = wal.metrics().rewritten_bytes.get();
            append(&busy, vec![record(1, index, 800)]).await;
            copies.push(wal.metrics().rewritten_bytes.get() - before);
        }
        assert_eq!(copies.iter().max(), Some(&150), "{copies:?}");
        assert_eq!(read_all(&quiet), Vec::from_iter((0..3).map(|index| record(1, index, 150))));
    });
}

#[test]
fn after_a_failed_sync_nothing_is_acknowledged() {
    // After a failed sync, pages may read back as if they had been written. The log must not trust them, and
    // must stop.
    simulate(async {
        let disk = SimDisk::new();
        let failures = Arc::new(AtomicU64::new(0));
        let hook = failures.clone();
        let options = WalOptions {
            on_failure: Some(Arc::new(move |_| _ = hook.fetch_add(1, Ordering::Relaxed))),
            ..options()
        };
        let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
        let wal = Wal::open(Arc::new(disk.clone()), Path::new("wal"), exec, options).unwrap();
        let log = wal.group(GroupId(1));
        append(&log, vec![record(1, 0, 10)]).await;
        disk.fail(DiskOp::Sync, 1);
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |result: io::Result<()>| {
            sender.send(result.is_ok()).expect("the test is waiting for the result")
        });
        log.append(vec![record(1, 1, 10)], done).await.unwrap();
        assert!(!receiver.await.unwrap());
        assert!(matches!(log.save_vote(vote(1)).await, Err(WalError::Failed)));
        assert!(matches!(log.synced().await, Err(WalError::Failed)));
        assert_eq!(failures.load(Ordering::Relaxed), 1);
    });
}

#[test]
fn log_works_with_real_files_and_threads() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path().to_owned()).unwrap());
        disk.create_dir(Path::new("wal")).unwrap();
        let wal = Wal::open(disk.clone(), Path::new("wal"), Exec::Threads, options()).unwrap();
        let tasks: Vec<_> = (1..9u64)
            .map(|id| {
                let log = wal.group(GroupId(id));
                tokio::spawn(async move {
                    for index in 0..100 {
                        append(&log, vec![record(1, index, 200)]).await;
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        assert!(wal.metrics().batch_jobs.count() < 800, "writers share syncs");
        wal.close().await;
        let wal = Wal::open(disk, Path::new("wal"), Exec::Threads, options()).unwrap();
        for id in 1..9 {
            assert_eq!(read_all(&wal.group(GroupId(id))).len(), 100);
        }
    });
}

#[test]
fn recovered_data_survives_the_next_power_cut() {
    // The process dies before its last sync, or because that sync failed. The next process finds the batch in
    // the page cache and reports it to other nodes, and then the power is cut.
    for seed in 0..32 {
        simulate(async move {
            let mut disk = SimDisk::new();
            let wal = open(&disk).unwrap();
            append(&wal.group(GroupId(1)), vec![record(1, 0, 100)]).await;
            disk.fail(DiskOp::Sync, 1);
            assert!(wal.group(GroupId(1)).save_vote(vote(3)).await.is_err());
            drop(wal);
            let wal = open(&disk).unwrap();
            let found = Model::from_log(&wal.group(GroupId(1)));
            assert_eq!(found.vote, Some(vote(3)), "the vote is still in the page cache");
            drop(wal);
            disk = disk.power_cut(&Rng::from_seed(seed));
            let wal = open(&disk).unwrap();
            assert_eq!(Model::from_log(&wal.group(GroupId(1))), found);
        });
    }
}

#[test]
fn interrupted_truncation_is_not_damage() {
    // Entries that are truncated in memory release their segment before the truncation record is written.
    simulate(async {
        let mut disk = SimDisk::new();
        let wal = open(&disk).unwrap();
        let (one, two) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
        for index in 0..60 {
            append(&one, vec![record(1, index, 900)]).await;
        }
        one.purge(LogPoint { term: 1, index: 4 }).await.unwrap();
        wal.barrier().await.unwrap();
        // This append makes the log roll over. The truncation is submitted while the append is still queued.
        let writing = append(&two, (0..30).map(|index| record(1, index, 900)).collect());
        let truncating = async {
            tokio::time::sleep(Duration::from_micros(50)).await;
            one.truncate_after(Some(LogPoint { term: 1, index: 4 })).await.unwrap();
        };
        tokio::join!(writing, truncating);
        disk = disk.power_cut(&Rng::from_seed(1));
        let wal = open(&disk).unwrap();
        assert_eq!(read_all(&wal.group(GroupId(2))).len(), 30);
        let left = read_all(&wal.group(GroupId(1)));
        assert!(left.is_empty() || left.len() == 55, "{}", left.len());
    });
}

/// Every startup begins a new segment. That must keep working on a disk with space for only one more.
#[test]
fn log_restarts_repeatedly_with_little_disk_space() {
    simulate(async {
        let disk = SimDisk::new();
        let segment_bytes = 4 << 20;
        let open = || {
            let options = WalOptions { segment_bytes, ..options() };
            let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
            Wal::open(Arc::new(disk.clone()), Path::new("wal"), exec, options).unwrap()
        };
        let log = open().group(GroupId(1));
        for index in 0..40 {
            append(&log, vec![record(1, index, segment_bytes as usize / 8)]).await;
        }
        disk.set_capacity(1 << 50);
        let used_bytes = (1 << 50) - disk.free_bytes().unwrap();
        disk.set_capacity(used_bytes + segment_bytes);
        for index in 40..50 {
            append(&open().group(GroupId(1)), vec![record(1, index, 10)]).await;
        }
        assert_eq!(read_all(&open().group(GroupId(1))).len(), 50);
    });
}
