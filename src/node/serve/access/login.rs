//! Login: exchanges a token or password for a certificate, for a key that was generated on the user's own
//! machine.
//!
//! Only the leader of the meta shard can register the key. Other nodes redirect the client to the leader
//! before they check any credential. A client in a TCP tunnel cannot follow a redirect, so its node checks the
//! credential, and then forwards the request.

use bytes::Bytes;
use nodenomad_model::metadata::access::Directory;
use nodenomad_model::wire::CredentialRecord;
use nodenomad_net::compile_once;
use nodenomad_net::kind;
use nodenomad_net::transport::{Address, Connection};
use nodenomad_net::wire::{
    AdminReply, FailureCode, LoginReply, LoginRequest, PasswordSet, Secret, login_request, reply,
};
use prost::Message;

use crate::counters::request_metrics::code_name;
use crate::features::audit::{AuditCaller, AuditOutcome};
use crate::features::authentication::{AuthError, PresentedSecret};
use crate::meta::controller::admin::AdminError;
use crate::meta::join::{NO_LEADER, NOT_LEADER};
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, failure, forbidden};

impl NodeRequestHandler {
    /// Sets a user's password after verifying the current one. The caller audits the request.
    pub(crate) async fn change_password(
        &self,
        from: &dyn Connection,
        set: &PasswordSet,
        current: &Secret,
    ) -> HandlerResult {
        self.confirm_meta_leader().await?;
        self.controller.sync_view().await.map_err(|error| self.admin_failure(error))?;
        let proof =
            PresentedSecret::Password { user: set.user.clone(), password: current.text.clone().into() };
        let verified = self.sign_in.authenticate(proof).await.map_err(|error| match error {
            AuthError::Busy | AuthError::Replaying => failure(FailureCode::FailureBusy, error),
            AuthError::Invalid => {
                self.counts.forbidden.inc();
                forbidden("the current password is wrong, or none is set")
            }
        })?;
        let changed = self.controller.password_change(set, &verified, from.key_hash()).await;
        let access = changed.map_err(|error| self.admin_failure(error))?;
        Ok(reply::Body::Admin(AdminReply { access: Some(access), ..AdminReply::default() }))
    }

    /// Serves a login request.
    pub(crate) async fn login(&self, from: &dyn Connection, body: Bytes) -> LoginReply {
        let Ok(LoginRequest { proof: Some(proof), csr_der }) = LoginRequest::decode(body.clone()) else {
            self.counts.undecodable.inc();
            return refused("the request cannot be decoded", false);
        };
        if self.join_handler.insecure {
            return refused("this cluster runs with --insecure and does not support login", false);
        }
        let is_leader = self.metadata.leader_term().is_some();
        if !is_leader && !from.is_tunneled() {
            return match self.join_handler.leader() {
                Some((_, redirect)) => LoginReply { redirect, ..refused(NOT_LEADER, true) },
                None => refused(NO_LEADER, true),
            };
        }
        let proof = match proof {
            login_request::Proof::Token(token) => {
                PresentedSecret::Token { id: token.id, secret: token.secret }
            }
            login_request::Proof::Password(login) => {
                PresentedSecret::Password { user: login.user, password: login.password }
            }
        };
        let known = match self.authenticate(&AuditCaller::from_connection(from), proof).await {
            Ok(known) => known,
            Err(error) => return refused(error, error != AuthError::Invalid),
        };
        if !is_leader {
            return self.forward_login(body).await.unwrap_or_else(|| refused(NO_LEADER, true));
        }
        match self.controller.log_in(&known, &csr_der).await {
            Ok(issued) => {
                let members = self.view.current().map.members().map(|node| node.quic.clone()).collect();
                LoginReply {
                    user: known.user,
                    cluster_id: self.join_handler.cluster_id.clone(),
                    certificate_der: issued.certificate_der.into(),
                    ca_der: issued.ca_der.into(),
                    members,
                    ..LoginReply::default()
                }
            }
            Err(error) => {
                tracing::warn!(user = known.user, %error, "a user authenticated, but no certificate could be issued");
                let retry = matches!(error, AdminError::Busy(_) | AdminError::Meta(_));
                refused(error, retry)
            }
        }
    }

    async fn forward_login(&self, body: Bytes) -> Option<LoginReply> {
        let (leader, address) = self.join_handler.leader()?;
        let caller = self.addresses.peers().open_join(leader, &Address(address)).await?;
        let response = caller.call(kind::LOGIN, body).await;
        caller.connection().close("done");
        LoginReply::decode(response.ok()?).ok()
    }

    /// Authenticates a client that presents a token or password instead of a certificate, on any listener.
    /// The attempt is audited.
    ///
    /// # Errors
    ///
    /// If the credential is wrong, or cannot be checked right now.
    #[compile_once]
    pub async fn authenticate(
        &self,
        from: &AuditCaller,
        proof: PresentedSecret,
    ) -> Result<CredentialRecord, AuthError> {
        let description = describe_login(&proof, &self.view.current().access);
        let known = self.sign_in.authenticate(proof).await;
        match &known {
            Ok(credential) => {
                let user = from.logged_in(&credential.user, &credential.id);
                self.audit.record_limited(&user, &description, &AuditOutcome::Done, None);
            }
            Err(AuthError::Invalid) => {
                self.counts.forbidden.inc();
                let refused = AuditOutcome::Refused(code_name(FailureCode::FailureForbidden));
                self.audit.record_limited(from, &description, &refused, None);
            }
            Err(AuthError::Busy | AuthError::Replaying) => {}
        }
        known
    }
}

/// Describes a login attempt for the audit log. An unknown user name is not logged, because it may be a
/// password that was typed into the wrong field.
fn describe_login(proof: &PresentedSecret, access: &Directory) -> String {
    match proof {
        PresentedSecret::Token { id, .. } => access.credential(id).map_or_else(
            || "log in with an unknown token".to_owned(),
            |known| format!("log in as {} with the token {}", known.user, known.id),
        ),
        PresentedSecret::Password { user, .. } => match access.user(user) {
            Some(user) => format!("log in as {} with a password", user.record.name),
            None => "log in with a password as an unknown user".to_owned(),
        },
    }
}

fn refused(reason: impl ToString, retry: bool) -> LoginReply {
    LoginReply { refused: reason.to_string(), retry, ..LoginReply::default() }
}
