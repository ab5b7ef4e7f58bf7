//! Displays the progress of a drain: an overall bar, and one line for each active migration.
//!
//! Ctrl-C stops only the display, and prints a note that the drain continues. On a pipe, prints a line
//! whenever the number of remaining replicas changes.

use std::time::Duration;

use nodenomad_admin::{migrations, nodes};
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::wire::NodeRecord;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::MapReply;

use crate::cluster::session;
use crate::input::signals::Signals;
use crate::migrate::{MigrationBars, MigrationView};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;

/// How often progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Shows progress until the node holds no user shard and its outbox is empty. Fails with [`Exit::No`] if the drain
/// is canceled in the meantime.
pub async fn watch(ui: &Ui, client: &Client, node: NodeId) -> CommandResult {
    let mut interrupt = Signals::interrupt()?;
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let initial = user_replica_count(&session::map(client).await.map_err(Failure::after_changes)?, node);
    let (mut progress, mut waits_for_outbox) = (DrainProgress::start(ui, initial), false);
    loop {
        tokio::select! {
            biased;
            _ = interrupt.next() => {
                progress.clear();
                ui.warn(&format!("{node} is still draining; to follow it: nomad node drain {node} --wait; to cancel it: \
                     nomad node undrain {node}"));
                return Ok(Exit::Interrupted);
            }
            _ = ticker.tick() => {}
        }
        let with_hint = |failure: Failure| failure.after_changes().hint(format!("nomad node show {node}"));
        let map = session::map(client).await.map_err(with_hint)?;
        let remaining = user_replica_count(&map, node);
        let moving = migrations::list(client).await.map_err(|error| with_hint(error.into()))?;
        let moving = moving.into_iter().filter(|one| one.source == node.0 && !one.is_over());
        progress.update(remaining, &moving.collect::<Vec<_>>());
        let is_target = |known: &&NodeRecord| known.node == node.0;
        let is_draining =
            map.nodes.iter().find(is_target).is_some_and(|known| known.state == NodeState::Draining.name());
        match remaining {
            0 if nodes::undelivered_writes(client, node)
                .await
                .map_err(|error| with_hint(error.into()))?
                == 0 =>
            {
                progress.clear();
                return Ok(Exit::Done);
            }
            _ if !is_draining => {
                progress.clear();
                return Err(Failure::new(Exit::No, format!("{node} is no longer draining"))
                    .because("the drain was canceled")
                    .hint(format!("nomad node drain {node} --wait")));
            }
            0 if !std::mem::replace(&mut waits_for_outbox, true) => {
                progress.clear();
                ui.note(&format!("waiting for {node} to deliver its outbox; see nomad outbox ls"));
            }
            _ => {}
        }
    }
}

/// Counts the replicas of user shards on a node.
pub fn user_replica_count(map: &MapReply, node: NodeId) -> u64 {
    let users = map.shards.iter().filter(|shard| shard.shard != ShardId::META.0);
    let replicas = users.flat_map(|shard| &shard.replicas).filter(|replica| replica.node == node.0);
    replicas.count() as u64
}

struct DrainProgress {
    ui: Ui,
    bars: Option<MigrationBars>,
    initial: u64,
    last_reported: u64,
}

impl DrainProgress {
    fn start(ui: &Ui, initial: u64) -> DrainProgress {
        DrainProgress { ui: ui.clone(), bars: MigrationBars::start(ui), initial, last_reported: initial }
    }

    fn update(&mut self, remaining: u64, moving: &[MigrationView]) {
        let all = self.initial.max(remaining);
        match &mut self.bars {
            Some(bars) => bars.draw(all - remaining, all, moving),
            None if remaining != self.last_reported => {
                self.ui.note(&format!("{remaining} of {} remaining", counted(all, "replica", "replicas")))
            }
            None => {}
        }
        self.last_reported = remaining;
    }

    fn clear(&self) {
        self.bars.iter().for_each(MigrationBars::clear);
    }
}
