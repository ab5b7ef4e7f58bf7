//! Piggybacks commit index updates on the next append.
//!
//! openraft sends a follower a separate request whenever the commit index advances and there is no entry to
//! send. With sequential writes that is every second request, and each costs a message, a response and a turn
//! of the Raft core on both nodes. A request that only updates the commit index is therefore delayed briefly.
//! If entries follow in the meantime, their request is newer and carries the update.
//!
//! The delay does not affect correctness. A write that the leader acknowledges is committed whether or not
//! the followers know it. A follower that needs the commit index immediately, for a session read, requests a
//! read index. That round delivers the update, unless the follower's last response is withheld because it arrived
//! after the commit ([`super::pipeline`]). The read then waits for the rest of the delay. If no more writes arrive, the
//! follower applies `COMMIT_UPDATE_DELAY` later, or at the next heartbeat if the stream breaks first.
//!
//! With several entries in flight, the commit of the first would create an update that ends at the last entry. The
//! response to that entry would be withheld, and its commit would take up to another round trip. So the next request is
//! taken from openraft only when that response has arrived, or when the log has more entries.
//!
//! ## Invariants and what guards each
//!
//! - Entries are never delayed, dropped or reordered: guarded by
//!   `tests::entries_are_sent_immediately_and_carry_the_update`.
//! - A commit index update is sent within a bounded time, even if no entry follows: guarded by
//!   `tests::update_is_sent_when_no_entry_follows`, `tests::last_update_of_a_stream_is_sent`.
//! - The first request of a stream, which may be a probe, is sent immediately: guarded by
//!   `tests::probe_is_sent_immediately`.
//! - A request that a commit may depend on is never delayed: guarded by
//!   `tests::partial_commit_update_is_sent_immediately`.

use std::time::Duration;

use futures_util::stream::{Fuse, Stream, StreamExt, unfold};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::pipeline::RequestEnds;
use super::types::{LogId, Types};

/// How long a commit index update waits for an entry to carry it.
const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(20);

type Request = AppendEntriesRequest<Types>;

/// A request and its sequence number among those that openraft has created for this stream.
pub struct NumberedRequest {
    pub number: u64,
    pub request: Request,
}

struct Coalescer<S> {
    requests: Fuse<S>,
    /// The end positions of all requests taken from openraft, which considers them sent.
    ends: RequestEnds,
    last_appended: watch::Receiver<u64>,
    /// The index of the last entry that was forwarded, if earlier entries were still uncommitted.
    overlapping: Option<u64>,
    taken: u64,
    /// The end position of the last request that was forwarded.
    sent: Option<Option<LogId>>,
    /// The delayed update and its deadline.
    delayed: Option<(NumberedRequest, Instant)>,
}

/// Forwards the requests of one stream, merging commit index updates into later requests.
pub fn coalesce<S>(
    requests: S,
    ends: RequestEnds,
    last_appended: watch::Receiver<u64>,
) -> impl Stream<Item = NumberedRequest>
where
    S: Stream<Item = Request> + Unpin,
{
    let requests = requests.fuse();
    unfold(
        Coalescer { requests, ends, last_appended, overlapping: None, taken: 0, sent: None, delayed: None },
        Coalescer::next,
    )
}

impl<S: Stream<Item = Request> + Unpin> Coalescer<S> {
    async fn next(mut self) -> Option<(NumberedRequest, Self)> {
        if let Some(sent) = self.overlapping.take() {
            let last_appended = &mut self.last_appended;
            let has_grown = async move { last_appended.wait_for(|index| *index > sent).await.is_ok() };
            tokio::select! {
                biased;
                _ = has_grown => {}
                () = self.ends.wait_for_response(self.taken) => {}
            }
        }
        loop {
            let next = self.requests.next();
            let received = match &self.delayed {
                None => next.await,
                // Treat a timeout like the end of the stream: forward the delayed update.
                Some((_, until)) => timeout_at(*until, next).await.unwrap_or(None),
            };
            let Some(request) = received else {
                return self.delayed.take().map(|(request, _)| (request, self));
            };
            let (is_commit_update, last) = (self.is_commit_update(&request), last_log_id(&request));
            let committed = request.leader_commit.map_or(0, |id| id.index);
            let last_entry = request.entries.last().map(|entry| entry.log_id.index);
            self.overlapping = last_entry.filter(|index| *index > committed + 1);
            self.taken += 1;
            self.ends.record(self.taken, last);
            let request = NumberedRequest { number: self.taken, request };
            if is_commit_update {
                let until =
                    self.delayed.map_or_else(|| Instant::now() + COMMIT_UPDATE_DELAY, |(_, until)| until);
                self.delayed = Some((request, until));
            } else {
                self.delayed = None;
                self.sent = Some(last);
                return Some((request, self));
            }
        }
    }

