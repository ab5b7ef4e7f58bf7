//! Adds a start time and a forecast to each health message.
//!
//! A start time is reported only if it is known: either the status reports imply it, or this gateway saw the cluster
//! without the problem shortly before. A forecast says what happens if no operator intervenes.

use std::collections::HashMap;

use nodenomad_model::id::NodeId;
use nodenomad_model::reports::state::NodeCondition;
use nodenomad_view::cluster::ShardView;
use nodenomad_view::humanize::{short_duration, size};
use nodenomad_view::view_model::{HealthMessage, NodeRow, ShardRow, Topic, ViewModel};
use serde::Serialize;
use utoipa::ToSchema;

use super::observer::Observation;
use super::values::{NodeName, Severity, ShardName, non_empty};

/// The maximum number of shards that a problem lists.
const SHARDS_MAX: usize = 20;
/// After a longer pause between observations, the start time of a new problem is unknown.
const GAP_MAX_MS: u64 = 15_000;
/// The minimum and maximum period over which the growth of a disk is measured.
const TREND_MIN_MS: u64 = 60_000;
const TREND_MAX_MS: u64 = 6 * 3600 * 1000;

/// A problem, or an operation in progress.
#[derive(Debug, Serialize, ToSchema)]
pub struct HealthProblem {
    /// Stays the same while the problem lasts, although its text can change.
    pub id: String,
    pub severity: Severity,
    pub text: String,
    /// When the problem started, if that is known.
    pub since_ms: Option<u64>,
    /// What happens if no operator intervenes.
    pub forecast: Option<String>,
    /// A command that helps.
    pub command: Option<String>,
    /// The affected nodes.
    pub nodes: Vec<NodeName>,
    /// Up to 20 of the affected shards.
    pub shards: Vec<ShardName>,
}

/// What earlier observations showed.
#[derive(Default)]
pub struct Outlook {
    observed_ms: u64,
    /// The start time of each current problem, by ID.
    since_ms: HashMap<String, Option<u64>>,
    /// For each node, when its free disk space was highest, and that space.
    most_free: HashMap<u64, (u64, u64)>,
}

impl Outlook {
    /// Returns the problems, worst first. `rebuild_after_ms` is the setting `silent_after_ms`, if it is known.
    pub fn problems(&mut self, seen: &Observation, rebuild_after_ms: Option<u64>) -> Vec<HealthProblem> {
        let model = &seen.model;
        self.track_disks(model);
        let is_problem = |message: &&HealthMessage| {
            Severity::from(message.state) > Severity::Good && message.topic != Topic::Summary
                // A cluster without a backup, or without users, must be able to have no problems.
                && !message.is_standing_advice()
        };
        let messages = model.messages.iter().filter(is_problem);
        let mut problems: Vec<HealthProblem> =
            messages.map(|message| self.problem(model, message, rebuild_after_ms)).collect();
        let is_continuous = model.now_ms.saturating_sub(self.observed_ms) <= GAP_MAX_MS;
        for problem in &mut problems {
            let remembered = self.since_ms.get(&problem.id).copied().unwrap_or(Some(model.now_ms));
            let was_known = self.since_ms.contains_key(&problem.id);
            let remembered = remembered.filter(|_| is_continuous);
            problem.since_ms =
                if was_known { remembered.or(problem.since_ms) } else { problem.since_ms.or(remembered) };
        }
        self.since_ms = problems.iter().map(|problem| (problem.id.clone(), problem.since_ms)).collect();
        self.observed_ms = model.now_ms;
        problems
    }

    fn track_disks(&mut self, model: &ViewModel) {
        self.most_free.retain(|node, _| model.node(*node).is_some());
        for node in model.nodes.iter().map(|node| &node.view).filter(|node| node.is_up()) {
            let now = (model.now_ms, node.free_bytes);
            let most = self.most_free.entry(node.id).or_insert(now);
            if now.1 >= most.1 || now.0.saturating_sub(most.0) > TREND_MAX_MS {
                *most = now;
            }
        }
    }

