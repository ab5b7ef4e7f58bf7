//! `nomad shard recover`: shows the plan for shards without a quorum, and applies it after a confirmation.

use serde::Serialize;

use crate::cluster::node_arg::NodeArg;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::ui::Ui;
use crate::output::{format, table};
use nodenomad_admin::recovery::{self, Bounds, Plan, ShardPlan};
use nodenomad_client::Client;
use nodenomad_model::id::{ShardId, format_nodes};
use nodenomad_model::wording::counted;
use nodenomad_view::escape;

/// Rebuild shards that have lost their quorum or have no sound replica
///
/// First try to start one of the lost machines with its disk, because only that is certain to lose no data.
/// Without --apply, this command shows what would be kept and lost, and changes nothing. With --apply, it
/// removes the lost nodes permanently, and rebuilds each shard from its best surviving replica. Acknowledged
/// writes that this replica has not received are lost. Ctrl-C stops waiting, but the recovery continues.
///
/// If the meta shard has lost its quorum, use nomad recover instead.
#[derive(Debug, clap::Args)]
pub struct Recover {
    /// Shard IDs [default: all shards that have no quorum without the lost nodes]
    #[arg(value_name = "SHARD")]
    shards: Vec<ShardId>,
    /// The nodes that are destroyed and will never run again
    #[arg(long, value_name = "NODE", num_args = 1..)]
    lost: Vec<NodeArg>,
    /// Recover the shards, after a confirmation
    #[arg(long, add = crate::input::effect::Mutating)]
    apply: bool,
    /// Proceed although the plan has missing or discarded key ranges
    #[arg(long)]
    accept_missing: bool,
}

/// A plan as JSON.
#[derive(Serialize)]
struct RecoveryView<'a> {
    #[serde(flatten)]
    plan: &'a Plan,
    applied: bool,
}

impl Recover {
    pub async fn run(self, ui: &Ui, client: &Client) -> CommandResult {
        let plan = recovery::plan(client, &self.shards, &NodeArg::ids(&self.lost, client).await?).await?;
        if !self.apply {
            ui.show(&RecoveryView { plan: &plan, applied: false }, || page(&plan, ui), || plan.shard_list())?;
            let accept = if plan.check_missing(false).is_err() { " --accept-missing" } else { "" };
            ui.note(&format!("nothing was changed; to recover, add --apply{accept}"));
            return Ok(Exit::Done);
        }
        if !ui.is_json() {
            ui.note(&page(&plan, ui));
        }
        plan.check_missing(self.accept_missing)?;
        let question = match plan.lost.is_empty() {
            true => "Recover, and lose the writes that no survivor has?".to_owned(),
            false => format!("Are you sure that {} will never run again?", format_nodes(&plan.lost)),
        };
        if !ui.confirm(&question)? {
            return Ok(Exit::No);
        }
        recovery::start(client, &plan, self.accept_missing).await?;
        recovery::wait(client, &plan, |cause| ui.warn(&escape::value(cause.as_bytes()))).await?;
        let summary = || {
            let mut lines = vec![format!("recovered {}; the cluster is adding replicas", plan.shard_list())];
            lines.extend(remaining_work(&plan));
            lines.push("nomad doctor shows what is still unresolved.".to_owned());
            lines.join("\n")
        };
        ui.after_write().show(&RecoveryView { plan: &plan, applied: true }, summary, || plan.shard_list())?;
        Ok(Exit::Done)
    }
}

fn page(plan: &Plan, ui: &Ui) -> String {
    let mut effects = vec![
        "A transaction across shards may remain partly applied.".to_owned(),
        "Older snapshots and watches of these keys fail, and the next backup is a full one.".to_owned(),
    ];
    if !plan.lost.is_empty() {
        effects
            .push(format!("Removed permanently, with any undelivered writes: {}.", format_nodes(&plan.lost)));
    }
    if plan.shards.iter().any(|shard| shard.has_unread_damage) {
        effects.push(
            "A damaged shard is stopped first. If keys are missing, it stays unavailable until you accept a second plan that names them."
                .to_owned(),
        );
    }
    if plan.shards.iter().any(|shard| !shard.discarded.is_empty()) {
        effects.push(
            "A survivor has missed a split, and may have the only copy of the discarded keys. Save them first with nomad recover."
                .to_owned(),
        );
    }
    let mut parts: Vec<String> = plan.shards.iter().map(shard_page).collect();
    parts.push(table::paragraphs(ui.columns(), &effects) + &remaining_work(plan).join("\n"));
    parts.join("\n").trim_end().to_owned()
}

fn shard_page(shard: &ShardPlan) -> String {
    let state = if shard.is_running { ", already being recovered" } else { "" };
    let mut rows = vec![("shard", format!("{} ({}){state}", shard.shard, range(&shard.keys)))];
    match shard.source.zip(shard.newest_write_ms) {
        Some((node, newest_ms)) => rows.extend([
            ("source", format!("the replica on {node}")),
            ("may lose", format!("writes after {}", format::datetime(newest_ms))),
        ]),
        None => rows.push(("source", "none; the shard starts empty".to_owned())),
    }
    rows.extend(shard.missing.iter().map(|missing| ("missing", range(missing))));
    if shard.has_unread_damage {
        rows.push(("missing", "not known yet, because the source is damaged".to_owned()));
    }
    rows.extend(shard.discarded.iter().map(|discarded| ("discarded", range(discarded))));
    if shard.transactions > 0 {
        rows.push(("in doubt", counted(shard.transactions, "transaction", "transactions")));
        rows.extend(shard.transaction_names.iter().map(|name| ("", name.clone())));
    }
    table::pairs(&rows)
}

/// What the operator must do afterwards. A command is never wrapped, so that it can be copied.
fn remaining_work(plan: &Plan) -> Vec<String> {
    let mut lines = Vec::new();
    for follow_up in &plan.follow_ups {
        lines.push(format!("Afterwards, for {}, run:\n  {}", follow_up.subject, follow_up.command));
    }
    if !plan.other_shards.is_empty() {
        let others = counted(plan.other_shards.len(), "other shard needs", "other shards need");
        lines.push(format!("{others} a recovery too:\n  nomad shard recover"));
    }
    lines.iter().map(|line| escape::value(line.as_bytes())).collect()
}

fn range(bounds: &Bounds) -> String {
    match (bounds.start.as_str(), &bounds.end) {
        ("", None) => "all keys".to_owned(),
        ("", Some(end)) => format!("up to {end}"),
        (start, None) => format!("from {start}"),
        (start, Some(end)) => format!("from {start} up to {end}"),
    }
}
