//! `nomad backup check`: verifies that a backup and the log that follows it can be restored.

use futures_util::StreamExt;
use serde::Serialize;

use crate::backup::args::{BackupSelector, KeyFileArgs, LocationArgs};
use crate::backup::failures::OrBackupFailure;
use crate::backup::report::{describe_prefix, describe_range, warn_if_unreliable};
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_backup::check::{self, DamagedPart};
use nodenomad_backup::error::{BackupError, Damage};
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::manifest::{BackupPart, Manifest};
use nodenomad_backup::repository::Repository;
use nodenomad_model::wording::counted;
use nodenomad_net::exec::Exec;

/// The maximum number of damaged files in a report.
const REPORTED_FILES_MAX: usize = 20;

/// Check that a backup can be restored
///
/// Checks that all files of the backup and of the following log exist. With --read, also reads them and records
/// any damage in the location, so that the next backup does not build on a damaged file.
#[derive(Debug, clap::Args)]
#[command(override_usage = "nomad backup check [OPTIONS] <LOCATION>")]
pub struct Check {
    /// Backup location: a folder, or s3://BUCKET/PREFIX
    #[arg(value_name = "LOCATION", required_unless_present = "read")]
    place: Option<String>,

    #[command(flatten)]
    key: KeyFileArgs,

    #[command(flatten)]
    which: BackupSelector,

    /// Read all files, or this percentage of them
    #[arg(long, value_name = "PERCENT", num_args = 0..=1, default_missing_value = "100")]
    read: Option<String>,
}

impl Check {
    /// The location and the percentage to read. In `--read LOCATION`, clap takes the location for the flag's
    /// value.
    fn arguments(&self) -> Result<(LocationArgs, u8), Failure> {
        let percent = |text: &str| text.parse::<u8>().ok().filter(|percent| (1..=100).contains(percent));
        let (location, percent) = match (self.place.as_deref(), self.read.as_deref()) {
            (Some(location), None) => (location, 0),
            (Some(location), Some(read)) => {
                let invalid =
                    || Failure::usage(format!("--read takes a percentage from 1 to 100, not `{read}`"));
                (location, percent(read).ok_or_else(invalid)?)
            }
            (None, Some(location)) if percent(location).is_none() => (location, 100),
            (None, _) => {
                return Err(Failure::usage("the backup location is missing")
                    .hint("nomad backup check LOCATION --read"));
            }
        };
        Ok((LocationArgs { place: location.to_owned(), key: self.key.clone() }, percent))
    }
}

/// The result of a check.
#[derive(Serialize)]
struct CheckReport {
    id: String,
    ok: bool,
    files: usize,
    files_read: usize,
    /// The end of the log that follows the backup.
    log_upto_ms: Option<u64>,
    wrong: Vec<DamagedFile>,
    /// The backup lacks the mark [`Manifest::reliable_scan`]. This does not affect `ok`.
    may_lack_keys: bool,
}

#[derive(Serialize)]
struct DamagedFile {
    file: String,
    keys: String,
    because: String,
}

pub async fn run(global: &Global, check: &Check) -> CommandResult {
    let (ui, (opening, percent)) = (global.ui(), check.arguments()?);
    let (repository, manifest) = check.which.find(&opening).await?;
    let context = || format!("cannot check the backup {}", manifest.id);
    let parts = sample(manifest.parts.iter().filter(|part| part.rows > 0).cloned(), percent);
    let files_read = parts.len();
    let mut damaged_files =
        check_parts(&ui, &repository, &manifest, parts).await.or_backup_failure(context)?;
    let log_upto_ms = check_log(&ui, &repository, &manifest, percent, &mut damaged_files)
        .await
        .or_backup_failure(context)?;
    damaged_files.truncate(REPORTED_FILES_MAX);
    let files = manifest.chunks().count();
    warn_if_unreliable(&ui, &manifest);
    let (ok, may_lack_keys) = (damaged_files.is_empty(), !manifest.reliable_scan);
    let prefix = manifest.prefix.as_ref().map(|prefix| format!(" --prefix {}", describe_prefix(prefix)));
    let report = CheckReport {
        id: manifest.id,
        ok,
        files,
        files_read,
        log_upto_ms,
        wrong: damaged_files,
        may_lack_keys,
    };
    ui.show(&report, || report.page(), || report.ok.to_string())?;
    if report.ok {
        return Ok(Exit::Done);
    }
    ui.note(&format!("try: nomad backup now {} --full{}", opening.place, prefix.unwrap_or_default()));
    Ok(Exit::Damaged)
}

