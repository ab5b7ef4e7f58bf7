//! Changes data classes ([`nodenomad_model::metadata::class`]), and splits shards at the ends of the prefixes that need their own.
//!
//! A change is validated against the current metadata and committed in one write, so a refusal changes nothing. The
//! controller's rounds then bring the shards into line with the records, also after a change of the meta leader.
//!
//! | step | function |
//! |---|---|
//! | refuse a class that the cluster cannot satisfy | `check_class_change`, `placement_outlook` |
//! | write the record, and the records that must change with it | `class_batch` |
//! | adapt the shards | `split_at_class_boundaries` |
//! | report what remains to be done | `class_progress` |
//!
//! ## Invariants and what guards each
//!
//! - A refused class changes nothing: guarded by `cluster::classes::a_refused_class_changes_nothing`.
//! - The ends of a prefix with its own shards become and stay shard boundaries: guarded by
//!   `cluster::classes::boundaries_survive_merges_and_a_failover`.

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::data_job::JobClaim;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Class, ClassError, Classes, PrefixClass, Storage};
use nodenomad_model::metadata::map::{Shard, ShardMap};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::placement::{Derived, Liveness, Problem, leaks};
use nodenomad_model::schedule::shard_size::can_be_large;
use nodenomad_model::schedule::sizing::SplitPosition;
use nodenomad_net::wire::{AdminReply, ClassChange, ClassReply, ViewRecord};
use prost::Message;

use super::splits::{check_replicas, planned_shards};
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::records::schemas::class_conflict;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

/// A valid change of one prefix's class that has not been committed yet.
struct ProposedChange<'a> {
    cluster: &'a ClusterMetadata,
    prefix: &'a Bytes,
    /// All keys that start with the prefix.
    range: KeyRange,
    /// All classes after the change.
    after: Classes,
}

