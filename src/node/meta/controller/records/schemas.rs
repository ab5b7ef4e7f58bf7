//! Stores schemas and their versions in the cluster metadata. [`nodenomad_schema`] describes the protocol.
//!
//! Every change that affects writers also changes the fence, whose record makes concurrent changes conflict. A change
//! is therefore checked against exactly the schemas and guards that exist when it commits.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::data_job::{JobClaim, JobKind};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Evict, Storage};
use nodenomad_model::metadata::system::{SystemKey, is_name};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::schedule::placement::Derived;
use nodenomad_model::shard::fence::{FenceError, Fences, prefix_range};
use nodenomad_model::wire::{Owner, SchemaProgress, SchemaRecord};
use nodenomad_net::wire::{AdminReply, SchemaApply, SchemaGet, SchemaReply, SchemaRequest, schema_request};
use nodenomad_schema::{
    Impact, REPLACED_INDEXES_SINCE, SCHEMAS_MAX, Schema, StoredSchema, VERSIONS_KEPT, compare,
};
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

impl Controller {
    /// Serves a request of `user`, who is empty if the request does not come from a user.
    pub(crate) async fn schemas(
        &self,
        request: &SchemaRequest,
        user: &str,
        job: Option<JobClaim>,
    ) -> Result<AdminReply, AdminError> {
        let schemas = match &request.body {
            Some(schema_request::Body::Get(get)) => self.schema_get(get, user)?,
            Some(schema_request::Body::Apply(apply)) => vec![self.schema_apply(apply, user, job).await?],
            Some(schema_request::Body::Drop(name)) => {
                self.schema_drop(name, user, job).await?.into_iter().collect()
            }
            Some(schema_request::Body::Progress(done)) => {
                self.schema_progress(done).await?.into_iter().collect()
            }
            None => return Err(AdminError::Invalid(UNKNOWN_REQUEST.to_owned())),
        };
        // The fence is read after the schemas, so it is at least as new.
        let (fences, _) = self.metadata.fences()?;
        let pending = schemas.iter().any(|schema| !fences.is_in_force(&schema.prefix));
        Ok(AdminReply { schema: Some(Box::new(SchemaReply { schemas, pending })), ..AdminReply::default() })
    }

    fn schema_get(&self, get: &SchemaGet, user: &str) -> Result<Vec<SchemaRecord>, AdminError> {
        let cluster = self.view.current();
        let is_selected = |stored: &&StoredSchema| {
            (get.name.is_empty() || get.name == stored.record.name)
                && (get.key.is_empty() || get.key.starts_with(&stored.record.prefix))
                && is_visible(&cluster, user, &stored.record)
        };
        let selected: Vec<_> =
            cluster.schemas.iter().filter(is_selected).map(|stored| stored.record.clone()).collect();
        let ([current], true) = (&selected[..], get.history) else { return Ok(selected) };
        let mut versions = Vec::new();
        for key in earlier_versions(current) {
            versions.extend(self.read_schema(&key)?.map(|(record, _)| record));
        }
        Ok([versions, selected].concat())
    }

