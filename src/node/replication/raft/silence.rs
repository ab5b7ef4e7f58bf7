//! Self-fencing: a replica that cannot do its job becomes *silent*. It stops sending Raft messages, so that
//! other replicas take over.
//!
//! There are three causes, each set and cleared by a monitor. The replica resumes when no cause is left:
//!
//! | cause | monitor | requests from other replicas |
//! |---|---|---|
//! | [`SilenceCause::DiskHangs`] | `node::liveness::stall` | rejected, because a response requires a disk write |
//! | [`SilenceCause::NoQuorum`] | `node::liveness::quorum` | handled, so the replica follows the next leader immediately |
//! | [`SilenceCause::CoreHangs`] | `node::liveness::quorum` | rejected, because the Raft core would not respond |
//!
//! A silent replica has no ticks, so it sends no heartbeats and starts no elections. It sends no entries
//! either, because followers treat them as heartbeats. It does not report itself as leader. Operations in
//! progress are abandoned, and their callers are told only what is certain.

use tokio::sync::watch;

/// Why a replica is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceCause {
    /// The write-ahead log has completed no write for a long time.
    DiskHangs,
    /// The replica is the leader, but no majority has acknowledged it for a long time.
    NoQuorum,
    /// openraft has not responded for a long time.
    CoreHangs,
}

/// The active causes of one replica's silence.
#[derive(Debug, Default)]
pub struct Silence(watch::Sender<Causes>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Causes {
    disk_hangs: bool,
    no_quorum: bool,
    core_hangs: bool,
}

impl Causes {
    fn flag_mut(&mut self, cause: SilenceCause) -> &mut bool {
        match cause {
            SilenceCause::DiskHangs => &mut self.disk_hangs,
            SilenceCause::NoQuorum => &mut self.no_quorum,
            SilenceCause::CoreHangs => &mut self.core_hangs,
        }
    }

    fn any(self) -> bool {
        self.disk_hangs || self.no_quorum || self.core_hangs
    }
}

impl Silence {
    /// Waits until the replica is silent for any cause.
    pub fn wait_until_active(&self) -> impl Future<Output = ()> + use<> {
        let mut causes = self.0.subscribe();
        async move {
            // The sender lives as long as the replica whose work is waiting here.
            let _ = causes.wait_for(|causes| causes.any()).await;
        }
    }

    /// Returns true if any cause is active.
    pub fn is_active(&self) -> bool {
        self.0.borrow().any()
    }

    /// Returns true if this cause is active.
    pub fn has_cause(&self, cause: SilenceCause) -> bool {
        let mut causes = *self.0.borrow();
        *causes.flag_mut(cause)
    }

    /// Sets or clears this cause. Returns true if any cause is active afterwards.
    pub fn set(&self, cause: SilenceCause, active: bool) -> bool {
        self.0.send_if_modified(|causes| std::mem::replace(causes.flag_mut(cause), active) != active);
        self.is_active()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clearing_one_cause_keeps_the_others() {
        let silence = Silence::default();
        assert!(silence.set(SilenceCause::DiskHangs, true) && silence.set(SilenceCause::NoQuorum, true));
        assert!(silence.set(SilenceCause::NoQuorum, false), "the disk still hangs");
        assert!(silence.has_cause(SilenceCause::DiskHangs) && !silence.has_cause(SilenceCause::NoQuorum));
        assert!(silence.set(SilenceCause::NoQuorum, true));
        assert!(silence.set(SilenceCause::DiskHangs, false), "there is still no quorum");
        assert!(!silence.set(SilenceCause::NoQuorum, false) && !silence.is_active());
    }
}
