//! What a client remembers of its conflicts, so that a transaction on a contended key queues before its first run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_net::wire::TurnTicket;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A key counts as contended for this long after a conflict, or after a turn that had to wait.
const CONTENDED_FOR: Duration = Duration::from_secs(1);
/// The maximum number of contended keys that a client remembers.
const KEYS_MAX: usize = 1024;

pub(crate) struct Contention {
    /// Identifies this client in the leaders' queues.
    pub client: u64,
    /// The types of the transaction closures that have conflicted. Other closures may only read, and must not wait.
    pub closures: Mutex<BTreeSet<&'static str>>,
    /// The last ticket and its expiry, by a gateway's user and the stored key. Another user may lack its permissions.
    tickets: Mutex<BTreeMap<(u64, Bytes), (TurnTicket, Instant)>>,
}

impl Contention {
    pub fn new(client: u64) -> Contention {
        Contention { client, closures: Mutex::default(), tickets: Mutex::default() }
    }

    pub fn remember(&self, user: u64, key: Bytes, ticket: TurnTicket) {
        let (mut tickets, now) = (self.tickets.lock(), Instant::now());
        if tickets.len() >= KEYS_MAX {
            tickets.retain(|_, (_, until)| now < *until);
        }
        if tickets.len() < KEYS_MAX {
            tickets.insert((user, key), (ticket, now + CONTENDED_FOR));
        }
    }

    pub fn renew(&self, user: u64, key: Bytes) {
        self.tickets
            .lock()
            .entry((user, key))
            .and_modify(|(_, until)| *until = Instant::now() + CONTENDED_FOR);
    }

    pub fn forget(&self, user: u64, key: Bytes) {
        self.tickets.lock().remove(&(user, key));
    }

    /// The ticket of the first contended key. `keys` is not consumed while no key is contended.
    pub fn find(&self, user: u64, mut keys: impl Iterator<Item = Bytes>) -> Option<TurnTicket> {
        let (mut tickets, now) = (self.tickets.lock(), Instant::now());
        if tickets.first_key_value()?.1.1 <= now {
            tickets.retain(|_, (_, until)| now < *until);
        }
        let found = keys.find_map(|key| tickets.get(&(user, key)).filter(|(_, until)| now < *until));
        found.map(|(ticket, _)| ticket.clone())
    }
}
