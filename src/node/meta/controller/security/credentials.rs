//! Issues and revokes certificate credentials: the public keys that authenticate users and nodes.
//!
//! A certificate is accepted as long as the record of its key exists. The keys of nodes and of a new
//! cluster's first user are registered automatically. In a cluster that was created before users existed, the
//! nodes send their keys in their status reports.
//!
//! ## Invariants and what guards each
//!
//! - Only the public key of a signing request is copied into a certificate: guarded by
//!   `net::identity::tests::only_the_key_of_a_request_is_used`.
//! - A status report cannot restore a revoked key, because reports register nodes only while revocation is
//!   impossible: guarded by `cli_access::roles_determine_what_users_can_do`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::directory::{CredentialOwner, first_user, key_id, key_record, redact};
use nodenomad_model::metadata::access::{ADMIN, Directory};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::formation::secret;
use nodenomad_model::schedule::membership::{self, MembershipAction};
use nodenomad_model::wire::{AccessRecord, CredentialKind, CredentialRecord};
use nodenomad_net::identity::{Authority, Identity, IdentityError, NodeKey, request_key_hash};
use nodenomad_net::wire::{AccessReply, CertificateIssue, CredentialRevoke, credential_revoke::Whose};
use prost::Message;

use super::access::{AccessEdit, credential_ids_of, existing_user};
use crate::meta::authority;
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};

/// Maximum lifetime that can be requested for a certificate, in milliseconds: ten years.
pub const CERTIFICATE_MAX_MS: u64 = 3652 * 24 * 3600 * 1000;

impl Controller {
    pub(crate) async fn certificate_issue(
        &self,
        request: &CertificateIssue,
    ) -> Result<AccessReply, AdminError> {
        if request.ttl_ms > CERTIFICATE_MAX_MS {
            return Err(AdminError::Invalid(
                "the lifetime of a certificate can be at most ten years".to_owned(),
            ));
        }
        let edit = self.edit()?;
        existing_user(&edit.before, &request.user)?;
        let key_hash = request_key_hash(&request.csr_der)?;
        if edit.before.owner_of_key(&key_hash).is_some() {
            return Err(key_in_use());
        }
        let now_ms = self.clock.wall_ms();
        let expires_at_ms = if request.ttl_ms == 0 { 0 } else { now_ms + request.ttl_ms };
        let mut authority = self.authority()?;
        if request.ttl_ms != 0 {
            authority = authority.with_lifetime(Duration::from_millis(request.ttl_ms));
        }
        let certificate = authority.sign_client(&request.csr_der, &request.user, now_ms)?;
        self.with_key(edit, CredentialOwner::User(&request.user), &key_hash, expires_at_ms)?
            .commit_grant()
            .await?;
        tracing::info!(user = request.user, id = key_id(&key_hash), "a certificate was issued");
        Ok(AccessReply {
            certificate_der: certificate.into(),
            ca_der: Bytes::copy_from_slice(authority.ca_der()),
            ..AccessReply::default()
        })
    }

