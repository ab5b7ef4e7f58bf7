//! The page loop that all jobs share. Each page commits together with its receipt and the job's progress row.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_backup::row_writes::RowWrites;
use nodenomad_client::{Error, Snapshot};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::wire::{KeyList, Receipt};
use nodenomad_model::jobs::data_job::{JobProgress, KEPT_EXAMPLES_MAX, progress_key, receipt_key};
use nodenomad_net::backoff::Backoff;
use nodenomad_net::fault::{Knob, knob};
use prost::Message;
use tokio::time::{Instant, sleep};

use super::run::{Interruption, JobResult, Run};

/// The delays after a page has failed.
const BACKOFF: Backoff = Backoff::from_ms(2, 500);
/// After this long without a page, the worker's status reports the failure, and the job's steps start again.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// What a job does with one page.
pub(super) trait Sweep: Send {
    /// The number of rows in a page, unless conflicts have shrunk it.
    const PAGE_ROWS: usize;

    /// Builds the writes of the page that starts at `progress`, and advances `progress` past it. The loop adds the
    /// counts of the changed and kept keys.
    fn page(
        &mut self,
        request: PageRequest<'_>,
        progress: &mut JobProgress,
    ) -> impl Future<Output = JobResult<Page>> + Send;
}

#[derive(Clone, Copy)]
pub(super) struct PageRequest<'a> {
    /// The snapshot from which the page must read.
    pub now: &'a Snapshot,
    /// The maximum number of rows.
    pub rows: usize,
    /// How often in a row this page has failed to commit.
    pub failures: u32,
}

pub(super) struct Page {
    pub writes: RowWrites,
    /// The keys that stay as they are, because another client has written them.
    pub kept: Vec<Key>,
    /// The page must commit before this time, in milliseconds since 1970. 0 means no limit.
    pub deadline_ms: u64,
}

impl Page {
    pub fn new(writes: RowWrites) -> Page {
        Page { writes, kept: Vec::new(), deadline_ms: 0 }
    }
}

/// Commits the remaining pages of a job, and returns its final progress.
pub(super) async fn sweep<S: Sweep>(run: &Run, pages: &mut S) -> JobResult<JobProgress> {
    let rows_max = knob(Knob::BatchOperations, S::PAGE_ROWS);
    let mut rows = rows_max;
    let mut failures = 0;
    let mut backoff = BACKOFF;
    let mut advanced_at = Instant::now();
    loop {
        match next_page(run, pages, rows, failures).await {
            Ok(progress) => {
                run.report_page(&progress);
                if progress.is_swept {
                    return Ok(progress);
                }
                rows = (rows * 2).min(rows_max);
                failures = 0;
                backoff = BACKOFF;
                advanced_at = Instant::now();
            }
            // The progress row shows whether a page with an unknown outcome has committed.
            Err(Interruption::Transient(error)) if advanced_at.elapsed() < STALL_TIMEOUT => {
                run.report_failure(&error);
                rows = rows.div_ceil(2);
                failures += 1;
                sleep(backoff.half_jitter(&run.rng)).await;
            }
            Err(interruption) => return Err(interruption),
        }
    }
}