    fn problem(&self, model: &ViewModel, message: &HealthMessage, rebuild_ms: Option<u64>) -> HealthProblem {
        let plain = |id: String| HealthProblem {
            id,
            severity: message.state.into(),
            text: message.text.clone(),
            since_ms: None,
            forecast: None,
            command: non_empty(message.hint.clone()),
            nodes: Vec::new(),
            shards: Vec::new(),
        };
        let of_node =
            |id: &NodeId, what: &str, forecast: &dyn Fn(&NodeRow) -> Option<String>| HealthProblem {
                nodes: vec![NodeName(id.0)],
                forecast: model.node(id.0).and_then(forecast),
                ..plain(format!("{id}/{what}"))
            };
        match &message.topic {
            Topic::Quorum | Topic::OutOfReach => outage(model, plain("quorum".to_owned())),
            Topic::Down(id) => HealthProblem {
                since_ms: silent_since_ms(model, id.0),
                ..of_node(id, "down", &|node| rebuild_forecast(model, node, rebuild_ms?))
            },
            Topic::Disk(id) => of_node(id, "disk", &|node| self.disk_forecast(node, model.now_ms)),
            Topic::SlowDisk(id) => of_node(id, "slow-disk", &|_| None),
            Topic::Outbox(id) => of_node(id, "outbox", &|_| None),
            Topic::Check(id, name) => of_node(id, name, &|_| None),
            Topic::SecondCluster => plain("second-cluster".to_owned()),
            Topic::TimeAhead => plain("time-ahead".to_owned()),
            Topic::Damage(id, state) => of_node(id, &format!("damage/{state}"), &|_| None),
            Topic::Scrubs => plain("scrubs".to_owned()),
            Topic::Token(id) => plain(format!("tokens/{id}")),
            Topic::Clock(id) => of_node(id, "clock", &|_| None),
            Topic::RoundTrip(id) => of_node(id, "round-trip", &|_| None),
            Topic::Links(id) => of_node(id, "links", &|_| None),
            Topic::Address(id) => of_node(id, "address", &|_| None),
            Topic::Lag(id) => of_node(id, "lag", &|_| None),
            Topic::Certificate(id) => of_node(id, "certificate", &|_| {
                Some("the other nodes reject it once the certificate has expired".to_owned())
            }),
            Topic::Drain(id) => of_node(id, "drain", &|node| {
                (node.view.shown_replicas() > 0)
                    .then(|| format!("about {} remain to be moved", size(node.view.bytes)))
            }),
            Topic::Shards(status) => {
                let shards: Vec<&ShardRow> = model.shards.iter().filter(|it| it.status == *status).collect();
                shard_problem(model, &shards, plain(format!("shards/{}", status.replace(' ', "-"))))
            }
            Topic::Class(prefix) => plain(format!("classes/{prefix}")),
            Topic::Worker(kind, which) => plain(format!("workers/{}/{which}", kind.replace(' ', "-"))),
            Topic::Region(name) => plain(format!("regions/{name}")),
            Topic::DiskGrowth(id) => {
                HealthProblem { nodes: vec![NodeName(id.0)], ..plain("capacity/disk".to_owned()) }
            }
            Topic::HistoryCut(id) => plain(format!("history-cuts/{id}")),
            Topic::NodeCount => plain("capacity/nodes".to_owned()),
            Topic::Balance(id) => {
                HealthProblem { nodes: vec![NodeName(id.0)], ..plain(format!("capacity/balance/{id}")) }
            }
            Topic::Starved(nodes) => HealthProblem {
                nodes: nodes.iter().map(|id| NodeName(id.0)).collect(),
                ..plain("capacity/processors".to_owned())
            },
            Topic::Contention(id) => plain(format!("capacity/contention/{id}")),
            Topic::OldLock(id) => {
                HealthProblem { shards: vec![ShardName(id.0)], ..plain(format!("{id}/lock")) }
            }
            Topic::ShardQuorum => plain("shards/quorum".to_owned()),
            Topic::TwoNodes => plain("two-nodes".to_owned()),
            Topic::Latency => plain("latency".to_owned()),
            Topic::DeadLetters => plain("dead-letters".to_owned()),
            Topic::Placement(n) => plain(format!("placement/{n}")),
            Topic::HotShard(id) => {
                HealthProblem { shards: vec![ShardName(id.0)], ..plain(format!("capacity/{id}")) }
            }
            Topic::StalledJob(id) => {
                HealthProblem { shards: vec![ShardName(id.0)], ..plain(format!("{id}/stalled-job")) }
            }
            // The schedule and the log can fail at the same time, and their commands tell them apart.
            Topic::Backups | Topic::Summary | Topic::NoBackup | Topic::Permissions | Topic::Local => {
                plain(message.hint.replace("nomad ", "").replace(' ', "/"))
            }
        }
    }

    fn disk_forecast(&self, node: &NodeRow, now_ms: u64) -> Option<String> {
        if node.is_full() {
            return Some("reads and deletes continue; other writes resume when space is freed".to_owned());
        }
        let (then_ms, free_then) = *self.most_free.get(&node.view.id)?;
        let (period_ms, used) =
            (now_ms.saturating_sub(then_ms), free_then.saturating_sub(node.view.free_bytes));
        if period_ms < TREND_MIN_MS || used == 0 {
            return None;
        }
        let left = node.view.spare_bytes();
        let left_ms = (left as f64 / used as f64 * period_ms as f64) as u64;
        let (period, left) = (short_duration(period_ms), short_duration(left_ms));
        Some(format!("at the rate of the last {period}, the disk is full in {left}"))
    }
}

