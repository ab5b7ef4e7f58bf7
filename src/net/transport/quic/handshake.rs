//! Connection establishment on the accepting and the connecting side: handshake, authentication and
//! admission.
//!
//! A connection is returned only after the peer's identity and its permission to use the class are checked.
//! Each refusal is logged with the peer, its address and the reason. The log is rate-limited: during a flood,
//! only the first distinct refusals and the number of the others are logged.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use quinn::{ConnectionError, Endpoint, Incoming, VarInt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::connection::{QuicConnection, TunnelFlags};
use super::driver::DriverAccount;
use super::limiter::{AdmissionLimiter, AdmissionPermit};
use super::revocation::KeyChecker;
use super::tls::{self, Dialer};
use super::{
    CODE_FULL, CODE_REFUSED, CONNECTIONS_MAX, Class, ConnectError, Dialed, HANDSHAKE_TIMEOUT_MS, Peer,
    TransportCounts, endpoint,
};
use crate::exec::Exec;
use crate::identity::SERVER_NAME;
use nodenomad_model::id::NodeId;

/// The byte with which the accepting side confirms that it has admitted the peer.
const ADMITTED: [u8; 1] = [1];

/// QUIC's transport error codes that carry a TLS alert.
const TLS_ALERTS: std::ops::Range<u64> = 0x100..0x200;
/// QUIC's transport error code of a refusal before the handshake.
const CONNECTION_REFUSED: u64 = 0x2;
/// At most this many refusals are logged individually per [`LOG_PERIOD`], so that a flood cannot fill the
/// disk.
const LOG_MAX: usize = 50;
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The accepting side. The UDP endpoint and all tunnels share its limits.
pub(super) struct Acceptor {
    pub(super) dialer: Arc<Dialer>,
    pub(super) exec: Exec,
    pub(super) counts: Arc<TransportCounts>,
    key_checker: Arc<KeyChecker>,
    limiter: Arc<AdmissionLimiter>,
    /// Has its own rate limit, so that a flood of connections does not hide authentication failures.
    overload_log: RefusalLog,
    log: RefusalLog,
}

impl Acceptor {
    pub(super) fn new(
        (dialer, key_checker): (Arc<Dialer>, Arc<KeyChecker>),
        exec: Exec,
        counts: Arc<TransportCounts>,
    ) -> Acceptor {
        let overload_log = RefusalLog::default();
        let log = RefusalLog::default();
        Acceptor { dialer, exec, counts, key_checker, limiter: Arc::default(), overload_log, log }
    }

    /// Accepts connections until the endpoint is closed.
    pub(super) async fn accept_all(
        self: Arc<Self>,
        endpoint: Endpoint,
        queue: mpsc::Sender<Arc<QuicConnection>>,
    ) {
        let Acceptor { exec, counts, limiter, overload_log, .. } = &*self;
        while let Some(incoming) = endpoint.accept().await {
            let from = incoming.remote_address();
            if limiter.needs_address_validation(from) && !incoming.remote_address_validated() {
                // A retry needs no state on this side. It fails only if the address is already validated.
                let _ = incoming.retry();
                continue;
            }
            // The count includes closed connections that still linger in the endpoint.
            let has_capacity = endpoint.open_connections() < CONNECTIONS_MAX;
            let permit = match limiter.try_acquire(from) {
                Ok(permit) if has_capacity => permit,
                refused => {
                    counts.crowd.inc();
                    overload_log.refused(from, refused.err().unwrap_or("too many connections are open"));
                    incoming.refuse();
                    continue;
                }
            };
            let acceptor = Arc::clone(&self);
            let queue = queue.clone();
            exec.spawn(async move {
                let Acceptor { dialer, key_checker, counts, log, .. } = &*acceptor;
                match admit(incoming, (dialer.as_ref(), key_checker.as_ref()), permit, counts).await {
                    Ok(connection) => {
                        let connection = Arc::new(connection);
                        key_checker.track(&connection);
                        // Fails only during shutdown, and for a second connection in one tunnel.
                        let _ = queue.send(connection).await;
                    }
                    Err(reason) => log.refused(from, &reason),
                }
            });
        }
    }
}

/// A rate-limited log of refused connections.
#[derive(Default)]
struct RefusalLog(Mutex<Option<LogPeriod>>);

struct LogPeriod {
    since: Instant,
    logged: BTreeSet<(SocketAddr, String)>,
    unlogged: u64,
}

