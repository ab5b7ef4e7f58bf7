//! Admin requests for migrations (start, pause, resume, cancel, undo and list), and the history of finished
//! migrations.
//!
//! Each action is one compare-and-set on the job's record, where the code that drives the job picks it up.
//! This module moves no data; `membership_changes` does.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{MigrationId, NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::migration::{
    self, KEPT_MAX, KEPT_MS, MigrationAction, MigrationRefusal, MoveRequest, Stage,
};
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::metadata::system::{Counter, Listing, SystemKey};
use nodenomad_model::reports::state::MigrationState;
use nodenomad_model::schedule::ledger::MOVE_HOLD_MS;
use nodenomad_model::wire::{
    Direction, JobPhase, JobRecord, Migration, MigrationCheck, MigrationEnd, MigrationRecord, ReplicaRecord,
};
use nodenomad_net::wire::{self, AdminReply, MigrationBegin, MigrationRequestKind, MigrationStatus};
use prost::Message;

use super::migration_progress::{MigrationProgress, is_transferring};
use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch, StoredRecord};

/// Maximum number of jobs that are scanned. A cluster has far fewer at any time.
const JOBS_LISTED_MAX: usize = 10_000;
/// Maximum number of old migration records pruned when a migration ends, because a write has a limited number
/// of operations.
const PRUNE_BATCH_MAX: usize = 64;

impl Controller {
    /// Starts a migration. If the same migration is already in progress, returns its status.
    pub(crate) async fn migration_begin(
        &self,
        message: &MigrationBegin,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        let request = move_request(message);
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let settings = &cluster.settings;
        let jobs = self.running_migrations()?;
        if let Some((job, stamp)) = jobs.into_iter().find(|(job, _)| job.shard == message.shard) {
            if is_same_move(&job, request) {
                return Ok(status_reply(self.running_status(&job)));
            }
            if is_reverting(&job) {
                // The shard's placement is about to change, and the request may be valid afterward.
                return Err(AdminError::Busy(format!("migration {} is about to end", MigrationId(job.id))));
            }
            // Validate first: a request that would be refused anyway must not close another migration's undo
            // window.
            migration::check(&cluster.map, settings, &liveness, request)?;
            self.close_undo_window(&job, stamp).await?;
        }
        let plan = migration::begin(&cluster.map, settings, &liveness, request)?;
        let (id, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1)?;
        let (target, change) = match plan.proposal().add {
            Some(_) => self.metadata.allocate_replica_id(&cluster.map, change)?,
            None => (ReplicaId(0), change),
        };
        let job = plan.job(id, target, settings.undo_window_ms, self.clock.wall_ms());
        let job = JobRecord { requested_by: user.to_owned(), ..job };
        self.metadata.commit(self.metadata.add_job(change, &cluster.map, &job)?).await?;
        tracing::info!(shard = %request.shard, migration = %MigrationId(id), to = %request.to, "starting a migration");
        Ok(status_reply(self.running_status(&job)))
    }

    /// Closes the undo window of a migration that is otherwise complete, so that another job can run on its
    /// shard.
    pub(crate) async fn close_undo_window(
        &self,
        job: &JobRecord,
        read_at: Timestamp,
    ) -> Result<(), AdminError> {
        let Ok(kept) = migration::apply_action(job, MigrationAction::Keep, self.clock.wall_ms()) else {
            return Ok(());
        };
        if kept != *job {
            self.metadata.rewrite_job(&kept, read_at).await?;
        }
        let id = MigrationId(job.id);
        Err(AdminError::Busy(format!(
            "the undo window of migration {id} was still open; it is now closed, and the source replica is \
             being removed"
        )))
    }

    pub(crate) async fn migration_order(
        &self,
        message: &wire::MigrationRequest,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        let id = MigrationId(message.id);
        let order = match message.order() {
            MigrationRequestKind::OrderPause => MigrationAction::Pause,
            MigrationRequestKind::OrderResume => MigrationAction::Resume,
            MigrationRequestKind::OrderCancel => MigrationAction::Cancel,
            MigrationRequestKind::OrderUndo => MigrationAction::Undo,
            MigrationRequestKind::OrderUnspecified => {
                return Err(AdminError::Invalid(
                    "this node does not support the requested migration action".to_owned(),
                ));
            }
        };
        let jobs = self.running_migrations()?;
        let Some((job, stamp)) = jobs.into_iter().find(|(job, _)| job.id == id.0) else {
            let ended = self.metadata.read(&SystemKey::Migration(id))?;
            return Err(match ended {
                Some(_) => AdminError::Forbidden(format!("migration {id} has already ended")),
                None => AdminError::NotFound(format!("migration {id} does not exist")),
            });
        };
        let mut changed = migration::apply_action(&job, order, self.clock.wall_ms())?;
        if order == MigrationAction::Undo {
            let (cluster, liveness) = self.cluster_and_liveness()?;
            migration::check_undo(&cluster.map, &cluster.settings, &liveness, &job)?;
        }
        if changed != job {
            changed.last_action = Some(self.attribution(user));
            self.metadata.rewrite_job(&changed, stamp).await?;
            tracing::info!(migration = %id, ?order, "applied an admin action to a migration");
        }
        Ok(status_reply(self.running_status(&changed)))
    }

