//! A schema's record in the cluster metadata, and its transitions: a new version, finished work, and a drop.

use std::borrow::Cow;
use std::collections::BTreeSet;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{FieldName, IndexColumn, IndexRecord, Owner, SchemaProgress, SchemaRecord};
use nodenomad_query::Value;

use super::column::Column;
use super::definition::{IndexedField, Schema};
use super::evolution::{Impact, compare};
use super::index::{Index, PROGRESS_ID};
use super::keywords::DefinitionError;
use super::parse::INDEXES_MAX;

/// From this version on, a record can list replaced indexes ([`StoredSchema::keep_unique_indexes`]).
pub const REPLACED_INDEXES_SINCE: ClusterVersion = ClusterVersion(6);
/// Number of versions of each schema that the cluster keeps.
pub const VERSIONS_KEPT: u64 = 100;
/// Maximum number of removed field names that a record remembers.
const REMOVED_MAX: usize = 256;

/// A schema as the cluster stores it.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredSchema {
    /// The text, the version, and the state of the indexes.
    pub record: SchemaRecord,
    /// The parsed text.
    pub schema: Schema,
}

fn is_complete(record: &SchemaRecord) -> bool {
    !record.unverified && record.indexes.iter().all(|index| index.ready_at != 0)
}

impl StoredSchema {
    /// Parses the text of a record.
    pub fn from_record(record: SchemaRecord) -> Result<StoredSchema, DefinitionError> {
        Ok(StoredSchema { schema: Schema::parse(&record.text)?, record })
    }

    /// Returns the version that follows `previous`. `number` is the fence number of the change.
    pub fn successor(
        previous: Option<&StoredSchema>,
        schema: Schema,
        text: &str,
        number: u64,
    ) -> StoredSchema {
        let before = previous.map(|previous| previous.record.clone()).unwrap_or_default();
        let kept = |wanted: &IndexedField| {
            let previous = previous?;
            let old =
                previous.maintained().find(|old| previous.maintained_as(old).as_deref() == Some(wanted))?;
            Some(IndexRecord { columns: Vec::new(), ..old.clone() })
        };
        let indexes = schema.indexes.iter().zip(0..).map(|(wanted, position)| {
            kept(wanted).unwrap_or_else(|| IndexRecord {
                id: number * INDEXES_MAX as u64 + position,
                label: wanted.label.clone(),
                field: wanted.field.clone(),
                unique: wanted.is_unique,
                ready_at: 0,
                columns: Vec::new(),
            })
        });
        let indexes: Vec<_> = indexes.collect();
        let dropped = before.indexes.iter().chain(&before.replaced).map(|old| old.id);
        let dropped = dropped.filter(|id| indexes.iter().all(|index| index.id != *id));
        let is_stricter = |previous: &StoredSchema| {
            // A new index on an array limits the number of items.
            let mut added = schema.indexes.iter().filter(|index| !previous.schema.indexes.contains(index));
            added.any(|index| index.columns.iter().any(|column| column.is_array))
                || compare(&previous.schema, &schema).iter().any(|change| change.impact == Impact::Check)
        };
        let record = SchemaRecord {
            name: schema.name.clone(),
            prefix: schema.prefix.clone().into(),
            version: before.version + 1,
            text: text.to_owned(),
            since: number,
            unverified: before.unverified || previous.is_none_or(is_stricter),
            garbage: before.garbage.iter().copied().chain(dropped).collect(),
            removed: previous.map(|previous| previous.removed_by(&schema)).unwrap_or_default(),
            indexes,
            ..SchemaRecord::default()
        };
        StoredSchema { record, schema }
    }

    /// Keeps enforcing the unique indexes that this version drops, until it is complete. They prevent duplicates while
    /// their replacements are built, and a return to `previous` finds them ready.
    ///
    /// Unless `keeps_all` is set, only those stay whose rule this version has too, because a migration or a restore
    /// can write duplicates into the others.
    pub fn keep_unique_indexes(&mut self, previous: &StoredSchema, keeps_all: bool) {
        for old in previous.maintained().filter(|old| old.unique && old.ready_at != 0) {
            let Some(definition) = previous.maintained_as(old) else { continue };
            let implies = |new: &IndexedField| {
                let is_covered = |column: &Column| definition.columns.iter().any(|it| it.path == column.path);
                new.is_unique && new.label == old.label && new.columns.iter().all(is_covered)
            };
            let is_needed = !self.is_complete() && (keeps_all || self.schema.indexes.iter().any(implies));
            if is_needed && self.record.garbage.contains(&old.id) {
                self.record.garbage.retain(|id| *id != old.id);
                let columns = definition.columns.iter().filter(|_| !definition.omits_nulls);
                let columns = columns.map(|it| IndexColumn { path: it.path.clone(), is_array: it.is_array });
                self.record.replaced.push(IndexRecord { columns: columns.collect(), ..old.clone() });
            }
        }
    }

    /// Returns the indexes that writers maintain: those of this version, and the replaced ones.
    pub fn maintained(&self) -> impl Iterator<Item = &IndexRecord> {
        self.record.indexes.iter().chain(&self.record.replaced)
    }

    /// Returns true if writers must update an index.
    pub fn has_indexes(&self) -> bool {
        self.maintained().next().is_some()
    }

