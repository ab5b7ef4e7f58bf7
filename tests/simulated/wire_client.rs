//! A transaction client that sends protocol messages directly to the nodes. Tests see the raw responses,
//! without interpretation by the client library.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::evaluate::committed_at;
use nodenomad_model::shard::txn::span_of;
use nodenomad_model::wire::{
    Condition, Decide, Identity, Operation, Outcome, Prepare, Put, ReadSetEntry, Step, Transaction,
    condition, operation, outcome, read_set_entry, step,
};
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::sim::SimTransport;
use nodenomad_net::transport::{Address, Class, Peer, Transport};
use nodenomad_net::wire::{
    CommitRequest, FailureCode, Get, ReadOptions, ReadTimestampRequest, Reply, Request, reply, request,
};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::World;
use super::machine::EXEC;

/// Timeout for one request.
const LIMIT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

pub struct WireClient {
    pub world: Rc<World>,
    transport: SimTransport,
    client: u64,
    sequence: Cell<u64>,
}

impl WireClient {
    pub fn new(world: &Rc<World>, name: &str) -> WireClient {
        let transport = world.net.transport(name, Peer::Client(name.to_owned()));
        WireClient { world: world.clone(), transport, client: world.rng.number(), sequence: Cell::new(0) }
    }

    /// Sends a request to machine `n`. Returns `None` if there is no response.
    pub async fn send(&self, n: usize, body: request::Body) -> Option<reply::Body> {
        let to = Address(self.world.machine(n).address.clone());
        let exchange = async {
            let connection = self.transport.connect(&to, Class::Client, None).await.ok()?;
            let caller = Caller::open(connection, EXEC).await.ok()?;
            let timeout_ms = LIMIT.as_millis() as u32;
            let request = Request { id: 1, timeout_ms, map_version: 0, body: Some(body), extension: None };
            let response = caller.call(kind::CLIENT_REQUEST, request.encode_to_vec().into()).await.ok()?;
            Reply::decode(response).ok()?.body
        };
        timeout(LIMIT + Duration::from_secs(2), exchange).await.ok().flatten()
    }

    pub fn random_machine(&self) -> usize {
        self.world.rng.between(0, self.world.count() as u64) as usize
    }

