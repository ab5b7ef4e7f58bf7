//! Builds the trailer of a reply ([`nodenomad_net::trailer`]).

use nodenomad_model::wire::Write;
use nodenomad_net::trailer::ReplyTrailer;
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{AdminReply, Get, MonitorReply, MonitorRequest, Reply, StatusReply, reply};

use super::NodeRequestHandler;
use super::client_request::ClientCall;
use super::failures::HandlerResult;
use super::shared_writes::take_refusals;

/// What a handler adds to the trailer of its reply.
#[derive(Default)]
pub(super) struct PendingTrailer {
    /// Whether a successful status or monitor reply gets the workers of its nodes.
    pub with_workers: bool,
    /// Boxed, because every request in progress has this value.
    reply: Option<Box<ReplyTrailer>>,
}

impl PendingTrailer {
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

    /// Stores the response to an admin request without a body, and returns the empty envelope for it.
    pub fn admin_reply(&mut self, response: ReplyTrailer) -> reply::Body {
        self.reply = Some(Box::new(response));
        reply::Body::Admin(AdminReply::default())
    }
}

impl NodeRequestHandler {
    /// Serves a request for this node's status and stop evidence.
    pub(super) async fn status_with_stop_evidence(&self, pending: &mut PendingTrailer) -> HandlerResult {
        // The caller compares the log indexes of all members, so they are read before the heartbeats, whose duration varies.
        let status = StatusReply { nodes: vec![self.reports.own_status()], now: self.clock.peek().0 };
        let stop_evidence = Some(Box::new(self.stop_evidence().await));
        pending.reply = Some(Box::new(ReplyTrailer { stop_evidence, ..ReplyTrailer::default() }));
        Ok(reply::Body::Status(status))
    }

    /// Serves a monitor request. A caller that reads the trailer also gets its view of the key space.
    pub(super) async fn serve_monitor(
        &self,
        caller: &Peer,
        request: MonitorRequest,
        pending: &mut PendingTrailer,
    ) -> HandlerResult {
        let body = self.monitor(&request, pending.with_workers).await?;
        if pending.with_workers {
            let key_space = Some(Box::new(self.key_space(caller, self.reports.busiest_shards())));
            pending.reply = Some(Box::new(ReplyTrailer { key_space, ..ReplyTrailer::default() }));
        }
        Ok(body)
    }

    /// Serves a get whose keys have separate callers. `shards` has the shard of each key, if they differ.
    pub(super) async fn serve_shared_get(
        &self,
        call: ClientCall<'_>,
        get: Get,
        shards: Option<Vec<u64>>,
        pending: &mut PendingTrailer,
    ) -> HandlerResult {
        let (found, skipped_keys) = match shards {
            Some(shards) => self.get_across_shards(&get, &shards, call.deadline).await?,
            None => self.get_each(&get).await?,
        };
        pending.reply = Some(Box::new(ReplyTrailer { skipped_keys, ..ReplyTrailer::default() }));
        Ok(reply::Body::Get(found))
    }

    /// Serves a write request whose writes are in its trailer.
    pub(super) async fn serve_shared_writes(
        &self,
        call: ClientCall<'_>,
        shard: u64,
        writes: Vec<Write>,
        pending: &mut PendingTrailer,
    ) -> HandlerResult {
        let mut write_outcomes = self.write_each(call, shard, writes).await?;
        let refusal = take_refusals(&mut write_outcomes);
        pending.reply = Some(Box::new(ReplyTrailer { write_outcomes, ..ReplyTrailer::default() }));
        Ok(reply::Body::Write(refusal))
    }

    /// Returns the trailer of `reply`.
    pub(super) fn reply_trailer(&self, pending: PendingTrailer, reply: &Reply) -> ReplyTrailer {
        let trailer = match &reply.body {
            Some(
                reply::Body::Status(StatusReply { nodes, .. })
                | reply::Body::Monitor(MonitorReply { nodes, .. }),
            ) if pending.with_workers => ReplyTrailer {
                workers: self.reports.workers_of(nodes),
                evidence: self.reports.evidence_of(nodes),
                key_space: pending.reply.and_then(|reply| reply.key_space),
                ..ReplyTrailer::default()
            },
            _ => pending.reply.map(|reply| *reply).unwrap_or_default(),
        };
        ReplyTrailer {
            time_lead_ms: self.clock.lead_ms(),
            time_step_ms: self.clock.pending_step().ms,
            ..trailer
        }
    }
}
