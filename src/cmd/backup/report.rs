//! Backups as they are shown.

use serde::Serialize;

use crate::ui::Ui;
use crate::{spell, table};
use nodenomad_backup::error::BackupError;
use nodenomad_backup::record::{Part, Record, all_keys};
use nodenomad_backup::repository::{Kind, Named, Repository};
use nodenomad_model::key::Key;
use nodenomad_model::time::Timestamp;
use nodenomad_tui::escape;

/// One of many.
#[derive(Serialize)]
pub struct Line {
    pub id: String,
    pub cluster: String,
    state: &'static str,
    ts: u64,
    ts_text: String,
    time_ms: u64,
    rows: u64,
    bytes: u64,
    written_bytes: u64,
    /// The record is readable and lacks the mark [`Record::reliable_scan`].
    pub may_lack_keys: bool,
}

/// One alone.
#[derive(Serialize)]
pub struct Shown {
    #[serde(flatten)]
    line: Line,
    place: String,
    encrypted: bool,
    stored_bytes: u64,
    files: usize,
    parts: usize,
    program: String,
    duration_ms: u64,
    /// Any time from the backup up to then can be restored.
    log_upto_ms: Option<u64>,
}

impl Line {
    pub fn new(named: &Named, record: Result<Record, BackupError>) -> Line {
        let state = match (&record, named.kind) {
            (Err(_), _) => "damaged",
            (Ok(_), Kind::Whole) => "whole",
            (Ok(_), Kind::Unfinished) => "unfinished",
            (Ok(_), Kind::Forgotten) => "forgotten",
        };
        let record = record.ok();
        let at = record.as_ref().map_or(Default::default(), |record| record.at);
        Line {
            id: named.id.clone(),
            cluster: named.cluster.clone(),
            state,
            ts: at.0,
            ts_text: at.to_string(),
            time_ms: at.ms(),
            rows: record.as_ref().map_or(0, Record::rows),
            bytes: record.as_ref().map_or(0, Record::bytes),
            written_bytes: record.as_ref().map_or(0, |record| record.written_bytes),
            may_lack_keys: record.as_ref().is_some_and(|record| !record.reliable_scan),
        }
    }

    /// Shows the backup as damaged although its record is readable.
    pub fn damaged(self) -> Line {
        Line { state: "damaged", ..self }
    }

    pub fn row(&self) -> Vec<String> {
        let (shows, rows, size) =
            (spell::moment(self.time_ms), spell::count(self.rows), spell::size(self.bytes));
        vec![self.id.clone(), shows, rows, size, self.state.to_owned()]
    }
}

impl Shown {
    pub fn new(repository: &Repository, record: &Record) -> Shown {
        let named = Named { id: record.id.clone(), cluster: record.cluster.clone(), kind: Kind::Whole };
        Shown {
            line: Line::new(&named, Ok(record.clone())),
            place: repository.place.name().to_owned(),
            encrypted: repository.is_encrypted(),
            stored_bytes: record.stored_bytes(),
            files: record.tiles().count(),
            parts: record.parts.len(),
            program: record.program.clone(),
            duration_ms: record.ended_at_ms.saturating_sub(record.began_at_ms),
            log_upto_ms: None,
        }
    }

    pub fn with_log(self, upto: Option<Timestamp>) -> Shown {
        Shown { log_upto_ms: upto.map(Timestamp::ms), ..self }
    }

    pub fn page(&self) -> String {
        let size = |bytes| spell::size(bytes);
        table::pairs(&[
            ("id", self.line.id.clone()),
            ("shows", spell::moment(self.line.time_ms)),
            (
                "log",
                self.log_upto_ms.map_or("none".to_owned(), |ms| format!("leads on to {}", spell::moment(ms))),
            ),
            ("cluster", self.line.cluster.clone()),
            ("rows", spell::count(self.line.rows)),
            ("size", size(self.line.bytes)),
            ("stored", format!("{} in {} files", size(self.stored_bytes), spell::count(self.files as u64))),
            ("written", size(self.line.written_bytes)),
            ("encrypted", if self.encrypted { "yes" } else { "no" }.to_owned()),
            ("took", spell::span(self.duration_ms)),
            ("by", format!("nomad {}", self.program)),
        ])
    }
}

/// Warns on stderr if the backup lacks the mark [`Record::reliable_scan`].
pub fn warn_if_unreliable(ui: &Ui, record: &Record) {
    if !record.reliable_scan {
        warn_may_lack_keys(ui, &[&record.id]);
    }
}

/// Warns on stderr that these backups, the oldest first, may lack keys. Prints nothing for an empty list.
pub fn warn_may_lack_keys(ui: &Ui, ids: &[&str]) {
    let subject = match ids {
        [] => return,
        [id] => format!("backup {}", escape::cell(id.as_bytes())),
        [.., newest] => format!("{} backups (the newest is {})", ids.len(), escape::cell(newest.as_bytes())),
    };
    ui.warn(&format!(
        "{subject} may lack keys: range scans could skip keys before release 0.3.0, and only a backup made by \
         0.3.0 or later at cluster version 3 or higher is known to be complete. Upgrade every node, run \
         `nomad upgrade finish`, then make a new backup."
    ));
}

/// The keys of a part, in words.
pub fn keys_of(part: &Part) -> String {
    let (first, last) = all_keys();
    let name = name_of;
    match (part.start == first, part.end == last) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("the keys before {}", name(&part.end)),
        (false, true) => format!("the keys from {} on", name(&part.start)),
        (false, false) => format!("the keys from {} to {}", name(&part.start), name(&part.end)),
    }
}

/// A key where some begin or end.
pub fn name_of(key: &Key) -> String {
    let (first, last) = all_keys();
    match key.name() {
        _ if *key == first => "the first".to_owned(),
        _ if *key == last => "the last".to_owned(),
        b"" => format!("database {}", key.database().unwrap_or_default().number()),
        name => escape::short(name, 40),
    }
}
