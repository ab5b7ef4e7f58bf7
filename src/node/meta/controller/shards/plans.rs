//! Migration plans: serves admin requests for plans and executes their steps.
//!
//! Each step is one metadata change that is conditional on the plan's record as it was read. A new meta
//! leader continues from the stored record.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{MigrationId, PlanId, ShardId};
use nodenomad_model::jobs::job::plan::{self, PLANS_MAX, PlanRefusal, PlanStep, PlannedMoveStatus};
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::metadata::system::{Counter, Listing, SystemKey};
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_model::wire::{JobRecord, MigrationEnd, MigrationRecord, PlanRecord, PlannedMove};
use nodenomad_net::wire::{self, AdminReply};
use prost::Message;

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};

impl Controller {
    /// Starts to execute a plan.
    pub(crate) async fn plan_apply(
        &self,
        request: &wire::PlanApply,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        self.end_completed_plan().await?;
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let (map, settings, now_ms) = (&cluster.map, &cluster.settings, self.clock.wall_ms());
        let plan = plan::begin(map, settings, &liveness, &request.made_for, &request.moves, now_ms)?;
        let (id, mut change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1)?;
        let known = self.metadata.list(Listing::Plans, PLANS_MAX)?;
        if let Some(oldest) = known.first().filter(|_| known.len() >= PLANS_MAX) {
            change = change.delete(&oldest.key, oldest.stamp);
        }
        let plan = PlanRecord { id, requested_by: user.to_owned(), ..plan };
        let name = SystemKey::Plan(PlanId(id));
        self.metadata.commit(change.put(&name, plan.encode_to_vec(), None)).await?;
        tracing::info!(plan = %PlanId(id), moves = plan.moves.len(), "starting a plan");
        Ok(AdminReply { plans: vec![plan], ..AdminReply::default() })
    }

