//! `nomad recover`: disaster recovery after the permanent loss of a quorum.

mod cuts;

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Subcommand;
use nodenomad_backup::recovery::{RangeCondition, RecoveredRange, RecoveryPlan};
use nodenomad_machine::storage;
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::data::key::Key;
use nodenomad_model::jobs::history_cut::quoted;
use nodenomad_model::wording::counted;
use nodenomad_node::liveness::incarnation::is_log_outdated;
use nodenomad_node::upkeep::salvage::{OfflineNode, SalvageError};
use serde::Serialize;

use crate::backup::args::LocationArgs;
use crate::backup::failures::OrBackupFailure;
use crate::backup::report::describe_boundary;
use crate::cluster::data_dir::{self, OfflineArgs};
use crate::cluster::global::Global;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::progress::{Progress, Unit};

/// Salvage the data of a cluster that permanently lost its quorum
///
/// First try to bring back one of the lost machines with its disk, even for a few minutes. If that works, no
/// data is lost and you do not need this command. Otherwise, stop the surviving nodes and run this command on
/// their data directories. It reads them without changing them and writes the data as a backup, which nomad
/// restore loads into a new cluster. Never start the old nodes again, because their clients would reconnect
/// to them.
///
/// If the meta shard still has its quorum, nomad shard recover repairs the other shards in place.
#[derive(Debug, Subcommand)]
pub enum Recover {
    /// Show which data survives and which may be missing
    #[command(add = crate::input::effect::ReadOnly)]
    Plan(SurvivorDirs),
    /// Write the surviving data as a backup
    ///
    ///   nomad recover apply /mnt/rescue --data /var/lib/nomad
    ///   nomad serve --data DIR --bootstrap      (in a new directory; then join the other nodes)
    ///   nomad restore /mnt/rescue --with users,settings
    #[command(verbatim_doc_comment)]
    Apply {
        #[command(flatten)]
        opening: LocationArgs,
        #[command(flatten)]
        remaining: SurvivorDirs,
        /// Continue although key ranges or definitions are damaged, stale or have no surviving replica
        #[arg(long)]
        accept_missing: bool,
        /// Create an unencrypted location, although it is a bucket or a directory is encrypted
        #[arg(long, conflicts_with = "key_file")]
        plain: bool,
    },
    /// Let the nodes start after the disks of all nodes were restored from snapshots
    ///
    /// Stop all nodes, run this command for every data directory, and then start the nodes. It needs no quorum.
    /// Writes after the earliest snapshot may be lost. Do not use it if only some disks were restored.
    Snapshots(SurvivorDirs),
    /// List the losses that recoveries and unfinished restores have left, with the commands that resolve them
    #[command(add = crate::input::effect::ReadOnly)]
    Status,
    /// Accept a loss, so that the cluster counts as healthy again
    Accept {
        /// The number of the history cut, from nomad recover status
        id: u64,
    },
}

/// The data directories of the surviving nodes.
#[derive(Clone, Debug, clap::Args)]
pub struct SurvivorDirs {
    /// Data directory of a stopped surviving node, or a copy of it; repeat for each node
    #[arg(long = "data", value_name = "DIR", required = true, value_parser = path_parser())]
    dirs: Vec<PathBuf>,
    #[command(flatten)]
    access: OfflineArgs,
}

/// A key range and its recovery source, prepared for output.
#[derive(Serialize)]
struct RangeView {
    start: String,
    end: String,
    shard: Option<u64>,
    node: Option<u64>,
    copies: usize,
    voters: usize,
    newest_ms: Option<u64>,
    /// `nothing`, `perhaps`, `stale`, `some` or `all`.
    missing: &'static str,
    exact_start: BoundView,
    exact_end: Option<BoundView>,
}

/// A bound of a range, without abbreviation.
#[derive(Serialize)]
struct BoundView {
    /// `None` for the end of the last database.
    database: Option<u8>,
    key_b64: String,
}

impl BoundView {
    fn new(key: &Key) -> BoundView {
        let database = key.database().map(|database| database.number());
        BoundView { database, key_b64: BASE64_STANDARD.encode(key.name()) }
    }

    /// Adds the database to the abbreviated bound, unless it is the default or `text` names it.
    fn qualify(&self, text: &str) -> String {
        match self.database {
            Some(number @ 1..) if !self.key_b64.is_empty() => format!("{text} (database {number})"),
            _ => text.to_owned(),
        }
    }
}

impl RangeView {
    fn bounds(&self) -> (String, String) {
        let end = self.exact_end.as_ref().map(|end| end.qualify(&self.end));
        (self.exact_start.qualify(&self.start), end.unwrap_or_default())
    }
}

