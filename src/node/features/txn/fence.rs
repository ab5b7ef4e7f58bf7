//! The node's side of the write fence ([`nodenomad_model::shard::fence`]): checks writes against the current rules, and brings
//! changes of the rules into force while this node leads the meta shard.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::data_job::{JobClaim, JobKind, WriteRefusal};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::fence::{is_write, prefix_range};
use nodenomad_model::wire::{
    FenceMark, Identity, Operation, Owner, PendingChange, RaiseFence, Refusal, Step, outcome, step,
};
use nodenomad_net::backoff::Backoff;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_schema::Schemas;
use nodenomad_schema::index::{self, PROGRESS_ID};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::TxnCoordinator;
use super::error::CommitError;
use super::route::RouteError;
use crate::meta::metadata::{MetaError, MetadataBatch, MetadataStore};
use crate::metadata_view::ClusterMetadata;

/// Timeout for raising the number on one shard.
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delays between attempts to bring a change into force.
const BACKOFF: Backoff = Backoff::from_ms(10, 1000);
/// The steps of validation that one request can take on the runtime. The rest runs on a thread.
const INLINE_VALIDATION_STEPS: usize = 1 << 20;

/// The message for a write that must be retried because this node's rules are outdated.
pub const OUTDATED_RULES: &str = "this node has not received the latest schema change yet";

/// Returns the key and the message, if an operation violates its schema.
fn violation(schemas: &Schemas, operation: &Operation) -> Option<(Bytes, String)> {
    schemas.validate(operation).err().map(|reason| (operation.key.clone(), reason))
}

impl TxnCoordinator {
    /// Checks operations against the rules in `cluster`. Returns the mark to propose them with.
    pub async fn admit(
        &self,
        cluster: &ClusterMetadata,
        operations: [&[Operation]; 2],
        claim: Option<&FenceMark>,
    ) -> Result<Option<Box<FenceMark>>, CommitError> {
        let (fences, mut claim) = (&cluster.fences, claim.copied().unwrap_or_default());
        let job = JobClaim::from_mark(claim.since);
        if job.is_some() {
            claim.since = 0;
        }
        // A job that has frozen a range may be waiting for a view in it to be dropped.
        if claim.owner() != Owner::View {
            check_jobs(cluster, operations, job)?;
        }
        if claim.since > fences.number() {
            return Err(CommitError::NotDone(OUTDATED_RULES.to_owned()));
        }
        if fences.number() == 0 {
            return Ok(None);
        }
        fences.check_claim(&claim).map_err(|stale| CommitError::Rejected(stale.to_string()))?;
        let mut steps = 0_usize;
        let mut costly = Vec::new();
        let mut refused = operations.into_iter().flatten().find_map(|operation| {
            if let Err(error) = fences.check(operation, &claim) {
                return Some((operation.key.clone(), error.to_string()));
            }
            let own_steps = cluster.schemas.validation_steps(operation);
            if steps + own_steps > INLINE_VALIDATION_STEPS {
                costly.push(operation.clone());
                return None;
            }
            steps += own_steps;
            violation(&cluster.schemas, operation)
        });
        if refused.is_none() && !costly.is_empty() {
            refused = Box::pin(self.validate_on_thread(cluster.schemas.clone(), costly)).await;
        }
        match refused {
            Some((key, reason)) => {
                Err(Box::pin(self.reject(&Key::from_internal(key)?, cluster, reason)).await)
            }
            None => Ok(fences.mark().filter(|_| !planted(Bug::FenceIgnored))),
        }
    }

    /// Validation cannot be interrupted, so on the runtime it would delay heartbeats and other requests.
    async fn validate_on_thread(
        &self,
        schemas: Schemas,
        operations: Vec<Operation>,
    ) -> Option<(Bytes, String)> {
        let permit = self.validation_threads.clone().acquire_owned().await;
        let validate = move || {
            // The thread holds the permit, because it keeps running if the request times out.
            let _permit = permit;
            operations.iter().find_map(|operation| violation(&schemas, operation))
        };
        self.deps.exec.blocking(validate).await
    }

    /// Rejects a write of `key`, unless the key's shard knows newer rules than `cluster`. Without this check, a lagging
    /// node could reject a write that a completed change has made valid.
    pub async fn reject(&self, key: &Key, cluster: &ClusterMetadata, reason: String) -> CommitError {
        match self.raise_fence(key, cluster.fences.number()).await {
            Ok(outcome::Kind::Resolved(_) | outcome::Kind::Locked(_)) => CommitError::Rejected(reason),
            Ok(outcome::Kind::Refused(refused)) if refused.reason() == Refusal::Fenced => {
                CommitError::NotDone(OUTDATED_RULES.to_owned())
            }
            Ok(_) => CommitError::NotDone("the key is moving to another shard".to_owned()),
            Err(error) => CommitError::NotDone(error.to_string()),
        }
    }

