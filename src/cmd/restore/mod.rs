//! `nomad restore`: restores keys from a backup or from the cluster's MVCC history.

pub mod history;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_backup::check;
use nodenomad_backup::error::BackupError;
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::presplit;
use nodenomad_backup::preview::RestorePreview;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{
    Freeze, KeyMapping, Lease, Merged, RestoreJob, RestoreOptions, RestoreOutcome, RestorePlan,
    RestoreProgress, RestoreStep,
};
use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::data_job::{self, OnConflict};
use nodenomad_model::reason::Reason;
use nodenomad_model::wording::counted;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_view::{escape, settings};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::backup::args::{BackupSelector, KeyFileArgs, LocationArgs};
use crate::backup::failures::OrBackupFailure;
use crate::backup::report::{describe_prefix, describe_range, note_excluded, warn_if_unreliable};
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::restore_args::{PER_KEY_HINT, RestoreArgs, check_prefix};
use crate::input::time_arg::TimeArg;
use crate::job::follow::{JobArgs, release_if_interrupted};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use crate::schema::report::Steps;

/// The default timeout of a write. It is long, because a cluster that is written to at full speed can stall
/// on its disks, and an interrupted restore must read the backup again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

/// Restore keys from a backup or from the cluster's history
///
///   nomad restore /mnt/backups
///   nomad restore /mnt/backups --prefix /shop/ --as /shop-before/
///   nomad restore --from history --prefix /shop/ --at -3m
///
/// These examples restore the newest backup into an empty cluster, restore one
/// prefix under a new name, and undo the last three minutes without a backup.
///
/// If the location has a backup log (see nomad backup log), the restore continues
/// to the end of the log, or to exactly the time given by --at.
///
/// The missing classes, schemas, graphs, views and functions of that time return
/// too. Without --overwrite, other writers of the keys are refused until the
/// restore has verified all rows.
///
/// With --prefix, a partial backup that has all those keys is used if it is newer.
/// Locks are restored only if the prefix starts with /locks/.
///
/// With --from history, keys that were changed or deleted after that time get their
/// old values back, keys that were created after it are removed, and unchanged keys
/// are not written. Missing classes, schemas, graphs and views return too. To see
/// how much history the cluster retains, run nomad config get retention_ms.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Restore {
    /// Backup location: a folder, or s3://BUCKET/PREFIX
    #[arg(value_name = "LOCATION", required_unless_present = "from", conflicts_with = "from")]
    place: Option<String>,

    /// Restore from this source instead of a backup
    #[arg(long, value_name = "SOURCE", requires = "at")]
    from: Option<RestoreSource>,

    /// Restore only keys with this prefix
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,

    /// Replace the prefix P with Q in the restored keys
    #[arg(long = "as", value_name = "Q", requires = "prefix", conflicts_with = "from")]
    beginning: Option<OsString>,

    #[command(flatten)]
    which: BackupSelector,

    /// Overwrite existing keys; keys that are not in the backup are kept
    #[arg(long, conflicts_with = "from")]
    overwrite: bool,

    #[command(flatten)]
    keys: RestoreArgs,

    /// Treat only the keys written after this time as conflicts, and overwrite older ones
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = TimeArg::parse)]
    #[arg(requires = "on_conflict", conflicts_with = "from")]
    changed_after: Option<TimeArg>,

    /// Make the checks of the restore, count its keys, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Also restore the classes, schemas and views that have changed since, and remove newer ones
    #[arg(long)]
    replace_definitions: bool,

    /// With --from history: restore the keys even if the definitions of that time have expired
    #[arg(long, requires = "from", conflicts_with = "replace_definitions")]
    accept_missing: bool,

    /// Refuse other writers of the restored keys until the restore ends
    #[arg(long)]
    freeze: bool,

    /// Let other clients write the restored keys, even without --overwrite
    #[arg(long, conflicts_with = "freeze")]
    online: bool,

    /// Also restore these, separated by commas
    #[arg(long, value_name = "WHAT", value_delimiter = ',', conflicts_with = "from")]
    with: Vec<RestoreExtra>,

    /// With --from history: return once the job has started; see nomad job
    #[arg(long, conflicts_with_all = ["place", "dry_run"])]
    detach: bool,

    /// With --from history: keep no history for nomad job undo
    #[arg(long, conflicts_with_all = ["place", "dry_run"])]
    no_undo: bool,

    #[command(flatten)]
    key: KeyFileArgs,

    #[command(flatten)]
    naming: KeyArgs,
}