impl Controller {
    /// `user` is `None` for a member.
    pub(crate) async fn class_change(
        &self,
        request: &ClassChange,
        user: Option<&str>,
        job: Option<JobClaim>,
    ) -> Result<AdminReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let change = ProposedChange::new(&cluster, request)?;
        user.map_or(Ok(()), |user| change.check_exposure_to_eviction(user))?;
        self.check_class_change(&change, &liveness)?;
        let outlook =
            self.placement_outlook(&cluster, &liveness, &cluster.map.with_classes(change.after.clone()))?;
        let own = outlook
            .new_problems()
            .find(|it| it.missing_nodes > 0 && it.prefix.as_ref() == Some(change.prefix));
        if let Some(problem) = own {
            return Err(problem.into());
        }
        let mut reply = change.describe();
        reply.warnings.extend(outlook.new_problems().map(|problem| problem.text.clone()));
        let batch = self.respect_reservations(MetadataBatch::default(), &change.range, job)?;
        if !request.dry_run {
            reply.map_version = self.metadata.commit(self.class_batch(batch, &change)?).await?.0;
            let prefix = request.prefix.escape_ascii();
            tracing::info!(%prefix, class = request.class, options = ?request.options, "class changed");
        }
        Ok(AdminReply { plan: Some(outlook.plan), ..class_reply(reply) })
    }

    /// Refuses a change that the cluster cannot satisfy.
    fn check_class_change(&self, change: &ProposedChange<'_>, liveness: &Liveness) -> Result<(), AdminError> {
        let map = &change.cluster.map;
        for stored in change.cluster.schemas.overlaps(change.prefix) {
            let conflict = change
                .after
                .spans_in(&stored.range())
                .find_map(|span| class_conflict(stored, &span.owner.class));
            conflict.map_or(Ok(()), |reason| Err(AdminError::Invalid(reason)))?;
        }
        for view in self.views()?.iter().filter(|view| !view.dropping) {
            change.check_view(view)?;
        }
        let mut feeds = change.cluster.feeds.values();
        if let Some(feed) = feeds.find(|feed| feed.broken.is_empty() && feed.has_memory_keys(&change.after)) {
            return Err(AdminError::Invalid(format!(
                "the feed {} cannot follow keys in the memory tier",
                feed.name
            )));
        }
        let known = self.leaks_under(change.cluster, map.classes())?;
        if let Some(leak) =
            self.leaks_under(change.cluster, &change.after)?.iter().find(|it| !known.contains(it))
        {
            return Err(leak.into());
        }
        for (_, shard) in missing_boundaries(map, &change.after, &change.range) {
            check_replicas(shard, liveness, can_be_large(map, shard)).map_err(|reason| {
                AdminError::Invalid(format!("the class needs its own shards, but {reason}"))
            })?;
        }
        self.guard_available_prefixes(MetadataBatch::default(), &change.after)?;
        // A merge that has started would remove a boundary that the class relies on.
        let merged = map.jobs().filter_map(|job| job.merge.as_ref());
        let mut merged = merged.filter_map(|merge| map.shard(ShardId(merge.right)));
        match merged.find(|right| change.after.boundary_owner(&right.range.start).is_some()) {
            Some(right) => Err(AdminError::Busy(format!("shard {} is being merged", right.id))),
            None => Ok(()),
        }
    }

    /// Returns the copies of rows that `classes` would confine, but cannot place.
    pub(crate) fn leaks_under(
        &self,
        cluster: &ClusterMetadata,
        classes: &Classes,
    ) -> Result<Vec<Problem>, AdminError> {
        let indexed = cluster.schemas.iter().filter(|stored| stored.has_indexes());
        let indexes = indexed.map(|it| Derived::Indexes { name: &it.record.name, prefix: &it.record.prefix });
        let views = self.views()?;
        let views = views.iter().filter(|view| !view.dropping);
        let views = views.map(|view| Derived::View { name: &view.name, source: view.source.as_bytes() });
        Ok(leaks(classes, indexes.chain(views)))
    }

    /// Extends `batch` so that it commits a change, on the condition that no class has changed since it was validated.
    fn class_batch(
        &self,
        batch: MetadataBatch,
        change: &ProposedChange<'_>,
    ) -> Result<MetadataBatch, AdminError> {
        let version = self.metadata.stamp(&SystemKey::ClassesVersion)?;
        if version.unwrap_or_default() != change.cluster.map.classes().version() {
            return Err(MetaError::Conflict.into());
        }
        let batch = batch.put(&SystemKey::ClassesVersion, Bytes::new(), version);
        let batch = self.guard_available_prefixes(batch, &change.after)?;
        // The class was validated against the schemas and views, and every change of one changes the fence.
        let (fences, fence_stamp) = self.metadata.fences()?;
        if fences.number() != change.cluster.fences.number() {
            return Err(MetaError::Conflict.into());
        }
        let batch = batch.check_once(&SystemKey::Fence, fence_stamp);
        let key = SystemKey::Class(change.prefix.clone());
        Ok(match (change.after.get(change.prefix), self.metadata.stamp(&key)?) {
            (Some(class), stamp) => batch.put(&key, class.to_record().encode_to_vec(), stamp),
            (None, stamp) => batch.delete(&key, stamp.ok_or(MetaError::Conflict)?),
        })
    }

    pub(crate) fn class_progress(&self, prefix: &[u8]) -> Result<AdminReply, AdminError> {
        let (cluster, range) = (self.view.current(), PrefixClass::range_of(prefix).map_err(invalid)?);
        let splits = missing_boundaries(&cluster.map, cluster.map.classes(), &range);
        let splits = splits.map(|(key, shard)| {
            format!("shard {} must be split at `{}`", shard.id, key.display_name().escape_ascii())
        });
        let unfenced = (!cluster.fences.is_in_force(prefix))
            .then(|| "not every shard of the prefix has confirmed who may write it".to_owned());
        let splits = splits.chain(unfenced);
        Ok(class_reply(ClassReply { pending: splits.collect(), ..ClassReply::default() }))
    }

    /// Starts a split at the first boundary that is missing and whose shard can be split now. The split counts as
    /// automatic, so the shards are merged again once no class needs the boundary.
    pub(crate) async fn split_at_class_boundaries(&self, round: &ControllerRound<'_>) {
        let map = &round.cluster.map;
        if map.classes().is_empty() {
            return;
        }
        let (all, planned) = (KeyRange::user(), planned_shards(map));
        let missing: Vec<_> = missing_boundaries(map, map.classes(), &all).collect();
        for (key, shard) in missing.into_iter().filter(|(_, shard)| !planned.contains(&shard.id)) {
            if map.job(shard.id).is_some_and(|job| job.split.is_some()) {
                return;
            }
            match Box::pin(self.start_split(shard.id, SplitPosition::At(key.to_bytes()), None)).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(shard = %shard.id, %error, "cannot split a shard for a class"),
            }
        }
    }
}

