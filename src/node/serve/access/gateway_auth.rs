//! Authorization of requests that come through a gateway.
//!
//! A gateway's client connects to other nodes with this node's certificate, so this node authorizes each request
//! before it is sent, by the same rules as a native request ([`super::permissions`]). The credential is checked with every
//! request, so a revocation also ends transactions that are in progress. No credential is valid while the node's
//! metadata is history.
//!
//! Unlike a native client, a gateway's caller can read and write the idempotency keys of its own user, whatever its
//! roles are. Gateways build those keys themselves and never accept one from a client.

use std::net::SocketAddr;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::access::{Directory, Verb};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reports::client_table::{ClientId, Protocol};
use nodenomad_net::wire::{
    AdminRequest, Failure, GatewayCall, OnBehalfOf, access_request, admin_request, request,
};

use super::auditing::describe_change;
use super::permissions::{
    PermissionCheck, RequiredPermission, check_feed_position, is_permitted, password_change,
    required_permissions,
};
use crate::features::audit::{AuditCaller, AuditOutcome};
use crate::metadata_view::ClusterMetadata;
use crate::serve::NodeRequestHandler;
use crate::serve::failures::forbidden;

/// The client of a gateway connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayCaller {
    /// The user and the proof. `None` before authentication, which only an insecure cluster does not require.
    pub user: Option<(String, GatewayCredential)>,
    pub address: SocketAddr,
}

/// How a gateway's client has authenticated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GatewayCredential {
    /// The client connects from the loopback interface, and the operator has configured a default user for
    /// such clients.
    Guest,
    /// A token or password. A new password keeps the ID of the old one, so only its creation time differs.
    /// `login` is the expiry time of the ticket, if a browser presents that in their place.
    Secret { id: String, created_at_ms: u64, login: Option<u64> },
    /// The ID of a certificate's key.
    Certificate(String),
}

/// Why a gateway reads keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPurpose {
    /// The caller may see the data.
    ForCaller,
    /// The gateway needs the data to compute a write, as for adding a field to a hash, and does not return it. The
    /// permission to write a key is then enough to read it.
    ForUpdate,
}

impl GatewayCaller {
    pub fn name(&self) -> Option<&str> {
        self.user.as_ref().map(|(name, _)| name.as_str())
    }

    /// The ID of the token, password or certificate with which the caller has authenticated.
    pub fn credential_id(&self) -> Option<&str> {
        match &self.user.as_ref()?.1 {
            GatewayCredential::Guest => None,
            GatewayCredential::Secret { id, .. } | GatewayCredential::Certificate(id) => Some(id),
        }
    }

    /// The client as which the caller's requests are counted.
    pub fn client_id(&self, protocol: Protocol) -> ClientId<'_> {
        ClientId {
            user: self.name().unwrap_or_default(),
            address: self.address.ip().to_canonical(),
            protocol,
        }
    }

    pub fn audit_actor(&self) -> AuditCaller {
        AuditCaller::from(&self.on_behalf_of())
    }

    /// Names this caller in an admin request that the node sends to the meta leader.
    pub fn on_behalf_of(&self) -> OnBehalfOf {
        OnBehalfOf {
            user: self.name().unwrap_or_default().to_owned(),
            credential: self.credential_id().unwrap_or_default().to_owned(),
            address: self.address.to_string(),
        }
    }

    /// Wraps a request for the gateway of another node, which then acts for this caller.
    pub fn to_call(&self, request: Bytes) -> GatewayCall {
        let secret_created_at_ms = match &self.user {
            Some((_, GatewayCredential::Secret { created_at_ms, .. })) => Some(*created_at_ms),
            _ => None,
        };
        GatewayCall { caller: Some(self.on_behalf_of()), secret_created_at_ms, request }
    }

    /// The inverse of [`GatewayCaller::to_call`]. Only members can send such a call.
    pub fn from_call(call: &GatewayCall) -> Option<GatewayCaller> {
        let OnBehalfOf { user, credential: id, address } = call.caller.clone()?;
        let credential = match call.secret_created_at_ms {
            Some(created_at_ms) => GatewayCredential::Secret { id, created_at_ms, login: None },
            None if id.is_empty() => GatewayCredential::Guest,
            None => GatewayCredential::Certificate(id),
        };
        Some(GatewayCaller {
            user: (!user.is_empty()).then_some((user, credential)),
            address: address.parse().ok()?,
        })
    }
}