    /// Returns the migrations in progress. Reads the store, because the view may lag slightly.
    fn running_migrations(&self) -> Result<Vec<(JobRecord, Timestamp)>, AdminError> {
        let rows = self.metadata.list(Listing::Jobs, JOBS_LISTED_MAX)?.into_iter();
        let jobs = rows.filter_map(|row| Some((JobRecord::decode(row.value).ok()?, row.stamp)));
        Ok(jobs.filter(|(job, _)| job.migration.is_some()).collect())
    }

    /// Lists the migrations that are in progress or ended within the last day, oldest first.
    pub fn migration_list(&self) -> Result<AdminReply, AdminError> {
        let now_ms = self.clock.wall_ms();
        // Read the running migrations first. Otherwise, a migration that ends between the two reads would be
        // in neither list.
        let running = self.running_migrations()?;
        let ended = self.metadata.list(Listing::Migrations, KEPT_MAX + 1)?.into_iter();
        let ended = ended.filter_map(|row| MigrationRecord::decode(row.value).ok());
        let recent = |record: &MigrationRecord| now_ms.saturating_sub(record.ended_at_ms) <= KEPT_MS;
        let mut all: Vec<MigrationStatus> =
            ended.filter(recent).map(|record| ended_status(&record)).collect();
        all.extend(running.iter().map(|(job, _)| self.running_status(job)));
        // If a migration is in both lists, keep the first entry, which has its outcome.
        all.sort_by_key(|status| status.id);
        all.dedup_by_key(|status| status.id);
        Ok(AdminReply { migrations: all, ..AdminReply::default() })
    }

    /// Adds the outcome of a migration to `change`, and prunes old migration records.
    pub(crate) fn record_migration_end(
        &self,
        change: MetadataBatch,
        job: &JobRecord,
        replicas: &[ReplicaRecord],
    ) -> Result<MetadataBatch, MetaError> {
        let Some(migration) = &job.migration else { return Ok(change) };
        let now_ms = self.clock.wall_ms();
        let progress = self.state.progress.get(MigrationId(job.id)).unwrap_or_default();
        let record = MigrationRecord {
            id: job.id,
            shard: job.shard,
            migration: Some(Migration { p99_after_us: progress.p99_after_us, ..migration.clone() }),
            phase: job.phase,
            end: migration::end(migration, replicas).into(),
            started_at_ms: job.started_at_ms,
            ended_at_ms: now_ms,
        };
        let key = SystemKey::Migration(MigrationId(job.id));
        let mut change = change.put(&key, record.encode_to_vec(), None);
        let kept = self.metadata.list(Listing::Migrations, KEPT_MAX + 1)?;
        let excess = (kept.len() + 1).saturating_sub(KEPT_MAX);
        let is_old = |(n, row): &(usize, &StoredRecord)| {
            let ended_at_ms = MigrationRecord::decode(&row.value[..]).map_or(0, |record| record.ended_at_ms);
            *n < excess || now_ms.saturating_sub(ended_at_ms) > KEPT_MS
        };
        for (_, row) in kept.iter().enumerate().filter(is_old).take(PRUNE_BATCH_MAX) {
            change = change.delete(&row.key, row.stamp);
        }
        Ok(change)
    }

    /// Returns the shards with a recent migration that was reverted or failed, and for how many more milliseconds the
    /// cluster does not rebalance them. The latest migration of a shard comes last.
    pub(crate) fn recently_reverted(&self, map: &ShardMap) -> Result<Vec<(ShardId, u64)>, MetaError> {
        let now_ms = self.clock.wall_ms();
        let ended = self.metadata.list(Listing::Migrations, KEPT_MAX + 1)?.into_iter();
        let ended = ended.filter_map(|row| MigrationRecord::decode(row.value).ok());
        let left_ms =
            |record: &MigrationRecord| MOVE_HOLD_MS.checked_sub(now_ms.saturating_sub(record.ended_at_ms));
        let back = ended.filter(|record| suspends_rebalancing(map, record));
        Ok(back.filter_map(|record| Some((ShardId(record.shard), left_ms(&record)?))).collect())
    }

