//! Letting another replica of a shard lead: because somebody says so, or because its node leads too much.
//!
//! Nothing is recorded: who leads is what the shard itself decides, and a hand-over that does not come about
//! leaves things as they were. A new meta leader begins with an empty memory, and first waits until it knows
//! who is asked how much.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::meta::records::MetaError;
use crate::meta::reports::leaders::{LeaderReport, leaders};
use crate::meta::reports::traffic::Traffic;
use crate::replica::HAND_OVER;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::leadership::{self, EVENED_AT_ONCE, HandOver, LeadershipRefusal, Led, STAYS_MS};
use nodenomad_model::map::ShardMap;
use nodenomad_model::placement::TARGET_SILENT_MAX_MS;
use nodenomad_net::wire::{self, AdminReply, LeadReply, PlacementReply, PlacementStep, placement_step::Step};

use super::admin::AdminError;
use super::steps::Steps;
use super::{Controller, Round};

/// How often it is looked whether an heir leads.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// From one look at who leads to the next: what the last hand-overs have changed is to be seen first.
const BALANCE_EVERY: Duration = Duration::from_secs(5);

impl Controller {
    /// Lets a shard be led from a node. Asked again it does nothing.
    pub(super) async fn lead_set(&self, asked: wire::LeadSet) -> Result<AdminReply, AdminError> {
        let (shard, node) = (ShardId(asked.shard), NodeId(asked.node));
        let (cluster, liveness) = self.heard()?;
        let heir = leadership::heir(&cluster.map, &liveness, shard, node)?;
        let leader = self.leader_of(&cluster.map, shard).await?;
        let mut leader = leader.ok_or_else(|| AdminError::Busy(format!("nobody leads {shard} just now")))?;
        let mut write_pause_us = 0;
        // What nodes report is a moment old.
        if leads(&self.steps.ask(node, hand_over(shard, heir)).await, heir) {
            leader = node;
        } else {
            let voters = cluster.map.shard(shard).into_iter().flat_map(|known| known.voters());
            let others = voters
                .map(|voter| voter.node)
                .filter(|of| ![leader, node].contains(of) && liveness.silent_ms(*of) <= TARGET_SILENT_MAX_MS);
            let ask: Vec<NodeId> = [leader, node].into_iter().chain(others).collect();
            write_pause_us = until_it_leads(&self.steps, shard, &ask, heir).await?;
        }
        // Whoever has said so is not contradicted a moment later.
        self.memory.balancer.note(shard);
        let lead = LeadReply { before: leader.0, write_pause_us };
        Ok(AdminReply { lead: Some(lead), ..AdminReply::default() })
    }

    /// Who leads a shard by what nodes have reported, or, if none has, by what its voters say now.
    pub(super) async fn leader_of(
        &self,
        map: &ShardMap,
        shard: ShardId,
    ) -> Result<Option<NodeId>, MetaError> {
        let term = self.records.leading().ok_or(MetaError::NotHere)?;
        let reported = leaders(&self.reports.statuses(term)).get(&shard).map(|seen| seen.leader);
        Ok(match (reported, map.shard(shard)) {
            (None, Some(known)) => self.steps.leader(known).await,
            _ => reported,
        })
    }
}