/// A source for a restore other than a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RestoreSource {
    /// The old versions of keys that the cluster retains
    History,
}

/// A part of a backup that is restored only on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RestoreExtra {
    /// The missing users and roles, with passwords and tokens if the backup has them
    Users,
    /// The settings that differed from their defaults
    Settings,
}

/// The result of a restore or of its dry run.
#[derive(Serialize)]
struct RestoreReport {
    dry_run: bool,
    backup: String,
    ts: u64,
    ts_text: String,
    time_ms: u64,
    /// The number of rows in the log files that follow the backup.
    logged_changes: u64,
    keys: u64,
    bytes: u64,
    /// Keys that had expired and were skipped.
    expired: u64,
    /// How many of `keys` the cluster already held, so that `--overwrite` did not write them.
    unchanged: u64,
    /// In a dry run by a user who may read the keys: how many of `keys` exist in the cluster.
    existing: Option<u64>,
    duration_ms: u64,
    /// The base backup lacks the mark [`Manifest::reliable_scan`].
    may_lack_keys: bool,
    /// A second pass has found every restored row in the cluster.
    verified: bool,
    job: Option<u64>,
    report: data_job::RestoreReport,
    /// What a restore of all keys into another cluster leaves to its operator.
    remaining_steps: Vec<&'static str>,
}

impl Restore {
    pub async fn run(self, global: &Global) -> CommandResult {
        check_prefix(self.prefix.as_ref(), self.keys.all, "restored")?;
        let mut choice = self.keys.choice(&self.naming)?;
        choice.accept_missing = self.accept_missing;
        match (&self.place, &self.prefix, self.which.at) {
            (Some(location), ..) => {
                let location_args = LocationArgs { place: location.clone(), key: self.key.clone() };
                self.restore_backup(global, &location_args).await
            }
            (None, prefix, Some(at)) if prefix.is_some() || !choice.ranges.is_empty() => {
                let range = prefix.as_ref().map_or_else(|| Ok(choice.hull()), |it| self.naming.prefix(it))?;
                let options = history::Options {
                    choice: &choice,
                    dry_run: self.dry_run,
                    replace_definitions: self.replace_definitions,
                    freeze: self.freeze,
                    job: JobArgs { detach: self.detach, no_undo: self.no_undo },
                };
                history::run(global, range, at, options).await
            }
            _ => Err(Failure::usage("--from history needs --at, and --prefix, --database or --range")),
        }
    }

    async fn restore_backup(&self, global: &Global, location_args: &LocationArgs) -> CommandResult {
        let mapping = self.key_mapping()?;
        let prefix: &[u8] = match &mapping {
            KeyMapping::All | KeyMapping::Ranges(_) => &[],
            KeyMapping::Prefix { from, .. } => from,
        };
        let (repository, point) = self.which.restore_point(location_args, prefix).await?;
        let manifest = &point.manifest;
        let mapping = limit_to_backup(&global.ui(), mapping, manifest)?;
        let context = || format!("cannot restore the backup {}", manifest.id);
        let checked = manifest.check().map_err(|error| BackupError::damaged(&manifest.id, error));
        checked.or_backup_failure(context)?;
        let missing = check::missing_chunks(&repository, manifest).await.or_backup_failure(context)?;
        if let Some((part, file)) = missing.into_iter().next() {
            return Err(Failure::new(Exit::Damaged, context())
                .because(format!("the file {file}, which contains {}, is missing", describe_range(&part)))
                .hint(
                    "nomad backup check LOCATION; nomad backup ls LOCATION lists older backups, which may \
                     be intact",
                ));
        }
        warn_if_unreliable(&global.ui(), manifest);
        note_excluded(&global.ui(), manifest);
        let begin = Instant::now();
        let (client, warnings) = connect_for_restore(global).await?.collecting_warnings();
        let is_new_cluster = mapping == KeyMapping::All && manifest.cluster != client.map().cluster_id;
        let salt = Rng::system().number();
        let job = RestoreJob { client, repository, mapping, overwrite: self.accepts_keys(), salt };
        let ran = self.check_and_run(global, &job, &point).await;
        global.ui().warn_all(&warnings.take());
        let Some((outcome, existing)) = ran? else { return Ok(Exit::No) };
        let restored = outcome.progress;
        let is_empty =
            restored == RestoreProgress::default() && !self.keys.choice(&self.naming)?.ranges.is_empty();
        let empty = is_empty
            .then(|| "the backup has none of the selected keys; --at selects an earlier time".to_owned());
        global.ui().warn_all(outcome.report.warning().or(empty).as_slice());
        let report = RestoreReport {
            dry_run: self.dry_run,
            backup: manifest.id.clone(),
            ts: point.at.0,
            ts_text: point.at.to_string(),
            time_ms: point.at.ms(),
            logged_changes: point.changes(),
            keys: restored.rows,
            bytes: restored.bytes,
            expired: restored.expired,
            unchanged: restored.unchanged,
            existing,
            duration_ms: if self.dry_run { 0 } else { begin.elapsed().as_millis() as u64 },
            may_lack_keys: !manifest.reliable_scan,
            verified: outcome.is_verified,
            job: outcome.job,
            report: outcome.report,
            remaining_steps: if is_new_cluster { self.remaining_steps(manifest) } else { Vec::new() },
        };
        let ui = if self.dry_run { global.ui() } else { global.ui().after_write() };
        ui.show(&report, || report.page(), || report.keys.to_string())?;
        if is_new_cluster && !ui.is_json() {
            ui.note(&format!("remaining steps:\n  {}", report.remaining_steps.join("\n  ")));
        }
        Ok(Exit::Done)
    }

