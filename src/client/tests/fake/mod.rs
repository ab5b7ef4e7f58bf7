//! An in-memory cluster for the client's tests. It has members 1 to 3, shards that apply writes with the real
//! state machine, and fault injection.
//!
//! All members share one state. The only failures are those that a test injects.

mod commits;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::shard::evaluate::{RULES, Rows, ShardState};
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::{self, Outcome, outcome};
use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::rng::Rng;
use nodenomad_net::rpc::{FrameStream, Service};
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{self as net, FailureCode, Reply, Request, reply, request};
use parking_lot::Mutex;
use prost::Message;

use super::network::{FakeNetwork, address};
use crate::{Client, Options};

pub const NODES: u64 = 3;

/// A fault to inject into one request.
pub enum Fault {
    /// The connection breaks before the request is executed.
    LoseRequest,
    /// The request is executed, and then the connection breaks.
    LoseResponse,
    /// The request is never executed and gets no response.
    Hang,
    /// The request is not executed, and gets this failure.
    Fail(net::Failure),
    /// The request is executed, but still gets this failure.
    ExecuteAndFail(net::Failure),
    /// The request gets this response.
    Respond(Box<reply::Body>),
    /// A request with this many shared writes is refused as a whole.
    RefuseShared(usize, wire::Refused),
    /// The connection breaks, and the request is held until [`FakeCluster::execute_delayed`] is called.
    Late,
    /// The response is delayed by this many milliseconds.
    Slow(u64),
}

type Rule = Box<dyn FnMut(u64, &request::Body) -> Option<Fault> + Send>;

#[derive(Default)]
struct Table(BTreeMap<Key, Version>);

struct Shard {
    state: ShardState,
    table: Table,
    leader: u64,
    replicas: Vec<u64>,
}

/// The cluster.
pub struct FakeCluster {
    pub network: FakeNetwork,
    state: Mutex<ClusterState>,
}

struct ClusterState {
    rng: Rng,
    stamp: u64,
    version: u64,
    shards: BTreeMap<ShardId, Shard>,
    rule: Rule,
    requests: Vec<(u64, Request)>,
    late: Vec<Request>,
    /// The outcomes of transactions, by client number and sequence number.
    commits: BTreeMap<(u64, u64), Outcome>,
    /// Whether NOT_LEADER responses name the leader.
    hints: bool,
    page_rows: usize,
    /// A stale map to return instead of the current map, and how many more times to return it.
    old_map: Option<(net::MapReply, u32)>,
}

struct Member {
    node: u64,
    fake: Arc<FakeCluster>,
}

impl Rows for Table {
    type Error = Infallible;

    fn newest(&self, key: &Key) -> Result<Option<Version>, Infallible> {
        Ok(self.0.get(key).cloned())
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, Infallible> {
        let mut inside = self.0.iter().filter(|(key, _)| range.contains(key));
        Ok(inside.find(|(_, newest)| newest.stamp > since).map(|(key, _)| key.clone()))
    }

    fn write(&mut self, key: Key, version: Version) {
        self.0.insert(key, version);
    }
}

pub fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

pub fn failure(code: FailureCode) -> net::Failure {
    net::Failure { code: code.into(), message: "as the test says".to_owned(), leader_node: 0, map_version: 0 }
}

impl FakeCluster {
    /// Creates three members, the meta shard, and user shards that start at the first user key and at each of
    /// `splits`. Member `1 + n % 3` leads shard `n`.
    pub fn new(splits: &[&str]) -> Arc<FakeCluster> {
        let state = ClusterState {
            rng: Rng::from_seed(1),
            stamp: 1_000,
            version: 1,
            shards: BTreeMap::new(),
            rule: Box::new(|_, _| None),
            requests: Vec::new(),
            late: Vec::new(),
            commits: BTreeMap::new(),
            hints: true,
            page_rows: 3,
            old_map: None,
        };
        let fake = Arc::new(FakeCluster { network: FakeNetwork::default(), state: Mutex::new(state) });
        for node in 1..=NODES {
            fake.network.add(node, Arc::new(Member { node, fake: Arc::clone(&fake) }));
        }
        let mut starts = vec![Key::FIRST, Key::FIRST_USER];
        starts.extend(splits.iter().map(|split| key(split)));
        for (n, start) in starts.iter().enumerate() {
            let range = KeyRange::new(start.clone(), starts.get(n + 1).cloned());
            fake.state.lock().add_shard(n as u64, range);
        }
        fake
    }