impl Recover {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Recover::Snapshots(nodes) => cuts::accept_snapshots(global, &nodes).await,
            Recover::Status => cuts::status(global).await,
            Recover::Accept { id } => cuts::accept(global, id).await,
            Recover::Plan(survivors) => {
                let remains = survivors.read(global).await?;
                show(global, &remains)?;
                Ok(if remains.ranges.iter().any(RecoveredRange::has_gaps) { Exit::No } else { Exit::Done })
            }
            Recover::Apply { opening: location_args, remaining: survivors, accept_missing, plain } => {
                apply(global, &location_args, &survivors, accept_missing, plain).await
            }
        }
    }
}

impl SurvivorDirs {
    async fn read(&self, global: &Global) -> Result<RecoveryPlan, Failure> {
        let unusable = |dir: &Path, error: SalvageError| {
            match error {
SalvageError::NodeRunning => Failure::usage(format!("cannot read {} now", dir.display())).caused_by(&error).hint(
"stop all surviving nodes first; or run nomad status to check that the quorum is really lost"),
_ => data_dir::not_a_node(dir).caused_by(&error),
}
        };
        let (keys, mut nodes) = (self.access.keys.read().await?, Vec::new());
        for dir in &self.dirs {
            let disk = data_dir::open(dir, &keys, Some(&self.access.wal_dirs))?;
            if is_log_outdated(&*disk) {
                global.ui().warn(&format!(
                    "the write-ahead log of {} is an older copy, and lacks the last writes; if the newer log still \
                     exists, pass it to --wal-dir",
                    dir.display()
                ));
            }
            let node = OfflineNode::open(dir, disk).map_err(|error| unusable(dir, error))?;
            nodes.push(node.ok_or_else(|| data_dir::not_a_node(dir).because("it has no member.json"))?);
            crate::outbox::offline::warn_if_pending(&global.ui(), dir, &keys);
        }
        let is_other_cluster = |other: &&OfflineNode| other.member.cluster_id != nodes[0].member.cluster_id;
        if let Some(other) = nodes.iter().find(is_other_cluster) {
            let (one, other) = (&nodes[0].member.cluster_id, &other.member.cluster_id);
            return Err(Failure::usage("these nodes belong to different clusters")
                .because(format!("{one} and {other}")));
        }
        RecoveryPlan::from_nodes(&nodes).map_err(|error| {
            Failure::new(Exit::No, "cannot read the replicas")
                .caused_by(&error)
                .hint("copy the data directories to another disk, and pass the copies to --data")
        })
    }
}

fn range_view(piece: &RecoveredRange) -> RangeView {
    let source = piece.source.as_ref();
    RangeView {
        start: describe_boundary(&piece.range.start),
        end: piece.range.end.as_ref().map(describe_boundary).unwrap_or_default(),
        shard: source.map(|source| source.shard.0),
        node: source.map(|source| source.node.0),
        copies: source.map_or(0, |source| source.found),
        voters: source.map_or(0, |source| source.voters),
        newest_ms: source.map(|source| source.newest.ms()),
        missing: match source {
            None => "all",
            Some(source) => match source.condition {
                RangeCondition::Damaged => "some",
                RangeCondition::Stale => "stale",
                RangeCondition::Intact if source.is_complete => "nothing",
                RangeCondition::Intact => "perhaps",
            },
        },
        exact_start: BoundView::new(&piece.range.start),
        exact_end: piece.range.end.as_ref().map(BoundView::new),
    }
}

fn show(global: &Global, remains: &RecoveryPlan) -> Result<(), Failure> {
    let ui = global.ui();
    let lines: Vec<RangeView> = remains.ranges.iter().map(range_view).collect();
    let header = ["FROM", "TO", "SHARD", "NODE", "REPLICAS", "NEWEST WRITE", "MISSING"];
    let row = |line: &RangeView| {
        let named = |id: Option<u64>, letter| id.map_or("-".to_owned(), |id| format!("{letter}{id}"));
        let (start, end) = line.bounds();
        vec![
            start,
            end,
            named(line.shard, 's'),
            named(line.node, 'n'),
            format!("{} of {}", line.copies, line.voters),
            line.newest_ms.map_or("-".to_owned(), format::datetime),
            match line.missing {
                "perhaps" => "possibly later writes".to_owned(),
                "stale" => "later writes (stale)".to_owned(),
                "some" => "some keys (damaged)".to_owned(),
                word => word.to_owned(),
            },
        ]
    };
    ui.list(&lines, &header, row, |line| line.missing.to_owned())?;
    warn(global, remains);
    Ok(())
}

