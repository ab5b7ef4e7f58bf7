//! A randomized simulation of two-phase commit across several shards. Messages are lost, delayed and
//! duplicated, coordinators crash, and shards split and merge. The resulting history must be serializable.

mod rules;

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::Bytes;

use super::*;
use crate::data::row::Version;
use crate::id::ShardId;
use crate::shard::evaluate::{RULES, to_row};
use crate::wire::entry;

const KEYS: u64 = 9;
const SEEDS: u64 = 400;

/// A deterministic xorshift random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

#[derive(Default)]
struct Table(BTreeMap<Key, Vec<Version>>);

impl Rows for Table {
    type Error = Infallible;

    fn newest(&self, key: &Key) -> Result<Option<Version>, Infallible> {
        Ok(self.0.get(key).and_then(|versions| versions.last().cloned()))
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, Infallible> {
        let mut inside = self.0.iter().filter(|(key, _)| range.contains(key));
        let changed = inside.find(|(_, versions)| versions.last().is_some_and(|newest| newest.stamp > since));
        Ok(changed.map(|(key, _)| key.clone()))
    }

    fn write(&mut self, key: Key, version: Version) {
        let versions = self.0.entry(key).or_default();
        assert!(
            versions.last().is_none_or(|last| last.stamp < version.stamp),
            "versions must be written in timestamp order"
        );
        versions.push(version);
    }
}

fn key(n: u64) -> Key {
    Key::from_name(format!("k{n}").as_bytes()).unwrap()
}

fn put(key: &Key, value: u64, condition: Option<condition::Kind>) -> Operation {
    let put = wire::Put { value: value.to_string().into(), ttl_ms: 0, ..Default::default() };
    let condition = condition.map(|kind| wire::Condition { kind: Some(kind) });
    Operation { key: key.to_bytes(), condition, change: Some(operation::Change::Put(put)) }
}

struct Shard {
    state: ShardState,
    rows: Table,
    clock: u64,
}

impl Shard {
    fn apply(&mut self, kind: entry::Kind) -> Vec<Outcome> {
        self.state.apply(wire::Entry { rules: RULES, kind: Some(kind) }, &mut self.rows).unwrap()
    }

    fn stamp(&mut self, above: u64) -> u64 {
        self.clock = self.clock.max(above).max(self.state.highest_stamp.0) + 1;
        self.clock
    }

    fn step(&mut self, id: TxnId, kind: step::Kind, above: u64) -> Outcome {
        let stamp = self.stamp(above);
        let steps = vec![wire::Step {
            identity: Some(wire::Identity { lowest_awaited: 1, ..id.identity() }),
            kind: Some(kind),
        }];
        self.apply(entry::Kind::Batch(wire::Batch { stamp, steps, ..Default::default() })).remove(0)
    }

    /// Makes the shard lose part of its transaction state.
    fn drop_txn_state(&mut self, what: impl FnOnce(&mut wire::Transactions)) {
        let mut state = self.state.to_wire();
        if let Some(known) = &mut state.transactions {
            what(known);
        }
        self.state = ShardState::from_wire(state).unwrap();
    }

    fn owns(&self, key: &Key) -> bool {
        self.state.range.as_ref().is_some_and(|range| range.contains(key))
    }
}

/// A protocol rule that is deliberately violated, to show that the rule is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    /// The client learns of a conflict before the primary has recorded the abort.
    AbortReportedEarly,
    /// A waiter that times out on a lock assumes that the transaction aborted, without asking the primary.
    PrimaryNotAsked,
    /// Readers ignore locks.
    ReadersIgnoreLocks,
    /// A transaction that is pending when a reader checks it may still commit at or below the read timestamp.
    PrimaryClockNotAdvanced,
    /// The commit timestamp may be lower than the prepare timestamps.
    CommitBelowPrepare,
    /// A shard does not record the transactions that it has resolved.
    ResolutionNotRecorded,
    /// The read set is validated but not locked.
    ReadSetNotLocked,
}

