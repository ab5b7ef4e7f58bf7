//! The permission and the audit entry of each [`RequestKind`].
//!
//! The node applies these rules before it calls the handler, and after it has authorized the envelope
//! ([`super::access::permissions`]). An admin request without a body needs no permission there, and neither does a write request
//! without a write. A gateway sends requests as a member, and names its user only in admin and outbox requests.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use nodenomad_net::transport::Connection;
use nodenomad_net::wire::Failure;

use super::NodeRequestHandler;
use super::client_request::{ClientRequest, RequestKind, acting_user};
use super::control::data_jobs::describe_job_request;
use super::control::recovery::describe_recover_request;

/// What the audit log records of a request.
pub(super) enum AuditRule {
    /// The same as for the envelope without an extension.
    Envelope,
    /// This description, with any outcome.
    Always(String),
    /// This description, if the caller lacks a permission.
    IfDenied(&'static str),
}

impl NodeRequestHandler {
    /// Checks the permission.
    pub(super) async fn check_rules(
        &self,
        from: &dyn Connection,
        request: &ClientRequest,
    ) -> Result<(), Failure> {
        let user = acting_user(from, &request.body);
        match &request.kind {
            // The permissions of the envelope are enough.
            RequestKind::Plain
            | RequestKind::SharedGet
            | RequestKind::GetAcrossShards(_)
            | RequestKind::WithWorkers
            | RequestKind::StopEvidence
            | RequestKind::DebugForUser(_)
            | RequestKind::AdminWithCredentials(_) => {}
            // The handler authorizes each write by itself, so that a forbidden write fails alone.
            RequestKind::SharedWrites { .. } => {}
            RequestKind::AdminForJob(claim) => self.check_job_claim(from.peer(), *claim)?,
            // The permissions depend on the job's plan, so the controller checks them, against current metadata.
            RequestKind::Jobs(_) => self.sync_meta_leader().await?,
            RequestKind::Catalog(catalog) => self.authorize_catalog(catalog, user).await?,
            RequestKind::Scrub(scrub) => self.authorize_scrub(scrub, user).await?,
            RequestKind::Recover(recover) => self.authorize_recover(recover, user).await?,
        }
        Ok(())
    }
}

impl RequestKind {
    pub(super) fn audit_rule(&self) -> AuditRule {
        use AuditRule::{Always, Envelope, IfDenied};
        match self {
            Self::Plain
            | Self::SharedGet
            | Self::GetAcrossShards(_)
            | Self::WithWorkers
            | Self::StopEvidence
            | Self::DebugForUser(_)
            | Self::AdminForJob(_)
            | Self::AdminWithCredentials(_) => Envelope,
            // A forbidden write is audited when its client sends it again alone.
            Self::SharedWrites { .. } => Envelope,
            Self::Jobs(jobs) => describe_job_request(jobs).map_or(IfDenied("plan or follow a job"), Always),
            Self::Catalog(_) => IfDenied("read the catalog"),
            Self::Scrub(scrub) if scrub.start => Always("scrub shards".to_owned()),
            Self::Scrub(_) => IfDenied("follow a scrub"),
            Self::Recover(recover) => {
                describe_recover_request(recover).map_or(IfDenied("plan or follow a recovery"), Always)
            }
        }
    }
}
