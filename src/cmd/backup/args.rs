//! Shared arguments of the backup commands: the location, its key file, and the choice of a backup.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use nodenomad_backup::error::BackupError;
use nodenomad_backup::head::secret_forms;
use nodenomad_backup::location::Location;
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::{BackupState, ManifestRef, Repository};
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;

use crate::backup::failures::{OrBackupFailure, no_backups};
use crate::input::path_arg::path_parser;
use crate::input::time_arg::TimeArg;
use crate::input::unlock_keys::disable_core_dumps;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::format;

/// The environment variable that names the key file, for nodes and scripts.
const KEY_VARIABLE: &str = "NODENOMAD_BACKUP_KEY_FILE";
/// The maximum size of a key file.
pub const KEY_MAX_BYTES: u64 = 64 << 10;
/// A shorter key could be guessed.
const KEY_MIN_BYTES: usize = 12;
const NEW_KEY_HINT: &str = "create a key file: head -c 32 /dev/urandom | base64 > backup.key";
const KEY_OR_PLAIN_HINT: &str =
    "--key-file FILE to encrypt the backups, or --plain to store them unencrypted";
/// How often a command tries to create a location that another command is creating, and its longest random pause.
const CREATE_ATTEMPTS: u32 = 10;
const CREATE_PAUSE_MAX_MS: u64 = 500;

/// A backup location and its key file.
#[derive(Clone, Debug, clap::Args)]
pub struct LocationArgs {
    /// Backup location: a folder, or s3://BUCKET/PREFIX
    #[arg(value_name = "LOCATION")]
    pub place: String,

    #[command(flatten)]
    pub key: KeyFileArgs,
}

/// The key file of an encrypted location.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeyFileArgs {
    /// File with the encryption key of the backups: any 12 or more bytes
    #[arg(long, value_name = "FILE", env = KEY_VARIABLE, value_parser = path_parser())]
    pub key_file: Option<PathBuf>,
}

/// Selects one backup in a location.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct BackupSelector {
    /// Backup ID, as shown by nomad backup ls; the default is the newest backup
    #[arg(long = "backup", value_name = "ID")]
    pub id: Option<String>,

    /// Point in time, such as -3h or 2026-01-31T12:00:00Z; without a log, selects the last backup up to that
    /// time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = TimeArg::parse, conflicts_with = "id")]
    pub at: Option<TimeArg>,

    /// The cluster whose backups to use, if there are several; a unique prefix is enough
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
}

impl KeyFileArgs {
    /// The file that the environment names.
    pub fn from_environment() -> KeyFileArgs {
        KeyFileArgs { key_file: std::env::var_os(KEY_VARIABLE).map(PathBuf::from) }
    }

    /// The content of the file; see [`secret_forms`] for how it is used.
    pub fn read(&self) -> Result<Option<Vec<u8>>, Failure> {
        let Some(file) = &self.key_file else { return Ok(None) };
        disable_core_dumps();
        let shown = file.display();
        let length = std::fs::metadata(file).or_fail(|| format!("cannot read the key in {shown}"))?.len();
        if length > KEY_MAX_BYTES {
            return Err(Failure::usage(format!("{shown} is too long for a key: {}", format::size(length))));
        }
        let key = std::fs::read(file).or_fail(|| format!("cannot read the key in {shown}"))?;
        self.check_length(secret_forms(&key).iter().map(Vec::len).max())?;
        Ok(Some(key))
    }

    fn check_length(&self, length: Option<usize>) -> Result<(), Failure> {
        match (&self.key_file, length) {
            (Some(file), Some(length)) if length < KEY_MIN_BYTES => {
                Err(Failure::usage(format!("{} is too short for a key", file.display()))
                    .because(format!(
                        "it has {length} bytes, and a key of fewer than {KEY_MIN_BYTES} bytes can be guessed"
                    ))
                    .hint("--key-file with the file that encrypted these backups"))
            }
            _ => Ok(()),
        }
    }
}

impl LocationArgs {
    /// Opens an existing location for reading.
    pub async fn open(&self) -> Result<Repository, Failure> {
        let key = self.key.read()?;
        let found = Repository::open(open_location(&self.place)?, key.as_deref(), Secrets::System).await;
        found
            .or_backup_failure(|| format!("cannot open the backups in {}", self.place))?
            .ok_or_else(|| no_backups(&self.place))
    }

