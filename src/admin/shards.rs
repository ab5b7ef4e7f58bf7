//! Splits and merges shards, and transfers their leadership.
//!
//! The meta leader has no dry run for these operations. A preview therefore checks what the shard map and the status
//! reports show, and the operation itself can still be refused.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::link_merge::migrate_commands;
use nodenomad_model::schedule::sizing::MERGED_MAX_BYTES;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{LeadReply, LeadSet, ShardMerge, ShardSplit};
use nodenomad_view::escape;
use nodenomad_view::humanize::{format_duration, size};
use nodenomad_view::view_model::{ShardRow, ViewModel};
use tokio::time::{Instant, sleep};

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::Request;

/// A short pause is enough, because each request already waits on the meta leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LIST: &str = "nomad shard ls";

pub struct SplitOptions<'a> {
    /// The first key of the new shard. Without it, the leader scans the whole shard for its midpoint.
    pub at: Option<Key>,
    /// How long to wait for that scan. `None` sets no limit.
    pub scan_timeout: Option<Duration>,
    /// Is called once if the operation has to wait for the scan.
    pub on_scan: Option<&'a (dyn Fn() + Sync)>,
}

/// Starts a split, and returns the new shard and the name of its first key.
pub async fn split(
    client: &Client,
    id: ShardId,
    mut options: SplitOptions<'_>,
) -> Result<Outcome<(ShardId, Bytes)>, Error> {
    let what = format!("cannot split {id}");
    let body = Body::ShardSplit(ShardSplit {
        shard: id.0,
        at: options.at.map(|key| key.to_bytes()).unwrap_or_default(),
    });
    let begin = Instant::now();
    while options.scan_timeout.is_none_or(|timeout| begin.elapsed() < timeout) {
        let (reply, outcome) =
            Request::new(body.clone(), &what).hint(why_hint(id)).list(LIST).send(client).await?;
        let started = reply.split.unwrap_or_default();
        if !started.later {
            let child = ShardId(started.child);
            let at = Key::from_internal(started.at).map(|key| key.display_name()).unwrap_or_default();
            let summary =
                format!("{id} is being split at {}; the new shard is {child}", escape::short(&at, 60));
            return Ok(outcome.with(summary, (child, at)));
        }
        if let Some(on_scan) = options.on_scan.take() {
            on_scan();
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(refused(&what, "the scan for its midpoint is still running", id)
        .hint("repeat the request, or set `at`"))
}

pub async fn preview_split(
    client: &Client,
    model: &ViewModel,
    id: ShardId,
    at: Option<Key>,
) -> Result<Outcome, Error> {
    let what = format!("cannot split {id}");
    let shard = resizable(model, id, &what)?;
    let map = client.newest_map().await.map_err(|error| Error::cluster(&what, error))?;
    let range = map.shard(id).map(|route| &route.range);
    let at = match &at {
        None => "in the middle".to_owned(),
        Some(key) if range.is_some_and(|range| range.contains(key) && range.start != *key) => {
            format!("at {}", escape::short(&key.display_name(), 60))
        }
        Some(_) => return Err(refused(&what, format!("the key is not inside {id} ({})", shard.range), id)),
    };
    let summary = format!("{id} would be split {at}; it holds about {}", size(shard.view.bytes));
    let pause = "requests for the upper part wait briefly for the new shard to start".to_owned();
    Ok(Outcome::new(summary, ()).warn(unhealthy_replicas(shard).chain([pause])))
}

/// Starts to merge the next shard in key order into this one, and returns that next shard.
pub async fn merge(client: &Client, id: ShardId) -> Result<Outcome<ShardId>, Error> {
    let request = Request::new(Body::ShardMerge(ShardMerge { shard: id.0 }), format!("cannot merge {id}"));
    let request = request.hint("nomad shard ls shows which shards are adjacent; nomad why shard ID");
    let (reply, outcome) = match request.send(client).await {
        Err(error) if matches!(error.cluster_error(), Some(nodenomad_client::Error::Invalid(_))) => {
            let hint = current_colocation_hint(client, id).await;
            return Err(Error { hint: hint.or(error.hint), ..error });
        }
        sent => sent?,
    };
    let absorbed = ShardId(reply.gone);
    Ok(outcome.with(format!("{absorbed} is being merged into {id}"), absorbed))
}

async fn current_colocation_hint(client: &Client, id: ShardId) -> Option<String> {
    let map = client.newest_map().await.ok()?;
    let left = map.shard(id).filter(|_| id != ShardId::META)?;
    let right = map.route(left.range.end.as_ref()?)?;
    // No migration removes a boundary that a class needs.
    if map.classes().boundary_owner(&right.range.start).is_some() {
        return None;
    }
    let nodes = [left, right]
        .map(|route| BTreeSet::from_iter(route.replicas.iter().filter(|one| one.voter).map(|one| one.node)));
    colocation_hint([id, right.shard], &nodes)
}

/// The commands that move the right shard to the nodes of the left shard, unless it is there already.
fn colocation_hint([left, right]: [ShardId; 2], [to, from]: &[BTreeSet<NodeId>; 2]) -> Option<String> {
    let commands = migrate_commands(right, from, to).join("; ");
    (!commands.is_empty()).then(|| {
        format!("{commands}; nomad shard merge {} (wait for the undo window after each migration)", left.0)
    })
}

pub fn preview_merge(model: &ViewModel, id: ShardId) -> Result<Outcome<ShardId>, Error> {
    let what = format!("cannot merge {id}");
    let left = resizable(model, id, &what)?;
    let right = model.shards.iter().find(|shard| shard.key_index == left.key_index + 1);
    let right = right.ok_or_else(|| refused(&what, format!("{id} is the last shard"), id).hint(LIST))?;
    let absorbed = ShardId(right.view.id);
    let bytes = size(resizable(model, absorbed, &what)?.view.bytes);
    let nodes = [left, right]
        .map(|shard| BTreeSet::from_iter(shard.view.replicas.iter().map(|one| NodeId(one.node))));
    if right.view.bytes > MERGED_MAX_BYTES
        && let Some(hint) = colocation_hint([id, absorbed], &nodes)
    {
        let limit = size(MERGED_MAX_BYTES);
        let because =
            format!("{absorbed} holds {bytes}, but at most {limit} can be merged across different nodes");
        return Err(refused(&what, because, id).hint(hint));
    }
    let summary = format!("{absorbed} would be merged into {id}; it holds about {bytes}");
    let pause = format!("requests for the keys of {absorbed} wait during the merge");
    Ok(Outcome::new(summary, absorbed)
        .warn(unhealthy_replicas(left).chain(unhealthy_replicas(right)).chain([pause])))
}

/// Transfers a shard's leadership to the replica on a node.
pub async fn lead(client: &Client, id: ShardId, to: NodeId) -> Result<Outcome<LeadReply>, Error> {
    let body = Body::LeadSet(LeadSet { shard: id.0, node: to.0 });
    let request = Request::new(body, format!("cannot transfer the leadership of {id} to {to}"));
    let request =
        request.hint(format!("nomad shard show {id}; nomad node ls")).list("nomad shard ls; nomad node ls");
    let (reply, outcome) = request.send(client).await?;
    let reply = reply.lead.unwrap_or_default();
    let waited = format_duration(reply.write_pause_us.div_ceil(1000));
    let summary = match NodeId(reply.before) {
        before if before == to => format!("{to} already leads {id}"),
        before => format!("{to} now leads {id} (previously {before}); writes waited at most {waited}"),
    };
    Ok(outcome.with(summary, reply))
}

pub fn preview_lead(model: &ViewModel, id: ShardId, to: NodeId) -> Result<Outcome, Error> {
    let shard = &find(model, id)?.view;
    model.node(to.0).ok_or_else(|| Error::missing(format!("node {to}"), "nomad node ls"))?;
    if shard.leader == Some(to.0) {
        return Ok(Outcome::new(format!("{to} already leads {id}"), ()));
    }
    if !shard.replicas.iter().any(|it| it.node == to.0 && it.role == "voter" && it.state.is_healthy()) {
        let what = format!("cannot transfer the leadership of {id} to {to}");
        return Err(refused(&what, format!("{to} has no healthy voter of {id}"), id));
    }
    Ok(Outcome::new(format!("{to} would lead {id}; no data is copied"), ())
        .warn([format!("writes to {id} pause briefly")]))
}

fn find(model: &ViewModel, id: ShardId) -> Result<&ShardRow, Error> {
    model.shard(id.0).ok_or_else(|| Error::missing(format!("shard {id}"), LIST))
}

/// Returns the shard, unless it cannot be split or merged now.
fn resizable<'a>(model: &'a ViewModel, id: ShardId, what: &str) -> Result<&'a ShardRow, Error> {
    let shard = find(model, id)?;
    let because = match shard {
        _ if id == ShardId::META => format!("{id} is the meta shard"),
        ShardRow { moving: Some(_), .. } => format!("{id} is being migrated"),
        _ if shard.view.leader.is_none() => format!("{id} has no leader"),
        _ => return Ok(shard),
    };
    Err(refused(what, because, id))
}

fn unhealthy_replicas(shard: &ShardRow) -> impl Iterator<Item = String> {
    shard.view.replicas.iter().filter(|replica| !replica.state.is_healthy()).map(|replica| {
        let (node, id) = (NodeId(replica.node), ShardId(shard.view.id));
        format!(
            "the replica on {node} is {}, and a split or merge needs every replica of {id}",
            replica.state
        )
    })
}

fn refused(what: &str, because: impl ToString, id: ShardId) -> Error {
    Error::new(ErrorKind::Refused, what).because(because).hint(why_hint(id))
}

fn why_hint(id: ShardId) -> String {
    format!("nomad shard show {id}; nomad why shard {id}")
}
