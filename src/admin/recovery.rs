//! Recovers user shards that have permanently lost their quorum ([`nodenomad_model::jobs::recovery`]).
//!
//! [`start`] takes the result of [`plan`], so the cluster never leaves out more than its operator has seen.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::Span;
use nodenomad_net::wire::{RecoverAction, RecoverRequest, RecoveryPhase, ShardRecovery};
use nodenomad_view::escape;
use serde::Serialize;
use tokio::time::sleep;

use super::error::{Error, ErrorKind, after_change};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a recovery keeps and loses.
#[derive(Debug, Serialize)]
pub struct Plan {
    pub shards: Vec<ShardPlan>,
    /// The nodes that are removed from the cluster.
    pub lost: Vec<NodeId>,
    /// The shards that have no quorum without these nodes either, and are not part of the plan.
    pub other_shards: Vec<ShardId>,
    pub follow_ups: Vec<FollowUp>,
    #[serde(skip)]
    records: Vec<ShardRecovery>,
}

#[derive(Debug, Serialize)]
pub struct ShardPlan {
    pub shard: ShardId,
    pub keys: Bounds,
    /// The node whose replica is kept. `None` if no data survives.
    pub source: Option<NodeId>,
    /// Acknowledged writes after this time, in milliseconds since 1970, may be lost.
    pub newest_write_ms: Option<u64>,
    /// The ranges that lose some or all of their keys.
    pub missing: Vec<Bounds>,
    /// The source is damaged and still runs, so `missing` lacks its gaps.
    pub has_unread_damage: bool,
    /// Keys that a split has given to other shards. A survivor still has their rows, which are deleted with it.
    pub discarded: Vec<Bounds>,
    /// The number of transactions that were in progress on the source, and the names of the first ones.
    pub transactions: u64,
    pub transaction_names: Vec<String>,
    /// An earlier command has started this recovery.
    pub is_running: bool,
}

/// A key range, with escaped key names.
#[derive(Debug, Default, Serialize)]
pub struct Bounds {
    pub start: String,
    /// Exclusive. `None` if the range has no end.
    pub end: Option<String>,
}

/// Derived data that may not match the recovered rows, and the command that checks or repairs it.
#[derive(Debug, Serialize)]
pub struct FollowUp {
    pub subject: String,
    pub command: String,
}

impl Plan {
    /// Fails if the plan has missing or discarded ranges, unless they are accepted.
    pub fn check_missing(&self, accept_missing: bool) -> Result<(), Error> {
        if accept_missing {
            return Ok(());
        }
        let refusal = Error::new(ErrorKind::Refused, self.failure());
        if let Some(parent) = self.shards.iter().find(|shard| !shard.discarded.is_empty()) {
            return Err(refusal
                .because(format!(
                    "{} may have the only copy of keys that were split off from it",
                    parent.shard
                ))
                .hint("save them with nomad recover, and then rerun with --accept-missing"));
        }
        match self.shards.iter().find(|shard| !shard.missing.is_empty()) {
            Some(shard) => Err(refusal
                .because(format!("no surviving replica has all keys of {}", shard.shard))
                .hint("rerun with --accept-missing, and then restore these keys from a backup that is older than the loss")),
            None => Ok(()),
        }
    }

    /// The shards, such as `s1 s2`.
    pub fn shard_list(&self) -> String {
        self.shards.iter().map(|shard| shard.shard.to_string()).collect::<Vec<_>>().join(" ")
    }

    fn failure(&self) -> String {
        format!("cannot recover {}", self.shard_list())
    }

    fn request(&self, action: RecoverAction) -> RecoverRequest {
        RecoverRequest {
            action: action.into(),
            shards: self.shards.iter().map(|shard| shard.shard.0).collect(),
            lost: self.lost.iter().map(|node| node.0).collect(),
            accepted: if action == RecoverAction::Start { self.records.clone() } else { Vec::new() },
            ..RecoverRequest::default()
        }
    }
}

