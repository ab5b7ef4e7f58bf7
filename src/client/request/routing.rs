//! Request routing: sends a request to a shard, to one member or to any member, and retries until it gets a
//! response or times out.
//!
//! These functions follow leader changes and fetch new shard maps automatically. [`Retry::on_error`] decides
//! whether and when to retry. They do not interpret the requests.

use std::sync::Arc;

use futures_util::TryFutureExt;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{FailureCode, Reply, reply, request};
use tokio::time::Instant;

use super::cluster::{Cluster, body_of};
use super::failover::Attempt;
use super::retry::{AttemptError, Retry, RetryAction};
use crate::error::{Cause, Error};
use crate::map::{ClusterMap, Route};

/// The shard map is refreshed after this many failed attempts of one operation, whatever their cause.
const MAP_REFRESH_ATTEMPTS: usize = 3;
/// The timeout of an attempt is divided by this number if the member is suspect.
pub(crate) const SUSPECT_TIMEOUT_DIVISOR: u32 = 4;

/// Which replicas can serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaChoice {
    Leader,
    AnyReplica,
}

/// A response, with the member and the shard that it came from.
pub(crate) struct ShardResponse {
    pub(crate) node: NodeId,
    pub(crate) route: Arc<Route>,
    pub(crate) body: reply::Body,
}

impl Cluster {
    /// Sends a request to the shard that `find` selects, and retries until a replica responds. `make` builds
    /// the request for that shard.
    pub(crate) fn call_shard(
        &self,
        retry: &mut Retry,
        choice: ReplicaChoice,
        find: impl Fn(&ClusterMap) -> Option<Arc<Route>>,
        make: impl Fn(&Route) -> request::Body,
    ) -> impl Future<Output = Result<ShardResponse, Error>> {
        self.exchange_with_shard(retry, choice, find, make).map_ok(|(node, route, reply)| ShardResponse {
            node,
            route,
            body: body_of(reply),
        })
    }

    /// Like [`Cluster::call_shard`], but returns the whole reply.
    pub(crate) async fn exchange_with_shard(
        &self,
        retry: &mut Retry,
        choice: ReplicaChoice,
        find: impl Fn(&ClusterMap) -> Option<Arc<Route>>,
        make: impl Fn(&Route) -> request::Body,
    ) -> Result<(NodeId, Arc<Route>, Reply), Error> {
        loop {
            let within = retry.attempt()?;
            let map = self.map();
            let target = find(&map).and_then(|route| Some((self.target(&route, choice, retry)?, route)));
            let Some((node, route)) = target else {
                let next = retry.no_route();
                self.prepare_retry(retry, None, next).await;
                continue;
            };
            // A suspect member is tried in case it has recovered, but with a shorter timeout if the request
            // can be retried on another member.
            let is_brief = self.is_suspect(node) && retry.is_idempotent();
            let within = if is_brief { within / SUSPECT_TIMEOUT_DIVISOR } else { within };
            let attempt = Attempt { node, shard: route.shard, within };
            let response = self.exchange_or_fail_over(attempt, make(&route), retry).await;
            match response {
                Ok(reply) => {
                    if choice == ReplicaChoice::Leader {
                        self.set_leader(route.shard, node);
                    }
                    return Ok((node, route, reply));
                }
                Err(error) => self.handle_shard_error(retry, route.shard, node, error).await?,
            }
        }
    }

    /// Sends a request to one specific member, and retries until it responds.
    pub(crate) async fn call_member(
        &self,
        retry: &mut Retry,
        node: NodeId,
        body: request::Body,
    ) -> Result<reply::Body, Error> {
        self.exchange_with_member(retry, node, body).await.map(body_of)
    }