    /// Like [`StoredSchema::definition_of`], but also for a replaced index, which the text no longer declares.
    #[doc(hidden)]
    pub fn maintained_as(&self, index: &IndexRecord) -> Option<Cow<'_, IndexedField>> {
        if self.record.replaced.iter().all(|replaced| replaced.id != index.id) {
            return self.definition_of(index).map(Cow::Borrowed);
        }
        let mut definition = IndexedField::on_property(&index.label, &index.field, index.unique);
        if !index.columns.is_empty() {
            let columns =
                index.columns.iter().map(|it| Column { path: it.path.clone(), is_array: it.is_array });
            definition.columns = columns.collect();
            definition.omits_nulls = false;
        }
        Some(Cow::Owned(definition))
    }

    /// Returns the top-level fields that some version had, but `next` does not have.
    fn removed_by(&self, next: &Schema) -> Vec<FieldName> {
        let fields = |schema: &Schema| -> BTreeSet<(String, String)> {
            let shapes = schema.shapes().into_iter();
            shapes
                .flat_map(|(label, shape)| {
                    shape.properties.keys().map(move |field| (label.to_owned(), field.clone()))
                })
                .collect()
        };
        // A version that never became complete is being rolled back, and its fields were not in use.
        let own = if self.is_complete() { fields(&self.schema) } else { BTreeSet::new() };
        let own = own.into_iter().map(|(label, field)| FieldName { label, field });
        let (kept, all) = (fields(next), own.chain(self.record.removed.iter().cloned()));
        all.filter(|name| !kept.contains(&(name.label.clone(), name.field.clone())))
            .take(REMOVED_MAX)
            .collect()
    }

    /// Returns the removed fields that `next` declares again. Rows may still hold values with their earlier meaning.
    pub fn reused_by(&self, next: &Schema) -> Vec<FieldName> {
        let shapes = next.shapes();
        let is_declared = |name: &&FieldName| {
            shapes
                .iter()
                .any(|(label, shape)| *label == name.label && shape.properties.contains_key(&name.field))
        };
        self.record.removed.iter().filter(is_declared).cloned().collect()
    }

    /// Returns the record of a schema that is no longer enforced, and remains only until its entries are deleted.
    pub fn dropped(&self, number: u64) -> SchemaRecord {
        let mut record =
            SchemaRecord { dropped: true, since: number, unverified: false, ..self.record.clone() };
        let indexes = record.indexes.drain(..).chain(record.replaced.drain(..));
        record.garbage.extend(indexes.map(|index| index.id).chain([PROGRESS_ID]));
        record
    }

    /// Returns the record after a client has reported finished work. Work on an index that no longer exists, or a check
    /// against another version, has no effect. A version that becomes complete drops its replaced indexes.
    pub fn advanced(&self, progress: &SchemaProgress) -> SchemaRecord {
        let mut record = self.record.clone();
        record.unverified &= progress.verified_since != record.since;
        record.garbage.retain(|id| !progress.deleted.contains(id));
        for index in record
            .indexes
            .iter_mut()
            .filter(|index| index.ready_at == 0 && progress.built.contains(&index.id))
        {
            index.ready_at = progress.built_at;
        }
        if is_complete(&record) {
            record.garbage.extend(record.replaced.drain(..).map(|index| index.id));
        }
        record
    }

    /// Returns true if the existing rows are validated and all indexes are ready.
    pub fn is_complete(&self) -> bool {
        is_complete(&self.record)
    }

    /// Returns true if a client must still read the rows or the index entries to finish the last change.
    #[doc(hidden)]
    pub fn has_work_left(&self) -> bool {
        !self.is_complete() || !self.record.garbage.is_empty()
    }

    /// Describes the state in a word or two.
    pub fn state(&self) -> &'static str {
        match &self.record {
            record if record.dropped => "dropping",
            record if record.unverified => "unverified",
            _ if !self.is_complete() => "indexing",
            record if !record.garbage.is_empty() => "cleaning up",
            _ => "ready",
        }
    }

    /// Returns the owner of the guard that the schema needs on its prefix.
    pub fn owner(&self) -> Option<Owner> {
        match self.schema.graph() {
            Some(_) => Some(Owner::Graph),
            None => self.has_indexes().then_some(Owner::Indexer),
        }
    }

    /// Returns the range of the keys that the schema describes.
    pub fn range(&self) -> KeyRange {
        prefix_range(self.schema.prefix.as_bytes())
            .expect("the prefix was checked when the schema was parsed")
    }

    /// Returns the index that `x-index` or `x-unique` declares on a field, if it is complete in the snapshot at `at`.
    /// `label` is empty for plain rows.
    pub fn index(&self, label: &str, field: &str, at: Timestamp) -> Option<Index> {
        let found = self.record.indexes.iter().find(|index| index.label == label && index.field == field);
        let found = found.filter(|index| self.definition_of(index).is_some_and(|it| it.omits_nulls));
        found.filter(|index| (1..=at.0).contains(&index.ready_at)).map(|index| self.index_of(index))
    }

    /// Returns the key layout of one of the schema's indexes.
    pub fn index_of(&self, index: &IndexRecord) -> Index {
        Index::new(&self.record.prefix, index.id, index.unique)
    }

    /// Returns the entries that the row `name` must have, each with its index.
    pub fn entries(&self, name: &[u8], document: &Value) -> Vec<(&IndexRecord, Key)> {
        let label = self.schema.label_of(document);
        let mut entries = Vec::new();
        for index in self.maintained().filter(|index| index.label == label) {
            let layout = self.index_of(index);
            match self.maintained_as(index).filter(|definition| !definition.omits_nulls) {
                Some(definition) => {
                    let keys = layout.entries(&definition.columns, document, name);
                    entries.extend(keys.into_iter().map(|key| (index, key)));
                }
                None => {
                    let key = document.get(&index.field).and_then(|value| layout.entry(value, name));
                    entries.extend(key.map(|key| (index, key)));
                }
            }
        }
        entries
    }

    /// Returns the definition of one of the schema's indexes.
    #[doc(hidden)]
    pub fn definition_of(&self, index: &IndexRecord) -> Option<&IndexedField> {
        self.schema.indexes.iter().find(|it| it.label == index.label && it.field == index.field)
    }
}
