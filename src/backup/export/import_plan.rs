//! What an import decides before its first write: permissions, spans, and the definitions to create.
//!
//! An import only adds definitions. Those that the cluster already has stay, so a repeated import plans the rest.

use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Effects, Error};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::bulk::{Operation, Plan, Request};
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::wire::{MergeFunction, outbox_request};

use super::definitions::merge_function;
use super::record::Record;
use crate::catalog::{Catalog, Definition, DefinitionChanges, compare};
use crate::functions::StoredFunctions;
use crate::graphs::repair_graphs;

pub struct ImportPlan {
    pub spans: Plan,
    /// The keys of the schemas and graphs that both the export and the cluster have.
    pub shared_schemas: Vec<KeyRange>,
    /// Describes the definitions that cannot be imported.
    pub skipped: Vec<String>,
    range: KeyRange,
    has_definitions: bool,
    changes: DefinitionChanges,
    merge_functions: Vec<MergeFunction>,
    redis_functions: Option<StoredFunctions>,
}

impl ImportPlan {
    /// Compares the definitions of an export of `range` with those of the cluster. Changes nothing.
    pub async fn new(
        client: &Client,
        range: KeyRange,
        definitions: Vec<Record>,
    ) -> Result<ImportPlan, Error> {
        let has_definitions = !definitions.is_empty();
        let mut verbs = vec![Verb::Read, Verb::Write];
        verbs.extend(has_definitions.then_some(Verb::Config));
        let mut plan = ImportPlan {
            spans: client.plan_bulk(&Request::new(Operation::Restore, range.clone(), &verbs)).await?,
            shared_schemas: Vec::new(),
            skipped: Vec::new(),
            range,
            has_definitions,
            changes: DefinitionChanges::default(),
            merge_functions: Vec::new(),
            redis_functions: None,
        };
        let mut wanted = Catalog::default();
        for record in definitions {
            match record {
                Record::Definition(definition) => wanted.0.push(definition),
                Record::MergeFunction { name, source } => match merge_function(client, &name).await? {
                    None => plan.merge_functions.push(MergeFunction { name, source, version: 0 }),
                    Some(current) if current == source => {}
                    Some(_) => {
                        plan.skip(&format!("the merge function {name}"), "the cluster has another one")
                    }
                },
                Record::RedisFunctions(libraries) => match StoredFunctions::read(client).await? {
                    current if current.is_empty() => plan.redis_functions = Some(StoredFunctions(libraries)),
                    current if current.0 == libraries => {}
                    _ => plan.skip("the set of Redis functions", "the cluster has another one"),
                },
                Record::Header { .. } | Record::Key(_) | Record::End { .. } => {}
            }
        }
        plan.add_catalog(client, &wanted).await?;
        Ok(plan)
    }

    async fn add_catalog(&mut self, client: &Client, wanted: &Catalog) -> Result<(), Error> {
        let current = Catalog::read(client, None).await?;
        let missing = compare(wanted, &current, &self.range, false);
        for definition in &wanted.0 {
            if current.0.contains(definition) {
                let is_schema = matches!(definition, Definition::Schema { .. });
                self.shared_schemas.extend(is_schema.then(|| definition.range()));
                continue;
            }
            // `compare` keeps back every class that can remove keys, but an empty prefix has none to lose.
            let is_removing_class = missing.kept_back.contains(definition)
                && matches!(definition, Definition::Class(class) if !has_class(&current, &class.prefix));
            let needs_empty_prefix = is_removing_class || matches!(definition, Definition::View(_));
            if !is_removing_class && !missing.create.contains(definition) {
                self.skip(&definition.to_string(), "it conflicts with a definition in the cluster");
            } else if needs_empty_prefix && client.has_any_key(&[definition.range()]).await? {
                self.skip(&definition.to_string(), "its prefix already has keys");
            } else {
                self.changes.create.push(definition.clone());
            }
        }
        self.changes.require_confinement(client, &current)
    }

    fn skip(&mut self, definition: &str, cause: &str) {
        self.skipped.push(format!("{definition} cannot be imported, because {cause}"));
    }

    /// Creates the functions and the classes.
    pub async fn apply_before_keys(&self, client: &Client, effects: &Effects) -> Result<(), Error> {
        if self.changes.is_empty() && self.merge_functions.is_empty() && self.redis_functions.is_none() {
            return Ok(());
        }
        // The effects count keys, and these steps do not report how far they came.
        effects.doubt(1);
        for function in &self.merge_functions {
            client.outbox(None, outbox_request::Body::FunctionSet(function.clone())).await?;
        }
        if let Some(functions) = &self.redis_functions {
            functions.restore(client).await?;
        }
        let applied = self.changes.apply_before_rows(client, &|_, _| {}).await;
        applied.map_err(|error| cluster_error(client, error))
    }

    /// Creates the other definitions, builds the indexes, and repairs the graphs that have received keys. Returns warnings.
    pub async fn apply_after_keys(&self, client: &Client, effects: &Effects) -> Result<Vec<String>, Error> {
        if !self.has_definitions {
            return Ok(Vec::new());
        }
        effects.doubt(1);
        // Even without changes, because an interrupted import can have left a schema without its indexes.
        let applied = self.changes.apply_after_rows(client, &self.range, &|_, _| {}).await;
        let mut warnings = applied.map_err(|error| cluster_error(client, error))?;
        for range in &self.shared_schemas {
            warnings.extend(repair_graphs(client, range).await?);
        }
        Ok(warnings)
    }
}

fn has_class(catalog: &Catalog, prefix: &[u8]) -> bool {
    catalog.0.iter().any(|it| matches!(it, Definition::Class(class) if class.prefix[..] == *prefix))
}

fn cluster_error(client: &Client, error: SchemaError) -> Error {
    match error {
        SchemaError::Request(error) => error,
        other => client.refusal(other.to_string()),
    }
}
