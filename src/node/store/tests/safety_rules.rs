//! One scenario for each rule that keeps sorted runs safe, and the planted bug that each scenario must detect.
//! [`super::interruptions`] tests the order of writes and syncs. The encrypted disk tests key rotation.

use std::panic::catch_unwind;
use std::sync::Barrier;

use super::engines::{
    SteppedCompaction, assert_no_unused_files, compact_fully, numbered, put_rows, run_files, runs_of,
    send_runs, send_snapshot, simulate_armed, single_stack_layout, top_runs, values, with_layout,
    without_faults,
};
use super::merges::half;
use super::*;
use nodenomad_machine::disk::Disk;
use nodenomad_net::fault::ExtraBug;
use nodenomad_net::scheduler::WorkClass;
use nodenomad_net::wire::ScrubPosition;

const ROWS: usize = 20;

/// Defines a test for each scenario, and `scenario_for`, which finds a scenario by the bug that it detects.
macro_rules! scenarios {
    ($($test:ident: $scenario:path $(, detects $bug:ident)?;)*) => {
        $(
            #[test]
            fn $test() {
                run($scenario(), None);
            }
        )*

        fn scenario_for(bug: ExtraBug) -> Option<fn(ExtraBug)> {
            $($(
                if bug == ExtraBug::$bug {
                    return Some(|bug| run($scenario(), Some(bug)));
                }
            )?)*
            None
        }
    };
}

scenarios! {
    runs_are_durable_before_their_manifest: interruptions::cut_power_after_a_flush, detects RunNamesNotSynced;
    pinned_runs_outlive_their_compaction: compact_during_a_scan_and_a_transfer, detects PinnedRunRemoved;
    corrupt_or_missing_manifest_removes_no_run: damage_the_manifest, detects RunsOfCorruptManifestRemoved;
    compaction_is_discarded_if_its_inputs_change: merge_again_during_a_compaction, detects StaleCompaction;
    compaction_replaces_only_its_inputs: flush_split_and_install_during_compactions;
    compaction_uses_the_durable_watermark: replay_a_conditional_write, detects UndurableWatermark;
    only_full_compactions_drop_tombstones: merge_the_runs_above_the_base, detects TombstoneDroppedEarly;
    bounds_of_runs_never_widen: split_delete_and_merge_back, detects BoundsWiden;
    rows_of_a_pending_split_or_merge_are_kept: compact_during_a_split_and_a_merge, detects PendingRowsDropped;
    wrong_received_files_are_not_installed: tamper_with_a_transfer, detects ReceivedRunNotVerified;
    interrupted_transfer_skips_complete_files: resume_a_transfer;
    missing_or_truncated_run_is_damage: remove_or_truncate_a_run, detects DamagedRunIsEmpty;
    corrupt_block_is_damage: corrupt_each_block;
    lack_of_space_or_descriptors_is_retried: delete_on_a_full_disk, detects FullDiskStopsStore;
    rows_of_a_pending_split_are_converted: conversion::convert_before_the_child_has_a_file, detects PendingRowsNotConverted;
    conversion_revives_no_deleted_key: conversion::convert_during_a_merge_of_deleted_keys, detects OrphanedHistoryConverted;
}

fn run(scenario: impl Future<Output = ()>, bug: Option<ExtraBug>) {
    let armed = bug.into_iter().fold(without_faults(), |armed, bug| armed.with_extra_bug(bug));
    simulate_armed(single_stack_layout(), armed, scenario);
}

#[test]
fn every_planted_bug_is_detected() {
    for &bug in ExtraBug::ALL {
        let scenario = scenario_for(bug).unwrap_or_else(|| panic!("{bug:?} has no scenario"));
        println!("{bug:?}:");
        assert!(catch_unwind(|| scenario(bug)).is_err(), "{bug:?} was not detected");
    }
}

/// This needs real threads, because a simulated job is cancelled with its caller.
#[test]
fn cancelled_compaction_creates_no_file_after_closing() {
    with_layout(RunLayout { step_bytes: 1 << 20, ..single_stack_layout() }, || {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(close_before_an_abandoned_step());
    });
}

