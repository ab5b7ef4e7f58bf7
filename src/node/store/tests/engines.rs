//! Selects the layout and the executor of a test's stores, and drives the maintenance of sorted runs.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use super::model::pick;
use super::*;
use crate::engine::load;
use crate::lsm::snapshot::RunSnapshot;
use nodenomad_net::fault::{Armed, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::scheduler::WorkClass;

/// The simulated time before each blocking job. A future therefore runs at most one job per poll.
const JOB_DELAY: Duration = Duration::from_millis(1);
/// No test needs this many compactions in a row.
const COMPACTIONS_MAX: usize = 500;

thread_local! {
    static LAYOUT: Cell<RunLayout> = Cell::new(small_layout());
    static EXEC: Cell<Exec> = const { Cell::new(Exec::Threads) };
}

/// Restores the defaults of this thread, also after a panic.
struct Reset;

impl Drop for Reset {
    fn drop(&mut self) {
        LAYOUT.set(small_layout());
        EXEC.set(Exec::Threads);
        disarm();
    }
}

pub fn exec() -> Exec {
    EXEC.get()
}

/// There is one descriptor, so reading a removed file fails.
pub fn run_options() -> RunOptions {
    RunOptions { layout: LAYOUT.get(), ..RunOptions::new(256 << 10, 1) }
}

/// A few rows fill a block, a group, a step and a partition. Only the smallest runs are inline.
pub fn small_layout() -> RunLayout {
    RunLayout {
        writer: WriterOptions {
            block_bytes: 256,
            group_blocks: 2,
            compress: false,
            outlines: false,
            inline_bytes: 300,
            write_bytes: 1024,
        },
        policy: CompactionPolicy { runs_max: 3, partition_bytes: 2048 },
        sample_keys: 8,
        step_bytes: 256,
    }
}

/// Like [`small_layout`], with a single partition and a file for every run.
pub fn single_stack_layout() -> RunLayout {
    let small = small_layout();
    let writer = WriterOptions { inline_bytes: 0, ..small.writer };
    RunLayout { writer, policy: CompactionPolicy::default(), ..small }
}

pub fn random_layout(rng: &Rng) -> RunLayout {
    RunLayout {
        writer: WriterOptions {
            block_bytes: pick(rng, &[1, 100, 400, 4096]),
            group_blocks: pick(rng, &[1, 2, 5, 128]),
            compress: false,
            outlines: false,
            inline_bytes: pick(rng, &[0, 0, 600, 16 << 10]),
            write_bytes: pick(rng, &[512, 4096]),
        },
        policy: CompactionPolicy {
            runs_max: pick(rng, &[2, 3, 6]),
            partition_bytes: pick(rng, &[100, 500, 3000, 1 << 20]),
        },
        sample_keys: pick(rng, &[1, 8, 4096]),
        step_bytes: pick(rng, &[1, 200, 2000]),
    }
}

/// Runs a test whose stores have this layout.
pub fn with_layout(layout: RunLayout, test: fn()) {
    let _reset = Reset;
    LAYOUT.set(layout);
    test();
}

/// Runs a test in simulated time.
pub fn simulate<R>(layout: RunLayout, test: impl Future<Output = R>) -> R {
    simulate_armed(layout, without_faults(), test)
}

pub fn without_faults() -> Armed {
    Armed::generate(Rng::from_seed(1)).without_points()
}

/// Knobs and planted bugs belong to a thread, so the stores do all their work on this one.
pub fn simulate_armed<R>(layout: RunLayout, armed: Armed, test: impl Future<Output = R>) -> R {
    let _reset = Reset;
    LAYOUT.set(layout);
    EXEC.set(Exec::Inline { delay: JOB_DELAY, gate: None });
    arm(armed);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    // A deadlock reaches this timeout at once.
    let bounded = async { tokio::time::timeout(Duration::from_secs(86_400), test).await };
    tokio::task::LocalSet::new().block_on(&runtime, bounded).expect("the test must not wait forever")
}

pub fn numbered(n: usize) -> String {
    format!("k{n:04}")
}

/// Writes these keys with values of 100 bytes that consist of `fill`.
pub fn put_rows(log: &mut Log, keys: Range<usize>, fill: &str) {
    let value = fill.repeat(100);
    for chunk in Vec::from_iter(keys).chunks(1000) {
        log.write(chunk.iter().map(|n| put(numbered(*n), &value, 0)).collect());
    }
}

pub fn runs_of(store: &Store) -> RunSnapshot {
    store.own_runs().expect("the store's file is complete")
}

/// Scans the newest values in `runs`.
pub fn values(runs: &RunSnapshot) -> impl Iterator<Item = Bytes> {
    let rows = runs.scan_lazy(&KeyRange::user(), false);
    rows.map(|row| load(row.unwrap().1).unwrap().value.unwrap())
}

/// The names of the run files in the store's directory.
pub fn run_files(store: &Store) -> BTreeSet<String> {
    store.disk().list(store.dir()).unwrap().into_iter().filter(|name| name.ends_with(RUN_SUFFIX)).collect()
}

/// Checks that the store's directory has exactly the run files of its manifest.
pub fn assert_no_unused_files(store: &Store) {
    let runs = store.own_runs();
    let listed = runs.iter().flat_map(|runs| runs.manifest().files());
    let listed: BTreeSet<String> = listed.map(|run| format!("{}{RUN_SUFFIX}", run.number)).collect();
    assert_eq!(run_files(store), listed, "the directory matches the manifest");
}

/// The compaction of up to `count` of the newest runs in the first partition.
pub fn top_runs(store: &Store, count: usize) -> DueCompaction {
    let runs = runs_of(store);
    let partition = &runs.manifest().partitions()[0];
    runs.rules().of_top_runs(partition, count.min(partition.stack.len()), true)
}

/// A partial or full compaction of any partition, whether it is due or not.
pub fn any_compaction(store: &Store, rng: &Rng) -> Option<DueCompaction> {
    let runs = store.own_runs()?;
    let partitions = runs.manifest().partitions();
    let partition = &partitions[rng.between(0, partitions.len() as u64) as usize];
    let depth = partition.stack.len() as u64;
    (depth > 0).then(|| runs.rules().of_top_runs(partition, rng.between(1, depth + 1) as usize, true))
}

pub async fn compact_any(store: &Store, rng: &Rng) {
    if let Some(due) = any_compaction(store, rng) {
        assert!(
            store.compact(due, || WorkClass::Compaction).await.unwrap().is_some(),
            "the inputs have not changed"
        );
    }
}

/// Runs a full compaction of every partition.
pub async fn compact_fully(store: &Store) -> Result<(), StoreError> {
    let full: Vec<DueCompaction> = {
        let runs = runs_of(store);
        let partitions = runs.manifest().partitions().iter().filter(|one| !one.stack.is_empty());
        partitions.map(|one| runs.rules().of_top_runs(one, one.stack.len(), true)).collect()
    };
    for due in full {
        assert!(store.compact(due, || WorkClass::Compaction).await?.is_some(), "the inputs have not changed");
    }
    Ok(())
}

/// Runs compactions until none is due.
pub async fn compact_while_due(store: &Store, is_idle: bool) {
    for _ in 0..COMPACTIONS_MAX {
        let Some(due) = store.due_compaction(is_idle) else { return };
        assert!(
            store.compact(due, || WorkClass::Compaction).await.unwrap().is_some(),
            "the inputs have not changed"
        );
    }
    panic!("the compactions do not end: {:?}", store.stats());
}

/// One step of garbage collection.
pub async fn collect_garbage(store: &Store) {
    store.sweep().await.unwrap();
    if let Some(due) = store.due_compaction(true) {
        store.compact(due, || WorkClass::Compaction).await.unwrap();
    }
}

/// The bytes that a compaction wrote, or `None` if it was discarded.
pub type CompactionResult = Result<Option<u64>, StoreError>;

/// A compaction that advances only on request, so that other operations fall between its steps.
pub struct SteppedCompaction {
    store: Store,
    future: Pin<Box<dyn Future<Output = CompactionResult>>>,
}

impl SteppedCompaction {
    pub fn new(store: &Store, due: DueCompaction) -> SteppedCompaction {
        let owned = store.clone();
        let future = Box::pin(async move { owned.compact(due, || WorkClass::Compaction).await });
        SteppedCompaction { store: store.clone(), future }
    }

    /// Runs up to `steps` steps, and returns the result if the compaction ends. It never pauses with the writer lock.
    pub async fn advance(&mut self, steps: u64) -> Option<CompactionResult> {
        let mut polls = 0;
        while polls < steps || self.store.shared.writer.try_lock().is_err() {
            if let Some(result) = poll_once(self.future.as_mut()) {
                return Some(result);
            }
            tokio::time::sleep(JOB_DELAY).await;
            polls += 1;
        }
        None
    }

    pub async fn finish(self) -> CompactionResult {
        self.future.await
    }
}

/// Sends the files of `export` that `target` lacks. Returns the file to install.
pub async fn receive_runs(mut export: RunExport, target: &Store) -> Result<PathBuf, StoreError> {
    let mut import = target.import_runs(&export.manifest).await?;
    export.select(&Vec::from_iter(import.missing().into_iter().map(|(position, _)| position)));
    let mut buffer = [0; 1500];
    while let bytes @ 1.. = export.read(&mut buffer)? {
        match import.write(&buffer[..bytes]) {
            Err(rejection @ StoreError::Mismatch(_)) => return export.check_sent().await.and(Err(rejection)),
            written => written?,
        }
    }
    let path = target.dir().join(format!("in{RECEIVED_SUFFIX}"));
    import.finish(&path)?;
    Ok(path)
}

/// Sends the files of `export`, and installs them.
pub async fn send_runs(export: RunExport, target: &Store) -> Result<DurableState, StoreError> {
    let applied = export.state.applied.unwrap();
    let path = receive_runs(export, target).await?;
    target.install(&path, &applied).await
}

/// Installs the durable state of `source` in `target`. Each may have a disk of its own.
pub async fn send_snapshot(source: &Store, target: &Store) -> Result<DurableState, StoreError> {
    send_runs(source.export_runs().await?, target).await
}

/// Opens the child of `parent` after a restart. Without a complete file, the child is created again.
pub async fn recover_child(disk: &RamDisk, parent: &Store) -> (Store, Option<ChildFile>) {
    if parent.disk().exists(&Path::new("child").join(FILE_NAME)).unwrap() {
        return (open_with(disk, "child", CHILD, options()), None);
    }
    let (child, file) = create_child(parent, "child").await.unwrap();
    (child, Some(file))
}
