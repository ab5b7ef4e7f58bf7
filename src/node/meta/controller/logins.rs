//! Tokens and passwords of users, and the certificates that they get for one; also without either, by a node's key.
//!
//! A certificate that was given for a token or a password goes with it: whoever revokes that has shut out all who have
//! used it. Who somebody is, [`crate::sign_in`] has found out before.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::meta::records::MetaError;
use nodenomad_model::access::directory::{Owner, first_user, key_id, key_record, password_id, public};
use nodenomad_model::access::{ADMIN, Directory};
use nodenomad_model::system::SystemKey;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, UserRecord};
use nodenomad_net::identity::password::KeptPassword;
use nodenomad_net::identity::{UserToken, request_key_hash};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{AccessReply, AccessRescue, PasswordSet, Secret, UserTokenNew};

use super::Controller;
use super::access::{Edit, known_user};
use super::admin::{AdminError, Caller, TRIES};
use super::credentials::with_obtained;

/// Longest life of a user's token, in milliseconds: ten years.
pub const USER_TOKEN_MAX_MS: u64 = 3652 * 24 * 3600 * 1000;
/// How long a certificate lasts that was given for something which never ends, in milliseconds: 12 hours.
const LOGIN_MS: u64 = 12 * 3600 * 1000;
/// Certificates that are good and were given for one token or password; the oldest makes room.
pub const LOGINS_MAX: usize = 20;

/// Who somebody becomes that has the key of a node.
const RESCUED: &str = "rescue";
/// For how long, in milliseconds: an hour.
const RESCUE_MS: u64 = 3600 * 1000;

/// What somebody gets who has signed in.
pub struct LoggedIn {
    pub certificate_der: Vec<u8>,
    pub ca_der: Vec<u8>,
}

impl Controller {
    pub(super) async fn user_token_new(&self, asked: &UserTokenNew) -> Result<AccessReply, AdminError> {
        if !(1..=USER_TOKEN_MAX_MS).contains(&asked.ttl_ms) {
            return Err(AdminError::Invalid("a token lasts up to ten years".to_owned()));
        }
        let edit = self.edit()?;
        known_user(&edit.before, &asked.user)?;
        let (token, now_ms) = (UserToken::generate(&self.secrets), self.clock.wall_ms());
        let record = CredentialRecord {
            id: token.id.clone(),
            user: asked.user.clone(),
            kind: CredentialKind::CredentialToken.into(),
            hash: Bytes::copy_from_slice(&token.secret_hash()),
            created_at_ms: now_ms,
            expires_at_ms: now_ms + asked.ttl_ms,
            ..CredentialRecord::default()
        };
        self.with_credential(edit, &record)?.give().await?;
        tracing::info!(user = asked.user, id = token.id, "a token was made");
        let told = self.told(&record)?;
        Ok(AccessReply { token: Some(Secret { text: token.to_string() }.into()), ..told })
    }

    pub(super) async fn password_set(&self, asked: &PasswordSet) -> Result<AccessReply, AdminError> {
        let (edit, record) = self.with_password(asked, None)?;
        edit.give().await?;
        tracing::info!(user = asked.user, "a password was set");
        self.told(&record)
    }

    /// Replaces the password that the caller has proved to know, `verified`. The certificate with the key
    /// `caller_key` stays valid, so that the caller receives the response.
    pub async fn password_change(
        &self,
        asked: &PasswordSet,
        verified: &CredentialRecord,
        caller_key: Option<[u8; 32]>,
    ) -> Result<AccessReply, AdminError> {
        for _ in 0..TRIES {
            self.see_all().await?;
            match self.try_password_change(asked, verified, caller_key).await {
                Err(AdminError::Meta(MetaError::Conflict)) => {}
                answer => return answer,
            }
        }
        Err(MetaError::Conflict.into())
    }

    async fn try_password_change(
        &self,
        asked: &PasswordSet,
        verified: &CredentialRecord,
        caller_key: Option<[u8; 32]>,
    ) -> Result<AccessReply, AdminError> {
        let (edit, record) = self.with_password(asked, caller_key.map(|hash| key_id(&hash)))?;
        // Read after the edit is conditioned on this record, so that a concurrent reset is never overwritten.
        let stored = self.records.read(&SystemKey::Credential(record.id.clone()))?;
        let stored = stored.and_then(|(value, _)| CredentialRecord::decode(value).ok());
        if stored.as_ref().map(public).as_ref() != Some(verified) {
            return Err(AdminError::Forbidden("the password was changed or revoked meanwhile".to_owned()));
        }
        edit.give().await?;
        tracing::info!(user = asked.user, "a password was changed");
        self.told(&record)
    }

