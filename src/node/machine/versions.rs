//! The cluster's version as this node knows it, beside those that its program supports.
//!
//! It is learned from the cluster's records, from entries of logs and from files, whichever comes first, and
//! never falls. A version that the program does not support stops the node ([`Versions::outgrown`]): what
//! others have written it could only misjudge.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::Notify;

use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};

/// Shared; cheap to clone.
#[derive(Clone, Debug)]
pub struct Versions {
    supported: VersionRange,
    known: Arc<Known>,
}

#[derive(Debug)]
struct Known {
    cluster: AtomicU32,
    raised: Notify,
}

/// The node's program does not support what the cluster goes by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster has version {version}, and this program supports {supported}")]
pub struct Outgrown {
    pub version: ClusterVersion,
    pub supported: VersionRange,
}

impl Versions {
    /// Those of a program that supports these.
    pub fn new(supported: VersionRange) -> Versions {
        let known = Known { cluster: AtomicU32::new(ClusterVersion::FIRST.0), raised: Notify::new() };
        Versions { supported, known: Arc::new(known) }
    }

    pub fn supported(&self) -> VersionRange {
        self.supported
    }

    /// The cluster's, which may be higher by now.
    pub fn cluster(&self) -> ClusterVersion {
        ClusterVersion(self.known.cluster.load(Ordering::Relaxed))
    }

    /// By which this node writes: the cluster's, but none that its program does not support.
    pub fn written(&self) -> ClusterVersion {
        self.cluster().min(self.supported.highest)
    }

    /// The cluster has this one at least.
    ///
    /// # Errors
    /// If the program does not support it.
    pub fn learn(&self, version: ClusterVersion) -> Result<(), Outgrown> {
        if self.known.cluster.fetch_max(version.0, Ordering::Relaxed) < version.0 {
            self.known.raised.notify_waiters();
        }
        self.check()
    }

    /// # Errors
    /// If the program does not support what the cluster goes by.
    pub fn check(&self) -> Result<(), Outgrown> {
        let (version, supported) = (self.cluster(), self.supported);
        if version > supported.highest { Err(Outgrown { version, supported }) } else { Ok(()) }
    }

    /// Returns once the program does not support what the cluster goes by.
    pub async fn outgrown(&self) -> Outgrown {
        loop {
            let mut raised = std::pin::pin!(self.known.raised.notified());
            raised.as_mut().enable();
            if let Err(outgrown) = self.check() {
                return outgrown;
            }
            raised.await;
        }
    }
}

impl Default for Versions {
    fn default() -> Versions {
        Versions::new(SUPPORTED)
    }
}
