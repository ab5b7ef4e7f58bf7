//! The node's request type, which decides once what the body of a request and its extension mean.
//!
//! A new extension or [`RequestKind`] does not compile until each of these exhaustive matches has an arm for it:
//!
//! | property | match |
//! |---|---|
//! | the bodies that it can accompany | [`RequestKind::decode`] |
//! | permission, audit entry | [`super::request_rules`] |
//! | admission gate | [`super::admission`] |
//! | handler | [`super::clients`] |
//!
//! A gateway authorizes a body before it is sent. All bodies therefore keep their wire type, and those without an
//! extension share the variant [`RequestKind::Plain`].
//!
//! ## Invariants and what guards each
//!
//! - An extension has no effect on a body that it cannot accompany: guarded by
//!   `node::serve::client_request::tests::an_extension_counts_only_with_its_own_bodies`.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use nodenomad_model::jobs::data_job::JobClaim;
use nodenomad_model::jobs::data_job::wire::JobsRequest;
use nodenomad_model::requests::shared_write::SHARED_WRITES_MAX;
use nodenomad_model::wire::{CredentialRecord, Write};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::request::{Body, Extension};
use nodenomad_net::wire::{
    AdminRequest, CatalogRequest, RecoverRequest, RequestContext, ScrubRequest, StatusRequest, WriteRequest,
};
use tokio::time::Instant;

use super::data::reads::PARALLEL_READS_MAX;

/// A decoded client request.
pub(crate) struct ClientRequest {
    /// The body of the envelope. Every request is routed by it, and needs its permissions.
    pub body: Body,
    pub kind: RequestKind,
}

/// What a request asks for beyond its envelope.
pub(crate) enum RequestKind {
    /// The envelope is the whole request.
    Plain,
    /// A get whose keys have separate callers.
    SharedGet,
    /// A shared get with the shard of each key, in place of the shard of its envelope.
    GetAcrossShards(Vec<u64>),
    /// At least one write, in place of the write of a write request.
    SharedWrites { shard: u64, writes: Vec<Write> },
    /// A status or monitor request that also asks for the workers.
    WithWorkers,
    /// A request for this node's status and stop evidence.
    StopEvidence,
    /// A debug request that a member's gateway makes for this user.
    DebugForUser(String),
    /// An admin request with which a job changes a definition.
    AdminForJob(JobClaim),
    /// An admin request with the credentials of a new user.
    AdminWithCredentials(Vec<CredentialRecord>),
    /// A request about data jobs, in place of the body of an admin request.
    Jobs(Box<JobsRequest>),
    /// A read of the catalog, in place of the body of an admin request.
    Catalog(Box<CatalogRequest>),
    /// A request about scrubs, in place of the body of an admin request.
    Scrub(Box<ScrubRequest>),
    /// A request about the recovery of shards, in place of the body of an admin request.
    Recover(Box<RecoverRequest>),
}

/// The connection, the ID and the options of a request.
#[derive(Clone, Copy)]
pub(crate) struct ClientCall<'a> {
    pub from: &'a dyn Connection,
    pub id: u64,
    pub deadline: Instant,
    pub context: &'a RequestContext,
}

impl ClientRequest {
    /// Ignores an extension that cannot accompany `body`.
    pub fn new(body: Body, extension: Option<Extension>) -> ClientRequest {
        let kind = extension.and_then(|extension| RequestKind::decode(&body, extension));
        ClientRequest { body, kind: kind.unwrap_or(RequestKind::Plain) }
    }

    /// The writes that share the request. Empty for any other request.
    pub fn shared_writes(&self) -> &[Write] {
        if let RequestKind::SharedWrites { writes, .. } = &self.kind { writes } else { &[] }
    }

    /// How many gets or writes share the request, or 1 for any other request.
    pub fn callers(&self) -> usize {
        if let (RequestKind::SharedGet | RequestKind::GetAcrossShards(_), Body::Get(get)) =
            (&self.kind, &self.body)
        {
            return (1 + get.more.len()).min(PARALLEL_READS_MAX);
        }
        self.shared_writes().len().clamp(1, SHARED_WRITES_MAX)
    }
}