    /// Returns true if the request only reports that all entries sent so far are committed. In that case
    /// nothing waits for its response, or for the responses withheld because of it (see [`super::pipeline`]).
    /// For any other request, a commit may depend on those responses.
    fn is_commit_update(&self, request: &Request) -> bool {
        request.entries.is_empty()
            && self.sent == Some(request.prev_log_id)
            && request.leader_commit >= request.prev_log_id
    }
}

/// The position up to which the follower's log matches after this request.
pub fn last_log_id(request: &Request) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::super::types::{Vote, log_id};
    use super::*;

    /// A request with the entries after `previous` up to `last`, and the commit index `committed`.
    fn request(previous: u64, last: u64, committed: u64) -> Request {
        let blank =
            |index| openraft::Entry { log_id: log_id(1, index), payload: openraft::EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: Some(log_id(1, previous)),
            entries: (previous + 1..=last).map(blank).collect(),
            leader_commit: Some(log_id(1, committed)),
        }
    }

    /// Returns the previous, last and committed indexes of a request.
    fn indexes(request: Option<NumberedRequest>) -> (u64, u64, u64) {
        let request = request.expect("the stream is still open").request;
        let index = |id: Option<LogId>| id.expect("the log id is set").index;
        (index(request.prev_log_id), index(last_log_id(&request)), index(request.leader_commit))
    }

    type Channel = (mpsc::UnboundedSender<Request>, std::pin::Pin<Box<dyn Stream<Item = NumberedRequest>>>);

    fn stream() -> Channel {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let requests = futures_util::stream::poll_fn(move |context| receiver.poll_recv(context));
        (sender, Box::pin(coalesce(requests, RequestEnds::default(), watch::channel(u64::MAX).1)))
    }

    #[tokio::test(start_paused = true)]
    async fn entries_are_sent_immediately_and_carry_the_update() {
        let (sender, mut stream) = stream();
        sender.send(request(0, 3, 0)).unwrap();
        sender.send(request(3, 3, 3)).unwrap();
        sender.send(request(3, 4, 3)).unwrap();
        sender.send(request(4, 6, 3)).unwrap();
        let begin = Instant::now();
        assert_eq!(indexes(stream.next().await), (0, 3, 0));
        assert_eq!(indexes(stream.next().await), (3, 4, 3));
        assert_eq!(indexes(stream.next().await), (4, 6, 3));
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn update_is_sent_when_no_entry_follows() {
        let (sender, mut stream) = stream();
        sender.send(request(0, 3, 0)).unwrap();
        assert_eq!(indexes(stream.next().await), (0, 3, 0));
        let begin = Instant::now();
        sender.send(request(3, 3, 3)).unwrap();
        assert!(stream.next().now_or_never().is_none(), "the update is delayed");
        tokio::time::advance(COMMIT_UPDATE_DELAY / 2).await;
        sender.send(request(3, 3, 3)).unwrap();
        assert_eq!(indexes(stream.next().await), (3, 3, 3));
        assert_eq!(begin.elapsed(), COMMIT_UPDATE_DELAY, "a later update does not extend the delay");
        sender.send(request(3, 5, 3)).unwrap();
        assert_eq!(indexes(stream.next().await), (3, 5, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn partial_commit_update_is_sent_immediately() {
        let (sender, mut stream) = stream();
        sender.send(request(0, 3, 0)).unwrap();
        sender.send(request(3, 3, 2)).unwrap();
        assert_eq!(indexes(stream.next().await), (0, 3, 0));
        let begin = Instant::now();
        assert_eq!(indexes(stream.next().await), (3, 3, 2));
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn last_update_of_a_stream_is_sent() {
        let (sender, mut stream) = stream();
        sender.send(request(0, 3, 0)).unwrap();
        sender.send(request(3, 3, 3)).unwrap();
        drop(sender);
        assert_eq!(indexes(stream.next().await), (0, 3, 0));
        assert_eq!(indexes(stream.next().await), (3, 3, 3));
        assert!(stream.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn probe_is_sent_immediately() {
        let (sender, mut stream) = stream();
        // Does the follower have entry 7?
        sender.send(request(7, 7, 5)).unwrap();
        let begin = Instant::now();
        assert_eq!(indexes(stream.next().await), (7, 7, 5));
        // And entry 2?
        sender.send(request(2, 2, 5)).unwrap();
        assert_eq!(indexes(stream.next().await), (2, 2, 5));
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}