    fn running_status(&self, job: &JobRecord) -> MigrationStatus {
        let migration = job.migration.clone().unwrap_or_default();
        let progress = self.state.progress.get(MigrationId(job.id)).unwrap_or_default();
        let is_cut_over = migration.cut_over_at_ms != 0;
        let spent_ms = self.clock.wall_ms().saturating_sub(migration.cut_over_at_ms);
        let window_is_open = is_cut_over
            && matches!(migration.direction(), Direction::Forward | Direction::Paused | Direction::Back);
        let left_ms = migration.undo_window_ms.saturating_sub(spent_ms);
        let (bytes_done, bytes_total) = match is_cut_over {
            true => (migration.bytes, migration.bytes),
            false if is_transferring(job) => (progress.bytes_done, progress.bytes_total),
            false => (progress.bytes_total, progress.bytes_total),
        };
        let is_copying = is_transferring(job) && migration.direction() == Direction::Forward;
        MigrationStatus {
            stage: Stage::of(job.phase(), progress.joined).to_string(),
            state: state(job.phase(), &migration, &progress).to_string(),
            bytes_done,
            bytes_total,
            bytes_per_s: if is_copying { progress.bytes_per_s } else { 0 },
            left_ms: if is_copying { progress.left_ms } else { 0 },
            write_pause_us: migration.write_pause_us.max(progress.write_pause_us),
            reason: reason(&migration, &progress),
            started_at_ms: job.started_at_ms,
            undo_left_ms: if window_is_open { left_ms } else { 0 },
            p99_before_us: migration.p99_before_us.max(progress.p99_before_us),
            p99_during_us: if is_cut_over { migration.p99_during_us } else { progress.p99_during_us },
            p99_after_us: progress.p99_after_us,
            ..base_status(job.id, job.shard, job.phase(), &migration)
        }
    }
}

/// Converts the wire message to a migration request.
pub(crate) fn move_request(begin: &MigrationBegin) -> MoveRequest {
    MoveRequest {
        shard: ShardId(begin.shard),
        from: Some(begin.from_node).filter(|from| *from != 0).map(NodeId),
        to: NodeId(begin.to_node),
        force: begin.force,
        keep_p99_us: begin.keep_p99_us,
    }
}

/// Returns true if a job is being undone or rolled back.
fn is_reverting(job: &JobRecord) -> bool {
    let direction = job.migration.as_ref().map(|migration| migration.direction());
    matches!(direction, Some(Direction::Undo | Direction::Back))
}

/// Returns true if `job` is the migration that `request` asks for.
fn is_same_move(job: &JobRecord, request: MoveRequest) -> bool {
    let Some(migration) = &job.migration else { return false };
    let to = migration.target.as_ref().is_some_and(|target| target.node == request.to.0);
    let from =
        migration.source.as_ref().is_some_and(|source| request.from.is_none_or(|from| from.0 == source.node));
    to && from && !matches!(migration.direction(), Direction::Back | Direction::Undo)
}

fn status_reply(status: MigrationStatus) -> AdminReply {
    AdminReply { migrations: vec![status], ..AdminReply::default() }
}

fn base_status(id: u64, shard: u64, phase: JobPhase, migration: &Migration) -> MigrationStatus {
    let check = match migration.check() {
        _ if Stage::of(phase, true) <= Stage::Verify => "",
        MigrationCheck::Files => "files",
        MigrationCheck::Majority => "majority",
        MigrationCheck::Full => "full",
    };
    MigrationStatus {
        check: check.to_owned(),
        id,
        shard,
        source_node: migration.source.as_ref().map_or(0, |source| source.node),
        target_node: migration.target.as_ref().map_or(0, |target| target.node),
        keep_p99_us: migration.keep_p99_us,
        p99_before_us: migration.p99_before_us,
        p99_during_us: migration.p99_during_us,
        p99_after_us: migration.p99_after_us,
        ..MigrationStatus::default()
    }
}

fn state(phase: JobPhase, migration: &Migration, progress: &MigrationProgress) -> MigrationState {
    let served = matches!(phase, JobPhase::JobRemove | JobPhase::JobDone);
    match migration.direction() {
        Direction::Undo if served => MigrationState::Undone,
        Direction::Forward | Direction::Paused | Direction::Back | Direction::Keep if served => {
            MigrationState::Done
        }
        Direction::Paused => MigrationState::Paused,
        _ if progress.waits_for.is_some() => MigrationState::Waiting,
        _ => MigrationState::Running,
    }
}

fn reason(migration: &Migration, progress: &MigrationProgress) -> String {
    match migration.direction() {
        Direction::Back if migration.because.is_empty() => "the migration was cancelled".to_owned(),
        Direction::Back => migration.because.clone(),
        _ => progress.waits_for.map_or_else(String::new, |waits| waits.to_string()),
    }
}

