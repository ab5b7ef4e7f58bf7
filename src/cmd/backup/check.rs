//! `nomad backup check`: whether a backup, and the log that leads on from it, could be restored.

use futures_util::StreamExt;
use serde::Serialize;

use crate::backup::failures::OrFailed;
use crate::backup::opening::{Key, Opening, Which};
use crate::backup::report::{keys_of, warn_if_unreliable};
use crate::exit::Exit;
use crate::fail::{Answer, Failure};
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

/// Check that a backup can be restored
///
/// Checks that all files of the backup and of the following log exist. With --read, also reads them and records
/// any damage in the location, so that the next backup does not build on a damaged file.
#[derive(Debug, clap::Args)]
#[command(override_usage = "nomad backup check [OPTIONS] <PLACE>")]
pub struct Check {
    /// Where the backups are: a folder, or s3://BUCKET/PREFIX
    #[arg(value_name = "PLACE", required_unless_present = "read")]
    place: Option<String>,

    #[command(flatten)]
    key: Key,

    #[command(flatten)]
    which: Which,

    /// Read all files, or this percentage of them
    #[arg(long, value_name = "PERCENT", num_args = 0..=1, default_missing_value = "100")]
    read: Option<String>,
}

impl Check {
    /// The location and the percentage to read. In `--read PLACE`, clap takes the location for the flag's value.
    fn arguments(&self) -> Result<(Opening, u8), Failure> {
        let percent = |text: &str| text.parse::<u8>().ok().filter(|percent| (1..=100).contains(percent));
        let (place, percent) = match (self.place.as_deref(), self.read.as_deref()) {
            (Some(place), None) => (place, 0),
            (Some(place), Some(read)) => {
                let invalid =
                    || Failure::usage(format!("--read takes a percentage from 1 to 100, not `{read}`"));
                (place, percent(read).ok_or_else(invalid)?)
            }
            (None, Some(place)) if percent(place).is_none() => (place, 100),
            (None, _) => {
                return Err(
                    Failure::usage("the backup location is missing").cure("nomad backup check PLACE --read")
                );
            }
        };
        Ok((Opening { place: place.to_owned(), key: self.key.clone() }, percent))
    }
}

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

pub async fn run(global: &Global, check: &Check) -> Answer {
    let (ui, (opening, percent)) = (global.ui(), check.arguments()?);
    check.which.at.inspect(|at| _ = at.warn_about_zone(&ui));
    let (repository, record) = check.which.find(&opening).await?;
    let what = || format!("cannot check the backup {}", record.id);
    let parts = chosen(record.parts.iter().filter(|part| part.rows > 0).cloned(), percent);
    let files_read = parts.len();
    let mut wrong = check_parts(&ui, &repository, &record, parts).await.or_failed(what)?;
    let log_upto_ms = check_log(&ui, &repository, &record, percent, &mut wrong).await.or_failed(what)?;
    wrong.truncate(WRONG_MAX);
    let files = record.tiles().count();
    warn_if_unreliable(&ui, &record);
    let (ok, may_lack_keys) = (wrong.is_empty(), !record.reliable_scan);
    let checked = Checked { id: record.id, ok, files, files_read, log_upto_ms, wrong, may_lack_keys };
    ui.show(&checked, || checked.page(), || checked.ok.to_string())?;
    if checked.ok {
        return Ok(Exit::Done);
    }
    ui.note(&format!("try: nomad backup now {} --full", opening.place));
    Ok(Exit::Damaged)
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
        let read = check::read(repository, record, parts.clone(), Exec::Threads, |part| {
            done += part.bytes;
            progress.at(done);
        })
        .await;
        progress.finish();
        wrong = read?;
        // A user with read-only access can still check a backup.
        if let Err(error) = check::record_damage(repository, &record.cluster, &parts, &wrong).await {
            ui.warn(&format!("cannot record the result of the check: {}", error.reason()));
        }
    }
    if wrong.is_empty() {
        let marked = repository.damaged_tiles(&record.cluster).await?;
        for part in record.parts.iter().filter(|part| !parts.contains(part)) {
            let damaged = part.tiles.iter().filter(|tile| marked.contains(&tile.id));
            wrong.extend(damaged.map(|tile| Wrong {
                part: part.clone(),
                file: tile.id.clone(),
                damage: Damage::Content,
            }));
        }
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