    pub async fn client(self: &Arc<FakeCluster>) -> Client {
        Client::connect(self.options(&[1])).await.unwrap()
    }

    pub fn options(&self, endpoints: &[u64]) -> Options {
        let endpoints = endpoints.iter().map(|node| address(*node)).collect();
        let rng = self.state.lock().rng.fork();
        Options::new(Arc::new(self.network.clone()), endpoints, Exec::Threads, rng)
    }

    /// Sets the function that chooses the fault for each subsequent request to a member.
    pub fn rule(&self, rule: impl FnMut(u64, &request::Body) -> Option<Fault> + Send + 'static) {
        self.state.lock().rule = Box::new(rule);
    }

    /// Injects these faults into the next requests, one each. Map requests are skipped.
    pub fn faults(&self, faults: Vec<Fault>) {
        let mut faults = faults.into_iter();
        self.rule(move |_, body| match body {
            request::Body::Map(_) => None,
            _ => faults.next(),
        });
    }

    pub fn no_hints(&self) {
        self.state.lock().hints = false;
    }

    /// Returns the requests received since the last call, except map requests.
    pub fn take_requests(&self) -> Vec<(u64, Request)> {
        let mut requests = std::mem::take(&mut self.state.lock().requests);
        requests.retain(|(_, request)| !matches!(request.body, Some(request::Body::Map(_))));
        requests
    }

    /// Returns the number of map requests since the last call of this function or `take_requests`.
    pub fn take_map_request_count(&self) -> usize {
        let requests = std::mem::take(&mut self.state.lock().requests);
        requests.iter().filter(|(_, request)| matches!(request.body, Some(request::Body::Map(_)))).count()
    }

    pub fn set_leader(&self, shard: u64, node: u64) {
        self.state.lock().shards.get_mut(&ShardId(shard)).unwrap().leader = node;
    }

    /// Sets the nodes that host a shard, and increments its epoch.
    pub fn set_replicas(&self, shard: u64, replicas: &[u64]) {
        let mut state = self.state.lock();
        state.version += 1;
        let shard = state.shards.get_mut(&ShardId(shard)).unwrap();
        shard.replicas = replicas.to_vec();
        shard.state.members_changed();
    }

    /// Splits a shard in two. As in a real split, both halves get the deduplication table.
    pub fn split(&self, shard: u64, at: &str) {
        let mut cluster = self.state.lock();
        cluster.version += 1;
        let child = cluster.shards.keys().next_back().unwrap().0 + 1;
        let parent = cluster.shards.get_mut(&ShardId(shard)).unwrap();
        parent.state.members_changed();
        let mut state = parent.state.clone();
        state.shard = ShardId(child);
        let range = parent.state.range.as_mut().unwrap();
        state.range = Some(KeyRange::new(key(at), range.end.replace(key(at))));
        let rows = parent.table.0.split_off(&key(at));
        let (leader, replicas) = (parent.leader, parent.replicas.clone());
        cluster.shards.insert(ShardId(child), Shard { state, table: Table(rows), leader, replicas });
    }

    /// Freezes the current map, and returns it instead of newer maps for the next `times` map requests.
    pub fn freeze_map(&self, times: u32) {
        let mut state = self.state.lock();
        state.old_map = Some((state.map(), times));
    }

    /// Returns the frozen map for the next `times` map requests.
    pub fn serve_frozen_map(&self, times: u32) {
        self.state.lock().old_map.as_mut().expect("a map was frozen").1 = times;
    }

    /// Executes the requests that [`Fault::Late`] delayed.
    pub fn execute_delayed(&self) {
        let mut state = self.state.lock();
        for request in std::mem::take(&mut state.late) {
            state.execute(0, request.body.unwrap());
        }
    }