    fn remaining_steps(&self, manifest: &Manifest) -> Vec<&'static str> {
        let has_accounts = manifest.catalog.as_ref().is_some_and(|catalog| catalog.has_users);
        let with = |extra| self.with.contains(&extra);
        let left_out = match (with(RestoreExtra::Users), with(RestoreExtra::Settings)) {
            (true, true) => None,
            (false, false) if !has_accounts => {
                Some("create the users, roles and settings, which this backup lacks")
            }
            (false, false) => Some(
                "users, roles and settings are left out; before clients write, add them with --with users,settings \
                 --overwrite",
            ),
            (false, true) => Some(
                "users and roles are left out; before clients write, add them with --with users --overwrite",
            ),
            (true, false) => {
                Some("settings are left out; before clients write, add them with --with settings --overwrite")
            }
        };
        let others = [
            "issue the passwords and tokens that users lack; see nomad user --help",
            "give the clients new contexts, because the old certificates are not valid in this cluster",
            "set up nomad backup schedule and nomad backup log again",
        ];
        left_out.into_iter().chain(others).collect()
    }

    /// The key selection and renaming that `--prefix` and `--as` specify.
    fn key_mapping(&self) -> Result<KeyMapping, Failure> {
        let choice = self.keys.choice(&self.naming)?;
        let Some(prefix) = self.prefix.as_ref().filter(|prefix| !prefix.is_empty()) else {
            return match self.beginning {
                None if choice.ranges.is_empty() => Ok(KeyMapping::All),
                None => Ok(KeyMapping::Ranges(choice)),
                Some(_) => Err(Failure::usage("--as needs a --prefix that is not empty")),
            };
        };
        let from = self.naming.key(prefix)?;
        let to = self.beginning.as_ref().map(|to| self.naming.key(to)).transpose()?;
        Ok(KeyMapping::Prefix { to: to.unwrap_or_else(|| Bytes::clone(&from)), from })
    }

    fn is_per_key(&self) -> bool {
        self.keys.policy() != OnConflict::Unspecified
    }

    /// Whether the target may have keys already.
    fn accepts_keys(&self) -> bool {
        self.overwrite || self.is_per_key()
    }

    fn options(&self, client: &Client) -> RestoreOptions {
        let freeze = match (self.freeze, self.online) {
            (true, _) => Freeze::Always,
            (false, true) => Freeze::Never,
            (false, false) => Freeze::IfEmpty,
        };
        RestoreOptions {
            replace_definitions: self.replace_definitions,
            freeze,
            users: self.with.contains(&RestoreExtra::Users),
            settings: self.with.contains(&RestoreExtra::Settings),
            on_conflict: self.keys.policy(),
            changed_after: self.changed_after.map(|it| it.at(client.seen())).unwrap_or_default(),
        }
    }

    /// Returns the outcome with [`RestoreReport::existing`], or `None` if the user declines the changes of definitions.
    async fn check_and_run(
        &self,
        global: &Global,
        job: &RestoreJob,
        point: &RestorePoint,
    ) -> Result<Option<(RestoreOutcome, Option<u64>)>, Failure> {
        let ui = global.ui();
        // Expiry is decided by the cluster's clock, so fetch a current timestamp.
        let seen = job.client.fresh_snapshot().await;
        OrFail::or_fail(seen, || "cannot read the cluster's time".to_owned())?;
        let manifest = &point.manifest;
        let context = || format!("cannot restore the backup {}", manifest.id);
        // Check this first, because reading the log can take long.
        job.check_target_empty().await.or_backup_failure(context)?;
        let scratch = ScratchDir::new();
        let changes = read_log(global, &job.repository, point, &job.mapping, &scratch)
            .await
            .or_backup_failure(context)?;
        let on_wait =
            |id: u64| ui.note(&format!("waiting for job {id}, an earlier restore of these keys, to end"));
        OrFail::or_fail(job.wait_for_earlier_restores(on_wait).await, context)?;
        // Other clients may have written to the target while the log was read.
        job.check_target_empty().await.or_backup_failure(context)?;
        let plan = job.plan(manifest, &changes, self.options(&job.client)).await;
        let plan = plan.or_backup_failure(context).map_err(with_conflict_hint)?;
        describe_plan(&ui, &plan, if self.dry_run { "would" } else { "will" });
        if self.dry_run {
            let counted = self.preview(&ui, job, point, (&plan, &changes)).await;
            let (outcome, existing) = counted.or_backup_failure(context)?;
            return Ok(Some((unless_empty(outcome, &job.mapping, &plan)?, existing)));
        }
        if self.replace_definitions
            && !plan.describe().is_empty()
            && !ui.confirm("Change these definitions?")?
        {
            return Ok(None);
        }
        if !job.record_origin(manifest).await.or_backup_failure(context)? {
            ui.note(
                "the cluster cannot record this restore, so a watch that resumes from an earlier timestamp is not refused",
            );
        }
        // With `--overwrite`, the existing keys already have suitable shards.
        match job.overwrite {
            true if self.is_per_key() => {}
            true => ui.note("overwriting existing keys; keys that the backup does not contain stay"),
            false => presplit_target(&ui, job, manifest).await.or_backup_failure(context)?,
        }
        let restored = run_with_progress(&ui, job, point, (&plan, &changes)).await;
        let has_own_hint =
            matches!(restored, Err(BackupError::NotEmpty { .. } | BackupError::Unverified { .. }));
        // Even if no key was written, the restore may have been recorded, and shards may have been split.
        let outcome = restored.or_backup_failure(context).map_err(|failure| match has_own_hint {
            true => failure,
            false if self.is_per_key() => {
                failure.after_changes().hint("the same command, which resumes the restore")
            }
            false => with_conflict_hint(
                failure.after_changes().hint("the same command with --overwrite, which resumes the restore"),
            ),
        })?;
        ui.warn_all(&outcome.warnings);
        Ok(Some((unless_empty(outcome, &job.mapping, &plan)?, None)))
    }

    /// Counts the keys that a restore would write and, if the user may read them, those that exist in the cluster.
    async fn preview(
        &self,
        ui: &Ui,
        job: &RestoreJob,
        point: &RestorePoint,
        (plan, changes): (&RestorePlan, &LogOverlay),
    ) -> Result<(RestoreOutcome, Option<u64>), BackupError> {
        let (RestoreJob { client, repository, mapping, .. }, manifest) = (job, &point.manifest);
        let total = point.segments.is_empty().then_some(max_restore_bytes(manifest, mapping)?);
        let bar = Mutex::new(Progress::start(ui, "counting", Unit::Bytes, total));
        let show = |done: RestoreProgress| bar.lock().set_position(done.bytes);
        let counted = match job.preview((manifest, changes), self.options(client), Some(plan), &show).await {
            Err(BackupError::Cluster(Error::Forbidden(_))) => {
                let preview = RestorePreview { repository, mapping, now_ms: client.seen().ms() };
                let progress = preview.run(manifest, changes, |done| show(*done)).await?;
                (RestoreOutcome { progress, ..RestoreOutcome::default() }, None)
            }
            merged => {
                let Merged { progress, report, existing } = merged?;
                (RestoreOutcome { progress, report, ..RestoreOutcome::default() }, Some(existing))
            }
        };
        bar.into_inner().finish();
        Ok(counted)
    }
}

