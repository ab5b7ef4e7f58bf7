//! Drains, removes and labels nodes.

use nodenomad_client::{self as client, Client};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::Writes;
use nodenomad_model::reason::Reason;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{NodeLabel, NodeRequest, NodeRequestKind};
use nodenomad_view::plan::PlanView;
use nodenomad_view::settings;
use serde::Serialize;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::plans::{self, Event};
use super::request::Request;

const LIST: &str = "nomad node ls";

#[derive(Clone, Copy, Default)]
pub struct Options {
    /// Proceeds even if shards lose replicas, or if a class has too few nodes.
    pub force: bool,
    /// Only checks and describes the operation.
    pub dry_run: bool,
}

#[derive(Clone)]
pub struct LabelChange {
    /// The labels to add or replace, as `KEY=VALUE`.
    pub set: Vec<String>,
    /// The keys of the labels to remove.
    pub remove: Vec<String>,
}

/// A node's labels after a change, and the moves that follow from it.
#[derive(Serialize)]
pub struct Labels {
    pub node: u64,
    pub labels: Vec<String>,
    pub plan: PlanView,
}

/// Starts to move all replicas off a node, and returns the plan for that.
pub async fn drain(client: &Client, node: NodeId, options: Options) -> Result<Outcome<PlanView>, Error> {
    let what = format!("cannot drain {node}");
    let plan = plans::compute(client, Event::Drain(node)).await;
    let plan = plan.map_err(|error| Error { what: what.clone(), ..error.hint(LIST) })?;
    let hint = format!("add a node (nomad token new), or nomad node drain {node} --force");
    let (_, outcome) =
        request(node, NodeRequestKind::NodeDrain, options, &what).hint(hint).send(client).await?;
    let is = if options.dry_run { "would be drained" } else { "is draining" };
    Ok(outcome.warn(plan.warnings).with(format!("{node} {is}: {}", plan.summary), plan.result))
}

pub async fn undrain(client: &Client, node: NodeId, options: Options) -> Result<Outcome, Error> {
    let request = request(node, NodeRequestKind::NodeUndrain, options, &format!("cannot undrain {node}"));
    let is = if options.dry_run { "would receive replicas again" } else { "is no longer draining" };
    Ok(request.hint(LIST).send(client).await?.1.with(format!("{node} {is}"), ()))
}

/// Removes a node permanently.
pub async fn remove(client: &Client, node: NodeId, options: Options) -> Result<Outcome, Error> {
    let removal = |dry_run| {
        request(
            node,
            NodeRequestKind::NodeRemove,
            Options { dry_run, ..options },
            &format!("cannot remove {node}"),
        )
        .hint(format!("nomad node drain {node} --wait; nomad status"))
    };
    // The warnings describe the cluster before the change, and a refusal does not have to wait for them. The dry
    // run also refreshes the client's list of members.
    removal(true).send(client).await?;
    let mut warnings = Vec::from_iter(lost_redundancy(client, node).await);
    if let Ok(writes @ 1..) = undelivered_writes(client, node).await {
        warnings.push(format!(
            "{node} has undelivered writes ({writes}), which are lost unless a second node has them; to export them, \
             run nomad outbox ls --data DIR on its machine"
        ));
    }
    if options.dry_run {
        return Ok(Outcome::new(format!("{node} can be removed"), ()).warn(warnings));
    }
    let (_, outcome) = removal(false).send(client).await?;
    // The checks above cannot know what the node has accepted since its last report.
    if client.classes().iter().any(|it| it.class.writes == Writes::Available) {
        warnings.push(format!(
            "{node} may have accepted writes that it has not reported; before you delete its data directory, run \
             nomad outbox ls --data DIR on its machine"
        ));
    }
    let summary = format!("{node} was removed; you can delete its data directory once it has stopped");
    Ok(outcome.warn(warnings).with(summary, ()))
}

/// Changes the labels by which classes select nodes.
pub async fn label(
    client: &Client,
    node: NodeId,
    change: LabelChange,
    options: Options,
) -> Result<Outcome<Labels>, Error> {
    let LabelChange { set, remove } = change;
    nodenomad_model::metadata::label::normalized(&set).map_err(|error| {
        Error::new(ErrorKind::Invalid, "invalid label")
            .because(error)
            .hint(format!("nomad node label {node} disk=ssd"))
    })?;
    let Options { force, dry_run } = options;
    let body = Body::NodeLabel(NodeLabel { node: node.0, set, remove, force, dry_run });
    let sent =
        Request::new(body, format!("cannot change the labels of {node}")).list(LIST).send(client).await;
    let (reply, outcome) =
        sent.map_err(|error| match error.cluster_error().and_then(client::Error::reason) {
            Some(Reason::LabelNeeded) => error.hint("label another node first, or rerun with --force"),
            _ => error,
        })?;
    let report = *reply.placement.unwrap_or_default();
    let shown = if report.labels.is_empty() { "no labels".to_owned() } else { report.labels.join(" ") };
    let summary = format!("{node}{} {shown}", if dry_run { " would have" } else { ":" });
    let labels =
        Labels { node: node.0, labels: report.labels, plan: PlanView::new(&reply.plan.unwrap_or_default()) };
    Ok(outcome.warn(report.warnings.into_iter().map(|warning| warning.text)).with(summary, labels))
}

/// Counts the writes in a node's outbox, according to its last report.
pub async fn undelivered_writes(client: &Client, node: NodeId) -> Result<u64, Error> {
    let status =
        client.status().await.map_err(|error| Error::cluster("cannot get the status of the nodes", error))?;
    let outbox = status.nodes.iter().find(|status| status.node == node.0).and_then(|it| it.outbox.as_deref());
    Ok(outbox.map_or(0, |outbox| outbox.pending + outbox.copies))
}

fn request(node: NodeId, kind: NodeRequestKind, Options { force, dry_run }: Options, what: &str) -> Request {
    Request::new(Body::NodeOrder(NodeRequest { node: node.0, order: kind.into(), force, dry_run }), what)
}

/// A warning, if removing a member leaves fewer nodes than each shard should have replicas.
async fn lost_redundancy(client: &Client, node: NodeId) -> Option<String> {
    let members = client.members();
    members.iter().find(|(member, _)| *member == node)?;
    let remaining = members.len() as u64 - 1;
    let replicas = settings::fetch(client).await.unwrap_or_default().replicas;
    if remaining >= replicas {
        return None;
    }
    let consequence = match remaining {
        2 => "the cluster stops if one more node fails",
        ..2 => "each shard has a single voter, and losing that disk loses acknowledged writes",
        _ => "each shard tolerates only one failure",
    };
    Some(format!(
        "without {node}, the cluster has too few nodes for {replicas} replicas, so {consequence}; \
         add a node first: nomad token new"
    ))
}
