//! Watches: an ordered change feed for a key range, implemented with long polling.
//!
//! Each change is delivered exactly once, in timestamp order, and the changes of one write or transaction are
//! delivered together. This holds across splits, migrations and member failures; [`nodenomad_model::data::feed`]
//! explains how. Backpressure limits memory to one page or one transaction per shard, because nothing more is
//! requested until that has been consumed.
//!
//! A watch that is polled stays within seconds of the newest write to its shards, whichever key that wrote. A consumer
//! that pauses for longer than the retained history gets [`Error::TooOld`], so changes are never skipped silently.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, FuturesUnordered, Stream, StreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{Change, ChangeKind, ChangeMerger, ChangePage, ChangeSet};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::{self as net, reply, request};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{Cause, Error};
use crate::kv::{Client, unexpected_response};
use crate::request::cluster::{Cluster, body_of};
use crate::request::failover::Attempt;
use crate::request::retry::{ATTEMPT_MS, AttemptError, Retry, RetryKind};
use crate::request::routing::ReplicaChoice;

/// How long a long poll waits on the server for a change.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum interval between requests that ask lagging shards to advance their resolved timestamps. It is
/// multiplied by the number of parts, so a watch over many shards gets larger batches instead of sending more
/// requests.
const RESOLVE_INTERVAL: Duration = Duration::from_micros(250);
/// Range of the random delay after a long poll that returned early with no changes, in milliseconds.
const EMPTY_POLL_DELAY_MS: (u64, u64) = (100, 300);
/// Minimum interval between requests for the leader of a watched shard.
const LEADER_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// An empty page that advances the position by this many milliseconds is progress, and needs no delay.
const PROGRESS_MIN_MS: u64 = 1000;
/// A part is asked to catch up when another part is this many milliseconds ahead. The watch resumes from its slowest
/// part, and a busy shard would soon discard the history since then.
const PART_LAG_MAX_MS: u64 = 5000;

/// A stream of all changes in a key range. Each item holds the changes with one timestamp, which come from
/// one write or one transaction.
///
/// A [retryable](Error::retryable) error does not end the stream. Polling again delivers everything that has
/// happened in the meantime.
pub struct Watch {
    sets: BoxStream<'static, Result<ChangeSet, Error>>,
    progress: Arc<AtomicU64>,
}

/// The state of a watch.
struct WatchState {
    client: Client,
    range: KeyRange,
    merger: ChangeMerger,
    /// The pending requests for each part of the range.
    pending: Vec<PendingRequests>,
    responses: FuturesUnordered<oneshot::Receiver<PartResponse>>,
    /// How many times the range has been partitioned. Responses from an earlier partitioning are discarded.
    generation: u64,
    /// The earliest time at which lagging shards can be asked to advance their resolved timestamps again.
    next_resolve_at: Instant,
    progress: Arc<AtomicU64>,
    /// The timestamp at which the watch ends, if it does. Such a watch never waits for new changes.
    end: Option<Timestamp>,
}

#[derive(Clone, Copy, Default)]
struct PendingRequests {
    long_poll: bool,
    resolves: bool,
}

/// The result of a request for one part.
struct PartResponse {
    generation: u64,
    part: usize,
    resolves: bool,
    result: Result<PollResult, Error>,
}

enum PollResult {
    Page(ChangePage),
    /// The part now spans several shards, so the range must be partitioned again.
    RangeSplit,
}

/// A request for changes from one shard.
struct ChangesQuery {
    range: KeyRange,
    after: Timestamp,
    resolve_upto: Option<Timestamp>,
}