    /// Like [`Cluster::call_member`], but returns the whole reply.
    #[compile_once]
    pub(crate) async fn exchange_with_member(
        &self,
        retry: &mut Retry,
        node: NodeId,
        body: request::Body,
    ) -> Result<Reply, Error> {
        let mut silent_since = Instant::now();
        loop {
            match &mut retry.last_cause {
                // All attempts go to one member, so the error gives its whole silence instead of the last attempt.
                Cause::NoAnswer { waited_ms, .. } => *waited_ms = silent_since.elapsed().as_millis() as u64,
                _ => silent_since = Instant::now(),
            }
            let within = retry.attempt()?;
            match self.exchange(node, body.clone(), within).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Unsent(cause @ Cause::NoMember { .. })) if retry.failed_attempts > 0 => {
                    return Err(Error::NotFound(cause));
                }
                Err(error) => match retry.on_error(error)? {
                    RetryAction::RefreshMap { at_least, .. } => {
                        self.prepare_retry(
                            retry,
                            Some(node),
                            RetryAction::RefreshMap { at_least, pause: retry.failed_attempts > 1 },
                        )
                        .await;
                    }
                    RetryAction::Redirect(_)
                    | RetryAction::OtherMember
                    | RetryAction::SameMember
                    | RetryAction::NewIdentity => {
                        retry.back_off(&self.rng).await;
                    }
                },
            }
        }
    }

    /// Sends a request that any member can serve, and tries members until one responds. Starts with the
    /// leader of the shard that holds `near`.
    #[compile_once]
    pub(crate) async fn call_any(
        &self,
        retry: &mut Retry,
        near: Option<&Key>,
        body: request::Body,
    ) -> Result<(NodeId, reply::Body), Error> {
        loop {
            let within = retry.attempt()?;
            let Some(node) = self.nearest(near, retry.turn) else {
                let next = retry.no_route();
                self.prepare_retry(retry, None, next).await;
                continue;
            };
            let attempt = Attempt { node, shard: self.shard_near(near), within };
            let response = self.exchange_or_fail_over(attempt, body.clone(), retry).await;
            match response {
                Ok(reply) => return Ok((node, body_of(reply))),
                Err(error) => {
                    let next = retry.on_error(error)?;
                    tracing::debug!(%node, why = %retry.last_cause, misses = retry.failed_attempts, "request attempt failed");
                    if next != RetryAction::SameMember {
                        retry.turn += 1;
                    }
                    self.prepare_retry(retry, None, RetryAction::OtherMember).await;
                }
            }
        }
    }

    /// The member to try on this turn: first the leader of the shard that holds `near`, then the others in
    /// round-robin order. An operation does not start with a suspect leader, because these requests get no redirect
    /// that would correct the hint.
    pub(crate) fn nearest(&self, near: Option<&Key>, turn: usize) -> Option<NodeId> {
        let leader = near.and_then(|key| self.leader(self.map().route(key)?.shard));
        let leader = leader.filter(|leader| turn > 0 || !self.is_suspect(*leader));
        pick(&self.preferred_members(leader), turn)
    }

    /// Handles a failed attempt on a shard: updates the routing hints, and backs off or refreshes the map as
    /// needed.
    #[compile_once]
    pub(crate) async fn handle_shard_error(
        &self,
        retry: &mut Retry,
        shard: ShardId,
        node: NodeId,
        error: AttemptError,
    ) -> Result<(), Error> {
        let error = if shard == ShardId::META { error } else { not_found_to_wrong_shard(error) };
        let is_wrong_shard = matches!(&error, AttemptError::Failure(_, failure) if failure.code() == FailureCode::FailureWrongShard);
        if is_wrong_shard {
            self.clear_leader(shard, node);
            // After a split, this member may not have its replica of the new shard yet, although other
            // members do.
            retry.turn += 1;
            retry.avoid = Some(node);
        }
        let next = retry.on_error(error)?;
        tracing::debug!(%shard, %node, why = %retry.last_cause, ?next, misses = retry.failed_attempts, "request attempt failed");
        match next {
            RetryAction::Redirect(leader) => {
                self.set_leader(shard, leader);
                retry.redirect_target = Some(leader);
            }
            RetryAction::OtherMember => {
                self.clear_leader(shard, node);
                retry.turn += 1;
                retry.avoid = Some(node);
            }
            RetryAction::SameMember | RetryAction::RefreshMap { .. } | RetryAction::NewIdentity => {}
        }
        self.prepare_retry(retry, Some(node), next).await;
        Ok(())
    }

    pub(crate) async fn prepare_retry(&self, retry: &mut Retry, node: Option<NodeId>, next: RetryAction) {
        match next {
            RetryAction::Redirect(leader) if self.map().member(leader).is_some() => {}
            RetryAction::Redirect(_) => self.refresh_map(retry, 0, node, false).await,
            RetryAction::OtherMember if retry.began_at_cut_off_member() => {}
            // The map may be so old that none of the members that it lists still hosts the shard.
            RetryAction::OtherMember if retry.failed_attempts.is_multiple_of(MAP_REFRESH_ATTEMPTS) => {
                self.refresh_map(retry, 0, None, true).await;
            }
            RetryAction::OtherMember | RetryAction::SameMember | RetryAction::NewIdentity => {
                retry.back_off(&self.rng).await
            }
            RetryAction::RefreshMap { at_least, pause } => {
                self.refresh_map(retry, at_least, node, pause).await
            }
        }
    }

    #[compile_once]
    async fn refresh_map(&self, retry: &mut Retry, at_least: u64, node: Option<NodeId>, pause: bool) {
        let fetched = self.fetch_map(at_least, node, retry.deadline()).await;
        if let Err(cause) = &fetched {
            tracing::debug!(error = %cause, "cannot refresh the shard map");
        }
        if pause || fetched.is_err() {
            retry.back_off(&self.rng).await;
        }
    }

    /// Chooses the member for the next attempt.
    pub(crate) fn target(&self, route: &Route, choice: ReplicaChoice, retry: &Retry) -> Option<NodeId> {
        if choice == ReplicaChoice::Leader
            && let Some(leader) = self.leader(route.shard)
            && self.map().member(leader).is_some()
            // If the leader's node is down, the other replicas know the new leader and redirect quickly.
            && (!self.is_suspect(leader) || retry.redirect_target == Some(leader))
        {
            return Some(leader);
        }
        let eligible =
            route.replicas.iter().filter(|replica| choice == ReplicaChoice::AnyReplica || replica.voter);
        let all: Vec<_> = eligible.map(|replica| replica.node).collect();
        let responsive: Vec<_> = all.iter().copied().filter(|node| !self.is_suspect(*node)).collect();
        // Use round-robin order, so that every replica is tried regardless of the others' responses. Suspect
        // members are tried last.
        let nodes = if retry.turn < responsive.len() { responsive } else { all };
        if choice == ReplicaChoice::AnyReplica && retry.turn == 0 {
            return match self.nearest_member().filter(|nearest| nodes.contains(nearest)) {
                Some(nearest) => Some(nearest),
                None => pick(&nodes, self.rotate()),
            };
        }
        let next = pick(&nodes, retry.turn);
        match next.is_some() && next == retry.avoid {
            true => pick(&nodes, retry.turn + 1),
            false => next,
        }
    }
}

fn pick(nodes: &[NodeId], turn: usize) -> Option<NodeId> {
    nodes.get(turn.checked_rem(nodes.len())?).copied()
}

/// Converts NOT_FOUND to WRONG_SHARD: if a member does not have a shard that the map assigns to it, the map
/// is stale. This does not apply to the meta shard, which every member knows; there, NOT_FOUND refers to
/// another object.
fn not_found_to_wrong_shard(error: AttemptError) -> AttemptError {
    match error {
        AttemptError::Failure(node, mut failure) if failure.code() == FailureCode::FailureNotFound => {
            failure.set_code(FailureCode::FailureWrongShard);
            AttemptError::Failure(node, failure)
        }
        error => error,
    }
}