impl<'a> ProposedChange<'a> {
    fn new(cluster: &'a ClusterMetadata, request: &'a ClassChange) -> Result<ProposedChange<'a>, AdminError> {
        let prefix = &request.prefix;
        let (range, mut after) =
            (PrefixClass::range_of(prefix).map_err(invalid)?, cluster.map.classes().clone());
        if !request.class.is_empty() {
            let class = Class::parse(&request.class, &request.options).map_err(invalid)?;
            after.insert(PrefixClass::new(prefix, class).map_err(invalid)?);
        } else if after.get(prefix).is_some() {
            after.remove(prefix);
        } else {
            return Err(AdminError::NotFound(format!("the prefix `{}` has no class", prefix.escape_ascii())));
        }
        after.check_limits().map_err(invalid)?;
        Ok(ProposedChange { cluster, prefix, range, after })
    }

    /// Removing a class gives its keys the class of a shorter prefix. If that class evicts them, the user needs the
    /// permission to write them. The request alone does not show this, so the receiving node cannot check it.
    fn check_exposure_to_eviction(&self, user: &str) -> Result<(), AdminError> {
        let (access, start, end) = (&self.cluster.access, &self.range.start, self.range.end_to_wire());
        let heir = self.after.find(start).filter(|owner| owner.prefix != *self.prefix);
        let Some(heir) = heir.filter(|owner| owner.class.evicts_from_disk()) else { return Ok(()) };
        let may_write =
            access.user(user).is_some_and(|it| it.rights.allows_range(Verb::Write, start.as_bytes(), &end));
        if may_write || !access.is_enforced() {
            return Ok(());
        }
        Err(AdminError::Forbidden(format!(
            "{user} may not write the keys under `{}`, which the class of `{}` would then evict",
            self.prefix.escape_ascii(),
            heir.prefix.escape_ascii()
        )))
    }

    /// A view notices neither the loss of its own rows nor the changes of keys in memory.
    fn check_view(&self, view: &ViewRecord) -> Result<(), AdminError> {
        let gives = |prefix: &str, is_unfit: fn(&Class) -> bool| {
            KeyRange::with_prefix(prefix.as_bytes()).is_ok_and(|range| {
                self.after.spans_in(&range.intersection(&self.range)).any(|span| is_unfit(&span.owner.class))
            })
        };
        let loses_rows = |class: &Class| {
            class.storage == Storage::Memory || class.evicts_from_disk() || class.ttl_ms.is_some()
        };
        let reason = if gives(&view.target, loses_rows) {
            "cannot have a class that expires or evicts keys, or keeps them in memory"
        } else if gives(&view.source, |class| class.storage == Storage::Memory) {
            "cannot be computed from keys in the memory tier"
        } else {
            return Ok(());
        };
        Err(AdminError::Invalid(format!("the rows of the view {} {reason}", view.name)))
    }

    fn describe(&self) -> ClassReply {
        let (map, class) = (&self.cluster.map, self.after.get(self.prefix));
        let warnings = class.map(|it| it.class.warnings()).unwrap_or_default();
        ClassReply {
            before: map.classes().get(self.prefix).map(|it| it.to_record()),
            after: class.map(|it| it.to_record()),
            warnings: warnings.into_iter().map(str::to_owned).collect(),
            shards_added: missing_boundaries(map, &self.after, &self.range).count() as u32,
            ..ClassReply::default()
        }
    }
}

/// Returns the boundaries of the keys in `range` and of their index entries at which no shard starts yet, each with the
/// shard that contains it.
fn missing_boundaries<'a>(
    map: &'a ShardMap,
    classes: &Classes,
    range: &'a KeyRange,
) -> impl Iterator<Item = (Key, &'a Shard)> + use<'a> {
    let mut wanted = classes.boundaries();
    wanted.retain(|key| match key.is_hidden() {
        true => classes.boundary_owner(key).is_some_and(|owner| range.contains(&owner.range.start)),
        false => range.contains(key) || range.end.as_ref() == Some(key),
    });
    wanted.into_iter().filter_map(|key| {
        map.shard_of(&key).filter(|shard| shard.range.start != key).map(|shard| (key, shard))
    })
}

fn invalid(error: ClassError) -> AdminError {
    AdminError::Invalid(error.to_string())
}

fn class_reply(reply: ClassReply) -> AdminReply {
    AdminReply { class: Some(Box::new(reply)), ..AdminReply::default() }
}