    /// Reads a key directly, bypassing fault injection.
    pub fn value(&self, name: &str) -> Option<String> {
        let state = self.state.lock();
        let shard = state.shards.values().find(|shard| shard.holds(&key(name)))?;
        let value = shard.table.0.get(&key(name))?.value.clone()?;
        Some(String::from_utf8(value.to_vec()).unwrap())
    }

    /// Evicts all clients from every shard's deduplication table, as if many other clients had written.
    pub fn evict_clients(&self) {
        let mut state = self.state.lock();
        state.stamp += 1;
        let forgotten = Timestamp(state.stamp);
        for shard in state.shards.values_mut() {
            shard.state.repeats = nodenomad_model::shard::dedup::DedupTable::from_wire(Vec::new(), forgotten);
        }
    }
}

impl Shard {
    fn holds(&self, key: &Key) -> bool {
        self.state.range.as_ref().unwrap().contains(key)
    }
}

impl ClusterState {
    fn add_shard(&mut self, id: u64, range: KeyRange) {
        let mut state = ShardState::new(ShardId(id));
        state.range = Some(range);
        state.members_changed();
        let replicas = (1..=NODES).collect();
        let shard = Shard { state, table: Table::default(), leader: 1 + id % NODES, replicas };
        self.shards.insert(ShardId(id), shard);
    }

    fn map(&self) -> net::MapReply {
        let node = |node| wire::NodeRecord {
            node,
            quic: address(node).0,
            state: "member".to_owned(),
            ..Default::default()
        };
        let replica = |shard: u64, node: u64| wire::ReplicaRecord {
            replica: 100 * shard + node,
            node,
            role: wire::ReplicaRole::RoleVoter.into(),
        };
        let record = |(id, shard): (&ShardId, &Shard)| {
            let range = shard.state.range.as_ref().unwrap();
            wire::ShardRecord {
                shard: id.0,
                start: range.start.to_bytes(),
                end: range.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
                epoch: shard.state.epoch,
                replicas: shard.replicas.iter().map(|node| replica(id.0, *node)).collect(),
                ring_position: 0,
                by_itself: false,
            }
        };
        net::MapReply {
            version: self.version,
            cluster_id: "c".to_owned(),
            cluster_version: SUPPORTED.highest.0,
            nodes: (1..=NODES).map(node).collect(),
            shards: self.shards.iter().map(record).collect(),
            ..net::MapReply::default()
        }
    }

    /// Like [`ClusterState::execute`], but also for shared writes, whose results go to `outcomes`.
    fn serve(&mut self, node: u64, request: Request, outcomes: &mut Vec<Outcome>) -> reply::Body {
        let (shard, writes) = match (request.body.unwrap(), request.extension) {
            (request::Body::Write(own), Some(request::Extension::SharedWrites(shared))) => {
                (own.shard, shared.writes)
            }
            (body, _) => return self.execute(node, body),
        };
        for write in writes {
            match self.execute(node, request::Body::Write(net::WriteRequest { shard, write: Some(write) })) {
                reply::Body::Write(applied @ Outcome { kind: Some(outcome::Kind::Applied(_)), .. }) => {
                    outcomes.push(applied);
                }
                // The client sends this write again, alone.
                reply::Body::Write(_) => outcomes.push(Outcome::default()),
                failure => return failure,
            }
        }
        reply::Body::Write(Outcome::default())
    }