impl RefusalLog {
    fn refused(&self, from: SocketAddr, reason: &str) {
        if self.should_log(from, reason, Instant::now()) {
            tracing::warn!(%from, reason, "refused a connection");
        }
    }

    /// Repetitions are only counted, because members keep dialing a replaced node at the address of its successor.
    fn should_log(&self, from: SocketAddr, reason: &str, now: Instant) -> bool {
        let mut current = self.0.lock();
        let ended = current.take_if(|period| now - period.since >= LOG_PERIOD);
        if let Some(ended) = ended.filter(|ended| ended.unlogged > 0) {
            tracing::warn!(unlogged = ended.unlogged, "refused many connections");
        }
        let period = current.get_or_insert(LogPeriod { since: now, logged: BTreeSet::new(), unlogged: 0 });
        let is_logged = period.logged.len() < LOG_MAX && period.logged.insert((from, reason.to_owned()));
        period.unlogged += u64::from(!is_logged);
        is_logged
    }
}

async fn admit(
    incoming: Incoming,
    (dialer, key_checker): (&Dialer, &KeyChecker),
    mut permit: AdmissionPermit,
    counts: &TransportCounts,
) -> Result<QuicConnection, String> {
    let from = incoming.remote_address();
    let account = DriverAccount::default();
    let handshake = async { account.assign(|| incoming.accept())?.await };
    let limit = Duration::from_millis(HANDSHAKE_TIMEOUT_MS);
    let connection = match timeout(limit, handshake).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("the handshake took too long".to_owned()),
    };
    let connection = connection.inspect_err(|reason| {
        counts.handshake.inc();
        key_checker.report(from, None, reason);
    })?;
    let refuse = |count: &Counter, code: u32, reason: String| {
        count.inc();
        connection.close(code.into(), reason.as_bytes());
        reason
    };
    let refuse_identity = |unregistered: Option<&Peer>, reason: String| {
        key_checker.report(from, unregistered, &reason);
        refuse(&counts.identity, CODE_REFUSED, reason)
    };
    let (peer, class, key_hash) =
        authenticate(&connection, dialer).map_err(|reason| refuse_identity(None, reason))?;
    key_checker.check(&peer, key_hash).await.map_err(|reason| refuse_identity(Some(&peer), reason))?;
    let promoted = permit.complete_handshake(&peer);
    promoted.map_err(|reason| refuse(&counts.crowd, CODE_FULL, reason.to_owned()))?;
    endpoint::apply_class_limits(&connection, class);
    let mut confirmation = connection.open_uni().await.map_err(|error| error.to_string())?;
    confirmation.write_all(&ADMITTED).await.map_err(|error| error.to_string())?;
    Ok(QuicConnection {
        remote_ip: connection.remote_address().ip().to_canonical(),
        connection,
        peer,
        class,
        key_hash,
        _permit: Some(permit),
        flags: TunnelFlags::default(),
        account,
    })
}

/// The authenticated peer, the connection class and the hash of the peer's key.
type AuthenticatedPeer = (Peer, Class, Option<[u8; 32]>);

fn authenticate(connection: &quinn::Connection, dialer: &Dialer) -> Result<AuthenticatedPeer, String> {
    let class = tls::class(connection).ok_or("the peer offers no supported protocol")?;
    // The peer of a join connection is treated as unauthenticated, even if it has a certificate.
    let (peer, key_hash) = match class {
        Class::Join => (Peer::Stranger, None),
        _ => dialer.peer(connection).map_err(|error| error.to_string())?,
    };
    if !class.admits(&peer) {
        return Err(format!("{peer} is not allowed to open {class:?} connections"));
    }
    Ok((peer, class, key_hash))
}

