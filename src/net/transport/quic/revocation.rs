//! Key revocation. The peer's key is checked at the end of each handshake, and all open connections are
//! checked again whenever the registered keys change.
//!
//! So a connection that was admitted with a stale key set is checked again at the next update. The keys
//! themselves are in [`KnownKeys`].

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::connection::QuicConnection;
use super::{CODE_REFUSED, Connection, Peer};
use crate::identity::KnownKeys;
use crate::transport::{Refusal, UNKNOWN_KEY};

/// How long a handshake waits for an unknown key, which may just have been registered on another node. This
/// is shorter than any peer's timeout, so that the peer receives the reason for a refusal.
const KEY_REGISTRATION_WAIT: Duration = Duration::from_millis(400);

/// Checks peer keys for one transport. It accepts all valid certificates until it is given the registered
/// keys.
#[derive(Default)]
pub(super) struct KeyChecker {
    known: OnceLock<watch::Receiver<Arc<KnownKeys>>>,
    open: Mutex<Vec<Weak<QuicConnection>>>,
    pub(super) refusals: OnceLock<mpsc::Sender<Refusal>>,
}

impl KeyChecker {
    pub(super) fn report(&self, from: SocketAddr, unregistered: Option<&Peer>, reason: &str) {
        if let Some(refusals) = self.refusals.get() {
            let _ = refusals.try_send(Refusal {
                from,
                unregistered: unregistered.cloned(),
                reason: reason.to_owned(),
            });
        }
    }

    /// Applies each update of the registered keys until the sender is dropped.
    pub(super) async fn watch_keys(self: Arc<Self>, mut known: watch::Receiver<Arc<KnownKeys>>) {
        assert!(self.known.set(known.clone()).is_ok(), "a transport's key source can be set only once");
        loop {
            let current = Arc::clone(&known.borrow_and_update());
            self.close_unknown(&current);
            if known.changed().await.is_err() {
                return;
            }
        }
    }

    /// Checks that this key is registered for `peer`.
    pub(super) async fn check(&self, peer: &Peer, key_hash: Option<[u8; 32]>) -> Result<(), String> {
        let (Some(known), Some(key_hash)) = (self.known.get(), key_hash) else { return Ok(()) };
        let mut known = known.clone();
        let is_known = known.wait_for(|known| known.admits(peer, &key_hash));
        match timeout(KEY_REGISTRATION_WAIT, is_known).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(UNKNOWN_KEY.to_owned()),
        }
    }

    /// Tracks a connection while it is open, so that it is closed if its key is revoked.
    pub(super) fn track(&self, connection: &Arc<QuicConnection>) {
        {
            let mut open = self.open.lock();
            if open.len() == open.capacity() {
                open.retain(|connection| connection.strong_count() > 0);
            }
            open.push(Arc::downgrade(connection));
        }
        // The keys may have changed between the check and now.
        if let Some(known) = self.known.get() {
            close_if_unknown(connection, &known.borrow());
        }
    }

    /// Closes all connections, including those in tunnels, which the UDP endpoint does not know.
    pub(super) fn close_all(&self) {
        let open: Vec<_> = self.open.lock().iter().filter_map(Weak::upgrade).collect();
        open.iter().for_each(|connection| connection.close("shutting down"));
    }

    fn close_unknown(&self, known: &KnownKeys) {
        let open: Vec<_> = self.open.lock().iter().filter_map(Weak::upgrade).collect();
        open.iter().for_each(|connection| close_if_unknown(connection, known));
    }
}

fn close_if_unknown(connection: &QuicConnection, known: &KnownKeys) {
    let Some(key_hash) = connection.key_hash else { return };
    if !known.admits(&connection.peer, &key_hash) {
        tracing::warn!(peer = %connection.peer, "closed a connection whose key is revoked or not registered");
        connection.connection.close(CODE_REFUSED.into(), UNKNOWN_KEY.as_bytes());
    }
}
