//! Pipelining of append requests to one follower, in log order.
//!
//! Several appends are sent before the first response arrives. Each builds on the previous one, so the
//! follower must receive them in log order. Small appends share one stream of a connection, which preserves
//! their order. An append that is too large for that stream uses its own, where later requests could overtake
//! it, so it is sent *exclusively*: with nothing else in flight. That would be slow for a series of large
//! appends, as during a copy ([`super::catch_up`]). Such appends share a stream on a separate connection,
//! where they delay no small requests ([`Router`]). The first request after a switch between connections is
//! also exclusive.
//!
//! Requests can still be reordered when a connection is lost and re-established. The follower then rejects
//! the later request because it does not match its log, and openraft would conclude that the follower has
//! lost acknowledged entries. A conflict below the acknowledged position therefore ends the stream, and
//! openraft starts a new one.
//!
//! ## Withheld responses
//!
//! openraft treats an acknowledgement that the log matches up to position P as the response to *all* requests
//! that end at P. It also treats it as proof that the follower was in contact when the last of those requests
//! was created ([`RequestEnds`]), even if that was after the follower responded. A ReadIndex round that began
//! in between would count the response, although it says nothing about the current leader. A linearizable
//! read could then depend on a follower that has since voted for another leader.
//!
//! A response is therefore withheld if openraft has created a later request that ends at the same position.
//! That request or a subsequent one gets its own, more recent response. No commit is delayed by this, because
//! a request is delayed ([`super::commit_update`]) only when all entries sent are already committed, and
//! none is created for a partial commit while the last entries are unanswered.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use futures_util::future::ready;
use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesResponse, StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use nodenomad_net::rpc::inline_max_bytes;
use nodenomad_net::transport::Class;

use super::log::APPEND_MAX_BYTES;
use super::types::{LogId, Types};

/// Maximum small appends in flight to one follower. In measurements, deeper pipelines were slower when every
/// append is synced.
pub const APPENDS_IN_FLIGHT: usize = 4;
/// The number of permits for appends in flight to one follower. Large appends that share a stream take one
/// permit per [`PERMIT_BYTES`]. The total is enough to keep the network, disk and CPUs busy on both nodes.
const PERMITS: usize = 16;
/// Sized so that a full append, including entry headers, takes one permit.
const PERMIT_BYTES: usize = APPEND_MAX_BYTES + APPEND_MAX_BYTES / 8;

/// The largest catch-up append that counts as small. It is low so that a copy delays no other requests even
/// when it is sent in small chunks ([`super::transfers`]).
const COPIED_SMALL_MAX_BYTES: usize = 16 << 10;

/// Why an RPC to a peer failed.
pub type RpcFailure = RPCError<Types>;

/// One append, ready to be sent by polling `answer`.
pub struct Append<F> {
    /// The sequence number of the request in its stream.
    pub number: u64,
    /// The log id that precedes its entries.
    pub previous: Option<LogId>,
    /// The position up to which the follower's log matches after this append.
    pub last: Option<LogId>,
    pub route: Route,
    pub answer: F,
}

/// The connection that an append uses, and the number of permits it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub class: Class,
    permits: usize,
}

impl Route {
    /// A route that allows no other append in flight.
    pub fn exclusive(class: Class) -> Route {
        Route { class, permits: PERMITS }
    }

    /// Allows `PERMITS` very small appends in flight, because over a long link they wait for the network, not for syncs.
    pub fn over_long_link(self, bytes: usize) -> Route {
        let is_small = self.permits < PERMITS && bytes <= COPIED_SMALL_MAX_BYTES;
        if is_small { Route { permits: 1, ..self } } else { self }
    }
}

/// Chooses the connection for each append of one stream.
pub struct Router {
    /// The traffic class of small appends.
    usual: Class,
    current: Class,
    /// Whether the previous request was large.
    was_large: bool,
}

impl Router {
    pub fn new(usual: Class) -> Router {
        Router { usual, current: usual, was_large: false }
    }

