//! Operations that go to a shard, to one member or to anybody, and are repeated until answered or out of
//! time.
//!
//! Promises: follows leaders and new maps by itself; what may be repeated, and when, is [`Retry::judge`]'s
//! rule. Does not: know what it carries.

use std::sync::Arc;

use super::cluster::Cluster;
use super::error::Error;
use super::map::{ClusterMap, Route};
use super::retry::{Miss, Next, Retry};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_net::wire::{FailureCode, reply, request};

/// After so many misses of one operation a newer map is looked for, whatever they were.
const REMAP_EVERY: usize = 3;
/// The share of the usual wait that a member gets which was silent last.
const SUSPECT_SHARE: u32 = 4;

/// Which replica may answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Aim {
    Leader,
    AnyReplica,
}

/// An answer and where it came from.
pub(super) struct Answer {
    pub(super) node: NodeId,
    pub(super) route: Arc<Route>,
    pub(super) body: reply::Body,
}

impl Cluster {
    /// Asks the shard that `find` finds, by a request that `make` makes for it, until somebody answers.
    pub(super) async fn routed(
        &self,
        retry: &mut Retry,
        aim: Aim,
        find: impl Fn(&ClusterMap) -> Option<Arc<Route>>,
        make: impl Fn(&Route) -> request::Body,
    ) -> Result<Answer, Error> {
        loop {
            let within = retry.attempt()?;
            let map = self.map();
            let target = find(&map).and_then(|route| Some((self.target(&route, aim, retry)?, route)));
            let Some((node, route)) = target else {
                let next = retry.no_route();
                self.follow(retry, None, next).await;
                continue;
            };
            // Who was silent last is asked in case it is back, but not waited for as long as others if these
            // can be asked then.
            let is_brief = self.is_suspect(node) && retry.repeats();
            let within = if is_brief { within / SUSPECT_SHARE } else { within };
            match self.ask(node, make(&route), within).await {
                Ok(body) => {
                    if aim == Aim::Leader {
                        self.set_leader(route.shard, node);
                    }
                    return Ok(Answer { node, route, body });
                }
                Err(miss) => self.missed(retry, route.shard, node, miss).await?,
            }
        }
    }

    /// Asks this very member until it answers.
    pub(super) async fn directed(
        &self,
        retry: &mut Retry,
        node: NodeId,
        body: request::Body,
    ) -> Result<reply::Body, Error> {
        loop {
            let within = retry.attempt()?;
            match self.ask(node, body.clone(), within).await {
                Ok(body) => return Ok(body),
                Err(Miss::Unsent(cause @ super::error::Cause::NoMember { .. })) if retry.misses > 0 => {
                    return Err(Error::NotFound(cause));
                }
                Err(miss) => match retry.judge(miss)? {
                    Next::Remap { at_least, .. } => {
                        self.follow(retry, Some(node), Next::Remap { at_least, pause: retry.misses > 1 })
                            .await;
                    }
                    Next::Redirect(_) | Next::Elsewhere | Next::Again | Next::Renew => {
                        retry.pause(&self.chance).await;
                    }
                },
            }
        }
    }

    /// Asks members until one answers, whoever leads the shard of `near` first. For what anybody can tell.
    pub(super) async fn anybody(
        &self,
        retry: &mut Retry,
        near: Option<&Key>,
        body: request::Body,
    ) -> Result<(NodeId, reply::Body), Error> {
        loop {
            let within = retry.attempt()?;
            let Some(node) = self.nearest(near, retry.turn) else {
                let next = retry.no_route();
                self.follow(retry, None, next).await;
                continue;
            };
            match self.ask(node, body.clone(), within).await {
                Ok(body) => return Ok((node, body)),
                Err(miss) => {
                    let next = retry.judge(miss)?;
                    tracing::debug!(%node, why = %retry.last, misses = retry.misses, "asked in vain");
                    if next != Next::Again {
                        retry.turn += 1;
                    }
                    self.follow(retry, None, Next::Elsewhere).await;
                }
            }
        }
    }