    /// Returns a fresh snapshot timestamp.
    pub async fn snapshot(&self) -> u64 {
        loop {
            let response =
                self.send(self.random_machine(), request::Body::Fresh(ReadTimestampRequest::default())).await;
            if let Some(reply::Body::Fresh(snapshot)) = response {
                return snapshot.at;
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads a key at timestamp `at`, or its current value if `at` is 0. Returns `None` if that timestamp has
    /// expired, or is far in the future.
    pub async fn get(&self, name: &str, at: u64) -> Option<Option<Bytes>> {
        let key = key(name);
        loop {
            let running = (0..self.world.count()).find(|n| self.world.machine(*n).is_running());
            let map = running.map(|n| self.world.machine(n).node().view.current());
            let shard = map.and_then(|cluster| cluster.map.shard_of(&key).map(|shard| shard.id));
            if let Some(shard) = shard
                && let Some(leader) = self.world.leader_of(shard)
            {
                let options = Some(ReadOptions { at, ..ReadOptions::default() });
                let get = Get { shard: shard.0, key: key.to_bytes(), options, ..Get::default() };
                match self.send(leader, request::Body::Get(get)).await {
                    Some(reply::Body::Get(found)) => return Some(found.row.map(|row| row.value)),
                    Some(reply::Body::Failure(failure)) if failure.code() == FailureCode::FailureTooOld => {
                        return None;
                    }
                    // If most clocks leap ahead and return, the cluster's time follows them both ways.
                    Some(reply::Body::Failure(failure))
                        if failure.code() == FailureCode::FailureInvalid
                            && Timestamp(at).ms() > self.world.now_ms() =>
                    {
                        return None;
                    }
                    _ => {}
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the next transaction identity. `begin` must be a timestamp from the last few minutes.
    pub fn identity(&self, begin: u64) -> Identity {
        let sequence = self.sequence.get() + 1;
        self.sequence.set(sequence);
        Identity { client: self.client, sequence, first_seen: begin, lowest_awaited: sequence }
    }

    /// Retries the commit until a node reports its outcome.
    pub async fn commit(&self, begin: u64, transaction: Transaction) -> Outcome {
        let (mut identity, mut again) = (self.identity(begin), false);
        loop {
            let transaction = Some(transaction.clone());
            let request = CommitRequest { identity: Some(identity), transaction, again };
            match self.send(self.random_machine(), request::Body::Commit(request)).await {
                Some(reply::Body::Commit(outcome)) => return outcome,
                Some(reply::Body::Failure(failure)) if failure.code() == FailureCode::FailureTooLarge => {
                    panic!("no retry can succeed: {}", failure.message);
                }
                // This attempt had no effect and never will.
                Some(reply::Body::Failure(failure))
                    if !again && failure.code() != FailureCode::FailureUnknown =>
                {
                    identity = self.identity(begin);
                }
                _ => again = true,
            }
            sleep(PAUSE).await;
        }
    }
}

pub fn put(name: &str, value: &str) -> Operation {
    let put = Put { value: Bytes::copy_from_slice(value.as_bytes()), ttl_ms: 0, ..Default::default() };
    let key = key(name).to_bytes();
    Operation { key, condition: None, change: Some(operation::Change::Put(put)) }
}

pub fn unchanged(name: &str) -> ReadSetEntry {
    let key = key(name).to_bytes();
    ReadSetEntry { what: Some(read_set_entry::What::Key(key)), ..ReadSetEntry::default() }
}

pub fn check(name: &str, kind: condition::Kind) -> Operation {
    let condition = Some(Condition { kind: Some(kind) });
    Operation { condition, change: Some(operation::Change::Check(Default::default())), ..put(name, "") }
}

pub fn is_applied(outcome: &Outcome) -> bool {
    let is_applied = matches!(outcome.kind, Some(outcome::Kind::Applied(_)));
    assert_eq!(is_applied, committed_at(outcome).is_some(), "{outcome:?}");
    is_applied
}

/// Executes a two-phase commit step on the leader of the key's shard.
pub async fn execute_step(world: &World, name: &str, identity: Identity, kind: step::Kind) -> Outcome {
    let key = key(name);
    let shard = world.machine(0).node().view.current().map.shard_of(&key).unwrap().id;
    let leader = world.wait_for_leader(shard).await;
    let step = Step { identity: Some(identity), kind: Some(kind) };
    let result = world
        .machine(leader)
        .spawn(move |node| async move { node.shards.get(shard).unwrap().step(step).await });
    result.await.unwrap().unwrap()
}

/// Acts as the coordinator of a transaction that puts "new" into each of its keys, and locks one key. Returns
/// the timestamp of the lock.
pub async fn prepare(world: &World, identity: Identity, name: &str, primary: &str) -> u64 {
    let prepare = Prepare { part: part(name), home: key(primary).to_bytes() };
    let outcome = execute_step(world, name, identity, step::Kind::Prepare(prepare)).await;
    assert!(matches!(outcome.kind, Some(outcome::Kind::Prepared(_))), "{outcome:?}");
    outcome.stamp
}

/// Commits the transaction on its primary shard without notifying the shards that hold locks. Returns the
/// commit timestamp.
pub async fn decide(world: &World, identity: Identity, primary: &str, locked: &[&str], above: u64) -> u64 {
    let others = locked.iter().map(|name| span_of(&KeyRange::of(&key(name)))).collect();
    let decide =
        Decide { part: part(primary), home: key(primary).to_bytes(), above, others, ..Decide::default() };
    let outcome = execute_step(world, primary, identity, step::Kind::Decide(decide)).await;
    assert!(is_applied(&outcome), "{outcome:?}");
    outcome.stamp
}

fn part(name: &str) -> Option<Transaction> {
    Some(Transaction { then: vec![put(name, "new")], ..Transaction::default() })
}

pub fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}
