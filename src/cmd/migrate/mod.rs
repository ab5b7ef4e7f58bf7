//! `nomad migrate`: live migration of a shard replica to another node.
//!
//! The cluster executes migrations; this command only starts, controls and watches them. A migration
//! continues whether or not it is watched, and the command says so. With `-o jsonl`, it prints one event per
//! line.

mod view;
mod bars;
pub mod plan;
mod apply;
mod watch;

use std::time::Duration;

use clap::Subcommand;

use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session;
use crate::input::watch_args::WatchArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use crate::output::{format, log};
use nodenomad_admin::config;
use nodenomad_admin::migrations::{self, Control, LIMIT_SETTING, Move};
use nodenomad_admin::plans::{self, Event};
use nodenomad_client::Client;
use nodenomad_model::id::{MigrationId, NodeId, PlanId, ShardId};

pub use bars::MigrationBars;
pub use view::MigrationView;
pub use watch::roll_back;

/// Move a shard replica to another node without downtime
///
/// A migration has five stages: prepare, transfer, verify (the new replica must match a majority of the
/// replicas), update (the cutover) and cleanup. It is transparent to clients. You can cancel a migration
/// before its cutover. After the cutover, you can undo it instantly for the time shown by
/// `nomad config get undo_window_ms`.
///
/// The exit code is 0 once the new node serves the shard, and 1 if the migration was rolled back. Ctrl-C
/// stops only this command; the migration continues.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Migrate {
    #[command(subcommand)]
    order: Option<MigrateCommand>,

    /// Shard to migrate, as shown by `shard ls`
    #[arg(long, value_name = "SHARD", required = true)]
    shard: Option<ShardId>,

    /// Target node, as shown by `node ls` [default: propose the emptiest node that can take the replica, and ask]
    #[arg(long, value_name = "NODE")]
    to: Option<NodeArg>,

    /// Node whose replica is moved [default: the fullest node that has a replica]
    #[arg(long, value_name = "NODE")]
    from: Option<NodeArg>,

    /// Migrate even if this needlessly puts two replicas in the same zone
    #[arg(long, requires = "to")]
    force: bool,

    /// Throttle the migration while p99 latency on its nodes exceeds this, such as 10ms [default: the setting
    /// `migration_keep_p99_ms`]
    #[arg(long, value_name = "TIME", value_parser = format::parse_duration)]
    keep_p99: Option<Duration>,

    /// Start the migration and return without watching it
    #[arg(long)]
    detach: bool,

    /// Watch until the undo window has closed and the old replica is removed
    #[arg(long, conflicts_with = "detach")]
    wait: bool,
}

#[derive(Debug, Subcommand)]
enum MigrateCommand {
    /// List migrations, oldest first
    ///
    /// Lists running migrations and those that ended within the last day.
    Ls(WatchArgs),
    /// Show the details of a migration
    Show {
        /// Migration ID, as shown by `migrate ls`
        id: MigrationId,
        /// Watch until the migration has cut over or rolled back
        #[arg(short, long)]
        watch: bool,
    },
    /// Show which replicas would move, without moving any
    #[command(group = clap::ArgGroup::new("what").required(true))]
    #[command(add = crate::input::effect::ReadOnly)]
    Plan {
        /// Plan draining this node
        #[arg(long, value_name = "NODE", group = "what")]
        drain: Option<NodeArg>,
        /// Plan the remaining moves to this newly joined node
        #[arg(long, value_name = "NODE", group = "what")]
        join: Option<NodeArg>,
        /// Plan rebalancing all nodes
        #[arg(long, group = "what")]
        rebalance: bool,
        /// Plan moving a replica of this shard
        #[arg(long, value_name = "SHARD", group = "what")]
        shard: Option<ShardId>,
        /// With --shard: the target node [default: the emptiest node that can take the replica]
        #[arg(long, value_name = "NODE", requires = "shard")]
        to: Option<NodeArg>,
        /// With --shard: the node whose replica is moved [default: the fullest node that has a replica]
        #[arg(long, value_name = "NODE", requires = "shard")]
        from: Option<NodeArg>,
    },
    /// Execute a saved plan
    ///
    /// The plan is executed exactly as it was printed, and only if the replicas and nodes have not changed
    /// since. Its moves start in order, as many at a time as the settings allow, and are ordinary migrations.
    /// Once started, the work continues even if this command exits or the whole cluster restarts.
    Apply(apply::Apply),
    /// List running and finished plans, oldest first
    #[command(add = crate::input::effect::ReadOnly)]
    Plans,
    /// Stop a plan; migrations that have started will finish
    Stop {
        /// Plan ID, as shown by `migrate plans`
        id: PlanId,
    },
    /// Pause a migration
    Pause {
        /// Migration ID, as shown by `migrate ls`
        id: MigrationId,
    },
    /// Resume a paused migration
    Resume {
        /// Migration ID, as shown by `migrate ls`
        id: MigrationId,
    },
    /// Cancel a migration before its cutover and roll it back
    Cancel {
        /// Migration ID, as shown by `migrate ls`
        id: MigrationId,
    },
    /// Limit the migration rate on all nodes, effective immediately
    Limit {
        /// Maximum bytes per second that each node sends, such as 50MiB or 50MiB/s; or `none`
        rate: String,
    },
    /// Revert a migration after its cutover, without copying data
    ///
    /// Returns when the original node serves the shard again.
    Undo {
        /// Migration ID, as shown by `migrate ls`
        id: MigrationId,
    },
}

