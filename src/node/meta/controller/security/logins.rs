//! User tokens and passwords, and the login that exchanges one of them for a certificate. Also the rescue
//! login, which uses a node's key instead.
//!
//! Revoking a token or password also revokes every certificate that was issued for it, which locks out
//! everyone who has used it. [`crate::features::authentication`] has already authenticated the user when these
//! functions run.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::metadata::access::directory::{
    CredentialOwner, first_user, key_id, key_record, password_id, redact,
};
use nodenomad_model::metadata::access::logout::LOGOUT_SINCE;
use nodenomad_model::metadata::access::{ADMIN, Directory};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, UserRecord};
use nodenomad_net::identity::password::PasswordHash;
use nodenomad_net::identity::{UserToken, request_key_hash};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{AccessReply, AccessRescue, LoginEnd, PasswordSet, Secret, UserTokenNew};
use prost::Message;

use super::access::{AccessEdit, existing_user};
use super::credentials::{key_in_use, with_derived};
use crate::meta::controller::Controller;
use crate::meta::controller::admin::{AdminCaller, AdminError};
use crate::meta::metadata::MetaError;

/// Maximum lifetime of a user token, in milliseconds: ten years.
pub const USER_TOKEN_MAX_MS: u64 = 3652 * 24 * 3600 * 1000;
/// Lifetime of a certificate issued for a credential that never expires, in milliseconds: 12 hours.
const LOGIN_MS: u64 = 12 * 3600 * 1000;
/// Maximum number of valid certificates issued for one token or password. Beyond that, the oldest is revoked.
pub const LOGINS_MAX: usize = 20;

/// The user that a rescue certificate is issued for.
const RESCUE_USER: &str = "rescue";
/// Lifetime of a rescue certificate, in milliseconds: one hour.
const RESCUE_MS: u64 = 3600 * 1000;

/// The certificates that a successful login returns.
pub struct LoginCertificates {
    pub certificate_der: Vec<u8>,
    pub ca_der: Vec<u8>,
}

impl Controller {
    pub(crate) async fn user_token_new(
        &self,
        edit: AccessEdit<'_>,
        request: &UserTokenNew,
    ) -> Result<AccessReply, AdminError> {
        if !(1..=USER_TOKEN_MAX_MS).contains(&request.ttl_ms) {
            return Err(AdminError::Invalid(
                "the lifetime of a token must be greater than zero and at most ten years".to_owned(),
            ));
        }
        existing_user(&edit.before, &request.user)?;
        let (token, now_ms) = (UserToken::generate(&self.secrets), self.clock.wall_ms());
        let record = CredentialRecord {
            id: token.id.clone(),
            user: request.user.clone(),
            kind: CredentialKind::CredentialToken.into(),
            hash: Bytes::copy_from_slice(&token.secret_hash()),
            created_at_ms: now_ms,
            expires_at_ms: now_ms + request.ttl_ms,
            ..CredentialRecord::default()
        };
        let edit = self.with_credential(edit, &record)?;
        if edit.dry_run {
            return Ok(AccessReply::default());
        }
        edit.commit_grant().await?;
        tracing::info!(user = request.user, id = token.id, "a user token was created");
        let reply = self.credential_reply(&record)?;
        Ok(AccessReply { token: Some(Secret { text: token.to_string() }.into()), ..reply })
    }

    pub(crate) async fn password_set(&self, request: &PasswordSet) -> Result<AccessReply, AdminError> {
        let (edit, record) = self.with_password(request, None)?;
        edit.commit_grant().await?;
        tracing::info!(user = request.user, "a password was set");
        self.credential_reply(&record)
    }

    /// Replaces the password that the caller has proved to know, `verified`. The certificate with the key
    /// `caller_key` stays valid, so that the caller receives the response.
    pub async fn password_change(
        &self,
        request: &PasswordSet,
        verified: &CredentialRecord,
        caller_key: Option<[u8; 32]>,
    ) -> Result<AccessReply, AdminError> {
        self.retry_conflicts(|| self.try_password_change(request, verified, caller_key)).await
    }

