//! Deletes all keys of a range, for [`Client::delete_prefix`], `FLUSHDB`, `FLUSHALL` and `nomad kv del --prefix`.
//!
//! A data job deletes the keys on disk. The client deletes the keys of the memory tier, which has no transactions. A
//! deletion is not atomic, and skips the rows of graphs and views. The pages of collections are left to the garbage
//! collector, as after the deletion of one key.

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::jobs::bulk::{Action, Kind, Operation, Plan, Request};
use nodenomad_model::jobs::data_job::wire::Range;
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobRequest, JobState, JobStatus};
use nodenomad_model::metadata::access::Verb;

use crate::data::batch::BatchOperation;
use crate::data::range::{ListedKey, RangeQuery};
use crate::effects::Effects;
use crate::error::Error;
use crate::kv::Client;
use crate::schema::SchemaError;

/// Decides whether a deletion may go on without waiting for its pending deletes, whose keys have this number and size.
#[doc(hidden)]
pub type MayBuffer<'a> = &'a (dyn Fn(usize, usize) -> bool + Sync);

/// The result of [`Client::delete_prefix`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixDeletion {
    /// The number of deleted keys.
    pub deleted: u64,
    /// The job that has deleted the keys on disk, if there was one. `nomad job undo` brings those keys back.
    pub job: Option<u64>,
    /// The prefixes of the graphs and views whose rows were left as they are.
    pub skipped: Vec<Bytes>,
}

impl Client {
    /// Deletes all keys that start with `prefix`, and waits until they are gone. The deletion is not atomic, and the
    /// client's timeout applies to each step. It needs permission to write the whole prefix, and to read the keys of the
    /// memory tier in it.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the prefix is empty or has keys with `writes=available`, and [`Error::Conflict`] if another
    /// job reserves the keys. After [`Error::Unknown`], the job may continue; the same call waits for it again.
    pub async fn delete_prefix(&self, prefix: &[u8]) -> Result<PrefixDeletion, Error> {
        if prefix.is_empty() {
            return Err(self.refusal("the prefix is empty, so all keys would be deleted".to_owned()));
        }
        let range = self.1.with_prefix(prefix)?;
        if range.start.is_system() {
            return Err(self.refusal("keys that start with `_/` are reserved for the cluster".to_owned()));
        }
        let plan = self.plan_bulk(&Request::new(Operation::Delete, range.clone(), &[Verb::Write])).await?;
        // These keys are listed only after the job, when it is too late for a refusal.
        for in_memory in ranges_in_tier(&plan, true) {
            self.first_key(in_memory).await?;
        }
        self.delete_planned(&range, &plan, false, &|_, _| true).await
    }
}

#[doc(hidden)]
impl Client {
    /// Executes the plan of a deletion. With `supersede`, it replaces a deletion of the same keys that an error has
    /// stopped. Any other halted job refuses it, because no user has agreed to give up that job's undo.
    pub async fn delete_planned(
        &self,
        range: &KeyRange,
        plan: &Plan,
        supersede: bool,
        may_buffer: MayBuffer<'_>,
    ) -> Result<PrefixDeletion, Error> {
        let own = ranges_in_tier(plan, true);
        let on_disk = ranges_in_tier(plan, false);
        let effects = Effects::default();
        let mut job = None;
        if self.may_have_keys(&on_disk).await? {
            let kind = Some(JobKind::Delete(Range::new(range)));
            let is_repeated = |job: &DataJob| job.state() == JobState::Stopped && job.kind() == kind.as_ref();
            let supersedes =
                |halted: &[JobStatus]| supersede && halted.iter().flat_map(|it| &it.job).all(is_repeated);
            let request = JobRequest { kind: kind.clone(), ..JobRequest::default() };
            let id = self.start_or_supersede(request, &supersedes).await?.job.id;
            let ended = self.wait_for_job(id, true, &|_| {}).await?.job.unwrap_or_default();
            self.job_result(&ended).map_err(|error| match error {
                SchemaError::Request(error) => error,
                other => self.refusal(other.to_string()),
            })?;
            effects.commit(ended.counts().changed);
            job = Some(id);
        }
        self.delete_ranges(&own, &effects, may_buffer).await.map_err(|error| effects.error(error))?;
        let skipped = plan.with_action(Action::Skip).map(|span| span.prefix.clone()).collect();
        Ok(PrefixDeletion { deleted: effects.committed(), job, skipped })
    }

    /// A job can delete keys that its user is not allowed to read.
    async fn may_have_keys(&self, ranges: &[KeyRange]) -> Result<bool, Error> {
        match self.has_any_key(ranges).await {
            Err(Error::Forbidden(_)) => Ok(true),
            found => found,
        }
    }

    /// Deletes the keys of `ranges` in concurrent batches, without a job. `effects` counts them.
    pub async fn delete_ranges(
        &self,
        ranges: &[KeyRange],
        effects: &Effects,
        may_buffer: MayBuffer<'_>,
    ) -> Result<(), Error> {
        for database in (0..Database::COUNT).filter_map(Database::new) {
            let parts: Vec<KeyRange> =
                ranges.iter().map(|range| range.intersection(&database.range())).collect();
            for part in parts.into_iter().filter(|part| !part.is_empty()) {
                let deleted = self.database(database).delete_range(part, may_buffer).await;
                effects.commit(effects.record(0, deleted)?);
            }
        }
        Ok(())
    }

    /// Deletes the keys in a range of the client's database, and returns their number.
    async fn delete_range(&self, range: KeyRange, may_buffer: MayBuffer<'_>) -> Result<u64, Error> {
        let mut keys = self.keys(RangeQuery::new(range));
        let mut deletes = self.batcher();
        let mut pending = (0, 0);
        loop {
            let key = match keys.try_next().await {
                Ok(Some(listed)) => listed.key,
                Ok(None) => return Ok(deletes.finish().await?.applied),
                Err(error) => return Err(deletes.abort(error).await),
            };
            pending = (pending.0 + 1, pending.1 + key.len());
            if let Err(error) = deletes.push(BatchOperation::Delete { key }).await {
                return Err(deletes.abort(error).await);
            }
            if !may_buffer(pending.0, pending.1) {
                deletes.flush().await?;
                pending = (0, 0);
            }
        }
    }

    /// Whether any of the ranges has a key.
    pub async fn has_any_key(&self, ranges: &[KeyRange]) -> Result<bool, Error> {
        for range in ranges {
            if self.first_key(range.clone()).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the first key of a range, if it has one.
    pub async fn first_key(&self, range: KeyRange) -> Result<Option<ListedKey>, Error> {
        // A node counts the pages of collections toward a limit, so a limit of one would take a request for each.
        self.keys(RangeQuery::new(range)).try_next().await
    }
}

/// The ranges that a deletion empties in the memory tier, or else on disk.
fn ranges_in_tier(plan: &Plan, is_memory: bool) -> Vec<KeyRange> {
    let spans = plan.with_action(Action::Write).filter(|span| (span.kind == Kind::Memory) == is_memory);
    spans.map(|span| span.range.clone()).collect()
}
