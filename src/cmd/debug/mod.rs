//! `nomad debug`: diagnostics of a running node, and offline inspection of a node's files.
//!
//! Guarantees: inspection writes nothing and takes no lock, so it is safe on files that must be preserved. It detects
//! the same damage that node startup would. Does not repair anything.

mod bundle;
mod flame_graph;
mod profile;
mod slow;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use nodenomad_model::id::ReplicaId;
use nodenomad_node::run::inspect::{FileReport, Inspection, log_mismatch};
use nodenomad_wal::{GroupState, WalDamage, WalReport};
use serde::Serialize;

use crate::cluster::data_dir::{self, OfflineArgs};
use crate::cluster::global::Global;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::table;

/// Find slow requests, profile, report a bug, or verify files
///
/// `slow`, `profile` and `bundle` ask running nodes. The other commands read a node's data directory, or a copy of
/// it, and verify every checksum. They change nothing, and exit with code 0 if the files are intact and 7 if damage was
/// found. On a running node, data that is still being written can be misreported as damaged.
#[derive(Debug, Subcommand)]
pub enum Debug {
    #[command(add = crate::input::effect::ReadOnly)]
    Slow(slow::Slow),
    #[command(add = crate::input::effect::ReadOnly)]
    Profile(profile::Profile),
    #[command(add = crate::input::effect::ReadOnly)]
    Bundle(bundle::Bundle),
    /// Check the write-ahead log and show which replicas lost data
    #[command(add = crate::input::effect::ReadOnly)]
    Wal {
        /// The node's data directory
        #[arg(value_parser = path_parser())]
        dir: PathBuf,
        #[command(flatten)]
        access: OfflineArgs,
    },
    /// Verify each replica's data file and show its contents
    #[command(add = crate::input::effect::ReadOnly)]
    Store {
        /// The node's data directory
        #[arg(value_parser = path_parser())]
        dir: PathBuf,
        #[command(flatten)]
        access: OfflineArgs,
    },
    /// Check replicas against the log and show what startup would do
    #[command(add = crate::input::effect::ReadOnly)]
    Shard {
        /// The node's data directory
        #[arg(value_parser = path_parser())]
        dir: PathBuf,
        #[command(flatten)]
        access: OfflineArgs,
    },
}

#[derive(Serialize)]
struct WalView {
    segments: u64,
    groups: Vec<GroupView>,
    damage: Vec<DamageView>,
}

#[derive(Serialize)]
struct GroupView {
    replica: u64,
    damaged: bool,
    vote_term: Option<u64>,
    purged_index: Option<u64>,
    last_index: Option<u64>,
}

#[derive(Serialize)]
struct DamageView {
    file: String,
    offset_bytes: u64,
    what: &'static str,
    replicas: Vec<u64>,
    meaning: String,
}

#[derive(Serialize)]
struct ReplicaView {
    shard: u64,
    replica: u64,
    file: String,
    state: &'static str,
    applied_index: Option<u64>,
    log_last_index: Option<u64>,
    voters: Vec<u64>,
    keys: Option<u64>,
    /// A description of the damage. Empty if the replica is intact.
    what: String,
    meaning: &'static str,
}

/// What happens to a damaged replica.
const DAMAGED_REPLICA_OUTCOME: &str =
    "at startup it is set aside and rebuilt from its peers; without peers the node does not start";

impl Debug {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let sound = match self {
            Debug::Slow(slow) => return slow.run(global).await,
            Debug::Profile(profile) => return profile.run(global).await,
            Debug::Bundle(bundle) => return bundle.run(global).await,
            Debug::Wal { ref dir, ref access } => {
                let report = wal(&inspect(dir, access, true).await?, dir)?;
                let view = wal_view(&report);
                ui.show(&view, || wal_page(&view, ui.columns()), || state_name(view.damage.is_empty()))?;
                view.damage.is_empty() && view.groups.iter().all(|group| !group.damaged)
            }
            Debug::Store { ref dir, ref access } => {
                let views = replicas(&inspect(dir, access, false).await?, dir, None)?;
                let header = [">SHARD", ">REPLICA", "STATE", ">APPLIED", ">KEYS", "FILE", "PROBLEM"];
                let row = |view: &ReplicaView| {
                    let [shard, replica] = [view.shard, view.replica].map(|id| id.to_string());
                    let (applied, keys) = (number(view.applied_index), number(view.keys));
                    let (file, what) = (view.file.clone(), view.what.clone());
                    vec![shard, replica, view.state.to_owned(), applied, keys, file, what]
                };
                ui.list(&views, &header, row, |view| format!("{} {}", view.file, view.state))?;
                views.iter().all(|view| view.what.is_empty())
            }
            Debug::Shard { ref dir, ref access } => {
                let inspection = inspect(dir, access, true).await?;
                let report = wal(&inspection, dir)?;
                let views = replicas(&inspection, dir, Some(&report))?;
                let header =
                    [">SHARD", ">REPLICA", "STATE", ">APPLIED", ">LAST", "VOTERS", "PROBLEM", "CONSEQUENCE"];
                let row = |view: &ReplicaView| {
                    let [shard, replica] = [view.shard, view.replica].map(|id| id.to_string());
                    let (applied, last) = (number(view.applied_index), number(view.log_last_index));
                    let voters = view.voters.iter().map(|id| ReplicaId(*id).to_string()).collect::<Vec<_>>();
                    let (what, meaning) = (view.what.clone(), view.meaning.to_owned());
                    vec![
                        shard,
                        replica,
                        view.state.to_owned(),
                        applied,
                        last,
                        voters.join(" "),
                        what,
                        meaning,
                    ]
                };
                ui.list(&views, &header, row, |view| format!("s{} {}", view.shard, view.state))?;
                views.iter().all(|view| view.what.is_empty())
            }
        };
        Ok(if sound { Exit::Done } else { Exit::Damaged })
    }
}

