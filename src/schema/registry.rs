//! The schemas of a cluster, by prefix, and the validation of a single operation against them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::reason;
use nodenomad_model::shard::fence::{governed_name, is_write, prefixes_overlap};
use nodenomad_model::wire::{IndexRecord, Operation, SchemaRecord, operation};
use prost::Message;

use super::definition::RowRole;
use super::index::{PROGRESS_ID, parse_key};
use super::shape::Violation;
use super::stored::StoredSchema;

/// Maximum number of schemas in a cluster.
pub const SCHEMAS_MAX: usize = 256;

/// All schemas, including those that are being dropped. Their prefixes do not overlap. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Schemas(Arc<BTreeMap<Bytes, Arc<StoredSchema>>>);

impl Schemas {
    /// Applies a change of the metadata record of the schema `name`. `None` means that the record was deleted.
    pub fn set(&mut self, name: &str, stored: Option<&[u8]>) -> Result<(), String> {
        let schemas = Arc::make_mut(&mut self.0);
        schemas.retain(|_, schema| schema.record.name != name);
        let Some(stored) = stored else { return Ok(()) };
        let record = SchemaRecord::decode(stored).map_err(|error| error.to_string())?;
        let schema = StoredSchema::from_record(record).map_err(|error| error.to_string())?;
        schemas.insert(schema.record.prefix.clone(), Arc::new(schema));
        Ok(())
    }

    /// Returns all schemas, ordered by prefix.
    pub fn iter(&self) -> impl Iterator<Item = &StoredSchema> {
        self.0.values().map(Arc::as_ref)
    }

    /// Returns the schemas that describe some key with this prefix.
    pub fn overlaps<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a StoredSchema> {
        self.iter().filter(move |schema| prefixes_overlap(&schema.record.prefix, prefix))
    }

    /// If a key, given in its stored form, holds a plain row or a vertex, returns its schema and its name. A schema
    /// that is not relevant to the caller is skipped before the key is parsed.
    fn of_document<'k>(
        &self,
        stored: &'k [u8],
        is_relevant: impl FnOnce(&StoredSchema) -> bool,
    ) -> Option<(&StoredSchema, &'k [u8])> {
        let name = governed_name(stored)?;
        let (_, found) = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(name))).next_back()?;
        (!found.record.dropped && is_relevant(found.as_ref()) && found.schema.role(name) == RowRole::Document)
            .then_some((found.as_ref(), name))
    }

    /// Returns the schema of a key, given in its stored form, if writes of the key must update indexes.
    pub fn indexed(&self, stored: &[u8]) -> Option<&StoredSchema> {
        self.of_document(stored, StoredSchema::has_indexes).map(|(schema, _)| schema)
    }

    /// Returns the schema and the index to which an entry belongs.
    #[doc(hidden)]
    pub fn index_of_entry(&self, entry: &Key) -> Option<(&StoredSchema, &IndexRecord)> {
        let (prefix, id) = parse_key(entry.as_bytes())?;
        let stored = self.0.get(prefix)?;
        Some((stored.as_ref(), stored.maintained().find(|index| index.id == id)?))
    }

    /// Returns the steps that [`Schemas::validate`] can take at worst, or 0 if it reads the value only once.
    #[doc(hidden)]
    pub fn validation_steps(&self, operation: &Operation) -> usize {
        let Some(operation::Change::Put(put)) = &operation.change else { return 0 };
        let found = self.of_document(&operation.key, |stored| stored.schema.rules().steps_per_byte.is_some());
        found.and_then(|(stored, _)| stored.schema.rules().budget(|| put.value.len())).unwrap_or(0)
    }

    /// Checks an operation against the schema of its key. The error is the message for the client.
    pub fn validate(&self, operation: &Operation) -> Result<(), String> {
        if !is_write(operation) || matches!(operation.change, Some(operation::Change::Delete(_))) {
            return Ok(());
        }
        if parse_key(&operation.key).is_some_and(|(_, id)| id != PROGRESS_ID) {
            return Err("only the cluster can write index entries".to_owned());
        }
        let Some((stored, name)) = self.of_document(&operation.key, |_| true) else { return Ok(()) };
        let checked = match &operation.change {
            Some(operation::Change::Put(put)) if put.kind == RowKind::Value.number() => {
                stored.schema.validate_row(name, &put.value)
            }
            Some(operation::Change::Put(_)) => {
                Err(Violation::new("must be a JSON object, not a Redis collection"))
            }
            _ => Err(Violation::new("must be a JSON object, so it cannot be incremented")),
        };
        checked.map_err(|violation| describe_violation(stored, name, &violation))
    }
}

/// Formats the message with which a write is refused.
pub(crate) fn describe_violation(stored: &StoredSchema, name: &[u8], violation: &Violation) -> String {
    reason::violation(&stored.record.name, name, &violation.path, &violation.problem)
}
