//! Automatic renewal of this node's certificate.
//!
//! Every member has the CA's key in its replica of the meta shard, and signs its own new certificate with it.
//! The node keeps its key pair, by which other nodes identify it, so renewal needs no request and no metadata
//! write. It therefore works even if all nodes were down until all certificates expired: each node signs its
//! own before contacting the others. Only a node that has lost its replica asks another node for a
//! certificate, as clients do.
//!
//! During a CA rotation, the authority record determines which CAs the node trusts and which CA signs.
//!
//! A certificate is renewed after two thirds of its lifetime, with a random offset per node. Open connections
//! are unaffected, the identity file is replaced atomically, and failures are logged and retried. Renewal
//! does not generate a new key.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, IdentityError, Trust, Validity, key_hash};
use nodenomad_net::renewal::{self, RenewalError};
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::quic::{BindError, QuicTransport};
use nodenomad_net::transport::{Address, Transport};
use tokio::sync::watch;

use crate::joining::enrollment::save_identity;
use crate::meta::authority;
use crate::meta::metadata::MetaError;
use crate::run::running::Node;
use crate::serve::NodeRequestHandler;

/// The maximum interval between checks, because the machine's clock may be adjusted.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before retrying a failed renewal.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Renewals of nodes that were created together are spread over the certificate's lifetime divided by this
/// number.
const JITTER_DIVISOR: u64 = 20;

/// This node's certificate, and the components that must be updated when it is renewed.
pub(super) struct CertificateRenewer {
    identity: Identity,
    validity: Validity,
    trust: Trust,
    transport: Arc<QuicTransport>,
    disk: Arc<dyn Disk>,
    requests: Arc<NodeRequestHandler>,
    exec: Exec,
    stop: watch::Receiver<bool>,
    /// This node's random offset within the renewal spread, in thousandths.
    jitter_permille: u64,
    /// The authority record has been flushed to the file of the local meta shard replica.
    is_authority_flushed: bool,
}

/// Why the certificate could not be renewed.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("cannot read the cluster's certificate authority on this node")]
    Meta(#[from] MetaError),
    #[error(
        "this node has no record of the cluster's certificate authority, and no other node issued it a \
         certificate"
    )]
    NoAuthority,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Transport(#[from] BindError),
}

impl CertificateRenewer {
    pub fn new(
        identity: Identity,
        transport: Arc<QuicTransport>,
        disk: Arc<dyn Disk>,
        node: &Node,
    ) -> Result<CertificateRenewer, IdentityError> {
        let validity = Validity::of(&identity.cert_der)?;
        let trust = Trust::default();
        let key_hash = key_hash(&identity.cert_der)?;
        node.reports.set_certificate(validity, key_hash, trust.hash(&identity.ca_der));
        Ok(CertificateRenewer {
            identity,
            validity,
            trust,
            transport,
            disk,
            requests: node.requests.clone(),
            exec: node.exec,
            stop: node.stop.subscribe(),
            jitter_permille: Rng::system().between(0, 1000),
            is_authority_flushed: false,
        })
    }

    /// Renews the certificate if it is due, and starts a task that keeps renewing it until the node stops.
    pub async fn start(mut self) {
        let mut wait = self.check().await;
        let exec = self.exec;
        exec.spawn(async move {
            let (mut stop, mut views) = (self.stop.clone(), self.requests.view.watch());
            loop {
                tokio::select! {
                    biased;
                    _ = stop.wait_for(|stop| *stop) => return,
                    // The configured certificate lifetime may have changed.
                    Ok(()) = views.changed() => {}
                    () = tokio::time::sleep(wait) => {}
                }
                wait = self.check().await;
            }
        });
    }

    /// Renews the certificate if it is due, and returns the delay until the next check.
    async fn check(&mut self) -> Duration {
        if let Err(error) = self.flush_authority().await {
            tracing::debug!(%error, "the certificate authority has not been flushed to disk yet");
        }
        let record = self.record();
        let has_other_signer = record.as_ref().is_some_and(|record| self.update_trust(record));
        let (now_ms, due_ms) = (self.requests.clock.wall_ms(), self.due_ms());
        if now_ms < due_ms && !self.validity.is_not_yet_valid(now_ms) && !has_other_signer {
            return CHECK_INTERVAL.min(Duration::from_millis(due_ms - now_ms));
        }
        if let Err(error) = self.renew(record, now_ms).await {
            let until_ms = self.validity.until_ms;
            tracing::warn!(%error, until_ms, "cannot renew this node's certificate; will retry");
        }
        RETRY_DELAY
    }