fn outage(model: &ViewModel, plain: HealthProblem) -> HealthProblem {
    let down = model.nodes.iter().filter(|node| !node.view.is_up());
    HealthProblem {
        forecast: Some(
            "repairs, migrations and changes of settings wait until the meta shard has a leader".to_owned(),
        ),
        nodes: down.map(|node| NodeName(node.view.id)).collect(),
        shards: vec![ShardName(0)],
        ..plain
    }
}

/// When a node that is down sent its last report.
fn silent_since_ms(model: &ViewModel, node: u64) -> Option<u64> {
    let node = model.node(node).filter(|node| !node.view.is_up())?;
    model.now_ms.checked_sub(node.view.silent_ms?)
}

fn rebuild_forecast(model: &ViewModel, node: &NodeRow, rebuild_after_ms: u64) -> Option<String> {
    let up = model.nodes.iter().filter(|node| node.view.state == NodeCondition::Up).count() as u64;
    let is_on_node = |shard: &ShardView| shard.replicas.iter().any(|replica| replica.node == node.view.id);
    model.shards.iter().find(|shard| shard.view.id != 0 && is_on_node(&shard.view))?;
    Some(match rebuild_after_ms.saturating_sub(node.view.silent_ms?) {
        _ if up < model.replicas => {
            "its shards lack a replica until it returns or a node is added".to_owned()
        }
        0 => "its replicas are being rebuilt on other nodes".to_owned(),
        left_ms => format!("its replicas are rebuilt on other nodes in {}", short_duration(left_ms)),
    })
}

fn shard_problem(model: &ViewModel, shards: &[&ShardRow], plain: HealthProblem) -> HealthProblem {
    let replicas = shards.iter().flat_map(|shard| &shard.view.replicas);
    let mut nodes: Vec<NodeName> = replicas
        .filter(|replica| !replica.state.is_healthy())
        .map(|replica| NodeName(replica.node))
        .collect();
    nodes.sort_unstable();
    nodes.dedup();
    let has_no_margin = |shard: &ShardView| {
        let voters = shard.replicas.iter().filter(|replica| replica.role == "voter").count() as u64;
        shard.healthy_voters() <= voters / 2 + 1
    };
    let forecast = if shards.iter().any(|shard| shard.view.leader.is_none()) {
        Some("requests for these keys fail until a majority of the replicas has elected a leader")
    } else {
        let is_at_risk = shards.iter().any(|shard| has_no_margin(&shard.view));
        is_at_risk.then_some("one more failure makes these keys unavailable")
    };
    HealthProblem {
        since_ms: nodes.iter().filter_map(|node| silent_since_ms(model, node.0)).max(),
        forecast: forecast.map(str::to_owned),
        shards: shards.iter().take(SHARDS_MAX).map(|shard| ShardName(shard.view.id)).collect(),
        nodes,
        ..plain
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{GIB, NOW_MS, cluster};

    #[test]
    fn silent_node_has_a_start_time_and_a_forecast() {
        let silent = |nodes| cluster(nodes, 2, |response| response.nodes[1].silent_ms = 7_000);
        let problems = Outlook::default().problems(&silent(4), Some(307_000));
        assert_eq!((problems[0].id.as_str(), problems[0].since_ms), ("n2/down", Some(NOW_MS - 7_000)));
        assert_eq!(problems[0].forecast.as_deref(), Some("its replicas are rebuilt on other nodes in 5m"));
        assert_eq!(
            (&problems[1].nodes[..], problems[1].since_ms),
            (&[NodeName(2)][..], Some(NOW_MS - 7_000))
        );
        assert_eq!(problems[1].forecast.as_deref(), Some("one more failure makes these keys unavailable"));
        let without_spare = Outlook::default().problems(&silent(3), Some(307_000));
        assert!(without_spare[0].forecast.as_ref().unwrap().contains("a node is added"));
    }

    #[test]
    fn start_time_is_reported_only_if_the_start_was_observed() {
        let at = |after_ms: u64, free_gib: u64| {
            cluster(3, 1, |response| {
                response.now_ms += after_ms;
                response.nodes[0].free_bytes = free_gib * GIB;
            })
        };
        let mut outlook = Outlook::default();
        assert_eq!(outlook.problems(&at(0, 10), None)[0].since_ms, None);
        assert!(outlook.problems(&at(1_000, 20), None).is_empty());
        assert_eq!(outlook.problems(&at(2_000, 12), None)[0].since_ms, Some(NOW_MS + 2_000));
        assert_eq!(outlook.problems(&at(3_000, 11), None)[0].since_ms, Some(NOW_MS + 2_000));
        let later = outlook.problems(&at(601_000, 10), None).remove(0);
        assert_eq!(later.since_ms, None, "the problem may have ended during the pause");
        assert_eq!(later.forecast.unwrap(), "at the rate of the last 10m, the disk is full in 10m");
    }
}
