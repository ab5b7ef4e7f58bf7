//! # Schemas and secondary indexes
//!
//! A schema describes the JSON values under a key prefix, or the vertices and edges of a graph, in a subset of JSON
//! Schema. This crate has the rules and does no I/O: it parses schemas and validates values ([`Schema`]),
//! compares versions ([`compare`]), computes index entries ([`Index`], [`IndexUpdate`]), and chooses the indexes for a
//! query ([`IndexChoice`]).
//!
//! The node that receives a write validates it, and the coordinator of a commit adds the index entries to the same
//! transaction. Every protocol therefore obeys the same rules, and no client can write a wrong entry. Entries are rows
//! of the hidden keyspace, so scans, watches and backups do not see them.
//!
//! ## Changing a schema online
//!
//! | step | who | state in the record afterwards |
//! |---|---|---|
//! | 1. Store the next version, by compare-and-set ([`StoredSchema::successor`]). | meta leader | `unverified`; new indexes have no `ready_at`; dropped unique indexes are `replaced`, and still enforced |
//! | 2. Wait until all writers obey it ([`nodenomad_model::shard::fence`]). | meta leader | the change is in force |
//! | 3. Validate the existing rows, if the new version is stricter. | client | verified |
//! | 4. Add the entries of the existing rows to new indexes, in transactions that read those rows. | client | `ready_at` is set, and queries use the index; replaced indexes are dropped, with another fence |
//! | 5. Delete the entries of dropped indexes. | client | `garbage` is empty |
//!
//! The client of steps 3 to 5 is normally a data job on the meta leader. These steps are idempotent, so any client can
//! finish an interrupted change. Index IDs are never reused.
//!
//! ## Invariants and what guards each
//!
//! - Entries sort like their values, and a lookup misses no value in its bounds: guarded by
//!   `schema::tests::lookups_agree_with_comparisons`.
//! - After any sequence of transactions, the entries equal those of the rows, and unique values have one row: guarded by
//!   `schema::tests::updates_keep_entries_equal_to_rows`.
//! - A change that needs no check accepts every value that the previous version accepted: guarded by
//!   `schema::tests::unchecked_changes_accept_all_earlier_values`,
//!   `schema::tests::composition::outlines_and_unchecked_changes_accept_all_valid_values`.
//! - A shape accepts every value that its schema accepts: guarded by
//!   `schema::tests::composition::outlines_and_unchecked_changes_accept_all_valid_values`.
//! - Validation takes bounded time and stack, whatever the schema and the value: guarded by
//!   `schema::tests::composition::the_work_for_one_value_is_bounded`.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

mod shape;
mod rules;
mod validate;
mod outline;
mod column;
mod conditions;
mod definition;
mod declaration;
mod keywords;
mod subschemas;
mod parse;
mod placement;
mod evolution;
pub mod index;
mod stored;
mod placeholder;
mod choice;
mod registry;
mod update;

pub use choice::{IndexChoice, IndexLookup, IndexRequest, OrderedLookup, SortKey};
pub use column::{Column, INDEX_FIELDS_MAX, INDEXED_ITEMS_MAX};
pub use conditions::{Interval, intervals_of, prefix_of};
pub use definition::{EdgeType, GraphSchema, IndexedField, Layout, RowRole, Schema};
#[doc(hidden)]
pub use definition::{PROPERTY_NESTING_MAX, VERTEX_MAX_BYTES};
pub use evolution::{Change, Impact, compare};
pub use index::Index;
pub use keywords::{DefinitionError, TEXT_MAX_BYTES};
pub use parse::INDEXES_MAX;
#[doc(hidden)]
pub use placement::Placement;
pub use registry::{SCHEMAS_MAX, Schemas};
pub use shape::{JsonType, Shape, Violation};
pub use stored::{REPLACED_INDEXES_SINCE, StoredSchema, VERSIONS_KEPT};
#[doc(hidden)]
pub use subschemas::{COMPOSITION_MAX, PATTERNS_SIZE_MAX};
pub use update::IndexUpdate;
#[doc(hidden)]
pub use validate::{VALIDATION_DEPTH_MAX, VALIDATION_STEPS_MAX};

#[cfg(test)]
mod tests;
