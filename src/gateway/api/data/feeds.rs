//! Named feeds in the form that both APIs send. A consumer's stream is a change stream that is cut into batches.

use futures_util::stream::{self, StreamExt};
use nodenomad_client::{FeedCursor, FeedInfo};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::named_feed::{BATCH_BYTES, BATCH_CHANGES};

use super::changes::{OpenStream, memory_of};
use crate::call::Call;
use crate::grpc::Messages;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto;

const CANNOT_FOLLOW: &str = "cannot follow the feed";

/// The stream of one consumer.
struct Consumer {
    call: Call,
    name: String,
    cursor: FeedCursor,
    changes: OpenStream,
}

pub async fn create(call: Call, request: proto::CreateFeedRequest) -> Result<proto::Feed, Problem> {
    let keep = (request.keep_ms != 0).then(|| std::time::Duration::from_millis(request.keep_ms));
    let created = call.client().create_feed(&request.name, &request.prefix, keep).await;
    created.map(to_proto).or_problem("cannot create the feed")
}

pub async fn list(call: Call, _: proto::ListFeedsRequest) -> Result<proto::ListFeedsResponse, Problem> {
    let feeds = call.client().feeds().await.or_problem("cannot list the feeds")?;
    Ok(proto::ListFeedsResponse { feeds: feeds.into_iter().map(to_proto).collect() })
}

pub async fn delete(
    call: Call,
    request: proto::DeleteFeedRequest,
) -> Result<proto::DeleteFeedResponse, Problem> {
    let existed = call.client().delete_feed(&request.name).await.or_problem("cannot remove the feed")?;
    Ok(proto::DeleteFeedResponse { existed })
}

/// Opens a stream at the feed's stored position. It starts with an empty batch.
pub async fn follow(
    call: Call,
    request: proto::FollowFeedRequest,
) -> Result<Messages<proto::FeedBatch>, Problem> {
    let proto::FollowFeedRequest { name, previous, once } = request;
    let (range, cursor) = call.client().open_feed(&name).await.or_problem(CANNOT_FOLLOW)?;
    let after = cursor.position();
    let changes = match OpenStream::new(call.clone(), range, Some(after), !once, previous).await {
        Ok(changes) => changes,
        Err(problem) => return Err(explain(&call, &name, &cursor, after, problem).await),
    };
    let batches = stream::try_unfold(Consumer { call, name, cursor, changes }, |mut consumer| async move {
        let delivered = consumer.changes.progress();
        match consumer.next().await {
            Ok(batch) => Ok(batch.map(|batch| (batch, consumer))),
            Err(problem) => {
                let Consumer { call, name, cursor, .. } = consumer;
                Err(explain(&call, &name, &cursor, delivered, problem).await)
            }
        }
    });
    Ok(batches.boxed())
}

impl Consumer {
    async fn next(&mut self) -> Result<Option<proto::FeedBatch>, Problem> {
        let (mut sets, mut count, mut memory) = (Vec::<proto::ChangesResponse>::new(), 0, 0);
        loop {
            let Some(set) = self.changes.next(memory).await? else { return Ok(None) };
            (count, memory) = (count + set.changes.len(), memory + memory_of(&set.changes));
            let upto = Timestamp(set.ts);
            sets.extend(Some(set).filter(|set| !set.changes.is_empty()));
            if sets.is_empty() {
                return Ok(Some(proto::FeedBatch::default()));
            }
            if count >= BATCH_CHANGES || memory >= BATCH_BYTES || !self.changes.has_ready_set() {
                return Ok(Some(proto::FeedBatch { sets, cursor: self.cursor.end_batch(upto).to_string() }));
            }
        }
    }
}

/// Replaces the error for discarded history by the feed's own cause.
async fn explain(
    call: &Call,
    name: &str,
    cursor: &FeedCursor,
    delivered: Timestamp,
    problem: Problem,
) -> Problem {
    if problem.code != Code::TooOld {
        return problem;
    }
    match Box::pin(call.client().resume_feed(name, cursor, delivered)).await {
        Ok(_) => Problem::new(Code::Unavailable, "the stream has fallen behind the feed's position")
            .hint("follow the feed again"),
        Err(error) => Problem::from_error(CANNOT_FOLLOW, &error),
    }
}

fn to_proto(feed: FeedInfo) -> proto::Feed {
    proto::Feed {
        state: feed.state().to_owned(),
        name: feed.name,
        prefix: feed.prefix,
        keep_ms: feed.keep.as_millis() as u64,
        owner: feed.owner,
        position: feed.position.0,
        lag_ms: feed.lag.as_millis() as u64,
        held_bytes: feed.held_bytes,
        error: feed.error.unwrap_or_default(),
    }
}