async fn close_before_an_abandoned_step() {
    let (_, store, _) = stacked(&["1", "2", "3"]).await;
    let files = run_files(&store);
    let barrier = Arc::new(Barrier::new(2));
    let is_queued = tokio::sync::Notify::new();
    // The first step has to wait for the only blocking thread.
    let occupy_thread = || {
        let barrier = barrier.clone();
        assert!(poll_once(store.exec().blocking(move || barrier.wait())).is_none());
        is_queued.notify_one();
        WorkClass::Compaction
    };
    tokio::select! {
        biased;
        () = is_queued.notified() => {}
        outcome = store.compact(top_runs(&store, 2), occupy_thread) => panic!("{outcome:?}"),
    }
    let mut closing = std::pin::pin!(store.close());
    let early = poll_once(closing.as_mut());
    barrier.wait();
    assert!(early.is_none());
    closing.await;
    assert_eq!(run_files(&store), files);
}

/// A store with one run of all keys for each of `fills`.
async fn stacked(fills: &[&str]) -> (RamDisk, Store, Log) {
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut log = Log::new();
    for fill in fills {
        put_rows(&mut log, 0..ROWS, fill);
        log.flush_into(&store).await;
    }
    (disk, store, log)
}

/// Starts a full compaction, and pauses it after its first rows.
async fn paused_compaction(store: &Store) -> SteppedCompaction {
    let mut compaction = SteppedCompaction::new(store, top_runs(store, usize::MAX));
    assert!(compaction.advance(4).await.is_none());
    compaction
}

fn names_without(missing: &[usize]) -> Vec<String> {
    (0..ROWS).filter(|n| !missing.contains(n)).map(numbered).collect()
}

fn is_damage<T>(result: &Result<T, StoreError>) -> bool {
    matches!(result, Err(StoreError::Damaged { .. }))
}

async fn compact_during_a_scan_and_a_transfer() {
    let (disk, store, mut log) = stacked(&["1", "2", "3"]).await;
    let exported = log.digest().await;
    let pinned = runs_of(&store);
    let export = store.export_runs().await.unwrap();
    let mut scan = values(&pinned);
    scan.next().unwrap();
    put_rows(&mut log, 0..ROWS, "4");
    log.watermark(log.stamp);
    log.flush_into(&store).await;
    compact_fully(&store).await.unwrap();
    assert_eq!(open(&disk.cut_power(1), "s").digest().await.unwrap(), log.digest().await);

    assert_eq!(Vec::from_iter(scan), vec![Bytes::from("3".repeat(100)); ROWS - 1]);
    drop(pinned);
    store.sweep().await.unwrap();
    let target = open(&disk, "target");
    send_runs(export, &target).await.unwrap();
    assert_eq!(target.digest().await.unwrap(), exported);
    store.sweep().await.unwrap();
    assert_no_unused_files(&store);
}

async fn damage_the_manifest() {
    let (disk, store, _) = stacked(&["1", "2"]).await;
    let files = run_files(&store);
    let path = Path::new("s").join(FILE_NAME);
    store.close().await;
    (0..64).for_each(|offset| disk.flip(&path, offset));
    assert!(is_damage(&try_open(&disk, "s")));
    assert_eq!(run_files(&store), files);
    disk.remove(&path).unwrap();
    assert!(is_damage(&try_open(&disk, "s")), "a replica with runs is not a new one");
    assert_eq!(run_files(&store), files);
}

async fn merge_again_during_a_compaction() {
    let disk = RamDisk::default();
    let (left, mut log) = half(&disk, "left", "a", &numbered(10));
    let (right, mut other) = half(&disk, "right", &numbered(10), "");
    put_rows(&mut log, 0..10, "1");
    put_rows(&mut other, 10..ROWS, "1");
    log.ingest(&right, &mut other, 1).await;
    log.flush_into(&left).await;
    let compaction = paused_compaction(&left).await;

    log.abort_merge(1);
    log.flush_into(&left).await;
    other.abort_merge(1);
    other.write(vec![delete(numbered(15))]);
    other.watermark(other.stamp);
    log.ingest(&right, &mut other, 2).await;
    log.take_over(2);
    log.flush_into(&left).await;
    let written = compaction.finish().await.unwrap();
    assert_eq!(names(&left), names_without(&[15]));
    assert_eq!(written, None);
    assert_no_unused_files(&left);
}