    pub(crate) async fn credential_revoke(
        &self,
        mut edit: AccessEdit<'_>,
        request: &CredentialRevoke,
    ) -> Result<AccessReply, AdminError> {
        // Tokens and passwords are checked even when permissions are not enforced, so they can always be
        // revoked.
        let is_certificate = match &request.whose {
            Some(Whose::Id(id)) => edit.before.credential(id).is_none_or(is_key),
            _ => true,
        };
        if is_certificate && !edit.before.is_enforced() {
            let message = "certificates cannot be revoked while permissions are not enforced; run nomad access \
                 enforce first";
            return Err(AdminError::Invalid(message.to_owned()));
        }
        let ids = match &request.whose {
            Some(Whose::User(name)) => {
                existing_user(&edit.before, name)?;
                credential_ids_of(&edit.before, CredentialOwner::User(name))
            }
            Some(Whose::Node(node)) => {
                self.check_removable(NodeId(*node))?;
                credential_ids_of(&edit.before, CredentialOwner::Node(NodeId(*node)))
            }
            Some(Whose::Id(id)) => match edit.before.credential(id) {
                Some(known) if known.node != 0 => {
                    self.check_removable(NodeId(known.node))?;
                    vec![id.clone()]
                }
                Some(_) => vec![id.clone()],
                None => return Err(AdminError::NotFound(format!("credential {id} does not exist"))),
            },
            None => {
                return Err(AdminError::Invalid("specify the user, node or credential to revoke".to_owned()));
            }
        };
        let ids = with_derived(&edit.before, ids);
        let revoked = ids.iter().filter_map(|id| edit.before.credential(id).map(redact)).collect();
        let revokes_node =
            ids.iter().any(|id| edit.before.credential(id).is_some_and(|known| known.node != 0));
        if revokes_node && let Some((mut record, _)) = self.metadata.formation()? {
            // The node's machine has the secret, with which it could join again.
            secret::revoke(&mut record);
            edit = edit.put(&SystemKey::Formation, &record)?;
        }
        for id in ids {
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        let dry_run = edit.dry_run;
        edit.commit_revocation().await?;
        if !dry_run {
            tracing::warn!(whose = ?request.whose, "credentials were revoked");
        }
        Ok(AccessReply { credentials: revoked, ..AccessReply::default() })
    }

    /// Checks that every shard stays available without this node, because no member talks to a node whose key
    /// is revoked.
    fn check_removable(&self, node: NodeId) -> Result<(), AdminError> {
        let (cluster, mut liveness) = self.cluster_and_liveness()?;
        // A node that was revoked a moment ago still has a recent report, but must count as silent.
        for other in cluster.map.members().map(|node| node.id) {
            if cluster.access.credentials_of(CredentialOwner::Node(other)).next().is_none() {
                liveness.silence_ms.insert(other, u64::MAX);
            }
        }
        membership::next_state(
            &cluster.map,
            &cluster.settings,
            &liveness,
            node,
            MembershipAction::Remove,
            true,
        )?;
        Ok(())
    }

    /// Adds a key credential for `owner` to the edit. Expired credentials are deleted to stay within the
    /// limit.
    pub(crate) fn with_key<'a>(
        &self,
        edit: AccessEdit<'a>,
        owner: CredentialOwner<'_>,
        key_hash: &[u8; 32],
        expires_at_ms: u64,
    ) -> Result<AccessEdit<'a>, AdminError> {
        self.with_credential(edit, &key_record(owner, key_hash, self.clock.wall_ms(), expires_at_ms))
    }

    /// Adds a credential to the edit.
    pub(crate) fn with_credential<'a>(
        &self,
        mut edit: AccessEdit<'a>,
        record: &CredentialRecord,
    ) -> Result<AccessEdit<'a>, AdminError> {
        let now_ms = self.clock.wall_ms();
        // A credential that replaces one with the same ID does not count against the limit.
        if edit.before.credential(&record.id).is_none() {
            for expired in edit.before.check_credential_limit(CredentialOwner::of(record), now_ms)? {
                edit = edit.delete(&SystemKey::Credential(expired))?;
            }
        }
        Ok(edit.put(&SystemKey::Credential(record.id.clone()), record)?)
    }

    /// Creates the first user of a new cluster, with all permissions, and turns on enforcement. `own_key` is
    /// the key hash of this node, the only member. The call can be repeated, and generates a new key each
    /// time.
    pub async fn init_access(&self, own_key: &[u8; 32]) -> Result<Identity, AdminError> {
        // After a crash, the node leads before it has applied its log, which holds the CA and the cluster version.
        let meta = self.metadata.replica()?;
        if !matches!(meta.rounds.join().await, Some(Ok(_))) {
            return Err(AdminError::Busy("this node does not lead the meta shard".to_owned()));
        }
        self.sync_view().await?;
        loop {
            match self.try_init_access(own_key).await {
                // Other tasks of this node change the metadata concurrently.
                Err(AdminError::Meta(MetaError::Conflict)) => {}
                result => return result,
            }
        }
    }

    async fn try_init_access(&self, own_key: &[u8; 32]) -> Result<Identity, AdminError> {
        let (now_ms, key) = (self.clock.wall_ms(), NodeKey::generate()?);
        let authority = self.authority()?;
        let identity = Identity {
            ca_der: authority.ca_der().to_vec(),
            cert_der: authority.sign_client(&key.csr_der, ADMIN, now_ms)?,
            key_der: key.key_der,
        };
        self.sync_view().await?;
        let mut edit = self.edit()?;
        for id in credential_ids_of(&edit.before, CredentialOwner::User(ADMIN)) {
            // Left over from a start that was interrupted before the user received the key.
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        let (node, user) = (CredentialOwner::Node(self.reports.node()), CredentialOwner::User(ADMIN));
        let edit = edit.put(&SystemKey::User(ADMIN.to_owned()), &first_user(now_ms))?;
        let edit = match edit.before.owner_of_key(own_key) {
            Some(_) => edit,
            None => self.with_key(edit, node, own_key, 0)?,
        };
        let edit = self.with_key(edit, user, &request_key_hash(&key.csr_der)?, 0)?;
        edit.put(&SystemKey::Access, &AccessRecord { enforced: true })?.commit_grant().await?;
        Ok(identity)
    }

    /// Registers the keys that nodes send in their reports. Runs only while permissions are not enforced,
    /// when every certificate is accepted anyway.
    pub(crate) async fn register_nodes(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        let access = &round.cluster.access;
        if access.is_enforced() {
            return Ok(());
        }
        for status in round.statuses {
            let node = NodeId(status.node);
            let Ok(key_hash) = <[u8; 32]>::try_from(&status.key_hash[..]) else { continue };
            let is_member = round.cluster.map.members().any(|member| member.id == node);
            if !is_member || access.owner_of_key(&key_hash).is_some() {
                continue;
            }
            let seen = self.metadata.stamp(&SystemKey::Access)?;
            if seen.is_some_and(|seen| seen > round.cluster.map.version()) {
                return Err(MetaError::Conflict);
            }
            let record = key_record(CredentialOwner::Node(node), &key_hash, self.clock.wall_ms(), 0);
            let change = MetadataBatch::default().check(&SystemKey::Access, seen).put(
                &SystemKey::Credential(record.id.clone()),
                record.encode_to_vec(),
                None,
            );
            self.metadata.commit(change).await?;
        }
        Ok(())
    }

    /// Returns the cluster's certificate authority. Every member has its private key.
    pub fn authority(&self) -> Result<Authority, AdminError> {
        let found = authority::load(&self.metadata, &self.view.current())?;
        found.ok_or_else(no_authority)
    }
}

fn is_key(credential: &CredentialRecord) -> bool {
    credential.kind() == CredentialKind::CredentialKey
}

/// Returns `ids` plus the IDs of the certificates that were issued in exchange for one of those credentials.
pub(crate) fn with_derived(access: &Directory, ids: Vec<String>) -> BTreeSet<String> {
    let ids: BTreeSet<String> = ids.into_iter().collect();
    let derived = access.credentials().filter(|known| ids.contains(&known.obtained_by));
    let derived: Vec<String> = derived.map(|known| known.id.clone()).collect();
    ids.into_iter().chain(derived).collect()
}

pub(crate) fn key_in_use() -> AdminError {
    AdminError::Conflict("this key is already registered; generate a new key".to_owned())
}

pub(crate) fn no_authority() -> AdminError {
    AdminError::Invalid("this cluster runs with --insecure and has no certificate authority".to_owned())
}

impl From<IdentityError> for AdminError {
    fn from(error: IdentityError) -> AdminError {
        AdminError::Invalid(error.to_string())
    }
}