    async fn schema_apply(
        &self,
        apply: &SchemaApply,
        user: &str,
        job: Option<JobClaim>,
    ) -> Result<SchemaRecord, AdminError> {
        let cluster = self.view.current();
        let schema = Schema::parse(&apply.text).map_err(|error| AdminError::Invalid(error.to_string()))?;
        let (previous, stamp) = self.stored_schema(&schema.name)?.unzip();
        let (name, version) = (&schema.name, previous.as_ref().map_or(0, |previous| previous.record.version));
        match &previous {
            Some(previous) if previous.record.dropped => {
                return Err(AdminError::Invalid(format!(
                    "the schema {name} is being dropped; drop it again to finish"
                )));
            }
            Some(previous) if previous.record.text == apply.text => return Ok(previous.record.clone()),
            _ if version != apply.expected_version => {
                return Err(AdminError::Conflict(format!("the schema {name} is now at version {version}")));
            }
            _ => {}
        }
        let changes = previous.iter().flat_map(|previous| compare(&previous.schema, &schema));
        if let Some(change) = changes.into_iter().find(|change| change.impact == Impact::Refused) {
            return Err(AdminError::Invalid(format!("a schema cannot change in this way: {change}")));
        }
        let mut next =
            StoredSchema::successor(previous.as_ref(), schema, &apply.text, cluster.fences.number() + 1);
        (next.record.author, next.record.at_ms) = (user.to_owned(), self.clock.wall_ms());
        let kind = job.and_then(|claim| cluster.data_jobs.get(claim.job)?.kind());
        if let Some(previous) = &previous
            && cluster.map.cluster_version() >= REPLACED_INDEXES_SINCE
        {
            next.keep_unique_indexes(previous, matches!(kind, Some(JobKind::ApplySchema(_))));
        }
        if let (Some(previous), Some(JobKind::Undo(_) | JobKind::RestoreHistory(_))) = (&previous, kind) {
            // The fields of a reverted version were not removed by a user, so they can be declared again.
            let same = self.last_version_with(&previous.record, &apply.text)?;
            next.record.removed = same.map_or(next.record.removed, |record| record.removed);
        }
        if next.has_work_left() {
            check_read_permission(&cluster, user, &next)?;
        }
        check_prefix(&cluster, &next)?;
        if next.record.indexes.iter().any(|index| index.ready_at == 0) {
            let indexes = Derived::Indexes { name: &next.record.name, prefix: &next.record.prefix };
            indexes
                .leaks(cluster.map.classes())
                .first()
                .map_or(Ok(()), |leak| Err(AdminError::from(leak)))?;
        }
        let key = SystemKey::Schema(next.record.name.clone());
        let mut batch = MetadataBatch::default().put(&key, next.record.encode_to_vec(), stamp);
        let classes = Some(cluster.map.classes().version()).filter(|version| *version != Timestamp::ZERO);
        batch = batch.check(&SystemKey::ClassesVersion, classes);
        if let Some(StoredSchema { record, .. }) = &previous {
            batch = batch.put(
                &SystemKey::SchemaVersion(record.name.clone(), version),
                record.encode_to_vec(),
                None,
            );
            if let Some(oldest) = earlier_versions(record).next().filter(|_| version >= VERSIONS_KEPT) {
                batch = self.metadata.delete_if_present(batch, &oldest)?;
            }
        }
        let had_guard = previous.as_ref().is_some_and(|previous| previous.owner().is_some());
        let batch = self.respect_reservations(batch, &next.range(), job)?;
        self.commit_fenced(batch, &next.record, had_guard, next.owner()).await?;
        tracing::info!(schema = next.record.name, version = next.record.version, "schema changed");
        Ok(next.record)
    }

