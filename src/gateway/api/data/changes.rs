//! Change streams in the form that both APIs send.

use futures_util::stream::{self, StreamExt};
use nodenomad_client::{Change, ChangeKind};
use nodenomad_gateway::changes::{ChangeStream, StreamEvent};
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, Timestamp};
use nodenomad_view::watch::missing_history;

use super::convert;
use crate::call::Call;
use crate::grpc::Messages;
use crate::json::memory_for;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto;

const CANNOT_WATCH: &str = "cannot watch the keys";

/// An open stream, which counts itself in the node's metrics.
struct OpenStream {
    call: Call,
    changes: ChangeStream,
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
    let opened = Box::pin(call.host().changes(call.caller(), range, after, !request.once)).await;
    let stream = OpenStream { changes: opened.or_problem(CANNOT_WATCH)?, call };
    stream.call.host().http_counts().streams.inc();
    let messages = stream::unfold(Some(stream), |stream| async move {
        let mut stream = stream?;
        Some(match stream.next().await {
            Ok(Some(message)) => (Ok(message), Some(stream)),
            Ok(None) => (Ok(progress(stream.changes.progress())), None),
            Err(problem) => (Err(problem), None),
        })
    });
    Ok(messages.boxed())
}

impl OpenStream {
    async fn next(&mut self) -> Result<Option<proto::ChangesResponse>, Problem> {
        // The server asks for a message only when it has sent the previous one.
        self.call.memory().shrink(0);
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
        let changes: Vec<proto::Change> = set.changes.into_iter().map(to_proto).collect();
        let memory = changes.iter().map(|change| memory_for(&change.key) + memory_for(&change.value)).sum();
        // A change set cannot be split, so one that exceeds the whole budget takes all of it.
        self.call.reserve(usize::min(memory, self.call.host().budgets().gateway_execution as usize)).await?;
        Ok(Some(proto::ChangesResponse { ts: set.stamp.0, changes }))
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.call.host().http_counts().streams.dec();
    }
}

fn progress(ts: Timestamp) -> proto::ChangesResponse {
    proto::ChangesResponse { ts: ts.0, changes: Vec::new() }
}

fn to_proto(change: Change) -> proto::Change {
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
    }
}
