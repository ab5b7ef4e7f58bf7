//! TLS at the doors: what they show, and who it is that shows a certificate.
//!
//! A program compares the certificate with what its user typed: a name, or an address. Nobody here can know all
//! names that lead to a node. So a certificate is made when somebody comes, for the name that he asks for and the
//! address that he has reached; every member can, since it has the key of the cluster's authority. It proves that a
//! member of the cluster is there. Which one is nobody's concern: each answers for all.
//!
//! It is shown to all who ask for the same, until two thirds of its life are over or another authority signs.
//!
//! ## Invariants and what guards each
//!
//! - Handshakes are few at a time, and one address leaves room for the others: guarded by
//!   `tests::one_address_leaves_turns_for_others`.
//! - Whose certificate was revoked is nobody: guarded by
//!   `redis::secure::who_shows_a_certificate_is_its_user_until_it_is_revoked`.
//!
//! Does not: say what somebody may do, or watch over him once he is here.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use nodenomad_model::time::Timestamp;
use nodenomad_net::identity::{
    Identity, IdentityError, KnownKeys, Lives, Peer, Trust, Validity, key_hash, peer_from_certificate,
};
use nodenomad_net::tls;
use nodenomad_net::transport::source;
use nodenomad_node::meta::authority;
use nodenomad_node::meta::records::MetaError;
use nodenomad_node::serve::Requests;
use nodenomad_node::server::DoorParts;

/// What a TLS connection begins with.
pub const FIRST_BYTE: u8 = 0x16;
/// Handshakes under way; more wait for their turn.
pub const HANDSHAKES_MAX: usize = 256;
/// Of these, with one address.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = HANDSHAKES_MAX / 2;
/// How long one may take.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Certificates that are kept to be shown again; then they are made anew.
const KEPT_MAX: usize = 256;
/// How long somebody waits whose key is not known: it may have been registered a moment ago, elsewhere.
const NEWS_LIMIT: Duration = Duration::from_millis(400);

/// What the doors of a node need for it.
pub struct Tls {
    requests: Arc<Requests>,
    known: watch::Receiver<Arc<KnownKeys>>,
    cluster_id: String,
    /// Where others reach this node.
    host: String,
    kept: Mutex<Kept>,
    turns: Turns,
}

/// Who has proved to have the key of a user's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certified {
    pub user: String,
    pub key_hash: [u8; 32],
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the handshake failed")]
    Handshake(#[from] io::Error),
    #[error("the handshake took longer than {} s", HANDSHAKE_LIMIT.as_secs())]
    Late,
    #[error("this cluster has no certificates: it was started --insecure")]
    NoAuthority,
    #[error("the cluster's authority cannot be read here")]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("there is no certificate to show")]
    Unusable(#[from] rustls::Error),
}

/// Certificates by the address and the name that they are for.
#[derive(Default)]
struct Kept {
    /// The authority that has signed them, by when it was recorded, and how long what it signs lasts.
    signed: Option<(Timestamp, Lives)>,
    shown: BTreeMap<(IpAddr, Option<String>), Shown>,
}

#[derive(Clone)]
struct Shown {
    config: Arc<ServerConfig>,
    validity: Validity,
}

impl Tls {
    pub fn new(parts: &DoorParts) -> Tls {
        let host = parts.quic.rsplit_once(':').map_or(&*parts.quic, |(host, _)| host);
        Tls {
            requests: Arc::clone(&parts.requests),
            known: parts.known.clone(),
            cluster_id: parts.cluster_id.clone(),
            host: host.trim_matches(['[', ']']).to_owned(),
            kept: Mutex::default(),
            turns: Turns::default(),
        }
    }

    /// Waits for its turn, and agrees on everything.
    pub async fn accept(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>, TlsError> {
        let (from, here) = (stream.peer_addr()?.ip(), stream.local_addr()?.ip().to_canonical());
        let _turn = self.turns.next(from).await;
        let agree = async {
            let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let name = begun.client_hello().server_name().map(str::to_ascii_lowercase);
            let shown = self.show(here, name)?;
            Ok(begun.into_stream(shown.config).await?)
        };
        timeout(HANDSHAKE_LIMIT, agree).await.unwrap_or(Err(TlsError::Late))
    }

    /// Who it is that has shown a certificate; `None`: he has shown none.
    ///
    /// # Errors
    ///
    /// If he is no user, or no longer, in words for him.
    pub async fn who_is(&self, stream: &TlsStream<TcpStream>) -> Result<Option<Certified>, &'static str> {
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let Some(leaf) = shown else { return Ok(None) };
        let peer = peer_from_certificate(leaf, &self.cluster_id);
        let (Ok(Peer::Client(user)), Ok(key_hash)) = (peer, key_hash(leaf)) else {
            return Err("this certificate is not that of a user");
        };
        let (mut known, peer) = (self.known.clone(), Peer::Client(user.clone()));
        match timeout(NEWS_LIMIT, known.wait_for(|known| known.admits(&peer, &key_hash))).await {
            Ok(Ok(_)) => Ok(Some(Certified { user, key_hash })),
            _ => Err("this certificate was revoked, or its key was never registered with the cluster"),
        }
    }

    /// What is shown to somebody who has reached this address, and asks for this name.
    fn show(&self, here: IpAddr, name: Option<String>) -> Result<Shown, TlsError> {
        let (record, recorded) = authority::record(&self.requests.records)?.ok_or(TlsError::NoAuthority)?;
        let (cluster, now_ms) = (self.requests.view.now(), self.requests.clock.wall_ms());
        let signed = Some((recorded, authority::lives(&cluster)));
        let key = (here, name);
        let mut kept = self.kept.lock();
        if kept.signed != signed || kept.shown.len() >= KEPT_MAX {
            *kept = Kept { signed, shown: BTreeMap::new() };
        }
        let is_good = |shown: &&Shown| !shown.validity.is_due(now_ms) && !shown.validity.is_early(now_ms);
        if let Some(shown) = kept.shown.get(&key).filter(is_good) {
            return Ok(shown.clone());
        }
        let usual = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into(), here];
        let mut hosts: Vec<String> = usual.iter().map(IpAddr::to_string).collect();
        hosts.extend(["localhost".to_owned(), self.host.clone()].into_iter().chain(key.1.clone()));
        hosts.sort();
        hosts.dedup();
        let identity = authority::for_members(&record, &cluster)?.issue_server(&hosts, now_ms)?;
        let shown = Shown {
            config: Arc::new(config(&identity, &authority::trust(&record))?),
            validity: Validity::of(&identity.cert_der)?,
        };
        kept.shown.insert(key, shown.clone());
        Ok(shown)
    }
}