    fn last_version_with(
        &self,
        current: &SchemaRecord,
        text: &str,
    ) -> Result<Option<SchemaRecord>, AdminError> {
        for key in earlier_versions(current).rev() {
            if let Some((record, _)) = self.read_schema(&key)?.filter(|(record, _)| record.text == text) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    async fn schema_drop(
        &self,
        name: &str,
        user: &str,
        job: Option<JobClaim>,
    ) -> Result<Option<SchemaRecord>, AdminError> {
        let Some((stored, stamp)) = self.stored_schema(name)? else { return Ok(None) };
        if stored.record.dropped {
            return Ok(Some(stored.record));
        }
        check_read_permission(&self.view.current(), user, &stored)?;
        let record = stored.dropped(self.view.current().fences.number() + 1);
        let batch = MetadataBatch::default().put(
            &SystemKey::Schema(name.to_owned()),
            record.encode_to_vec(),
            Some(stamp),
        );
        let batch = self.respect_reservations(batch, &stored.range(), job)?;
        self.commit_fenced(batch, &record, stored.owner().is_some(), None).await?;
        tracing::info!(schema = name, "schema dropped");
        Ok(Some(record))
    }

    /// Records finished work. A dropped schema is deleted once it has no entries left.
    async fn schema_progress(&self, progress: &SchemaProgress) -> Result<Option<SchemaRecord>, AdminError> {
        let Some((stored, stamp)) = self.stored_schema(&progress.name)? else { return Ok(None) };
        // The record must be newer than the rows that it vouches for, or a restore to a time between them would pair a
        // verified schema with invalid rows.
        self.clock
            .merge(Timestamp(progress.built_at))
            .map_err(|ahead| AdminError::Busy(ahead.to_string()))?;
        let (key, record) = (SystemKey::Schema(progress.name.clone()), stored.advanced(progress));
        if record.dropped && record.garbage.is_empty() {
            let batch = MetadataBatch::default().delete(&key, stamp);
            let batch = earlier_versions(&record)
                .try_fold(batch, |batch, key| self.metadata.delete_if_present(batch, &key))?;
            self.metadata.commit(batch).await?;
            return Ok(None);
        }
        if record.replaced != stored.record.replaced {
            // The entries can be deleted only once no writer maintains them.
            let record = SchemaRecord { since: self.view.current().fences.number() + 1, ..record };
            let next = StoredSchema { record, ..stored };
            let batch = MetadataBatch::default().put(&key, next.record.encode_to_vec(), Some(stamp));
            self.commit_fenced(batch, &next.record, true, next.owner()).await?;
            return Ok(Some(next.record));
        }
        if record != stored.record {
            self.metadata.write(&key, &record, Some(stamp)).await?;
        }
        Ok(Some(record))
    }

    /// Commits a change of a schema together with the fence, unless the fence has changed since the view was read.
    async fn commit_fenced(
        &self,
        batch: MetadataBatch,
        record: &SchemaRecord,
        had_guard: bool,
        owner: Option<Owner>,
    ) -> Result<(), AdminError> {
        let edit = |fences: &Fences| match had_guard || owner.is_some() {
            true => fences.changed(&record.prefix, owner),
            false => fences.touched(&record.prefix),
        };
        let (batch, number) = self.edit_fences(batch, edit)?;
        if number != record.since {
            return Err(MetaError::Conflict.into());
        }
        self.metadata.commit(batch).await?;
        Ok(())
    }

    fn stored_schema(&self, name: &str) -> Result<Option<(StoredSchema, Timestamp)>, MetaError> {
        let key = is_name(name).then(|| SystemKey::Schema(name.to_owned()));
        let Some((record, stamp)) = key.map_or(Ok(None), |key| self.read_schema(&key))? else {
            return Ok(None);
        };
        let stored =
            StoredSchema::from_record(record).map_err(|error| MetaError::Damaged(error.to_string()))?;
        Ok(Some((stored, stamp)))
    }

    fn read_schema(&self, key: &SystemKey) -> Result<Option<(SchemaRecord, Timestamp)>, MetaError> {
        self.metadata.record(key, "a schema")
    }
}

/// Returns the keys of the stored versions before `current`, oldest first.
fn earlier_versions(current: &SchemaRecord) -> impl DoubleEndedIterator<Item = SystemKey> {
    let first = current.version.saturating_sub(VERSIONS_KEPT) + 1;
    (first..current.version).map(|version| SystemKey::SchemaVersion(current.name.clone(), version))
}

/// Whether a user may see the text of a schema.
pub fn is_visible(cluster: &ClusterMetadata, user: &str, schema: &SchemaRecord) -> bool {
    let Ok(start) = prefix_range(&schema.prefix).map(|range| range.start) else { return false };
    let is_permitted = cluster.access.user(user).is_some_and(|user| {
        [Verb::Monitor, Verb::Config].into_iter().any(|verb| user.rights.allows(verb))
            || [Verb::Read, Verb::Write]
                .into_iter()
                .any(|verb| user.rights.allows_key(verb, start.as_bytes()))
    });
    is_permitted || user.is_empty() || !cluster.access.is_enforced()
}

/// The client finishes a change by reading the rows or their index entries. The request for a drop does not name the
/// prefix, so the receiving node cannot check this permission.
fn check_read_permission(
    cluster: &ClusterMetadata,
    user: &str,
    stored: &StoredSchema,
) -> Result<(), AdminError> {
    let range = stored.range();
    let found = cluster.access.user(user);
    let is_permitted = found
        .is_some_and(|it| it.rights.allows_range(Verb::Read, range.start.as_bytes(), &range.end_to_wire()));
    if is_permitted || user.is_empty() || !cluster.access.is_enforced() {
        return Ok(());
    }
    Err(AdminError::Forbidden(format!(
        "{user} may not read the keys under `{}`, which this change of the schema {} requires",
        stored.record.prefix.escape_ascii(),
        stored.record.name
    )))
}

/// Refuses a schema whose prefix has another schema, a view, or a class under which the schema cannot be enforced.
fn check_prefix(cluster: &ClusterMetadata, next: &StoredSchema) -> Result<(), AdminError> {
    let prefix = &next.record.prefix;
    let is_other = |other: &&StoredSchema| other.record.name != next.record.name;
    let (classes, range) = (cluster.map.classes(), next.range());
    let reason = if let Some(other) = cluster.schemas.overlaps(prefix).find(is_other) {
        format!(
            "the prefix overlaps {} of the schema {}",
            other.record.prefix.escape_ascii(),
            other.record.name
        )
    } else if cluster.schemas.iter().filter(is_other).count() >= SCHEMAS_MAX {
        format!("a cluster can have at most {SCHEMAS_MAX} schemas")
    } else if let Some(view) = cluster.fences.overlaps(prefix).find(|guard| guard.owner() == Owner::View) {
        FenceError::Overlap(view.clone()).to_string()
    } else if let Some(reason) =
        classes.spans_in(&range).find_map(|span| class_conflict(next, &span.owner.class))
    {
        reason
    } else {
        return Ok(());
    };
    Err(AdminError::Invalid(reason))
}

/// Returns why keys of a schema cannot have this class, if there is a reason.
pub(crate) fn class_conflict(
    stored: &StoredSchema,
    class: &nodenomad_model::metadata::class::Class,
) -> Option<String> {
    let (what, option) = match stored.owner() {
        _ if stored.record.dropped => return None,
        _ if class.storage == Storage::Memory => ("the schema", "storage=memory"),
        Some(Owner::Graph) if class.ttl_ms.is_some() => ("the graph", "a default ttl"),
        Some(Owner::Graph) if class.evict != Evict::No => ("the graph", "eviction"),
        Some(_) if class.evict != Evict::No => ("the indexed schema", "eviction"),
        _ => return None,
    };
    Some(format!("the keys of {what} {} cannot have a class with {option}", stored.record.name))
}
