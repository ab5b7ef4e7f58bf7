//! Chooses the addresses at which a cluster without a list of founders looks for a second cluster.
//!
//! Neither a registry nor a LAN can keep two nodes with `--bootstrap` from founding at once. Only the meta leader looks,
//! so the load on the registry or the network does not grow with the number of members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::schedule::formation::decision::Probe;
use nodenomad_model::schedule::formation::reason::Silence;
use tokio::time::Instant;

use super::candidate::Discovery;
use super::registry::Registry;

/// The minimum time between two lookups in a registry, which run the operator's command.
const REGISTRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node on the LAN that has another secret is not polled again. It logs a warning for each poll.
const UNRELATED_PAUSE: Duration = Duration::from_secs(600);

/// A source of addresses, and what limits its use.
pub enum Neighbors {
    Registry { registry: Arc<dyn Registry>, asked_at: Option<Instant> },
    Lan { lan: Arc<dyn Discovery>, unrelated: BTreeMap<String, Instant> },
}

impl Neighbors {
    pub fn in_registry(registry: Arc<dyn Registry>) -> Neighbors {
        Neighbors::Registry { registry, asked_at: None }
    }

    pub fn on_lan(lan: Arc<dyn Discovery>) -> Neighbors {
        Neighbors::Lan { lan, unrelated: BTreeMap::new() }
    }

    /// Returns the addresses to poll, or `None` if the result of the last poll must stand.
    pub(super) async fn addresses(&mut self) -> Option<Vec<String>> {
        match self {
            Neighbors::Registry { registry, asked_at } => {
                if asked_at.is_some_and(|at| at.elapsed() < REGISTRY_INTERVAL) {
                    return None;
                }
                *asked_at = Some(Instant::now());
                // This includes the addresses of members, because a member that lost its disk can found a cluster.
                let listed = registry.addresses().await.ok()?;
                Some(listed.into_iter().map(|address| address.0).collect())
            }
            Neighbors::Lan { lan, unrelated } => {
                unrelated.retain(|_, at| at.elapsed() < UNRELATED_PAUSE);
                let announced = lan.members().await.into_iter().map(|address| address.0);
                Some(announced.filter(|name| !unrelated.contains_key(name)).collect())
            }
        }
    }

    /// Drops the probes of unrelated clusters, which can share a LAN. A registry lists each peer on purpose.
    pub(super) fn drop_unrelated(&mut self, probes: &mut Vec<Probe>) {
        let Neighbors::Lan { unrelated, .. } = self else { return };
        let others = probes.extract_if(.., |probe| matches!(probe.answer, Err(Silence::OtherSecret)));
        unrelated.extend(others.map(|probe| (probe.name, Instant::now())));
    }
}
