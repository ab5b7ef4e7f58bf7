//! Timestamps for linearizable snapshots: at or above every write that was acknowledged before the request.
//!
//! A slow clock must not hide a write, so no single clock is trusted. There are two methods.
//!
//! **Any keys (quorum of clocks).** A node advances its clock past an entry before it appends the entry to
//! its log. In any majority of a shard's voters, at least one clock is therefore past every write that the
//! shard has acknowledged. So the highest clock among members that form a majority of *every* shard is a safe
//! timestamp. Requests that arrive while a round is in progress are batched into the next round. A round does
//! not wait for dead members if enough others respond. It also ignores a member whose timestamps are far
//! ahead: any majority is sufficient, and that member's time would delay every reader.
//!
//! **Known keys** in a few shards: only the leaders of those shards are asked for a read timestamp. A shard
//! without a quorum therefore blocks only the transactions that read it.
//!
//! With either method, the timestamp is no older than the cluster time, even if nothing was written for
//! hours: the first method includes the coordinator's clock, and the second includes each leader's clock.
//! Reading at that timestamp commits a new ceiling only if the shard's ceiling is older, which happens at
//! most ten times a second and never on an unused shard.
//!
//! ## Membership changes
//!
//! The first method must know the voters of each shard, but the requester's shard map may be stale. Even the
//! newest map briefly lags behind a shard's own log. Each member therefore reports, with its clock, the
//! version of its map and the voter sets in its replicas' logs that are ahead of that map
//! ([`voters_ahead_of_map`]). If any responder has a newer map, the requester waits for that map and starts a
//! new round. Where a log is ahead of the map, the round also needs a majority of the voters in that log.
//!
//! This is sufficient even if all maps are stale. Suppose that a shard has voters A according to the
//! requester's map, that they changed to B, and that a majority of B acknowledged a write before the request.
//!
//! - By then, the change from A to B was in the logs of a majority of A (joint consensus). So at least one
//!   responding member of A has the change in its log. Either that member reports the change, or its map
//!   contains the change and is newer than the requester's.
//! - The round therefore also needs a majority of B. One of those members has appended the write or, if the
//!   voters changed again, knows of that change. The argument repeats until no member knows of a further
//!   change.
//! - A write that was acknowledged before a change precedes the change in the log. A member that reports the
//!   change therefore has a clock past that write, even if the current voters are lagging.
//! - If keys move in a split or a merge, the map already shows that operation as in progress. Each such
//!   operation begins with a record in the map, every node that gains a replica from it has seen that record,
//!   and a shard has only one change at a time.
//!
//! The requester reads its map before it sends any request, because an earlier response would say nothing
//! about the voters in a later map. A member that has lost its replica does not count for that shard, because
//! the entries of that replica may not have advanced the clock of the current process. The simulation's
//! planted bug [`Bug::OldVoters`] shows what happens without these rules.
//!
//! ## Invariants and what guards each
//!
//! - Members that no longer hold a shard do not count toward its majority: guarded by
//!   `tests::quorum_needs_a_majority_of_every_voter_set`.
//! - Snapshot timestamps advance on an idle cluster: guarded by
//!   `cluster::idle::transactions_read_at_the_present_after_an_idle_period`,
//!   `cluster::idle::redis_collections_expire_during_an_idle_period`.
//! - One member whose timestamps are ahead cannot push a snapshot into the future: guarded by
//!   `cluster::transactions::node_with_timestamps_ahead_blocks_no_transaction`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, Timestamp};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::map::{Shard, ShardMap};
use nodenomad_model::shard::txn::span_of;
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::{
    MembershipView, ShardVoters, StepReply, StepRequest, Voters, step_reply, step_request,
};
use nodenomad_replication::replica::Replica;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::TxnCoordinator;

