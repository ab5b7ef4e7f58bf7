//! The rollback steps: one migration is cancelled halfway, and another is undone after its cutover.
//!
//! Afterwards the shard is on its original node. If a migration reaches its cutover before the tour can
//! cancel it, the tour says so.

use std::time::Duration;

use nodenomad_admin::migrations::{self, Control, Move};
use nodenomad_client::Client;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::reports::state::MigrationState;
use tokio::time::Instant;

use crate::demo::cluster::{self, shards};
use crate::demo::rebalance::MIGRATION_RATE;
use crate::migrate::{MigrationBars, MigrationView};
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::ui::Ui;

/// How long the migrations of these steps can be undone.
const UNDO_WINDOW: &str = "1m";
/// Maximum time for a migration to finish, or to wait for the previous one to finish.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between status checks. It is short because a rollback is fast.
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The result of rolling back a migration.
pub struct Rollback {
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
    /// The migration's progress when the rollback was requested.
    pub bytes_done: u64,
    pub bytes_total: u64,
    /// The time from the request until the rollback completed.
    pub took: Duration,
    pub longest_pause: Duration,
}

/// Starts a migration and cancels it when half of the shard is copied.
pub async fn cancel(ui: &Ui, client: &Client) -> Result<Rollback, Failure> {
    cluster::set_config(client, "migration_bytes_per_s", MIGRATION_RATE).await?;
    // Otherwise the balancer would move other shards to compensate.
    cluster::set_config(client, "rebalance", "0").await?;
    cluster::set_config(client, "undo_window_ms", UNDO_WINDOW).await?;
    let id = start_migration(client).await?;
    // Progress may not be reported in time, so later stages also count. A migration can be cancelled until
    // its cutover.
    let is_half_copied = |view: &MigrationView| match view.stage {
        Stage::Prepare => false,
        Stage::Transfer => view.bytes_done * 2 >= view.bytes_total,
        _ => true,
    };
    wait_until(ui, client, id, is_half_copied).await?;
    match roll_back(client, id, Control::Cancel).await {
        Err(failure) if failure.exit == Exit::Forbidden => {
            ui.note("  the cutover happened before the cancellation; undoing the migration instead");
            roll_back(client, id, Control::Undo).await
        }
        result => result,
    }
}

/// Migrates a shard, and undoes the migration once the target node serves the shard.
pub async fn undo(ui: &Ui, client: &Client) -> Result<Rollback, Failure> {
    cluster::set_config(client, "migration_bytes_per_s", "0").await?;
    cluster::set_config(client, "undo_window_ms", UNDO_WINDOW).await?;
    let id = start_migration(client).await?;
    let view = wait_until(ui, client, id, |_| false).await?;
    let (shard, to) = (ShardId(view.shard), NodeId(view.target));
    ui.note(&format!("  {shard} is now served by {to}; reverting with: nomad migrate undo {id}"));
    roll_back(client, id, Control::Undo).await
}

/// Starts migrating the leader replica of a shard to a node that has no replica of it.
async fn start_migration(client: &Client) -> Result<MigrationId, Failure> {
    let deadline = Instant::now() + MIGRATION_TIMEOUT;
    loop {
        match migrations::start(client, choose_migration(client).await?, 0).await.map_err(Failure::from) {
            Ok(started) => return Ok(MigrationId(started.result.id)),
            // The previous migration is about to finish.
            Err(failure) if failure.exit == Exit::Unreachable && Instant::now() < deadline => {}
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn choose_migration(client: &Client) -> Result<Move, Failure> {
    let members = client.newest_map().await.ok().map(|map| map.members().map(|(node, _)| node.0).collect());
    let members: Vec<u64> = members.unwrap_or_default();
    for shard in shards(client).await?.iter().filter(|shard| shard.id != 0) {
        let is_free = |node: &&u64| shard.replicas.iter().all(|replica| replica.node != **node);
        if let (Some(from), Some(to)) = (shard.leader, members.iter().find(is_free)) {
            return Ok(Move {
                shard: ShardId(shard.id),
                from: Some(NodeId(from)),
                to: NodeId(*to),
                force: true,
            });
        }
    }
    Err(Failure::new(Exit::Unreachable, "no shard can be migrated: every node has a replica of every shard"))
}

/// Waits until `condition` holds, the migration has settled, or the timeout expires.
async fn wait_until(
    ui: &Ui,
    client: &Client,
    id: MigrationId,
    condition: impl Fn(&MigrationView) -> bool,
) -> Result<MigrationView, Failure> {
    let (deadline, mut bars) = (Instant::now() + MIGRATION_TIMEOUT, MigrationBars::start(ui));
    loop {
        let view = migrations::find(client, id).await?;
        if condition(&view) || view.is_settled() || Instant::now() >= deadline {
            bars.iter().for_each(MigrationBars::clear);
            return Ok(view);
        }
        if let Some(bars) = &mut bars {
            bars.draw(0, 1, std::slice::from_ref(&view));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Requests a cancel or an undo, and waits until the rollback completes.
async fn roll_back(client: &Client, id: MigrationId, action: Control) -> Result<Rollback, Failure> {
    let requested_at = Instant::now();
    let at_request = migrations::control(client, id, action).await?.result;
    loop {
        let view = migrations::find(client, id).await?;
        if matches!(view.state, MigrationState::RolledBack | MigrationState::Undone) {
            let pause = Duration::from_micros(view.write_pause_us.unwrap_or(0));
            return Ok(Rollback {
                shard: ShardId(view.shard),
                from: NodeId(view.source),
                to: NodeId(view.target),
                bytes_done: at_request.bytes_done,
                bytes_total: at_request.bytes_total,
                took: requested_at.elapsed(),
                longest_pause: pause,
            });
        }
        if requested_at.elapsed() > MIGRATION_TIMEOUT {
            let shown = ShardId(view.shard);
            return Err(Failure::new(
                Exit::Unknown,
                format!("the migration of {shown} was not rolled back in time"),
            )
            .because(view.reason.unwrap_or_else(|| view.state.to_string())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
