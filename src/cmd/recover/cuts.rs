//! `nomad recover snapshots`, `status` and `accept`: the commands that declare and resolve history cuts.

use std::collections::BTreeSet;

use nodenomad_admin::cuts::{self, Cut};
use nodenomad_machine::disk::real::is_in_use;
use nodenomad_machine::member::Member;
use nodenomad_machine::storage;
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::data::key::Key;
use nodenomad_model::wording::counted;
use nodenomad_node::liveness::incarnation::{accept_rollback, is_log_outdated};

use super::{BoundView, SurvivorDirs};
use crate::backup::report::describe_boundary;
use crate::cluster::global::Global;
use crate::cluster::{data_dir, session};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::set_cluster;

pub(super) async fn accept_snapshots(global: &Global, nodes: &SurvivorDirs) -> CommandResult {
    let ui = global.ui();
    let keys = nodes.access.keys.read().await?;
    let (mut disks, mut clusters) = (Vec::new(), BTreeSet::new());
    for dir in &nodes.dirs {
        let what = format!("cannot prepare the node in {}", dir.display());
        let stored = data_dir::open(dir, &keys, Some(&nodes.access.wal_dirs))?;
        let member = Member::load(&stored).map_err(|error| data_dir::not_a_node(dir).caused_by(&error))?;
        let member = member.ok_or_else(|| data_dir::not_a_node(dir))?;
        clusters.insert(format!("cluster {}", member.cluster_id.escape_debug()));
        if is_in_use(dir).unwrap_or(false) {
            return Err(Failure::usage(what).because("the directory is in use").hint("stop all nodes first"));
        }
        if is_log_outdated(&*stored) {
            return Err(Failure::usage(what)
                .because("its write-ahead log is older than its data directory")
                .hint("restore both from the same moment, or save the data with nomad recover apply"));
        }
        disks.push(storage::open_without_log(dir, &keys).map_err(|error| data_dir::refusal(what, &error))?);
    }
    set_cluster(Vec::from_iter(clusters).join(", "));
    if !ui.confirm("Were the disks of all nodes restored? Writes after the earliest snapshot may be lost.")? {
        return Ok(Exit::No);
    }
    for (dir, disk) in nodes.dirs.iter().zip(disks) {
        accept_rollback(&*disk, SystemWallClock.now_ms()).map_err(|error| {
            Failure::new(Exit::Unknown, format!("cannot write to {}", dir.display()))
                .caused_by(&error)
                .hint("correct the cause, and repeat the command before you start a node")
        })?;
    }
    let count = counted(nodes.dirs.len(), "node", "nodes");
    ui.note(&format!("prepared {count}; when all nodes are prepared, start them and run nomad doctor"));
    ui.after_write().show_json(&serde_json::json!({ "prepared": nodes.dirs.len() }))?;
    Ok(Exit::Done)
}

pub(super) async fn status(global: &Global) -> CommandResult {
    let open = cuts::list(&session::connect(global).await?).await?;
    let pages = || match open.is_empty() {
        true => "nothing is unresolved".to_owned(),
        false => open.iter().map(page).collect::<Vec<_>>().join("\n\n"),
    };
    let commands = || open.iter().flat_map(|cut| cut.commands.clone()).collect::<Vec<_>>().join("\n");
    global.ui().show(&open, pages, commands)?;
    Ok(if open.is_empty() { Exit::Done } else { Exit::No })
}

pub(super) async fn accept(global: &Global, id: u64) -> CommandResult {
    let ui = global.ui();
    let client = session::connect(global).await?;
    if !ui.confirm(&format!("Accept the loss of history cut {id}, and discard its record?"))? {
        return Ok(Exit::No);
    }
    cuts::accept(&client, id).await?;
    ui.note(&format!("accepted history cut {id}"));
    ui.after_write().show_json(&serde_json::json!({ "accepted": id }))?;
    Ok(Exit::Done)
}

fn page(cut: &Cut) -> String {
    let bound = |key: &Key| BoundView::new(key).qualify(&describe_boundary(key));
    let mut lines = vec![cut.description.clone()];
    for keys in &cut.keys {
        let end = keys.end.as_ref().map(bound).unwrap_or_default();
        lines.push(format!("  keys  from {} to {end}", bound(&keys.start)));
    }
    lines.extend(cut.commands.iter().map(|command| format!("  run   {command}")));
    let accept = format!("nomad recover accept {}", cut.id);
    if !cut.keys.is_empty() && !cut.commands.contains(&accept) {
        lines.push(format!("  or    {accept}"));
    }
    lines.join("\n")
}