/// Reports the losses that belong to no key range.
fn warn(global: &Global, remains: &RecoveryPlan) {
    let ui = global.ui();
    for (node, shard, replica, why) in &remains.set_aside {
        ui.warn(&format!(
            "{replica} of {shard} on {node} was set aside, and is read as far as possible: {why}"
        ));
    }
    for (node, shard, replica, finding) in &remains.diverged {
        ui.warn(&format!(
            "{replica} of {shard} on {node} has failed a scrub, so the keys that come from it may be wrong: {finding}"
        ));
    }
    for (node, shard, replica, flaw) in &remains.flawed {
        ui.warn(&format!("{replica} of {shard} on {node} is read as far as possible: {flaw}"));
    }
    if remains.has_catalog_gaps {
        ui.warn("definitions, users or functions are damaged or missing; check them after the restore");
    }
    for (node, shard, replica, error) in &remains.unusable {
        ui.warn(&format!("{replica} of {shard} on {node} cannot be used: {error}"));
    }
    if !remains.undecided.is_empty() {
        let count = counted(remains.undecided.len(), "transaction was", "transactions were");
        ui.warn(&format!(
            "{count} in progress, and no surviving replica knows the outcome; those \
             writes are omitted"
        ));
    }
}

async fn apply(
    global: &Global,
    location_args: &LocationArgs,
    survivors: &SurvivorDirs,
    accept_missing: bool,
    plain: bool,
) -> CommandResult {
    let ui = global.ui();
    let remains = survivors.read(global).await?;
    let gaps: Vec<&RecoveredRange> = remains.ranges.iter().filter(|piece| piece.has_gaps()).collect();
    if let Some(piece) = gaps.first().filter(|_| !accept_missing) {
        let (start, end) = range_view(piece).bounds();
        let keys = format!("the keys from {start} to {end}");
        let failure = match piece.source.as_ref().map(|source| source.condition) {
            None => Failure::new(Exit::No, "some keys have no surviving replica")
                .because(format!("no directory contains {keys}")),
            Some(RangeCondition::Stale) => {
                Failure::new(Exit::No, "some keys survive only in an outdated replica").because(format!(
                    "{keys} are damaged or absent in the others, so old values and deleted keys may return"
                ))
            }
            Some(_) => Failure::new(Exit::No, "some keys are damaged in every surviving replica")
                .because(format!("no directory contains all of {keys}")),
        };
        return Err(failure.hint(
            "add --data for another surviving node, or --accept-missing to continue without these keys; nomad \
             recover plan lists all ranges",
        ));
    }
    let is_used = |node, shard| {
        let mut sources = remains.ranges.iter().filter_map(|piece| piece.source.as_ref());
        sources.any(|source| (source.node, source.shard) == (node, shard))
    };
    let doubt = match remains.diverged.iter().find(|(node, shard, ..)| is_used(*node, *shard)) {
        Some((node, shard, ..)) => {
            Some(format!("the best replica of {shard}, on {node}, has failed a scrub"))
        }
        None => remains
            .has_catalog_gaps
            .then(|| "definitions, users or functions are damaged or missing".to_owned()),
    };
    if let Some(doubt) = doubt.filter(|_| !accept_missing) {
        return Err(Failure::new(Exit::No, "some data has no sound surviving replica")
            .because(doubt)
            .hint("add --data for another surviving node, or --accept-missing to save the data as it is"));
    }
    warn(global, &remains);
    if !gaps.is_empty() {
        let count = counted(gaps.len(), "key range is", "key ranges are");
        ui.warn(&format!("{count} incomplete or stale; nomad recover plan lists them"));
    }
    let encrypted = survivors.dirs.iter().find(|dir| !matches!(storage::read_key_file(dir), Ok(None)));
    let encrypted = std::future::ready(Ok(encrypted.map(|dir| dir.display().to_string())));
    let repository = location_args.open_or_create(plain, encrypted).await?;
    let mut progress = Progress::start(&ui, "saving", Unit::Keys, None);
    let written =
        remains.write(&repository, SystemWallClock.now_ms(), |rows| progress.set_position(rows)).await;
    progress.finish();
    let record = written.or_backup_failure(|| format!("cannot write to {}", location_args.place))?;
    let shown = crate::backup::report::BackupDetails::new(&repository, &record);
    let page = || {
        let rows = counted(record.rows(), "row", "rows");
        let mut command = format!("nomad restore {}", quoted(&location_args.place));
        if record.catalog.as_ref().is_some_and(|catalog| catalog.has_users) {
            command += " --with users,settings";
        }
        if let Some(file) = &location_args.key.key_file {
            command += &format!(" --key-file {}", quoted(&file.to_string_lossy()));
        }
        format!("{rows} saved; to load them into a new cluster: {command}")
    };
    ui.show(&shown, page, || record.id.clone())?;
    Ok(Exit::Done)
}
