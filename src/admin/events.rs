//! Reads the cluster's past by scatter-gather: events, load and the heaviest clients.
//!
//! Each member responds from its own files, so no read needs a quorum. Only data jobs come from the meta leader.

use std::time::Duration;

use tokio::time::timeout;

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::load_history::Window;
use nodenomad_model::reports::timeline::{NewestEvents, event};
use nodenomad_model::wire::{LoadStep, TimelineEvent};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::history_request::Query;
use nodenomad_net::wire::{EventQuery, HistoryReply, LoadQuery, PastClient, PastClientQuery, PastClients};
use nodenomad_view::jobs::JobView;

use super::error::Error;
use super::members::{MEMBER_TIMEOUT, Missing, ask, ask_all, refresh, warnings};
use super::outcome::Outcome;

#[derive(Debug)]
pub struct EventList {
    /// Newest first.
    pub events: Vec<TimelineEvent>,
    /// Whether the limit has cut off older events.
    pub has_more: bool,
    pub missing: Missing,
}

/// Merges the timelines, audit logs, changes of settings and data jobs. A member that fails is a warning, unless all
/// of them fail. A gateway connects as a node, so it must check its caller's permission for `includes_audit`.
pub async fn list(client: &Client, query: EventQuery, within: Duration) -> Result<Outcome<EventList>, Error> {
    // The additional event shows whether the list is cut off.
    let (limit, query) = (query.limit as usize, EventQuery { limit: query.limit + 1, ..query });
    let mut newest = NewestEvents::new(limit + 1);
    refresh(client).await;
    let request = |node| client.node_history(node, Query::Events(query.clone()), within);
    // A member of release 0.5.0 ignores some conditions.
    let add = |_, reply: HistoryReply| newest.extend(reply.events.into_iter().filter(|it| query.selects(it)));
    let (missing, jobs) = tokio::join!(
        ask_all("cannot read the events", client, request, add),
        job_events(client, &query, within)
    );
    let missing = missing?;
    let mut warnings = warnings("cannot read the events of", &missing);
    match jobs {
        Some(jobs) => newest.extend(jobs),
        None => warnings.push("data jobs are not listed, because the meta leader did not respond".to_owned()),
    }
    let mut events = newest.into_vec();
    let has_more = events.len() > limit;
    events.truncate(limit);
    let summary = counted(events.len(), "event", "events");
    Ok(Outcome::new(summary, EventList { events, has_more, missing }).warn(warnings))
}

/// The meta leader removes the keys that the user cannot read. Returns `None` if it does not respond.
async fn job_events(client: &Client, query: &EventQuery, within: Duration) -> Option<Vec<TimelineEvent>> {
    let selects_jobs = query.kinds.is_empty() || query.kinds.iter().any(|kind| kind.starts_with("job"));
    if !selects_jobs || query.node.is_some() || query.shard.is_some() {
        return Some(Vec::new());
    }
    let jobs = timeout(within, client.jobs()).await.ok()?.ok()?;
    let events = jobs.iter().map(JobView::from).flat_map(|job| {
        let of_job = |at_ms, kind, verb: &str| TimelineEvent {
            user: job.user.clone().unwrap_or_default(),
            ..event(at_ms, kind, format!("job {} {verb}: {}", job.id, job.description))
        };
        let ended = job.ended_at_ms.map(|at_ms| TimelineEvent {
            reason: job.error.clone().unwrap_or_default(),
            // An undo changes the state later, and an event keeps its text.
            ..of_job(at_ms, "job.ended", if job.state == "failed" { "failed" } else { "ended" })
        });
        [Some(of_job(job.started_at_ms, "job.started", "started")), ended]
    });
    Some(events.flatten().filter(|event| query.selects(event)).collect())
}

/// Sums the load of all members during each point of a window.
pub async fn load(client: &Client, window: Window) -> Result<(Vec<LoadStep>, Missing), Error> {
    let Window { start_ms, step_ms, points } = window;
    let mut sums = vec![LoadStep::default(); points as usize];
    let query = Query::Load(LoadQuery { shard: None, start_ms, step_ms, points });
    let add =
        |reply: HistoryReply| sums.iter_mut().zip(&reply.points).for_each(|(sum, load)| sum.add_node(load));
    let missing = gather(client, refresh(client).await, query, MEMBER_TIMEOUT, add).await?;
    Ok((sums, missing))
}

/// The heaviest clients of the minutes that overlap a period.
pub async fn past_clients(client: &Client, period: PastClientQuery) -> Result<Vec<PastClient>, Error> {
    let mut sum = PastClients::default();
    let add = |reply: HistoryReply| sum.add(reply.past_clients);
    gather(client, refresh(client).await, Query::PastClients(period), MEMBER_TIMEOUT, add).await?;
    Ok(sum.clients)
}

/// Passes each node's response to `add`. Fails only if the caller lacks the permission.
pub async fn gather(
    client: &Client,
    nodes: Vec<NodeId>,
    query: Query,
    within: Duration,
    mut add: impl FnMut(HistoryReply),
) -> Result<Missing, Error> {
    let request = |node| client.node_history(node, query.clone(), within);
    ask("cannot read the history", nodes, request, |_, reply| add(reply)).await
}
