//! Automatic renewal of a client's certificate.
//!
//! Certificates are verified when a connection is opened, so the client renews its certificate at that time.
//! After two thirds of the certificate's lifetime, renewal runs in the background. Renewal runs before
//! connecting if the certificate has expired or a member rejects it, because the cluster may have a new
//! certificate authority. Open connections are not affected.
//!
//! While the certificate is valid, connections do not wait for renewal, and a failed renewal is not reported.
//! This module does not store the certificate; see
//! [`Client::renewed_context`](crate::Client::renewed_context).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, IdentityError, Trust, Validity};
use nodenomad_net::renewal::{self, RenewalError};
use nodenomad_net::transport::quic::{BindError, QuicTransport, Security, now_ms};
use nodenomad_net::transport::{Address, Class, ConnectError, Connection, Transport, TransportCounts};

/// Timeout of a renewal while the current certificate is still valid.
const EARLY_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum delay before a failed renewal is retried.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A transport for outgoing connections that renews its own certificate. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RenewingTransport(Arc<RenewalState>);

struct RenewalState {
    quic: QuicTransport,
    exec: Exec,
    current: ArcSwap<(Identity, Validity)>,
    /// Held while the identity changes.
    installing: parking_lot::Mutex<()>,
    /// Held during an early renewal. Contains the time of the last renewal attempt if that attempt failed.
    early_renewal: tokio::sync::Mutex<Option<Instant>>,
}

impl RenewingTransport {
    pub(crate) fn bind(
        identity: Identity,
        cluster_id: String,
        endpoints: Vec<Address>,
        exec: Exec,
    ) -> Result<RenewingTransport, BindError> {
        let validity = Validity::of(&identity.cert_der)?;
        let security = Security::Mutual { identity: identity.clone(), cluster_id };
        let quic = QuicTransport::bind(None, security, exec)?.with_tcp_fallback(endpoints);
        let (current, early_renewal) =
            (ArcSwap::from_pointee((identity, validity)), tokio::sync::Mutex::default());
        let installing = parking_lot::Mutex::default();
        Ok(RenewingTransport(Arc::new(RenewalState { quic, exec, current, installing, early_renewal })))
    }

    /// The identity that the transport currently presents.
    pub(crate) fn identity(&self) -> Identity {
        self.0.current.load().0.clone()
    }

    pub(crate) fn validity(&self) -> Validity {
        self.0.current.load().1
    }

    /// Requests a new certificate from the member at `at` if renewal is due. Concurrent callers wait for the
    /// renewal in progress.
    pub(crate) async fn renew_if_due(&self, at: &Address) {
        let mut failed = self.0.early_renewal.lock().await;
        let is_backing_off = failed.is_some_and(|failed| failed.elapsed() < RENEWAL_RETRY_DELAY);
        if is_backing_off || !self.validity().needs_renewal(now_ms()) {
            return;
        }
        *failed =
            match timeout(EARLY_RENEWAL_TIMEOUT, self.extend(at)).await.unwrap_or(Err(RenewalError::Late)) {
                Ok(()) => None,
                Err(error) => {
                    tracing::debug!(%at, %error, "cannot renew the client certificate");
                    Some(Instant::now())
                }
            };
    }

    /// Renews the certificate, unless the new one would expire as early. A certificate that was issued for a limited time
    /// thus keeps its age, from which `doctor` sees that it is about to expire.
    async fn extend(&self, at: &Address) -> Result<(), RenewalError> {
        let current = self.identity();
        let renewed = renewal::renew(&self.0.quic, self.0.exec, at, &current).await?;
        let is_longer = Validity::of(&renewed.cert_der)?.until_ms > self.validity().until_ms;
        if !is_longer && renewed.ca_der == current.ca_der {
            return Err(RenewalError::Refused("the certificate was issued for a limited time".to_owned()));
        }
        self.install_renewed(renewed)
    }

    async fn renew(&self, at: &Address) -> Result<(), RenewalError> {
        self.install_renewed(renewal::renew(&self.0.quic, self.0.exec, at, &self.identity()).await?)
    }

    fn install_renewed(&self, identity: Identity) -> Result<(), RenewalError> {
        let _installing = self.0.installing.lock();
        // The key may have been replaced during the renewal.
        if identity.key_der == self.identity().key_der {
            self.install_identity(identity)?;
        }
        Ok(())
    }

    /// Presents another identity of the same cluster on new connections. After an error, the old one stays.
    pub(crate) fn replace_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        let _installing = self.0.installing.lock();
        self.install_identity(identity)
    }

    fn install_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        let validity = Validity::of(&identity.cert_der)?;
        let unusable =
            |error: BindError| IdentityError::Malformed { what: "certificate", reason: error.to_string() };
        self.0.quic.set_identity(&identity, &Trust::default()).map_err(unusable)?;
        self.0.current.store(Arc::new((identity, validity)));
        Ok(())
    }
}

impl Transport for RenewingTransport {
    fn connect(
        &self,
        to: &Address,
        class: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>> {
        let (renewing, to) = (self.clone(), to.clone());
        Box::pin(async move {
            let (validity, now_ms) = (renewing.validity(), now_ms());
            if validity.is_expired(now_ms) {
                renewing.renew(&to).await.map_err(|error| expired_certificate_error(&to, error))?;
            } else if validity.needs_renewal(now_ms) {
                let (exec, renewing, to) = (renewing.0.exec, renewing.clone(), to.clone());
                exec.spawn(async move { renewing.renew_if_due(&to).await });
            }
            match renewing.0.quic.connect(&to, class, expect).await {
                Err(refused @ ConnectError::Refused { .. }) => match renewing.renew(&to).await {
                    Ok(()) => renewing.0.quic.connect(&to, class, expect).await,
                    Err(_) => Err(refused),
                },
                connected => connected,
            }
        })
    }

    fn places(&self, address: &Address) -> BoxFuture<'static, Vec<Address>> {
        self.0.quic.places(address)
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        self.0.quic.accept()
    }

    fn tunnel_entry(&self) -> Option<SocketAddr> {
        self.0.quic.tunnel_entry()
    }

    fn counts(&self) -> Arc<TransportCounts> {
        self.0.quic.counts()
    }

    fn local_addr(&self) -> SocketAddr {
        self.0.quic.local_addr()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.quic.close()
    }
}

/// Converts the failure to renew an expired certificate into a connection error.
fn expired_certificate_error(at: &Address, error: RenewalError) -> ConnectError {
    let address = at.to_string();
    match error {
        RenewalError::Connect(error) => error,
        RenewalError::Refused(reason) => ConnectError::Refused {
            address,
            reason: format!("the client certificate has expired, and {reason}"),
        },
        error => ConnectError::Unreachable { address, source: error.into() },
    }
}