/// Connects to one address and waits until the peer admits the connection.
pub(super) async fn dial(
    endpoint: &Endpoint,
    (dialer, key_checker): (&Dialer, &KeyChecker),
    to: SocketAddr,
    name: &str,
    class: Class,
    expect: Option<NodeId>,
) -> Dialed {
    let refuse = |reason: String| ConnectError::Identity { address: name.to_owned(), reason };
    if dialer.loopback_only && !to.ip().is_loopback() {
        return Err(refuse(format!("{to} is not a loopback address, which insecure mode requires")));
    }
    let Some(config) = dialer.configs.get(&class) else {
        return Err(refuse(format!(
            "without a certificate, only Join connections are allowed, not {class:?}"
        )));
    };
    let failed = |error: ConnectionError| classify_error(name, error);
    let account = DriverAccount::default();
    let connecting = account.assign(|| endpoint.connect_with(config.clone(), to, SERVER_NAME));
    let connecting = connecting.map_err(|error| match error {
        quinn::ConnectError::EndpointStopping => ConnectError::Closed,
        error => ConnectError::Unreachable { address: name.to_owned(), source: error.into() },
    })?;
    let connection = connecting.await.map_err(failed)?;
    let (peer, key_hash) = dialer.peer(&connection).map_err(|error| refuse(error.to_string()))?;
    let rejection = match (&peer, expect) {
        (Peer::Node(node), Some(expect)) if *node != expect => {
            Some(format!("the peer is node {node}, not {expect}"))
        }
        (Peer::Node(_), _) => key_checker.check(&peer, key_hash).await.err(),
        (peer, _) => Some(format!("the peer is {peer}, not a member")),
    };
    if let Some(reason) = rejection {
        // A member at another member's address is found again by every retry, and health reports that address.
        if matches!((&peer, expect), (Peer::Node(node), Some(expect)) if *node != expect) {
            tracing::debug!(%to, reason, "reached another member than the expected one");
        } else {
            tracing::warn!(%to, reason, "rejected the peer of an outgoing connection");
        }
        connection.close(CODE_REFUSED.into(), reason.as_bytes());
        return Err(refuse(reason));
    }
    let mut confirmation = connection.accept_uni().await.map_err(failed)?;
    let mut received = [0; ADMITTED.len()];
    match confirmation.read_exact(&mut received).await {
        Ok(()) if received == ADMITTED => {}
        _ => {
            let error = connection.close_reason().map(failed);
            return Err(error.unwrap_or_else(|| refuse("the peer uses an incompatible protocol".to_owned())));
        }
    }
    let flags = TunnelFlags::default();
    let connection = Arc::new(QuicConnection {
        remote_ip: connection.remote_address().ip().to_canonical(),
        connection,
        peer,
        class,
        key_hash,
        _permit: None,
        flags,
        account,
    });
    key_checker.track(&connection);
    Ok(connection)
}

/// Describes a TLS alert with which the peer rejected the local certificate.
fn describe_alert(alert: u8) -> Option<&'static str> {
    match alert {
        42 | 43 | 46 | 51 => Some("our certificate is not valid for the peer"),
        44 => Some("our certificate was revoked"),
        45 => Some("our certificate has expired or is not yet valid, according to the peer's clock"),
        48 => Some("our certificate was issued by another cluster's CA"),
        116 => Some("the peer requires a certificate, and we have none"),
        120 => Some("the peer uses a different protocol version"),
        _ => None,
    }
}

/// Converts a QUIC error, distinguishing a refusal from a network failure.
fn classify_error(name: &str, error: ConnectionError) -> ConnectError {
    let address = name.to_owned();
    let alert = |code: u64| TLS_ALERTS.contains(&code);
    match &error {
        ConnectionError::LocallyClosed => ConnectError::Closed,
        ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from(CODE_REFUSED) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            ConnectError::Refused { address, reason }
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from(CODE_FULL) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            ConnectError::Full { address, reason }
        }
        ConnectionError::ConnectionClosed(remote) if u64::from(remote.error_code) == CONNECTION_REFUSED => {
            let reason = "too many connections are open or being opened".to_owned();
            ConnectError::Full { address, reason }
        }
        ConnectionError::TransportError(local) if alert(local.code.into()) => {
            ConnectError::Identity { address, reason: error.to_string() }
        }
        ConnectionError::ConnectionClosed(remote) if alert(remote.error_code.into()) => {
            let reason = describe_alert(u64::from(remote.error_code) as u8);
            ConnectError::Refused { address, reason: reason.map_or_else(|| error.to_string(), str::to_owned) }
        }
        _ => ConnectError::Unreachable { address, source: error.into() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_refusals_are_logged_once_per_period_and_hide_no_others() {
        let log = RefusalLog::default();
        let now = Instant::now();
        let from = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        assert_eq!((0..100).filter(|_| log.should_log(from(1), "replaced", now)).count(), 1);
        assert_eq!((1..100).filter(|port| log.should_log(from(*port), "revoked", now)).count(), LOG_MAX - 1);
        assert!(log.should_log(from(1), "replaced", now + LOG_PERIOD));
    }
}