    async fn try_password_change(
        &self,
        request: &PasswordSet,
        verified: &CredentialRecord,
        caller_key: Option<[u8; 32]>,
    ) -> Result<AccessReply, AdminError> {
        let (edit, record) = self.with_password(request, caller_key.map(|hash| key_id(&hash)))?;
        // Read after the edit is conditioned on this record, so that a concurrent reset is never overwritten.
        let stored = self.metadata.read(&SystemKey::Credential(record.id.clone()))?;
        let stored = stored.and_then(|(value, _)| CredentialRecord::decode(value).ok());
        if stored.as_ref().map(redact).as_ref() != Some(verified) {
            return Err(AdminError::Forbidden("the password was changed or revoked concurrently".to_owned()));
        }
        edit.commit_grant().await?;
        tracing::info!(user = request.user, "a password was changed");
        self.credential_reply(&record)
    }

    /// An edit that sets a password and revokes the certificates issued for the old one, except `spared_id`.
    fn with_password(
        &self,
        request: &PasswordSet,
        spared_id: Option<String>,
    ) -> Result<(AccessEdit<'_>, CredentialRecord), AdminError> {
        let hashed = PasswordHash::parse(&request.password);
        let hashed = hashed.ok_or_else(|| {
            AdminError::Invalid("the password hash is not in a supported format".to_owned())
        })?;
        let edit = self.edit()?;
        existing_user(&edit.before, &request.user)?;
        let record = CredentialRecord {
            id: password_id(&request.user),
            user: request.user.clone(),
            kind: CredentialKind::CredentialPassword.into(),
            password: hashed.to_text(),
            created_at_ms: self.clock.wall_ms(),
            ..CredentialRecord::default()
        };
        let mut edit = self.with_credential(edit, &record)?;
        // Lock out everyone who logged in with the old password.
        let derived = with_derived(&edit.before, vec![record.id.clone()]);
        for id in derived.into_iter().filter(|id| *id != record.id && Some(id) != spared_id.as_ref()) {
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        Ok((edit, record))
    }

    /// Issues a certificate for the key in a signing request, to a user who has authenticated with the token
    /// or password `credential`. Idempotent.
    pub async fn log_in(
        &self,
        credential: &CredentialRecord,
        csr_der: &[u8],
    ) -> Result<LoginCertificates, AdminError> {
        match self.retry_conflicts(|| self.try_log_in(credential, csr_der)).await {
            Err(AdminError::Meta(MetaError::Conflict)) => {
                Err(AdminError::Busy("too many concurrent logins".to_owned()))
            }
            result => result,
        }
    }

    async fn try_log_in(
        &self,
        credential: &CredentialRecord,
        csr_der: &[u8],
    ) -> Result<LoginCertificates, AdminError> {
        let (key_hash, now_ms) = (request_key_hash(csr_der)?, self.clock.wall_ms());
        let edit = self.edit()?;
        if edit.before.credential(&credential.id).is_none() {
            return Err(AdminError::Forbidden(format!("credential {} has just been revoked", credential.id)));
        }
        let until_ms =
            if credential.expires_at_ms == 0 { now_ms + LOGIN_MS } else { credential.expires_at_ms };
        let mut record = key_record(CredentialOwner::User(&credential.user), &key_hash, now_ms, until_ms);
        record.obtained_by = credential.id.clone();
        match edit.before.credential(&record.id) {
            // A retry after a lost response.
            Some(known) if known.obtained_by == credential.id && known.hash == record.hash => {
                record = known.clone()
            }
            Some(_) => return Err(key_in_use()),
            None => {
                let mut edit = self.with_credential(edit, &record)?;
                for id in excess_certificates(&edit.after, &credential.id) {
                    edit = edit.delete(&SystemKey::Credential(id))?;
                }
                edit.commit_grant().await?;
            }
        }
        let lifetime = Duration::from_millis(record.expires_at_ms.saturating_sub(now_ms));
        let authority = self.authority()?.with_lifetime(lifetime);
        let certificate_der = authority.sign_client(csr_der, &credential.user, now_ms)?;
        Ok(LoginCertificates { certificate_der, ca_der: authority.ca_der().to_vec() })
    }

    /// Records the end of a browser's login. Idempotent.
    pub(crate) async fn login_end(&self, end: &LoginEnd) -> Result<AccessReply, AdminError> {
        self.require_version("logouts on all nodes", LOGOUT_SINCE)?;
        let key = SystemKey::Credential(end.credential.clone());
        let stored = self.metadata.record::<CredentialRecord>(&key, "a credential")?;
        if let Some((record, stamp)) = stored.filter(|(record, _)| !record.has_login_ended(end.expires_at_ms))
        {
            self.metadata.write(&key, &record.with_ended_login(end.expires_at_ms), Some(stamp)).await?;
        }
        Ok(AccessReply::default())
    }

    /// Issues a certificate with all permissions, valid for one hour, to a caller who has a node's key. That
    /// key already gives access to all data. No other permissions change.
    pub(crate) async fn rescue(
        &self,
        request: &AccessRescue,
        caller: &AdminCaller,
    ) -> Result<AccessReply, AdminError> {
        let Peer::Node(node) = caller.peer else {
            return Err(AdminError::Forbidden("a rescue requires the key of a node".to_owned()));
        };
        let (key_hash, now_ms) = (request_key_hash(&request.csr_der)?, self.clock.wall_ms());
        let edit = self.edit()?;
        if edit
            .before
            .owner_of_key(&key_hash)
            .is_some_and(|owner| owner != CredentialOwner::User(RESCUE_USER))
        {
            return Err(key_in_use());
        }
        let known = edit.before.user(RESCUE_USER).map(|user| user.record.clone());
        let mut user = known.unwrap_or(UserRecord { name: RESCUE_USER.to_owned(), ..first_user(now_ms) });
        if !user.roles.iter().any(|role| role == ADMIN) {
            user.roles.push(ADMIN.to_owned());
        }
        let edit = edit.put(&SystemKey::User(RESCUE_USER.to_owned()), &user)?;
        let authority = self.authority()?.with_lifetime(Duration::from_millis(RESCUE_MS));
        let certificate = authority.sign_client(&request.csr_der, RESCUE_USER, now_ms)?;
        self.with_key(edit, CredentialOwner::User(RESCUE_USER), &key_hash, now_ms + RESCUE_MS)?
            .commit_grant()
            .await?;
        tracing::error!(%node, user = RESCUE_USER, "the holder of this node's key was granted administrator access for one hour");
        Ok(AccessReply {
            certificate_der: certificate.into(),
            ca_der: Bytes::copy_from_slice(authority.ca_der()),
            ..AccessReply::default()
        })
    }

    /// Builds the reply for a new credential: its public fields, and the CA certificate that its user must
    /// trust.
    fn credential_reply(&self, record: &CredentialRecord) -> Result<AccessReply, AdminError> {
        let ca_der = Bytes::copy_from_slice(self.authority()?.ca_der());
        Ok(AccessReply { credentials: vec![redact(record)], ca_der, ..AccessReply::default() })
    }
}

/// Returns the IDs of the oldest certificates issued for the credential `credential_id` that exceed the
/// limit.
fn excess_certificates(access: &Directory, credential_id: &str) -> Vec<String> {
    let mut derived: Vec<_> =
        access.credentials().filter(|known| known.obtained_by == credential_id).collect();
    derived.sort_by_key(|known| (known.created_at_ms, &known.id));
    let surplus = derived.len().saturating_sub(LOGINS_MAX);
    derived[..surplus].iter().map(|known| known.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_login_certificates_are_evicted() {
        let mut access = Directory::default();
        for n in 0..LOGINS_MAX as u8 + 3 {
            let record = key_record(CredentialOwner::User("ann"), &[n; 32], 1_000 - u64::from(n), 0);
            let obtained_by = if n == 0 { "another" } else { "password.ann" }.to_owned();
            let record = CredentialRecord { obtained_by, ..record };
            access.set(&SystemKey::Credential(record.id.clone()), Some(&record.encode_to_vec())).unwrap();
        }
        let last = LOGINS_MAX as u8 + 2;
        let oldest = [last, last - 1].map(|n| key_record(CredentialOwner::User("ann"), &[n; 32], 0, 0).id);
        assert_eq!(excess_certificates(&access, "password.ann"), oldest);
        assert!(excess_certificates(&access, "another").is_empty());
    }
}