impl RequestKind {
    /// Returns `None` if `extension` cannot accompany `body`.
    fn decode(body: &Body, extension: Extension) -> Option<RequestKind> {
        let is_admin = matches!(body, Body::Admin(_));
        let is_empty_admin = matches!(body, Body::Admin(AdminRequest { body: None, .. }));
        match extension {
            Extension::SharedGet(is_shared) => {
                (is_shared && matches!(body, Body::Get(_))).then_some(Self::SharedGet)
            }
            Extension::KeyShards(keys) => {
                matches!(body, Body::Get(_)).then_some(Self::GetAcrossShards(keys.shards))
            }
            Extension::SharedWrites(shared) => {
                let Body::Write(WriteRequest { shard, write: None }) = *body else { return None };
                (!shared.writes.is_empty()).then_some(Self::SharedWrites { shard, writes: shared.writes })
            }
            Extension::Workers(_) => {
                matches!(body, Body::Status(_) | Body::Monitor(_)).then_some(Self::WithWorkers)
            }
            Extension::StopEvidence(_) => {
                matches!(body, Body::Status(StatusRequest { cluster: false })).then_some(Self::StopEvidence)
            }
            Extension::SlowLogReader(user) => {
                matches!(body, Body::Debug(_)).then_some(Self::DebugForUser(user))
            }
            Extension::Claim(claim) => is_admin.then_some(Self::AdminForJob(*claim)),
            Extension::Credentials(restored) => {
                is_admin.then_some(Self::AdminWithCredentials(restored.credentials))
            }
            Extension::Jobs(request) => is_empty_admin.then_some(Self::Jobs(request)),
            Extension::Catalog(request) => is_empty_admin.then_some(Self::Catalog(request)),
            Extension::Scrub(request) => is_empty_admin.then_some(Self::Scrub(request)),
            Extension::Recover(request) => is_empty_admin.then_some(Self::Recover(request)),
        }
    }
}

/// The user whose permissions apply to an admin request, or `None` for a member's own request.
pub(super) fn acting_user<'a>(from: &'a dyn Connection, body: &'a Body) -> Option<&'a str> {
    if let Body::Admin(AdminRequest { on_behalf_of: Some(caller), .. }) = body {
        return Some(&caller.user);
    }
    match from.peer() {
        Peer::Client(name) => Some(name),
        Peer::Node(_) | Peer::Stranger => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::{SharedWrites, admin_request};

    #[test]
    fn an_extension_counts_only_with_its_own_bodies() {
        let list = Some(admin_request::Body::TokenList(Default::default()));
        let bodies = [
            ("get", Body::Get(Default::default())),
            ("write", Body::Write(WriteRequest { shard: 1, write: Some(Write::default()) })),
            ("empty write", Body::Write(Default::default())),
            ("map", Body::Map(Default::default())),
            ("node status", Body::Status(StatusRequest { cluster: false })),
            ("cluster status", Body::Status(StatusRequest { cluster: true })),
            ("monitor", Body::Monitor(Default::default())),
            ("debug", Body::Debug(Default::default())),
            ("admin", Body::Admin(AdminRequest { body: list, on_behalf_of: None })),
            ("empty admin", Body::Admin(Default::default())),
        ];
        for (extension, expected) in [
            (Extension::SharedGet(true), "get"),
            (Extension::SharedGet(false), ""),
            (Extension::KeyShards(Default::default()), "get"),
            (Extension::SharedWrites(SharedWrites { writes: vec![Write::default()] }), "empty write"),
            (Extension::SharedWrites(Default::default()), ""),
            (Extension::Workers(Default::default()), "node status, cluster status, monitor"),
            (Extension::StopEvidence(Default::default()), "node status"),
            (Extension::SlowLogReader("ann".to_owned()), "debug"),
            (Extension::Claim(Default::default()), "admin, empty admin"),
            (Extension::Credentials(Default::default()), "admin, empty admin"),
            (Extension::Jobs(Default::default()), "empty admin"),
            (Extension::Catalog(Default::default()), "empty admin"),
            (Extension::Scrub(Default::default()), "empty admin"),
            (Extension::Recover(Default::default()), "empty admin"),
        ] {
            let accompanied: Vec<&str> = bodies
                .iter()
                .filter_map(|(name, body)| RequestKind::decode(body, extension.clone()).map(|_| *name))
                .collect();
            assert_eq!(accompanied.join(", "), expected, "{extension:?}");
        }
    }
}
