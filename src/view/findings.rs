//! The findings that need more than the nodes' current reports, and the sentences in which `why` repeats a finding.
//!
//! This module is pure. `nodenomad_admin::findings` reads the inputs, and adds the results to the view model's list.

use std::collections::BTreeMap;

use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::shard::txn::{TransactionName, TxnId};
use nodenomad_net::wire::TransactionContention;

use super::escape;
use super::humanize::{count, format_duration};
use super::severity::Severity;
use super::view_model::{HealthMessage, Topic, ViewModel};

/// A key is reported as contended if it caused this many transaction aborts in one minute.
const CONTENDED_ABORTS_MIN: u64 = 100;

/// Reports the oldest lock of each shard, and a contended key.
pub fn transactions(
    node: NodeId,
    reported: &TransactionContention,
    is_readable: impl Fn(&Key) -> bool,
) -> Vec<HealthMessage> {
    let readable = |key| Key::from_internal(key).ok().filter(|key| is_readable(key));
    let oldest: BTreeMap<u64, _> = reported.old_locks.iter().rev().map(|lock| (lock.shard, lock)).collect();
    let mut all = Vec::new();
    for lock in oldest.into_values() {
        let shard = ShardId(lock.shard);
        // The name of a transaction encodes its primary key.
        let hint = match lock.by.as_ref().zip(readable(lock.home.clone())) {
            Some((id, key)) => format!("nomad why txn {}", TransactionName::new(TxnId::from_wire(id), key)),
            None => format!("nomad why shard {shard}"),
        };
        let text = format!("a transaction has held locks in {shard} for {}", format_duration(lock.held_ms));
        all.push(HealthMessage::new(Topic::OldLock(shard), Severity::Warning, text, hint));
    }
    if reported.of_key >= CONTENDED_ABORTS_MIN {
        let key = readable(reported.key.clone()).map(|key| escape::short(&key.display_name(), 60));
        let text = format!(
            "{} transactions were aborted on {node} in the last minute, {} of them by conflicts on {}",
            count(reported.aborted),
            count(reported.of_key),
            key.as_deref().unwrap_or("one key")
        );
        let hint = "nomad clients; reduce concurrent writes to that key, or split it into several keys";
        all.push(HealthMessage::new(Topic::Contention(node), Severity::Busy, text, hint));
    }
    all
}

/// Repeats the findings about `nodes` and `shard`, and an outage, each with its next step.
pub fn sentences(model: &ViewModel, nodes: &[NodeId], shard: Option<ShardId>) -> Vec<String> {
    let status = shard.and_then(|shard| model.shard(shard.0)).map(|row| &row.status);
    let mut commands: Vec<String> = nodes.iter().map(|node| format!("nomad why node {node}")).collect();
    commands.extend(shard.map(|shard| format!("nomad why shard {shard}")));
    let is_on_link = |message: &HealthMessage| {
        let mut own = model.health.problems.iter().filter(|it| it.message() == Some(message));
        own.any(|problem| nodes.iter().any(|node| problem.concerns(*node)))
    };
    let applies = |message: &&HealthMessage| match &message.topic {
        Topic::Quorum | Topic::OutOfReach => true,
        // The meta leader's explanation has the planner's notes.
        Topic::Balance(_) => false,
        // Whatever its topic, a finding is repeated by the command that it suggests.
        _ if commands.contains(&message.hint) => true,
        Topic::Shards(text) => status == Some(text),
        Topic::ShardQuorum => status.is_some_and(|status| status == "no leader"),
        Topic::HotShard(id) | Topic::StalledJob(id) | Topic::OldLock(id) => shard == Some(*id),
        Topic::Starved(starved) => starved.iter().any(|node| nodes.contains(node)),
        topic => topic.node().is_some_and(|node| nodes.contains(&node)) || is_on_link(message),
    };
    let sentence = |message: &HealthMessage| {
        let label = if message.state >= Severity::Warning { "Problem" } else { "Note" };
        let step = next_step(model, message).map_or(String::new(), |step| format!(" Try: {step}."));
        format!("{label}: {}.{step}", message.text)
    };
    model.messages.iter().filter(applies).map(sentence).collect()
}

/// What to do after `why`. A hint that suggests `why` would lead in a circle.
fn next_step(model: &ViewModel, message: &HealthMessage) -> Option<String> {
    let is_why = ["nomad why node", "nomad why shard"].iter().any(|why| message.hint.starts_with(why));
    Some(match &message.topic {
        _ if !is_why => Some(message.hint.clone()).filter(|hint| !hint.is_empty())?,
        Topic::Down(node) if !model.health.is_from_leader() => format!("start {node}"),
        Topic::Down(node) => format!("start {node}; if its data is lost: nomad node remove {node}"),
        Topic::HotShard(shard) => {
            format!("nomad clients; to divide the load of many keys: nomad shard split {shard} --at KEY")
        }
        Topic::Drain(_) => "nomad migrate ls".to_owned(),
        Topic::Worker(..) => "see the node's log".to_owned(),
        // The text, or the finding about the node that causes it, says what to do.
        _ => return None,
    })
}