impl Client {
    /// Watches a key range for all changes after the timestamp `after`, which can be the [`Watch::progress`]
    /// of an earlier watch. With `None`, the watch delivers every write that starts after this call returns,
    /// and no write that was acknowledged before the call.
    ///
    /// Keys of the memory tier are skipped ([`Client::memory_prefixes`]). A range that has no other keys is refused.
    ///
    /// # Errors
    /// The same as for reads. The stream can also return [`Error::TooOld`].
    pub async fn watch(&self, range: KeyRange, after: Option<Timestamp>) -> Result<Watch, Error> {
        if range.start.is_system() || range.is_empty() {
            return Err(Error::Invalid(Cause::NotWatched));
        }
        let (range, progress) = (range.within_keyspace(), Arc::<AtomicU64>::default());
        let mut state = WatchState::new(self, range, after.unwrap_or_default(), progress.clone());
        if after.is_none() {
            state.begin_now().await?;
        }
        self.0.check_not_only_memory("watches", &state.range)?;
        Ok(state.into_watch())
    }

    /// Like [`Client::watch`], for one key, which need not exist.
    pub async fn watch_key(&self, key: &[u8], after: Option<Timestamp>) -> Result<Watch, Error> {
        self.watch(KeyRange::of(&self.1.key(key)?), after).await
    }

    /// Like [`Client::watch`], but the stream ends after the changes at `upto`, a timestamp that the cluster has
    /// returned. Its [`Watch::progress`] is meaningless after the end.
    #[doc(hidden)]
    pub fn watch_until(&self, range: KeyRange, after: Timestamp, upto: Timestamp) -> Watch {
        let state = WatchState::new(self, range.within_keyspace(), after, Arc::default());
        WatchState { end: Some(upto), ..state }.into_watch()
    }
}

impl Watch {
    /// The timestamp up to which all changes have been delivered. While the stream is polled, it advances
    /// even if no keys change.
    pub fn progress(&self) -> Timestamp {
        Timestamp(self.progress.load(Ordering::Relaxed))
    }
}

impl Stream for Watch {
    type Item = Result<ChangeSet, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.sets.poll_next_unpin(context)
    }
}

impl WatchState {
    fn new(client: &Client, range: KeyRange, after: Timestamp, progress: Arc<AtomicU64>) -> WatchState {
        let merger = ChangeMerger::new([], after);
        let (client, pending, responses) = (client.clone(), Vec::new(), FuturesUnordered::new());
        let next_resolve_at = Instant::now();
        let mut state = WatchState {
            client,
            range,
            merger,
            pending,
            responses,
            generation: 0,
            next_resolve_at,
            progress,
            end: None,
        };
        state.repartition();
        state
    }

    fn into_watch(self) -> Watch {
        let progress = Arc::clone(&self.progress);
        progress.store(self.merger.delivered().0, Ordering::Relaxed);
        let sets = stream::unfold(Some(self), |state| async move {
            let mut state = state?;
            let set = state.next().await.transpose()?;
            let continues = set.as_ref().err().is_none_or(Error::retryable);
            Some((set, continues.then_some(state)))
        });
        Watch { sets: sets.boxed(), progress }
    }

    /// Partitions the range by the current shard map, and resumes after the last delivered timestamp.
    fn repartition(&mut self) {
        let map = self.client.0.map();
        let parts = map.shards().map(|route| route.range.intersection(&self.range));
        self.merger = ChangeMerger::new(parts.filter(|part| !part.is_empty()), self.merger.delivered());
        self.pending = vec![PendingRequests::default(); self.merger.parts()];
        self.responses.clear();
        self.generation += 1;
    }

    /// Starts the watch at the current time, and ensures that every shard gives later writes a higher
    /// timestamp.
    async fn begin_now(&mut self) -> Result<(), Error> {
        let over = std::slice::from_ref(&self.range);
        let now = self.client.0.fresh_timestamp(self.client.0.timeout, over).await?;
        self.merger = ChangeMerger::new([], now);
        loop {
            self.repartition();
            for part in 0..self.merger.parts() {
                self.poll_part(part, Some(now));
            }
            let mut is_split = false;
            while let Some(received) = self.responses.next().await {
                match received.map_err(|_| abandoned())?.result? {
                    PollResult::RangeSplit => is_split = true,
                    // The changes in this page are requested again later.
                    PollResult::Page(_) => {}
                }
            }
            if !is_split {
                self.pending.fill(PendingRequests::default());
                return Ok(());
            }
        }
    }

