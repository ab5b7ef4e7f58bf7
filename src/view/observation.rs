//! Collects the state of the whole cluster, with or without a quorum.
//!
//! The meta leader normally supplies everything, after a quorum has confirmed its leadership. Otherwise the members' own
//! reports are the result, together with the client's shard map. [`observe`] makes that choice for every interface,
//! and [`LeaderWait`] says how long it waits for the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::wire::ShardRecord;
use nodenomad_net::compile_once;
use nodenomad_net::wire::{MonitorReply, MonitorRequest};
use tokio::time::{sleep, timeout};

use super::cluster::problems::{Problem, ProblemKind, Subject};
use super::cluster::{Cluster, Health};
use super::history::MetricsHistory;
use super::metadata::to_wire;
use super::probe::{self, Probe};
use super::view_model::ViewModel;
use super::{settings, workers};

/// With [`LeaderWait::Brief`], how long the meta leader has before the members are queried too.
const LEADER_TIMEOUT: Duration = Duration::from_millis(400);
/// How long each member then has to respond.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(700);
/// The interval at which the members are asked again while their reports show a leader.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the meta leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderWait {
    /// Until the client's timeout, so that a command does not report load or a restart as an outage.
    UntilTimeout,
    /// Only while the members' reports show a leader with a majority. For displays that poll every second.
    Brief,
}

/// Who has described the cluster.
#[allow(clippy::large_enum_variant, reason = "callers match it at once")]
pub enum Observed<T> {
    Leader(T),
    Members(Probe),
}

/// Returns the result of `leader`, a request to the meta leader, or the members' own reports if no leader responds.
pub async fn observe<T>(
    client: &Client,
    wait: LeaderWait,
    leader: impl Future<Output = Result<T, Error>>,
) -> Result<Observed<T>, Error> {
    let from_leader = tokio::select! {
        biased;
        observed = leader => observed,
        probe = wait_for_outage(client), if wait == LeaderWait::Brief => return Ok(Observed::Members(probe)),
    };
    match from_leader {
        Err(Error::Unreachable(_) | Error::TimedOut(_)) => {
            Ok(Observed::Members(ask_members(client, wait).await))
        }
        observed => observed.map(Observed::Leader),
    }
}