    /// Executes a request. Member 0 counts as the leader of every shard.
    fn execute(&mut self, node: u64, body: request::Body) -> reply::Body {
        let wrong_shard =
            net::Failure { map_version: self.version, ..failure(FailureCode::FailureWrongShard) };
        let (shard_id, leader_only) = match &body {
            request::Body::Map(_) => return reply::Body::Map(self.map_to_serve()),
            request::Body::Get(get) => (get.shard, get.options.unwrap_or_default().consistency == 0),
            request::Body::Range(range) => (range.shard, range.options.unwrap_or_default().consistency == 0),
            request::Body::Write(write) => (write.shard, true),
            request::Body::Status(status) => (0, status.cluster),
            request::Body::Admin(_) | request::Body::Monitor(_) => (0, true),
            request::Body::Digest(digest) => (digest.shard, false),
            request::Body::Fresh(_) => return reply::Body::Fresh(net::ReadTimestampReply { at: self.stamp }),
            request::Body::Turn(_) => return reply::Body::Turn(net::TurnReply::default()),
            request::Body::Commit(commit) => return reply::Body::Commit(self.commit(commit.clone())),
            request::Body::Outcome(asked) => {
                return reply::Body::Outcome(self.transaction_status(asked.clone()));
            }
            // This cluster keeps no old versions. Watches are tested in the simulated cluster.
            request::Body::Changes(_)
            | request::Body::Memory(_)
            | request::Body::Tier(_)
            | request::Body::Outbox(_)
            | request::Body::Versions(_)
            | request::Body::Scan(_)
            | request::Body::Checksum(_)
            | request::Body::History(_)
            | request::Body::Debug(_)
            | request::Body::Sizes(_)
            | request::Body::Audit(_) => {
                return reply::Body::Failure(failure(FailureCode::FailureNotYet));
            }
        };
        let (hints, page_rows) = (self.hints, self.page_rows);
        let Some(shard) = self.shards.get_mut(&ShardId(shard_id)) else {
            return reply::Body::Failure(wrong_shard);
        };
        if node != 0 && !shard.replicas.contains(&node) {
            return reply::Body::Failure(wrong_shard);
        }
        if node != 0 && leader_only && shard.leader != node {
            let leader_node = if hints { shard.leader } else { 0 };
            return reply::Body::Failure(net::Failure {
                leader_node,
                ..failure(FailureCode::FailureNotLeader)
            });
        }
        match body {
            request::Body::Get(get) => {
                let key = Key::from_internal(get.key).unwrap();
                let further = |key: &Bytes| {
                    let key = Key::from_internal(key.clone()).unwrap();
                    assert!(shard.holds(&key), "{key:?} belongs to another shard");
                    net::GetReply { row: shard.row(&key), more: Vec::new() }
                };
                match shard.holds(&key) {
                    true => reply::Body::Get(net::GetReply {
                        row: shard.row(&key),
                        more: get.more.iter().take(page_rows - 1).map(further).collect(),
                    }),
                    false => reply::Body::Failure(wrong_shard),
                }
            }
            request::Body::Range(range) => {
                shard.page(range, page_rows).unwrap_or(reply::Body::Failure(wrong_shard))
            }
            request::Body::Write(write) => {
                self.stamp += 1;
                reply::Body::Write(shard.apply(self.stamp, write.write.unwrap()))
            }
            request::Body::Status(_) => reply::Body::Status(net::StatusReply::default()),
            request::Body::Admin(_) => reply::Body::Admin(net::AdminReply::default()),
            request::Body::Monitor(_) => reply::Body::Monitor(net::MonitorReply::default()),
            request::Body::Digest(_) => reply::Body::Digest(net::DigestReply::default()),
            request::Body::Map(_)
            | request::Body::Fresh(_)
            | request::Body::Turn(_)
            | request::Body::Commit(_)
            | request::Body::Outcome(_)
            | request::Body::Changes(_)
            | request::Body::Memory(_)
            | request::Body::Tier(_)
            | request::Body::Outbox(_)
            | request::Body::Versions(_)
            | request::Body::Scan(_)
            | request::Body::Checksum(_)
            | request::Body::History(_)
            | request::Body::Debug(_)
            | request::Body::Sizes(_)
            | request::Body::Audit(_) => unreachable!("answered above"),
        }
    }

    fn map_to_serve(&mut self) -> net::MapReply {
        match &mut self.old_map {
            Some((map, times)) if *times > 0 => {
                *times -= 1;
                map.clone()
            }
            _ => self.map(),
        }
    }
}

impl Shard {
    fn row(&self, key: &Key) -> Option<net::Row> {
        let version = self.table.0.get(key)?;
        let value = version.value.clone()?;
        Some(net::Row { key: key.to_bytes(), value, stamp: version.stamp.0, ..Default::default() })
    }

