//! Change streams in the form that both APIs send.

use futures_util::stream::{self, StreamExt};
use nodenomad_client::{Change, ChangeKind, ChangeSet, ReadOptions};
use nodenomad_gateway::changes::{ChangeStream, StreamEvent};
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, Timestamp};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_view::watch::{HISTORY_LIMITS, missing_history};

use super::{convert, read};
use crate::call::Call;
use crate::grpc::Messages;
use crate::json::memory_for;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto;

const CANNOT_WATCH: &str = "cannot watch the keys";

/// An open stream, which counts itself in the node's metrics.
pub(super) struct OpenStream {
    call: Call,
    changes: ChangeStream,
    with_previous: bool,
}

/// Opens a stream. It starts with a progress report, and a stream that ends without an error ends with one too.
pub async fn open(
    call: Call,
    request: proto::ChangesRequest,
) -> Result<Messages<proto::ChangesResponse>, Problem> {
    let range = convert::range(request.range.as_ref())?;
    if range.is_empty() {
        return Err(Problem::invalid("the range to watch is empty").because("`start` is not below `end`"));
    }
    let after = (request.after != 0).then_some(Timestamp(request.after));
    if let Some(after) = after {
        let map = Box::pin(call.client().refresh()).await.or_problem(CANNOT_WATCH)?;
        // Such a stream would silently skip every change until then.
        if after.ms() > call.host().now_ms().max(call.client().seen().ms()) + CLOCK_BOUND_MS {
            return Err(Problem::invalid(CANNOT_WATCH).because("the timestamp is in the future"));
        }
        if let Some(reason) = missing_history(&map, &range, after) {
            return Err(Problem::new(Code::TooOld, CANNOT_WATCH).because(reason));
        }
    }
    let opened = OpenStream::new(call, range, after, !request.once, request.previous).await;
    let messages = stream::unfold(Some(opened.map_err(suggest_feed)?), |stream| async move {
        let mut stream = stream?;
        Some(match stream.next(0).await {
            Ok(Some(message)) => (Ok(message), Some(stream)),
            Ok(None) => (Ok(progress(stream.progress())), None),
            Err(problem) => (Err(suggest_feed(problem)), None),
        })
    });
    Ok(messages.boxed())
}

fn suggest_feed(problem: Problem) -> Problem {
    match problem.code {
        Code::TooOld => problem.because(HISTORY_LIMITS).hint(
            "read the current data and watch from there; a feed keeps its position (nomad feed --help)",
        ),
        _ => problem,
    }
}

impl OpenStream {
    pub async fn new(
        call: Call,
        range: KeyRange,
        after: Option<Timestamp>,
        follow: bool,
        with_previous: bool,
    ) -> Result<OpenStream, Problem> {
        let opened = Box::pin(call.host().changes(call.caller(), range, after, follow)).await;
        let stream = OpenStream { changes: opened.or_problem(CANNOT_WATCH)?, call, with_previous };
        stream.call.host().http_counts().streams.inc();
        Ok(stream)
    }

    pub fn progress(&self) -> Timestamp {
        self.changes.progress()
    }

    pub fn has_ready_set(&self) -> bool {
        self.changes.has_ready_set()
    }

    /// `unsent_memory` is that of the earlier messages that the caller still holds.
    pub async fn next(&mut self, unsent_memory: usize) -> Result<Option<proto::ChangesResponse>, Problem> {
        // The server asks for a message only when it has sent the previous one.
        self.call.memory().shrink(unsent_memory);
        let event = tokio::select! {
            biased;
            () = self.call.host().stopping() => return Err(Problem::new(Code::Unavailable, "the node is stopping")
                .hint("resume the stream at another node")),
            event = self.changes.next() => event.or_problem(CANNOT_WATCH)?,
        };
        let set = match event {
            None => return Ok(None),
            Some(StreamEvent::Progress(ts)) => return Ok(Some(progress(ts))),
            Some(StreamEvent::Changes(set)) => set,
        };
        // Boxed, so that idle streams don't each carry this large future.
        let previous =
            if self.with_previous { Box::pin(previous_values(&self.call, &set)).await? } else { Vec::new() };
        let mut previous = previous.into_iter();
        let changes: Vec<proto::Change> =
            set.changes.into_iter().map(|change| to_proto(change, previous.next())).collect();
        // A change set cannot be split, so one that exceeds the whole budget takes all of it.
        let memory = unsent_memory + memory_of(&changes);
        self.call.reserve(usize::min(memory, self.call.host().budgets().gateway_execution as usize)).await?;
        Ok(Some(proto::ChangesResponse { ts: set.stamp.0, changes }))
    }
}

async fn previous_values(call: &Call, set: &ChangeSet) -> Result<Vec<proto::PreviousValue>, Problem> {
    let keys: Vec<Key> = set.changes.iter().map(|change| change.key.clone()).collect();
    let options = ReadOptions { at: Some(set.stamp.previous()), ..ReadOptions::default() };
    let rows = read::get_rows(call, &call.client().peeking(), &keys, &options, memory_for).await;
    let mut rows = rows.or_problem(CANNOT_WATCH)?;
    let plain = keys.iter().map(|key| rows.remove(key).flatten().filter(|row| row.kind == RowKind::Value));
    Ok(plain.map(|row| proto::PreviousValue { value: row.map(|row| row.value.value) }).collect())
}

/// The memory that sending these changes takes.
pub(super) fn memory_of(changes: &[proto::Change]) -> usize {
    let of_change = |change: &proto::Change| {
        let previous = change.previous.as_ref().and_then(|previous| previous.value.as_deref());
        memory_for(&change.key) + memory_for(&change.value) + previous.map_or(0, memory_for)
    };
    changes.iter().map(of_change).sum()
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.call.host().http_counts().streams.dec();
    }
}

fn progress(ts: Timestamp) -> proto::ChangesResponse {
    proto::ChangesResponse { ts: ts.0, changes: Vec::new() }
}

fn to_proto(change: Change, previous: Option<proto::PreviousValue>) -> proto::Change {
    let (kind, value, expires_at_ms) = match change.kind {
        ChangeKind::Put { value, expires_at_ms } => (proto::ChangeKind::Put, value, expires_at_ms),
        ChangeKind::Deleted => (proto::ChangeKind::Deleted, Default::default(), None),
        ChangeKind::Expired => (proto::ChangeKind::Expired, Default::default(), None),
        ChangeKind::Collection => (proto::ChangeKind::Collection, Default::default(), None),
    };
    proto::Change {
        key: change.key.to_name(),
        kind: kind.into(),
        value,
        expires_at_ms: expires_at_ms.unwrap_or(0),
        previous,
    }
}
