//! Reads schema files, and reports the progress and the errors of schema commands.

use std::path::Path;

use parking_lot::Mutex;

use crate::input::source;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_client::schema::{DefinitionError, Phase, Placement, Schema, SchemaError, TEXT_MAX_BYTES};

pub use nodenomad_view::humanize::counted;

/// A larger file cannot be a schema, even in UTF-16 with CRLF line endings.
const FILE_MAX_BYTES: u64 = 8 * TEXT_MAX_BYTES as u64;

/// Reads a schema file, adds `placement` to it, and validates the result. `-` is standard input.
pub fn read_schema(path: &Path, placement: Placement<'_>) -> Result<String, Failure> {
    let name = if source::is_stdin(path) { "standard input".to_owned() } else { path.display().to_string() };
    let bytes = source::read(path, FILE_MAX_BYTES).or_fail(|| format!("cannot read {name}"))?;
    let what = format!("{name} is not a valid schema");
    if bytes.len() as u64 == FILE_MAX_BYTES {
        return Err(Failure::usage(what).because(format!("a schema has at most {TEXT_MAX_BYTES} bytes")));
    }
    let parse = |text: String| Schema::parse(&text).map(|_| text);
    let placed = Schema::decode_file(&bytes).and_then(|text| Schema::place(&text, placement));
    placed.and_then(parse).map_err(|error| failure(&what, error.into()))
}

/// Converts the error of an operation on a schema.
pub fn failure(what: &str, error: SchemaError) -> Failure {
    let failed = |exit| Failure::new(exit, what).because(error.to_string());
    match &error {
        SchemaError::Request(error) => {
            let failure = Failure::from_client(what, error);
            match error.partial() {
                Some(_) => failure
                    .hint("remove the cause, then run the same command again, which continues the work"),
                None => failure,
            }
        }
        SchemaError::Definition(DefinitionError { hint, .. }) => {
            failed(Exit::Usage).hint(hint.as_deref().unwrap_or("nomad schema apply --help, for an example"))
        }
        SchemaError::NotFound(_) => failed(Exit::No).hint("nomad schema ls"),
        SchemaError::Conflict { changes, .. } => {
            let list = |failure: Failure, change| failure.because(format!("the file would change {change}"));
            changes
                .iter()
                .fold(failed(Exit::Conflict), list)
                .hint("nomad schema show NAME, and merge it with the file")
        }
        SchemaError::NotInForce => {
            failed(Exit::Unknown).hint("nomad status, then run the same command again")
        }
        SchemaError::Impossible(_) => {
            failed(Exit::Usage).hint("give the file another title, or nomad schema rm NAME")
        }
        SchemaError::Rows { examples, .. } => {
            examples.iter().fold(failed(Exit::No), |failure, example| failure.because(example)).hint(
                "correct the rows, for example with nomad schema migrate NAME --to FILE --set 'FIELD = ...'",
            )
        }
        SchemaError::Migration { .. } => {
            failed(Exit::No).hint("correct the expressions, or add --restart if the rows were restored")
        }
    }
}

/// Shows a progress bar for each step of a command.
pub struct Steps {
    ui: Ui,
    /// Whether an interruption leaves work that the same command continues.
    is_resumable: bool,
    current: Mutex<Option<(Phase, Progress)>>,
    has_changed: Mutex<bool>,
}

impl Steps {
    pub fn new(ui: &Ui) -> Steps {
        Steps {
            ui: ui.clone(),
            is_resumable: false,
            current: Mutex::default(),
            has_changed: Mutex::default(),
        }
    }

    pub fn resumable(ui: &Ui) -> Steps {
        let mut steps = Steps::new(ui);
        steps.is_resumable = true;
        steps
    }

    pub fn report(&self, phase: Phase, rows: u64) {
        *self.has_changed.lock() |= phase != Phase::Checking;
        let mut current = self.current.lock();
        current.take_if(|(shown, _)| *shown != phase);
        let label = match phase {
            Phase::Fencing => "waiting for shards",
            Phase::Checking => "checking",
            Phase::Indexing => "indexing",
            Phase::Cleaning => "deleting index entries",
            Phase::Migrating => "migrating",
        };
        current
            .get_or_insert_with(|| (phase, Progress::start(&self.ui, label, Unit::Keys, None)))
            .1
            .set_position(rows);
    }

    /// Removes the bar.
    pub fn finish(mut self) {
        self.is_resumable = false;
    }
}

impl Drop for Steps {
    fn drop(&mut self) {
        // The bar must be gone before the note appears.
        *self.current.get_mut() = None;
        if self.is_resumable && *self.has_changed.get_mut() {
            self.ui.note("interrupted; run the same command again to continue");
        }
    }
}
