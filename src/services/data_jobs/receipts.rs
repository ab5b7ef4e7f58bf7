//! Finds out, from a job's receipts and the MVCC history, which keys an undo reverts and to what.
//!
//! A receipt's timestamp C is the commit timestamp of its page. A key is *unchanged* if no version or tombstone follows
//! C, apart from the writes of later jobs that were undone, and of their undos. Equal values prove nothing: a session
//! that was created and ended since must stay ended. Deleting a key that the job has deleted also changes it
//! ([`nodenomad_model::shard::delete_record`]).
//!
//! A repeated undo skips the keys that an earlier undo of the same job has reverted.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use nodenomad_backup::collections::CollectionHead;
use nodenomad_backup::conflicts::{Candidate, Resolver};
use nodenomad_backup::row_writes::{all_pages, unless_expired};
use nodenomad_client::{FoundRow, ReadOptions, Snapshot, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::jobs::data_job::wire::Receipt;
use nodenomad_model::jobs::data_job::{DataJob, JobState, OnConflict, receipt_key};
use nodenomad_model::shard::delete_record::is_delete_record;
use nodenomad_net::wire::FailureCode;
use prost::Message;

use super::run::{Interruption, JobResult, Run};

/// Number of receipts that are read at a time for their timestamps.
const FETCHED_RECEIPTS: u64 = 32;
/// Number of decoded receipts that are kept. The keys of one page were written by a few pages of each other job.
const CACHED_RECEIPTS: usize = 8;

/// The keys that one page has changed.
pub(super) struct PageKeys {
    pub committed_at: Timestamp,
    /// In ascending order.
    pub keys: Vec<Key>,
}

/// Some keys of one receipt that the undo has not reverted yet.
#[derive(Default)]
pub(super) struct Reversal {
    pub keys: Vec<Candidate>,
    /// The first key that is left for another transaction.
    pub next: Option<Key>,
}

/// What has happened to one key since the page.
#[derive(Default)]
struct KeyHistory {
    /// The page has changed the key, and no earlier undo has reverted that. A deletion also lists keys that another
    /// client had just deleted.
    is_touched: bool,
    is_overwritten: bool,
    /// The size of the newest version, or `None` for a tombstone.
    current_bytes: Option<u64>,
    /// Each version from the page on, with its generation if it is the head of a collection.
    heads: Vec<(Timestamp, Option<u64>)>,
}

/// Reads the receipts of the job that is undone, and of the jobs whose writes do not count.
pub(super) struct Receipts<'a> {
    run: &'a Run,
    target: u64,
    /// The receipts of the undone jobs and of their undos, by timestamp, each with its job.
    reverted: BTreeMap<Timestamp, Vec<(u64, Key)>>,
    earlier_undos: Vec<u64>,
    cache: BTreeMap<Key, Vec<Key>>,
    /// The number of keys whose history is read at a time. It shrinks if their old rows are large.
    keys_max: usize,
}