    /// Records the end of the active plan if all its moves have cut over. Clients show such a plan as done at once, so
    /// it must not block the next plan until the controller's next round.
    async fn end_completed_plan(&self) -> Result<(), AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let Some(active) = plan::active(&cluster.map) else { return Ok(()) };
        let name = SystemKey::Plan(PlanId(active.id));
        let stamp = self.metadata.stamp_if_equal(&name, active)?.ok_or(MetaError::Conflict)?;
        if let PlanStep::Rewrite(record) = self.next_step(active, &cluster.map, &cluster.settings, &liveness)
            && record.ended_at_ms != 0
        {
            self.commit_plan(MetadataBatch::default(), &record, stamp).await?;
            self.sync_view().await?;
        }
        Ok(())
    }

    /// Lists the running plans and the most recently ended ones, oldest first.
    pub fn plan_list(&self) -> Result<AdminReply, AdminError> {
        let rows = self.metadata.list(Listing::Plans, PLANS_MAX)?.into_iter();
        let plans = rows.filter_map(|row| PlanRecord::decode(row.value).ok()).collect();
        Ok(AdminReply { plans, ..AdminReply::default() })
    }

    /// Stops a plan from starting any more migrations.
    pub(crate) async fn plan_stop(&self, id: PlanId) -> Result<AdminReply, AdminError> {
        let name = SystemKey::Plan(id);
        let (plan, read_at) =
            self.metadata.record::<PlanRecord>(&name, id)?.ok_or(PlanRefusal::NoPlan(id))?;
        let stopped = if plan.ended_at_ms == 0 { plan::stopped(&plan) } else { plan.clone() };
        if stopped != plan {
            self.metadata.write(&name, &stopped, Some(read_at)).await?;
            tracing::info!(plan = %id, "stopped a plan");
        }
        Ok(AdminReply { plans: vec![stopped], ..AdminReply::default() })
    }

    /// Runs the next step of the active plan. Returns true if a plan is active.
    pub(crate) async fn drive_plan(&self, round: &ControllerRound<'_>) -> Result<bool, MetaError> {
        let (map, settings) = (&round.cluster.map, &round.cluster.settings);
        let Some(active) = plan::active(map) else { return Ok(false) };
        let name = SystemKey::Plan(PlanId(active.id));
        let Some(stamp) = self.metadata.stamp_if_equal(&name, active)? else {
            return Ok(true); // the plan changed after this view was taken; the next round sees the change
        };
        let (change, record) = match self.next_step(active, map, settings, round.liveness) {
            PlanStep::Wait(None) => return Ok(true),
            PlanStep::Wait(Some(because)) => {
                tracing::debug!(plan = %PlanId(active.id), because, "a plan is waiting");
                return Ok(true);
            }
            PlanStep::Close(job) => {
                let shard = ShardId(job.shard);
                // An admin request may have changed the job since the view was taken.
                if let Some(known) = map.job(shard)
                    && let Some(stamp) = self.metadata.stamp_if_equal(&SystemKey::Job(shard), known)?
                {
                    self.metadata.rewrite_job(&job, stamp).await?;
                }
                return Ok(true);
            }
            PlanStep::Rewrite(record) => (MetadataBatch::default(), record),
            PlanStep::Begin { index, proposed } => {
                let (id, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1)?;
                let (target, change) = self.metadata.allocate_replica_id(map, change)?;
                let job = proposed.job(id, target, settings.undo_window_ms, self.clock.wall_ms());
                let job = JobRecord { requested_by: active.requested_by.clone(), ..job };
                let mut record = active.clone();
                record.moves[index].migration = id;
                (self.metadata.add_job(change, map, &job)?, record)
            }
        };
        self.commit_plan(change, &record, stamp).await?;
        Ok(true)
    }

    fn next_step(
        &self,
        active: &PlanRecord,
        map: &ShardMap,
        settings: &Settings,
        liveness: &Liveness,
    ) -> PlanStep {
        // Read the job first, because one write deletes the job and adds the record of its outcome.
        let status_of = |planned: &PlannedMove| match self.job_of(planned) {
            Ok(Some(job)) if plan::is_served(&job) => PlannedMoveStatus::Served,
            Ok(Some(_)) | Err(_) => PlannedMoveStatus::UnderWay,
            Ok(None) => self
                .migration_end(MigrationId(planned.migration))
                .map_or(PlannedMoveStatus::Forgotten, PlannedMoveStatus::Ended),
        };
        plan::next(active, map, settings, liveness, status_of, self.clock.wall_ms())
    }

    /// Commits `change` together with a plan's new record, if the stored record still has the timestamp `read_at`.
    async fn commit_plan(
        &self,
        change: MetadataBatch,
        record: &PlanRecord,
        read_at: Timestamp,
    ) -> Result<(), MetaError> {
        let name = SystemKey::Plan(PlanId(record.id));
        self.metadata.commit(change.put(&name, record.encode_to_vec(), Some(read_at))).await?;
        if record.ended_at_ms != 0 {
            tracing::info!(plan = %PlanId(record.id), stopped = record.stopped, "a plan has ended");
        }
        Ok(())
    }

    /// Returns the job that executes a planned move, if that job is running.
    fn job_of(&self, planned: &PlannedMove) -> Result<Option<JobRecord>, MetaError> {
        let stored = self.metadata.read(&SystemKey::Job(ShardId(planned.shard)))?;
        let job = stored.and_then(|(value, _)| JobRecord::decode(value).ok());
        Ok(job.filter(|job| job.id == planned.migration))
    }

    fn migration_end(&self, id: MigrationId) -> Option<MigrationEnd> {
        let (value, _) = self.metadata.read(&SystemKey::Migration(id)).ok()??;
        Some(MigrationRecord::decode(value).ok()?.end())
    }
}

impl From<PlanRefusal> for AdminError {
    fn from(refusal: PlanRefusal) -> AdminError {
        let text = refusal.to_string();
        match refusal {
            PlanRefusal::Empty | PlanRefusal::TooLong(_) | PlanRefusal::Twice(_) => AdminError::Invalid(text),
            PlanRefusal::NoPlan(_) => AdminError::NotFound(text),
            PlanRefusal::Another(_) => AdminError::Conflict(text),
            PlanRefusal::Changed | PlanRefusal::Move { .. } => AdminError::Forbidden(text),
        }
    }
}
