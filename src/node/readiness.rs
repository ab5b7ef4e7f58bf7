//! Readiness gates: the reasons why a node should not get clients yet, or any more.
//!
//! Code that keeps the node from being ready creates a [`Hold`], keeps its reason up to date, and drops it when it
//! is done. The node is ready while no hold exists. `/readyz`, `nomad health` and `systemctl status` show the reason.
//! Holds only inform: they do not stop the node from serving a request.
//!
//! ```
//! # use nodenomad_node::readiness::Readiness;
//! let readiness = Readiness::default();
//! let hold = readiness.hold("looking for the other nodes");
//! hold.blocked("2 of 3 founders are present");
//! assert_eq!(readiness.reason().unwrap().text, "2 of 3 founders are present");
//! drop(hold);
//! assert_eq!(readiness.reason(), None);
//! ```
//!
//! Reasons are served without authentication, so they must not contain secrets or stored data.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// Why a node is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    pub text: String,
    /// The node depends on other nodes or on an operator, so the wait may never end.
    pub is_blocked: bool,
}

/// The holds on a node's readiness. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Readiness(watch::Sender<Holds>);

#[derive(Debug, Default)]
struct Holds {
    next_id: u64,
    reasons: BTreeMap<u64, Reason>,
}

/// Keeps a node from being ready until it is dropped.
#[derive(Debug)]
#[must_use = "the hold ends when it is dropped"]
pub struct Hold {
    readiness: Readiness,
    id: u64,
}

impl Holds {
    fn shown(&self) -> Option<&Reason> {
        // `max_by_key` returns the last of equal elements, which is the newest.
        self.reasons.values().max_by_key(|reason| reason.is_blocked)
    }
}

impl Readiness {
    /// Creates a hold for work that the node is doing.
    pub fn hold(&self, text: impl Into<String>) -> Hold {
        let mut id = 0;
        self.0.send_modify(|holds| {
            id = holds.next_id;
            holds.next_id += 1;
            holds.reasons.insert(id, Reason { text: text.into(), is_blocked: false });
        });
        Hold { readiness: self.clone(), id }
    }

    /// The reason of the newest blocked hold, or else of the newest hold. `None` if there is no hold.
    pub fn reason(&self) -> Option<Reason> {
        self.0.borrow().shown().cloned()
    }

    /// Waits until [`Readiness::reason`] differs from `known`, and returns it.
    pub async fn changed(&self, known: Option<&Reason>) -> Option<Reason> {
        let mut changes = self.0.subscribe();
        let holds = changes.wait_for(|holds| holds.shown() != known).await;
        holds.expect("`self` is a sender").shown().cloned()
    }
}

impl Hold {
    /// Reports work that will end without help.
    pub fn working(&self, text: impl Into<String>) {
        self.set(Reason { text: text.into(), is_blocked: false });
    }

    /// Reports that the node waits for other nodes or for an operator.
    pub fn blocked(&self, text: impl Into<String>) {
        self.set(Reason { text: text.into(), is_blocked: true });
    }

    fn set(&self, reason: Reason) {
        self.readiness.0.send_modify(|holds| _ = holds.reasons.insert(self.id, reason));
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.readiness.0.send_modify(|holds| _ = holds.reasons.remove(&self.id));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn blocked_and_newer_holds_are_shown_first() {
        let readiness = Readiness::default();
        let shown = || readiness.reason().map(|reason| reason.text);
        let (outer, inner) = (readiness.hold("starting"), readiness.hold("replaying"));
        assert_eq!(shown().as_deref(), Some("replaying"));
        outer.blocked("no quorum");
        assert_eq!(shown().as_deref(), Some("no quorum"));
        outer.working("starting");
        drop(inner);
        assert_eq!(shown().as_deref(), Some("starting"));
        drop(outer);
        assert_eq!(shown(), None);
    }

    #[test]
    fn repeated_reason_is_not_a_change() {
        let readiness = Readiness::default();
        let hold = readiness.hold("replaying");
        let known = readiness.reason();
        hold.working("replaying");
        assert_eq!(readiness.changed(known.as_ref()).now_or_never(), None);
        drop(hold);
        assert_eq!(readiness.changed(known.as_ref()).now_or_never(), Some(None));
    }
}