async fn flush_split_and_install_during_compactions() {
    let (disk, store, mut log) = stacked(&["1", "2"]).await;
    let compaction = paused_compaction(&store).await;
    put_rows(&mut log, 5..10, "3");
    log.flush_into(&store).await;
    put_rows(&mut log, 8..12, "4");
    log.replay(&store);
    let durable = store.durable_state();
    assert!(store.due_compaction(true).is_none(), "a compaction is in progress");
    assert!(compaction.finish().await.unwrap().is_some());
    assert_eq!((store.durable_state(), runs_of(&store).stats().depth), (durable, 2));
    assert_eq!(store.digest().await.unwrap(), log.digest().await);

    let compaction = paused_compaction(&store).await;
    let ahead = open(&disk, "ahead");
    log.flush_into(&ahead).await;
    send_snapshot(&ahead, &store).await.unwrap();
    assert_eq!(compaction.finish().await.unwrap(), None);
    assert_eq!(store.digest().await.unwrap(), log.digest().await);

    let compaction = paused_compaction(&store).await;
    log.split(&store, &numbered(10));
    let child = create_finished_child(&store, "child").await;
    log.finalize_split();
    log.flush_into(&store).await;
    assert_eq!(compaction.finish().await.unwrap(), None);
    assert!(!store.has_foreign_rows());
    assert_eq!([names(&store), names(&child)].concat(), names_without(&[]));
    assert_no_unused_files(&store);
}

async fn replay_a_conditional_write() {
    let (disk, store, mut log) = stacked(&["1"]).await;
    log.write(vec![put("lease", "held", 10)]);
    log.flush_into(&store).await;
    log.write(vec![if_exists("lease"), put("guarded", "written", 0)]);
    log.stamp = Timestamp::from_ms(log.stamp.ms() + 20);
    log.write(vec![put("later", "", 0)]);
    log.watermark(log.stamp);
    log.replay(&store);
    compact_fully(&store).await.unwrap();
    let store = open(&disk.cut_power(1), "s");
    log.replay(&store);
    assert_eq!(value(&store, "guarded"), Some("written".into()));
}

async fn merge_the_runs_above_the_base() {
    let (_, store, mut log) = stacked(&["1"]).await;
    log.write(vec![delete(numbered(3)), put(numbered(4), "brief", 10)]);
    log.flush_into(&store).await;
    log.stamp = Timestamp::from_ms(log.stamp.ms() + 20);
    put_rows(&mut log, 0..1, "2");
    log.watermark(log.stamp);
    log.flush_into(&store).await;
    store.compact(top_runs(&store, 2), || WorkClass::Compaction).await.unwrap().unwrap();
    assert_eq!(names(&store), names_without(&[3, 4]));
    compact_fully(&store).await.unwrap();
    assert_eq!(names(&store), names_without(&[3, 4]));
    assert_eq!(store.flushed_rows(), ROWS as u64 - 2);
}

async fn split_delete_and_merge_back() {
    let (_, store, mut log) = stacked(&["1"]).await;
    log.split(&store, &numbered(10));
    let child = create_finished_child(&store, "child").await;
    let mut other = log.of_child();
    log.finalize_split();
    log.flush_into(&store).await;
    assert!(!store.has_foreign_rows());
    other.write(vec![delete(numbered(10)), delete(numbered(15))]);
    other.watermark(other.stamp);
    other.flush_into(&child).await;
    compact_fully(&child).await.unwrap();
    log.ingest(&child, &mut other, 1).await;
    log.take_over(1);
    log.flush_into(&store).await;
    assert_eq!(names(&store), names_without(&[10, 15]));
    assert_eq!(value(&store, &numbered(15)), None);
    compact_fully(&store).await.unwrap();
    assert_eq!(names(&store), names_without(&[10, 15]));
}

