//! Passes authorized requests to the node's outbox ([`crate::outbox`]), and audits the changes that operators make.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Class, Conflict};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{ClassChange, Failure, FailureCode, OutboxRequest, reply};
use tokio::time::{Instant, timeout};

use super::NodeRequestHandler;
use super::access::permissions::{RequiredPermission, is_permitted};
use super::data::function_rows::merge_function_key;
use super::failures::{HandlerResult, failure, forbidden, invalid, replaying};
use crate::counters::request_metrics::code_name;
use crate::features::audit::{AuditCaller, AuditOutcome};

impl NodeRequestHandler {
    pub(super) async fn serve_outbox(
        &self,
        from: &dyn Connection,
        id: u64,
        request: OutboxRequest,
    ) -> HandlerResult {
        let body = request.body.ok_or_else(|| invalid(UNKNOWN_REQUEST))?;
        let (user, caller) = match (from.peer(), request.on_behalf_of) {
            // The outbox checks the user's permission for the key of each dead letter.
            (Peer::Node(_), Some(_)) if self.is_replaying() => return Err(replaying()),
            (Peer::Node(_), Some(caller)) => {
                (Some(caller.user.clone()).filter(|user| !user.is_empty()), AuditCaller::from(&caller))
            }
            (_, Some(_)) => {
                let message = "only a member can make a request on behalf of a user";
                let denied = AuditOutcome::Refused(code_name(FailureCode::FailureForbidden));
                self.audit.record_limited(
                    &AuditCaller::from_connection(from),
                    "use the outbox",
                    &denied,
                    Some(id),
                );
                return Err(forbidden(message));
            }
            (Peer::Client(name), None) => (Some(name.clone()), AuditCaller::from_connection(from)),
            (_, None) => (None, AuditCaller::from_connection(from)),
        };
        // This failure code makes the client try another node.
        let absent = || failure(FailureCode::FailureNotLeader, "the outbox of this node is not running");
        let outbox = self.counts.outbox.service().ok_or_else(absent)?;
        let change = describe_change(&body);
        let result = outbox.serve(user, body).await;
        if let Some(change) = change {
            let outcome = match &result {
                Ok(_) => AuditOutcome::Done,
                Err(failure) => AuditOutcome::Refused(code_name(failure.code())),
            };
            self.audit.record_limited(&caller, &change, &outcome, Some(id));
        }
        result.map(|reply| reply::Body::Outbox(Box::new(reply)))
    }

    /// Refuses to give `writes=available` to a stream with consumer groups. A client checks that first, and without a
    /// time limit, unless it is older or its user may not read the keys. For that user, the refusal names no key.
    pub(super) async fn check_consumers(
        &self,
        change: &ClassChange,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let outbox = self.counts.outbox.service().filter(|_| self.metadata.leader_term().is_some());
        let Some(outbox) = outbox else { return Ok(()) };
        // The change itself needs the other half of the time.
        let limit = deadline.saturating_duration_since(Instant::now()) / 2;
        match timeout(limit, outbox.cuts_off_consumers(change.clone())).await {
            Ok(true) => Err(invalid(
                "a stream under this prefix has consumer groups, which do not work with writes=available; give the \
                 stream its own class, or remove its groups with XGROUP DESTROY",
            )),
            Ok(false) | Err(_) => Ok(()),
        }
    }

    /// Returns a warning if a class names a merge function that does not exist. The caller may lack the permission to
    /// find that out.
    pub(super) async fn missing_merge_function(
        &self,
        change: &ClassChange,
        deadline: Instant,
    ) -> Option<String> {
        self.metadata.leader_term()?;
        let Conflict::Merge(name) = Class::parse(&change.class, &change.options).ok()?.conflict else {
            return None;
        };
        // The function's shard may be unavailable, and the change itself needs most of the time.
        let limit = deadline.saturating_duration_since(Instant::now()) / 8;
        let key = merge_function_key(&name);
        let found =
            timeout(limit, self.transactions.read(&key, Timestamp::ZERO, deadline)).await.ok()?.ok()?;
        found.is_none().then(|| {
            format!(
                "the merge function {name} does not exist, so conflicting puts under `{}` cannot be merged; store it with \
                 nomad outbox merge put {name} FILE",
                change.prefix.escape_ascii()
            )
        })
    }

    /// Whether a user has a permission for a key now. The outbox asks when it delivers a write, which can be long
    /// after the request was authorized.
    pub fn user_is_permitted(&self, user: &str, verb: Verb, key: &[u8]) -> bool {
        is_permitted(&self.view.current().access, Some(user), RequiredPermission::Key(verb, key))
    }
}

fn describe_change(body: &Body) -> Option<String> {
    match body {
        Body::Apply(number) => Some(format!("apply dead letter {number}")),
        Body::Discard(number) => Some(format!("drop dead letter {number}")),
        Body::Skip(lane) => Some(format!("drop the lost writes of lane n{}/{}", lane.node, lane.number)),
        Body::FunctionSet(function) => {
            let name: String = function.name.chars().take(64).collect();
            Some(format!("change merge function {name}"))
        }
        _ => None,
    }
}
