//! Certificate renewal for registered keys, whether or not the previous certificate has expired.
//!
//! Every member can renew certificates, because it has the CA's private key and the cluster metadata. Renewal
//! writes nothing. [`nodenomad_model::metadata::access`] maps keys to their owners, and the controller registers new
//! keys.
//!
//! ## Invariants and what guards each
//!
//! - An unregistered key gets no certificate: guarded by
//!   `certificates::a_revoked_certificate_is_not_renewed`.
//! - A renewed certificate never outlives its credential: guarded by
//!   `certificates::a_time_limited_certificate_is_not_renewed_beyond_its_limit`.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::metadata::access::directory::{CredentialOwner, key_id};
use nodenomad_net::identity::request_key_hash;
use nodenomad_net::wire::{CertificateReply, CertificateRequest};
use prost::Message;

use crate::meta::controller::admin::AdminError;
use crate::serve::NodeRequestHandler;

impl NodeRequestHandler {
    /// Serves a request to renew a certificate.
    pub(crate) fn certificate(&self, body: Bytes) -> CertificateReply {
        let Ok(request) = CertificateRequest::decode(body) else {
            self.counts.undecodable.inc();
            return refused("the request cannot be decoded");
        };
        self.renew(&request.csr_der).unwrap_or_else(|error| {
            tracing::info!(%error, "cannot renew a certificate");
            // Another node may have the metadata that this node lacks.
            let retry = matches!(error, AdminError::Meta(_));
            CertificateReply { retry, ..refused(error) }
        })
    }

    fn renew(&self, csr_der: &[u8]) -> Result<CertificateReply, AdminError> {
        let (key_hash, now_ms) = (request_key_hash(csr_der)?, self.clock.wall_ms());
        let access = &self.view.current().access;
        let unknown =
            || AdminError::Forbidden("this key is not known: it was revoked or never registered".to_owned());
        let owner = access.owner_of_key(&key_hash).ok_or_else(unknown)?;
        let mut authority = self.controller.authority()?;
        // 0 means that the credential never expires.
        let end_ms = access.credential(&key_id(&key_hash)).map_or(0, |known| known.expires_at_ms);
        if end_ms > 0 {
            let left_ms = end_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0);
            let expired = || {
                AdminError::Forbidden(
                    "this certificate was issued for a limited time, which has expired".to_owned(),
                )
            };
            authority = authority.with_max_lifetime(Duration::from_millis(left_ms.ok_or_else(expired)?));
        }
        let certificate = match owner {
            CredentialOwner::Node(node) => authority.sign_node(csr_der, node, now_ms)?,
            CredentialOwner::User(name) => authority.sign_client(csr_der, name, now_ms)?,
        };
        let ca_der = Bytes::copy_from_slice(authority.ca_der());
        Ok(CertificateReply { certificate_der: certificate.into(), ca_der, ..CertificateReply::default() })
    }
}

fn refused(reason: impl ToString) -> CertificateReply {
    CertificateReply { refused: reason.to_string(), ..CertificateReply::default() }
}