/// Timeout for the members' responses.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// A member whose clock is further ahead than this is treated as not responding. This is twice the offset
/// that leaders accept, so no leader would serve a read at that time.
const CLOCK_AHEAD_MAX_MS: u64 = 2 * CLOCK_BOUND_MS;
/// Maximum number of requests that wait for a timestamp.
const WAITING_MAX: usize = 16_384;
/// Maximum number of leaders asked for one snapshot. A snapshot over more shards asks all members instead.
const LEADERS_MAX: usize = 16;

/// Batches one node's timestamp requests into rounds.
#[derive(Clone, Default)]
pub(super) struct TimestampBatcher(Arc<Mutex<BatchState>>);

#[derive(Default)]
struct BatchState {
    is_running: bool,
    waiting: Vec<oneshot::Sender<Option<Timestamp>>>,
}

/// The result of one round of requests to all members.
enum RoundResult {
    Time(Timestamp),
    TooFew,
    /// A member has a newer map with this version, which may list different voters.
    NewerMap(Timestamp),
}

/// The responses received in one round.
#[derive(Debug, Default)]
struct RoundResponses {
    nodes: BTreeSet<NodeId>,
    /// The voter sets from logs that are ahead of a map.
    voters: Vec<(ShardId, BTreeSet<NodeId>)>,
    /// Replicas that their nodes no longer have.
    missing: BTreeSet<(ShardId, NodeId)>,
}

impl TxnCoordinator {
    /// Returns a timestamp at or above every write to the ranges in `over` that was acknowledged before this
    /// call. If `over` is empty, the timestamp covers all keys. Returns `None` if too few members respond.
    pub async fn fresh_timestamp(&self, over: &[KeyRange]) -> Option<Timestamp> {
        let cluster = self.deps.view.current();
        let parts = merge_by_shard(&cluster.map, over);
        let shards = parts.iter().flat_map(|part| cluster.map.shards_in(part));
        if parts.is_empty() || shards.take(LEADERS_MAX + 1).count() > knob(Knob::SnapshotLeaders, LEADERS_MAX)
        {
            return self.timestamp_from_quorum().await;
        }
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let times = join_all(parts.into_iter().map(|part| self.timestamp_from_leaders(part, deadline))).await;
        times.into_iter().try_fold(Timestamp::ZERO, |highest, time| Some(highest.max(time?)))
    }

    /// Returns a timestamp that is at or above every write to `ranges` that was acknowledged before this call, and below
    /// every write that starts after it. Advances this node's clock to that timestamp.
    pub async fn seal_timestamp(&self, ranges: &[KeyRange], deadline: Instant) -> Result<Timestamp, String> {
        let fresh =
            self.fresh_timestamp(ranges).await.ok_or("too few nodes responded to obtain a timestamp")?;
        self.deps.clock.merge(fresh).map_err(|ahead| ahead.to_string())?;
        let at = self.deps.clock.now();
        let cluster = self.deps.view.current();
        // A shard that has served a read at a timestamp commits nothing below it afterwards.
        let firsts = ranges.iter().flat_map(|range| {
            cluster.map.shards_in(range).map(|shard| shard.range.intersection(range).start)
        });
        let firsts: Vec<Key> = firsts.collect();
        let reads = join_all(firsts.iter().map(|key| self.read(key, at, deadline))).await;
        reads.into_iter().try_fold(at, |at, read| read.map(|_| at).map_err(|error| error.to_string()))
    }

    /// Makes this node's replies carry a current timestamp, after the shard that holds `key` refused a write as too
    /// old. A client dates its writes with the newest timestamp that it was sent. Only applied writes advance that
    /// timestamp, so without this step the next attempt would be refused too.
    pub async fn refresh_reply_timestamp(&self, key: &Key) {
        if let Some(now) = self.fresh_timestamp(&[KeyRange::of(key)]).await
            && self.deps.clock.merge(now).is_ok()
        {
            self.deps.clock.applied(now);
        }
    }

