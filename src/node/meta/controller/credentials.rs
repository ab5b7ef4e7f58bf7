//! By what users and nodes are known: the keys of their certificates.
//!
//! A certificate is good as long as the record of its key is there. Nodes and the first user of a new cluster are
//! registered here without being asked for; the nodes of a cluster that was there before there were users say
//! their keys in their reports.
//!
//! ## Invariants and what guards each
//!
//! - Of a request nothing but its key gets into a certificate: guarded by
//!   `net::identity::tests::only_the_key_of_a_request_is_used`.
//! - What was revoked does not come back by a report, since nodes are registered by these only while nothing can
//!   be revoked: guarded by `cli_access::everybody_may_do_what_his_roles_say`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::meta::authority;
use crate::meta::records::{Change, MetaError};
use nodenomad_model::access::directory::{Owner, first_user, key_id, key_record, public};
use nodenomad_model::access::{ADMIN, Directory};
use nodenomad_model::id::NodeId;
use nodenomad_model::membership::{self, Order};
use nodenomad_model::system::SystemKey;
use nodenomad_model::version::ACCESS_SINCE;
use nodenomad_model::wire::{AccessRecord, CredentialKind, CredentialRecord};
use nodenomad_net::identity::{Authority, Identity, IdentityError, NodeKey, request_key_hash};
use nodenomad_net::wire::{AccessReply, CertificateIssue, CredentialRevoke, credential_revoke::Whose};

use super::access::{Edit, ids_of, known_user};
use super::admin::AdminError;
use super::{Controller, Round};

/// Longest life that may be asked for a certificate, in milliseconds: ten years.
const CERTIFICATE_MAX_MS: u64 = 3652 * 24 * 3600 * 1000;

impl Controller {
    pub(super) async fn certificate_issue(
        &self,
        asked: &CertificateIssue,
    ) -> Result<AccessReply, AdminError> {
        if asked.ttl_ms > CERTIFICATE_MAX_MS {
            return Err(AdminError::Invalid("a certificate lasts ten years at most".to_owned()));
        }
        let edit = self.edit()?;
        known_user(&edit.before, &asked.user)?;
        let key_hash = request_key_hash(&asked.csr_der)?;
        if edit.before.owner_of_key(&key_hash).is_some() {
            return Err(AdminError::Conflict("this key is somebody's already: make a new one".to_owned()));
        }
        let now_ms = self.clock.wall_ms();
        let expires_at_ms = if asked.ttl_ms == 0 { 0 } else { now_ms + asked.ttl_ms };
        let mut authority = self.authority()?;
        if asked.ttl_ms != 0 {
            authority = authority.lasting(Duration::from_millis(asked.ttl_ms));
        }
        let certificate = authority.sign_client(&asked.csr_der, &asked.user, now_ms)?;
        self.with_key(edit, Owner::User(&asked.user), &key_hash, expires_at_ms)?.give().await?;
        tracing::info!(user = asked.user, id = key_id(&key_hash), "a certificate was issued");
        Ok(AccessReply {
            certificate_der: certificate.into(),
            ca_der: Bytes::copy_from_slice(authority.ca_der()),
            ..AccessReply::default()
        })
    }

