//! Puts a plan into words, and says why a busy node is not relieved.

use std::collections::BTreeMap;

use super::facts::{Inputs, ShardFacts};
use super::planner::{Action, Goal, Step};
use super::split_points::Obstacle;
use crate::id::{NodeId, ShardId};
use crate::schedule::ledger::Change;
use crate::schedule::placement::has_final_voters;

/// One statement about the balance of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The node.
    pub node: NodeId,
    /// The shard that changes, or else the busiest one on the node.
    pub shard: Option<ShardId>,
    /// A sentence without its period. It contains no key.
    pub text: String,
    /// Set if the note announces a step: why the planner takes it.
    pub cause: Option<String>,
    /// Set if the node is busy and stays so: whether more nodes would help.
    pub needs_nodes: Option<bool>,
}

/// Returns a note for each step of `plan`, and for each busy node without a step.
pub fn explain(inputs: Inputs<'_>, plan: &[Step]) -> Vec<Note> {
    let unrelieved =
        inputs.busy_nodes().into_iter().filter(|node| plan.iter().all(|step| step.source != *node));
    let mut held: BTreeMap<NodeId, Vec<(&ShardId, &ShardFacts)>> = BTreeMap::new();
    for (id, shard) in inputs.facts.shards.iter().filter(|(_, shard)| shard.work.of_leader() > 0.0) {
        for replica in inputs.map.shard(*id).iter().flat_map(|known| &known.replicas) {
            held.entry(replica.node).or_default().push((id, shard));
        }
    }
    let steps = plan.iter().map(|step| of_step(inputs, step));
    steps
        .chain(unrelieved.map(|node| {
            of_busy_node(inputs, node, held.get(&node).map_or(&[], Vec::as_slice), !plan.is_empty())
        }))
        .collect()
}

fn of_step(inputs: Inputs<'_>, Step { shard, source, goal, action }: &Step) -> Note {
    let cause = match goal {
        Goal::Relief => describe_use(inputs, *source),
        Goal::Load => format!("{source} has more than its share of the load"),
        Goal::Size => format!("{source} has more than its share of the data"),
    };
    let remedy = match action {
        Action::Transfer(transfer) => format!("the leadership of {shard} moves to {}", transfer.to),
        Action::Move(proposal, _) => {
            format!("its replica of {shard} moves to {}", proposal.add.unwrap_or(*source))
        }
        Action::CloseUndoWindow => format!("its replica of {shard} moves after the previous migration"),
        Action::Split(points) => {
            format!("{shard} is split into {} parts for other nodes to share", points.len() + 1)
        }
        Action::Halve => format!("{shard} is split, so that half of it can move"),
    };
    let text = format!("{cause}; {remedy}");
    Note { node: *source, shard: Some(*shard), text, cause: Some(cause), needs_nodes: None }
}

fn of_busy_node(inputs: Inputs<'_>, node: NodeId, held: &[(&ShardId, &ShardFacts)], has_steps: bool) -> Note {
    let Inputs { map, settings, facts, .. } = inputs;
    let work =
        |shard: &ShardFacts| if shard.leader == node { shard.work.of_leader() } else { shard.work.following };
    let busiest = held.iter().copied().max_by(|one, other| work(one.1).total_cmp(&work(other.1)));
    let all_work: f64 = held.iter().map(|(_, shard)| work(shard)).sum();
    let dominant = busiest.filter(|(_, shard)| work(shard) > all_work / 2.0);
    let obstacle = dominant.and_then(|(id, shard)| Some((id, shard.split_points.as_ref().err()?)));
    let switches = [
        ("rebalance", settings.rebalance),
        ("balance_leaders", settings.balance_leaders),
        ("split_per_s", settings.split_per_s),
    ];
    let is_pinned = |id: &ShardId| {
        !facts.ledger.allows(*id, Change::Move) || !facts.ledger.allows(*id, Change::LoadTransfer)
    };
    let (outlook, needs_nodes) = if let Some((shard, obstacle)) = obstacle {
        let cause = match obstacle {
            Obstacle::HotKey => format!("one key, collection or hash tag receives most requests for {shard}"),
            Obstacle::MovingKeys => format!("the requested keys of {shard} keep ascending or descending"),
            Obstacle::InMemory => format!("{shard} is in the memory tier and cannot be divided"),
            Obstacle::Transactions => format!("the transactions in {shard} would cross any split"),
        };
        (format!("{cause}, so neither a split nor more nodes will help"), Some(false))
    } else if has_steps || !map.jobs().all(has_final_voters) {
        ("shards are being rebalanced".to_owned(), None)
    } else if facts.nodes.get(&node).is_some_and(|it| !it.processors.can_take_work()) {
        (
            "it shares its processors with other processes, so only more processors will help".to_owned(),
            Some(false),
        )
    } else if let Some((name, _)) = switches.iter().find(|(_, value)| *value == 0) {
        (format!("`{name}` is 0, which limits how its load can be spread"), Some(false))
    } else if let Some((shard, _)) = busiest.filter(|(id, _)| is_pinned(id)) {
        (format!("{shard} stays for now: nomad why shard {shard}"), None)
    } else {
        ("no other node can take a useful part of its load, so add nodes".to_owned(), Some(true))
    };
    let text = format!("{}; {outlook}", describe_use(inputs, node));
    Note { node, shard: busiest.map(|(id, _)| *id), text, cause: None, needs_nodes }
}

fn describe_use(inputs: Inputs<'_>, node: NodeId) -> String {
    match inputs.facts.nodes.get(&node) {
        None => format!("{node} is busy"),
        Some(facts) if facts.is_throttling => format!("{node} throttles writes"),
        Some(facts) => format!("{node} is at {:.0}% of its CPU", facts.processors.utilization() * 100.0),
    }
}
