//! Schemas and secondary indexes: read them, change them online, check the data, and migrate it.
//!
//! ```no_run
//! # mod nodenomad { pub use nodenomad_client as client; }
//! # async fn run(client: nodenomad::client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let text = r#"{
//!     "title": "person",
//!     "x-prefix": "/person/",
//!     "properties": {"email": {"type": "string", "x-unique": true}},
//!     "required": ["email"]
//! }"#;
//! client.apply_schema(text).await?;
//!
//! client.put(b"/person/1", r#"{"email": "ada@example.com"}"#).await?;
//! let duplicate = client.put(b"/person/2", r#"{"email": "ada@example.com"}"#).await;
//! assert!(duplicate.is_err_and(|error| error.schema_violation().is_some()));
//! # Ok(())
//! # }
//! ```
//!
//! The cluster validates writes and maintains indexes, so ordinary reads and writes need nothing from this module.
//! Changing a schema needs the `config` permission and permission to read its prefix.
//!
//! ## Invariants and what guards each
//!
//! - Indexes equal the data and unique fields stay unique, despite crashes, splits and moves: guarded by
//!   `cluster::schema::faults::indexes_equal_the_data_despite_faults`.
//! - A migration changes each row once, however often it is interrupted: guarded by
//!   `cluster::schema::changes::interrupted_migration_changes_each_row_once`.
//! - A migration leaves the rows alone that clients write in the new form: guarded by
//!   `cluster::schema::migrations::rows_in_the_new_form_are_not_migrated_again`.
//! - A migration that its check refuses changes nothing, and its preview fails too: guarded by
//!   `cluster::schema::migrations::a_refused_migration_changes_nothing`.

mod error;
mod records;
mod pages;
mod rewrite;
mod check;
mod backfill;
mod repair;
mod apply;
mod progress;
mod unique;
mod preview;
mod migrate;

pub use apply::{AppliedSchema, ApplyOptions, SchemaPlan};
pub use check::{CheckReport, EXAMPLES_MAX, Finding};
pub use error::SchemaError;
#[doc(hidden)]
pub use migrate::{MigrationPage, MigrationRun};
pub use nodenomad_query::SyntaxError;
#[doc(hidden)]
pub use nodenomad_schema::{
    COMPOSITION_MAX, INDEX_FIELDS_MAX, INDEXED_ITEMS_MAX, JsonType, PATTERNS_SIZE_MAX, PROPERTY_NESTING_MAX,
    Placement, VALIDATION_DEPTH_MAX, VALIDATION_STEPS_MAX, VERTEX_MAX_BYTES,
};
pub use nodenomad_schema::{
    Change, DefinitionError, EdgeType, GraphSchema, INDEXES_MAX, Impact, Index, SCHEMAS_MAX, Schema, Schemas,
    Shape, StoredSchema, TEXT_MAX_BYTES, VERSIONS_KEPT, Violation, compare,
};
pub use pages::{OnProgress, Phase};
#[doc(hidden)]
pub use preview::MigrateOptions;
pub use preview::{MigrationPreview, PREVIEW_ROWS, RowChange};
#[doc(hidden)]
pub use progress::UnfinishedMigration;
pub use rewrite::Migration;
#[doc(hidden)]
pub use unique::{GROUP_MAX_BYTES, GROUP_ROWS_MAX, GROUPS_MAX};