impl GatewayCredential {
    fn is_valid(&self, access: &Directory, now_ms: impl FnOnce() -> u64) -> bool {
        let (id, created_at_ms, login) = match self {
            GatewayCredential::Guest => return true,
            // Keys need not be registered until permissions are enforced.
            GatewayCredential::Certificate(_) if !access.is_enforced() => return true,
            GatewayCredential::Certificate(id) => (id, None, None),
            GatewayCredential::Secret { id, created_at_ms, login } => (id, Some(*created_at_ms), *login),
        };
        access.credential(id).is_some_and(|known| {
            let now_ms = now_ms();
            !known.is_expired(now_ms)
                && created_at_ms.is_none_or(|at_ms| at_ms == known.created_at_ms)
                && login.is_none_or(|end_ms| now_ms < end_ms && !known.has_login_ended(end_ms))
        })
    }
}

impl NodeRequestHandler {
    /// Whether the caller's credential is still valid, or the cluster requires none.
    pub fn is_authenticated(&self, caller: &GatewayCaller) -> bool {
        self.has_valid_credential(caller, &self.view.current())
    }

    /// Whether the caller has a permission. A refusal is not audited.
    pub fn permits(&self, caller: &GatewayCaller, permission: RequiredPermission<'_>) -> bool {
        let cluster = self.view.current();
        self.has_valid_credential(caller, &cluster)
            && is_permitted(&cluster.access, caller.name(), permission)
    }

    /// Whether the caller has every permission that a request needs. A refusal is not audited.
    pub fn permits_request(&self, caller: &GatewayCaller, body: &request::Body) -> bool {
        let mut check = |permission: RequiredPermission<'_>| {
            self.permits(caller, permission).then_some(()).ok_or_else(Failure::default)
        };
        gateway_permissions(body, &mut check).is_ok()
    }

    /// Authorizes a request that a gateway is about to send for its caller. Refusals and admin changes are
    /// audited.
    ///
    /// # Errors
    /// `FailureForbidden`, with the missing permission.
    pub fn authorize(
        &self,
        caller: &GatewayCaller,
        purpose: ReadPurpose,
        body: &request::Body,
    ) -> Result<(), Failure> {
        // The gateway itself needs the shard map, for all its callers.
        if matches!(body, request::Body::Map(_)) {
            return Ok(());
        }
        let cluster = self.view.current();
        let access = &cluster.access;
        let name = caller.name();
        let mut check = |permission: RequiredPermission<'_>| {
            let is_enough = |permission| is_permitted(access, name, permission);
            match is_own_idempotency_key(name, permission)
                || is_enough(permission)
                || purpose == ReadPurpose::ForUpdate && permission.as_write().is_some_and(is_enough)
            {
                true => Ok(()),
                false => check_feed_position(&cluster, name, permission).unwrap_or_else(|| {
                    Err(forbidden(permission.request_denial(body, name.unwrap_or("nobody"))))
                }),
            }
        };
        let checked = match self.has_valid_credential(caller, &cluster) {
            true if is_own_password_change(name, body) => Ok(()),
            true => gateway_permissions(body, &mut check),
            false => Err(forbidden("the connection has no valid credential")),
        };
        match (&checked, body) {
            (Err(refusal), _) => self.audit_denied(&caller.audit_actor(), None, body, refusal),
            // The leader of the meta shard audits the result.
            (Ok(()), request::Body::Admin(admin)) => {
                describe_change(admin).iter().for_each(|description| {
                    self.audit.record_limited(
                        &caller.audit_actor(),
                        description,
                        &AuditOutcome::Forwarded,
                        None,
                    )
                });
            }
            (Ok(()), _) => {}
        }
        checked
    }

    fn has_valid_credential(&self, caller: &GatewayCaller, cluster: &ClusterMetadata) -> bool {
        let is_valid = |(_, credential): &(String, GatewayCredential)| {
            !cluster.is_history && credential.is_valid(&cluster.access, || self.clock.wall_ms())
        };
        self.join_handler.insecure || caller.user.as_ref().is_some_and(is_valid)
    }
}

fn is_own_idempotency_key(user: Option<&str>, permission: RequiredPermission<'_>) -> bool {
    matches!(permission, RequiredPermission::Key(_, key) if Key::is_idempotency_key_of(key, user.unwrap_or_default()))
}

/// Like [`required_permissions`], except for scripts, which every user of a gateway can load and run.
pub(crate) fn gateway_permissions(
    body: &request::Body,
    check: &mut PermissionCheck<'_>,
) -> Result<(), Failure> {
    use admin_request::Body;
    let is_script = |key: &Bytes| {
        Key::from_internal(key.clone())
            .is_ok_and(|key| matches!(SystemKey::parse(&key), Some(SystemKey::Script(_))))
    };
    match body {
        request::Body::Get(get) if get.more.is_empty() && is_script(&get.key) => Ok(()),
        request::Body::Admin(AdminRequest { body: Some(Body::ScriptLoad(_)), .. }) => Ok(()),
        request::Body::Admin(AdminRequest { body: Some(Body::ScriptFlush(_)), .. }) => {
            check(RequiredPermission::Range(Verb::Write, Key::FIRST_USER.as_bytes(), b""))
        }
        // The leader would take this node's certificate as the caller's proof.
        request::Body::Admin(AdminRequest { body: Some(Body::Access(admin)), .. })
            if matches!(admin.body, Some(access_request::Body::Rescue(_))) =>
        {
            Err(forbidden("a rescue needs the key of a node"))
        }
        _ => required_permissions(body, check),
    }
}

