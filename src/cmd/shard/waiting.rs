//! Tells the user why a split or merge takes long.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::state::ReplicaState;
use tokio::time::Instant;

use crate::cluster::session;
use crate::output::ui::Ui;

/// Nodes report their state once per second.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this long, the command suggests `nomad why`.
const SLOW_NOTICE_AFTER: Duration = Duration::from_secs(15);

/// The wait for a split or merge. It prints each of its messages at most once.
pub struct Waiting {
    /// `split` or `merge`.
    job: &'static str,
    /// The first is the shard that runs the job.
    shards: Vec<ShardId>,
    /// `None` after the warning about an unresponsive replica.
    next_check: Option<Instant>,
    /// `None` after the note about the delay.
    slow_at: Option<Instant>,
}

impl Waiting {
    pub fn new(job: &'static str, shards: &[ShardId], begin: Instant) -> Waiting {
        Waiting {
            job,
            shards: shards.to_vec(),
            next_check: Some(begin),
            slow_at: Some(begin + SLOW_NOTICE_AFTER),
        }
    }

    /// Prints the messages that are due, and sleeps until the next poll.
    pub async fn pause(&mut self, ui: &Ui, client: &Client) {
        self.warn_of_silent_replica(ui, client).await;
        if self.slow_at.take_if(|at| Instant::now() > *at).is_some() {
            ui.note(&format!(
                "still waiting; nomad why shard {} shows the reason. Ctrl-C stops waiting, and the {} continues",
self.shards[0], self.job
));
        }
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }

    /// A failed check is ignored, because the operation continues regardless.
    async fn warn_of_silent_replica(&mut self, ui: &Ui, client: &Client) {
        if self.next_check.is_none_or(|at| Instant::now() < at) {
            return;
        }
        let views = session::shards(client).await.unwrap_or_default();
        let missing = views.iter().filter(|view| self.shards.contains(&ShardId(view.id))).find_map(|view| {
            let replica = view.replicas.iter().find(|replica| replica.state == ReplicaState::Silent)?;
            Some((ShardId(view.id), NodeId(replica.node)))
        });
        self.next_check = missing.is_none().then(|| Instant::now() + CHECK_INTERVAL);
        if let Some((shard, node)) = missing {
            ui.warn(&format!(
                "{node} does not respond, and a split or merge needs every replica of {shard}; \
                 it waits up to a minute for {node}"
            ));
        }
    }
}