/// Plans the recovery of `shards`, or without any, of those that have no quorum without the `lost` nodes.
pub async fn plan(client: &Client, shards: &[ShardId], lost: &[NodeId]) -> Result<Plan, Error> {
    let what = "cannot plan the recovery";
    let request = RecoverRequest {
        shards: shards.iter().map(|shard| shard.0).collect(),
        lost: lost.iter().map(|node| node.0).collect(),
        ..RecoverRequest::default()
    };
    let reply = client.recover_shards(request).await.map_err(|error| Error::cluster(what, error))?;
    if !reply.refusal.is_empty() {
        return Err(Error::new(ErrorKind::Refused, what).because(reply.refusal).hint(reply.hint));
    }
    Ok(Plan {
        shards: reply.shards.iter().map(shard_plan).collect(),
        lost: lost.to_vec(),
        other_shards: reply.others.into_iter().map(ShardId).collect(),
        follow_ups: reply
            .follow_ups
            .into_iter()
            .map(|it| FollowUp { subject: it.subject, command: it.command })
            .chain(reply.shards.iter().find_map(restore_of_functions))
            .collect(),
        records: reply.shards,
    })
}

/// Removes the lost nodes and starts the recovery, which then continues without its caller. This cannot be undone.
pub async fn start(client: &Client, plan: &Plan, accept_missing: bool) -> Result<(), Error> {
    plan.check_missing(accept_missing)?;
    let started = client.recover_shards(plan.request(RecoverAction::Start)).await;
    started.map(drop).map_err(|error| Error::cluster(plan.failure(), error))
}

/// Waits until all shards of a started plan serve again. `on_delay` receives each new reason for a delay.
pub async fn wait(client: &Client, plan: &Plan, on_delay: impl Fn(&str)) -> Result<(), Error> {
    let mut reported = String::new();
    loop {
        let status = client.recover_shards(plan.request(RecoverAction::Status)).await.map_err(|error| {
            Error::cluster("cannot follow the recovery, which continues", after_change(error))
                .hint("nomad doctor")
        })?;
        let Some(first) = status.shards.first() else { return Ok(()) };
        if status.shards.iter().all(|record| record.phase() == RecoveryPhase::Stopped) {
            let what = format!("the recovery of {} has stopped", ShardId(first.shard));
            let hint = "correct the cause; nomad doctor shows the command for a new plan";
            return Err(Error::new(ErrorKind::Unknown, what).because(&first.because).hint(hint));
        }
        if let Some(delayed) = status.shards.iter().find(|record| !record.because.is_empty())
            && delayed.because != reported
        {
            on_delay(&format!("{}: {}", ShardId(delayed.shard), delayed.because));
            reported.clone_from(&delayed.because);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A shard of hidden rows has no keys to restore, but the functions return with any range that extends to the end.
fn restore_of_functions(record: &ShardRecovery) -> Option<FollowUp> {
    let range = range_of(record.range.clone()?).ok()?;
    range.start.is_hidden().then(|| FollowUp {
        subject: "any Redis libraries and merge functions, from a time before the loss".to_owned(),
        command: r"nomad restore LOCATION --at TIME --range '15:\xff\xff' end --escaped --on-conflict keep"
            .to_owned(),
    })
}

fn shard_plan(record: &ShardRecovery) -> ShardPlan {
    let source = record.source.as_ref();
    ShardPlan {
        shard: ShardId(record.shard),
        keys: record.range.as_ref().map(bounds).unwrap_or_default(),
        source: source.map(|source| NodeId(source.node)),
        newest_write_ms: source.map(|source| Timestamp(source.newest).ms()),
        missing: record.missing.iter().map(bounds).collect(),
        has_unread_damage: source.is_some_and(|source| source.is_running && source.is_marked),
        discarded: record.discarded.iter().map(bounds).collect(),
        transactions: source.map_or(0, |source| source.transactions),
        transaction_names: source.map(|source| source.transaction_names.clone()).unwrap_or_default(),
        is_running: record.phase() != RecoveryPhase::Planned,
    }
}

pub(super) fn bounds(span: &Span) -> Bounds {
    let Ok(range) = range_of(span.clone()) else { return Bounds::default() };
    let name = |key: &Key| escape::cell(&key.display_name());
    Bounds { start: name(&range.start), end: range.end.as_ref().map(name) }
}