/// The current password takes the place of the permission, and the meta leader verifies it.
fn is_own_password_change(user: Option<&str>, body: &request::Body) -> bool {
    let request::Body::Admin(admin) = body else { return false };
    password_change(admin).is_some_and(|(set, _)| Some(set.user.as_str()) == user)
}

#[cfg(test)]
mod tests {
    use nodenomad_model::data::key::KeyRange;
    use nodenomad_model::shard::txn::span_of;
    use nodenomad_model::wire::{
        CredentialRecord, Operation, Put, ReadSetEntry, Transaction, Write, operation, read_set_entry,
    };
    use nodenomad_net::wire;
    use prost::Message as _;

    use super::*;

    fn commit(transaction: Transaction) -> request::Body {
        request::Body::Commit(wire::CommitRequest { transaction: Some(transaction), ..Default::default() })
    }

    fn rely_on(what: read_set_entry::What) -> request::Body {
        let relies_on = vec![ReadSetEntry { what: Some(what), ..Default::default() }];
        commit(Transaction { relies_on, ..Default::default() })
    }

    fn fresh(range: &KeyRange) -> request::Body {
        request::Body::Fresh(wire::ReadTimestampRequest { over: vec![span_of(range)] })
    }

    /// Whether a gateway's caller can make a request while permissions are not enforced.
    fn gateway_allows(user: Option<&str>, body: &request::Body) -> bool {
        let mut check = |permission: RequiredPermission<'_>| {
            let is_allowed = is_own_idempotency_key(user, permission)
                || is_permitted(&Directory::default(), user, permission);
            is_allowed.then_some(()).ok_or_else(Failure::default)
        };
        gateway_permissions(body, &mut check).is_ok()
    }

    #[test]
    fn a_login_expires_although_its_credential_does_not() {
        let id = "password.ann".to_owned();
        let record = CredentialRecord { id: id.clone(), ..CredentialRecord::default() };
        let mut access = Directory::default();
        access.set(&SystemKey::Credential(id.clone()), Some(&record.encode_to_vec())).unwrap();
        let login = GatewayCredential::Secret { id, created_at_ms: 0, login: Some(1_000) };
        assert!(login.is_valid(&access, || 999));
        assert!(!login.is_valid(&access, || 1_000));
    }

    #[test]
    fn only_the_owner_can_use_an_idempotency_key() {
        for owner in [Some("ann"), None] {
            let key = Key::idempotency(owner.unwrap_or_default(), &[1; 32]);
            let change = Some(operation::Change::Put(Put::default()));
            let operations = vec![Operation { key: key.to_bytes(), condition: None, change }];
            let write = Some(Write { operations: operations.clone(), ..Default::default() });
            let more = vec![key.to_bytes()];
            for body in [
                request::Body::Get(wire::Get { key: key.to_bytes(), ..Default::default() }),
                request::Body::Get(wire::Get { key: Key::FIRST_USER.to_bytes(), more, ..Default::default() }),
                request::Body::Write(wire::WriteRequest { shard: 1, write }),
                commit(Transaction { then: operations, ..Default::default() }),
                rely_on(read_set_entry::What::Key(key.to_bytes())),
                fresh(&KeyRange::of(&key)),
            ] {
                for user in [Some("ann"), Some("admin"), None] {
                    assert_eq!(gateway_allows(user, &body), user == owner, "{user:?}: {body:?}");
                }
            }
        }
    }

    #[test]
    fn the_owner_cannot_use_a_range_of_hidden_keys() {
        let range = KeyRange::new(Key::idempotency("ann", &[0; 32]), Some(Key::idempotency("ann", &[9; 32])));
        let (start, end) = (range.start.to_bytes(), range.end_to_wire());
        for body in [
            request::Body::Range(wire::Range {
                start: start.clone(),
                end: end.clone(),
                ..Default::default()
            }),
            request::Body::Changes(wire::ChangesRequest { start, end, ..Default::default() }),
            rely_on(read_set_entry::What::Span(span_of(&range))),
            fresh(&range),
        ] {
            assert!(!gateway_allows(Some("ann"), &body), "{body:?}");
        }
    }
}
