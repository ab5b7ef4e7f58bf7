//! `nomad backup check`: whether a backup, and the log that leads on from it, could be restored.

use futures_util::StreamExt;
use serde::Serialize;

use crate::backup::failures::OrFailed;
use crate::backup::opening::{Opening, Which};
use crate::backup::report::{keys_of, warn_if_unreliable};
use crate::exit::Exit;
use crate::fail::Answer;
use crate::global::Global;
use crate::progress::{Progress, Unit};
use crate::spell;
use crate::ui::Ui;
use nodenomad_backup::check::{self, Wrong};
use nodenomad_backup::error::{BackupError, Damage};
use nodenomad_backup::log::point::Point;
use nodenomad_backup::record::{Part, Record};
use nodenomad_backup::repository::Repository;
use nodenomad_net::exec::Exec;

/// Damages that are told at once; more say nothing new.
const WRONG_MAX: usize = 20;

/// What a look at a backup found.
#[derive(Serialize)]
struct Checked {
    id: String,
    ok: bool,
    files: usize,
    files_read: usize,
    /// Up to when the log leads on from it.
    log_upto_ms: Option<u64>,
    wrong: Vec<Damaged>,
    /// The backup lacks the mark [`Record::reliable_scan`]. This does not affect `ok`.
    may_lack_keys: bool,
}

#[derive(Serialize)]
struct Damaged {
    file: String,
    keys: String,
    because: String,
}

pub async fn run(global: &Global, opening: &Opening, which: &Which, read: Option<u8>) -> Answer {
    let (ui, percent) = (global.ui(), read.unwrap_or(0));
    let (repository, record) = which.find(opening).await?;
    let what = || format!("cannot check the backup {}", record.id);
    let parts = chosen(record.parts.iter().filter(|part| part.rows > 0).cloned(), percent);
    let files_read = parts.len();
    let mut wrong = check_parts(&ui, &repository, &record, parts).await.or_failed(what)?;
    let log_upto_ms = check_log(&ui, &repository, &record, percent, &mut wrong).await.or_failed(what)?;
    wrong.truncate(WRONG_MAX);
    let files = record.parts.iter().map(|part| part.tiles.len()).sum();
    warn_if_unreliable(&ui, &record);
    let (ok, may_lack_keys) = (wrong.is_empty(), !record.reliable_scan);
    let checked = Checked { id: record.id, ok, files, files_read, log_upto_ms, wrong, may_lack_keys };
    ui.show(&checked, || checked.page(), || checked.ok.to_string())?;
    Ok(if checked.ok { Exit::Done } else { Exit::Damaged })
}

/// Looks for all tiles, and reads those of `parts`.
async fn check_parts(
    ui: &Ui,
    repository: &Repository,
    record: &Record,
    parts: Vec<Part>,
) -> Result<Vec<Damaged>, BackupError> {
    let missing = check::missing(repository, record).await?.into_iter();
    let mut wrong: Vec<Wrong> =
        missing.map(|(part, file)| Wrong { part, file, damage: Damage::Missing }).collect();
    if wrong.is_empty() && !parts.is_empty() {
        let total = parts.iter().map(|part| part.bytes).sum();
        let (mut progress, mut done) = (Progress::start(ui, "reading", Unit::Bytes, Some(total)), 0);
        let read = check::read(repository, record, parts, Exec::Threads, |part| {
            done += part.bytes;
            progress.at(done);
        })
        .await;
        progress.finish();
        wrong = read?;
    }
    let told =
        |Wrong { part, file, damage }| Damaged { file, keys: keys_of(&part), because: damage.to_string() };
    Ok(wrong.into_iter().map(told).collect())
}

/// Adds what is wrong with the log from a backup to the next; returns up to when there is one, in milliseconds.
async fn check_log(
    ui: &Ui,
    repository: &Repository,
    record: &Record,
    percent: u8,
    wrong: &mut Vec<Damaged>,
) -> Result<Option<u64>, BackupError> {
    let mut note =
        |file, because| wrong.push(Damaged { file, keys: "changes of any keys".to_owned(), because });
    let point = match Point::after(repository, record.clone(), None).await {
        Err(hole @ BackupError::Hole { after, .. }) => {
            note(format!("{}/log", record.cluster), hole.to_string());
            return Ok(Some(after.ms()));
        }
        point => point?,
    };
    let point = Point { segments: chosen(point.segments.into_iter(), percent), ..point };
    let (mut progress, mut done) =
        (Progress::start(ui, "reading the log", Unit::Keys, Some(point.changes())), 0);
    let mut files = point.read(repository, Exec::Threads);
    while let Some(rows) = files.next().await {
        match rows {
            Err(BackupError::Damaged { file, source }) => note(file, source.to_string()),
            rows => done += rows?.len() as u64,
        }
        progress.at(done);
    }
    progress.finish();
    Ok((point.at > record.at).then(|| point.at.ms()))
}

/// So many of a hundred, spread over all.
fn chosen<T>(all: impl Iterator<Item = T>, percent: u8) -> Vec<T> {
    let mut share = 0;
    let some = all.filter(|_| {
        share += u32::from(percent);
        let is_next = share >= 100;
        share %= 100;
        is_next
    });
    some.collect()
}

impl Checked {
    fn page(&self) -> String {
        let Checked { id, files, files_read, .. } = self;
        let log = self
            .log_upto_ms
            .map_or(String::new(), |ms| format!("\nthe log leads on to {}", spell::moment(ms)));
        match self.ok {
            true if *files_read > 0 => format!("{id}: whole; {files_read} parts were read{log}"),
            true => format!("{id}: all {files} files are there{log}"),
            false => {
                let line =
                    |wrong: &Damaged| format!("  {}, with {}: {}", wrong.file, wrong.keys, wrong.because);
                let lines: Vec<String> = self.wrong.iter().map(line).collect();
                format!("{id}: cannot be restored whole\n{}", lines.join("\n"))
            }
        }
    }
}