/// Returns the status of a finished migration.
pub(crate) fn ended_status(record: &MigrationRecord) -> MigrationStatus {
    let migration = record.migration.clone().unwrap_or_default();
    let (state, reason) = match record.end() {
        MigrationEnd::EndDone => (MigrationState::Done, String::new()),
        MigrationEnd::EndUndone => (MigrationState::Undone, String::new()),
        MigrationEnd::EndRolledBack => {
            (MigrationState::RolledBack, reason(&migration, &MigrationProgress::default()))
        }
        MigrationEnd::EndFailed | MigrationEnd::EndUnspecified => (
            MigrationState::Failed,
            "the shard's membership is not the one that the migration was planned for".to_owned(),
        ),
    };
    MigrationStatus {
        stage: Stage::of(record.phase(), true).to_string(),
        state: state.to_string(),
        bytes_done: migration.bytes,
        bytes_total: migration.bytes,
        write_pause_us: migration.write_pause_us,
        reason,
        started_at_ms: record.started_at_ms,
        ended_at_ms: record.ended_at_ms,
        ..base_status(record.id, record.shard, record.phase(), &migration)
    }
}

impl From<MigrationRefusal> for AdminError {
    fn from(refusal: MigrationRefusal) -> AdminError {
        let text = refusal.to_string();
        match refusal {
            MigrationRefusal::NoShard(_) | MigrationRefusal::NoNode(_) | MigrationRefusal::NotUnderWay(_) => {
                AdminError::NotFound(text)
            }
            MigrationRefusal::There { .. } | MigrationRefusal::NotThere { .. } => AdminError::Invalid(text),
            MigrationRefusal::Votes { .. } | MigrationRefusal::NoVote { .. } => AdminError::Invalid(text),
            MigrationRefusal::Reelected { .. } => AdminError::Forbidden(text),
            MigrationRefusal::NoRoom { .. }
            | MigrationRefusal::Together { .. }
            | MigrationRefusal::Policy { .. }
            | MigrationRefusal::Required(_)
            | MigrationRefusal::Drains { .. } => AdminError::Forbidden(text),
            MigrationRefusal::NoMember { .. }
            | MigrationRefusal::Silent { .. }
            | MigrationRefusal::NoQuorum { .. } => AdminError::Forbidden(text),
            MigrationRefusal::Moving(..) | MigrationRefusal::TooMany => AdminError::Conflict(text),
            MigrationRefusal::CutOver(_)
            | MigrationRefusal::NotCutOver(_)
            | MigrationRefusal::GoingBack(_)
            | MigrationRefusal::WindowOver(_) => AdminError::Forbidden(text),
            // The cluster's own jobs are short, so a retry will soon succeed.
            MigrationRefusal::Busy { .. } => AdminError::Busy(text),
        }
    }
}

/// Returns true if a migration was reverted or has failed, unless both of its nodes are leaving: rebalancing cannot
/// repeat such a migration, and the remaining nodes must be able to share the shard's load.
fn suspends_rebalancing(map: &ShardMap, record: &MigrationRecord) -> bool {
    let mut ends = record.migration.iter().flat_map(|it| [it.source, it.target]).flatten();
    let stays =
        |end: ReplicaRecord| map.node(NodeId(end.node)).is_some_and(|it| it.state == NodeState::Member);
    record.end() != MigrationEnd::EndDone && ends.any(stays)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::NodeRecord;

    #[test]
    fn rollback_between_leaving_nodes_does_not_suspend_rebalancing() {
        let mut map = ShardMap::default();
        for (node, state) in [(1, "member"), (2, "draining"), (3, "left")] {
            let record = NodeRecord { node, state: state.to_owned(), ..NodeRecord::default() };
            map.set(&SystemKey::Node(NodeId(node)).key(), Some(&record.encode_to_vec()), Timestamp(1))
                .unwrap();
        }
        let suspends = |source: u64, target: u64, end: MigrationEnd| {
            let [source, target] =
                [source, target].map(|node| Some(ReplicaRecord { node, ..Default::default() }));
            let migration = Some(Migration { source, target, ..Default::default() });
            suspends_rebalancing(&map, &MigrationRecord { migration, end: end.into(), ..Default::default() })
        };
        assert!(suspends(1, 2, MigrationEnd::EndRolledBack));
        assert!(suspends(2, 1, MigrationEnd::EndFailed));
        assert!(!suspends(2, 3, MigrationEnd::EndRolledBack));
        assert!(!suspends(2, 1, MigrationEnd::EndDone));
    }

    #[test]
    fn concurrent_migration_is_a_conflict_and_late_action_is_forbidden() {
        let moving = MigrationRefusal::Moving(ShardId(1), MigrationId(7));
        assert!(matches!(AdminError::from(moving), AdminError::Conflict(_)));
        assert!(matches!(
            AdminError::from(MigrationRefusal::CutOver(MigrationId(7))),
            AdminError::Forbidden(_)
        ));
    }
}
