//! Prints vertices and edges as they arrive, and shows the progress of a read.

use std::pin::pin;
use std::time::Duration;

use nodenomad_graph::{EdgeId, GraphSnapshot, Properties, ReadCounter, Vertex};
use nodenomad_query::Value;
use nodenomad_view::escape;
use serde::Serialize;
use serde_json::json;

use crate::output::failure::Failure;
use crate::output::progress::{Progress, Unit};
use crate::output::results::ResultPrinter;
use crate::output::ui::{Format, Ui};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The rows of a read, with a progress line until the first of them appears on the terminal.
pub struct Listing {
    ui: Ui,
    columns: Vec<String>,
    /// Created with the first rows, because it locks stdout.
    printer: Option<ResultPrinter>,
    progress: Option<Progress>,
    counter: ReadCounter,
    at: u64,
    pub rows: u64,
    /// Further members of the document of `-o json`.
    pub summary: Vec<(&'static str, serde_json::Value)>,
}

impl Listing {
    pub fn new(ui: &Ui, snapshot: &GraphSnapshot, columns: &[&str]) -> Listing {
        Listing {
            ui: ui.clone(),
            columns: columns.iter().map(|name| (*name).to_owned()).collect(),
            printer: None,
            progress: Some(Progress::start(ui, "reading", Unit::Keys, None)),
            counter: snapshot.counter(),
            at: snapshot.at().0,
            rows: 0,
            summary: Vec::new(),
        }
    }

    /// Waits for a read, and updates the progress line meanwhile.
    pub async fn wait<T>(&mut self, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        loop {
            if let Some(progress) = &mut self.progress {
                progress.set_position(self.counter.get());
            }
            if let Ok(outcome) = tokio::time::timeout(PROGRESS_INTERVAL, &mut read).await {
                return outcome;
            }
        }
    }

    pub fn print(&mut self, rows: Vec<Vec<Value>>) -> Result<(), Failure> {
        if rows.is_empty() {
            return Ok(());
        }
        if self.ui.stdout_is_terminal() {
            self.progress = None;
        }
        self.rows += rows.len() as u64;
        self.printer().rows(rows)
    }

    /// Ends the output. With `-o json`, the document says whether the result is complete.
    pub fn end(mut self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        self.progress = None;
        if outcome.is_ok() || self.rows > 0 {
            let mut summary = std::mem::take(&mut self.summary);
            summary.extend([("at", json!(self.at.to_string())), ("complete", json!(outcome.is_ok()))]);
            self.printer().end(&summary)?;
        }
        if outcome.is_ok() && self.rows == 0 && is_for_people(&self.ui) {
            self.ui.note("no results");
        }
        outcome
    }

    fn printer(&mut self) -> &mut ResultPrinter {
        self.printer.get_or_insert_with(|| ResultPrinter::new(&self.ui, &self.columns))
    }
}

/// Waits for a read that prints nothing, with a progress line.
pub async fn with_progress<T>(ui: &Ui, snapshot: &GraphSnapshot, read: impl Future<Output = T>) -> T {
    Listing::new(ui, snapshot, &[]).wait(read).await
}

/// Whether results are printed as a table.
pub fn is_for_people(ui: &Ui) -> bool {
    ui.stream_format() == Format::Table
}

pub fn to_value<T: Serialize>(item: &T) -> Value {
    serde_json::to_value(item).expect("graph elements have only string keys").into()
}

pub fn vertex_row(vertex: &Vertex) -> Vec<Value> {
    vec![vertex.id.as_str().into(), vertex.label.as_deref().into(), to_value(&vertex.properties)]
}

/// The lines of a description: one `name  value` pair for each property.
pub fn describe(heading: String, properties: &Properties) -> String {
    let line = |(name, value): (&String, &serde_json::Value)| {
        format!("\n  {}: {}", escape::cell(name.as_bytes()), escape::value(value.to_string().as_bytes()))
    };
    escape::cell(heading.as_bytes()) + &properties.iter().map(line).collect::<String>()
}

/// Writes an edge as a pattern.
pub fn pattern(edge: &EdgeId) -> String {
    format!("({})-[:{}]->({})", edge.from, edge.edge_type, edge.to)
}