    async fn raise_fence(&self, key: &Key, number: u64) -> Result<outcome::Kind, RouteError> {
        let number = if planted(Bug::FenceIgnored) { 0 } else { number };
        let raise = step::Kind::RaiseFence(RaiseFence { number, key: key.to_bytes() });
        let step = Step { identity: Some(Identity::default()), kind: Some(raise) };
        let outcome = self.step(key, step, Instant::now() + RAISE_TIMEOUT).await?;
        outcome.kind.ok_or_else(|| RouteError::Unknown("the outcome has no kind".to_owned()))
    }

    /// Brings pending changes into force until `stop` is set. The task sleeps while there are none.
    pub async fn run_fence_driver(self, mut stop: watch::Receiver<bool>) {
        let (metadata, mut views) = (MetadataStore::new(self.deps.shards.clone()), self.deps.view.watch());
        let drive = async {
            let (mut backoff, mut number) = (BACKOFF, 0);
            while views.wait_for(|cluster| !cluster.fences.pending().is_empty()).await.is_ok() {
                let latest = self.deps.view.current().fences.number();
                if std::mem::replace(&mut number, latest) != latest {
                    backoff = BACKOFF;
                }
                if metadata.leader_term().is_some()
                    && let Err(error) = self.finish_changes(&metadata).await
                {
                    tracing::debug!(%error, "cannot record that a schema change is in force");
                }
                sleep(backoff.delay()).await;
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = drive => {}
        }
    }

    async fn finish_changes(&self, metadata: &MetadataStore) -> Result<(), MetaError> {
        let (fences, _) = metadata.fences()?;
        let raised =
            join_all(fences.pending().iter().map(|change| self.raise_prefix(change, fences.number())));
        let changes = fences.pending().iter().zip(raised.await);
        let done: Vec<_> =
            changes.filter(|(_, is_done)| *is_done).map(|(change, _)| change.clone()).collect();
        if !done.is_empty() {
            let (latest, stamp) = metadata.fences()?;
            let record = latest.with_in_force(&done).encode();
            metadata.commit(MetadataBatch::default().put(&SystemKey::Fence, record, stamp)).await?;
        }
        Ok(())
    }

    async fn raise_prefix(&self, change: &PendingChange, number: u64) -> bool {
        let Ok(range) = prefix_range(&change.prefix) else { return false };
        self.raise_range(&range, number).await
    }

    /// Raises the number on every shard of a range, and returns true if none has an older lock. The walk follows the
    /// bounds that the shards report, so a stale shard map cannot make it skip a shard.
    pub async fn raise_range(&self, range: &KeyRange, number: u64) -> bool {
        let mut key = range.start.clone();
        loop {
            match self.raise_fence(&key, number).await {
                Ok(outcome::Kind::Resolved(resolved)) => match Key::from_internal(resolved.end) {
                    Ok(end) if range.contains(&end) => key = end,
                    _ => return true,
                },
                Ok(outcome::Kind::Locked(_)) if planted(Bug::FenceSkipsLocks) => return true,
                // An older lock is released by its coordinator, or else by the lock sweeper.
                _ => return false,
            }
        }
    }
}

/// Checks the writer's claim of a data job, and the freezes and reservations of the other jobs.
fn check_jobs(
    cluster: &ClusterMetadata,
    operations: [&[Operation]; 2],
    claim: Option<JobClaim>,
) -> Result<(), CommitError> {
    let refused = |refusal: WriteRefusal| match refusal {
        WriteRefusal::Revoked(_) => CommitError::Rejected(refusal.to_string()),
        WriteRefusal::Outdated(_) | WriteRefusal::Frozen(_) => CommitError::NotDone(refusal.to_string()),
    };
    let jobs = &cluster.data_jobs;
    claim.map(|claim| jobs.claimed(claim)).transpose().map_err(refused)?;
    if jobs.unfinished().next().is_none() {
        return Ok(());
    }
    for operation in operations.into_iter().flatten().filter(|operation| is_write(operation)) {
        jobs.check_frozen(&operation.key, claim).map_err(refused)?;
        // A job has taken over the progress rows that a client's own migration uses.
        if let (None, Some((prefix, PROGRESS_ID))) = (claim, index::parse_key(&operation.key)) {
            let rows = Key::FIRST_USER.sibling(prefix);
            let mut migrations =
                jobs.unfinished().filter(|job| matches!(job.kind(), Some(JobKind::Migrate(_))));
            // After a history cut, a job replaces these rows while it halts, when it no longer has a claim.
            let owner = migrations.find(|job| job.keys().start == rows);
            if let Some(job) = owner.filter(|job| !(job.is_cut && job.is_halting)) {
                let id = job.id;
                return Err(CommitError::Rejected(format!(
                    "job {id} migrates this schema; see nomad job show {id}"
                )));
            }
        }
    }
    Ok(())
}
