//! What a gateway knows about the blocked clients of other gateways, from their announcements.
//!
//! An announcement has the *age* of a node's oldest client, and no point in time, so clock skew does not matter. Its
//! delay makes that client seem younger. Two gateways therefore never both believe that the other has the older client.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::data::key::Database;
use tokio::time::Instant;

/// The maximum number of keys for which a gateway tracks waiters on other nodes. Waiters on further keys
/// learn of writes later, by polling.
pub const REMOTE_KEYS_MAX: usize = 65_536;
/// The maximum total size of those keys.
pub const REMOTE_KEYS_MAX_BYTES: usize = 8 << 20;
/// How long a gateway leaves data to an older client of a node that reports no progress. That node may have failed.
pub const YIELD_TIMEOUT: Duration = Duration::from_millis(250);
/// How long an announcement stays valid.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(30);

pub type DatabaseKey = (Database, Bytes);

/// The keys that have waiters on other gateways.
#[derive(Default)]
pub struct RemoteWaiters {
    keys: BTreeMap<DatabaseKey, Vec<Announcement>>,
    key_bytes: usize,
}

/// The latest report of one node about one key.
#[derive(Clone, Copy)]
pub struct Announcement {
    pub node: u64,
    pub sequence: u64,
    pub received_at: Instant,
    /// How long the node's oldest popping client had waited, if it has one.
    pub waited: Option<Duration>,
}

impl Announcement {
    fn is_valid(&self) -> bool {
        self.received_at.elapsed() < ANNOUNCEMENT_TTL
    }

    fn is_older_than(&self, since: Instant) -> bool {
        let is_older = |waited: Duration| waited > self.received_at.saturating_duration_since(since);
        self.is_valid() && self.waited.is_some_and(is_older)
    }
}

impl RemoteWaiters {
    pub fn record(&mut self, name: &DatabaseKey, new: Announcement) {
        let Some(announcements) = self.keys.get_mut(name) else {
            if self.keys.len() < REMOTE_KEYS_MAX && self.key_bytes < REMOTE_KEYS_MAX_BYTES {
                self.key_bytes += name.1.len();
                // Copy the key, because it shares a buffer with the rest of the notice.
                self.keys.insert((name.0, Bytes::copy_from_slice(&name.1)), vec![new]);
            }
            return;
        };
        match announcements.iter_mut().find(|old| old.node == new.node) {
            // Notices can overtake each other. After a longer time, the node has more likely restarted.
            Some(old) if new.sequence < old.sequence && old.received_at.elapsed() < YIELD_TIMEOUT => {}
            Some(old) => *old = new,
            None => announcements.push(new),
        }
    }

    /// Whether another gateway wants to learn of writes to the key.
    pub fn is_watched(&self, name: &DatabaseKey) -> bool {
        self.keys.get(name).is_some_and(|announcements| announcements.iter().any(Announcement::is_valid))
    }

    /// The nodes that want to learn of writes to the key.
    pub fn watchers(&self, name: &DatabaseKey) -> Vec<u64> {
        self.keys.get(name).into_iter().flatten().filter(|it| it.is_valid()).map(|it| it.node).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// If other nodes have clients that began to wait before `since`, returns when one of those nodes last reported.
    pub fn older_than(&self, name: &DatabaseKey, since: Instant) -> Option<Instant> {
        self.keys.get(name)?.iter().filter(|it| it.is_older_than(since)).map(|it| it.received_at).max()
    }

    /// Disregards the clients that began to wait before `since`, until their nodes report again.
    pub fn disregard_older(&mut self, name: &DatabaseKey, since: Instant) {
        let announcements = self.keys.get_mut(name).into_iter().flatten();
        announcements.filter(|it| it.is_older_than(since)).for_each(|it| it.waited = None);
    }

    pub fn expire(&mut self) {
        self.keys.retain(|_, announcements| {
            announcements.retain(Announcement::is_valid);
            !announcements.is_empty()
        });
        self.key_bytes = self.keys.keys().map(|(_, key)| key.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn announcement(node: u64, sequence: u64, waited: Option<Duration>) -> Announcement {
        Announcement { node, sequence, received_at: Instant::now(), waited }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_valid_announcement_of_a_node_counts() {
        let (mut remote, name) = (RemoteWaiters::default(), (Database::default(), Bytes::from("queue")));
        let since = Instant::now();
        tokio::time::advance(2 * SECOND).await;
        remote.record(&name, announcement(1, 1, Some(SECOND)));
        assert_eq!(remote.older_than(&name, since), None);
        remote.record(&name, announcement(2, 5, Some(3 * SECOND)));
        remote.record(&name, announcement(2, 4, None));
        assert_eq!(remote.older_than(&name, since), Some(Instant::now()));
        remote.disregard_older(&name, since);
        assert!(
            remote.older_than(&name, since).is_none() && remote.older_than(&name, Instant::now()).is_some()
        );
        tokio::time::advance(SECOND).await;
        remote.record(&name, announcement(2, 1, Some(9 * SECOND)));
        assert!(remote.older_than(&name, since).is_some(), "the node has restarted");
        tokio::time::advance(ANNOUNCEMENT_TTL).await;
        assert!(remote.older_than(&name, since).is_none() && !remote.is_watched(&name));
        remote.expire();
        assert_eq!((remote.keys.len(), remote.key_bytes), (0, 0));
    }
}