    /// Whoever leads the shard of a key, then the others by turns.
    pub(super) fn nearest(&self, near: Option<&Key>, turn: usize) -> Option<NodeId> {
        let leader = near.and_then(|key| self.leader(self.map().route(key)?.shard));
        pick(&self.sources(leader), turn)
    }

    /// Judges a miss of a shard's operation and does what follows from it, up to the next attempt.
    pub(super) async fn missed(
        &self,
        retry: &mut Retry,
        shard: ShardId,
        node: NodeId,
        miss: Miss,
    ) -> Result<(), Error> {
        let miss = if shard == ShardId::META { miss } else { shard_is_elsewhere(miss) };
        let not_here =
            matches!(&miss, Miss::Failure(_, failure) if failure.code() == FailureCode::FailureWrongShard);
        if not_here {
            self.not_leader(shard, node);
            // Of a shard that was split off it may not have its replica yet, while others do.
            retry.turn += 1;
            retry.avoid = Some(node);
        }
        let next = retry.judge(miss)?;
        tracing::debug!(%shard, %node, why = %retry.last, ?next, misses = retry.misses, "asked in vain");
        match next {
            Next::Redirect(leader) => {
                self.set_leader(shard, leader);
                retry.named = Some(leader);
            }
            Next::Elsewhere => {
                self.not_leader(shard, node);
                retry.turn += 1;
                retry.avoid = Some(node);
            }
            Next::Again | Next::Remap { .. } | Next::Renew => {}
        }
        self.follow(retry, Some(node), next).await;
        Ok(())
    }

    pub(super) async fn follow(&self, retry: &mut Retry, node: Option<NodeId>, next: Next) {
        match next {
            Next::Redirect(leader) if self.map().member(leader).is_some() => {}
            Next::Redirect(_) => self.remap(retry, 0, node, false).await,
            // The map may be so old that nobody it names for the shard holds it still.
            Next::Elsewhere if retry.misses.is_multiple_of(REMAP_EVERY) => {
                self.remap(retry, 0, None, true).await;
            }
            Next::Elsewhere | Next::Again | Next::Renew => retry.pause(&self.chance).await,
            Next::Remap { at_least, pause } => self.remap(retry, at_least, node, pause).await,
        }
    }

    async fn remap(&self, retry: &mut Retry, at_least: u64, node: Option<NodeId>, pause: bool) {
        let fetched = self.fetch_map(at_least, node, retry.deadline()).await;
        if let Err(cause) = &fetched {
            tracing::debug!(error = %cause, "no newer shard map");
        }
        if pause || fetched.is_err() {
            retry.pause(&self.chance).await;
        }
    }

    /// Whom to ask next.
    pub(super) fn target(&self, route: &Route, aim: Aim, retry: &Retry) -> Option<NodeId> {
        if aim == Aim::Leader
            && let Some(leader) = self.leader(route.shard)
            && self.map().member(leader).is_some()
            // When its node has died the other replicas know the new one, and they are quick to say so.
            && (!self.is_suspect(leader) || retry.named == Some(leader))
        {
            return Some(leader);
        }
        let eligible = route.replicas.iter().filter(|replica| aim == Aim::AnyReplica || replica.voter);
        let all: Vec<_> = eligible.map(|replica| replica.node).collect();
        let heard: Vec<_> = all.iter().copied().filter(|node| !self.is_suspect(*node)).collect();
        // By turns, so that everybody is asked, whatever the others answer; who was silent last, after the
        // others.
        let nodes = if retry.turn < heard.len() { heard } else { all };
        if aim == Aim::AnyReplica && retry.turn == 0 {
            return match self.home().filter(|home| nodes.contains(home)) {
                Some(home) => Some(home),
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

/// A shard that is not there is somewhere else: to whoever routes by the map, that is an old map. (The meta
/// shard is everywhere; what it does not find is something else.)
fn shard_is_elsewhere(miss: Miss) -> Miss {
    match miss {
        Miss::Failure(node, mut failure) if failure.code() == FailureCode::FailureNotFound => {
            failure.set_code(FailureCode::FailureWrongShard);
            Miss::Failure(node, failure)
        }
        miss => miss,
    }
}