    /// An edit that sets a password and revokes the certificates issued for the old one, except `spared_id`.
    fn with_password(
        &self,
        asked: &PasswordSet,
        spared_id: Option<String>,
    ) -> Result<(Edit<'_>, CredentialRecord), AdminError> {
        let kept = KeptPassword::parse(&asked.password);
        let kept = kept.ok_or_else(|| AdminError::Invalid("no password is kept in this form".to_owned()))?;
        let edit = self.edit()?;
        known_user(&edit.before, &asked.user)?;
        let record = CredentialRecord {
            id: password_id(&asked.user),
            user: asked.user.clone(),
            kind: CredentialKind::CredentialPassword.into(),
            password: kept.to_text(),
            created_at_ms: self.clock.wall_ms(),
            ..CredentialRecord::default()
        };
        let mut edit = self.with_credential(edit, &record)?;
        // Whoever knew the old one is shut out.
        let obtained = with_obtained(&edit.before, vec![record.id.clone()]);
        for id in obtained.into_iter().filter(|id| *id != record.id && Some(id) != spared_id.as_ref()) {
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        Ok((edit, record))
    }

    /// A certificate for the key in a signing request, for somebody who is known by this token or password. Can be
    /// repeated.
    pub async fn log_in(&self, by: &CredentialRecord, csr_der: &[u8]) -> Result<LoggedIn, AdminError> {
        for _ in 0..TRIES {
            self.see_all().await?;
            match self.try_log_in(by, csr_der).await {
                Err(AdminError::Meta(MetaError::Conflict)) => {}
                answer => return answer,
            }
        }
        Err(AdminError::Busy("many sign in at once".to_owned()))
    }

    async fn try_log_in(&self, by: &CredentialRecord, csr_der: &[u8]) -> Result<LoggedIn, AdminError> {
        let (key_hash, now_ms) = (request_key_hash(csr_der)?, self.clock.wall_ms());
        let edit = self.edit()?;
        if edit.before.credential(&by.id).is_none() {
            return Err(AdminError::Forbidden(format!("{} was revoked just now", by.id)));
        }
        let until_ms = if by.expires_at_ms == 0 { now_ms + LOGIN_MS } else { by.expires_at_ms };
        let mut record = key_record(Owner::User(&by.user), &key_hash, now_ms, until_ms);
        record.obtained_by = by.id.clone();
        match edit.before.credential(&record.id) {
            // The answer was lost.
            Some(known) if known.obtained_by == by.id && known.hash == record.hash => record = known.clone(),
            Some(_) => {
                return Err(AdminError::Conflict(
                    "this key is somebody's already: make a new one".to_owned(),
                ));
            }
            None => {
                let mut edit = self.with_credential(edit, &record)?;
                for id in too_many(&edit.after, &by.id) {
                    edit = edit.delete(&SystemKey::Credential(id))?;
                }
                edit.give().await?;
            }
        }
        let lasts = Duration::from_millis(record.expires_at_ms.saturating_sub(now_ms));
        let authority = self.authority()?.lasting(lasts);
        let certificate_der = authority.sign_client(csr_der, &by.user, now_ms)?;
        Ok(LoggedIn { certificate_der, ca_der: authority.ca_der().to_vec() })
    }

    /// A certificate for an hour that may do everything, for whoever has the key of a node: he could take everything
    /// anyway. All other rights stay as they are.
    pub(super) async fn rescue(
        &self,
        asked: &AccessRescue,
        caller: &Caller,
    ) -> Result<AccessReply, AdminError> {
        let Peer::Node(node) = caller.peer else {
            return Err(AdminError::Forbidden("that is for who has the key of a node".to_owned()));
        };
        let (key_hash, now_ms) = (request_key_hash(&asked.csr_der)?, self.clock.wall_ms());
        let edit = self.edit()?;
        if edit.before.owner_of_key(&key_hash).is_some_and(|owner| owner != Owner::User(RESCUED)) {
            return Err(AdminError::Conflict("this key is somebody's already: make a new one".to_owned()));
        }
        let known = edit.before.user(RESCUED).map(|user| user.record.clone());
        let mut user = known.unwrap_or(UserRecord { name: RESCUED.to_owned(), ..first_user(now_ms) });
        if !user.roles.iter().any(|role| role == ADMIN) {
            user.roles.push(ADMIN.to_owned());
        }
        let edit = edit.put(&SystemKey::User(RESCUED.to_owned()), &user)?;
        let authority = self.authority()?.lasting(Duration::from_millis(RESCUE_MS));
        let certificate = authority.sign_client(&asked.csr_der, RESCUED, now_ms)?;
        self.with_key(edit, Owner::User(RESCUED), &key_hash, now_ms + RESCUE_MS)?.give().await?;
        tracing::error!(%node, user = RESCUED, "somebody who has the key of this node was made an administrator for an hour");
        Ok(AccessReply {
            certificate_der: certificate.into(),
            ca_der: Bytes::copy_from_slice(authority.ca_der()),
            ..AccessReply::default()
        })
    }

    /// What is said of something new that a user is known by, and whom he has to believe who uses it.
    fn told(&self, record: &CredentialRecord) -> Result<AccessReply, AdminError> {
        let ca_der = Bytes::copy_from_slice(self.authority()?.ca_der());
        Ok(AccessReply { credentials: vec![public(record)], ca_der, ..AccessReply::default() })
    }
}

/// The ids of the oldest certificates that were given for this, as far as there are too many.
fn too_many(access: &Directory, by: &str) -> Vec<String> {
    let mut obtained: Vec<_> = access.credentials().filter(|known| known.obtained_by == by).collect();
    obtained.sort_by_key(|known| (known.created_at_ms, &known.id));
    let surplus = obtained.len().saturating_sub(LOGINS_MAX);
    obtained[..surplus].iter().map(|known| known.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_login_makes_room() {
        let mut access = Directory::default();
        for n in 0..LOGINS_MAX as u8 + 3 {
            let record = key_record(Owner::User("ann"), &[n; 32], 1_000 - u64::from(n), 0);
            let obtained_by = if n == 0 { "another" } else { "password.ann" }.to_owned();
            let record = CredentialRecord { obtained_by, ..record };
            access.set(&SystemKey::Credential(record.id.clone()), Some(&record.encode_to_vec())).unwrap();
        }
        let last = LOGINS_MAX as u8 + 2;
        let oldest = [last, last - 1].map(|n| key_record(Owner::User("ann"), &[n; 32], 0, 0).id);
        assert_eq!(too_many(&access, "password.ann"), oldest);
        assert!(too_many(&access, "another").is_empty());
    }
}