const INJECTED_BUGS: [InjectedBug; 7] = [
    InjectedBug::AbortReportedEarly,
    InjectedBug::PrimaryNotAsked,
    InjectedBug::ReadersIgnoreLocks,
    InjectedBug::PrimaryClockNotAdvanced,
    InjectedBug::CommitBelowPrepare,
    InjectedBug::ResolutionNotRecorded,
    InjectedBug::ReadSetNotLocked,
];

/// A transaction that a client submitted, and the outcome that the client received.
struct ClientTxn {
    id: TxnId,
    reads: BTreeMap<Key, Option<Bytes>>,
    writes: Vec<Key>,
    reported: Option<Option<Timestamp>>,
}

impl ClientTxn {
    fn primary(&self) -> &Key {
        &self.writes[0]
    }

    fn part(&self, range: &KeyRange) -> wire::Transaction {
        let read_keys = self.reads.keys().filter(|key| range.contains(key));
        let relies_on =
            read_keys.map(|key| ReadDependency::Key(key.clone(), KeyRequirement::Unchanged).to_wire());
        let writes = self.writes.iter().filter(|key| range.contains(key));
        wire::Transaction {
            snapshot: self.id.begin.0,
            relies_on: relies_on.collect(),
            then: writes.map(|key| put(key, self.id.sequence, None)).collect(),
            ..Default::default()
        }
    }
}

/// A coordinator that executes a `ClientTxn`.
struct Coordinator {
    txn: usize,
    /// The key range of each part, and its prepare timestamp once it is prepared.
    parts: Vec<(KeyRange, Option<u64>)>,
    is_dead: bool,
}

#[derive(Clone)]
enum Message {
    Prepare { by: usize, part: usize },
    Decide { by: usize },
    Abort { by: usize },
    Resolve { id: TxnId, key: Key, committed_at: u64 },
}