async fn inspect(dir: &Path, access: &OfflineArgs, needs_log: bool) -> Result<Inspection, Failure> {
    if !dir.join("member.json").exists() {
        return Err(data_dir::not_a_node(dir).because("it has no member.json"));
    }
    let disk = data_dir::open(dir, &access.keys.read().await?, needs_log.then_some(&access.wal_dirs[..]))?;
    Inspection::open(disk).map_err(|error| data_dir::not_a_node(dir).caused_by(&error))
}

fn wal(inspection: &Inspection, dir: &Path) -> Result<WalReport, Failure> {
    inspection.wal().map_err(|error| {
        Failure::usage(format!("cannot read the write-ahead log in {}", dir.display())).caused_by(&error)
    })
}

fn wal_view(report: &WalReport) -> WalView {
    let group = |(id, state): &(nodenomad_wal::GroupId, Option<GroupState>)| GroupView {
        replica: id.0,
        damaged: state.is_none(),
        vote_term: state.and_then(|state| state.vote).map(|vote| vote.term),
        purged_index: state.and_then(|state| state.purged).map(|point| point.index),
        last_index: state.and_then(|state| state.last).map(|point| point.index),
    };
    WalView {
        segments: report.segments,
        groups: report.groups.iter().map(group).collect(),
        damage: report.damage.iter().map(damage_view).collect(),
    }
}

fn damage_view(damage: &WalDamage) -> DamageView {
    let names: Vec<String> = damage.groups.iter().map(|group| format!("r{}", group.0)).collect();
    DamageView {
        file: match damage.segment {
            0 => "wal/".to_owned(),
            number => format!("wal/{}", nodenomad_wal::segment_name(number)),
        },
        offset_bytes: damage.offset,
        what: damage.what,
        replicas: damage.groups.iter().map(|group| group.0).collect(),
        meaning: match names.is_empty() {
            true => "no replica lost data".to_owned(),
            false => format!("{} must be rebuilt", names.join(", ")),
        },
    }
}

fn wal_page(view: &WalView, columns: Option<u16>) -> String {
    let mut page = table::pairs(&[
        ("segments", view.segments.to_string()),
        ("damage", if view.damage.is_empty() { "none".to_owned() } else { view.damage.len().to_string() }),
    ]);
    let groups = view.groups.iter().map(|group| {
        let state = if group.damaged { "damaged" } else { "sound" };
        let numbers = [group.vote_term, group.purged_index, group.last_index].map(number);
        let mut row = vec![group.replica.to_string(), state.to_owned()];
        row.extend(numbers);
        row
    });
    let header = [">REPLICA", "STATE", ">VOTE TERM", ">PURGED", ">LAST"];
    page += &format!("\n{}", table::render(columns, &header, groups.collect()));
    if !view.damage.is_empty() {
        let rows = view.damage.iter().map(|damage| {
            let at = damage.offset_bytes.to_string();
            vec![damage.file.clone(), at, damage.what.to_owned(), damage.meaning.clone()]
        });
        page += &format!(
            "\n{}",
            table::render(columns, &["FILE", ">OFFSET", "PROBLEM", "CONSEQUENCE"], rows.collect())
        );
    }
    page
}

/// Checks every replica's file and, if `wal` is given, its consistency with the log.
fn replicas(
    inspection: &Inspection,
    dir: &Path,
    wal: Option<&WalReport>,
) -> Result<Vec<ReplicaView>, Failure> {
    let reports = inspection.files().map(|report| {
        let report = report.map_err(|error| {
            Failure::usage(format!("cannot read the replicas in {}", dir.display())).caused_by(&error)
        })?;
        Ok(replica_view(&report, wal))
    });
    reports.collect()
}

fn replica_view(report: &FileReport, wal: Option<&WalReport>) -> ReplicaView {
    let id = report.replica.0;
    let log = wal.and_then(|wal| wal.groups.iter().find(|(group, _)| group.0 == id)).map(|(_, state)| *state);
    let (mut what, contents) = match &report.contents {
        Ok(contents) => (String::new(), Some(contents)),
        Err(error) => (Failure::usage("").caused_by(error).because.join(": "), None),
    };
    if let Some(why) = &report.set_aside {
        what = format!("set aside: {why}");
    } else if log == Some(None) {
        what = "its part of the write-ahead log is damaged".to_owned();
    } else if let (Some((basis, _)), Some(_), true) = (contents, wal, what.is_empty()) {
        what = log_mismatch(basis, log.flatten().as_ref()).unwrap_or_default().to_owned();
    }
    let is_sound = what.is_empty();
    let voters = contents.into_iter().flat_map(|(basis, _)| &basis.membership.configs);
    ReplicaView {
        shard: report.shard.0,
        replica: id,
        file: report.path.display().to_string(),
        state: if is_sound { "sound" } else { "damaged" },
        applied_index: contents.and_then(|(basis, _)| basis.applied).map(|applied| applied.index),
        log_last_index: log.flatten().and_then(|state| state.last).map(|point| point.index),
        voters: voters.flat_map(|set| set.replicas.iter().copied()).collect(),
        keys: contents.map(|(_, keys)| *keys),
        what,
        meaning: if is_sound { "" } else { DAMAGED_REPLICA_OUTCOME },
    }
}

fn state_name(is_sound: bool) -> String {
    if is_sound { "sound" } else { "damaged" }.to_owned()
}

fn number(number: Option<u64>) -> String {
    number.map_or("-".to_owned(), |number| number.to_string())
}
