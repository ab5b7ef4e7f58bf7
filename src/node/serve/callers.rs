//! Authorization of requests that come through a gateway.
//!
//! A gateway's client connects to other nodes with this node's certificate, so this node authorizes each request
//! before it is sent, by the same rules as a native request ([`super::rights`]). The credential is checked with every
//! request, so a revocation also ends transactions that are in progress.

use std::net::SocketAddr;

use crate::audit::{Asker, Outcome};
use nodenomad_model::access::{Directory, Verb};
use nodenomad_model::key::Key;
use nodenomad_model::system::SystemKey;
use nodenomad_net::wire::{AdminRequest, Failure, FailureCode, access_request, admin_request, request};

use super::Requests;
use super::acts::order;
use super::failures::failure;
use super::rights::{Each, Need, is_permitted, needs};

/// The client of a gateway connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayCaller {
    /// The user and the proof. `None` before authentication, which only an insecure cluster does not require.
    pub user: Option<(String, Credential)>,
    pub address: SocketAddr,
}

/// How a gateway's client has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The client is on the loopback interface, for which the operator has named a user.
    Guest,
    /// A token or password. A new password keeps the ID of the old one, so only its creation time differs.
    Secret { id: String, created_at_ms: u64 },
    /// The ID of a certificate's key.
    Certificate(String),
}

/// Why a gateway reads keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reads {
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

    pub fn asker(&self) -> Asker {
        let address = self.address.to_string();
        match &self.user {
            None => Asker::stranger(&address),
            Some((name, Credential::Guest)) => Asker::user(name, None, &address),
            Some((name, Credential::Secret { id, .. } | Credential::Certificate(id))) => {
                Asker::user(name, Some(id), &address)
            }
        }
    }
}

impl Credential {
    fn is_valid(&self, access: &Directory, now_ms: impl FnOnce() -> u64) -> bool {
        let (id, created_at_ms) = match self {
            Credential::Guest => return true,
            // Keys need not be registered until permissions are enforced.
            Credential::Certificate(_) if !access.is_enforced() => return true,
            Credential::Certificate(id) => (id, None),
            Credential::Secret { id, created_at_ms } => (id, Some(*created_at_ms)),
        };
        access.credential(id).is_some_and(|known| {
            !known.has_ended(now_ms()) && created_at_ms.is_none_or(|at_ms| at_ms == known.created_at_ms)
        })
    }
}

impl Requests {
    /// Whether the caller's credential is still valid, or the cluster requires none.
    pub fn is_authenticated(&self, caller: &GatewayCaller) -> bool {
        self.has_valid_credential(caller, &self.view.now().access)
    }

    /// Whether the caller has a permission. A refusal is not audited.
    pub fn permits(&self, caller: &GatewayCaller, need: Need<'_>) -> bool {
        let access = &self.view.now().access;
        self.has_valid_credential(caller, access) && is_permitted(access, caller.name(), need)
    }

    /// Authorizes a request that a gateway is about to send for its caller. Refusals and orders are audited.
    ///
    /// # Errors
    /// `FailureForbidden`, with the missing permission.
    pub fn authorize(
        &self,
        caller: &GatewayCaller,
        reads: Reads,
        body: &request::Body,
    ) -> Result<(), Failure> {
        // The gateway itself needs the shard map, for all its callers.
        if matches!(body, request::Body::Map(_)) {
            return Ok(());
        }
        let (access, name) = (&self.view.now().access, caller.name());
        let mut check = |need: Need<'_>| {
            let is_enough = |need| is_permitted(access, name, need);
            match is_enough(need) || reads == Reads::ForUpdate && need.as_write().is_some_and(is_enough) {
                true => Ok(()),
                false => Err(failure(FailureCode::FailureForbidden, need.refused(name.unwrap_or("nobody")))),
            }
        };
        let checked = match self.has_valid_credential(caller, access) {
            true => gateway_needs(body, &mut check),
            false => Err(failure(FailureCode::FailureForbidden, "the connection has no valid credential")),
        };
        match (&checked, body) {
            (Err(refusal), _) => self.note_refusal(&caller.asker(), None, body, refusal),
            // The leader of the meta shard audits the result, under the name of this node.
            (Ok(()), request::Body::Admin(asked)) => {
                order(asked)
                    .iter()
                    .for_each(|what| self.audit.note(&caller.asker(), what, &Outcome::Forwarded, None));
            }
            (Ok(()), _) => {}
        }
        checked
    }

    fn has_valid_credential(&self, caller: &GatewayCaller, access: &Directory) -> bool {
        let is_valid =
            |(_, credential): &(String, Credential)| credential.is_valid(access, || self.clock.wall_ms());
        self.admission.insecure || caller.user.as_ref().is_some_and(is_valid)
    }
}

/// Like [`needs`], except for scripts, which every user of a gateway can load and run.
pub(super) fn gateway_needs(body: &request::Body, each: &mut Each<'_>) -> Result<(), Failure> {
    use admin_request::Body;
    let is_script = |key: &bytes::Bytes| {
        Key::from_internal(key.clone())
            .is_ok_and(|key| matches!(SystemKey::parse(&key), Some(SystemKey::Script(_))))
    };
    match body {
        request::Body::Get(get) if get.more.is_empty() && is_script(&get.key) => Ok(()),
        request::Body::Admin(AdminRequest { body: Some(Body::ScriptLoad(_)) }) => Ok(()),
        request::Body::Admin(AdminRequest { body: Some(Body::ScriptFlush(_)) }) => {
            each(Need::Range(Verb::Write, Key::FIRST_USER.as_bytes(), b""))
        }
        // The leader would take this node's certificate as the caller's proof.
        request::Body::Admin(AdminRequest { body: Some(Body::Access(asked)) })
            if matches!(asked.body, Some(access_request::Body::Rescue(_))) =>
        {
            Err(failure(FailureCode::FailureForbidden, "a rescue needs the key of a node"))
        }
        _ => needs(body, each),
    }
}