fn config(identity: &Identity, trust: &Trust) -> Result<ServerConfig, rustls::Error> {
    let roots = tls::roots(identity, trust)?;
    tls::server(&tls::provider(), roots, &tls::chain(identity, trust), identity)
}

/// Whose handshake it is.
struct Turns {
    all: Semaphore,
    of_source: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
}

/// Over when it is dropped.
struct Turn<'a>(#[allow(dead_code, reason = "held")] (OwnedSemaphorePermit, SemaphorePermit<'a>));

impl Default for Turns {
    fn default() -> Turns {
        Turns { all: Semaphore::new(HANDSHAKES_MAX), of_source: Mutex::default() }
    }
}

impl Turns {
    async fn next(&self, from: IpAddr) -> Turn<'_> {
        const OPEN: &str = "it is never closed";
        let own = {
            let mut of_source = self.of_source.lock();
            if of_source.len() == of_source.capacity() {
                // Nobody waits there, or has a turn.
                of_source.retain(|_, own| Arc::strong_count(own) > 1);
            }
            let own = of_source.entry(source(from));
            Arc::clone(own.or_insert_with(|| Arc::new(Semaphore::new(HANDSHAKES_PER_ADDRESS_MAX))))
        };
        let own = own.acquire_owned().await.expect(OPEN);
        Turn((own, self.all.acquire().await.expect(OPEN)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_address_leaves_turns_for_others() {
        let (turns, greedy) = (Turns::default(), IpAddr::from([10, 0, 0, 1]));
        let other = |n: u8| IpAddr::from([10, 0, 1, n]);
        let mut taken: Vec<_> = (0..HANDSHAKES_PER_ADDRESS_MAX)
            .map(|_| turns.next(greedy).now_or_never().expect("there is room"))
            .collect();
        let mut waits = Box::pin(turns.next(greedy));
        assert!(waits.as_mut().now_or_never().is_none());
        let left = HANDSHAKES_MAX - HANDSHAKES_PER_ADDRESS_MAX;
        taken.extend((0..left).map(|n| turns.next(other(n as u8)).now_or_never().expect("there is room")));
        assert!(turns.next(other(0)).now_or_never().is_none(), "there are {HANDSHAKES_MAX} in all");
        taken.clear();
        assert!(waits.now_or_never().is_some());
        // Whoever is gone is forgotten.
        let networks = (0..10_000_u32).map(|n| IpAddr::from((n << 8).to_be_bytes()));
        assert!(networks.into_iter().all(|from| turns.next(from).now_or_never().is_some()));
        assert!(turns.of_source.lock().len() < 10_000);
    }
}
