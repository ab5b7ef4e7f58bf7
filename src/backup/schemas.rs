//! Schemas in backups. A manifest stores the current text of each schema, but no index entries.
//!
//! A restore writes the keys first and applies the schemas last, which builds their indexes. If the target already has a
//! schema, that schema validates and indexes the restored keys like any other write.
//!
//! ## Invariants and what guards each
//!
//! - After a restore, the indexes equal the data and unique fields are enforced: guarded by
//!   `cluster::schema::faults::indexes_equal_the_data_despite_faults`.

use super::manifest::Manifest;
use super::restore::{KeyMapping, RestoreJob};
use nodenomad_client::schema::{OnProgress, Schema, SchemaError, StoredSchema};
use nodenomad_client::{Client, Error};
use nodenomad_model::fence::prefixes_overlap;
use nodenomad_model::system::NAME_MAX_BYTES;

/// What a restore did with one schema of the backup.
#[derive(Debug)]
pub enum RestoredSchema {
    /// The schema is applied, and its indexes are ready.
    Applied(StoredSchema),
    /// The cluster already has a different schema for these keys.
    Kept(StoredSchema),
    /// The schema with this name could not be applied, or the rows do not match it.
    Failed(String, SchemaError),
}

impl RestoreJob {
    /// Whether a restored prefix has a schema in the backup, but none in the cluster.
    pub(super) async fn creates_schemas(&self, manifest: &Manifest) -> Result<bool, Error> {
        let schemas = manifest.schemas.iter().filter_map(|text| Schema::parse(text).ok());
        let prefixes: Vec<String> = schemas.filter_map(|it| self.mapping.schema_prefix(&it.prefix)).collect();
        if prefixes.is_empty() {
            return Ok(false);
        }
        let existing = self.client.schemas().await?;
        let has_schema = |prefix: &String| {
            existing.iter().any(|it| prefixes_overlap(&it.record.prefix, prefix.as_bytes()))
        };
        Ok(!prefixes.iter().all(has_schema))
    }

    /// Whether some of the selected keys belong to a graph in the backup.
    pub(super) fn selects_graph(&self, manifest: &Manifest) -> bool {
        let from = match &self.mapping {
            KeyMapping::All => &[][..],
            KeyMapping::Prefix { from, .. } => &from[..],
        };
        let mut schemas = manifest.schemas.iter().filter_map(|text| Schema::parse(text).ok());
        schemas.any(|it| it.graph().is_some() && prefixes_overlap(it.prefix.as_bytes(), from))
    }

    /// Applies the schemas of the restored prefixes. Call this after [`RestoreJob::run`].
    pub async fn restore_schemas(
        &self,
        manifest: &Manifest,
        progress: OnProgress<'_>,
    ) -> Vec<RestoredSchema> {
        let mut outcomes = Vec::new();
        for text in &manifest.schemas {
            match Schema::parse(text) {
                Err(error) => outcomes.push(RestoredSchema::Failed("in the backup".to_owned(), error.into())),
                Ok(schema) => {
                    let Some(prefix) = self.mapping.schema_prefix(&schema.prefix) else { continue };
                    let restored = restore_schema(&self.client, text, &schema, &prefix, progress).await;
                    outcomes
                        .push(restored.unwrap_or_else(|error| RestoredSchema::Failed(schema.name, error)));
                }
            }
        }
        outcomes
    }
}

impl KeyMapping {
    /// Returns the new prefix of a schema, if all its keys are restored and the prefix is still text.
    fn schema_prefix(&self, prefix: &str) -> Option<String> {
        let KeyMapping::Prefix { from, to } = self else { return Some(prefix.to_owned()) };
        String::from_utf8([&to[..], prefix.as_bytes().strip_prefix(&from[..])?].concat()).ok()
    }
}

async fn restore_schema(
    client: &Client,
    text: &str,
    schema: &Schema,
    prefix: &str,
    progress: OnProgress<'_>,
) -> Result<RestoredSchema, SchemaError> {
    let existing = client.schemas().await?;
    let is_overlapping = |other: &&StoredSchema| prefixes_overlap(&other.record.prefix, prefix.as_bytes());
    if let Some(other) = existing.iter().find(is_overlapping) {
        // An equal schema may be left from an interrupted restore.
        let is_equal = (&other.schema.layout, &other.schema.indexes) == (&schema.layout, &schema.indexes);
        return Ok(match is_equal && other.schema.prefix == prefix {
            true => RestoredSchema::Applied(client.finish_schema(&other.record.name, progress).await?),
            false => RestoredSchema::Kept(other.clone()),
        });
    }
    let stem = &schema.name[..schema.name.len().min(NAME_MAX_BYTES - 4)];
    let mut names = [schema.name.clone()].into_iter().chain((2..).map(|number| format!("{stem}-{number}")));
    let name = names
        .find(|name| existing.iter().all(|other| other.record.name != *name))
        .expect("the names do not end");
    let text = match serde_json::from_str::<serde_json::Value>(text) {
        Ok(mut json) if name != schema.name || prefix != schema.prefix => {
            (json["title"], json["x-prefix"]) = (name.clone().into(), prefix.into());
            json.to_string()
        }
        _ => text.to_owned(),
    };
    // The schema is stored even if rows do not match it, as in a backup that was made during a migration.
    client.store_plan(&client.plan_schema(&text).await?).await?;
    Ok(RestoredSchema::Applied(client.finish_schema(&name, progress).await?))
}