    /// Returns the next set of changes, or `None` at the end of a bounded watch.
    async fn next(&mut self) -> Result<Option<ChangeSet>, Error> {
        loop {
            let set = self.merger.next_set();
            self.progress.store(self.merger.delivered().0, Ordering::Relaxed);
            match (set, self.end) {
                (Some(set), end) => return Ok(end.is_none_or(|end| set.stamp <= end).then_some(set)),
                (None, Some(end)) if self.merger.delivered() >= end => return Ok(None),
                (None, _) => {}
            }
            if self.end.is_none() {
                // The class may have changed since the watch began.
                self.client.0.check_not_only_memory("watches", &self.range)?;
            }
            let is_behind = self.poll_parts();
            let received = tokio::select! {
                biased;
                Some(received) = self.responses.next() => received,
                () = sleep_until(self.next_resolve_at), if is_behind => continue,
                else => return Err(abandoned()),
            };
            let received = received.map_err(|_| abandoned())?;
            if received.generation != self.generation {
                continue;
            }
            let pending = &mut self.pending[received.part];
            *(if received.resolves { &mut pending.resolves } else { &mut pending.long_poll }) = false;
            match received.result? {
                PollResult::Page(page) => self.merger.add_page(received.part, page),
                PollResult::RangeSplit => self.repartition(),
            }
        }
    }

    /// Sends a request for every part that needs one. Returns `true` if some parts lag and their requests
    /// must wait for the rate limit.
    fn poll_parts(&mut self) -> bool {
        let can_resolve = Instant::now() >= self.next_resolve_at;
        let mut is_behind = false;
        let newest =
            (0..self.merger.parts()).map(|part| self.merger.resolved(part)).max().unwrap_or_default();
        for part in 0..self.merger.parts() {
            let PendingRequests { long_poll, resolves } = self.pending[part];
            let needed = match self.end {
                None => self.merger.timestamp_to_resolve(part).or_else(|| {
                    let lags = self.merger.resolved(part).ms() + PART_LAG_MAX_MS < newest.ms();
                    (lags && !self.merger.is_ahead(part)).then_some(newest)
                }),
                Some(end) => (self.merger.resolved(part) < end && !self.merger.is_ahead(part)).then_some(end),
            };
            match needed {
                Some(upto) if !resolves => match can_resolve {
                    true => self.poll_part(part, Some(upto)),
                    false => is_behind = true,
                },
                None if !long_poll && !self.merger.is_ahead(part) && self.end.is_none() => {
                    self.poll_part(part, None)
                }
                _ => {}
            }
        }
        if self.pending.iter().any(|pending| pending.resolves) && can_resolve {
            self.next_resolve_at = Instant::now() + RESOLVE_INTERVAL * self.merger.parts() as u32;
        }
        is_behind
    }

    /// Sends a request for one part in a background task. A long poll continues on the server after the watch
    /// is dropped, so it must hold its permit until the response arrives.
    fn poll_part(&mut self, part: usize, resolve_upto: Option<Timestamp>) {
        let resolves = resolve_upto.is_some();
        let pending = &mut self.pending[part];
        *(if resolves { &mut pending.resolves } else { &mut pending.long_poll }) = true;
        let (range, after) = (self.merger.range(part).clone(), self.merger.resolved(part));
        let query = ChangesQuery { range, after, resolve_upto };
        let (cluster, generation) = (self.client.0.clone(), self.generation);
        let (sender, receiver) = oneshot::channel();
        self.client.0.exec.spawn(async move {
            let received = PartResponse { generation, part, resolves, result: cluster.changes(query).await };
            let _ = sender.send(received); // The watch may have been dropped.
        });
        self.responses.push(receiver);
    }
}

