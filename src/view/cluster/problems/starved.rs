//! Nodes that have work, on machines whose processors other processes use up. The cluster stays healthy.

use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_model::schedule::balance::work::{BUSY, Processors};
use nodenomad_net::wire::NodeEvidence;

use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

/// A node that uses less than this share of one processor, or of a smaller quota, hardly waits for one.
const IDLE_SHARE: f64 = 0.1;

/// Returns one notice for all such nodes, because they often share a machine.
pub(crate) fn notice<'a>(observed: impl Iterator<Item = &'a NodeEvidence>) -> Option<HealthMessage> {
    let starved = |evidence: &NodeEvidence| {
        let it = evidence.processors?;
        let it = Processors { capacity: it.capacity.into(), used: it.used.into(), idle: it.idle.into() };
        let has_work = it.used >= IDLE_SHARE * it.capacity.min(1.0) && it.utilization() >= BUSY;
        (has_work && !it.can_take_work()).then_some((NodeId(evidence.node), it))
    };
    let (nodes, figures): (Vec<NodeId>, Vec<Processors>) = observed.filter_map(starved).unzip();
    let (first, Processors { capacity, used, .. }) = (nodes.first()?, figures.first()?);
    let names = format_nodes(&nodes);
    let text =
        format!("{names}: other processes take the CPU; {first} gets {used:.1} of {capacity:.1} processors");
    let hint = format!("stop other programs on the machine of {first}, or give each node its own processors");
    Some(HealthMessage::new(Topic::Starved(nodes), Severity::Busy, text, hint))
}
