//! Reads and writes the record of history cuts ([`nodenomad_model::jobs::history_cut`]).

use std::cmp::Reverse;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::bulk::needs;
use nodenomad_model::jobs::data_job::{DataJob, JobState, grants};
use nodenomad_model::jobs::history_cut::{CutCause, CutRange, HistoryCut, HistoryCuts};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::delete_record::DELETE_RECORDS_SINCE;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::wire::Owner;
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch, MetadataStore};
use crate::metadata_view::ClusterMetadata;

impl MetadataStore {
    fn cuts(&self) -> Result<(HistoryCuts, Option<Timestamp>), MetaError> {
        let (stored, stamp) = self.read(&SystemKey::HistoryCuts)?.unzip();
        let cuts = HistoryCuts::decode(stored.unwrap_or_default());
        Ok((cuts.map_err(|error| MetaError::Damaged(format!("the history cuts: {error}")))?, stamp))
    }

    /// Returns the unresolved cuts with their commands. A restore keeps existing keys, so the newest source comes first.
    pub fn open_cuts(&self) -> Result<Vec<HistoryCut>, MetaError> {
        let is_stopped = |id| {
            let stored = self.read(&SystemKey::DataJob(id)).ok().flatten();
            stored.is_some_and(|(job, _)| {
                DataJob::decode(job).is_ok_and(|job| job.state() == JobState::Stopped)
            })
        };
        let mut open = self.cuts()?.0.open;
        open.sort_by_key(|cut| Reverse(cut.source_at));
        Ok(open.into_iter().map(|cut| HistoryCut { commands: cut.remedy(is_stopped), ..cut }).collect())
    }
}

impl Controller {
    /// Returns the prefixes of the graphs that `user` can read, and whose rows await a restore.
    pub fn incomplete_graphs(&self, user: Option<&str>) -> Result<Vec<Bytes>, MetaError> {
        let cluster = self.view.current();
        // The view can still have a cut that the caller's restore has just resolved.
        let cuts = self.metadata.cuts()?.0.open;
        let mut prefixes = Vec::new();
        for guard in cluster.fences.guards().filter(|guard| guard.owner() == Owner::Graph) {
            if let Ok(keys) = prefix_range(&guard.prefix)
                && cuts.iter().any(|cut| cut.awaits_restore(&keys))
                && grants(&cluster.access, user, &needs(&[Verb::Read], &keys)).is_ok()
            {
                prefixes.push(Bytes::copy_from_slice(&guard.prefix));
            }
        }
        Ok(prefixes)
    }

    /// Returns the keys in which a new job resolves cuts ([`HistoryCuts::plan_restore`]).
    pub(crate) fn cut_ranges(
        &self,
        cluster: &ClusterMetadata,
        job: &DataJob,
    ) -> Result<Vec<CutRange>, AdminError> {
        let planned = self.metadata.cuts()?.0.plan_restore(job, &cluster.data_jobs, self.clock.peek().ms());
        planned.map_err(|refusal| AdminError::Invalid(refusal.to_string()))
    }

    /// Adds a change of the record to a batch.
    pub(crate) fn edit_cuts(
        &self,
        batch: MetadataBatch,
        edit: impl FnOnce(&mut HistoryCuts),
    ) -> Result<MetadataBatch, MetaError> {
        let (mut cuts, stamp) = self.metadata.cuts()?;
        edit(&mut cuts);
        if self.view.current().map.cluster_version() < DELETE_RECORDS_SINCE {
            cuts.open.iter_mut().for_each(|cut| cut.history.clear());
        }
        cuts.compact();
        Ok(batch.put(&SystemKey::HistoryCuts, cuts.encode_to_vec(), stamp))
    }

    /// Extends a batch, so that it records new cuts, stops their jobs and feeds, and makes the next backup a full one.
    pub(crate) fn cut_history(
        &self,
        mut batch: MetadataBatch,
        cluster: &ClusterMetadata,
        mut new: Vec<HistoryCut>,
    ) -> Result<MetadataBatch, AdminError> {
        let now = self.clock.now();
        let mut stopped = Vec::new();
        for before in cluster.data_jobs.unfinished() {
            let Some(cut) = new.iter_mut().find(|cut| cut.stops(before)) else { continue };
            cut.jobs.push(before.id);
            let mut after = DataJob::clone(before);
            after.cut(&new, now);
            batch = self.replace_job(batch, before, &after)?;
            stopped.push(after);
        }
        if stopped.iter().any(|job| job.freezes || job.is_client_driven()) {
            batch = self.edit_fences(batch, |fences| Ok(fences.advanced()))?.0;
        }
        batch = self.break_feeds(batch, cluster, &new)?;
        batch = batch.check(&SystemKey::DataJobCounter, self.job_counter(cluster)?);
        batch = batch.put(&SystemKey::LastRecovery, "", self.metadata.stamp(&SystemKey::LastRecovery)?);
        Ok(self.edit_cuts(batch, |cuts| {
            new.into_iter().for_each(|cut| cuts.add(cut, now));
            stopped.iter().for_each(|job| cuts.end_restore(job, now));
        })?)
    }

    /// Records that all disks were restored from snapshots, unless a recovery was recorded at `since` or later.
    pub async fn record_restored_disks(&self, since: Timestamp) -> Result<(), AdminError> {
        self.retry_conflicts(|| async move {
            let cluster = self.view.current();
            if cluster.recovered_at < since {
                let cut = HistoryCut::of_shards(CutCause::RestoredDisks, &[KeyRange::user()], 0);
                let batch = self.cut_history(MetadataBatch::default(), &cluster, vec![cut])?;
                self.metadata.commit(batch).await?;
                tracing::warn!("the disks were restored from snapshots; see nomad recover status");
            }
            Ok(())
        })
        .await
    }

    /// Changes a cut, unless it is already resolved.
    pub async fn update_cut(
        &self,
        id: u64,
        edit: &(dyn Fn(&mut HistoryCut) + Sync),
    ) -> Result<(), AdminError> {
        self.retry_conflicts(|| async move {
            if !(1..=self.metadata.cuts()?.0.last_id).contains(&id) {
                return Err(AdminError::NotFound(format!("there is no history cut {id}")));
            }
            let batch = self.edit_cuts(MetadataBatch::default(), |cuts| {
                cuts.open.iter_mut().filter(|cut| cut.id == id).for_each(edit);
            })?;
            self.metadata.commit(batch).await?;
            Ok(())
        })
        .await
    }
}
