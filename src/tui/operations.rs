//! The commands behind the operating keys, and the targets that they offer.

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::access::check_name;
use nodenomad_model::reports::state::NodeCondition;
use nodenomad_model::wording::counted;
use nodenomad_view::clients::ClientView;
use nodenomad_view::escape;
use nodenomad_view::view_model::{NodeRow, ShardRow, ViewModel};

use super::dialog::{Operation, Targets};
use super::effect::Effect;

/// An operation without a plan.
pub fn simple(question: String, effect: Effect) -> Operation {
    Operation { question, dry_run: None, effect, migrates: false }
}

fn with_dry_run(question: String, command: String) -> Operation {
    let dry_run = Some(format!("{command} --dry-run"));
    Operation { dry_run, ..simple(question, Effect::Execute(command)) }
}

pub fn split(shard: ShardId) -> Operation {
    with_dry_run(format!("Split {shard} in two?"), format!("nomad shard split {shard}"))
}

pub fn drain(node: NodeId) -> Operation {
    let question = format!("Move all replicas off {node}?");
    Operation { migrates: true, ..with_dry_run(question, format!("nomad node drain {node}")) }
}

/// The client's user as an argument of a command, or why it cannot be one.
fn user_argument(client: &ClientView) -> Result<&str, String> {
    match check_name(&client.user) {
        Ok(()) => Ok(&client.user),
        Err(_) => Err(format!("{} has no user account; see nomad clients --help.", client.label())),
    }
}

/// Limits the user to a tenth of the client's rate, or of the current limit. The limit expires, so that a mistake or a
/// forgotten limit corrects itself.
pub fn limit(client: &ClientView) -> Result<Operation, String> {
    let user = user_argument(client)?;
    let rate = (client.limit_per_s.unwrap_or(u32::MAX).min(client.requests_per_s as u32) / 10).max(1);
    let question = format!(
        "Limit all clients of {user} to {} per second and node, for 10 minutes?",
        counted(rate, "request", "requests")
    );
    Ok(simple(question, Effect::Execute(format!("nomad clients limit {user} {rate} --for 10m"))))
}

pub fn lift_limit(client: &ClientView) -> Result<Operation, String> {
    let user = user_argument(client)?;
    Ok(simple(
        format!("Lift the limit of {user}?"),
        Effect::Execute(format!("nomad clients limit {user} none")),
    ))
}

pub fn disconnect(client: &ClientView) -> Result<Operation, String> {
    let user = if client.user.is_empty() { "''" } else { user_argument(client)? };
    let ClientView { address, protocol, .. } = client;
    let command = format!("nomad clients disconnect {user} --address {address} --protocol {protocol}");
    Ok(simple(format!("Disconnect {}? It can connect again.", client.label()), Effect::Execute(command)))
}

/// Offers the nodes that have no voter of the shard, or says why there is none. The source is the `selected` node
/// if it has a voter, or else the voter in the target's zone, or else the leader.
pub fn migrate(model: &ViewModel, shard: &ShardRow, selected: Option<u64>) -> Result<Targets, String> {
    let id = ShardId(shard.view.id);
    let (voters, others) = partition(model, shard, selected);
    let choice = |target: &NodeRow| {
        let source = voters.iter().map(|node| &node.view).max_by_key(|node| {
            let is_near = node.locality() == target.view.locality();
            (Some(node.id) == selected, is_near, Some(node.id) == shard.view.leader)
        })?;
        let from = NodeId(source.id);
        let to = NodeId(target.view.id);
        let arguments = format!("--shard {id} --from {from} --to {to}");
        let operation = Operation {
            question: format!("Move {id} from {from} to {to}?"),
            dry_run: Some(format!("nomad migrate plan {arguments}")),
            effect: Effect::Execute(format!("nomad migrate {arguments} --detach")),
            migrates: true,
        };
        Some((describe(target), operation))
    };
    let choices: Vec<_> = others.into_iter().filter(|node| is_available(node)).filter_map(choice).collect();
    match choices.is_empty() {
        true => Err(format!("Every available node already has a replica of {id}. Press a to add a node.")),
        false => Ok(Targets { title: format!("Move {id} to which node?"), choices }),
    }
}

/// Offers the shard's followers as its new leader, or says why there is none.
pub fn lead(model: &ViewModel, shard: &ShardRow, selected: Option<u64>) -> Result<Targets, String> {
    let id = ShardId(shard.view.id);
    let (mut voters, _) = partition(model, shard, selected);
    voters.retain(|node| is_available(node) && Some(node.view.id) != shard.view.leader);
    if voters.is_empty() {
        return Err(format!("No other available node has a replica of {id}."));
    }
    let choice = |node: &NodeRow| {
        let to = NodeId(node.view.id);
        let question = format!("Make {to} the leader of {id}?");
        (describe(node), with_dry_run(question, format!("nomad shard lead {id} --to {to}")))
    };
    Ok(Targets {
        title: format!("Which node should lead {id}?"),
        choices: voters.into_iter().map(choice).collect(),
    })
}

/// The nodes with and without a voter of the shard. The selected node comes first, and then the emptiest.
fn partition<'a>(
    model: &'a ViewModel,
    shard: &ShardRow,
    selected: Option<u64>,
) -> (Vec<&'a NodeRow>, Vec<&'a NodeRow>) {
    let mut nodes: Vec<&NodeRow> = model.nodes.iter().collect();
    nodes.sort_by_key(|node| (Some(node.view.id) != selected, node.view.replicas, node.view.leaders));
    let replicas = &shard.view.replicas;
    nodes
        .into_iter()
        .partition(|node| replicas.iter().any(|it| it.node == node.view.id && it.role == "voter"))
}

fn is_available(node: &NodeRow) -> bool {
    node.view.state == NodeCondition::Up
}

fn describe(node: &NodeRow) -> String {
    format!(
        "{:<5} CPU {:>3}% {:>14} {:>13}  {}",
        NodeId(node.view.id).to_string(),
        node.cpu_percent(),
        counted(node.view.replicas, "replica ", "replicas"),
        counted(node.view.leaders, "leader ", "leaders"),
        escape::cell(node.view.locality().as_bytes())
    )
}
