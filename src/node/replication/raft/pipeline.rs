//! The order of appends under way to one follower.
//!
//! Several are sent before the first is answered; each follows on the one before it, so the follower must see
//! them in the order of the log. Small ones share one stream of a connection, which keeps their order. What
//! is too large for it travels on a stream of its own, which the requests behind it could overtake; so it
//! goes alone. Where one large request follows another, as in all that is copied ([`super::catch_up`]), they
//! would crawl so: they share a stream of another connection, on which nothing small waits behind them
//! ([`Lane`]). The first request after a change from one connection to the other goes alone, too.
//!
//! That order is not enough when a connection is lost and made anew in between: what was sent first may then
//! arrive second, and the follower refuses the second as not following on its log. openraft would take that
//! for a follower that lost what it had confirmed. So a conflict below what was confirmed ends the stream,
//! which openraft begins again.
//!
//! ## When an answer says what it seems to say
//!
//! openraft takes a confirmation that a log matches up to P for the answer to *all* requests that lead to P,
//! and for a sign of life as of when it made the last of these ([`Ends`]): also of one that was made after
//! this one was answered. A read round that began in between would count it, though it says nothing about who
//! leads by now: the answer of a follower that has voted for another leader since could be all that a
//! linearizable read rests on. So an answer is withheld if openraft has made a later request that leads to
//! the same place. That one, or one behind it, is answered as well, and says more. No commit waits for it: a
//! request is held back ([`super::news`]) only where all that was sent is committed.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use futures_util::future::ready;
use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesResponse, StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use nodenomad_net::rpc::inline_max_bytes;
use nodenomad_net::transport::Class;

use super::log::APPEND_MAX_BYTES;
use super::types::{LogId, Types};

/// Small append requests under way to one follower. Deeper pipelines were measured to hurt where every append
/// is synced.
pub const APPENDS_IN_FLIGHT: usize = 4;
/// What is under way to one follower takes places; there are so many. Large requests that share a stream take
/// one for each [`PLACE_BYTES`]: as many as keep network, disk and processors busy at both ends.
const PLACES: usize = 16;
/// An append full of entries takes one, with the heads of these.
const PLACE_BYTES: usize = APPEND_MAX_BYTES + APPEND_MAX_BYTES / 8;

/// What is copied counts as small up to here: also where it is sent in small pieces ([`super::sending`])
/// nobody is to wait behind it.
const COPIED_SMALL_MAX_BYTES: usize = 16 << 10;

/// Why a peer gave no answer.
pub type Failed = RPCError<Types>;

/// One append, ready to be sent by polling `answer`.
pub struct Append<F> {
    /// Its number among the requests of the stream.
    pub number: u64,
    /// What it follows on.
    pub previous: Option<LogId>,
    /// Where the follower's log matches after it.
    pub last: Option<LogId>,
    pub way: Way,
    pub answer: F,
}

/// How an append travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    pub class: Class,
    places: usize,
}

impl Way {
    /// With nothing else under way.
    pub fn alone(class: Class) -> Way {
        Way { class, places: PLACES }
    }
}

/// Which connection the appends of one stream take.
pub struct Lane {
    /// For small ones.
    usual: Class,
    now: Class,
    /// The request before was large.
    was_large: bool,
}

impl Lane {
    pub fn new(usual: Class) -> Lane {
        Lane { usual, now: usual, was_large: false }
    }

    /// How the next request travels, of so many bytes.
    pub fn choose(&mut self, bytes: usize, is_copied: bool) -> Way {
        let small_max_bytes = if is_copied { COPIED_SMALL_MAX_BYTES } else { inline_max_bytes(self.usual) };
        let (before, is_large) = (self.now, bytes > small_max_bytes);
        let is_bulk = match before {
            // What is copied stays together, small or not.
            Class::Bulk => is_large || is_copied,
            _ => is_large && (is_copied || self.was_large),
        };
        self.now = if is_bulk { Class::Bulk } else { self.usual };
        self.was_large = is_large;
        match self.now {
            now if now != before || bytes > inline_max_bytes(now) => Way::alone(now),
            Class::Bulk => Way { class: Class::Bulk, places: bytes.div_ceil(PLACE_BYTES).clamp(1, PLACES) },
            now => Way { class: now, places: PLACES / APPENDS_IN_FLIGHT },
        }
    }
}

/// Which request was the last that leads to a place in the log. Shared; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Ends(Arc<Mutex<BTreeMap<Option<LogId>, u64>>>);

impl Ends {
    /// openraft has made a request, which it takes for sent.
    pub fn taken(&self, number: u64, last: Option<LogId>) {
        self.0.lock().insert(last, number);
    }

    /// True if no later request leads to the same place. Those that lead less far are answered with it.
    fn is_the_last(&self, number: u64, last: Option<LogId>) -> bool {
        let mut ends = self.0.lock();
        let rest = ends.split_off(&last);
        *ends = rest;
        ends.get(&last).is_none_or(|newest| *newest == number)
    }
}

/// Sends the appends in their order; their answers in the same order, up to the first that openraft must not
/// see.
pub fn in_order<F>(
    appends: impl Stream<Item = Append<F>> + Unpin,
    ends: Ends,
) -> impl Stream<Item = Result<StreamAppendResult<Types>, Failed>>
where
    F: Future<Output = Result<AppendEntriesResponse<Types>, Failed>>,
{
    let places = Arc::new(Semaphore::new(PLACES));
    let take = move |taken: usize| places.clone().acquire_many_owned(taken as u32);
    // Places are taken one after the other, before the answer is polled: whoever comes later is behind. A
    // request is made when there is room for one like the last: what is written until then goes with it.
    let in_turn = unfold((appends, take, 0), |(mut appends, take, last)| async move {
        drop(take(last).await);
        let append = appends.next().await?;
        let taken = take(append.way.places).await.expect("this semaphore is never closed");
        let last = append.way.places;
        Some(((taken, append), (appends, take, last)))
    });
    let sent = in_turn.map(|(taken, append)| async move {
        let answer = append.answer.await;
        drop(taken);
        (append.number, append.previous, append.last, answer)
    });
    let mut confirmed = None;
    sent.buffered(PLACES).filter_map(move |(number, previous, last, answer)| {
        let told = answer.and_then(|response| judge(&mut confirmed, previous, last, response));
        let says_more = match &told {
            Ok(Ok(_)) => ends.is_the_last(number, last),
            _ => true,
        };
        ready(says_more.then_some(told))
    })
}

/// What openraft is told of an answer, given what the follower confirmed before it.
fn judge(
    confirmed: &mut Option<LogId>,
    previous: Option<LogId>,
    last: Option<LogId>,
    response: AppendEntriesResponse<Types>,
) -> Result<StreamAppendResult<Types>, Failed> {
    match response {
        AppendEntriesResponse::Success => *confirmed = last,
        AppendEntriesResponse::PartialSuccess(up_to) => *confirmed = up_to,
        AppendEntriesResponse::HigherVote(vote) => return Ok(Err(StreamAppendError::HigherVote(vote))),
        AppendEntriesResponse::Conflict => match previous {
            Some(previous) if Some(previous) > *confirmed => {
                return Ok(Err(StreamAppendError::Conflict(previous)));
            }
            // It has what it says it lacks.
            _ => return Err(NetworkError::from_string("an append was overtaken").into()),
        },
    }
    Ok(Ok(*confirmed))
}

#[cfg(test)]
mod tests;