/// Lists the changes of definitions, each after `auxiliary`, and the warnings.
fn describe_plan(ui: &Ui, plan: &RestorePlan, auxiliary: &str) {
    for change in plan.describe() {
        ui.note(&format!("{auxiliary} {}", escape::value(change.as_bytes())));
    }
    ui.warn_all(&plan.warnings);
}

/// Runs a restore, shows its progress, and reports it to the cluster.
async fn run_with_progress(
    ui: &Ui,
    job: &RestoreJob,
    point: &RestorePoint,
    (plan, changes): (&RestorePlan, &LogOverlay),
) -> Result<RestoreOutcome, BackupError> {
    // With a log, the total is unknown, because the size of its changes is not recorded.
    let total = point.segments.is_empty().then_some(max_restore_bytes(&point.manifest, &job.mapping)?);
    let kind = RunKind::Restore(job.mapping.target()?);
    let location = job.repository.location.name();
    let reporter = RunReporter::start(&job.client, Exec::Threads, Rng::system().number(), kind, location);
    let bar: Mutex<Option<(&'static str, Progress)>> = Mutex::default();
    let show = |label: &'static str, bytes: u64| {
        let mut bar = bar.lock();
        bar.take_if(|(shown, _)| *shown != label);
        bar.get_or_insert_with(|| (label, Progress::start(ui, label, Unit::Bytes, total)))
            .1
            .set_position(bytes);
    };
    let steps = Steps::new(ui);
    let report = |step: RestoreStep| match step {
        RestoreStep::Writing(done) => {
            reporter.set_progress(done.bytes, total, done.rows);
            show("restoring", done.bytes);
        }
        RestoreStep::Verifying(bytes) => show("verifying", bytes),
        RestoreStep::Deriving(phase, rows) => {
            *bar.lock() = None;
            steps.report(phase, rows);
        }
    };
    let on_lease = |lease: &Lease| release_if_interrupted(Some(lease.clone()));
    let restored = job.run_planned(plan, &point.manifest, changes, &report, &on_lease).await;
    release_if_interrupted(None);
    *bar.lock() = None;
    steps.finish();
    reporter.finish(restored.as_ref().err().map(BackupError::reason)).await;
    restored
}

