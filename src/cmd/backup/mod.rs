//! `nomad backup`: creates and manages backups in a folder or bucket.

pub mod failures;
pub mod args;
pub mod report;
pub mod schedule;
pub mod log;
mod check;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

use clap::Subcommand;
use nodenomad_admin::backups;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::manifest::covered_bounds;
use nodenomad_backup::prefix::KeyPrefix;
use nodenomad_backup::repository::BackupState;
use nodenomad_backup::retention::{self, Retention, RetentionRule};
use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::RangeQuery;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::wording::counted;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::backup_request::Body;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use args::{BackupSelector, LocationArgs};
use failures::{OrBackupFailure, no_backups};
use report::{
    BackupDetails, BackupSummary, describe_prefix, note_excluded, warn_if_unreliable, warn_may_lack_keys,
};
use schedule::Schedule;

/// Create and manage backups in a folder or bucket
///
/// To restore a backup, use nomad restore.
#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Create a backup now
    ///
    ///   nomad backup now /mnt/backups
    ///   nomad backup now s3://BUCKET/PREFIX --key-file backup.key
    ///
    /// A backup is a consistent snapshot of all keys, even while clients write. After
    /// the first backup, only changes are written, but each backup can be restored on
    /// its own. Run the same command to resume an interrupted backup.
    ///
    /// With --prefix, the backup is partial. It does not count as a backup of the
    /// cluster, and never replaces a backup of all keys.
    ///
    /// To encrypt backups, pass --key-file when you create the first one. Keep a copy
    /// of the key file elsewhere: the backups cannot be read without it.
    ///
    /// For a bucket, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and select the
    /// server with AWS_REGION or AWS_ENDPOINT_URL.
    #[command(verbatim_doc_comment)]
    Now {
        #[command(flatten)]
        opening: LocationArgs,
        /// Back up only the keys with this prefix; "" selects all keys
        #[arg(long, value_name = "P")]
        prefix: Option<OsString>,
        #[command(flatten)]
        naming: KeyArgs,
        /// Write all data, without reusing files of earlier backups
        #[arg(long)]
        full: bool,
        /// Limit the read rate to this many bytes per second, such as 50MiB
        #[arg(long, value_name = "BYTES", value_parser = format::parse_size)]
        limit: Option<u64>,
        /// Create an unencrypted location, although it is a bucket or a node is encrypted
        #[arg(long, conflicts_with = "key_file")]
        plain: bool,
        /// With --prefix: create the backup even if no key has the prefix
        #[arg(long, requires = "prefix")]
        allow_empty: bool,
    },
    /// List backups, oldest first
    Ls {
        #[command(flatten)]
        opening: LocationArgs,
    },
    /// Show the details of a backup
    Show {
        #[command(flatten)]
        opening: LocationArgs,
        #[command(flatten)]
        which: BackupSelector,
    },
    #[command(add = crate::input::effect::ReadOnly)]
    Check(check::Check),
    /// Rewrite a lost or altered nomad-backup.json
    ///
    /// That file marks a backup location and records whether it is encrypted. The command writes it only if a backup
    /// can be read with the result, and changes no other file.
    Repair {
        #[command(flatten)]
        opening: LocationArgs,
    },
    /// Prune old backups according to a retention rule
    ///
    ///   nomad backup keep /mnt/backups 24h,7d,4w,12m
    ///
    /// This example keeps the last backup in each of the last 24 hours, 7 days, 4 weeks
    /// and 12 months that have one. The newest backup and the backups that the log
    /// needs are always kept. The others expire and can no longer be restored. Run the
    /// command again a day later to free their space.
    ///
    /// The rule applies separately to the backups of all keys and to the partial
    /// backups of each prefix.
    #[command(verbatim_doc_comment)]
    Keep {
        #[command(flatten)]
        opening: LocationArgs,
        /// Numbers of hourly, daily, weekly and monthly backups to keep
        #[arg(value_name = "RULE", value_parser = parse_rule)]
        rule: RetentionRule,
        /// Show what would be pruned, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    #[command(add = crate::input::effect::ReadOnly)]
    Schedule(Schedule),
    #[command(add = crate::input::effect::ReadOnly)]
    Log(log::Log),
}

fn parse_rule(text: &str) -> Result<RetentionRule, String> {
    RetentionRule::parse(text)
        .ok_or_else(|| "expected a rule such as 24h,7d,4w,12m; each unit is optional".to_owned())
}

fn parse_prefix(name: &[u8]) -> Result<KeyPrefix, Failure> {
    KeyPrefix::new(name).map_err(|error| Failure::usage("invalid prefix").caused_by(&error))
}