    /// Opens a location for writing, and creates it if necessary. A new location needs a key or `plain` if it is a
    /// bucket, or if `encrypted_source` names an encrypted source of the data. That future runs only if it decides.
    pub async fn open_or_create(
        &self,
        plain: bool,
        encrypted_source: impl Future<Output = Result<Option<String>, Failure>>,
    ) -> Result<Repository, Failure> {
        let location = open_location(&self.place)?;
        let key = match self.key.read() {
            Err(failure)
                if matches!(Repository::open(location.clone(), None, Secrets::System).await, Ok(None)) =>
            {
                return Err(failure.hint(NEW_KEY_HINT));
            }
            key => key?,
        };
        let context = || format!("cannot write backups to {}", self.place);
        let mut unchecked = (key.is_none() && !plain).then_some(encrypted_source);
        let mut attempts = 1..CREATE_ATTEMPTS;
        loop {
            let found = Repository::open_for_writing(location.clone(), key.as_deref(), Secrets::System).await;
            if let Some(found) = found.or_backup_failure(context)? {
                return Ok(found);
            }
            if let Some(encrypted_source) = unchecked.take() {
                let reason = match self.place.contains("://") && !self.place.starts_with("file:") {
                    true => Some("a bucket is usually hosted by a third party".to_owned()),
                    false => encrypted_source
                        .await
                        .map_err(|failure| failure.hint(KEY_OR_PLAIN_HINT))?
                        .map(|source| format!("{source} stores the data encrypted")),
                };
                if let Some(reason) = reason {
                    let refusal = Failure::usage(format!("{} would not be encrypted", self.place));
                    return Err(refusal.because(reason).hint(KEY_OR_PLAIN_HINT));
                }
            }
            // Every form opens the new location, so a BOM or spaces must not count toward the length.
            let shortest = key.as_deref().and_then(|key| secret_forms(key).iter().map(Vec::len).min());
            self.key.check_length(shortest).map_err(|failure| failure.hint(NEW_KEY_HINT))?;
            match Repository::create(location.clone(), key.as_deref(), Secrets::System).await {
                Err(BackupError::Busy { .. }) if attempts.next().is_some() => {
                    let pause_ms = Rng::system().between(0, CREATE_PAUSE_MAX_MS);
                    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                }
                created => return created.or_backup_failure(context),
            }
        }
    }

    /// Rewrites the head file of the location.
    pub async fn repair(&self) -> Result<Repository, Failure> {
        let key = self.key.read()?;
        let repaired = Repository::repair(open_location(&self.place)?, key.as_deref(), Secrets::System).await;
        repaired.or_backup_failure(|| format!("cannot repair {}", self.place))
    }
}

/// The error does not repeat an invalid address, because it may contain a secret.
fn open_location(address: &str) -> Result<Location, Failure> {
    Location::open(address, Exec::Threads).or_backup_failure(|| "cannot use this backup location".to_owned())
}

/// Validates an address for use by the nodes. A folder is made absolute, because nodes have other working
/// directories. Missing credentials are not an error, because nodes have their own.
pub fn address_for_nodes(address: &str) -> Result<String, Failure> {
    match open_location(address) {
        Err(failure) if failure.exit == Exit::Usage => Err(failure),
        _ if address.contains("://") => Ok(address.to_owned()),
        _ => Ok(std::path::absolute(address)
            .or_fail(|| format!("cannot find {address}"))?
            .display()
            .to_string()),
    }
}

impl BackupSelector {
    /// Converts `--at` to an absolute timestamp, so that a relative time does not move as the clock advances.
    fn resolve_time(&self) -> Option<Timestamp> {
        self.at.map(|when| when.at(Timestamp::from_ms(SystemWallClock.now_ms())))
    }