    /// The authority record, or `None` while the local replica lags so far that its CA is older than the CA
    /// of this node's certificate.
    fn record(&self) -> Option<AuthorityRecord> {
        let (record, _) = authority::record(&self.requests.metadata).ok()??;
        let made_ms = |ca_der: &[u8]| Validity::of(ca_der).map_or(0, |validity| validity.made_ms);
        let is_behind = made_ms(authority::member_ca_parts(&record).0) < made_ms(&self.identity.ca_der);
        (!is_behind).then_some(record)
    }

    /// Trusts the CAs in the record. Returns true if the CA that signs member certificates is not the one
    /// that signed this node's.
    fn update_trust(&mut self, record: &AuthorityRecord) -> bool {
        let trust = authority::trust(record);
        if trust != self.trust {
            let before = std::mem::replace(&mut self.trust, trust);
            if let Err(error) = self.apply() {
                tracing::warn!(%error, "cannot update the trusted certificate authorities");
                self.trust = before;
            }
        }
        authority::member_ca_parts(record).0[..] != self.identity.ca_der[..]
    }

    fn apply(&self) -> Result<(), RenewError> {
        self.transport.set_identity(&self.identity, &self.trust)?;
        let (key_hash, authorities) =
            (key_hash(&self.identity.cert_der)?, self.trust.hash(&self.identity.ca_der));
        self.requests.reports.set_certificate(self.validity, key_hash, authorities);
        Ok(())
    }

    /// The time at which renewal is due. If the configured lifetime is shorter than this certificate's, the
    /// configured lifetime applies.
    fn due_ms(&self) -> u64 {
        let configured_ms = authority::lifetimes(&self.requests.view.current()).member.as_millis() as u64;
        let lifetime_ms = self.validity.lifetime_ms().min(configured_ms);
        self.validity.made_ms
            + lifetime_ms / 3 * 2
            + lifetime_ms / JITTER_DIVISOR * self.jitter_permille / 1000
    }

    async fn renew(&mut self, record: Option<AuthorityRecord>, now_ms: u64) -> Result<(), RenewError> {
        let Some(record) = record else {
            let identity = self.request_from_members().await.ok_or(RenewError::NoAuthority)?;
            return self.install(identity).await;
        };
        let authority = authority::for_members(&record, &self.requests.view.current())?;
        let newer = authority.renew(&self.identity, now_ms)?;
        // The record of a new CA must also be flushed, so that it survives a power failure.
        self.is_authority_flushed &= newer.ca_der == self.identity.ca_der;
        self.install(newer).await
    }

    /// Persists a new certificate and starts presenting it.
    async fn install(&mut self, identity: Identity) -> Result<(), RenewError> {
        let validity = Validity::of(&identity.cert_der)?;
        let (disk, stored) = (self.disk.clone(), identity.clone());
        // Save the certificate before peers see it, because they may stop trusting the old one. Otherwise a
        // failed write is harmless: the next start renews again.
        if let Err(error) = self.exec.blocking(move || save_identity(&*disk, &stored)).await {
            tracing::warn!(%error, "cannot save this node's new certificate");
        }
        let before = std::mem::replace(&mut self.identity, identity);
        let before = (before, std::mem::replace(&mut self.validity, validity));
        if let Err(error) = self.apply() {
            (self.identity, self.validity) = before;
            return Err(error);
        }
        tracing::info!(until_ms = validity.until_ms, "this node has renewed its certificate");
        Ok(())
    }

    async fn request_from_members(&self) -> Option<Identity> {
        let members = self.requests.addresses.known_addresses(&self.requests.view.current());
        let own = self.requests.reports.node().0;
        for member in members.into_iter().filter(|member| member.node != own) {
            let transport: &dyn Transport = &*self.transport;
            match renewal::renew(transport, self.exec, &Address(member.quic), &self.identity).await {
                Ok(identity) => return Some(identity),
                Err(error @ RenewalError::Refused(_)) => {
                    tracing::warn!(member = member.node, %error, "a member refused to renew this node's certificate");
                }
                Err(error) => {
                    tracing::debug!(member = member.node, %error, "cannot get a new certificate from a member")
                }
            }
        }
        None
    }

    /// Flushes the authority record to the file of the meta shard replica. At startup, data that is only in
    /// the log is not applied until a leader is elected, and no election is possible if all certificates have
    /// expired.
    async fn flush_authority(&mut self) -> Result<(), MetaError> {
        if self.is_authority_flushed {
            return Ok(());
        }
        if authority::record(&self.requests.metadata)?.is_some() {
            self.requests.metadata.replica()?.flush().await?;
            self.is_authority_flushed = true;
        }
        Ok(())
    }
}
