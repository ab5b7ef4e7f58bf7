//! Serves change feed (watch) requests by long polling (`proto/feed.proto`).
//!
//! The number of waiting requests is bounded. Beyond the limit, a request immediately gets the changes that
//! are available, and the client polls again shortly afterward.

use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{Change, ChangeKind, ChangePage, VersionQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::shard::evaluate::to_row;
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::Span;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{
    self, ChangesReply, ChangesRequest, Failure, VersionsReply, VersionsRequest, reply,
};
use nodenomad_schema::index::{PROGRESS_ID, parse_key};

use super::function_rows::is_source_range;
use crate::features::change_feed::{ChangeFeedServer, ChangeRequest};
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, forbidden, invalid};

/// Maximum number of pending watch requests per node.
pub const WATCHERS_MAX: usize = 8 * 1024;
/// Maximum size of the changes in one response, in bytes. A single larger change is still sent, on its own.
const REPLY_MAX_BYTES: usize = 8 << 20;
/// Maximum time that a watch request waits for changes.
const WAIT_MAX: Duration = Duration::from_secs(30);

impl NodeRequestHandler {
    pub(crate) async fn changes(&self, request: ChangesRequest) -> HandlerResult {
        let range = user_range(request.start, request.end)?;
        let replica = self.shard(request.shard)?;
        let permit = self.watch_permits.try_acquire().ok();
        let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let query = ChangeRequest {
            range,
            after: Timestamp(request.after),
            resolve_upto: Some(Timestamp(request.settle)).filter(|settle| *settle > Timestamp::ZERO),
            wait: if permit.is_some() { wait } else { Duration::ZERO },
        };
        let feeds = ChangeFeedServer { transactions: &self.transactions, clock: &self.clock };
        let page = feeds.changes(&replica, &query).await.map_err(|error| self.read_failure(error))?;
        Ok(reply::Body::Changes(changes_reply(page)))
    }

    pub(crate) async fn versions(&self, request: VersionsRequest) -> HandlerResult {
        let is_logged =
            is_source_range(&request.start, &request.end) || is_progress_range(&request.start, &request.end);
        let range = match is_logged {
            true => range_of(Span { start: request.start, end: request.end }).map_err(invalid)?,
            false => user_range(request.start, request.end)?,
        };
        let query = VersionQuery {
            range,
            start_stamp: Timestamp(request.start_stamp),
            after: Timestamp(request.after),
            upto: Timestamp(request.upto),
        };
        let replica = self.shard(request.shard)?;
        let feeds = ChangeFeedServer { transactions: &self.transactions, clock: &self.clock };
        let page = feeds.versions(&replica, query).await.map_err(|error| self.read_failure(error))?;
        let versions = page
            .versions
            .iter()
            .map(|(key, version)| wire::KeyVersion { key: key.to_bytes(), version: Some(to_row(version)) });
        let (next, next_stamp) =
            page.next.as_ref().map(|(key, stamp)| (key.to_bytes(), stamp.0)).unwrap_or_default();
        Ok(reply::Body::Versions(VersionsReply { versions: versions.collect(), next, next_stamp }))
    }
}

/// Whether a range has only the migration progress of one schema, which the readers of that schema's rows may read.
fn is_progress_range(start: &[u8], end: &[u8]) -> bool {
    start < end && matches!(parse_key(start), Some((_, PROGRESS_ID))) && parse_key(start) == parse_key(end)
}

fn user_range(start: bytes::Bytes, end: bytes::Bytes) -> Result<KeyRange, Failure> {
    let range = range_of(Span { start, end }).map_err(invalid)?.without_hidden();
    if range.start.is_system() || range.is_empty() {
        return Err(forbidden("system keys cannot be watched"));
    }
    Ok(range)
}

/// Builds a reply from as much of a page as fits. A single transaction may have written more than that.
fn changes_reply(ChangePage { mut changes, settled }: ChangePage) -> ChangesReply {
    let mut bytes = 0;
    let beyond = changes.iter().position(|change| {
        bytes += change.bytes();
        bytes > knob(Knob::WatchReplyBytes, REPLY_MAX_BYTES)
    });
    let fitting = beyond.map_or(changes.len(), |beyond| beyond.max(1));
    let (settled, rest) = match changes.get(fitting) {
        Some(next) => (next.stamp, next.key.to_bytes()),
        None => (settled, bytes::Bytes::new()),
    };
    changes.truncate(fitting);
    ChangesReply { changes: changes.into_iter().map(to_wire_change).collect(), settled: settled.0, rest }
}

fn to_wire_change(change: Change) -> wire::Change {
    let (kind, value, expires_at_ms) = match change.kind {
        ChangeKind::Put { value, expires_at_ms } => {
            (wire::ChangeKind::ChangePut, value, expires_at_ms.unwrap_or(0))
        }
        ChangeKind::Collection => (wire::ChangeKind::ChangeCollection, bytes::Bytes::new(), 0),
        ChangeKind::Deleted => (wire::ChangeKind::ChangeDeleted, bytes::Bytes::new(), 0),
        ChangeKind::Expired => (wire::ChangeKind::ChangeExpired, bytes::Bytes::new(), 0),
    };
    wire::Change {
        key: change.key.to_bytes(),
        stamp: change.stamp.0,
        kind: kind.into(),
        value,
        expires_at_ms,
    }
}
