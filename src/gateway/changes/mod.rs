//! Change streams that share watches (fan-out), so that thousands of streams need only a few long polls.
//!
//! A *feed* is one watch with the node's privileges. It appends each change set to the queues of the streams whose
//! ranges it touches. The first [`EXACT_FEEDS_MAX`] ranges get a feed of exactly their keys. Further ranges share the
//! feed of the shards that hold them, so a shard without a quorum delays only the streams that read it.
//!
//! A feed never waits for a stream. When a queue overflows, the feed empties it and goes on. The stream then has a gap,
//! as does a stream that starts in the past. It fills the gap from the MVCC history with a short-lived watch of its own.
//!
//! ## Invariants and what guards each
//!
//! - A stream delivers every change once and in order, however slowly it is read: guarded by
//!   `queue::tests::an_overflow_is_reported_as_a_gap`,
//!   `changes::slow_and_resumed_streams_deliver_every_change_once`.
//! - A stream ends when its caller loses the permission: guarded by `changes::a_revocation_ends_open_streams`.

mod queue;
mod feed;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use nodenomad_client::{Cause, ChangeSet, Client, ClusterMap, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::KnownKeys;
use nodenomad_net::wire::FailureCode;
use nodenomad_node::counters::client_activity::InProgress;
use nodenomad_node::serve::ReadPurpose;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use super::caller::Caller;
use feed::{Feed, shard_count};
pub use queue::QUEUE_MAX_BYTES;
use queue::{Popped, Queue, QueueBudget, QueuedSet};

/// The number of feeds up to which a new range gets a feed of exactly its keys.
pub const EXACT_FEEDS_MAX: usize = 64;
/// The number of feeds from which a new range shares the feed of its whole database.
pub const FEEDS_MAX: usize = 256;
/// The number of long polls of feeds that span several shards, from which a new range of that kind shares the feed of
/// its whole database. A feed polls each of its shards, and polls beyond the client's limit are repeated constantly.
pub const WIDE_FEED_POLLS_MAX: usize = 128;
/// The number of streams that read from the history at the same time. Others wait.
pub const CATCH_UPS_MAX: usize = 32;
/// How often a stream reports its progress.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// How often a stream without changes reports its progress while that advances. A busy shard keeps only 30 s of
/// history, and a client needs most of that time to reconnect.
const ADVANCING_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The feeds of one node.
pub(super) struct ChangeHub {
    node: NodeId,
    exec: Exec,
    feeds: Mutex<HashMap<KeyRange, Weak<Feed>>>,
    budget: QueueBudget,
    catch_ups: Semaphore,
}

/// An item of a [`ChangeStream`].
#[derive(Debug)]
pub enum StreamEvent {
    /// The changes of one write or transaction.
    Changes(ChangeSet),
    /// All changes up to this timestamp have been delivered.
    Progress(Timestamp),
}

/// The changes to one key range, for one caller.
pub struct ChangeStream {
    hub: Arc<ChangeHub>,
    /// `None` if the stream ends with its first gap.
    feed: Option<Arc<Feed>>,
    queue: Arc<Queue>,
    /// Change sets from the history, which precede those in the queue.
    backlog: VecDeque<QueuedSet>,
    /// All changes up to this timestamp have been delivered or are in the backlog.
    position: Timestamp,
    delivered: Timestamp,
    caller: Caller,
    access_changes: watch::Receiver<Arc<KnownKeys>>,
    next_progress_at: Instant,
    _counted: InProgress,
}

impl ChangeHub {
    /// `queue_bytes` bounds the queues of all streams together.
    pub fn new(node: NodeId, exec: Exec, queue_bytes: usize) -> Arc<ChangeHub> {
        let (budget, catch_ups) = (QueueBudget::new(queue_bytes), Semaphore::new(CATCH_UPS_MAX));
        Arc::new(ChangeHub { node, exec, feeds: Mutex::default(), budget, catch_ups })
    }

    /// Opens a stream. It follows new changes if `feed_client`, a client with the node's privileges, is given.
    pub async fn subscribe(
        self: &Arc<ChangeHub>,
        feed_client: Option<&Client>,
        caller: &Caller,
        access_changes: watch::Receiver<Arc<KnownKeys>>,
        range: KeyRange,
        after: Option<Timestamp>,
    ) -> Result<ChangeStream, Error> {
        let range = range.within_keyspace();
        // The caller's own request validates the range and the permission. The watch is never polled.
        let now = caller.client(ReadPurpose::ForCaller).watch(range.clone(), None).await?.progress();
        let feed = feed_client.map(|client| self.feed_for(client, &range, now));
        let queue = match &feed {
            Some(feed) => feed.add(range),
            None => Arc::new(Queue::new(range, now)),
        };
        let start = after.unwrap_or(now);
        let mut stream = ChangeStream {
            hub: Arc::clone(self),
            feed,
            queue,
            backlog: VecDeque::new(),
            position: start,
            delivered: start,
            caller: caller.clone(),
            access_changes,
            next_progress_at: Instant::now(),
            _counted: caller.begin_stream(),
        };
        // A start before the retained history fails now, while the protocol can still refuse the request.
        if start < now {
            stream.read_history(now).await?;
        }
        Ok(stream)
    }

