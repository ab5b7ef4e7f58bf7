use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::Class;
use nodenomad_model::shard::dedup::CLIENTS_MAX;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::shard::tier::{ShardTier, TierState};
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{self, Identity, Operation};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{
    MemoryReply, MemoryRequest, MemoryResult, MemoryStatus, MemoryVerdict, TableOffer,
};

use super::*;

/// The leader of a memory shard.
struct Leader {
    slot: Slot,
    shard: ShardState,
    class: Class,
    max_bytes: u64,
    term: u64,
    now_ms: u64,
    step: PendingStep,
    sequence: u64,
}

fn key(n: u64) -> Key {
    Key::from_name(format!("key:{n:08}").as_bytes()).unwrap()
}

fn operation(n: u64, change: Change) -> Operation {
    Operation { key: key(n).to_bytes(), condition: None, change: Some(change) }
}

fn put(n: u64, value: Vec<u8>, ttl_ms: u64) -> Operation {
    operation(n, Change::Put(wire::Put { value: value.into(), ttl_ms, ..Default::default() }))
}

fn get(n: u64) -> Operation {
    operation(n, Change::Get(wire::Get {}))
}

fn increment(n: u64) -> Operation {
    operation(n, Change::Increment(wire::Increment { by: 1, ..Default::default() }))
}

fn all_keys() -> KeyRange {
    KeyRange::user().within_keyspace()
}

/// The cost of a row with a value of 100 bytes.
fn cost() -> u64 {
    row_cost(key(0).as_bytes().len() + 100)
}

impl Leader {
    fn new(options: &[&str], max_bytes: u64) -> Leader {
        Leader::with_budget(options, max_bytes, &TableBudget::new(1 << 30))
    }

    fn with_budget(options: &[&str], max_bytes: u64, budget: &Arc<TableBudget>) -> Leader {
        let mut shard = ShardState::new(ShardId(1));
        shard.tier = TierState { tier: ShardTier::Memory, since_epoch: 3, ..TierState::default() };
        let (slot, class) = (Slot::new(budget.clone()), Class::parse("ephemeral", options).unwrap());
        Leader {
            slot,
            shard,
            class,
            max_bytes,
            term: 1,
            now_ms: 1_000,
            step: PendingStep::default(),
            sequence: 0,
        }
    }

