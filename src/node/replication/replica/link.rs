//! Executes the steps of a linking merge ([`nodenomad_model::jobs::link_merge`]) on one node's replicas of the two shards.
//!
//! Each step waits for the entries that it needs, so the coordinator never polls. Every step is idempotent and can be
//! cancelled.

use std::sync::atomic::Ordering;
use std::time::Duration;

use nodenomad_model::jobs::link_merge::ReplicaStep;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::wire::ShardTier;
use nodenomad_model::wire::entry::Kind;
use nodenomad_net::error_chain::one_line;
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::LinkRequest;
use prost::Message;

use super::Replica;
use super::cleanup::flush_for_merge;

/// Why this node cannot execute a step.
type Refusal = String;

/// A smaller memtable is not flushed before the freeze, because each flush deepens the stacks of runs.
const UNFLUSHED_MAX_BYTES: usize = 256 << 10;
/// The delay that the `SlowApply` fault point adds to a step.
const SLOW_STEP: Duration = Duration::from_millis(100);

impl Replica {
    /// Executes a step on this replica of the left shard. The caller must set a timeout.
    pub(crate) async fn link_step(&self, right: &Replica, request: &LinkRequest) -> Result<(), Refusal> {
        let attempt = request.attempt;
        match ReplicaStep::from_wire(request.step).ok_or("the step is unknown")? {
            ReplicaStep::Probe => self.probe_links(right).await?,
            ReplicaStep::Prepare => {
                self.flush_merge_start(attempt).await?;
                // A follower that catches up during the freeze would prolong it.
                let mut applied = right.applied();
                let has_caught_up = applied.wait_for(|at| at.index >= request.right_index).await.is_ok();
                if has_caught_up && right.store.memtable_bytes() > UNFLUSHED_MAX_BYTES {
                    right.flush_for_step().await?;
                }
                self.probe_links(right).await?;
            }
            ReplicaStep::Link => {
                self.flush_merge_start(attempt).await?;
                right.wait_for_state(|state| state.frozen_by == attempt).await?;
                self.check_mergeable(right)?;
                if !planted(Bug::UnflushedShardLinked) {
                    right.flush_for_step().await?;
                }
                self.store.link_runs(&right.store, attempt).await.map_err(|error| one_line(&error))?;
            }
            ReplicaStep::Confirm => self.confirm_links(right, attempt).await?,
        }
        if fault(Point::EarlyFlush) {
            self.flush_for_step().await?;
        }
        if fault(Point::SlowApply) {
            tokio::time::sleep(SLOW_STEP).await;
        }
        Ok(())
    }

    /// Whether `request` is the probe of an automatic merge whose tables would overflow.
    pub(crate) async fn probe_overflows(&self, right: &Replica, request: &LinkRequest) -> bool {
        request.is_automatic
            && request.step == ReplicaStep::Probe as u32
            && self.store.merge_overflows(&right.store, self.clock.peek().ms()).await
    }

    async fn probe_links(&self, right: &Replica) -> Result<(), Refusal> {
        self.check_mergeable(right)?;
        match self.store.can_link(&right.store).await.map_err(|error| one_line(&error))? {
            true => Ok(()),
            false => Err("a replica is not converted to sorted runs, or the disk has no hard links".into()),
        }
    }

    fn check_mergeable(&self, right: &Replica) -> Result<(), Refusal> {
        let watermark = |replica: &Replica| replica.store.state(|state| state.watermark);
        let merged = watermark(self).max(watermark(right));
        for replica in [self, right] {
            let shard = replica.shard;
            if replica.is_damaged() || replica.is_marked.load(Ordering::Acquire) {
                return Err(format!("the replica of {shard} is damaged"));
            }
            if replica.store.state(|state| state.tier.tier != ShardTier::Disk) {
                return Err(format!("{shard} is in the memory tier"));
            }
            let store = &replica.store;
            let allowed =
                replica.retention.limited_by_holds(store, &store.stats(), merged, self.clock.peek().ms());
            if allowed.max(watermark(replica)) < merged {
                return Err(format!(
                    "a backup, job or watch needs history of {shard} that the merge would discard"
                ));
            }
        }
        Ok(())
    }

    async fn flush_merge_start(&self, attempt: u64) -> Result<(), Refusal> {
        self.wait_for_state(|state| state.linking_attempt() == Some(attempt)).await?;
        if self.store.durable_state().state.linking_attempt() != Some(attempt) {
            self.flush_for_step().await?;
        }
        Ok(())
    }

    async fn confirm_links(&self, right: &Replica, attempt: u64) -> Result<(), Refusal> {
        let has_state = move |state: &ShardState| {
            state.taking.as_ref().is_some_and(|taking| taking.attempt == attempt && taking.rest.is_some())
        };
        if self.group.leadership().here && !self.store.state(has_state) {
            let entry = self.store.linked_state_entry(&right.store, attempt);
            let entry = entry.ok_or("the right shard is not frozen")?;
            // The log must also have space for a batch of writes.
            if entry.encoded_len() > self.log.entry_max_bytes() / 2 {
                return Err(format!("the locks and retry records of {} exceed a log entry", right.shard));
            }
            self.proposer.propose_command(Kind::Ingest(entry)).await.map_err(|error| one_line(&error))?;
        }
        self.wait_for_state(has_state).await?;
        match self.store.linked_attempt() == attempt && !self.is_damaged() {
            true => Ok(()),
            false => Err("the linked files are damaged, or a snapshot has replaced them".into()),
        }
    }

    async fn wait_for_state(&self, is_reached: impl Fn(&ShardState) -> bool) -> Result<(), Refusal> {
        let mut applied = self.applied();
        while !self.store.state(&is_reached) {
            applied.changed().await.map_err(|_| format!("the replica of {} has stopped", self.shard))?;
        }
        Ok(())
    }

    async fn flush_for_step(&self) -> Result<(), Refusal> {
        flush_for_merge(&self.store, &self.log, &self.group).await.map_err(|error| one_line(&error))
    }
}
