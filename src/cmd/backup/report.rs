//! Text and JSON output that describes backups.

use nodenomad_backup::error::BackupError;
use nodenomad_backup::manifest::{BackupPart, Manifest, user_key_bounds};
use nodenomad_backup::prefix::KeyPrefix;
use nodenomad_backup::repository::{BackupState, ManifestRef, Repository};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::wording::counted;
use nodenomad_view::escape;
use serde::Serialize;

use crate::output::ui::Ui;
use crate::output::{format, table};

/// One entry of `nomad backup ls`.
#[derive(Serialize)]
pub struct BackupSummary {
    pub id: String,
    pub cluster: String,
    state: &'static str,
    ts: u64,
    ts_text: String,
    time_ms: u64,
    rows: u64,
    bytes: u64,
    written_bytes: u64,
    /// The manifest is readable and lacks the mark [`Manifest::reliable_scan`].
    pub may_lack_keys: bool,
    /// The prefix of a partial backup, in the form that `--escaped` accepts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
}

/// The details of one backup.
#[derive(Serialize)]
pub struct BackupDetails {
    #[serde(flatten)]
    line: BackupSummary,
    place: String,
    encrypted: bool,
    stored_bytes: u64,
    files: usize,
    parts: usize,
    program: String,
    duration_ms: u64,
    /// Any time from the backup up to then can be restored.
    log_upto_ms: Option<u64>,
    /// The prefixes whose class has `backup=no`, in the form that `--escaped` accepts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    excluded: Vec<String>,
}

impl BackupSummary {
    pub fn new(entry: &ManifestRef, manifest: Result<Manifest, BackupError>) -> BackupSummary {
        let state = match (&manifest, entry.state) {
            (Err(_), _) => "damaged",
            // A script that looks for the newest whole backup must not find a partial one.
            (Ok(Manifest { prefix: Some(_), .. }), BackupState::Complete) => "partial",
            (Ok(_), BackupState::Complete) => "whole",
            (Ok(_), BackupState::Unfinished) => "unfinished",
            (Ok(_), BackupState::Expired) => "forgotten",
        };
        let manifest = manifest.ok();
        let at = manifest.as_ref().map_or(Default::default(), |manifest| manifest.at);
        BackupSummary {
            id: entry.id.clone(),
            cluster: entry.cluster.clone(),
            state,
            ts: at.0,
            ts_text: at.to_string(),
            time_ms: at.ms(),
            rows: manifest.as_ref().map_or(0, Manifest::rows),
            bytes: manifest.as_ref().map_or(0, Manifest::bytes),
            written_bytes: manifest.as_ref().map_or(0, |manifest| manifest.written_bytes),
            may_lack_keys: manifest.as_ref().is_some_and(|manifest| !manifest.reliable_scan),
            prefix: manifest.and_then(|manifest| manifest.prefix).map(|prefix| escape::cell(prefix.name())),
        }
    }

    /// Shows the backup as damaged although its manifest is readable.
    pub fn damaged(self) -> BackupSummary {
        BackupSummary { state: "damaged", ..self }
    }

    pub fn row(&self) -> Vec<String> {
        let (time, rows, size) =
            (format::datetime(self.time_ms), format::count(self.rows), format::size(self.bytes));
        vec![self.id.clone(), time, rows, size, self.state.to_owned()]
    }
}

impl BackupDetails {
    pub fn new(repository: &Repository, manifest: &Manifest) -> BackupDetails {
        let entry = ManifestRef {
            id: manifest.id.clone(),
            cluster: manifest.cluster.clone(),
            state: BackupState::Complete,
        };
        BackupDetails {
            line: BackupSummary::new(&entry, Ok(manifest.clone())),
            place: repository.location.name().to_owned(),
            encrypted: repository.is_encrypted(),
            stored_bytes: manifest.stored_bytes(),
            files: manifest.chunks().count(),
            parts: manifest.parts.len(),
            program: manifest.program.clone(),
            duration_ms: manifest.ended_at_ms.saturating_sub(manifest.began_at_ms),
            log_upto_ms: None,
            excluded: manifest.excluded_prefixes().iter().map(|prefix| escape::cell(prefix)).collect(),
        }
    }

    pub fn with_log(self, upto: Option<Timestamp>) -> BackupDetails {
        BackupDetails { log_upto_ms: upto.map(Timestamp::ms), ..self }
    }

    pub fn page(&self) -> String {
        let size = |bytes| format::size(bytes);
        let mut rows = vec![
            ("id", self.line.id.clone()),
            ("time", format::datetime(self.line.time_ms)),
            (
                "log",
                self.log_upto_ms
                    .map_or("none".to_owned(), |ms| format!("reaches to {}", format::datetime(ms))),
            ),
            ("cluster", self.line.cluster.clone()),
            ("rows", format::count(self.line.rows)),
            ("size", size(self.line.bytes)),
            ("stored", format!("{} in {}", size(self.stored_bytes), counted(self.files, "file", "files"))),
            ("written", size(self.line.written_bytes)),
            ("encrypted", if self.encrypted { "yes" } else { "no" }.to_owned()),
            ("duration", format::format_duration(self.duration_ms)),
            ("created by", format!("nomad {}", self.program)),
        ];
        rows.extend(self.line.prefix.clone().map(|prefix| ("prefix", prefix)));
        rows.extend(self.excluded.iter().map(|prefix| ("excluded", format!("{prefix} (backup=no)"))));
        table::pairs(&rows)
    }
}

/// Says which keys a backup lacks because of their class.
pub fn note_excluded(ui: &Ui, manifest: &Manifest) {
    let prefixes: Vec<String> = manifest
        .excluded_prefixes()
        .iter()
        .map(|prefix| nodenomad_view::classes::display_prefix(prefix))
        .collect();
    if !prefixes.is_empty() {
        ui.note(&format!("not in the backup, because their class has backup=no: {}", prefixes.join(", ")));
    }
}

/// Warns on stderr if the backup lacks the mark [`Manifest::reliable_scan`].
pub fn warn_if_unreliable(ui: &Ui, manifest: &Manifest) {
    if !manifest.reliable_scan {
        warn_may_lack_keys(ui, &[&manifest.id]);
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
         0.3.0 or later at cluster version 3 or higher is known to be complete. Make a new backup."
    ));
}

/// Describes the prefix of a partial backup, for messages.
pub fn describe_prefix(prefix: &KeyPrefix) -> String {
    escape::short(prefix.name(), 60)
}

/// Describes the key range of a part, for messages.
pub fn describe_range(part: &BackupPart) -> String {
    let (first, last) = user_key_bounds();
    let name = describe_boundary;
    match (part.start == first, part.end == last) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("the keys before {}", name(&part.end)),
        (false, true) => format!("the keys from {} on", name(&part.start)),
        (false, false) => format!("the keys from {} to {}", name(&part.start), name(&part.end)),
    }
}

/// Describes a range boundary, for messages.
pub fn describe_boundary(key: &Key) -> String {
    let (first, last) = user_key_bounds();
    match key.name() {
        _ if *key == first => "the first".to_owned(),
        _ if *key == last => "the last".to_owned(),
        b"" => format!("database {}", key.database().unwrap_or_default().number()),
        name => escape::short(name, 40),
    }
}