impl Cluster {
    /// Fetches the next page. The page contains all changes of its last timestamp, even if that takes several
    /// requests.
    async fn changes(&self, query: ChangesQuery) -> Result<PollResult, Error> {
        let end = query.range.end.clone();
        let Some((mut page, mut rest)) = self.poll_leader(query).await? else {
            return Ok(PollResult::RangeSplit);
        };
        let at = page.settled;
        while let Some(start) = rest {
            let range = KeyRange::new(start, end.clone());
            let response = self
                .poll_leader(ChangesQuery { range, after: at.previous(), resolve_upto: Some(at) })
                .await?;
            let Some((more, next)) = response.filter(|(more, _)| more.settled >= at) else {
                return Ok(PollResult::RangeSplit);
            };
            rest = next.filter(|_| more.settled == at);
            page.changes.extend(more.changes.into_iter().take_while(|change| change.stamp == at));
        }
        Ok(PollResult::Page(page))
    }

    /// Sends a request to the leader of the shard that holds the whole range. Returns `None` if no single
    /// shard holds it. If the changes of the last timestamp did not all fit, also returns the key at which
    /// they continue.
    async fn poll_leader(&self, query: ChangesQuery) -> Result<Option<(ChangePage, Option<Key>)>, Error> {
        // Without a permit, the server responds immediately, and the client polls again after a short delay.
        let permit = self.watch_permits.try_acquire().ok();
        let wait =
            if permit.is_some() && query.resolve_upto.is_none() { LONG_POLL_TIMEOUT } else { Duration::ZERO };
        let mut retry = Retry::new(RetryKind::Read, self.timeout);
        loop {
            retry.attempt()?;
            let map = self.map();
            let route = map.route(&query.range.start);
            let Some((node, route)) =
                route.and_then(|route| Some((self.target(route, ReplicaChoice::Leader, &retry)?, route)))
            else {
                let next = retry.no_route();
                self.prepare_retry(&mut retry, None, next).await;
                continue;
            };
            if route.range.intersection(&query.range) != query.range {
                return Ok(None);
            }
            let begin = Instant::now();
            let attempt = Attempt { node, shard: route.shard, within: Duration::from_millis(ATTEMPT_MS) };
            match self.long_poll_member(attempt, &query, wait, &retry).await {
                Ok(reply::Body::Changes(response)) => {
                    match query.resolve_upto {
                        Some(_) => self.set_leader(route.shard, node),
                        None => self.look_up_leader(route.shard, node),
                    }
                    let rest =
                        Some(response.rest.clone()).filter(|rest| !rest.is_empty()).map(Key::from_internal);
                    let rest = rest.transpose().map_err(|_| unexpected_response(node))?;
                    let page = decode_page(node, response, &query)?;
                    let is_early = page.changes.is_empty() && begin.elapsed() < LONG_POLL_TIMEOUT / 4;
                    let has_advanced = page.settled.ms() >= query.after.ms() + PROGRESS_MIN_MS;
                    if is_early && !has_advanced && query.resolve_upto.is_none() {
                        sleep(Duration::from_millis(
                            self.rng.between(EMPTY_POLL_DELAY_MS.0, EMPTY_POLL_DELAY_MS.1),
                        ))
                        .await;
                    }
                    return Ok(Some((page, rest)));
                }
                Ok(_) => return Err(unexpected_response(node)),
                Err(error) => {
                    if begin.elapsed() > Duration::from_millis(ATTEMPT_MS) {
                        // The long poll was healthy until now, so restart the timeout.
                        retry = Retry::new(RetryKind::Read, self.timeout);
                    }
                    self.handle_shard_error(&mut retry, route.shard, node, error).await?;
                }
            }
        }
    }
}