    /// Chooses the route of the next request, whose size is `bytes`.
    pub fn choose(&mut self, bytes: usize, is_copied: bool) -> Route {
        let small_max_bytes = if is_copied { COPIED_SMALL_MAX_BYTES } else { inline_max_bytes(self.usual) };
        let (before, is_large) = (self.current, bytes > small_max_bytes);
        let is_bulk = match before {
            // A copy stays on one connection, even its small appends.
            Class::Bulk => is_large || is_copied,
            _ => is_large && (is_copied || self.was_large),
        };
        self.current = if is_bulk { Class::Bulk } else { self.usual };
        self.was_large = is_large;
        match self.current {
            current if current != before || bytes > inline_max_bytes(current) => Route::exclusive(current),
            Class::Bulk => {
                Route { class: Class::Bulk, permits: bytes.div_ceil(PERMIT_BYTES).clamp(1, PERMITS) }
            }
            current => Route { class: current, permits: PERMITS / APPENDS_IN_FLIGHT },
        }
    }
}

/// Maps each log position to the last request that ends there, and publishes the number of the last answered request.
/// Clones are cheap and share state.
#[derive(Clone, Debug, Default)]
pub struct RequestEnds(Arc<Mutex<BTreeMap<Option<LogId>, u64>>>, watch::Sender<u64>);

impl RequestEnds {
    /// Records a request that openraft has created and considers sent.
    pub fn record(&self, number: u64, last: Option<LogId>) {
        self.0.lock().insert(last, number);
    }

    /// Waits until the request with this number has a result.
    pub async fn wait_for_response(&self, number: u64) {
        let mut answered = self.1.subscribe();
        let _ = answered.wait_for(|answered| *answered >= number).await;
    }

    /// Returns true if no later request ends at the same position. Drops earlier positions, which this
    /// response also acknowledges.
    fn is_latest(&self, number: u64, last: Option<LogId>) -> bool {
        let mut ends = self.0.lock();
        let rest = ends.split_off(&last);
        *ends = rest;
        ends.get(&last).is_none_or(|newest| *newest == number)
    }
}

/// Sends the appends in order, and yields their responses in the same order, up to the first that openraft
/// must not see.
pub fn send_in_order<F>(
    appends: impl Stream<Item = Append<F>> + Unpin,
    ends: RequestEnds,
) -> impl Stream<Item = Result<StreamAppendResult<Types>, RpcFailure>>
where
    F: Future<Output = Result<AppendEntriesResponse<Types>, RpcFailure>>,
{
    let permits = Arc::new(Semaphore::new(PERMITS));
    let take = move |taken: usize| permits.clone().acquire_many_owned(taken as u32);
    // Permits are acquired sequentially, before the response future is polled, which preserves the order. The
    // next request is created only when there are enough permits for one like the last, so that it includes
    // all entries written in the meantime.
    let admitted = unfold((appends, take, 0), |(mut appends, take, last)| async move {
        drop(take(last).await);
        let append = appends.next().await?;
        let taken = take(append.route.permits).await.expect("this semaphore is never closed");
        let last = append.route.permits;
        Some(((taken, append), (appends, take, last)))
    });
    let sent = admitted.map(|(taken, append)| async move {
        let answer = append.answer.await;
        drop(taken);
        (append.number, append.previous, append.last, answer)
    });
    let mut confirmed = None;
    sent.buffered(PERMITS).filter_map(move |(number, previous, last, answer)| {
        let result = answer.and_then(|response| interpret_response(&mut confirmed, previous, last, response));
        let is_delivered = match &result {
            Ok(Ok(_)) => ends.is_latest(number, last),
            _ => true,
        };
        ends.1.send_replace(number);
        ready(is_delivered.then_some(result))
    })
}

/// Converts a response to the result for openraft, given the position that the follower acknowledged earlier.
fn interpret_response(
    confirmed: &mut Option<LogId>,
    previous: Option<LogId>,
    last: Option<LogId>,
    response: AppendEntriesResponse<Types>,
) -> Result<StreamAppendResult<Types>, RpcFailure> {
    match response {
        AppendEntriesResponse::Success => *confirmed = last,
        AppendEntriesResponse::PartialSuccess(up_to) => *confirmed = up_to,
        AppendEntriesResponse::HigherVote(vote) => return Ok(Err(StreamAppendError::HigherVote(vote))),
        AppendEntriesResponse::Conflict => match previous {
            Some(previous) if Some(previous) > *confirmed => {
                return Ok(Err(StreamAppendError::Conflict(previous)));
            }
            // The follower reports a conflict at a position that it has already acknowledged.
            _ => return Err(NetworkError::from_string("appends arrived out of order").into()),
        },
    }
    Ok(Ok(*confirmed))
}

#[cfg(test)]
mod tests;
