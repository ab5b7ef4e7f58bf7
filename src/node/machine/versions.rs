//! Cluster version tracking for rolling upgrades: the version that this node knows, and the versions that its
//! program supports.
//!
//! The node learns the version from the cluster metadata, from log entries or from files, whichever it sees
//! first. The version starts at the lowest supported one, and never decreases. An unsupported version stops the node
//! ([`VersionTracker::wait_until_unsupported`]), because the node could misinterpret data that other nodes
//! have written.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::Notify;

use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};

/// A shared handle to the known cluster version and the supported range. Cheap to clone.
#[derive(Clone, Debug)]
pub struct VersionTracker {
    supported: VersionRange,
    known: Arc<SharedVersion>,
}

#[derive(Debug)]
struct SharedVersion {
    cluster: AtomicU32,
    raised: Notify,
}

/// The error for a cluster version that this program does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster has version {version}, and this program supports {supported}")]
pub struct UnsupportedVersion {
    pub version: ClusterVersion,
    pub supported: VersionRange,
}

impl VersionTracker {
    /// Creates a tracker for a program that supports the given versions.
    pub fn new(supported: VersionRange) -> VersionTracker {
        let known = SharedVersion { cluster: AtomicU32::new(supported.lowest.0), raised: Notify::new() };
        VersionTracker { supported, known: Arc::new(known) }
    }

    pub fn supported(&self) -> VersionRange {
        self.supported
    }

    /// The highest cluster version that this node has seen. The actual version may already be higher.
    pub fn cluster(&self) -> ClusterVersion {
        ClusterVersion(self.known.cluster.load(Ordering::Relaxed))
    }

    /// The version that this node uses for writing: the cluster version, capped at the highest supported
    /// version.
    pub fn write_version(&self) -> ClusterVersion {
        self.cluster().min(self.supported.highest)
    }

    /// Records that the cluster has at least this version.
    ///
    /// # Errors
    /// Fails if this program does not support the cluster version.
    pub fn observe(&self, version: ClusterVersion) -> Result<(), UnsupportedVersion> {
        if self.known.cluster.fetch_max(version.0, Ordering::Relaxed) < version.0 {
            self.known.raised.notify_waiters();
        }
        self.check()
    }

    /// # Errors
    /// Fails if this program does not support the cluster version.
    pub fn check(&self) -> Result<(), UnsupportedVersion> {
        let (version, supported) = (self.cluster(), self.supported);
        if version > supported.highest { Err(UnsupportedVersion { version, supported }) } else { Ok(()) }
    }

    /// Waits until the cluster version exceeds the versions that this program supports.
    pub async fn wait_until_unsupported(&self) -> UnsupportedVersion {
        loop {
            let mut raised = std::pin::pin!(self.known.raised.notified());
            raised.as_mut().enable();
            if let Err(error) = self.check() {
                return error;
            }
            raised.await;
        }
    }
}

impl Default for VersionTracker {
    fn default() -> VersionTracker {
        VersionTracker::new(SUPPORTED)
    }
}
