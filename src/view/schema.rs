//! View models of schemas, their changes and their checks, for the command line and the HTTP gateway.

use serde::Serialize;

use super::escape;
use nodenomad_client::schema::{
    Change, CheckReport, Impact, MigrationPreview, StoredSchema, UnfinishedMigration,
};

/// One version of a schema.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SchemaView {
    pub name: String,
    pub prefix: String,
    pub version: u64,
    /// `rows` or `graph`.
    pub kind: &'static str,
    pub state: &'static str,
    pub author: Option<String>,
    pub applied_at_ms: u64,
    pub indexes: Vec<IndexView>,
    /// The definition, as it was applied.
    pub text: String,
}

/// An index of a schema.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IndexView {
    /// The vertex label, in a graph.
    pub label: Option<String>,
    pub field: String,
    pub unique: bool,
    pub ready: bool,
}

/// A difference between two versions.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ChangeView {
    pub subject: String,
    pub change: String,
    /// What the change requires of the existing data.
    pub requires: &'static str,
}

/// The result of a check, or of the preview of a migration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CheckView {
    pub rows: u64,
    pub index_entries: u64,
    pub invalid_rows: u64,
    pub wrong_entries: u64,
    pub examples: Vec<String>,
}

/// What a migration would do.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PreviewView {
    pub changed: u64,
    pub changes: Vec<RowChangeView>,
    pub check: CheckView,
}

/// A row before and after a migration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RowChangeView {
    pub key: String,
    pub before: String,
    pub after: String,
}

impl From<&StoredSchema> for SchemaView {
    fn from(stored: &StoredSchema) -> SchemaView {
        let (record, non_empty) =
            (&stored.record, |text: &String| Some(text.clone()).filter(|text| !text.is_empty()));
        let indexes = record.indexes.iter().map(|index| IndexView {
            label: non_empty(&index.label),
            field: index.field.clone(),
            unique: index.unique,
            ready: index.ready_at != 0,
        });
        SchemaView {
            name: record.name.clone(),
            prefix: stored.schema.prefix.clone(),
            version: record.version,
            kind: if stored.schema.graph().is_some() { "graph" } else { "rows" },
            state: stored.state(),
            author: non_empty(&record.author),
            applied_at_ms: record.at_ms,
            indexes: indexes.collect(),
            text: record.text.clone(),
        }
    }
}

impl SchemaView {
    /// Describes the current version of a schema, whose state includes its unfinished migrations.
    pub fn current(stored: &StoredSchema, migrations: &[UnfinishedMigration]) -> SchemaView {
        let view = SchemaView::from(stored);
        if migrations.is_empty() { view } else { SchemaView { state: "migrating", ..view } }
    }

    /// Lists the indexed fields for a table cell.
    pub fn index_list(&self) -> String {
        let describe = |index: &IndexView| {
            let label = index.label.as_ref().map_or(String::new(), |label| format!("{label}."));
            format!("{label}{}{}", index.field, if index.unique { " (unique)" } else { "" })
        };
        let list = self.indexes.iter().map(describe).collect::<Vec<_>>().join(", ");
        if list.is_empty() { "-".to_owned() } else { escape::cell(list.as_bytes()) }
    }
}

impl From<&Change> for ChangeView {
    fn from(change: &Change) -> ChangeView {
        let requires = match change.impact {
            Impact::None => "nothing",
            Impact::Build => "an index build",
            Impact::Check => "matching rows",
            Impact::NoEdges(_) => "no such edges",
            Impact::Refused => "a new schema",
        };
        ChangeView { subject: change.subject.clone(), change: change.description.clone(), requires }
    }
}

impl From<&CheckReport> for CheckView {
    fn from(report: &CheckReport) -> CheckView {
        CheckView {
            rows: report.rows,
            index_entries: report.entries,
            invalid_rows: report.invalid_rows,
            wrong_entries: report.wrong_entries,
            examples: report.examples.iter().map(ToString::to_string).collect(),
        }
    }
}

impl From<&MigrationPreview> for PreviewView {
    fn from(preview: &MigrationPreview) -> PreviewView {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let changes = preview.examples.iter().map(|row| RowChangeView {
            key: escape::cell(&row.key),
            before: text(&row.before),
            after: text(&row.after),
        });
        PreviewView {
            changed: preview.changed,
            changes: changes.collect(),
            check: CheckView::from(&preview.report),
        }
    }
}