struct Simulation {
    rng: Rng,
    shards: Vec<Shard>,
    txns: Vec<ClientTxn>,
    coordinators: Vec<Coordinator>,
    messages: Vec<Message>,
    /// All reads with their timestamps. `puts` records the plain writes.
    observed_reads: Vec<(Timestamp, Key, Option<Bytes>)>,
    puts: Vec<(Timestamp, Key, u64)>,
    merges: u64,
    bug: Option<InjectedBug>,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut shards = Vec::new();
        for (n, (from, to)) in [(0, 3), (3, 6), (6, KEYS)].into_iter().enumerate() {
            let mut shard = Shard {
                state: ShardState::new(ShardId(n as u64)),
                rows: Table::default(),
                clock: 1 + 5 * n as u64,
            };
            let end = if to == KEYS { Bytes::new() } else { key(to).to_bytes() };
            let start = if from == 0 { Key::FIRST_USER } else { key(from) };
            shard.apply(entry::Kind::Genesis(wire::Genesis { start: start.to_bytes(), end, stamp: 1 }));
            shards.push(shard);
        }
        Simulation {
            rng: Rng(seed * 2 + 1),
            shards,
            txns: Vec::new(),
            coordinators: Vec::new(),
            messages: Vec::new(),
            observed_reads: Vec::new(),
            puts: Vec::new(),
            merges: 0,
            bug: None,
        }
    }

    fn owner(&self, key: &Key) -> usize {
        self.shards.iter().position(|shard| shard.owns(key)).unwrap()
    }

    /// Reads the value of `key` at a timestamp, the way a node does.
    fn read(&mut self, key: &Key, at: Timestamp) -> Option<Bytes> {
        loop {
            let shard = self.owner(key);
            self.shards[shard].clock = self.shards[shard].clock.max(at.0);
            let held = self.shards[shard].state.txns.holder(key).filter(|held| held.since <= at).cloned();
            if let Some(held) = held.filter(|_| !self.has(InjectedBug::ReadersIgnoreLocks)) {
                let primary = self.shards[shard].state.txns.part(held.by).unwrap().home.clone();
                let primary = self.owner(&primary);
                if !self.has(InjectedBug::PrimaryClockNotAdvanced) {
                    self.shards[primary].clock = self.shards[primary].clock.max(at.0);
                }
                if let Some(committed_at) = final_outcome(self.shards[primary].state.txn_status(held.by))
                    && committed_at.is_none_or(|committed_at| committed_at <= at)
                {
                    self.resolve(shard, held.by, committed_at.unwrap_or_default().0);
                    continue;
                }
            }
            let versions = self.shards[shard].rows.0.get(key).into_iter().flatten();
            let value = versions.filter(|version| version.stamp <= at).last().and_then(|of| of.value.clone());
            self.observed_reads.push((at, key.clone(), value.clone()));
            return value;
        }
    }

    fn resolve(&mut self, shard: usize, id: TxnId, committed_at: u64) {
        let outcome =
            self.shards[shard].step(id, step::Kind::Resolve(wire::Resolve { committed_at }), committed_at);
        assert!(matches!(outcome.kind, Some(outcome::Kind::Resolved(_))), "{outcome:?}");
        let is_primary = self.txns.iter().any(|txn| txn.id == id && self.shards[shard].owns(txn.primary()));
        if self.has(InjectedBug::ResolutionNotRecorded) && !is_primary {
            self.shards[shard].drop_txn_state(|known| known.ended.retain(|end| end.id != Some(id.to_wire())));
        }
    }

    fn has(&self, bug: InjectedBug) -> bool {
        self.bug == Some(bug)
    }

    fn begin(&mut self) {
        // Take a fresh snapshot: at or above the clock of every shard.
        let begin = Timestamp(self.shards.iter().map(|shard| shard.clock).max().unwrap());
        let acknowledged = self.txns.iter().filter_map(|txn| txn.reported.flatten()).max();
        assert!(
            acknowledged.is_none_or(|at| at <= begin),
            "an acknowledged commit must be visible to all later transactions"
        );
        let id = TxnId { begin, client: 7, sequence: self.txns.len() as u64 + 1 };
        let mut pick = |most: u64| {
            let count = 1 + self.rng.below(most);
            (0..count).map(|_| key(self.rng.below(KEYS))).collect::<std::collections::BTreeSet<_>>()
        };
        let (reads, writes) = (pick(4), pick(3));
        let reads = reads.into_iter().map(|key| (key.clone(), self.read(&key, begin))).collect();
        self.txns.push(ClientTxn { id, reads, writes: writes.into_iter().collect(), reported: None });
        self.start_coordinator(self.txns.len() - 1);
    }

    /// Starts a coordinator for a transaction, using the current shard map.
    fn start_coordinator(&mut self, txn: usize) {
        let client_txn = &self.txns[txn];
        let primary = self.owner(client_txn.primary());
        let others = (0..self.shards.len()).filter(|shard| *shard != primary);
        let ranges = others.map(|shard| self.shards[shard].state.range.clone().unwrap());
        let parts = ranges.filter(|range| {
            let part = client_txn.part(range);
            !part.relies_on.is_empty() || !part.then.is_empty()
        });
        let parts: Vec<_> = parts.map(|range| (range, None)).collect();
        let by = self.coordinators.len();
        self.messages.extend((0..parts.len()).map(|part| Message::Prepare { by, part }));
        if parts.is_empty() {
            self.messages.push(Message::Decide { by });
        }
        self.coordinators.push(Coordinator { txn, parts, is_dead: false });
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Prepare { by, part } => self.prepare(by, part),
            Message::Decide { by } => self.decide(by),
            Message::Abort { by } => {
                let txn = self.coordinators[by].txn;
                let committed_at = self.abort(self.txns[txn].id, &self.txns[txn].primary().clone());
                self.report(by, committed_at);
            }
            Message::Resolve { id, key, committed_at } => {
                let shard = self.owner(&key);
                self.resolve(shard, id, committed_at);
            }
        }
    }

    fn prepare(&mut self, by: usize, part: usize) {
        let Coordinator { txn, parts, .. } = &self.coordinators[by];
        let (txn, range) = (*txn, parts[part].0.clone());
        let client_txn = &self.txns[txn];
        let (id, primary, transaction) =
            (client_txn.id, client_txn.primary().to_bytes(), client_txn.part(&range));
        let shard = self.owner(&range.start);
        let prepare = step::Kind::Prepare(wire::Prepare { part: Some(transaction), home: primary });
        let outcome = self.shards[shard].step(id, prepare, 0);
        if self.has(InjectedBug::ReadSetNotLocked) {
            self.shards[shard]
                .drop_txn_state(|known| known.parts.iter_mut().for_each(|part| part.relies_on.clear()));
        }
        if self.coordinators[by].is_dead || self.rng.one_in(10) {
            return; // The response is lost.
        }
        match outcome.kind.unwrap() {
            outcome::Kind::Prepared(_) => {
                self.coordinators[by].parts[part].1 = Some(outcome.stamp);
                if self.coordinators[by].parts.iter().all(|(_, prepared)| prepared.is_some()) {
                    self.messages.push(Message::Decide { by });
                }
            }
            outcome::Kind::Refused(refused) if refused.reason() == Refusal::OutOfBounds => {
                self.coordinators[by].is_dead = true;
                self.start_coordinator(txn);
            }
            _ if self.has(InjectedBug::AbortReportedEarly) => self.report(by, None),
            _ => self.messages.push(Message::Abort { by }),
        }
    }

    fn decide(&mut self, by: usize) {
        let Coordinator { txn, parts, .. } = &self.coordinators[by];
        let highest = parts.iter().filter_map(|(_, stamp)| *stamp).max().unwrap_or_default();
        let (txn, above) = (*txn, if self.has(InjectedBug::CommitBelowPrepare) { 0 } else { highest });
        let others = parts.iter().map(|(range, _)| crate::shard::txn::span_of(range)).collect();
        let (id, primary) = (self.txns[txn].id, self.txns[txn].primary().clone());
        let shard = self.owner(&primary);
        // Keys that belong to no other part belong to the primary.
        let mut part = self.txns[txn].part(&KeyRange::user());
        let is_own = |key: &Bytes| {
            let key = Key::from_internal(key.clone()).unwrap();
            !parts.iter().any(|(range, _)| range.contains(&key))
        };
        part.then.retain(|operation| is_own(&operation.key));
        part.relies_on
            .retain(|on| matches!(&on.what, Some(wire::read_set_entry::What::Key(key)) if is_own(key)));
        let (part, primary) = (Some(part), primary.to_bytes());
        let decide = wire::Decide { part, home: primary, above, others, ..Default::default() };
        let outcome = self.shards[shard].step(id, step::Kind::Decide(decide), above);
        if self.coordinators[by].is_dead || self.rng.one_in(10) {
            return;
        }
        match outcome.kind.unwrap() {
            outcome::Kind::Applied(_) => self.report(by, Some(Timestamp(outcome.stamp))),
            outcome::Kind::Ended(ended) => {
                let at = (ended.committed_at != 0).then_some(Timestamp(ended.committed_at));
                self.report(by, at);
            }
            outcome::Kind::Refused(_) => {
                self.coordinators[by].is_dead = true;
                self.start_coordinator(txn);
            }
            _ => self.report(by, None),
        }
    }

    /// Reports the outcome to the client, and queues `Resolve` messages for the other shards.
    fn report(&mut self, by: usize, committed_at: Option<Timestamp>) {
        let txn = self.coordinators[by].txn;
        let known = self.txns[txn].reported.replace(committed_at);
        assert!(
            known.is_none_or(|known| known == committed_at),
            "all coordinators must report the same outcome"
        );
        let id = self.txns[txn].id;
        let committed_at = committed_at.unwrap_or_default().0;
        for n in 0..KEYS {
            if self.coordinators[by].parts.iter().any(|(range, _)| range.contains(&key(n))) {
                self.messages.push(Message::Resolve { id, key: key(n), committed_at });
            }
        }
    }

    /// Asks the primary to abort a transaction. Returns the commit timestamp if it has already committed.
    fn abort(&mut self, id: TxnId, primary: &Key) -> Option<Timestamp> {
        let shard = self.owner(primary);
        let abort = step::Kind::Abort(wire::Abort { home: primary.to_bytes() });
        let outcome = self.shards[shard].step(id, abort, 0);
        assert!(!matches!(outcome.kind, Some(outcome::Kind::Refused(_))), "{outcome:?}");
        committed_at(&outcome)
    }

    /// Simulates a waiter that times out on the first lock of a shard and resolves it.
    fn resolve_first_lock(&mut self, shard: usize) -> bool {
        let Some((id, primary)) =
            self.shards[shard].state.txns.parts().next().map(|(id, part)| (id, part.home.clone()))
        else {
            return false;
        };
        let committed_at =
            if self.has(InjectedBug::PrimaryNotAsked) { None } else { self.abort(id, &primary) };
        self.resolve(shard, id, committed_at.unwrap_or_default().0);
        true
    }

    fn put(&mut self) {
        let (key, value) = (key(self.rng.below(KEYS)), 1_000 + self.puts.len() as u64);
        let shard = self.owner(&key);
        let stamp = self.shards[shard].stamp(0);
        let write = wire::Write { operations: vec![put(&key, value, None)], ..Default::default() };
        let batch = wire::Batch { stamp, writes: vec![write], ..Default::default() };
        let outcome = self.shards[shard].apply(entry::Kind::Batch(batch)).remove(0);
        match outcome.kind.unwrap() {
            outcome::Kind::Applied(_) => self.puts.push((Timestamp(stamp), key, value)),
            outcome::Kind::Locked(_) => {}
            other => panic!("{other:?}"),
        }
    }

    fn split(&mut self) {
        let at = key(self.rng.below(KEYS));
        let shard = self.owner(&at);
        let parent = &mut self.shards[shard];
        if parent.state.range.as_ref().unwrap().start >= at {
            return;
        }
        let (epoch, child) = (parent.state.epoch, 100 + epoch_of(parent));
        parent.apply(entry::Kind::Split(wire::Split {
            epoch,
            at: at.to_bytes(),
            child,
            ..Default::default()
        }));
        let state = parent.state.birth.take().unwrap().child;
        let rows = Table(parent.rows.0.split_off(&at));
        let clock = parent.clock;
        // Round-trip the state through its stored representation.
        let state = ShardState::from_wire(state.to_wire()).unwrap();
        self.shards.insert(shard + 1, Shard { state, rows, clock });
    }

    fn merge(&mut self) {
        if self.shards.len() < 2 {
            return;
        }
        let left = self.rng.below(self.shards.len() as u64 - 1) as usize;
        self.merges += 1;
        let attempt = self.merges;
        let mut right = self.shards.remove(left + 1);
        right.apply(entry::Kind::Freeze(wire::Freeze { attempt }));
        let row = |(key, versions): (&Key, &Vec<Version>)| wire::Row {
            key: key.to_bytes(),
            versions: versions.iter().map(to_row).collect(),
        };
        let ingest = wire::Ingest {
            attempt,
            rows: right.rows.0.iter().map(row).collect(),
            rest: Some(right.state.to_wire()),
            version: right.state.version.to_wire(),
            ..Default::default()
        };
        self.shards[left].apply(entry::Kind::Ingest(ingest));
        self.shards[left].apply(entry::Kind::TakeOver(wire::TakeOver { attempt }));
        self.shards[left].clock = self.shards[left].clock.max(right.clock);
    }

    fn run(&mut self) {
        for _ in 0..300 {
            match self.rng.below(40) {
                0..4 => self.begin(),
                4 => self.put(),
                5 if !self.txns.is_empty() => {
                    let txn = self.rng.below(self.txns.len() as u64) as usize;
                    self.start_coordinator(txn); // The client retries.
                }
                6 => {
                    let shard = self.rng.below(self.shards.len() as u64) as usize;
                    self.resolve_first_lock(shard);
                }
                7 if !self.coordinators.is_empty() => {
                    let by = self.rng.below(self.coordinators.len() as u64) as usize;
                    self.coordinators[by].is_dead = true;
                }
                8 => self.split(),
                9 => self.merge(),
                _ if self.messages.is_empty() => self.begin(),
                _ => {
                    let message = self.rng.below(self.messages.len() as u64) as usize;
                    let message = match self.rng.one_in(6) {
                        true => self.messages[message].clone(),
                        false => self.messages.swap_remove(message),
                    };
                    if !self.rng.one_in(12) {
                        self.deliver(message);
                    }
                }
            }
        }
        for shard in 0..self.shards.len() {
            while self.resolve_first_lock(shard) {}
        }
    }

    /// Replays the committed transactions in timestamp order, and checks that each one read what its
    /// predecessors wrote.
    fn check_serializable(&self) -> usize {
        let mut order = Vec::new();
        for txn in &self.txns {
            let primary = &self.shards[self.owner(txn.primary())];
            let status = final_outcome(primary.state.txn_status(txn.id));
            assert!(
                txn.reported.is_none_or(|reported| status == Some(reported)),
                "{:?}, reported {:?}",
                status,
                txn.reported
            );
            if let Some(Some(at)) = status {
                let writes = txn.writes.iter().map(|key| (key.clone(), txn.id.sequence));
                order.push((at, Some(txn), writes.collect::<Vec<_>>()));
            }
        }
        let committed = order.len();
        order.extend(self.puts.iter().map(|(at, key, value)| (*at, None, vec![(key.clone(), *value)])));
        order.sort_by_key(|(at, ..)| *at);
        let mut versions: BTreeMap<Key, Vec<(Timestamp, Bytes)>> = BTreeMap::new();
        for (at, txn, writes) in order {
            for (key, read) in txn.iter().flat_map(|txn| &txn.reads) {
                let now = versions.get(key).and_then(|of| of.last()).map(|(_, value)| value);
                assert_eq!(
                    now,
                    read.as_ref(),
                    "{key:?} had changed when {:?} was committed",
                    txn.unwrap().id
                );
            }
            for (key, value) in writes {
                versions.entry(key).or_default().push((at, value.to_string().into()));
            }
        }
        for (at, key, value) in &self.observed_reads {
            let then = versions.get(key).into_iter().flatten().filter(|(stamp, _)| stamp <= at).last();
            assert_eq!(then.map(|(_, value)| value), value.as_ref(), "{key:?} at {at}");
        }
        for (key, versions) in versions {
            let held = &self.shards[self.owner(&key)].rows.0[&key];
            let held: Vec<_> = held.iter().map(|of| (of.stamp, of.value.clone().unwrap())).collect();
            assert_eq!(held, versions, "{key:?}");
        }
        committed
    }
}