    fn page(&self, range: net::Range, page_rows: usize) -> Option<reply::Body> {
        let end = Some(range.end).filter(|end| !end.is_empty()).map(|end| Key::from_internal(end).unwrap());
        let requested = KeyRange::new(Key::from_internal(range.start).unwrap(), end);
        if requested.intersection(self.state.range.as_ref().unwrap()) != requested {
            return None;
        }
        let mut keys: Vec<_> = self.table.0.keys().filter(|key| requested.contains(key)).collect();
        if range.reverse {
            keys.reverse();
        }
        let rows: Vec<_> = keys.iter().filter_map(|key| self.row(key)).collect();
        let limit = if range.limit == 0 { page_rows } else { page_rows.min(range.limit as usize) };
        let next = match (rows.get(limit), range.reverse) {
            (None, _) => Bytes::new(),
            (Some(row), false) => row.key.clone(),
            (Some(_), true) => rows[limit - 1].key.clone(),
        };
        let rows = rows.into_iter().take(limit).collect();
        Some(reply::Body::Range(net::RangeReply { rows, next, at: 0 }))
    }

    fn apply(&mut self, stamp: u64, write: wire::Write) -> Outcome {
        let batch =
            wire::Batch { stamp, ceiling: 0, watermark: 0, writes: vec![write], ..Default::default() };
        let entry = wire::Entry { rules: RULES, kind: Some(wire::entry::Kind::Batch(batch)) };
        self.state.apply(entry, &mut self.table).unwrap().remove(0)
    }
}

impl Service for Member {
    fn call(&self, from: &Arc<dyn Connection>, called: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        // This cluster holds no elections, so a client that waits for the successor of a leader times out.
        if called == kind::AWAIT_LEADER {
            return std::future::pending().boxed();
        }
        let request = Request::decode(body).unwrap();
        assert!(request.timeout_ms > 0, "every request has a timeout");
        let mut state = self.fake.state.lock();
        state.requests.push((self.node, request.clone()));
        let fault = (state.rule)(self.node, request.body.as_ref().unwrap());
        let mut never = false;
        let mut slow_ms = 0;
        let mut write_outcomes = Vec::new();
        let body = match fault {
            None => state.serve(self.node, request, &mut write_outcomes),
            Some(Fault::Fail(failure)) => reply::Body::Failure(failure),
            Some(Fault::Respond(body)) => *body,
            Some(Fault::RefuseShared(count, refusal)) => {
                write_outcomes = vec![Outcome::default(); count];
                reply::Body::Write(Outcome { stamp: 0, kind: Some(outcome::Kind::Refused(refusal)) })
            }
            Some(Fault::ExecuteAndFail(failure)) => {
                state.serve(self.node, request, &mut Vec::new());
                reply::Body::Failure(failure)
            }
            Some(Fault::Slow(ms)) => {
                slow_ms = ms;
                state.serve(self.node, request, &mut write_outcomes)
            }
            Some(fault) => {
                never = true;
                match fault {
                    Fault::LoseResponse => drop(state.serve(self.node, request, &mut Vec::new())),
                    Fault::Late => state.late.push(request),
                    _ => {}
                }
                if !matches!(fault, Fault::Hang) {
                    from.close("as the test says");
                }
                reply::Body::Failure(failure(FailureCode::FailureInternal))
            }
        };
        let reply = Reply { stamp: state.stamp, body: Some(body), write_outcomes, ..Reply::default() };
        async move {
            if never {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(std::time::Duration::from_millis(slow_ms)).await;
            reply.encode_to_vec().into()
        }
        .boxed()
    }

    fn stream(&self, _: &Arc<dyn Connection>, _: u16, _: Bytes, _: FrameStream) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }
}

/// The identities of the writes among these requests.
pub fn identities(requests: &[(u64, Request)]) -> Vec<wire::Identity> {
    let identity = |request: &Request| match &request.body {
        Some(request::Body::Write(write)) => write.write.as_ref()?.identity,
        _ => None,
    };
    requests.iter().filter_map(|(_, request)| identity(request)).collect()
}

/// The members that received these requests.
pub fn nodes(requests: &[(u64, Request)]) -> Vec<NodeId> {
    requests.iter().map(|(node, _)| NodeId(*node)).collect()
}

pub fn refused(reason: wire::Refusal) -> Fault {
    let refused = wire::Refused { reason: reason.into(), epoch: 0 };
    Fault::Respond(Box::new(reply::Body::Write(Outcome {
        stamp: 0,
        kind: Some(outcome::Kind::Refused(refused)),
    })))
}