async fn compact_during_a_split_and_a_merge() {
    let (disk, store, mut log) = stacked(&["1", "2"]).await;
    log.split(&store, &numbered(10));
    flush(&store).await.unwrap();
    compact_fully(&store).await.unwrap();
    let store = open(&disk.cut_power(1), "s");
    let child = create_finished_child(&store, "child").await;
    assert_eq!([names(&store), names(&child)].concat(), names_without(&[]));

    let mut other = log.of_child();
    log.finalize_split();
    log.flush_into(&store).await;
    log.ingest(&child, &mut other, 1).await;
    log.flush_into(&store).await;
    compact_fully(&store).await.unwrap();
    log.take_over(1);
    log.replay(&store);
    assert_eq!(names(&store), names_without(&[]));
}

/// The manifest and the files of a snapshot. Each file is one chunk.
async fn exported_files(store: &Store) -> (Bytes, Vec<Bytes>) {
    let mut export = store.export_runs().await.unwrap();
    let (mut files, mut buffer) = (Vec::new(), vec![0; export.file_bytes() as usize]);
    while let bytes @ 1.. = export.read(&mut buffer).unwrap() {
        files.push(Bytes::copy_from_slice(&buffer[..bytes]));
    }
    (export.manifest, files)
}

async fn tamper_with_a_transfer() {
    let (_, source, log) = stacked(&["1", "2"]).await;
    let (manifest, files) = exported_files(&source).await;
    let [first, second] = &files[..] else { panic!("{} files", files.len()) };
    let mut flipped = first.to_vec();
    flipped[50] ^= 1;
    let cases = [
        ("corrupt", vec![Bytes::from(flipped), second.clone()]),
        ("swapped", vec![second.clone(), first.clone()]),
        ("first truncated", vec![first.slice(..first.len() - 1), second.clone()]),
        ("last truncated", vec![first.clone(), second.slice(..second.len() - 1)]),
        ("first omitted", vec![second.clone()]),
        ("last omitted", vec![first.clone()]),
        ("too long", vec![first.clone(), second.clone(), first.clone()]),
    ];
    for (case, chunks) in cases {
        // The target has runs with the same numbers as the source's, and its cache has their blocks.
        let (_, target, _) = stacked(&["8", "9"]).await;
        assert_eq!(names(&target).len(), ROWS);
        let before = target.digest().await.unwrap();
        let mut import = target.import_runs(&manifest).await.unwrap();
        let written = chunks.iter().try_for_each(|chunk| import.write(chunk));
        let outcome = written.and_then(|()| import.finish(Path::new("s/in.received")));
        assert!(matches!(outcome, Err(StoreError::Mismatch(_) | StoreError::Copy(_))), "{case}: {outcome:?}");
        assert!(!target.is_damaged(), "{case}");
        assert_eq!(target.digest().await.unwrap(), before, "{case}");

        send_snapshot(&source, &target).await.unwrap();
        assert_eq!(value(&target, &numbered(0)), Some("2".repeat(100).into()), "{case}");
        assert_eq!(target.digest().await.unwrap(), log.digest().await, "{case}");
        assert_no_unused_files(&target);
    }
}

async fn resume_a_transfer() {
    let (disk, source, mut log) = stacked(&["1", "2", "3"]).await;
    let target = open(&disk, "target");
    let (manifest, files) = exported_files(&source).await;
    let interrupt = async || {
        let mut import = target.import_runs(&manifest).await.unwrap();
        assert_eq!(import.missing().len(), 3);
        import.write(&files[0]).unwrap();
        import.write(&files[1][..100]).unwrap();
    };
    interrupt().await;
    target.sweep().await.unwrap();
    assert_eq!(run_files(&target).len(), 1, "only the complete file stays");
    tokio::time::sleep(std::time::Duration::from_secs(3600)).await;
    target.sweep().await.unwrap();
    assert!(run_files(&target).is_empty(), "the files of an abandoned transfer are removed");

    interrupt().await;
    put_rows(&mut log, 0..5, "4");
    log.flush_into(&source).await;
    let export = source.export_runs().await.unwrap();
    let missing = target.import_runs(&export.manifest).await.unwrap().missing();
    assert_eq!(Vec::from_iter(missing.into_iter().map(|(position, _)| position)), [0, 2, 3]);
    send_runs(export, &target).await.unwrap();
    assert_eq!(target.digest().await.unwrap(), log.digest().await);
    assert_no_unused_files(&target);
}