/// Fails if the restore of a prefix has found no key to write, and explains why.
fn unless_empty(
    outcome: RestoreOutcome,
    mapping: &KeyMapping,
    plan: &RestorePlan,
) -> Result<RestoreOutcome, Failure> {
    let from = match mapping {
        KeyMapping::Prefix { from, .. } if outcome.progress == RestoreProgress::default() => from,
        _ => return Ok(outcome),
    };
    let failure = Failure::new(Exit::No, "nothing was restored");
    Err(if plan.displaced > 0 {
        failure
            .because("a view now has the prefix of the keys")
            .hint("--as to restore them under another prefix, or --replace-definitions to drop the view")
    } else if plan.has_view {
        failure
            .because("the prefix holds a view, which follows its source")
            .hint("a restore of the view's source")
    } else {
        failure
            .because(format!("no key in the backup starts with {}", escape::short(from, 60)))
            .hint("--prefix with the literal start of the keys; * is not a wildcard")
    })
}

/// Replaces the hint for a restore that a class or a schema has refused.
fn with_conflict_hint(failure: Failure) -> Failure {
    match failure.reason.as_deref() {
        Some(Reason::ClassConflict | Reason::MemoryTier) => {
            failure.hint(format!("{PER_KEY_HINT}; or nomad class ls, then nomad class set PREFIX persistent"))
        }
        Some(Reason::DuplicateValue { .. } | Reason::SchemaViolation { .. }) => failure.hint(PER_KEY_HINT),
        _ => failure,
    }
}

/// Limits a restore of all keys to those of a partial backup. Rejects a prefix of which the backup may lack keys.
fn limit_to_backup(ui: &Ui, mapping: KeyMapping, manifest: &Manifest) -> Result<KeyMapping, Failure> {
    let Some(prefix) = &manifest.prefix else { return Ok(mapping) };
    let shown = describe_prefix(prefix);
    let partial = format!("the backup {} has only the keys that start with {shown}", manifest.id);
    let (start, end) = prefix.bounds();
    let stored = KeyRange::new(start, Some(end));
    let mapping = match mapping {
        KeyMapping::Ranges(choice) if choice.hull().intersection(&stored) != choice.hull() => {
            return Err(Failure::usage("cannot restore the selected keys")
                .because(partial)
                .hint("another backup"));
        }
        KeyMapping::All => {
            let name = Bytes::copy_from_slice(prefix.name());
            KeyMapping::Prefix { from: name.clone(), to: name }
        }
        KeyMapping::Prefix { from, .. } if !from.starts_with(prefix.name()) => {
            return Err(Failure::usage(format!("cannot restore the prefix {}", escape::short(&from, 60)))
                .because(partial)
                .hint(format!("--prefix {shown}, or another backup")));
        }
        within => within,
    };
    ui.note(&partial);
    Ok(mapping)
}

