//! Certificate renewal: requests a new certificate from a member.
//!
//! Any member can sign the certificate. The request uses an unauthenticated connection, because the old
//! certificate may have expired while its owner was offline. The request is signed with the owner's
//! registered key, which is sufficient proof of identity.
//!
//! The new certificate is checked to have the same key and name, and a CA of the same cluster, which may
//! differ from the previous CA. This module does not schedule renewals, store certificates, or retry.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::timeout;

use super::exec::Exec;
use super::identity::{Identity, IdentityError, is_authority_of, key_hash};
use super::kind;
use super::rpc::{CallError, Caller};
use super::transport::{Address, Class, ConnectError, Transport};
use super::wire::{CertificateReply, CertificateRequest};

/// How long to wait for the member's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a certificate was not renewed. The old certificate is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The connection to the member could not be established.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection failed before the request was sent.
    #[error("the connection failed")]
    Open(#[from] io::Error),
    /// The call to the member failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The member did not respond in time.
    #[error("timed out waiting for a response")]
    Late,
    /// The response contains neither a certificate nor a refusal.
    #[error("the node sent an invalid response")]
    InvalidResponse,
    /// The key was revoked or never registered, or the credential had a fixed expiry date that has passed.
    #[error("{0}")]
    Refused(String),
    /// A temporary refusal. Try another member, or this member later.
    #[error("temporarily unavailable: {0}")]
    NotNow(String),
    /// The local identity or the returned certificate is invalid.
    #[error("the returned certificate is not valid for this identity")]
    Identity(#[from] IdentityError),
}

/// Requests a new certificate from the member at `address`, and returns the renewed identity.
pub async fn renew(
    transport: &dyn Transport,
    exec: Exec,
    address: &Address,
    current: &Identity,
) -> Result<Identity, RenewalError> {
    let connection = transport.connect(address, Class::Join, None).await?;
    let caller = Caller::open(Arc::clone(&connection), exec).await?;
    let request = CertificateRequest { csr_der: current.signing_request()?.into() };
    let response = timeout(RESPONSE_TIMEOUT, caller.call(kind::CERTIFICATE, request.encode_to_vec().into()));
    let response = response.await.map_err(|_| RenewalError::Late)??;
    connection.close("done");
    let reply = CertificateReply::decode(response).map_err(|_| RenewalError::InvalidResponse)?;
    match (reply.refused.is_empty(), reply.retry) {
        (true, _) if reply.certificate_der.is_empty() => Err(RenewalError::InvalidResponse),
        (true, _) => validate_reply(current, &reply),
        (false, true) => Err(RenewalError::NotNow(reply.refused)),
        (false, false) => Err(RenewalError::Refused(reply.refused)),
    }
}

fn validate_reply(current: &Identity, reply: &CertificateReply) -> Result<Identity, RenewalError> {
    let (cert_der, ca_der) = (reply.certificate_der.to_vec(), reply.ca_der.to_vec());
    let newer = Identity { ca_der, cert_der, key_der: current.key_der.clone() };
    let (cluster_id, _) = current.peer()?;
    let is_same_identity = newer.peer()? == current.peer()?
        && is_authority_of(&newer.ca_der, &cluster_id)
        && key_hash(&newer.cert_der)? == key_hash(&current.cert_der)?;
    let mismatch = || IdentityError::Malformed {
        what: "certificate",
        reason: "the certificate belongs to another identity".to_owned(),
    };
    is_same_identity.then_some(newer).ok_or_else(|| mismatch().into())
}