    /// Asks the leaders of a range for read timestamps, one after another, following the current shard
    /// boundaries. Returns the highest.
    async fn timestamp_from_leaders(&self, range: KeyRange, deadline: Instant) -> Option<Timestamp> {
        let (mut remaining, mut highest) = (range, Timestamp::ZERO);
        while !remaining.is_empty() {
            let body = step_request::Body::LeaderTime(span_of(&remaining));
            let step_reply::Body::LeaderTime(response) =
                self.send_to_leader(&remaining.start, body, deadline).await.ok()?
            else {
                return None;
            };
            highest = highest.max(Timestamp(response.time));
            match Key::from_internal(response.end) {
                Ok(end) if end > remaining.start => remaining.start = end,
                _ => break,
            }
        }
        Some(highest)
    }

    async fn timestamp_from_quorum(&self) -> Option<Timestamp> {
        let (sender, receiver) = oneshot::channel();
        let is_first = {
            let mut batch = self.timestamps.0.lock();
            if batch.waiting.len() >= WAITING_MAX {
                return None;
            }
            batch.waiting.push(sender);
            !std::mem::replace(&mut batch.is_running, true)
        };
        if is_first {
            self.deps.exec.spawn(self.clone().run_rounds());
        }
        receiver.await.ok().flatten()
    }

    async fn run_rounds(self) {
        loop {
            let waiting = {
                let mut batch = self.timestamps.0.lock();
                if batch.waiting.is_empty() {
                    batch.is_running = false;
                    return;
                }
                std::mem::take(&mut batch.waiting)
            };
            let time = tokio::time::timeout(ROUND_TIMEOUT, self.highest_clock()).await.ok().flatten();
            for waiter in waiting {
                let _ = waiter.send(time); // the requester may have stopped waiting
            }
        }
    }

    async fn highest_clock(&self) -> Option<Timestamp> {
        // Wait for the cluster time. The wall clock may be far ahead and timestamps never decrease, so every
        // later snapshot would be equally far ahead.
        self.deps.clock.wait_until_known().await;
        let mut views = self.deps.view.watch();
        loop {
            let cluster = views.borrow_and_update().clone();
            match self.poll_members(&cluster.map).await {
                RoundResult::Time(time) => return Some(time),
                RoundResult::TooFew => return None,
                RoundResult::NewerMap(version) => {
                    views.wait_for(|cluster| cluster.map.version() >= version).await.ok()?;
                }
            }
        }
    }

    async fn poll_members(&self, map: &ShardMap) -> RoundResult {
        let members = map.members().map(|node| node.id);
        let mut pending: FuturesUnordered<_> = members
            .map(|node| async move {
                let body = Some(step_request::Body::Time(true));
                let request = StepRequest { shard: 0, timeout_ms: ROUND_TIMEOUT.as_millis() as u32, body };
                (node, self.send_to_node(node, request, ROUND_TIMEOUT).await)
            })
            .collect();
        let clock = &self.deps.clock;
        let is_plausible = |stamp: &Timestamp| stamp.ms() <= clock.agreed().ms() + CLOCK_AHEAD_MAX_MS;
        let mut highest = Some(clock.now()).filter(is_plausible).unwrap_or_else(|| clock.agreed());
        let mut responses = RoundResponses::default();
        while let Some((node, response)) = pending.next().await {
            // Every version that supports transactions includes `known` in its response. A response from an
            // earlier build without that field does not count.
            if let Ok(StepReply { body: Some(step_reply::Body::Time(time)), known: Some(known), .. }) =
                response
                && is_plausible(&Timestamp(time))
            {
                if Timestamp(known.map_version) > map.version() && !planted(Bug::OldVoters) {
                    return RoundResult::NewerMap(Timestamp(known.map_version));
                }
                highest = highest.max(Timestamp(time));
                responses.add(node, known);
            }
            if responses.nodes.len() > pending.len() && responses.has_quorum(map) {
                return RoundResult::Time(highest);
            }
        }
        RoundResult::TooFew
    }