async fn remove_or_truncate_a_run() {
    let (prepared, store, _) = stacked(&["1", "2"]).await;
    store.close().await;
    for path in run_files(&store).iter().map(|name| Path::new("s").join(name)) {
        let disk = prepared.kill();
        let file = disk.open(&path, false).unwrap();
        file.set_len(file.len().unwrap() - 1).unwrap();
        assert!(is_damage(&try_open(&disk, "s")));
        disk.remove(&path).unwrap();
        assert!(is_damage(&try_open(&disk, "s")));
    }
    let store = open(&prepared, "s");
    run_files(&store).iter().for_each(|name| prepared.remove(&Path::new("s").join(name)).unwrap());
    assert!(is_damage(&store.range(&KeyRange::user(), &all(None, Timestamp::ZERO))) && store.is_damaged());
}

/// Data blocks of both sections, indexes, filters, roots and the footer.
async fn corrupt_each_block() {
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut log = Log::new();
    let versions =
        ["1", "2"].map(|text| (log.write((0..ROWS).map(|n| put(numbered(n), text, 0)).collect()), text));
    log.flush_into(&store).await;
    let path = Path::new("s").join(run_files(&store).first().unwrap());
    let runs = ScrubPosition { offset: 0, runs_below: Some(u64::MAX) };
    let bytes = store.scrub(runs).await.unwrap().bytes;
    store.close().await;
    for offset in (0..bytes).step_by(17) {
        disk.flip(&path, offset);
        let opened = try_open(&disk, "s");
        assert!(opened.is_ok() || is_damage(&opened), "byte {offset}");
        if let Ok(store) = opened {
            for (n, (at, text)) in (0..ROWS).flat_map(|n| versions.map(|version| (n, version))) {
                let found = store.get(&key(numbered(n)), Some(at));
                if !is_damage(&found) {
                    assert_eq!(found.unwrap().unwrap().value.unwrap(), text, "byte {offset}");
                }
            }
            assert!(store.is_damaged(), "byte {offset}");
            store.close().await;
        }
        disk.flip(&path, offset);
    }

    // A block that no client reads.
    disk.flip(&path, 10);
    log.write((0..ROWS).map(|n| increment(numbered(n))).collect());
    for reader in ["apply", "scrub", "compaction", "transfer"] {
        let store = open(&disk.kill(), "s");
        let is_reported = match reader {
            "apply" => store.apply(log.entries[log.entries.len() - 1..].to_vec()).is_err(),
            "scrub" => is_damage(&store.scrub(runs).await),
            "compaction" => is_damage(&compact_fully(&store).await),
            _ => is_damage(&send_snapshot(&store, &open(&RamDisk::default(), "target")).await),
        };
        assert!(is_reported && store.is_damaged() == (reader != "scrub"), "{reader}");
        assert_eq!(store.is_usable(), reader != "apply", "{reader}");
    }
    assert!(is_damage(&inspect(&encrypted::mount(&disk), &Path::new("s").join(FILE_NAME), SHARD)));
}

async fn delete_on_a_full_disk() {
    let (disk, store, mut log) = stacked(&["1", "2"]).await;
    let before = store.stats().runs.file_bytes;
    log.write((1..ROWS).map(|n| delete(numbered(n))).collect());
    log.watermark(log.stamp);
    disk.fill();
    log.replay(&store);
    assert!(matches!(flush(&store).await, Err(StoreError::Postponed(_))));
    assert!(matches!(compact_fully(&store).await, Err(StoreError::Postponed(_))));
    assert_eq!(names(&store), [numbered(0)]);
    disk.fail_once_after(0, libc::EMFILE);
    assert!(matches!(flush(&store).await, Err(StoreError::Postponed(_))));
    assert_no_unused_files(&store);

    assert!(store.most_reclaiming_compaction().is_none(), "the watermark is not durable yet");
    assert!(store.needs_flush_before_compaction());
    flush(&store).await.unwrap();
    store
        .compact(store.most_reclaiming_compaction().unwrap(), || WorkClass::Compaction)
        .await
        .unwrap()
        .unwrap();
    assert!(store.stats().runs.file_bytes < before / 10);
    assert_eq!(store.digest().await.unwrap(), log.digest().await);
    assert_no_unused_files(&store);
}