async fn next_page<S: Sweep>(run: &Run, pages: &mut S, rows: usize, failures: u32) -> JobResult<JobProgress> {
    let (now, mut progress) = load_progress(run, &run.job.key_spans()).await?;
    if progress.is_swept {
        return Ok(progress);
    }
    let Page { mut writes, kept, deadline_ms } =
        pages.page(PageRequest { now: &now, rows, failures }, &mut progress).await?;
    progress.pages += 1;
    progress.transactions += u64::from(!writes.keys.is_empty());
    progress.changed += writes.keys.len() as u64;
    progress.deleted += writes.deleted;
    progress.kept += kept.len() as u64;
    let examples = kept.iter().take(KEPT_EXAMPLES_MAX - progress.kept_examples.len().min(KEPT_EXAMPLES_MAX));
    progress.kept_examples.extend(examples.map(Key::to_bytes));
    if run.record().undo_window_ms > 0 && !(writes.keys.is_empty() && kept.is_empty()) {
        writes.keys.sort_unstable();
        let receipt = Receipt { changed: Some(KeyList::new(&writes.keys)), kept: Some(KeyList::new(&kept)) };
        writes.put(
            &receipt_key(run.job.id, progress.receipts),
            receipt.encode_to_vec().into(),
            RowKind::Value,
            None,
        );
        progress.receipts += 1;
    }
    add_progress(run, &mut writes, &progress, deadline_ms);
    let first_key = writes.keys.first().cloned();
    match run.client.forward_commit(writes.transaction).await {
        // A shard also reports a conflict if a page misses its deadline, or if the page's snapshot has expired.
        Err(Error::Conflict(_)) if (1..=run.node.clock.peek().ms()).contains(&deadline_ms) => {
            Err(Interruption::busy(&"the page missed its deadline"))
        }
        Err(conflict @ Error::Conflict(_)) => {
            let read = match first_key {
                Some(key) => now.first_rows(KeyRange::of(&key), 1, Timestamp::MAX).try_next().await,
                None => Ok(None),
            };
            let expired = read.err().filter(|error| matches!(error, Error::TooOld(_)));
            Err(Interruption::Transient(Box::new(expired.unwrap_or(conflict))))
        }
        committed => Ok(committed.map(|_| progress)?),
    }
}

/// Takes a snapshot that includes all acknowledged writes to `spans`, and reads the progress row from it.
async fn load_progress(run: &Run, spans: &[KeyRange]) -> JobResult<(Snapshot, JobProgress)> {
    let job = &run.job;
    let fresh =
        run.member.fresh_snapshot_of(&[spans, &[KeyRange::of(&progress_key(job.id))]].concat()).await?;
    // An undo reads just before the commit of each page, and the job holds history only from its start.
    let at = fresh.at().max(Timestamp(job.started_at));
    let progress = match run.read_progress(job.id, Some(at)).await? {
        Some(progress) => progress,
        // If the job still has this generation after the snapshot, the row is not missing because of a cleanup.
        None if run.member.job(job.id).await?.job.is_some_and(|now| now.claim() == job.claim()) => {
            JobProgress::default()
        }
        None => return Err(Interruption::Superseded),
    };
    if progress.generation > job.generation {
        return Err(Interruption::Superseded);
    }
    Ok((run.client.snapshot(at), JobProgress { generation: job.generation, ..progress }))
}

fn add_progress(run: &Run, writes: &mut RowWrites, progress: &JobProgress, deadline_ms: u64) {
    let key = progress_key(run.job.id);
    writes.rely_on(&key);
    writes.transaction.relies_on.last_mut().expect("a dependency was just added").ends_at_ms = deadline_ms;
    writes.put(&key, progress.encode_to_vec().into(), RowKind::Value, None);
}

/// Writes the job's generation into its progress row, so that no page of an earlier generation can commit any more.
pub(super) async fn fence_off_pages(run: &Run) -> JobResult<JobProgress> {
    let mut backoff = BACKOFF;
    loop {
        let (now, progress) = load_progress(run, &[]).await?;
        let mut writes = RowWrites::new(now.at());
        add_progress(run, &mut writes, &progress, 0);
        match run.member.forward_commit(writes.transaction).await {
            Err(Error::Conflict(_)) if !backoff.is_at_max() => sleep(backoff.delay()).await,
            committed => return Ok(committed.map(|_| progress)?),
        }
    }
}

/// Returns what is left of the span in which the next page starts, or `None` after the last span.
pub(super) fn remaining_span(spans: &[KeyRange], progress: &JobProgress) -> Option<KeyRange> {
    let rest = KeyRange::new(Key::from_internal(progress.next.clone()).unwrap_or(Key::FIRST_USER), None);
    spans.iter().map(|span| span.intersection(&rest)).find(|span| !span.is_empty())
}
