//! The secrets that a node has read from its secret file. They are kept only in memory.
//!
//! The file is read again while the node runs, so a rotation needs no restart. Earlier secrets are kept, because a
//! changed file has no effect until the cluster has registered its secret.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_net::identity::cluster_secret::{self, ClusterSecret, Side};
use nodenomad_net::transport::Connection;

/// The number of secrets that a node keeps.
const SECRETS_MAX: usize = 4;
/// The minimum interval between warnings about callers with another secret.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The contents of a secret file.
#[derive(Clone, Debug)]
pub struct SecretFile {
    pub secret: ClusterSecret,
    /// Until when the file authorizes a new cluster, in milliseconds since 1970. 0 if it never does.
    pub found_until_ms: u64,
}

/// Reads the secret file. Returns `None` if it is missing or invalid at the moment.
pub type SecretReader = Box<dyn Fn() -> Option<SecretFile> + Send + Sync>;

/// A node's secrets. Clones share their state.
#[derive(Clone)]
pub struct Keyring(Arc<Shared>);

struct Shared {
    read: SecretReader,
    /// Newest first, and never empty.
    files: Mutex<VecDeque<SecretFile>>,
    warned_at: Mutex<Option<Instant>>,
}

impl Keyring {
    pub fn new(first: SecretFile, read: SecretReader) -> Keyring {
        Keyring(Arc::new(Shared { read, files: Mutex::new([first].into()), warned_at: Mutex::default() }))
    }

    /// Returns what the node would read at its next start, without keeping it. Blocks.
    pub fn read_file(&self) -> Option<SecretFile> {
        (self.0.read)()
    }

    /// Reads the file again, and returns its last valid contents.
    pub fn newest(&self) -> SecretFile {
        let read = self.read_file();
        let mut files = self.0.files.lock();
        if let Some(file) = read {
            files.retain(|known| known.secret.public_key() != file.secret.public_key());
            files.push_front(file);
            files.truncate(SECRETS_MAX);
        }
        files[0].clone()
    }

    /// Returns the newest secret whose public key satisfies `is_wanted`.
    pub fn find(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<ClusterSecret> {
        let search = || {
            let files = self.0.files.lock();
            files.iter().map(|file| &file.secret).find(|secret| is_wanted(secret.public_key())).cloned()
        };
        search().or_else(|| {
            self.newest();
            search()
        })
    }

    /// Returns the secret that the caller on this connection has proved, if this node has it too.
    pub fn authenticate(&self, from: &dyn Connection, proof: &[u8]) -> Option<ClusterSecret> {
        let binding = from.channel_binding()?;
        self.find(|key| cluster_secret::verify(key, Side::Caller, &binding, proof))
    }

    /// Logs a caller that has failed to authenticate, at a limited rate.
    pub fn warn_of_other_secret(&self, from: &dyn Connection) {
        let mut warned_at = self.0.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(from = %from.remote_addr(), "refused a node that has a different secret");
        }
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").finish_non_exhaustive()
    }
}
