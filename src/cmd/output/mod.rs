//! Terminal output: exit codes, error reports, tables, progress bars and logging.

pub mod exit;
pub mod failure;
pub mod format;
pub mod table;
pub mod spreadsheet;
pub mod csv;
pub mod json_text;
pub mod stdio;
pub mod wrap;
pub mod embedded;
pub mod ui;
mod outcome;
pub mod progress;
pub mod interruption;
pub mod results;
pub mod log;
pub mod program_name;
