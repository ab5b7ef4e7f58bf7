//! Tracks recently connected clients, to show which of them would be locked out if permissions were enforced.
//!
//! Only clients that present a certificate are tracked. The module makes no access decisions, and its state
//! is lost on restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::metadata::access::Directory;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::ClientSeen;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of tracked certificates. Further ones are ignored.
const CLIENTS_MAX: usize = 256;

/// Recently connected clients, keyed by name and key hash.
#[derive(Default)]
pub struct RecentClients(Mutex<BTreeMap<(String, [u8; 32]), ClientActivity>>);

struct ClientActivity {
    /// The number of open connections.
    open: usize,
    last: Instant,
}

/// A guard that counts as one open connection until it is dropped.
pub struct ClientConnectionGuard(Arc<RecentClients>, (String, [u8; 32]));

impl RecentClients {
    /// Tracks a connection for as long as the returned guard is kept.
    pub fn track(self: &Arc<RecentClients>, connection: &dyn Connection) -> Option<ClientConnectionGuard> {
        let (Peer::Client(name), Some(key_hash)) = (connection.peer(), connection.key_hash()) else {
            return None;
        };
        let (mut seen, key) = (self.0.lock(), (name.clone(), key_hash));
        if seen.len() >= CLIENTS_MAX && !seen.contains_key(&key) {
            return None;
        }
        seen.entry(key.clone()).or_insert_with(|| ClientActivity { open: 0, last: Instant::now() }).open += 1;
        drop(seen);
        Some(ClientConnectionGuard(Arc::clone(self), key))
    }

    /// The clients whose keys are not registered as any user's credential.
    pub fn unknown(&self, access: &Directory) -> Vec<ClientSeen> {
        let seen = self.0.lock();
        let unknown = seen.iter().filter(|((_, key_hash), _)| access.owner_of_key(key_hash).is_none());
        unknown
            .map(|((name, key_hash), activity)| ClientSeen {
                name: name.clone(),
                key_hash: Bytes::copy_from_slice(key_hash),
                silent_ms: if activity.open > 0 { 0 } else { activity.last.elapsed().as_millis() as u64 },
            })
            .collect()
    }
}

impl Drop for ClientConnectionGuard {
    fn drop(&mut self) {
        let mut seen = self.0.0.lock();
        let activity = seen.get_mut(&self.1).expect("entries are never removed");
        activity.open -= 1;
        activity.last = Instant::now();
    }
}