    pub(super) async fn credential_revoke(
        &self,
        asked: &CredentialRevoke,
    ) -> Result<AccessReply, AdminError> {
        let mut edit = self.edit()?;
        // Tokens and passwords mean something there, too.
        let is_certificate = match &asked.whose {
            Some(Whose::Id(id)) => edit.before.credential(id).is_none_or(is_key),
            _ => true,
        };
        if is_certificate && !edit.before.is_enforced() {
            let what = "rights are not enforced here, so every certificate is good: nomad access enforce changes that";
            return Err(AdminError::Invalid(what.to_owned()));
        }
        let ids = match &asked.whose {
            Some(Whose::User(name)) => {
                known_user(&edit.before, name)?;
                ids_of(&edit.before, Owner::User(name))
            }
            Some(Whose::Node(node)) => {
                self.check_dispensable(NodeId(*node))?;
                ids_of(&edit.before, Owner::Node(NodeId(*node)))
            }
            Some(Whose::Id(id)) => match edit.before.credential(id) {
                Some(known) if known.node != 0 => {
                    self.check_dispensable(NodeId(known.node))?;
                    vec![id.clone()]
                }
                Some(_) => vec![id.clone()],
                None => return Err(AdminError::NotFound(format!("nobody is known by {id}"))),
            },
            None => return Err(AdminError::Invalid("say whose".to_owned())),
        };
        let ids = with_obtained(&edit.before, ids);
        let revoked = ids.iter().filter_map(|id| edit.before.credential(id).map(public)).collect();
        for id in ids {
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        edit.take().await?;
        tracing::warn!(whose = ?asked.whose, "what somebody was known by was revoked");
        Ok(AccessReply { credentials: revoked, ..AccessReply::default() })
    }

    /// Without this node every shard must go on: nobody will speak to it.
    fn check_dispensable(&self, node: NodeId) -> Result<(), AdminError> {
        let (cluster, mut liveness) = self.heard()?;
        // Who was shut out a moment ago has been heard since, and will not be any more.
        for other in cluster.map.members().map(|node| node.id) {
            if cluster.access.credentials_of(Owner::Node(other)).next().is_none() {
                liveness.silence_ms.insert(other, u64::MAX);
            }
        }
        membership::ordered(&cluster.map, &cluster.settings, &liveness, node, Order::Remove, true)?;
        Ok(())
    }

    /// The same edit, by which somebody is known by a key as well. What has expired makes room.
    pub(super) fn with_key<'a>(
        &self,
        edit: Edit<'a>,
        owner: Owner<'_>,
        key_hash: &[u8; 32],
        expires_at_ms: u64,
    ) -> Result<Edit<'a>, AdminError> {
        self.with_credential(edit, &key_record(owner, key_hash, self.clock.wall_ms(), expires_at_ms))
    }

    /// The same edit, by which somebody is known by this as well.
    pub(super) fn with_credential<'a>(
        &self,
        mut edit: Edit<'a>,
        record: &CredentialRecord,
    ) -> Result<Edit<'a>, AdminError> {
        let now_ms = self.clock.wall_ms();
        // What takes the place of another of this name needs no room.
        if edit.before.credential(&record.id).is_none() {
            for expired in edit.before.check_room_for_credential(Owner::of(record), now_ms)? {
                edit = edit.delete(&SystemKey::Credential(expired))?;
            }
        }
        Ok(edit.put(&SystemKey::Credential(record.id.clone()), record)?)
    }

    /// Makes the first user of a new cluster, who may do everything, and has rights enforced from then on.
    /// `own_key`: of this node, the only one. Can be repeated; each time there is a new key.
    pub async fn begin_access(&self, own_key: &[u8; 32]) -> Result<Identity, AdminError> {
        loop {
            match self.try_begin_access(own_key).await {
                // This node does other things to the records meanwhile.
                Err(AdminError::Meta(MetaError::Conflict)) => {}
                begun => return begun,
            }
        }
    }

    async fn try_begin_access(&self, own_key: &[u8; 32]) -> Result<Identity, AdminError> {
        let (now_ms, key) = (self.clock.wall_ms(), NodeKey::generate()?);
        let authority = self.authority()?;
        let identity = Identity {
            ca_der: authority.ca_der().to_vec(),
            cert_der: authority.sign_client(&key.csr_der, ADMIN, now_ms)?,
            key_der: key.key_der,
        };
        // Begun by an older program, and not finished: it goes on as one of these.
        if self.view.now().map.cluster_version() < ACCESS_SINCE {
            return Ok(identity);
        }
        self.see_all().await?;
        let mut edit = self.edit()?;
        for id in ids_of(&edit.before, Owner::User(ADMIN)) {
            // Made by a start that was cut before anybody had it.
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        let (node, user) = (Owner::Node(self.reports.node()), Owner::User(ADMIN));
        let edit = edit.put(&SystemKey::User(ADMIN.to_owned()), &first_user(now_ms))?;
        let edit = match edit.before.owner_of_key(own_key) {
            Some(_) => edit,
            None => self.with_key(edit, node, own_key, 0)?,
        };
        let edit = self.with_key(edit, user, &request_key_hash(&key.csr_der)?, 0)?;
        edit.put(&SystemKey::Access, &AccessRecord { enforced: true })?.give().await?;
        Ok(identity)
    }

    /// Registers the keys that nodes say they have, while every certificate is believed anyway.
    pub(super) async fn register_nodes(&self, round: &Round<'_>) -> Result<(), MetaError> {
        let access = &round.cluster.access;
        if access.is_enforced() || round.cluster.map.cluster_version() < ACCESS_SINCE {
            return Ok(());
        }
        for status in round.statuses {
            let node = NodeId(status.node);
            let Ok(key_hash) = <[u8; 32]>::try_from(&status.key_hash[..]) else { continue };
            let is_member = round.cluster.map.members().any(|member| member.id == node);
            if !is_member || access.owner_of_key(&key_hash).is_some() {
                continue;
            }
            let seen = self.records.read(&SystemKey::Access)?;
            if seen.as_ref().is_some_and(|(_, seen)| *seen > round.cluster.map.version()) {
                return Err(MetaError::Conflict);
            }
            let record = key_record(Owner::Node(node), &key_hash, self.clock.wall_ms(), 0);
            let change = Change::default().check(&SystemKey::Access, seen.map(|(_, seen)| seen)).put(
                &SystemKey::Credential(record.id.clone()),
                record.encode_to_vec(),
                None,
            );
            self.records.commit(change).await?;
        }
        Ok(())
    }

    /// The cluster's authority: every member has its key.
    pub fn authority(&self) -> Result<Authority, AdminError> {
        let found = authority::find(&self.records, &self.view.now())?;
        found.ok_or_else(|| AdminError::Invalid("this cluster has no identities (--insecure)".to_owned()))
    }
}

fn is_key(credential: &CredentialRecord) -> bool {
    credential.kind() == CredentialKind::CredentialKey
}

/// These, and the certificates that were given for one of them.
pub(super) fn with_obtained(access: &Directory, ids: Vec<String>) -> BTreeSet<String> {
    let ids: BTreeSet<String> = ids.into_iter().collect();
    let obtained = access.credentials().filter(|known| ids.contains(&known.obtained_by));
    let obtained: Vec<String> = obtained.map(|known| known.id.clone()).collect();
    ids.into_iter().chain(obtained).collect()
}

impl From<IdentityError> for AdminError {
    fn from(error: IdentityError) -> AdminError {
        AdminError::Invalid(error.to_string())
    }
}
