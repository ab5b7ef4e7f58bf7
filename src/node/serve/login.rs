//! Signing in: a certificate for a key that was made on the user's own machine, for a token or a password.
//!
//! Only the leader of the meta shard can register the key. Others say where that is before they check anything.

use bytes::Bytes;
use prost::Message;

use crate::audit::{Asker, Outcome};
use crate::meta::controller::admin::AdminError;
use crate::meta::join::{NO_LEADER, NOT_LEADER};
use crate::request_counts::code_name;
use crate::sign_in::{NotKnown, Proof};
use nodenomad_model::access::Directory;
use nodenomad_model::wire::CredentialRecord;
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{
    AdminReply, FailureCode, LoginReply, LoginRequest, PasswordSet, Secret, login_request, reply,
};

use super::Requests;
use super::failures::{Answered, failure};

impl Requests {
    /// Sets a user's password after verifying the current one. The caller audits the request.
    pub(super) async fn change_password(
        &self,
        from: &dyn Connection,
        set: &PasswordSet,
        current: &Secret,
    ) -> Answered {
        self.confirm_meta().await?;
        self.controller.see_all().await.map_err(|error| self.refused(error))?;
        let proof = Proof::Password { user: set.user.clone(), password: current.text.clone().into() };
        let verified = self.sign_in.who_is(proof).await.map_err(|error| match error {
            NotKnown::Busy => failure(FailureCode::FailureBusy, error),
            NotKnown::Wrong => {
                self.counts.forbidden.inc();
                failure(FailureCode::FailureForbidden, "the current password is wrong, or none is set")
            }
        })?;
        let changed = self.controller.password_change(set, &verified, from.key_hash()).await;
        let access = changed.map_err(|error| self.refused(error))?;
        Ok(reply::Body::Admin(AdminReply { access: Some(access), ..AdminReply::default() }))
    }

    /// Answers somebody who wants to sign in.
    pub(super) async fn login(&self, from: &dyn Connection, body: Bytes) -> LoginReply {
        let Ok(LoginRequest { proof: Some(proof), csr_der }) = LoginRequest::decode(body) else {
            self.counts.undecodable.inc();
            return refused("the request cannot be read", false);
        };
        if self.admission.insecure {
            return refused("this cluster has no identities: nobody signs in", false);
        }
        if self.records.leading().is_none() {
            return match self.admission.leader() {
                Some((_, redirect)) => LoginReply { redirect, ..refused(NOT_LEADER, true) },
                None => refused(NO_LEADER, true),
            };
        }
        let proof = match proof {
            login_request::Proof::Token(token) => Proof::Token { id: token.id, secret: token.secret },
            login_request::Proof::Password(said) => {
                Proof::Password { user: said.user, password: said.password }
            }
        };
        let known = match self.who_is(&Asker::of(from), proof).await {
            Ok(known) => known,
            Err(error) => return refused(error, error == NotKnown::Busy),
        };
        match self.controller.log_in(&known, &csr_der).await {
            Ok(given) => {
                let members = self.view.now().map.members().map(|node| node.quic.clone()).collect();
                LoginReply {
                    user: known.user,
                    cluster_id: self.admission.cluster_id.clone(),
                    certificate_der: given.certificate_der.into(),
                    ca_der: given.ca_der.into(),
                    members,
                    ..LoginReply::default()
                }
            }
            Err(error) => {
                tracing::warn!(user = known.user, %error, "somebody has signed in and got no certificate");
                let retry = matches!(error, AdminError::Busy(_) | AdminError::Meta(_));
                refused(error, retry)
            }
        }
    }

    /// Who somebody is that shows no certificate, whatever door he has come by. The audit log has it.
    ///
    /// # Errors
    ///
    /// If that was not proved, or cannot be looked at now.
    pub async fn who_is(&self, from: &Asker, proof: Proof) -> Result<CredentialRecord, NotKnown> {
        let what = words(&proof, &self.view.now().access);
        let known = self.sign_in.who_is(proof).await;
        match known {
            Ok(_) => self.audit.note(from, &what, &Outcome::Done, None),
            Err(NotKnown::Wrong) => {
                self.counts.forbidden.inc();
                let refused = Outcome::Refused(code_name(FailureCode::FailureForbidden));
                self.audit.note(from, &what, &refused, None);
            }
            Err(NotKnown::Busy) => {}
        }
        known
    }
}

/// What is written down of it. A name that nobody has may be a password that went into the wrong field, so it is
/// not.
fn words(proof: &Proof, access: &Directory) -> String {
    match proof {
        Proof::Token { id, .. } => access.credential(id).map_or_else(
            || "sign in with an unknown token".to_owned(),
            |known| format!("sign in as {} with the token {}", known.user, known.id),
        ),
        Proof::Password { user, .. } => match access.user(user) {
            Some(user) => format!("sign in as {} with a password", user.record.name),
            None => "sign in with a password as somebody unknown".to_owned(),
        },
    }
}

fn refused(reason: impl ToString, retry: bool) -> LoginReply {
    LoginReply { refused: reason.to_string(), retry, ..LoginReply::default() }
}
