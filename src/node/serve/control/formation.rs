//! Serves the formation protocol, and refuses client requests while [`crate::joining::formation`] withholds service.

use bytes::Bytes;
use nodenomad_model::id::NodeId;
use nodenomad_model::schedule::formation::standing::Hold;
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{Failure, FailureCode, FormationReply, FormationRequest, request::Body};
use prost::Message;

use crate::counters::request_metrics::code_name;
use crate::features::audit::{AuditCaller, AuditOutcome};
use crate::serve::NodeRequestHandler;
use crate::serve::failures::failure;

impl NodeRequestHandler {
    pub(crate) async fn serve_formation(&self, from: &dyn Connection, body: Bytes) -> FormationReply {
        let reply = self.formation.answer(from, FormationRequest::decode(body).unwrap_or_default()).await;
        let (description, outcome) = match &reply.join {
            Some(join) if join.refused.is_empty() => {
                (format!("join as {} with the secret", NodeId(join.node)), AuditOutcome::Done)
            }
            None if reply.other_secret => {
                self.counts.joins_refused.inc();
                (
                    "prove the secret".to_owned(),
                    AuditOutcome::Refused(code_name(FailureCode::FailureForbidden)),
                )
            }
            _ => return reply,
        };
        self.audit.record_limited(&AuditCaller::from_connection(from), &description, &outcome, None);
        reply
    }

    /// Fails if this member must not serve the request yet. Requests that an operator needs for a diagnosis pass.
    pub(crate) fn check_formation(&self, body: &Body) -> Result<(), Failure> {
        let Some(hold) = self.formation.hold() else { return Ok(()) };
        let code = match (hold, body) {
            (_, Body::Status(_) | Body::Digest(_) | Body::Audit(_) | Body::History(_)) => return Ok(()),
            // This failure code makes the client try another node.
            (Hold::Behind(_), _) => FailureCode::FailureNotLeader,
            (_, Body::Map(_) | Body::Monitor(_)) => return Ok(()),
            (Hold::Closed { .. } | Hold::NoMetadata, Body::Admin(_)) => return Ok(()),
            (Hold::NoMetadata, _) => FailureCode::FailureNotLeader,
            (Hold::Closed { .. } | Hold::Unchecked, _) => FailureCode::FailureBusy,
        };
        Err(failure(code, format!("not ready: {hold}")))
    }
}