    fn with_table<T>(&mut self, action: impl FnOnce(&mut Table, Policy<'_>) -> T) -> T {
        let table = self.slot.open(self.term, &self.shard, Timestamp::from_ms(self.now_ms)).unwrap();
        action(table, Policy { class: &self.class, max_bytes: self.max_bytes, step: self.step })
    }

    fn send(&mut self, request: &MemoryRequest) -> MemoryReply {
        self.with_table(|table, policy| table.execute(request, &all_keys(), policy))
    }

    fn request(&mut self, client: u64, operations: Vec<Operation>) -> MemoryRequest {
        self.sequence += 1;
        let identity =
            Identity { client, sequence: self.sequence, lowest_awaited: self.sequence, first_seen: 0 };
        let MemoryReply { table, clock, .. } = self.send(&MemoryRequest::default());
        MemoryRequest { operations, identity: Some(identity), table, seen: clock, ..Default::default() }
    }

    fn run(&mut self, operation: Operation) -> MemoryResult {
        let request = self.request(1, vec![operation]);
        self.send(&request).results.remove(0)
    }

    fn fill(&mut self, keys: std::ops::Range<u64>) {
        keys.for_each(|n| assert_eq!(self.run(put(n, vec![0; 100], 0)).status(), MemoryStatus::Done));
    }

    fn sweep(&mut self) {
        self.with_table(|table, policy| {
            (0..=table.sweeps_per_pass()).for_each(|_| while table.sweep(policy) {})
        });
    }

    /// Reads all live rows, in pages of `limit`.
    fn rows(&mut self, limit: usize, reverse: bool) -> Vec<(Bytes, Bytes)> {
        let (mut rest, mut rows) = (all_keys(), Vec::new());
        loop {
            let page = self.with_table(|table, _| table.scan(&rest, limit, reverse, true));
            rows.extend(page.rows.into_iter().map(|row| (row.key, row.value)));
            match Key::from_internal(page.next) {
                Ok(next) if reverse => rest.end = Some(next),
                Ok(next) => rest.start = next,
                Err(_) => return rows,
            }
        }
    }

    fn bytes(&self) -> u64 {
        self.slot.table().unwrap().status().bytes
    }

    fn begin_copy(&mut self) -> TableOffer {
        TableOffer { term: self.term, ..self.with_table(|table, _| table.begin_copy()) }
    }
}

#[test]
fn table_matches_the_model() {
    for (seed, max_bytes) in [(1, u64::MAX), (2, 64 << 10)] {
        let (rng, mut leader) = (Rng::from_seed(seed), Leader::new(&["ttl=none"], max_bytes));
        let mut model = BTreeMap::<Bytes, (Bytes, u64)>::new();
        for step in 0..24_000 {
            leader.now_ms += 1;
            // Phases of mostly deletes make the table merge blocks and compact its slab.
            let (n, deletes) = (rng.between(0, 3_000), if step / 6_000 % 2 == 0 { 1 } else { 8 });
            let live = model.get(key(n).as_bytes()).filter(|(_, end)| *end > leader.now_ms).cloned();
            let may_be_evicted = max_bytes != u64::MAX;
            match rng.between(0, 10) {
                9 => {
                    let found = leader.run(get(n));
                    let found = found.existed.then_some(found.value);
                    assert!(
                        found == live.map(|(value, _)| value) || may_be_evicted && found.is_none(),
                        "{step}"
                    );
                }
                choice if choice < deletes => {
                    let existed = leader.run(operation(n, Change::Delete(wire::Delete {}))).existed;
                    assert!(existed == live.is_some() || may_be_evicted && !existed, "{step}");
                    model.remove(key(n).as_bytes());
                }
                _ => {
                    let value = vec![step as u8; rng.between(0, 300) as usize];
                    let ttl_ms = rng.between(0, 2) * rng.between(1, 4_000);
                    assert_eq!(leader.run(put(n, value.clone(), ttl_ms)).status(), MemoryStatus::Done);
                    let end = if ttl_ms == 0 { u64::MAX } else { leader.now_ms + ttl_ms };
                    model.insert(key(n).to_bytes(), (value.into(), end));
                }
            }
            assert!(leader.bytes() <= max_bytes);
            if step % 1_000 == 999 {
                model.retain(|_, (_, end)| *end > leader.now_ms);
                let rows = leader.rows(rng.between(1, 700) as usize, false);
                assert!(rows.iter().rev().eq(&leader.rows(rng.between(1, 700) as usize, true)));
                assert!(rows.is_sorted() && rows.iter().all(|(key, value)| model[key].0 == value));
                assert!(may_be_evicted || rows.len() == model.len());
                leader.sweep();
                let costs = rows.iter().map(|(key, value)| row_cost(key.len() + value.len()));
                assert_eq!(leader.bytes(), costs.sum::<u64>(), "only live rows remain after a sweep");
            }
        }
    }
}

/// Replays a Zipf workload as a cache would, and returns the hit rate in percent.
fn hit_rate(keys: u64, mut is_hit: impl FnMut(u64) -> bool) -> f64 {
    let rng = Rng::from_seed(3);
    // The logarithm of the rank is uniform, which is a Zipf distribution with exponent 1.
    let next = || (keys as f64).powf(rng.number() as f64 / u64::MAX as f64) as u64;
    (0..20_000).for_each(|_| _ = is_hit(next()));
    (0..40_000).filter(|_| is_hit(next())).count() as f64 / 400.0
}

#[test]
fn sampled_eviction_is_close_to_exact_lru() {
    const CAPACITY: u64 = 1_000;
    let sampled = |evict: &str| {
        let mut leader = Leader::new(&[evict], CAPACITY * cost());
        hit_rate(20 * CAPACITY, |n| {
            let is_hit = leader.run(get(n)).existed;
            if !is_hit {
                leader.fill(n..n + 1);
            }
            is_hit
        })
    };
    let (mut used_at, mut by_time, mut time) = (BTreeMap::new(), BTreeMap::new(), 0);
    let exact = hit_rate(20 * CAPACITY, |n| {
        time += 1;
        by_time.insert(time, n);
        let is_hit = used_at.insert(n, time).and_then(|before| by_time.remove(&before)).is_some();
        if by_time.len() as u64 > CAPACITY {
            used_at.remove(&by_time.pop_first().unwrap().1);
        }
        is_hit
    });
    let (lru, lfu) = (sampled("evict=lru"), sampled("evict=lfu"));
    assert!((lru - exact).abs() < 1.0 && lfu > exact + 2.0, "exact {exact}, lru {lru}, lfu {lfu}");
}

#[test]
fn lfu_forgets_keys_that_are_no_longer_used() {
    let mut leader = Leader::new(&["evict=lfu"], 100 * cost());
    leader.fill(0..50);
    (0..2_000).for_each(|n| _ = leader.run(get(n % 50)));
    let popular = |leader: &mut Leader| {
        leader.rows(1_000, false).iter().filter(|row| row.0 < key(50).as_bytes()).count()
    };
    leader.fill(100..600);
    assert!(popular(&mut leader) >= 47, "keys that are used once displace hardly any popular key");
    leader.fill(600..20_000);
    assert_eq!(popular(&mut leader), 0);
}

#[test]
fn full_table_without_eviction_refuses_only_growth() {
    let mut leader = Leader::new(&["evict=no", "ttl=1s"], 10 * cost());
    leader.fill(0..10);
    assert_eq!(leader.run(put(10, vec![0; 100], 0)).status(), MemoryStatus::Full);
    assert_eq!(leader.run(put(0, vec![1; 200], 0)).status(), MemoryStatus::Full);
    assert_eq!(leader.run(put(0, vec![1; 9_000], 0)).status(), MemoryStatus::TooLarge);
    assert_eq!(leader.run(get(0)).value, vec![0; 100], "a refused write changes nothing");
    leader.fill(0..10);
    leader.now_ms += 1_000;
    leader.fill(10..20);
    assert_eq!(leader.rows(100, false).len(), 10, "expired rows have made space");
}

#[test]
fn reads_renew_keys_if_the_class_says_so() {
    for (renew, survives) in [("renew=yes", true), ("renew=no", false)] {
        let mut leader = Leader::new(&["ttl=10s", renew], u64::MAX);
        leader.run(increment(0));
        leader.now_ms += 6_000;
        assert!(leader.run(get(0)).existed);
        leader.now_ms += 6_000;
        assert_eq!(leader.run(get(0)).existed, survives);
        leader.now_ms += 10_000;
        assert!(!leader.run(get(0)).existed);
    }
}

#[test]
fn a_pending_step_does_not_consume_the_ttl_of_the_class() {
    let mut leader = Leader::new(&["ttl=10s", "renew=yes"], u64::MAX);
    leader.run(increment(0));
    leader.now_ms += 6_000;
    leader.step = PendingStep { ms: 60_000 };
    leader.run(increment(1));
    let expiries = [0, 1].map(|n| leader.run(get(n)).expires_at_ms);
    assert_eq!(expiries, [leader.now_ms + 70_000; 2], "a renewed key and a new key");
}

#[test]
fn tables_share_the_budget_of_the_node() {
    let budget = TableBudget::new(1_000 * cost());
    let [mut first, mut second] = [(); 2].map(|()| Leader::with_budget(&[], u64::MAX, &budget));
    first.fill(0..3_000);
    assert_eq!(first.bytes(), budget.limit_bytes(), "a single table gets the whole budget");
    second.fill(0..3_000);
    first.sweep();
    assert_eq!((first.bytes(), second.bytes()), (500 * cost(), 500 * cost()));
    second.max_bytes = 100 * cost();
    second.sweep();
    assert_eq!(budget.used_bytes(), 600 * cost(), "a lowered limit takes effect without a write");
    drop((first, second));
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn retry_gets_its_first_results() {
    let mut leader = Leader::new(&[], u64::MAX);
    leader.fill(1..2);
    let request = leader.request(7, vec![increment(0), get(0), increment(0), get(1)]);
    let mut first = leader.send(&request).results;
    assert_eq!((first[0].number, &first[1].value[..], first[2].number), (1, &b"1"[..], 2));
    (first[1].value, first[1].value_left_out) = (Bytes::new(), true);
    assert_eq!(leader.send(&request).results, first);
    assert_eq!(leader.send(&MemoryRequest { table: 0, ..request }).results, first);
    assert_eq!(leader.run(get(0)).value, "2");
}

#[test]
fn evicted_request_is_not_executed_again() {
    let large = (RESULTS_MAX / 1_024) as u64;
    for (clients, operations) in [(CLIENTS_MAX as u64, 1), (large, 1_024)] {
        let mut leader = Leader::new(&[], u64::MAX);
        let request = leader.request(0, vec![increment(0)]);
        leader.send(&request);
        for client in 1..=clients {
            let other = leader.request(client, vec![get(1); operations]);
            assert_eq!(leader.send(&other).verdict(), MemoryVerdict::Executed);
        }
        assert_eq!(leader.send(&request).verdict(), MemoryVerdict::Outdated);
        let mut later = leader.request(0, vec![increment(0)]);
        later.identity.as_mut().unwrap().lowest_awaited = 1;
        assert_eq!(leader.send(&later).results[0].number, 2);
        assert_eq!(
            leader.send(&request).verdict(),
            MemoryVerdict::Outdated,
            "although its client is known again"
        );
    }
}

#[test]
fn requests_without_operations_are_not_stored() {
    let mut leader = Leader::new(&[], u64::MAX);
    let request = leader.request(7, Vec::new());
    assert_eq!(leader.send(&request).verdict(), MemoryVerdict::Executed);
    let stored = leader.with_table(|table, _| std::mem::take(&mut table.retries).into_wire());
    assert!(stored.clients.is_empty());
}

#[test]
fn copy_that_arrives_too_late_is_freed() {
    let budget = TableBudget::new(1 << 30);
    let (mut old, mut new) = (Leader::new(&[], u64::MAX), Leader::with_budget(&[], u64::MAX, &budget));
    old.fill(0..10);
    let offer = old.begin_copy();
    old.slot.release(&offer).unwrap();
    let mut copy = Table::for_offer(&offer, &budget);
    assert!(copy.receive(old.slot.next_chunk(&offer, false).unwrap().chunk).unwrap());
    new.term = 2;
    new.fill(0..1);
    new.slot.accept_copy(1, copy);
    assert_eq!((new.rows(100, false).len(), budget.used_bytes()), (1, cost()));
}

#[test]
fn copy_of_a_changing_table_is_exact() {
    for (seed, late_after) in [(1, usize::MAX), (2, 2)] {
        let (rng, budget) = (Rng::from_seed(seed), TableBudget::new(1 << 30));
        let (mut old, mut new) =
            (Leader::new(&[], 6_000 * cost()), Leader::with_budget(&[], u64::MAX, &budget));
        old.fill(0..6_000);
        let offer = old.begin_copy();
        let mut copy = Table::for_offer(&offer, &budget);
        let mut send = |old: &mut Leader, is_late| {
            let next = old.slot.next_chunk(&offer, is_late).unwrap();
            (next.is_caught_up, copy.receive(next.chunk).unwrap())
        };
        let mut chunks = 0;
        loop {
            let (is_caught_up, is_last) = send(&mut old, chunks >= late_after);
            assert!(!is_last);
            chunks += 1;
            for n in (0..300).map(|_| rng.between(0, 9_000)) {
                old.run(if n % 4 == 0 {
                    operation(n, Change::Delete(wire::Delete {}))
                } else {
                    put(n, vec![chunks as u8; 100], 0)
                });
            }
            if is_caught_up {
                break;
            }
        }
        assert!(chunks > 2);
        let expected = old.rows(1_000, false);
        old.slot.release(&offer).unwrap();
        assert_eq!(old.slot.open(1, &old.shard, Timestamp::ZERO).err(), Some(Closed::NotLeader));
        while !send(&mut old, chunks >= late_after).1 {}
        new.slot.accept_copy(1, copy);
        new.term = 2;
        let copied = new.rows(1_000, false);
        match late_after {
            usize::MAX => assert!(copied == expected),
            _ => {
                assert!(copied.len() > 1_000 && copied.iter().all(|row| expected.binary_search(row).is_ok()))
            }
        }
    }
}

#[test]
fn copy_fails_if_its_backlog_overflows() {
    let mut leader = Leader::new(&[], 1 << 20);
    let offer = leader.begin_copy();
    assert!(leader.slot.next_chunk(&offer, false).unwrap().is_caught_up);
    for n in 0..(BACKLOG_MAX_BYTES / 4_000) as u64 {
        let key = Key::from_name(&[&n.to_be_bytes()[..], &[b'k'; 4_000]].concat()).unwrap().to_bytes();
        leader.run(Operation { key, ..put(0, Vec::new(), 0) });
    }
    assert_eq!(leader.slot.release(&offer), Err(CopyFailed));
    assert_eq!(leader.run(increment(0)).number, 1, "the table keeps serving");
}

#[test]
fn missed_splits_drop_all_rows() {
    let mut leader = Leader::new(&[], u64::MAX);
    leader.fill(0..100);
    // Each split is followed by a merge, so the range stays the same.
    for splits in 1..=20 {
        (leader.shard.tier.splits, leader.shard.tier.last_split) = (splits, Some(key(50 + splits)));
        let kept = leader.rows(1_000, false).len() as u64;
        assert!(
            (51..=50 + splits).contains(&kept) && (splits > 8 || kept == 50 + splits),
            "{splits}: {kept}"
        );
        leader.fill(51..100);
    }
    leader.shard.tier.splits += 2;
    assert_eq!(leader.rows(1_000, false), []);
}
