//! Jobs that delete a range of keys, a graph or a view.
//!
//! While its caller waits, a deletion also removes the keys that are written ahead of it, so that a counter that is
//! incremented all the time does not survive a flush. Such a page can commit only within the caller's lease. Any other
//! page spares the keys that were written after the caller was last seen, because the caller may have written them
//! after it gave up. A deletion with `written_until` never removes a key that is newer than that timestamp.

use futures_util::TryStreamExt;
use nodenomad_backup::catalog::{drop_schema, drop_view};
use nodenomad_backup::row_writes::{RowWrites, all_pages};
use nodenomad_client::{Snapshot, StoredRow, TRIES_MAX};
use nodenomad_graph::Graph;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::data_job::{JobPhase, JobProgress};

use super::run::{JobResult, Run};
use super::sweep::{Page, PageRequest, Sweep, remaining_span, sweep};

/// A page ends once its keys have this many bytes.
const PAGE_MAX_BYTES: usize = 1 << 20;

struct Deletion<'a> {
    run: &'a Run,
    spans: Vec<KeyRange>,
    /// If set, only the rows of the graph with this prefix are deleted.
    graph: Option<&'a str>,
    /// The end of the caller's lease at the last attempt, or 0.
    deadline_ms: u64,
}

pub(super) async fn keys(run: &Run) -> JobResult<()> {
    sweep(run, &mut Deletion { run, spans: run.job.key_spans(), graph: None, deadline_ms: 0 }).await.map(drop)
}

/// The graph stops existing first, so that no reader sees a part of it.
pub(super) async fn graph(run: &Run, prefix: &str) -> JobResult<()> {
    let schemas = run.client.schemas().await?;
    if let Some(stored) = schemas.iter().find(|stored| stored.record.prefix == prefix.as_bytes()) {
        drop_schema(&run.client, &stored.record.name).await?;
    }
    sweep(run, &mut Deletion { run, spans: run.job.key_spans(), graph: Some(prefix), deadline_ms: 0 })
        .await
        .map(drop)
}

/// The view's maintainer deletes its rows.
pub(super) async fn view(run: &Run, name: &str) -> JobResult<()> {
    run.report(JobPhase::Defining, 0);
    Ok(drop_view(&run.client, name).await?)
}

impl Sweep for Deletion<'_> {
    /// Other writes to the shard wait for the entry of a page, but each page also costs a two-phase commit.
    const PAGE_ROWS: usize = 1024;

    async fn page(&mut self, request: PageRequest<'_>, progress: &mut JobProgress) -> JobResult<Page> {
        let mut page = Page::new(RowWrites::new(request.now.at()));
        let (seen_at, lease_ms) =
            self.run.activity(|activity| (activity.caller_seen_at, activity.caller_waits_until_ms()));
        let now_ms = self.run.node.clock.peek().ms();
        // A page that keeps failing, or is too slow for the lease, must advance without it.
        let may_retry = request.failures == 0 || request.failures < TRIES_MAX && now_ms < self.deadline_ms;
        let is_awaited = may_retry && now_ms < lease_ms;
        self.deadline_ms = if is_awaited { lease_ms } else { 0 };
        let written_until = self.run.job.written_until();
        let spares_after = match self.graph {
            None if written_until.is_some() => written_until,
            None if is_awaited => {
                page.deadline_ms = lease_ms;
                None
            }
            None => Some(seen_at.max(Timestamp(self.run.job.sealed_at))),
            Some(_) => None,
        };
        let mut rows_left = request.rows;
        // A small deletion takes one transaction, also if graphs and views divide its range.
        while let Some(span) = remaining_span(&self.spans, progress)
            .filter(|_| rows_left > 0 && page.writes.bytes < PAGE_MAX_BYTES)
        {
            let rows: Vec<StoredRow> =
                request.now.first_rows(span.clone(), rows_left, Timestamp::MAX).try_concat().await?;
            let is_last = rows.len() < rows_left;
            rows_left -= rows.len();
            progress.next = span.end.as_ref().map(Key::to_bytes).unwrap_or_default();
            let mut rows = rows.into_iter().peekable();
            while let Some(row) = rows.next() {
                let next = row.key.successor();
                if row.kind != RowKind::Page
                    && written_until.is_none_or(|until| row.stamp <= until)
                    && self.graph.is_none_or(|prefix| Graph::has_row(prefix, row.key.name()))
                {
                    progress.read += 1;
                    add_row(&mut page, request.now, row, spares_after).await?;
                }
                if page.writes.bytes >= PAGE_MAX_BYTES || !is_last && rows.peek().is_none() {
                    progress.next = next.to_bytes();
                    break;
                }
            }
        }
        progress.is_swept = remaining_span(&self.spans, progress).is_none();
        Ok(page)
    }
}

/// Deletes a key, unless it was written after `spares_after`.
async fn add_row(
    page: &mut Page,
    now: &Snapshot,
    row: StoredRow,
    spares_after: Option<Timestamp>,
) -> JobResult<()> {
    let Some(cutoff) = spares_after else {
        page.writes.delete(row.key);
        return Ok(());
    };
    let is_collection = row.kind == RowKind::Collection;
    if row.stamp > cutoff || is_collection && has_newer_page(now, &row.key, cutoff).await? {
        page.kept.push(row.key);
        return Ok(());
    }
    page.writes.rely_on(&row.key);
    if is_collection {
        page.writes.rely_on_pages(&row.key);
    }
    page.writes.delete(row.key);
    Ok(())
}

/// A write to a large collection can change a page and leave the head as it is.
async fn has_newer_page(now: &Snapshot, owner: &Key, cutoff: Timestamp) -> JobResult<bool> {
    let mut pages = now.stored(all_pages(owner), Timestamp::MAX);
    while let Some(rows) = pages.try_next().await? {
        if rows.iter().any(|row| row.kind == RowKind::Page && row.stamp > cutoff) {
            return Ok(true);
        }
    }
    Ok(false)
}