/// Returns the members' reports once they show no leader with a majority. One probe is not enough, because a leader
/// without a quorum denies its leadership only half of the time.
async fn wait_for_outage(client: &Client) -> Probe {
    sleep(LEADER_TIMEOUT).await;
    loop {
        let probe = ask_members(client, LeaderWait::Brief).await;
        if !probe.has_meta_leader() || !probe.has_meta_majority(client) {
            return probe;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

#[compile_once]
async fn ask_members(client: &Client, wait: LeaderWait) -> Probe {
    let within = if wait == LeaderWait::Brief { MEMBER_TIMEOUT } else { probe::TIMEOUT };
    // The cached map is good enough if no newer one arrives in time.
    let refresh = timeout(MEMBER_TIMEOUT, client.refresh());
    let (probe, _) = tokio::join!(probe::members_within(client, within), refresh);
    probe.ask_peers(client).await
}

/// The view model of the meta leader, or of the members' own reports. With [`LeaderWait::Brief`], only a lost majority
/// ends the wait early, and an election does not.
pub async fn model(client: &Client, wait: LeaderWait) -> Result<ViewModel, Error> {
    match observe(client, wait, Box::pin(from_leader(client))).await? {
        Observed::Leader(model) => Ok(model),
        Observed::Members(probe) if wait == LeaderWait::Brief => Box::pin(after_probe(client, probe)).await,
        Observed::Members(probe) => from_members(client, probe, None),
    }
}

/// Only the health, which costs less than [`model`].
pub async fn health(client: &Client) -> Result<Health, Error> {
    match observe(client, LeaderWait::UntilTimeout, Box::pin(health_from_leader(client))).await? {
        Observed::Leader(health) => Ok(health),
        Observed::Members(probe) => Ok(from_members(client, probe, None)?.health),
    }
}

async fn health_from_leader(client: &Client) -> Result<Health, Error> {
    // Report health even if the caller cannot read the settings.
    let replicas = async { Ok(settings::fetch(client).await.unwrap_or_default().replicas) };
    // In parallel, so that a cluster without a leader costs one timeout.
    let reports = async {
        let map = client.newest_map().await?;
        Ok::<_, Error>((map, client.status_with_details().await?))
    };
    let (replicas, (map, (status, details))) = tokio::try_join!(replicas, reports)?;
    let map = to_wire(client, &map);
    let cluster = Cluster::new(&map, &status).with_evidence(&details.evidence);
    let workers = workers::views(&details.workers, |node| cluster.is_up(node));
    Ok(Health { workers, ..cluster.health(replicas) })
}

/// The view model for a caller that has already asked each member.
pub async fn after_probe(client: &Client, probe: Probe) -> Result<ViewModel, Error> {
    if !probe.has_meta_majority(client) || probe.is_leader_out_of_reach(client) {
        return from_members(client, probe, None);
    }
    match observe(client, LeaderWait::UntilTimeout, Box::pin(from_leader(client))).await? {
        Observed::Leader(model) => Ok(model),
        Observed::Members(probe) => from_members(client, probe, None),
    }
}

/// The view model of the meta leader.
pub async fn from_leader(client: &Client) -> Result<ViewModel, Error> {
    let (mut response, details) = client.monitor_with_details(MonitorRequest::default()).await?;
    let map = response.map.take().unwrap_or_default();
    let mut history = MetricsHistory::default();
    history.record(&response);
    Ok(ViewModel::with_details(&map, &response, &details).with_latency(&history))
}

/// Combines the members' own reports. `replicas` is the replication factor, if the caller knows it.
///
/// # Errors
/// Fails if there is no report, because no member has authorized the caller then.
pub fn from_members(client: &Client, probe: Probe, replicas: Option<u64>) -> Result<ViewModel, Error> {
    let lost = probe::lost_quorum(client, &probe.missing).filter(|_| !probe.has_meta_majority(client));
    let outage = lost.unwrap_or_else(|| "the meta shard has no leader that responds".to_owned());
    let Some((node, now_ms)) = probe.statuses.values().next().map(|status| (status.node, status.wall_ms))
    else {
        return Err(probe.refusal.or(probe.silence).unwrap_or(Error::Unreachable(Cause::NoRoute)));
    };
    let mut map = to_wire(client, &client.map());
    // Without the meta leader, only a replica's own claim shows that it leads.
    map.leaders.clear();
    let response = MonitorReply {
        node,
        now_ms,
        replicas: replicas.unwrap_or_else(|| replication_factor(client)),
        nodes: probe.statuses.values().cloned().collect(),
        ..MonitorReply::default()
    };
    let mut model =
        ViewModel::with_outage(&map, &response, &probe.evidence, Some(outage.as_str())).with_events(&[]);
    if let Some(message) = probe.reach_message(client).filter(|_| probe.is_leader_out_of_reach(client)) {
        // Absent reports are no evidence against the shards, or against nodes that respond to their peers.
        let health = &mut model.health;
        health
            .problems
            .retain(|problem| problem.node().is_some_and(|node| !probe.out_of_reach.contains(&node)));
        health
            .problems
            .insert(0, Problem { kind: ProblemKind::LeaderOutOfReach, subject: Subject::Cluster(message) });
        health.quorum = true;
        health.nodes_up = health.nodes - ProblemKind::NodeDown.count_in(&health.problems);
        let reported: BTreeSet<u64> =
            response.nodes.iter().flat_map(|it| &it.replicas).map(|it| it.shard).collect();
        health.leaderless =
            reported.iter().filter(|it| probe.leader(client, ShardId(**it)).is_none()).count() as u64;
        let lacks_replica =
            |shard: &&ShardRecord| shard.replicas.iter().any(|it| probe.missing.contains(&NodeId(it.node)));
        health.under_replicated = map.shards.iter().filter(lacks_replica).count() as u64;
        model.messages = health.problems.iter().filter_map(Problem::message).cloned().collect();
    }
    Ok(model)
}

/// Infers the replication factor from the shard map, because the settings cannot be read without a quorum.
fn replication_factor(client: &Client) -> u64 {
    let map = client.map();
    let user_shards = map.shards().filter(|route| route.shard != ShardId::META);
    let user_shards = user_shards.filter(|route| map.classes().of(&route.range.start).copies.is_none());
    let voters =
        user_shards.map(|route| route.replicas.iter().filter(|replica| replica.voter).count() as u64);
    voters.max().unwrap_or(Settings::default().replicas)
}