/// Returns the outcome of a transaction that has ended. `Some(None)` means that it aborted.
fn final_outcome(status: TxnStatus) -> Option<Option<Timestamp>> {
    match status {
        TxnStatus::Committed(at) => Some(Some(at)),
        TxnStatus::Aborted => Some(None),
        TxnStatus::Undecided => None,
        TxnStatus::Forgotten => panic!("no transaction status expires this early"),
    }
}

fn epoch_of(shard: &Shard) -> u64 {
    shard.state.epoch + 10 * shard.state.shard.0
}

#[test]
fn histories_are_serializable_under_faults() {
    let (mut committed, mut submitted) = (0, 0);
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        simulation.run();
        committed += simulation.check_serializable();
        submitted += simulation.txns.len();
    }
    assert!(
        committed > submitted / 4,
        "only {committed} of {submitted} transactions committed, too few for a meaningful test"
    );
}

/// Violating any one of the rules causes an anomaly that the checker detects.
#[test]
fn each_protocol_rule_is_necessary() {
    for bug in INJECTED_BUGS {
        let is_detected = |seed| {
            let result = std::panic::catch_unwind(|| {
                let mut simulation = Simulation { bug: Some(bug), ..Simulation::new(seed) };
                simulation.run();
                simulation.check_serializable()
            });
            result.is_err()
        };
        assert!((0..SEEDS).any(is_detected), "{bug:?} caused no detectable anomaly");
    }
}