    /// Returns a running feed that covers `range`. A new feed starts at `now`.
    fn feed_for(&self, client: &Client, range: &KeyRange, now: Timestamp) -> Arc<Feed> {
        let mut feeds = self.feeds.lock();
        let running = |feed: &Weak<Feed>| feed.upgrade().filter(|feed| feed.failure().is_none());
        if let Some(feed) = feeds.get(range).and_then(running) {
            return feed;
        }
        feeds.retain(|_, feed| running(feed).is_some());
        let database = range.start.database().unwrap_or_default();
        let shards = covering_shards(&client.map(), range, database);
        let wide_polls: usize =
            feeds.values().filter_map(Weak::upgrade).map(|feed| feed.shards).filter(|count| *count > 1).sum();
        let is_too_wide = wide_polls >= WIDE_FEED_POLLS_MAX && shard_count(&client.map(), range) > 1;
        let covered = match feeds.len() {
            _ if is_too_wide && feeds.contains_key(&shards) => shards,
            _ if is_too_wide => database.range(),
            ..EXACT_FEEDS_MAX => range.clone(),
            count if count < FEEDS_MAX || feeds.contains_key(&shards) => shards,
            _ => database.range(),
        };
        feeds.get(&covered).and_then(running).unwrap_or_else(|| {
            let feed = Feed::start(self.exec, client.clone(), covered.clone(), now, self.budget.clone());
            feeds.insert(covered, Arc::downgrade(&feed));
            feed
        })
    }
}

/// The part of `database` that belongs to the shards that hold `range`.
fn covering_shards(map: &ClusterMap, range: &KeyRange, database: Database) -> KeyRange {
    let start = map.route(&range.start).map_or(&range.start, |route| &route.range.start);
    let end = map.route_below(range.end.as_ref()).map_or(&range.end, |route| &route.range.end);
    KeyRange::new(start.clone(), end.clone()).intersection(&database.range())
}

impl ChangeStream {
    /// The timestamp up to which all changes have been delivered.
    pub fn progress(&self) -> Timestamp {
        self.delivered
    }

    /// Whether [`ChangeStream::next`] would return without waiting.
    pub fn has_ready_set(&self) -> bool {
        !self.backlog.is_empty() || self.queue.has_set_after(self.position)
    }

    /// Returns the next event, or `None` at the end of a stream that does not follow. The first event is a progress
    /// report.
    ///
    /// # Errors
    /// The stream cannot continue after an error. After a retryable error, a new stream can resume at
    /// [`ChangeStream::progress`].
    pub async fn next(&mut self) -> Result<Option<StreamEvent>, Error> {
        loop {
            self.check_permission()?;
            if Instant::now() >= self.next_progress_at {
                self.next_progress_at = Instant::now() + PROGRESS_INTERVAL;
                return Ok(Some(StreamEvent::Progress(self.delivered)));
            }
            // The queue holds everything up to a position that the feed published before the queue is checked.
            let feed_position = self.feed.as_ref().map(|feed| feed.position());
            let next = self.backlog.pop_front().map_or_else(|| self.queue.pop(self.position), Popped::Set);
            match (next, feed_position) {
                (Popped::Set(QueuedSet { set, .. }), _) => {
                    (self.position, self.delivered) = (self.position.max(set.stamp), set.stamp);
                    return Ok(Some(StreamEvent::Changes(set)));
                }
                // Boxed, so that idle streams don't each carry this large future.
                (Popped::GapUntil(end), _) => Box::pin(self.read_history(end)).await?,
                (Popped::Empty, None) => {
                    self.delivered = self.position;
                    return Ok(None);
                }
                (Popped::Empty, Some(feed_position)) => {
                    self.position = self.position.max(feed_position);
                    self.delivered = self.position;
                    self.wait().await?;
                }
            }
        }
    }

    /// Waits for a change set, a change of permissions, or the time of the next progress report.
    async fn wait(&mut self) -> Result<(), Error> {
        if let Some(error) = self.feed.as_ref().and_then(|feed| feed.failure()) {
            return Err(error);
        }
        let woken = async {
            tokio::select! {
                biased;
                refusal = self.caller.requests().until_range_blocked(self.queue.range()) => Some(refusal),
                () = self.queue.changed() => None,
                Ok(()) = self.access_changes.changed() => None,
            }
        };
        let until = self.next_progress_at.min(Instant::now() + ADVANCING_PROGRESS_INTERVAL);
        let result = timeout_at(until, woken).await;
        let is_quiet = result.is_err();
        if let Ok(Some(refusal)) = result {
            return Err(self.caller.error_of(refusal));
        }
        if let Some(position) = self.feed.as_ref().map(|feed| feed.position())
            && self.queue.is_empty_after(self.position)
        {
            if is_quiet && position > self.position {
                self.next_progress_at = until;
            }
            self.position = self.position.max(position);
            self.delivered = self.position;
        }
        Ok(())
    }

    fn check_permission(&self) -> Result<(), Error> {
        if self.caller.is_allowed_on_range(Verb::Read, self.queue.range()) {
            return Ok(());
        }
        self.caller.deny("read keys");
        let message = "the credential or its permission to read these keys has been revoked".to_owned();
        Err(Error::Forbidden(Cause::Failure {
            node: self.hub.node,
            code: FailureCode::FailureForbidden,
            message,
        }))
    }

    /// Fills the backlog with changes up to `end`, as far as they fit. At least one change set always does.
    async fn read_history(&mut self, end: Timestamp) -> Result<(), Error> {
        let _permit = self.hub.catch_ups.acquire().await.expect("the semaphore is never closed");
        let client = self.caller.client(ReadPurpose::ForCaller);
        let mut watch = client.watch_until(self.queue.range().clone(), self.position, end);
        let mut bytes = 0;
        while let Some(set) = watch.next().await.transpose()? {
            self.position = set.stamp;
            let queued = self.hub.budget.charge(queue::copy(set.stamp, &set.changes));
            bytes += queued.bytes;
            let is_full = !queued.is_within_budget() || bytes >= QUEUE_MAX_BYTES;
            self.backlog.push_back(queued);
            if is_full {
                return Ok(());
            }
        }
        self.position = self.position.max(end);
        Ok(())
    }
}