impl Migrate {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        let client = session::connect(global).await?;
        match self.order {
            None => self.start(&client, global).await,
            Some(MigrateCommand::Ls(watch)) => {
                let once = async |ui: &Ui| {
                    let all = migrations::list(&client).await?;
                    ui.list(&all, &view::HEADER, view::row, |migration| migration.id.to_string())?;
                    Ok(Exit::Done)
                };
                watch.show(&ui, once).await
            }
            Some(MigrateCommand::Plan { drain, join, rebalance: _, shard, to, from }) => {
                let event = match (drain, join, shard) {
                    (Some(node), ..) => Event::Drain(node.id(&client).await?),
                    (_, Some(node), _) => Event::Join(node.id(&client).await?),
                    (.., Some(shard)) => {
                        let from = NodeArg::optional(from, &client).await?;
                        // A proposed target needs no force, with which the plan could choose another source.
                        let force = to.is_some();
                        let to = target_or_proposal(&ui, &client, shard, from, to).await?;
                        Event::Move(Move { shard, from, to, force })
                    }
                    _ => Event::Rebalance,
                };
                plan::show(&ui.warned(plans::compute(&client, event).await?), &ui)?;
                Ok(Exit::Done)
            }
            Some(MigrateCommand::Apply(apply)) => apply::run(&ui, &client, &apply.file, apply.detach).await,
            Some(MigrateCommand::Plans) => apply::list(&ui, &client).await,
            Some(MigrateCommand::Stop { id }) => apply::stop(&ui, &client, id).await,
            Some(MigrateCommand::Show { id, watch: false }) => {
                let view = migrations::with_digests(&client, migrations::find(&client, id).await?).await;
                ui.show(&view, || view::page(&view), || view.state.to_string())?;
                Ok(Exit::Done)
            }
            Some(MigrateCommand::Show { id, watch: true }) => {
                watch::until_finished(
                    &ui,
                    &client,
                    migrations::find(&client, id).await?,
                    watch::WatchUntil::Served,
                )
                .await
            }
            Some(MigrateCommand::Pause { id }) => {
                ui.report(migrations::control(&client, id, Control::Pause).await?);
                ui.note(&format!("to resume: nomad migrate resume {id}"));
                Ok(Exit::Done)
            }
            Some(MigrateCommand::Resume { id }) => {
                ui.report(migrations::control(&client, id, Control::Resume).await?);
                ui.note(&format!("to watch: nomad migrate show {id} --watch"));
                Ok(Exit::Done)
            }
            Some(MigrateCommand::Cancel { id }) => watch::roll_back(&ui, &client, id, Control::Cancel).await,
            Some(MigrateCommand::Undo { id }) => watch::roll_back(&ui, &client, id, Control::Undo).await,
            Some(MigrateCommand::Limit { rate }) => {
                let value = if rate == "none" { "0" } else { rate.trim_end_matches("/s") };
                let change = config::Change::named(LIMIT_SETTING, Some(value.to_owned()))?;
                let bytes_per_s = change.value;
                ui.warned(config::change(&client, change).await?);
                ui.note(&match bytes_per_s {
                    0 => "the migration rate is unlimited".to_owned(),
                    _ => format!("each node sends at most {value}/s of migration data"),
                });
                Ok(Exit::Done)
            }
        }
    }

    async fn start(self, client: &Client, global: &Global) -> CommandResult {
        let shard = self.shard.ok_or_else(|| Failure::usage("--shard is required"))?;
        let ui = global.ui();
        let from = NodeArg::optional(self.from, client).await?;
        let to = target_or_proposal(&ui, client, shard, from, self.to.clone()).await?;
        if self.to.is_none() && !ui.confirm(&format!("Move {shard} to {to}?"))? {
            return Ok(Exit::No);
        }
        let one = Move { shard, from, to, force: self.force };
        let view = ui.warned(
            migrations::start(client, one, self.keep_p99.map_or(0, |keep| keep.as_micros() as u64)).await?,
        );
        if from.is_none() {
            let from = NodeId(view.source);
            ui.note(&format!(
                "moving the replica on {from}, the fullest node that has one (use --from to choose)"
            ));
        }
        let id = MigrationId(view.id);
        if self.detach {
            ui.show(
                &view,
                || format!("{id} started; to watch: nomad migrate show {id} --watch"),
                || id.to_string(),
            )?;
            return Ok(Exit::Done);
        }
        let until = if self.wait { watch::WatchUntil::Over } else { watch::WatchUntil::Served };
        watch::until_finished(&ui, client, view, until).await
    }
}

/// Returns `to`, or else the target that the cluster proposes, whose reason it prints.
async fn target_or_proposal(
    ui: &Ui,
    client: &Client,
    shard: ShardId,
    from: Option<NodeId>,
    to: Option<NodeArg>,
) -> Result<NodeId, Failure> {
    if let Some(to) = to {
        return to.id(client).await;
    }
    let proposal = migrations::propose_target(client, shard, from).await?;
    ui.note(&format!("{} (use --to to choose)", proposal.summary));
    Ok(proposal.result)
}