    /// Returns this member's response to a timestamp request.
    pub(super) fn report_clock(&self) -> (Timestamp, MembershipView) {
        let cluster = self.deps.view.current();
        let map = &cluster.map;
        let ahead = self.deps.shards.all();
        let ahead = ahead.iter().filter_map(|replica| voters_ahead_of_map(replica, map));
        let own = |shard: &Shard| {
            shard.voters().find(|replica| replica.node == self.deps.node).map(|replica| replica.id)
        };
        let is_missing = |shard: &Shard, id| self.deps.shards.get_exact(shard.id, id).is_none();
        let missing = map.shards().filter(|shard| own(shard).is_some_and(|id| is_missing(shard, id)));
        let missing = missing.map(|shard| ShardVoters { shard: shard.id.0, voters: Vec::new() });
        let known = MembershipView { map_version: map.version().0, beyond: ahead.chain(missing).collect() };
        // Read the clock last, so that it is past every log entry examined above.
        (self.deps.clock.latest(), known)
    }
}

/// Returns the voters according to a replica's log, unless the map has the same or a newer configuration.
fn voters_ahead_of_map(replica: &Replica, map: &ShardMap) -> Option<ShardVoters> {
    // The order of these reads matters: every entry up to `applied` has already raised the epoch.
    let members = replica.group.members();
    let applied = replica.group.applied().borrow().index;
    let epoch = replica.store.state(|state| state.epoch);
    let sets = members.membership().get_joint_config();
    if sets.is_empty() || map.is_retired(replica.id) {
        return None;
    }
    let is_applied = members.log_id().as_ref().is_none_or(|id| id.index <= applied);
    if let Some(shard) = map.shard(replica.shard).filter(|_| is_applied) {
        let is_same = || match &sets[..] {
            [voters] => voters.iter().copied().eq(voters_of(shard)),
            _ => false,
        };
        if epoch < shard.epoch || epoch == shard.epoch && is_same() {
            return None;
        }
    }
    let node = |id: &u64| members.membership().get_node(id).map(|seat| seat.node);
    let voters = sets.iter().map(|set| Voters { nodes: set.iter().filter_map(node).collect() });
    Some(ShardVoters { shard: replica.shard.0, voters: voters.collect() })
}

/// The sorted IDs of the shard's voting replicas, according to the map.
fn voters_of(shard: &Shard) -> BTreeSet<u64> {
    shard.voters().map(|replica| replica.id.0).collect()
}

/// Merges the ranges that start in the same shard into one range, which may also cover the keys between them.
fn merge_by_shard(map: &ShardMap, over: &[KeyRange]) -> Vec<KeyRange> {
    let mut over: Vec<&KeyRange> = over.iter().filter(|range| !range.is_empty()).collect();
    over.sort_by(|one, other| one.start.cmp(&other.start));
    let shard = |key: &Key| map.shard_of(key).map(|shard| shard.id);
    let mut joined: Vec<KeyRange> = Vec::new();
    for range in over {
        match joined.last_mut().filter(|last| shard(&last.start) == shard(&range.start)) {
            Some(last) => {
                last.end = last.end.take().zip(range.end.clone()).map(|(one, other)| one.max(other));
            }
            None => joined.push(range.clone()),
        }
    }
    joined
}

impl RoundResponses {
    fn add(&mut self, node: NodeId, known: MembershipView) {
        self.nodes.insert(node);
        for ShardVoters { shard, voters } in known.beyond {
            let shard = ShardId(shard);
            if voters.is_empty() {
                self.missing.insert((shard, node));
            }
            let sets = voters.into_iter().map(|set| (shard, set.nodes.into_iter().map(NodeId).collect()));
            self.voters.extend(sets);
        }
    }

