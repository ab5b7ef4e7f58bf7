//! The rebalancing steps: a fourth node joins and receives shards, and is later drained and removed.
//!
//! Each step returns once no migration is in progress. The cluster, not the tour, decides which shards move.

use std::time::Duration;

use nodenomad_admin::{migrations, nodes, plans};
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::state::MigrationState;
use tokio::time::Instant;

use crate::demo::cluster::{self, DemoCluster};
use crate::migrate::{MigrationBars, MigrationView};
use crate::node::drain;
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::ui::Ui;

/// The migration rate limit per node, low enough for the progress to be visible.
pub const MIGRATION_RATE: &str = "5MiB";
/// How long these migrations can be undone. It is short because the next step needs the placement to be
/// final.
const UNDO_WINDOW: &str = "1s";
/// Maximum time for rebalancing. The shards were busy a moment ago, so the cluster may first observe their load.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(150);
/// Interval between status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of the join step.
pub struct JoinResult {
    pub node: NodeId,
    pub moves: usize,
    pub bytes: u64,
    /// The longest time that a write waited for a cutover.
    pub longest_pause: Duration,
}

/// Adds a node. Returns once the node has its share of the replicas and the old replicas are removed.
pub async fn join(ui: &Ui, cluster: &mut DemoCluster, client: &Client) -> Result<JoinResult, Failure> {
    cluster::set_config(client, "migration_bytes_per_s", MIGRATION_RATE).await?;
    cluster::set_config(client, "undo_window_ms", UNDO_WINDOW).await?;
    let node = NodeId(cluster.add_node().await?);
    ui.note(&format!("  {node} joined; shards migrate to it automatically"));
    let mut bars = MigrationBars::start(ui);
    let moved = wait_for_share(client, node, &mut bars).await;
    bars.iter().for_each(MigrationBars::clear);
    let moved = moved?;
    for migration in &moved {
        let (shard, from) = (ShardId(migration.shard), NodeId(migration.source));
        ui.note(&format!("  {shard} moved from {from} to {node}"));
    }
    Ok(JoinResult {
        node,
        moves: moved.len(),
        bytes: moved.iter().map(|migration| migration.bytes_total).sum(),
        longest_pause: Duration::from_micros(
            moved.iter().filter_map(|migration| migration.write_pause_us).max().unwrap_or(0),
        ),
    })
}

async fn wait_for_share(
    client: &Client,
    node: NodeId,
    bars: &mut Option<MigrationBars>,
) -> Result<Vec<MigrationView>, Failure> {
    let deadline = Instant::now() + REBALANCE_TIMEOUT;
    loop {
        // Fetch the plan first, so that a migration that starts between the two requests is counted twice and
        // not missed.
        let planned = plans::compute(client, plans::Event::Join(node)).await?.result;
        let moves =
            migrations::list(client).await?.into_iter().filter(|migration| migration.target == node.0);
        let (done, pending): (Vec<_>, Vec<_>) =
            moves.partition(|migration| migration.state == MigrationState::Done);
        if let Some(bars) = bars {
            let moving: Vec<_> =
                pending.iter().filter(|migration| !migration.is_settled()).cloned().collect();
            let total = done.len() + moving.len() + planned.changes.len();
            bars.draw(done.len() as u64, total as u64, &moving);
        }
        let all_finished = done.iter().chain(&pending).all(MigrationView::is_over);
        if all_finished && planned.changes.is_empty() && !done.is_empty() {
            return Ok(done);
        }
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Unreachable,
                format!("{node} did not receive its share of the replicas in time"),
            )
            .because(format!(
                "{} migrations finished, {} are still running or waiting",
                done.len(),
                pending.len()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Drains, removes and stops a node.
pub async fn drain(ui: &Ui, cluster: &mut DemoCluster, client: &Client, node: NodeId) -> Result<(), Failure> {
    nodes::drain(client, node, nodes::Options::default()).await?;
    drain::watch(ui, client, node).await?;
    nodes::remove(client, node, nodes::Options::default()).await?;
    cluster.node(node.0)?.stop().await;
    cluster.retire_removed().await
}
