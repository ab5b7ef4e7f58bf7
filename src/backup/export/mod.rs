//! Complete exports: one MVCC snapshot with its definitions as JSON lines, and their import.
//!
//! Unlike a backup, an export is meant for other programs too, so it holds the elements of collections instead of their
//! pages. `docs/reference/files.md` specifies the format. Neither side does any I/O on files: [`Export`] returns lines,
//! and [`Import`] accepts them. Both hold a bounded number of rows and pages in memory.
//!
//! | topic | modules |
//! |---|---|
//! | the format | `json`, `record` (one line), `framing` (the order of lines, counts and checksum) |
//! | reading keys | `page_cache`, `key_reader` |
//! | writing keys | `row_buffer`, `collection_writer` |
//! | the two operations | `definitions`, `exporter`, `import_plan`, `importer` |
//!
//! ## Invariants and what guards each
//!
//! - An import of a truncated or edited export fails: guarded by `tests::every_truncation_is_detected`,
//!   `tests::every_edit_is_detected`.
//! - An import into a new cluster reproduces all definitions and all keys on disk: guarded by
//!   `cluster::combinations::export::the_fixture_returns_from_an_export`,
//!   `cluster::combinations::export::large_collections_return_from_an_export`.
//! - Repeating an interrupted import finishes it: guarded by
//!   `cluster::combinations::export::a_repeated_import_finishes_an_interrupted_one`.

mod json;
mod record;
mod framing;
mod page_cache;
mod key_reader;
mod row_buffer;
mod collection_writer;
mod definitions;
mod exporter;
mod import_plan;
mod importer;

pub use exporter::{Export, ExportOptions};
pub use framing::{FormatError, LINE_MAX_BYTES};
pub use importer::{Import, ImportError, ImportOptions, ImportReport};
pub use record::is_header;

#[cfg(test)]
mod tests;