    /// Selects the backup and the log segments up to the requested time, for a restore of the keys that start with
    /// `prefix`. A partial backup is selected if it has all those keys, and is newer than what the full backups and
    /// their log can restore. A backup that is selected by ID is used without the log.
    pub async fn restore_point(
        &self,
        location_args: &LocationArgs,
        prefix: &[u8],
    ) -> Result<(Repository, RestorePoint), Failure> {
        let (at, context) = (self.resolve_time(), || format!("cannot use {}", location_args.place));
        let all = self.matching(location_args).await?;
        if self.id.is_some() {
            let (series, manifest) = newest(&all, at).await.or_backup_failure(context)?;
            return Ok((series, RestorePoint::from_backup(manifest)));
        }
        let (mut partial, full): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(series, _)| series.is_partial());
        let has_partial = !partial.is_empty();
        partial.retain(|(series, _)| series.covers(prefix));
        if has_partial && partial.is_empty() && full.is_empty() {
            return Err(Failure::new(Exit::No, context())
                .because("it has only partial backups, and none of them contains all the requested keys")
                .hint("add --prefix P or --backup ID; nomad backup ls LOCATION lists both"));
        }
        let partial = match newest(&partial, at).await {
            Err(BackupError::NotFound(_)) if !full.is_empty() => None,
            found => Some(found.or_backup_failure(context)?),
        };
        let partial = partial.map(|(series, manifest)| (series, RestorePoint::from_backup(manifest)));
        let (series, manifest) = match (newest(&full, at).await, &partial) {
            (Err(BackupError::NotFound(_)), Some(partial)) => return Ok(partial.clone()),
            (found, _) => found.or_backup_failure(context)?,
        };
        let point = RestorePoint::resolve(&series, manifest, at)
            .await
            .or_backup_failure(|| "cannot restore to the requested time".to_owned())?;
        Ok(partial.filter(|(_, partial)| partial.at > point.at).unwrap_or((series, point)))
    }

    /// Finds the selected backup. Without an ID, a partial backup is selected only if there is no full one.
    pub async fn find(&self, location_args: &LocationArgs) -> Result<(Repository, Manifest), Failure> {
        let mut all = self.matching(location_args).await?;
        if all.iter().any(|(series, _)| !series.is_partial()) {
            all.retain(|(series, _)| !series.is_partial());
        }
        newest(&all, self.resolve_time())
            .await
            .or_backup_failure(|| format!("cannot use {}", location_args.place))
    }

    /// The complete backups that match `--backup` and `--cluster`, oldest first. They belong to one cluster.
    async fn matching(
        &self,
        location_args: &LocationArgs,
    ) -> Result<Vec<(Repository, ManifestRef)>, Failure> {
        let repository = location_args.open().await?;
        let context = || format!("cannot use {}", location_args.place);
        let mut all = repository.list_all_series().await.or_backup_failure(context)?;
        all.retain(|(_, entry)| {
            entry.state == BackupState::Complete
                && self.cluster.as_ref().is_none_or(|prefix| entry.cluster.starts_with(prefix))
                && self.id.as_ref().is_none_or(|id| entry.id == *id)
        });
        let clusters: BTreeSet<&str> = all.iter().map(|(_, entry)| entry.cluster.as_str()).collect();
        if clusters.len() > 1 {
            let flags: Vec<String> = clusters.iter().map(|id| format!("--cluster {id}")).collect();
            return Err(Failure::new(Exit::No, context())
                .because(format!("it contains backups of {} clusters", clusters.len()))
                .hint(format!("add {}", flags.join(" or "))));
        }
        Ok(all)
    }
}

/// The newest of these backups that is not newer than `at`, and its series.
async fn newest(
    all: &[(Repository, ManifestRef)],
    at: Option<Timestamp>,
) -> Result<(Repository, Manifest), BackupError> {
    let mut later = None;
    for (series, entry) in all.iter().rev() {
        let manifest = series.read_manifest(entry).await?;
        if at.is_none_or(|at| manifest.at <= at) {
            return Ok((series.clone(), manifest));
        }
        later = Some(manifest.at);
    }
    Err(BackupError::NotFound(match at.zip(later) {
        None => "no matching backup exists".to_owned(),
        Some((at, oldest)) => format!(
            "no backup is from {} or earlier; the oldest is from {}",
            format::datetime(at.ms()),
            format::datetime(oldest.ms())
        ),
    }))
}
