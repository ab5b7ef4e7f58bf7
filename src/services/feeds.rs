//! Moves the history holds of named feeds, and breaks the feeds that exceed a limit
//! ([`nodenomad_model::jobs::named_feed`]).

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::named_feed::{FeedHealth, HISTORY_DISCARDED, KEEP_MIN_MS};
use nodenomad_model::wire::FeedRecord;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};

use crate::context::{Context, request_failed};

/// A feed without pending changes stays within two steps of the present, which is within the history of any shard.
const STEP_INTERVAL: Duration = Duration::from_secs(10);

pub struct Feeds(pub Context);

pub struct FeedTask {
    name: String,
    /// The position directly before a pending change, if one was found.
    waits_at: Option<Timestamp>,
}

impl Worker for Feeds {
    const NAME: &'static str = "feed";
    /// A step reports its lag only while the feed is at risk.
    const LAG_MAX: Duration = Duration::from_millis(KEEP_MIN_MS / 2);
    type State = FeedTask;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<FeedTask>>, WorkerError> {
        let task = |feed: &FeedRecord| {
            Task::on_meta_leader(&feed.name, feed.id, FeedTask { name: feed.name.clone(), waits_at: None })
        };
        Ok(cluster.feeds.values().map(task).collect())
    }

    async fn step(&self, task: &mut FeedTask) -> Result<Step, WorkerError> {
        let (node, controller) = (&self.0.node, &self.0.node.requests.controller);
        let stored = node.view.current().feeds.get(&task.name).cloned();
        let Some(old) = stored else { return Ok(Step::pause(STEP_INTERVAL)) };
        let (mut new, mut lag) = (old.clone(), Duration::ZERO);
        if old.broken.is_empty() {
            let (health, position) = match self.assess(task, &old).await {
                Err(Error::TooOld(_)) => (FeedHealth::Exceeded(HISTORY_DISCARDED), Timestamp(old.position)),
                assessed => assessed.map_err(request_failed)?,
            };
            new.position = position.0;
            match health {
                FeedHealth::Fine => {}
                FeedHealth::AtRisk => lag = Duration::from_millis(self.age_ms(position)),
                FeedHealth::Exceeded(cause) => cause.clone_into(&mut new.broken),
            }
        }
        if new != old {
            let updated = controller.update_feed(&old, &new).await;
            updated.map_err(|error| WorkerError::new("cannot update its record", error))?;
        }
        match new.broken.is_empty() {
            true => Ok(Step { pause: STEP_INTERVAL, lag }),
            false => Err(WorkerError { is_stopped: true, ..WorkerError::new(new.broken, "") }),
        }
    }
}

impl Feeds {
    /// Returns the feed's health and its new position.
    async fn assess(&self, task: &mut FeedTask, feed: &FeedRecord) -> Result<(FeedHealth, Timestamp), Error> {
        // A class change can overtake the creation of the feed.
        if feed.has_memory_keys(&self.0.node.view.classes()) {
            return Ok((
                FeedHealth::Exceeded("some of its keys are in the memory tier"),
                Timestamp(feed.position),
            ));
        }
        let client = self.0.client().await.in_background();
        let usage = self.0.node.requests.controller.feed_usage(feed);
        let mut position = client.feed_cursor(feed).await?.position();
        // The search is left out while a consumer is at work, because it would scan the consumer's backlog again.
        let is_overdue = self.age_ms(position) > feed.keep_ms / 2;
        if task.waits_at != Some(position) && (position.0 == feed.position || is_overdue) {
            let is_waiting;
            (position, is_waiting) = skip_quiet_time(&client, feed, position).await?;
            task.waits_at = is_waiting.then_some(position);
        }
        if usage.watermark > position {
            return Ok((FeedHealth::Exceeded(HISTORY_DISCARDED), position));
        }
        // The reports describe the history after the old position.
        let is_moving = position.0 != feed.position && self.age_ms(position) < KEEP_MIN_MS;
        let nodes = if is_moving { &[][..] } else { &usage.nodes[..] };
        Ok((FeedHealth::of(self.age_ms(position), feed.keep_ms, nodes), position))
    }

    fn age_ms(&self, position: Timestamp) -> u64 {
        self.0.node.clock.peek().ms().saturating_sub(position.ms())
    }
}

/// Returns the timestamp before the first change after `position`, or the present, and whether there is such a change.
async fn skip_quiet_time(
    client: &Client,
    feed: &FeedRecord,
    position: Timestamp,
) -> Result<(Timestamp, bool), Error> {
    let keys = feed.range()?;
    let now = client.fresh_snapshot_of(std::slice::from_ref(&keys)).await?.at().max(position);
    let first = client.watch_until(keys, position, now).try_next().await?;
    Ok(first.map_or((now, false), |set| (set.stamp.previous(), true)))
}