/// Checks that all chunks exist, and reads the chunks of `parts`.
async fn check_parts(
    ui: &Ui,
    repository: &Repository,
    manifest: &Manifest,
    parts: Vec<BackupPart>,
) -> Result<Vec<DamagedFile>, BackupError> {
    let missing = check::missing_chunks(repository, manifest).await?.into_iter();
    let mut problems: Vec<DamagedPart> =
        missing.map(|(part, file)| DamagedPart { part, file, damage: Damage::Missing }).collect();
    if problems.is_empty() && !parts.is_empty() {
        let total = parts.iter().map(|part| part.bytes).sum();
        let (mut progress, mut done) = (Progress::start(ui, "reading", Unit::Bytes, Some(total)), 0);
        let read = check::read(repository, manifest, parts.clone(), Exec::Threads, |part| {
            done += part.bytes;
            progress.set_position(done);
        })
        .await;
        progress.finish();
        problems = read?;
        // A user with read-only access can still check a backup.
        if let Err(error) = check::record_damage(repository, &manifest.cluster, &parts, &problems).await {
            ui.warn(&format!("cannot record the result of the check: {}", error.reason()));
        }
    }
    if problems.is_empty() {
        let marked = repository.damaged_chunks(&manifest.cluster).await?;
        for part in manifest.parts.iter().filter(|part| !parts.contains(part)) {
            let damaged = part.tiles.iter().filter(|chunk| marked.contains(&chunk.id));
            problems.extend(damaged.map(|chunk| DamagedPart {
                part: part.clone(),
                file: chunk.id.clone(),
                damage: Damage::Content,
            }));
        }
    }
    let describe = |DamagedPart { part, file, damage }| DamagedFile {
        file,
        keys: describe_range(&part),
        because: damage.to_string(),
    };
    Ok(problems.into_iter().map(describe).collect())
}

/// Checks the log from this backup to the next, and adds any damage to `damaged_files`. Returns the end of
/// that log in milliseconds, if there is a log.
async fn check_log(
    ui: &Ui,
    repository: &Repository,
    manifest: &Manifest,
    percent: u8,
    damaged_files: &mut Vec<DamagedFile>,
) -> Result<Option<u64>, BackupError> {
    let mut note = |file, because| {
        damaged_files.push(DamagedFile { file, keys: "changes to any key".to_owned(), because })
    };
    let point = match RestorePoint::resolve(repository, manifest.clone(), None).await {
        Err(gap @ BackupError::LogGap { after, .. }) => {
            note(format!("{}/log", manifest.cluster), gap.to_string());
            return Ok(Some(after.ms()));
        }
        point => point?,
    };
    let point = RestorePoint { segments: sample(point.segments.into_iter(), percent), ..point };
    let (mut progress, mut done) =
        (Progress::start(ui, "reading the log", Unit::Keys, Some(point.changes())), 0);
    let mut files = point.read(repository, Exec::Threads);
    while let Some(rows) = files.next().await {
        match rows {
            Err(BackupError::Damaged { file, source }) => note(file, source.to_string()),
            rows => done += rows?.len() as u64,
        }
        progress.set_position(done);
    }
    progress.finish();
    Ok((point.at > manifest.at).then(|| point.at.ms()))
}

/// Selects `percent` percent of the items, evenly spaced.
fn sample<T>(all: impl Iterator<Item = T>, percent: u8) -> Vec<T> {
    // Rounds up, so that a small backup is not reported as checked although no part of it was read.
    let mut share = 99;
    let selected = all.filter(|_| {
        share += u32::from(percent);
        let is_next = share >= 100;
        share %= 100;
        is_next
    });
    selected.collect()
}

impl CheckReport {
    fn page(&self) -> String {
        let CheckReport { id, files, files_read, .. } = self;
        let log = self
            .log_upto_ms
            .map_or(String::new(), |ms| format!("\nthe log reaches to {}", format::datetime(ms)));
        match self.ok {
            true if *files_read > 0 => {
                format!("{id}: intact; {} read{log}", counted(*files_read, "part was", "parts were"))
            }
            true if *files == 1 => format!("{id}: its only file exists{log}"),
            true => format!("{id}: all {files} files exist{log}"),
            false => {
                let line = |wrong: &DamagedFile| {
                    format!("  {} (contains {}): {}", wrong.file, wrong.keys, wrong.because)
                };
                let lines: Vec<String> = self.wrong.iter().map(line).collect();
                format!("{id}: cannot be fully restored\n{}", lines.join("\n"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::sample;

    #[test]
    fn a_sample_is_rounded_up() {
        for (parts, percent, read) in
            [(3, 10, 1), (10, 10, 1), (11, 10, 2), (7, 100, 7), (7, 0, 0), (0, 50, 0)]
        {
            assert_eq!(sample(0..parts, percent).len(), read, "{percent}% of {parts}");
        }
    }
}