impl<'a> Receipts<'a> {
    pub async fn open(run: &'a Run, target: &DataJob) -> JobResult<Receipts<'a>> {
        let cluster = run.node.view.current();
        let is_reverted = |job: &DataJob| matches!(job.state(), JobState::Undone | JobState::Cancelled);
        let is_excused = |job: &DataJob| match job.undoes() {
            Some(id) => {
                id == target.id
                    || cluster.data_jobs.get(id).is_some_and(|it| id > target.id && is_reverted(it))
            }
            None => is_reverted(job),
        };
        let later = cluster
            .data_jobs
            .iter()
            .filter(|job| job.id > target.id && !job.is_cleaned && job.overlaps(&target.keys()));
        let excused: Vec<u64> = later.filter(|job| is_excused(job)).map(|job| job.id).collect();
        let is_earlier = |job: &DataJob| job.undoes() == Some(target.id) && job.id != run.job.id;
        let mut receipts = Receipts {
            earlier_undos: cluster.data_jobs.iter().filter(|job| is_earlier(job)).map(|job| job.id).collect(),
            run,
            target: target.id,
            reverted: BTreeMap::new(),
            cache: BTreeMap::new(),
            keys_max: usize::MAX,
        };
        for job in excused {
            let count = run.read_progress(job, None).await?.map_or(0, |progress| progress.receipts);
            for (key, stamp) in receipts.stamps(job, count).await? {
                receipts.reverted.entry(stamp).or_default().push((job, key));
            }
        }
        Ok(receipts)
    }

    /// Returns the keys and timestamps of a job's receipts.
    pub async fn stamps(&self, job: u64, count: u64) -> JobResult<Vec<(Key, Timestamp)>> {
        let mut stamps = Vec::new();
        for first in (0..count).step_by(FETCHED_RECEIPTS as usize) {
            let keys: Vec<Key> =
                (first..count.min(first + FETCHED_RECEIPTS)).map(|number| receipt_key(job, number)).collect();
            let found = self.run.member.get_many(&keys, &ReadOptions::default()).await?;
            stamps.extend(found.into_iter().filter_map(|(key, row)| Some((key, row?.value.stamp))));
        }
        Ok(stamps)
    }

    /// The timestamps of the pages of the undone jobs and of the undos.
    pub fn reverted_stamps(&self) -> Vec<Timestamp> {
        self.reverted.keys().copied().collect()
    }

    /// Reads one receipt of the job that is undone.
    pub async fn page(&self, number: u64) -> JobResult<PageKeys> {
        let missing = || format!("receipt {number} of job {} is missing or damaged", self.target);
        let page = self.read(&receipt_key(self.target, number)).await?;
        page.ok_or_else(|| Interruption::refused(FailureCode::FailureInternal, missing()))
    }

    async fn read(&self, key: &Key) -> JobResult<Option<PageKeys>> {
        let found = self.run.member.get_many(std::slice::from_ref(key), &ReadOptions::default()).await?;
        Ok(found.into_values().flatten().next().and_then(|FoundRow { value, .. }| {
            let keys = Receipt::decode(value.value).ok()?.changed.unwrap_or_default().keys()?;
            Some(PageKeys { committed_at: value.stamp, keys })
        }))
    }

    /// Returns the undone job or the undo that has written a version. Another shard can have used the same timestamp, so
    /// the receipt must list the key.
    pub async fn excused_writer(&mut self, key: &Key, stamp: Timestamp) -> JobResult<Option<u64>> {
        for (job, receipt) in self.reverted.get(&stamp).cloned().unwrap_or_default() {
            if !self.cache.contains_key(&receipt) {
                let keys = self.read(&receipt).await?.map(|page| page.keys).unwrap_or_default();
                if self.cache.len() >= CACHED_RECEIPTS {
                    self.cache.clear();
                }
                self.cache.insert(receipt.clone(), keys);
            }
            if self.cache[&receipt].binary_search(key).is_ok() {
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    /// Reads the selected keys of a page, as of `now`. Stops after the key at which the old rows reach `max_bytes`.
    pub async fn reverse(
        &mut self,
        page: &PageKeys,
        now: &Snapshot,
        resolver: &Resolver,
        max_bytes: u64,
    ) -> JobResult<Reversal> {
        let mut reversal = Reversal::default();
        let Some(first) = page.keys.first() else { return Ok(reversal) };
        // The job holds no history between its spans.
        let span = self.run.job.key_spans().into_iter().find(|span| span.contains(first));
        let count = page.keys.partition_point(|key| span.as_ref().is_none_or(|it| it.contains(key)));
        let (keys, rest) = page.keys.split_at(count.min(self.keys_max));
        let page = &PageKeys { committed_at: page.committed_at, keys: keys.to_vec() };
        let range = KeyRange::new(first.clone(), all_pages(&keys[keys.len() - 1]).end);
        let histories = self.histories(page, &range, now.at()).await?;
        let is_pending = |n: usize| histories[n].is_touched && resolver.choice.selects(&keys[n]);
        let needs_old_row =
            |n: usize| is_pending(n) && !(histories[n].is_overwritten && resolver.policy == OnConflict::Keep);
        let mut old: Vec<(Option<StoredRow>, u64)> = vec![(None, 0); page.keys.len()];
        let mut end = page.keys.len();
        let mut bytes = 0;
        let mut rows = self.run.client.snapshot(page.committed_at.previous()).stored(range, Timestamp::ZERO);
        'scan: while let Some(found) = rows.try_next().await? {
            for row in found {
                let owner = row.key.owner_of_page().filter(|_| row.kind == RowKind::Page);
                let key = owner.as_ref().map_or(&row.key, |(owner, _)| owner);
                let Some(n) = page.keys.binary_search(key).ok().filter(|n| needs_old_row(*n)) else {
                    continue;
                };
                if owner.is_none() && bytes >= max_bytes {
                    end = n;
                    break 'scan;
                }
                bytes += row.bytes() as u64;
                old[n].1 += row.bytes() as u64;
                if owner.is_none() {
                    old[n].0 = unless_expired(Some(row), now.at());
                }
            }
        }
        reversal.next = keys.get(end).or(rest.first()).cloned();
        self.keys_max = if end < keys.len() { 2 * end.max(1) } else { self.keys_max.saturating_mul(2) };
        for (n, (old, old_bytes)) in old.into_iter().enumerate().take(end) {
            let history = &histories[n];
            let is_kept = history.is_overwritten && resolver.policy != OnConflict::Overwrite;
            if is_pending(n) && (is_kept || old.is_some() || history.current_bytes.is_some()) {
                reversal.keys.push(Candidate {
                    key: keys[n].clone(),
                    old,
                    old_bytes,
                    current_bytes: history.current_bytes.unwrap_or(0),
                    is_changed: history.is_overwritten,
                    is_collection: history.heads.last().is_some_and(|(_, generation)| generation.is_some()),
                });
            }
        }
        Ok(reversal)
    }

    /// Reads the versions of the page's keys, from the page's own up to `now`.
    async fn histories(
        &mut self,
        page: &PageKeys,
        range: &KeyRange,
        now: Timestamp,
    ) -> JobResult<Vec<KeyHistory>> {
        let mut histories: Vec<KeyHistory> = page.keys.iter().map(|_| KeyHistory::default()).collect();
        let mut versions = self.run.client.versions(range.clone(), page.committed_at.previous(), now);
        while let Some(found) = versions.try_next().await? {
            for (key, version) in found {
                if let Ok(n) = page.keys.binary_search(&key) {
                    let is_own = version.stamp == page.committed_at;
                    let writer = self.excused_writer(&key, version.stamp).await?;
                    histories[n].add(&key, &version, is_own, !is_own && writer.is_none());
                    histories[n].is_touched &= !writer.is_some_and(|job| self.earlier_undos.contains(&job));
                } else if version.kind == RowKind::Page
                    && let Some((owner, generation)) = key.owner_of_page()
                    && let Ok(n) = page.keys.binary_search(&owner)
                {
                    histories[n].is_overwritten |= is_write_to_live_page(&histories[n], generation, &version);
                }
            }
        }
        Ok(histories)
    }
}

impl KeyHistory {
    fn add(&mut self, key: &Key, version: &Version, is_own: bool, is_foreign: bool) {
        self.is_touched |= is_own && !is_delete_record(version);
        self.is_overwritten |= is_foreign;
        self.current_bytes = version.value.as_ref().map(|value| (key.as_bytes().len() + value.len()) as u64);
        // Once the key counts as written, only its newest version matters, however often it was written.
        if self.is_overwritten {
            self.heads.clear();
        }
        let head = version.value.as_ref().and_then(|value| CollectionHead::parse(version.kind, value));
        self.heads.push((version.stamp, head.map(|head| head.generation)));
    }
}

/// Whether a client has changed a collection without writing its head. The pages that a copy writes before its head,
/// and the removal of dead pages, do not count.
fn is_write_to_live_page(history: &KeyHistory, generation: u64, page: &Version) -> bool {
    let head = history.heads.iter().rfind(|(stamp, _)| *stamp <= page.stamp);
    head.is_some_and(|(stamp, live)| *stamp != page.stamp && *live == Some(generation))
}
