//! Requests to the outbox of one node: writes that need no quorum, and reads that need no leader.
//!
//! A client keeps using one node, because a node orders its own writes and shows them in its reads. It moves to
//! another node only if the request certainly had no effect. Outboxes do not deduplicate requests, so a lost response
//! is [`Error::Unknown`].

use std::collections::BTreeMap;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{
    AcceptRequest, AcceptResult, AvailableWrite, OutboxReply, OutboxRequest, reply, request,
};

use crate::error::Error;
use crate::kv::{Client, FoundRow, unexpected_response, value_of};
use crate::request::retry::{Retry, RetryAction, RetryKind};

/// A key as one node sees it: its replica, overlaid with its undelivered writes. It has no consistency guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    /// The key's row, and all pages if it holds a collection. Empty if the key does not exist.
    pub rows: BTreeMap<Key, FoundRow>,
    /// The timestamp at which the replica was read. A write that is based on this read can name it as `seen`.
    pub seen: Timestamp,
    /// The number of the node's writes that were laid over the replica's rows.
    pub pending: u64,
}

impl Client {
    /// Sends writes to prefixes with `writes=available`, and returns for each whether it was committed, only accepted,
    /// or refused. The writes to one key take effect in order. The batch is not atomic.
    ///
    /// Writes to other prefixes are committed in one ordinary transaction. A batch cannot mix both kinds of keys.
    ///
    /// # Errors
    /// [`Error::Unknown`] if any of the writes may take effect. After every other error, none will.
    /// [`Error::Full`] if the outbox is full.
    #[doc(hidden)]
    pub async fn accept(&self, writes: Vec<AvailableWrite>) -> Result<Vec<AcceptResult>, Error> {
        Ok(self.accept_at(writes).await?.1)
    }

    /// Like [`Client::accept`], and also returns the node that responded.
    pub(crate) async fn accept_at(
        &self,
        writes: Vec<AvailableWrite>,
    ) -> Result<(NodeId, Vec<AcceptResult>), Error> {
        // The rest of the time is for the second copy and the response.
        let wait_ms = (self.0.timeout.as_millis() * 3 / 4).try_into().unwrap_or(u32::MAX);
        let count = writes.len();
        match self.call_outbox(Body::Accept(AcceptRequest { writes, wait_ms })).await? {
            (node, reply) if reply.results.len() == count => Ok((node, reply.results)),
            (node, _) => Err(unexpected_response(node)),
        }
    }

    /// Reads a key without a leader, at the node that [`Client::accept`] uses. If that node has no replica of the key,
    /// another node responds.
    pub async fn read_overlay(&self, key: &Key) -> Result<Overlay, Error> {
        let (node, reply) = self.call_outbox(Body::Read(key.to_bytes())).await?;
        let overlay = reply.overlay.ok_or_else(|| unexpected_response(node))?;
        let mut rows = BTreeMap::new();
        for row in overlay.rows {
            let (key, kind) = (Key::from_internal(row.key.clone())?, RowKind::from_number(row.kind));
            rows.insert(key, FoundRow { value: value_of(row), kind });
        }
        Ok(Overlay { rows, seen: Timestamp(overlay.seen), pending: overlay.pending })
    }

    /// Sends a request to the outbox of `node`, or of any node.
    #[doc(hidden)]
    pub async fn outbox(&self, node: Option<NodeId>, body: Body) -> Result<OutboxReply, Error> {
        let Some(node) = node else { return Ok(self.call_outbox(body).await?.1) };
        let (mut retry, request) = self.outbox_request(body);
        outbox_reply(node, self.0.call_member(&mut retry, node, request).await?)
    }

    async fn call_outbox(&self, body: Body) -> Result<(NodeId, OutboxReply), Error> {
        let (mut retry, request) = self.outbox_request(body);
        // The order is fixed for one round, because a failed attempt changes the preference.
        let mut members = Vec::new().into_iter();
        loop {
            let within = retry.attempt()?;
            if members.len() == 0 {
                members = self.0.preferred_members(self.0.local_member()).into_iter();
            }
            let Some(node) = members.next() else {
                let next = retry.no_route();
                self.0.prepare_retry(&mut retry, None, next).await;
                continue;
            };
            match self.0.call(node, request.clone(), within).await {
                Ok(reply) => return Ok((node, outbox_reply(node, reply)?)),
                Err(error) => _ = retry.on_error(error)?,
            }
            self.0.prepare_retry(&mut retry, None, RetryAction::OtherMember).await;
        }
    }

    fn outbox_request(&self, body: Body) -> (Retry, request::Body) {
        let request = OutboxRequest { on_behalf_of: self.0.on_behalf_of(), body: Some(body) };
        let kind = if request.is_change() { RetryKind::Once } else { RetryKind::Read };
        (Retry::new(kind, self.0.timeout), request::Body::Outbox(Box::new(request)))
    }
}

fn outbox_reply(node: NodeId, reply: reply::Body) -> Result<OutboxReply, Error> {
    match reply {
        reply::Body::Outbox(reply) => Ok(*reply),
        _ => Err(unexpected_response(node)),
    }
}