/// Has whoever leads a shard hand it over until the heir leads: others may win the election that a hand-over
/// is. Returns the longest that a write waited for it, in microseconds.
async fn until_it_leads(
    steps: &Steps,
    shard: ShardId,
    nodes: &[NodeId],
    heir: ReplicaId,
) -> Result<u64, AdminError> {
    let begin = Instant::now();
    let mut write_pause_us = 0;
    while begin.elapsed() < HAND_OVER {
        for node in nodes {
            let reply = steps.ask(*node, hand_over(shard, heir)).await;
            write_pause_us = reply.as_ref().map_or(0, |reply| reply.write_pause_us).max(write_pause_us);
            if leads(&reply, heir) {
                return Ok(write_pause_us);
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Err(AdminError::Busy(format!("{heir} has not taken {shard} over in time")))
}

/// True if somebody who knows says that the heir leads.
fn leads(reply: &Option<PlacementReply>, heir: ReplicaId) -> bool {
    reply.as_ref().is_some_and(|reply| reply.failure.is_none() && reply.leader == heir.0)
}

fn hand_over(shard: ShardId, heir: ReplicaId) -> PlacementStep {
    PlacementStep { shard: shard.0, step: Some(Step::HandOver(heir.0)), ..PlacementStep::default() }
}

impl Controller {
    /// Spreads the work of leading: does the hand-overs that are due and worth it.
    pub(super) async fn balance_leaders(&self, round: &Round<'_>) {
        if round.cluster.settings.balance_leaders == 0 {
            return;
        }
        let leaders = leaders(round.statuses);
        let who = leaders.iter().map(|(shard, seen)| (*shard, seen.leader)).collect();
        let Some(due) = self.memory.balancer.due(round.term, who) else { return };
        let led = self.led(round, &leaders, &due.stay);
        let given = leadership::relieve(&round.cluster.map, round.liveness, &led, due.at_once);
        self.memory.balancer.want(&given);
        join_all(given.into_iter().map(|given| self.give(given))).await;
    }

    async fn give(&self, HandOver { shard, from, to, heir }: HandOver) {
        // Who leads then is seen when nodes report.
        let _ = self.steps.ask(from, hand_over(shard, heir)).await;
        tracing::info!(%shard, %from, %to, "leadership goes where there is less to do");
    }

    fn led(
        &self,
        round: &Round<'_>,
        leaders: &BTreeMap<ShardId, LeaderReport<'_>>,
        stay: &BTreeSet<ShardId>,
    ) -> Vec<Led> {
        let led = |traffic: &Traffic, shard: ShardId, seen: &LeaderReport<'_>| Led {
            shard,
            leader: seen.leader,
            per_s: traffic.per_s(seen.leader, shard, ReplicaId(seen.status.replica)),
            // A job may want its leader elsewhere; the leader of the meta shard would forget all it has seen.
            stays: shard == ShardId::META || stay.contains(&shard) || round.cluster.map.job(shard).is_some(),
        };
        self.reports.traffic(round.term, |traffic| {
            leaders.iter().map(|(shard, seen)| led(traffic, *shard, seen)).collect()
        })
    }
}

/// Which shards were handed over lately, and when it is time for more hand-overs that nobody has asked for,
/// and for how many.
#[derive(Default)]
pub struct Balancer(Mutex<Lately>);

#[derive(Default)]
struct Lately {
    /// The term of the meta shard in which was looked last.
    term: u64,
    /// The last look.
    last: Option<Instant>,
    /// Who led then.
    leaders: BTreeMap<ShardId, NodeId>,
    given: BTreeMap<ShardId, Instant>,
    /// Who was to lead what, by the last look.
    wanted: BTreeMap<ShardId, NodeId>,
    /// Something has not come about that was wanted last.
    hesitates: bool,
}

/// It is time for hand-overs.
pub struct Due {
    /// Shards that stay where they are: those that were handed over lately, and those led by whom nobody
    /// knows yet how much is asked of it.
    pub stay: BTreeSet<ShardId>,
    /// The most that may be handed over now. One, if anything has not come about that was wanted last: each
    /// that fails has its shard wait for an election.
    pub at_once: usize,
}

impl Balancer {
    /// A shard has just been handed over, and stays for a while.
    pub fn note(&self, shard: ShardId) {
        self.0.lock().given.insert(shard, Instant::now());
    }

    /// This is about to be done by itself.
    pub fn want(&self, given: &[HandOver]) {
        let mut lately = self.0.lock();
        lately.given.extend(given.iter().map(|given| (given.shard, Instant::now())));
        lately.wanted = given.iter().map(|given| (given.shard, given.to)).collect();
    }

    /// What may be handed over, if it is time for that.
    pub fn due(&self, term: u64, leaders: BTreeMap<ShardId, NodeId>) -> Option<Due> {
        let mut lately = self.0.lock();
        let is_new = lately.term != term;
        if !is_new && lately.last.is_some_and(|last| last.elapsed() < BALANCE_EVERY) {
            return None;
        }
        lately.term = term;
        lately.last = Some(Instant::now());
        let before = std::mem::replace(&mut lately.leaders, leaders);
        lately.given.retain(|_, at| at.elapsed() < Duration::from_millis(STAYS_MS));
        let changed = lately.leaders.iter().filter(|(shard, leader)| before.get(shard) != Some(leader));
        let stay = changed.map(|(shard, _)| *shard).chain(lately.given.keys().copied()).collect();
        let wanted = std::mem::take(&mut lately.wanted);
        if !wanted.is_empty() {
            lately.hesitates = wanted.iter().any(|(shard, node)| lately.leaders.get(shard) != Some(node));
        }
        let at_once = if lately.hesitates { 1 } else { EVENED_AT_ONCE };
        (!is_new).then_some(Due { stay, at_once })
    }
}

impl From<LeadershipRefusal> for AdminError {
    fn from(refusal: LeadershipRefusal) -> AdminError {
        let text = refusal.to_string();
        match refusal {
            LeadershipRefusal::NoShard(_) | LeadershipRefusal::NoNode(_) => AdminError::NotFound(text),
            LeadershipRefusal::NotThere { .. } | LeadershipRefusal::Learner { .. } => {
                AdminError::Invalid(text)
            }
            LeadershipRefusal::Silent { .. } | LeadershipRefusal::Damaged { .. } => {
                AdminError::Forbidden(text)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_does_not_come_about_is_tried_one_at_a_time() {
        let (balancer, shards) = (Balancer::default(), [1, 2, 3].map(ShardId));
        let led_by = |node| shards.map(|shard| (shard, NodeId(node))).into();
        let request = |shard| HandOver { shard, from: NodeId(1), to: NodeId(2), heir: ReplicaId(9) };
        let look = async |node| {
            tokio::time::advance(BALANCE_EVERY).await;
            balancer.due(1, led_by(node)).map(|due| (due.stay.len(), due.at_once))
        };
        assert_eq!(look(1).await, None, "nobody knows yet what is asked of whom");
        assert_eq!(look(1).await, Some((0, EVENED_AT_ONCE)));
        balancer.want(&shards.map(request));
        assert_eq!(look(1).await, Some((3, 1)), "none of them");
        assert_eq!(look(1).await, Some((3, 1)), "nothing was wanted since");
        balancer.want(&shards.map(request));
        assert_eq!(look(2).await, Some((3, EVENED_AT_ONCE)));
    }
}