/// Connects with a long timeout for writes. A first connection with the normal timeout reports an unreachable
/// cluster quickly.
async fn connect_for_restore(global: &Global) -> Result<Client, Failure> {
    session::connect(global).await?;
    let target = global.target()?;
    let timeout = global.timeout.unwrap_or(target.timeout.max(WRITE_TIMEOUT));
    Ok(session::connect_to(&target.context, timeout).await?.in_background())
}

/// A temporary folder for log data that does not fit into memory. It is created on demand and removed on
/// drop.
struct ScratchDir(PathBuf);

impl ScratchDir {
    fn new() -> ScratchDir {
        ScratchDir(std::env::temp_dir().join(format!("nomad-restore-{:016x}", Rng::system().number())))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0); // the folder usually does not exist
    }
}

async fn read_log(
    global: &Global,
    repository: &Repository,
    point: &RestorePoint,
    mapping: &KeyMapping,
    scratch: &ScratchDir,
) -> Result<LogOverlay, BackupError> {
    let scratch =
        Repository::scratch(Location::open(&scratch.0.to_string_lossy(), Exec::Threads)?, Secrets::System);
    let mut changes = LogOverlay::new(scratch, Exec::Threads, SORT_BUFFER_BYTES);
    let mut progress = Progress::start(&global.ui(), "reading the log", Unit::Keys, Some(point.changes()));
    let read = changes.read(repository, point, &mapping.range()?, |done| progress.set_position(done)).await;
    progress.finish();
    read.map(|()| changes)
}

/// Pre-splits the target range into shards. If the user is not allowed to split shards, the restore continues
/// without.
async fn presplit_target(ui: &Ui, job: &RestoreJob, manifest: &Manifest) -> Result<(), BackupError> {
    if job.mapping.parts(&manifest.parts)?.filter(|part| part.rows > 0).count() < 2 {
        return Ok(());
    }
    let split_bytes = match settings::fetch_explicit(&job.client, "split_bytes").await {
        Ok(Some(bytes)) => bytes,
        _ => presplit::default_split_bytes(&job.client, max_restore_bytes(manifest, &job.mapping)?).await,
    };
    let split_keys = presplit::choose_split_keys(&manifest.parts, &job.mapping, split_bytes)?;
    if !split_keys.is_empty() {
        ui.note(&format!("splitting into {} shards first", split_keys.len() + 1));
    }
    if let Err(why) = presplit::split(&job.client, &split_keys).await {
        ui.note(&format!(
            "continuing without pre-splitting, which is slower: {}",
            escape::cell(why.to_string().as_bytes())
        ));
    }
    Ok(())
}

/// An upper bound of the size of the selected keys: the total size of the parts that may contain them.
fn max_restore_bytes(manifest: &Manifest, mapping: &KeyMapping) -> Result<u64, BackupError> {
    Ok(mapping.parts(&manifest.parts)?.map(|part| part.bytes).sum())
}

impl RestoreReport {
    fn page(&self) -> String {
        let (keys, size, time) =
            (counted(self.keys, "key", "keys"), format::size(self.bytes), format::datetime(self.time_ms));
        let deleted = match self.report.removed {
            0 => String::new(),
            removed => format!("; lost writes delete {}", counted(removed, "other key", "other keys")),
        };
        if self.dry_run {
            let existing = match self.existing {
                Some(_) if self.report.kept > 0 => String::new(),
                None => String::new(),
                Some(0) => "; none of them exists in the cluster".to_owned(),
                Some(count) => format!("; {} of them exist, and would be replaced", format::count(count)),
            };
            return format!("would restore {keys}, {size}, as of {time}{existing}{deleted}");
        }
        let expired = match self.expired {
            0 => String::new(),
            expired => format!("; skipped {}", counted(expired, "expired key", "expired keys")),
        };
        let unchanged = match self.unchanged {
            0 => String::new(),
            unchanged => {
                format!("; {} already up to date", counted(unchanged, "of them was", "of them were"))
            }
        };
        format!(
            "restored {keys}, {size}, as of {time}, in {}{unchanged}{expired}{deleted}",
            format::format_duration(self.duration_ms)
        )
    }
}