    /// Whether the responders form a majority of every possible voter set of every shard.
    fn has_quorum(&self, map: &ShardMap) -> bool {
        let is_majority = |shard: ShardId, voters: &mut dyn Iterator<Item = NodeId>| {
            let counts = |node| self.nodes.contains(&node) && !self.missing.contains(&(shard, node));
            let (all, responded) = voters
                .fold((0, 0), |(all, responded), node| (all + 1, responded + usize::from(counts(node))));
            responded * 2 > all
        };
        let by_map = |shard: &Shard| is_majority(shard.id, &mut shard.voters().map(|replica| replica.node));
        let mut by_logs = self.voters.iter();
        map.shards().all(by_map)
            && (planted(Bug::OldVoters)
                || by_logs.all(|(shard, voters)| is_majority(*shard, &mut voters.iter().copied())))
    }
}

#[cfg(test)]
mod tests {
    use ShardMap;
    use nodenomad_model::metadata::system::SystemKey;
    use nodenomad_model::wire::{ReplicaRecord, ReplicaRole, ShardRecord};
    use prost::Message;

    use super::*;

    /// Returns a map of two shards: from the first user key to `m` on nodes 1 to 3, and from `m` onward on
    /// nodes 3 to 5.
    fn map() -> ShardMap {
        let mut map = ShardMap::default();
        let middle = Key::from_name(b"m").unwrap().to_bytes();
        let ranges = [(Key::FIRST_USER.to_bytes(), middle.clone()), (middle, Default::default())];
        for (n, (start, end)) in (1..).zip(ranges) {
            let replica =
                |node| ReplicaRecord { replica: 10 * n + node, node, role: ReplicaRole::RoleVoter.into() };
            let replicas = (2 * n - 1..2 * n + 2).map(replica).collect();
            let record = ShardRecord { shard: n, start, end, epoch: 1, replicas, ..Default::default() };
            let key = SystemKey::Shard(ShardId(n)).key();
            map.set(&key, Some(&record.encode_to_vec()), Timestamp(n)).unwrap();
        }
        map
    }

    fn report(shard: u64, sets: &[&[u64]]) -> MembershipView {
        let voters = sets.iter().map(|set| Voters { nodes: set.to_vec() }).collect();
        MembershipView { map_version: 2, beyond: vec![ShardVoters { shard, voters }] }
    }

    #[test]
    fn quorum_needs_a_majority_of_every_voter_set() {
        let map = map();
        let has_quorum = |answers: &[(u64, MembershipView)]| {
            let mut responses = RoundResponses::default();
            answers.iter().for_each(|(node, known)| responses.add(NodeId(*node), known.clone()));
            responses.has_quorum(&map)
        };
        let plain = |node| (node, MembershipView::default());
        assert!(has_quorum(&[plain(1), plain(3), plain(4)]));
        assert!(!has_quorum(&[plain(1), plain(2), plain(4)]), "only one voter of the second shard responded");
        // The first shard has migrated, or is migrating.
        let moved = (3, report(1, &[&[3, 4, 5]]));
        assert!(has_quorum(&[plain(1), moved.clone(), plain(4)]));
        let moving = (3, report(1, &[&[1, 2, 3], &[6, 7, 3]]));
        assert!(!has_quorum(&[plain(1), plain(2), moving.clone(), plain(4), plain(5)]));
        assert!(has_quorum(&[plain(1), moving, plain(4), plain(6)]));
        // A shard that is not in any map.
        assert!(!has_quorum(&[plain(1), (3, report(9, &[&[2, 3, 5]])), plain(4)]));
        // A node that has lost its replica does not count for that shard.
        assert!(!has_quorum(&[plain(1), (3, report(1, &[])), plain(4)]));
        assert!(has_quorum(&[plain(1), (3, report(1, &[])), plain(4), plain(2)]));
    }

    #[test]
    fn ranges_are_merged_into_one_request_per_shard() {
        let range = |start: &str, end: &str| {
            let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
            KeyRange::new(key(start), Some(key(end)))
        };
        let over = [range("x", "y"), range("c", "d"), range("a", "b"), range("k", "z"), range("n", "n")];
        assert_eq!(merge_by_shard(&map(), &over), [range("a", "z"), range("x", "y")]);
        assert!(merge_by_shard(&map(), &[]).is_empty());
    }
}