impl Backup {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Backup::Now { opening, prefix, naming, full, limit, plain, allow_empty } => {
                let prefix = prefix.filter(|prefix| !prefix.is_empty());
                let prefix = prefix.map(|prefix| parse_prefix(&naming.key(&prefix)?)).transpose()?;
                create_backup(global, &opening, prefix, full, limit, plain, allow_empty).await
            }
            Backup::Ls { opening } => list(global, &opening).await,
            Backup::Show { opening, which } => {
                let (repository, manifest) = which.find(&opening).await?;
                let logged = RestorePoint::log_end(&repository, &manifest)
                    .await
                    .or_backup_failure(|| format!("cannot list the log in {}", opening.place))?;
                warn_if_unreliable(&global.ui(), &manifest);
                let details = BackupDetails::new(&repository, &manifest).with_log(logged);
                global.ui().show(&details, || details.page(), || manifest.id.clone())?;
                Ok(Exit::Done)
            }
            Backup::Check(check) => check::run(global, &check).await,
            Backup::Repair { opening } => repair(global, &opening).await,
            Backup::Keep { opening, rule, dry_run } => prune(global, &opening, rule, dry_run).await,
            Backup::Schedule(schedule) => schedule.run(global).await,
            Backup::Log(log) => log.run(global).await,
        }
    }
}

async fn create_backup(
    global: &Global,
    opening: &LocationArgs,
    prefix: Option<KeyPrefix>,
    full: bool,
    limit: Option<u64>,
    plain: bool,
    allow_empty: bool,
) -> CommandResult {
    let ui = global.ui();
    let client = session::connect(global).await?;
    // A backup that is denied must not initialize the location.
    let (start, end) = covered_bounds(prefix.as_ref());
    let (keys, what) = (KeyRange::new(start, Some(end)), || "cannot create a backup".to_owned());
    client.require_permissions(&[Verb::Read], &keys).await.or_fail(what)?;
    if let Some(prefix) = prefix.as_ref().filter(|_| !allow_empty) {
        let first = client.first_stored_keys(RangeQuery { limit: Some(1), ..RangeQuery::new(keys) }).await;
        if first.or_fail(what)?.is_empty() {
            return Err(Failure::new(Exit::No, what())
                .because(format!("no key starts with {}; * is not a wildcard", describe_prefix(prefix)))
                .hint("--prefix with the literal start of the keys, or --allow-empty"));
        }
    }
    let encrypted_node =
        async { Ok(backups::encrypted_nodes(&client).await?.first().map(|node| format!("node {node}"))) };
    let repository = opening.open_or_create(plain, encrypted_node).await?;
    let exec = Exec::Threads;
    let job = BackupJob {
        client: client.in_background(),
        repository,
        exec,
        full,
        manual: true,
        bytes_per_s: limit,
    };
    let begin = tokio::time::Instant::now();
    let mut progress: Option<Progress> = None;
    let location = job.repository.location.name().to_owned();
    let reporter = RunReporter::start(&client, exec, Rng::system().number(), RunKind::Backup, &location);
    let result = job
        .run_for(prefix, |at| {
            reporter.set_progress(at.bytes, at.total_bytes, 0);
            let begin = || Progress::start(&ui, "copying", Unit::Bytes, at.total_bytes);
            progress.get_or_insert_with(begin).set_position(at.bytes);
        })
        .await;
    if let Some(progress) = progress {
        progress.finish();
    }
    let duration_ms = begin.elapsed().as_millis() as u64;
    reporter.finish(result.as_ref().err().map(|error| error.reason())).await;
    let manifest = result.or_backup_failure(|| format!("cannot create a backup in {location}"))?;
    // A record of a partial backup would postpone the schedule, and hide that the other keys have no recent backup. The
    // backup is valid even if the user is not allowed to record it in the cluster metadata.
    if manifest.prefix.is_none()
        && let Err(error) =
            send_backup_request(&client, Body::Done(job.repository.completion_report(&manifest).await)).await
    {
        tracing::debug!(%error, "cannot record the backup in the cluster metadata");
    }
    warn_if_unreliable(&ui, &manifest);
    note_excluded(&ui, &manifest);
    let details = BackupDetails::new(&job.repository, &manifest);
    let summary = || {
        let (keys, written) = (counted(manifest.rows(), "row", "rows"), format::size(manifest.written_bytes));
        format!("{}: {keys}, {written} written, in {}", manifest.id, format::format_duration(duration_ms))
    };
    ui.after_write().show(&details, summary, || manifest.id.clone())?;
    Ok(Exit::Done)
}

