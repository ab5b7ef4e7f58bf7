//! Serves the extensions of requests, whose results are fields of the reply beside its body.

use nodenomad_model::wire::Write;
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{AdminReply, Get, MonitorReply, MonitorRequest, Reply, StatusReply, reply};

use super::NodeRequestHandler;
use super::client_request::ClientCall;
use super::failures::HandlerResult;
use super::shared_writes::take_refusals;

/// What a handler adds to its reply, apart from the body that it returns.
#[derive(Default)]
pub(crate) struct PendingReply {
    /// Whether a successful status or monitor reply gets the workers of its nodes.
    pub with_workers: bool,
    /// Boxed, because every request in progress has this value.
    reply: Option<Box<Reply>>,
}

impl PendingReply {
    /// How many of the request's `callers` get `result`. The others were skipped, or did not fit in the response.
    pub fn answered(&self, callers: usize, result: &HandlerResult) -> usize {
        let included = match result {
            Ok(reply::Body::Get(found)) => callers.min(1 + found.more.len()),
            _ => callers,
        };
        let skipped = self.reply.as_ref().map_or(0, |reply| {
            reply.skipped_keys.len() + reply.write_outcomes.iter().filter(|it| it.kind.is_none()).count()
        });
        included.saturating_sub(skipped)
    }

    /// Whether the reply has results of shared writes, which must not wait for those that were skipped.
    pub fn has_applied_writes(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| reply.write_outcomes.iter().any(|it| it.kind.is_some()))
    }

    /// Stores the response to an admin request without a body, and returns the empty body of its reply.
    pub fn admin_reply(&mut self, response: Reply) -> reply::Body {
        self.reply = Some(Box::new(response));
        reply::Body::Admin(AdminReply::default())
    }
}

impl NodeRequestHandler {
    /// Serves a request for this node's status and stop evidence.
    pub(super) async fn status_with_stop_evidence(&self, pending: &mut PendingReply) -> HandlerResult {
        // The caller compares the log indexes of all members, so they are read before the heartbeats, whose duration varies.
        let status = StatusReply { nodes: vec![self.reports.own_status()], now: self.clock.peek().0 };
        let stop_evidence = Some(Box::new(self.stop_evidence().await));
        pending.reply = Some(Box::new(Reply { stop_evidence, ..Reply::default() }));
        Ok(reply::Body::Status(status))
    }

    /// Serves a monitor request. A caller that asks for the workers also gets its view of the key space.
    pub(super) async fn serve_monitor(
        &self,
        caller: &Peer,
        request: MonitorRequest,
        pending: &mut PendingReply,
    ) -> HandlerResult {
        let body = self.monitor(&request, pending.with_workers).await?;
        if pending.with_workers {
            let key_space = Some(Box::new(self.key_space(caller, self.reports.busiest_shards())));
            pending.reply = Some(Box::new(Reply { key_space, ..Reply::default() }));
        }
        Ok(body)
    }

    /// Serves a get whose keys have separate callers. `shards` has the shard of each key, if they differ.
    pub(super) async fn serve_shared_get(
        &self,
        call: ClientCall<'_>,
        get: Get,
        shards: Option<Vec<u64>>,
        pending: &mut PendingReply,
    ) -> HandlerResult {
        let (found, skipped_keys) = match shards {
            Some(shards) => self.get_across_shards(&get, &shards, call.deadline).await?,
            None => self.get_each(&get).await?,
        };
        pending.reply = Some(Box::new(Reply { skipped_keys, ..Reply::default() }));
        Ok(reply::Body::Get(found))
    }

    /// Serves a write request whose writes are in its extension.
    pub(super) async fn serve_shared_writes(
        &self,
        call: ClientCall<'_>,
        shard: u64,
        writes: Vec<Write>,
        pending: &mut PendingReply,
    ) -> HandlerResult {
        let mut write_outcomes = self.write_each(call, shard, writes).await?;
        let refusal = take_refusals(&mut write_outcomes);
        pending.reply = Some(Box::new(Reply { write_outcomes, ..Reply::default() }));
        Ok(reply::Body::Write(refusal))
    }

    /// Returns the reply with `result`, and with what its handler has added.
    pub(super) fn complete_reply(&self, result: HandlerResult, pending: PendingReply) -> Reply {
        let mut reply = self.reply(result);
        if let Some(added) = pending.reply {
            reply = Reply { stamp: reply.stamp, body: reply.body, ..*added };
        }
        if pending.with_workers
            && let Some(
                reply::Body::Status(StatusReply { nodes, .. })
                | reply::Body::Monitor(MonitorReply { nodes, .. }),
            ) = &reply.body
        {
            reply.workers = self.reports.workers_of(nodes);
            reply.evidence = self.reports.evidence_of(nodes);
        }
        reply
    }
}