impl Cluster {
    /// Asks `node` for the leader of `shard` in the background, unless the leader is known. A follower serves long polls
    /// too, but learns of commits later.
    fn look_up_leader(&self, shard: ShardId, node: NodeId) {
        if let Some(leader) = self.leader(shard).filter(|leader| self.is_suspect(*leader)) {
            self.clear_leader(shard, leader);
        }
        if self.leader(shard).is_none() && self.pool.begin_probe(node, LEADER_LOOKUP_INTERVAL) {
            let cluster = self.with_extension(None);
            let deadline = Instant::now() + LEADER_LOOKUP_INTERVAL;
            self.exec.spawn(async move { drop(cluster.fetch_map(0, Some(node), deadline).await) });
        }
    }

    /// Sends one long poll to one member. Silence is normal for such a poll, so the client checks a silent member with
    /// a poll of one key that does not wait, which fails over like any other read.
    async fn long_poll_member(
        &self,
        attempt: Attempt,
        query: &ChangesQuery,
        wait: Duration,
        retry: &Retry,
    ) -> Result<reply::Body, AttemptError> {
        let Attempt { node, shard, within } = attempt;
        if wait.is_zero() {
            return Box::pin(self.exchange_or_fail_over(attempt, query.to_wire(shard, wait), retry))
                .await
                .map(body_of);
        }
        let begin = Instant::now();
        let checks = async {
            loop {
                self.wait_for_silence(node, begin).await;
                let first = KeyRange::of(&query.range.start).without_hidden();
                let range = if first.is_empty() { query.range.clone() } else { first };
                let check = ChangesQuery { range, ..*query }.to_wire(shard, Duration::ZERO);
                // An early check can wait behind the first page.
                let patient =
                    Attempt { within: within.max((2 * within).saturating_sub(begin.elapsed())), ..attempt };
                match Box::pin(self.exchange_or_fail_over(patient, check, retry)).await {
                    // A bound need not be a valid key.
                    Err(AttemptError::Failure(_, failure))
                        if failure.code() == net::FailureCode::FailureInvalid => {}
                    Err(error) => return error,
                    Ok(_) => {}
                }
            }
        };
        tokio::select! {
            biased;
            response = self.call(node, query.to_wire(shard, wait), wait + within) => response,
            error = checks => Err(error),
        }
    }
}

impl ChangesQuery {
    fn to_wire(&self, shard: ShardId, wait: Duration) -> request::Body {
        request::Body::Changes(net::ChangesRequest {
            shard: shard.0,
            start: self.range.start.to_bytes(),
            end: self.range.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
            after: self.after.0,
            settle: self.resolve_upto.map_or(0, |upto| upto.0),
            wait_ms: wait.as_millis() as u32,
        })
    }
}

/// Validates and decodes a response.
fn decode_page(node: NodeId, response: net::ChangesReply, query: &ChangesQuery) -> Result<ChangePage, Error> {
    let malformed = |what| Error::Internal(Cause::Garbled { node, what });
    let settled = Timestamp(response.settled);
    let mut changes: Vec<Change> = Vec::with_capacity(response.changes.len());
    for change in response.changes {
        let kind = match change.kind() {
            net::ChangeKind::ChangePut => {
                let expires_at_ms = Some(change.expires_at_ms).filter(|at_ms| *at_ms != 0);
                ChangeKind::Put { value: change.value, expires_at_ms }
            }
            net::ChangeKind::ChangeCollection => ChangeKind::Collection,
            net::ChangeKind::ChangeDeleted => ChangeKind::Deleted,
            net::ChangeKind::ChangeExpired => ChangeKind::Expired,
        };
        let key = Key::from_internal(change.key).map_err(|_| malformed("a change has an invalid key"))?;
        let change = Change { key, stamp: Timestamp(change.stamp), kind };
        let is_next = changes.last().is_none_or(|last| last.stamp <= change.stamp);
        let is_requested = query.range.contains(&change.key) && change.stamp > query.after;
        if !is_next || !is_requested || change.stamp > settled {
            return Err(malformed("a change is out of order or outside the requested range"));
        }
        changes.push(change);
    }
    Ok(ChangePage { changes, settled })
}

fn abandoned() -> Error {
    Error::Internal(Cause::Abandoned)
}
