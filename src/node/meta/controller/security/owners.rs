//! Lists the background work that has an owner ([`nodenomad_model::jobs::work_owner`]), and changes that owner.
//!
//! A change of users or roles that would stop such work needs a [`Handover`]. The new owner is stored in the same batch
//! as the change, so the work does not pause.
//!
//! ## Invariants and what guards each
//!
//! - Nothing that is written after its owner has lost a permission reaches a view or a backup location: guarded by
//!   `cluster::owners::a_view_runs_only_with_the_permissions_of_its_owner`,
//!   `cluster::owners::backups_stop_when_their_owner_is_removed`.

use nodenomad_model::jobs::work_owner::WORK_OWNERS_SINCE;
use nodenomad_model::metadata::access::{Directory, Rule, Verb};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reason::{STOPS_WORK, fill};
use nodenomad_model::wire::{BackupLog, BackupSchedule, FeedRecord, Owner, WorkOwner};
use nodenomad_net::wire::{Handover, ViewRecord};
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

/// The record of work that the cluster does for a user.
pub enum Work {
    View(ViewRecord),
    Feed(FeedRecord),
    Schedule(BackupSchedule),
    Log(BackupLog),
}

impl Work {
    /// The name in messages and in `nomad user assign`.
    pub fn name(&self) -> String {
        match self {
            Work::View(view) => format!("view:{}", view.name),
            Work::Feed(feed) => format!("feed:{}", feed.name),
            Work::Schedule(_) => "backup-schedule".to_owned(),
            Work::Log(_) => "backup-log".to_owned(),
        }
    }

    pub fn owner(&self) -> Option<&WorkOwner> {
        let (Work::View(ViewRecord { owner, .. })
        | Work::Feed(FeedRecord { owner, .. })
        | Work::Schedule(BackupSchedule { owner, .. })
        | Work::Log(BackupLog { owner, .. })) = self;
        owner.as_ref()
    }

    /// Why the work must not run, if it must not.
    pub fn obstacle(&self, access: &Directory) -> Option<String> {
        self.owner().filter(|_| access.is_enforced())?.obstacle(access, &self.needs())
    }

    pub fn may_run(&self, access: &Directory) -> bool {
        self.obstacle(access).is_none()
    }

    fn needs(&self) -> Vec<Rule> {
        let rule = |verb, prefix: &str| Rule { verb, prefix: prefix.as_bytes().to_vec() };
        match self {
            Work::View(view) => vec![rule(Verb::Read, &view.source), rule(Verb::Write, &view.target)],
            Work::Feed(feed) => feed.needs().into(),
            Work::Schedule(_) | Work::Log(_) => vec![rule(Verb::Read, ""), rule(Verb::Config, "")],
        }
    }

    /// The key and the value of the record, with this owner.
    fn stored_with(&self, owner: Option<WorkOwner>) -> (SystemKey, Vec<u8>) {
        match self {
            Work::View(view) => {
                (SystemKey::View(view.name.clone()), ViewRecord { owner, ..view.clone() }.encode_to_vec())
            }
            Work::Feed(feed) => {
                (SystemKey::Feed(feed.name.clone()), FeedRecord { owner, ..feed.clone() }.encode_to_vec())
            }
            Work::Schedule(schedule) => {
                (SystemKey::BackupSchedule, BackupSchedule { owner, ..schedule.clone() }.encode_to_vec())
            }
            Work::Log(log) => (SystemKey::BackupLog, BackupLog { owner, ..log.clone() }.encode_to_vec()),
        }
    }
}

impl Controller {
    /// Lists the backups, the feeds that are not broken, and the views that are not being dropped.
    pub fn work(&self, cluster: &ClusterMetadata) -> Result<Vec<Work>, AdminError> {
        let has_views = cluster.fences.guards().any(|guard| guard.owner() == Owner::View);
        let views = if has_views { self.views()? } else { Vec::new() };
        let views = views.into_iter().filter(|view| !view.dropping).map(Work::View);
        let schedule = cluster.backups.schedule.clone().map(Work::Schedule);
        let feeds = cluster.feeds.values().filter(|feed| feed.broken.is_empty()).cloned().map(Work::Feed);
        Ok(views.chain(feeds).chain(schedule).chain(cluster.backups.log.clone().map(Work::Log)).collect())
    }

    /// The owner of work that `user` sets up now.
    pub(crate) fn owner_named(&self, user: &str) -> Option<WorkOwner> {
        let cluster = self.view.current();
        WorkOwner::of(&cluster.access, cluster.map.cluster_version(), user)
    }

    /// Adds the handover of the work that runs with the permissions `before`, but not with those `after`.
    pub(crate) fn hand_over(
        &self,
        change: MetadataBatch,
        (before, after): (&Directory, &Directory),
        handover: Option<&Handover>,
    ) -> Result<MetadataBatch, AdminError> {
        let mut stopping = self.work(&self.view.current())?;
        stopping.retain(|work| work.may_run(before) && !work.may_run(after));
        match handover.map(|handover| handover.new_owner.as_str()) {
            None if !stopping.is_empty() => {
                let names: Vec<String> = stopping.iter().map(Work::name).collect();
                Err(AdminError::Conflict(fill(STOPS_WORK, &[&names.join(", ")])))
            }
            None | Some("") => Ok(change),
            Some(user) => {
                stopping.iter().try_fold(change, |change, work| self.assign(change, work, after, user))
            }
        }
    }

    /// Adds the change of an owner, who must have the permissions that the work needs.
    pub(crate) fn assign(
        &self,
        change: MetadataBatch,
        work: &Work,
        access: &Directory,
        user: &str,
    ) -> Result<MetadataBatch, AdminError> {
        let owner = access.user(user).and(WorkOwner::of(access, WORK_OWNERS_SINCE, user));
        let owner =
            owner.ok_or_else(|| AdminError::NotFound(format!("the new owner {user} does not exist")))?;
        if let Some(obstacle) = owner.obstacle(access, &work.needs()) {
            return Err(AdminError::Invalid(format!("{} could not run, because {obstacle}", work.name())));
        }
        let (key, known) = work.stored_with(work.owner().cloned());
        let stored = self.metadata.read(&key)?.filter(|(stored, _)| *stored == known);
        let (_, stamp) = stored.ok_or(MetaError::Conflict)?;
        Ok(change.put(&key, work.stored_with(Some(owner)).1, Some(stamp)))
    }
}