async fn list(global: &Global, opening: &LocationArgs) -> CommandResult {
    let repository = opening.open().await?;
    let context = || format!("cannot list the backups in {}", opening.place);
    let (mut lines, mut clusters) = (Vec::new(), BTreeSet::new());
    for series in repository.all_series().await.or_backup_failure(context)? {
        let mut damaged_chunks = BTreeMap::new();
        for entry in series.list(None).await.or_backup_failure(context)? {
            if entry.state == BackupState::Expired {
                continue;
            }
            if !damaged_chunks.contains_key(&entry.cluster) {
                let chunks = series.damaged_chunks(&entry.cluster).await.or_backup_failure(context)?;
                damaged_chunks.insert(entry.cluster.clone(), chunks);
            }
            let manifest = series.read_manifest(&entry).await;
            let is_damaged =
                manifest.as_ref().is_ok_and(|manifest| manifest.needs_any(&damaged_chunks[&entry.cluster]));
            let line = BackupSummary::new(&entry, manifest);
            lines.push(if is_damaged { line.damaged() } else { line });
        }
        clusters.extend(damaged_chunks.into_keys());
    }
    lines.sort_by(|one, other| one.id.cmp(&other.id));
    // Without the last two columns, the table fits into 80 characters.
    let (has_clusters, has_prefixes) = (clusters.len() > 1, lines.iter().any(|line| line.prefix.is_some()));
    let mut header = vec!["ID", "TIME", ">ROWS", ">SIZE", "STATE"];
    header.extend(has_clusters.then_some("CLUSTER").into_iter().chain(has_prefixes.then_some("PREFIX")));
    let row = |line: &BackupSummary| {
        let cluster = has_clusters.then(|| line.cluster.clone());
        let prefix = has_prefixes.then(|| line.prefix.clone().unwrap_or_default());
        line.row().into_iter().chain(cluster).chain(prefix).collect()
    };
    global.ui().list(&lines, &header, row, |line| line.id.clone())?;
    let unreliable = lines.iter().filter(|line| line.may_lack_keys);
    warn_may_lack_keys(&global.ui(), &unreliable.map(|line| line.id.as_str()).collect::<Vec<_>>());
    Ok(Exit::Done)
}

async fn repair(global: &Global, opening: &LocationArgs) -> CommandResult {
    #[derive(Serialize)]
    struct RepairOutput<'r> {
        place: &'r str,
        encrypted: bool,
    }
    let repaired = RepairOutput { place: &opening.place, encrypted: opening.repair().await?.is_encrypted() };
    let kind = if repaired.encrypted { "encrypted" } else { "not encrypted" };
    let page = || format!("repaired {}; the backups are {kind}", opening.place);
    global.ui().show(&repaired, page, || opening.place.clone())?;
    Ok(Exit::Done)
}

async fn prune(global: &Global, opening: &LocationArgs, rule: RetentionRule, dry_run: bool) -> CommandResult {
    #[derive(Serialize)]
    struct PruneOutput {
        dry_run: bool,
        kept: usize,
        forgotten: usize,
        files_removed: usize,
        bytes_removed: u64,
    }
    let ui = global.ui();
    let repository = opening.open().await?;
    let context = || format!("cannot prune the backups in {}", opening.place);
    let mut pruned = Vec::new();
    for series in repository.all_series().await.or_backup_failure(context)? {
        let all = series.list(None).await.or_backup_failure(context)?;
        let clusters: BTreeSet<String> = all.into_iter().map(|entry| entry.cluster).collect();
        pruned.extend(clusters.into_iter().map(|cluster| (series.clone(), cluster)));
    }
    if pruned.is_empty() {
        return Err(no_backups(&opening.place));
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now_ms = now.map_or(0, |since| since.as_millis() as u64);
    let mut total = PruneOutput { dry_run, kept: 0, forgotten: 0, files_removed: 0, bytes_removed: 0 };
    for (series, cluster) in pruned {
        let removed = retention::prune(&series, &cluster, Retention::Requested(rule), now_ms, dry_run)
            .await
            .or_backup_failure(context)?;
        total.kept += removed.kept;
        total.forgotten += removed.expired;
        total.files_removed += removed.chunks;
        total.bytes_removed += removed.bytes;
    }
    let page = || {
        let would = if dry_run { "would be " } else { "" };
        let PruneOutput { kept, forgotten, files_removed, bytes_removed, .. } = total;
        let (files, freed) = (counted(files_removed, "file", "files"), format::size(bytes_removed));
        format!("{kept} kept, {forgotten} {would}expired; {files} {would}removed, {freed}")
    };
    ui.show(&total, page, || total.kept.to_string())?;
    Ok(Exit::Done)
}
