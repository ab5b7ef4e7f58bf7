//! Serves the requests that arrive in the trailer of a client request ([`nodenomad_net::trailer`]).
//!
//! A request for the workers is served only with the successful reply to a request that it may accompany. It therefore
//! needs the permission of that request, and adds nothing to a refusal. The requests about jobs and the catalog replace
//! the missing body of an admin request, which an earlier release refuses as unknown.

use tokio::time::Instant;

use nodenomad_model::data_job::JobClaim;
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::shared_write::SHARED_WRITES_MAX;
use nodenomad_model::wire::{CredentialRecord, Outcome, Write};
use nodenomad_net::trailer::{ReplyTrailer, RequestTrailer, request_trailer};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{AdminReply, Get, MonitorReply, Reply, StatusReply, reply, request};

use super::NodeRequestHandler;
use super::data_jobs::describe_job_request;
use super::failures::{HandlerResult, invalid};
use super::reads::PARALLEL_READS_MAX;
use super::recovery::describe_recover_request;

/// The trailers of one request and of its reply.
#[derive(Default)]
pub(super) struct Trailers {
    request: RequestTrailer,
    /// Boxed, because every request in progress has this value.
    reply: Option<Box<ReplyTrailer>>,
}

impl Trailers {
    pub fn new(request: RequestTrailer) -> Trailers {
        Trailers { request, reply: None }
    }

    /// Whether a status or monitor request needs a quorum. Its client can manage without the response. A client of
    /// release 0.3.0 sends no trailer, and has no other source while there is no quorum.
    pub fn needs_quorum(&self) -> bool {
        matches!(self.request.body, Some(request_trailer::Body::Workers(_)))
    }

    pub fn asks_for_stop_evidence(&self) -> bool {
        matches!(self.request.body, Some(request_trailer::Body::StopEvidence(_)))
    }

    pub fn is_shared_get(&self) -> bool {
        matches!(self.request.body, Some(request_trailer::Body::SharedGet(true)))
    }

    /// The writes that share the request. Empty for any other request.
    pub fn shared_writes(&self) -> &[Write] {
        match &self.request.body {
            Some(request_trailer::Body::SharedWrites(shared)) => &shared.writes,
            _ => &[],
        }
    }

    /// How many gets or writes share the request, or 1 for any other request.
    pub fn callers(&self, body: &request::Body) -> usize {
        match body {
            request::Body::Get(get) if self.is_shared_get() => (1 + get.more.len()).min(PARALLEL_READS_MAX),
            request::Body::Write(_) => self.shared_writes().len().clamp(1, SHARED_WRITES_MAX),
            _ => 1,
        }
    }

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

    /// The user for whom a member's gateway reads the slow-request log.
    pub fn slow_log_reader(&self) -> Option<&str> {
        let Some(request_trailer::Body::SlowLogReader(user)) = &self.request.body else { return None };
        Some(user.as_str())
    }

    /// The job for which an admin request changes a definition.
    pub fn claim(&self) -> Option<JobClaim> {
        if let Some(request_trailer::Body::Claim(claim)) = &self.request.body { Some(**claim) } else { None }
    }

    /// The credentials that accompany a new user.
    pub fn credentials(&self) -> Vec<CredentialRecord> {
        let Some(request_trailer::Body::Credentials(restored)) = &self.request.body else {
            return Vec::new();
        };
        restored.credentials.clone()
    }

    /// Describes the change that the trailer requests, for the audit log.
    pub fn describe_change(&self) -> Option<String> {
        if let Some(request_trailer::Body::Scrub(request)) = &self.request.body {
            return request.start.then(|| "scrub shards".to_owned());
        }
        if let Some(request_trailer::Body::Recover(request)) = &self.request.body {
            return describe_recover_request(request);
        }
        let Some(request_trailer::Body::Jobs(request)) = &self.request.body else { return None };
        describe_job_request(request)
    }
}

impl NodeRequestHandler {
    /// Serves an admin request whose body is in its trailer. `user` is `None` for a member.
    pub(super) async fn serve_admin_trailer(
        &self,
        trailers: &mut Trailers,
        user: Option<&str>,
        deadline: Instant,
    ) -> HandlerResult {
        let mut reply = Box::<ReplyTrailer>::default();
        match &trailers.request.body {
            Some(request_trailer::Body::Jobs(request)) => {
                reply.jobs = Some(Box::new(self.serve_jobs(request, user, deadline).await?));
            }
            Some(request_trailer::Body::Catalog(request)) => {
                reply.catalog = Some(Box::new(self.serve_catalog(request, user).await?));
            }
            Some(request_trailer::Body::Scrub(request)) => {
                reply.scrub = Some(Box::new(self.serve_scrub(request, user).await?));
            }
            Some(request_trailer::Body::Recover(request)) => {
                reply.recover = Some(Box::new(self.serve_recover(request, user).await?));
            }
            _ => return Err(invalid(UNKNOWN_REQUEST)),
        }
        trailers.reply = Some(reply);
        Ok(reply::Body::Admin(AdminReply::default()))
    }

    /// Serves a request for this node's status and stop evidence.
    pub(super) async fn status_with_stop_evidence(&self, trailers: &mut Trailers) -> HandlerResult {
        // The caller compares the log indexes of all members, so they are read before the heartbeats, whose duration varies.
        let status = StatusReply { nodes: vec![self.reports.own_status()], now: self.clock.peek().0 };
        let stop_evidence = Some(Box::new(self.stop_evidence().await));
        trailers.reply = Some(Box::new(ReplyTrailer { stop_evidence, ..ReplyTrailer::default() }));
        Ok(reply::Body::Status(status))
    }

    /// Serves a get whose keys have separate callers.
    pub(super) async fn serve_shared_get(&self, get: Get, trailers: &mut Trailers) -> HandlerResult {
        let (found, skipped_keys) = self.get_each(&get).await?;
        trailers.reply = Some(Box::new(ReplyTrailer { skipped_keys, ..ReplyTrailer::default() }));
        Ok(reply::Body::Get(found))
    }

    /// Serves a write request whose writes are in its trailer.
    pub(super) async fn serve_shared_writes(
        &self,
        caller: &Peer,
        shard: u64,
        deadline: Instant,
        trailers: &mut Trailers,
    ) -> HandlerResult {
        let Some(request_trailer::Body::SharedWrites(shared)) = trailers.request.body.take() else {
            return Err(invalid(UNKNOWN_REQUEST));
        };
        let write_outcomes = self.write_each(caller, shard, shared.writes, deadline).await?;
        trailers.reply = Some(Box::new(ReplyTrailer { write_outcomes, ..ReplyTrailer::default() }));
        Ok(reply::Body::Write(Outcome::default()))
    }

    /// Returns the trailer of `reply`.
    pub(super) fn reply_trailer(&self, trailers: Trailers, reply: &Reply) -> ReplyTrailer {
        let trailer = match (trailers.request.body, &reply.body) {
            (
                Some(request_trailer::Body::Workers(_)),
                Some(
                    reply::Body::Status(StatusReply { nodes, .. })
                    | reply::Body::Monitor(MonitorReply { nodes, .. }),
                ),
            ) => ReplyTrailer {
                workers: self.reports.workers_of(nodes),
                evidence: self.reports.evidence_of(nodes),
                ..ReplyTrailer::default()
            },
            _ => trailers.reply.map(|reply| *reply).unwrap_or_default(),
        };
        ReplyTrailer { time_lead_ms: self.clock.lead_ms(), ..trailer }
    }
}
