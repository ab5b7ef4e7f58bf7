//! A record of acknowledged writes, used to detect lost writes and stale reads.
//!
//! For each written key, the ledger holds the acknowledged write with the highest timestamp, the highest
//! timestamp seen in any response, and the writes with an unknown outcome. The timestamps of a key increase
//! in the order in which its writes took effect, so the write with the highest timestamp is the expected
//! final value. For each counter, the ledger holds the lowest and highest acknowledged results, and the
//! numbers of acknowledged and unknown increments.
//!
//! Guarantees: memory is bounded ([`KEYS_MAX`]), and lock striping keeps contention between clients low.
//! Writes that a later write to the same key replaced are not kept.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nodenomad_model::clock::time::Timestamp;
use parking_lot::Mutex;

use crate::bench::value::WriteId;

/// Maximum number of recorded keys and unknown writes. Each takes about 100 bytes of memory.
pub const KEYS_MAX: u64 = 20_000_000;
/// Number of independently locked stripes.
const STRIPES: u64 = 64;

/// The recorded state of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRecord {
    /// The newest acknowledged write of this run.
    pub acknowledged: Option<(Timestamp, WriteId)>,
    /// The highest timestamp seen in any response. Later reads must not return an older version.
    pub seen: Timestamp,
    /// Writes with an unknown outcome.
    pub unknown: Vec<WriteId>,
}

/// The recorded state of one counter, which is only ever incremented by 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CounterRecord {
    pub least: i64,
    pub greatest: i64,
    pub acknowledged: u64,
    pub unknown: u64,
}

/// The records of all keys.
pub struct Ledger {
    stripes: Vec<Mutex<Stripe>>,
    recorded: AtomicU64,
    acknowledged: AtomicU64,
    unknown: AtomicU64,
    full: AtomicBool,
}

#[derive(Default)]
struct Stripe {
    values: HashMap<u64, KeyRecord>,
    counters: HashMap<u64, CounterRecord>,
}

impl Default for Ledger {
    fn default() -> Ledger {
        Ledger {
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            recorded: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
            full: AtomicBool::new(false),
        }
    }
}

impl Ledger {
    /// Records an acknowledged write.
    pub fn acknowledge(&self, key: u64, stamp: Timestamp, origin: WriteId) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        self.update_key(key, |record| {
            record.seen = record.seen.max(stamp);
            if record.acknowledged.is_none_or(|(newest, _)| newest < stamp) {
                record.acknowledged = Some((stamp, origin));
            }
        });
    }

    /// Records a write with an unknown outcome.
    pub fn record_unknown(&self, key: u64, origin: WriteId) {
        self.unknown.fetch_add(1, Ordering::Relaxed);
        self.count_entry();
        self.update_key(key, |record| record.unknown.push(origin));
    }

    /// Records that a client observed this version of the key.
    pub fn observe(&self, key: u64, stamp: Timestamp) {
        self.update_key(key, |record| record.seen = record.seen.max(stamp));
    }

    /// Returns the timestamp of the newest version that any client observed, or zero if there is none.
    pub fn seen(&self, key: u64) -> Timestamp {
        let stripe = self.stripe(key).lock();
        stripe.values.get(&key).map_or(Timestamp::ZERO, |record| record.seen)
    }

    /// Records an acknowledged increment that returned `sum`.
    pub fn record_increment(&self, number: u64, sum: i64) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        self.update_counter(number, |counter| {
            let first = counter.acknowledged == 0;
            counter.least = if first { sum } else { counter.least.min(sum) };
            counter.greatest = if first { sum } else { counter.greatest.max(sum) };
            counter.acknowledged += 1;
        });
    }

    /// Records an increment with an unknown outcome.
    pub fn record_unknown_increment(&self, number: u64) {
        self.unknown.fetch_add(1, Ordering::Relaxed);
        self.update_counter(number, |counter| counter.unknown += 1);
    }

    /// Removes and returns the record of a key.
    pub fn take(&self, key: u64) -> KeyRecord {
        self.stripe(key).lock().values.remove(&key).unwrap_or_default()
    }

    /// Removes and returns the record of a counter.
    pub fn take_counter(&self, number: u64) -> CounterRecord {
        self.stripe(number).lock().counters.remove(&number).unwrap_or_default()
    }

    /// Finds the remaining records that have an acknowledged write, among all counters and the keys starting
    /// at `from`. Returns their count, the lowest such key and the lowest such counter.
    pub fn remaining(&self, from: u64) -> (u64, Option<u64>, Option<u64>) {
        let (mut count, mut key, mut number) = (0, None::<u64>, None::<u64>);
        let least = |least: Option<u64>, found: u64| Some(least.map_or(found, |least| least.min(found)));
        for stripe in &self.stripes {
            let stripe = stripe.lock();
            let values = stripe.values.iter().filter(|(key, _)| **key >= from);
            for (found, _) in values.filter(|(_, record)| record.acknowledged.is_some()) {
                (count, key) = (count + 1, least(key, *found));
            }
            for (found, _) in stripe.counters.iter().filter(|(_, counter)| counter.acknowledged > 0) {
                (count, number) = (count + 1, least(number, *found));
            }
        }
        (count, key, number)
    }

    /// Returns the numbers of acknowledged writes and of writes with an unknown outcome.
    pub fn writes(&self) -> (u64, u64) {
        (self.acknowledged.load(Ordering::Relaxed), self.unknown.load(Ordering::Relaxed))
    }

    /// Returns true if the ledger has reached its limit, so that the run must stop writing.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    fn stripe(&self, key: u64) -> &Mutex<Stripe> {
        &self.stripes[(key % STRIPES) as usize]
    }

    fn update_key(&self, key: u64, change: impl FnOnce(&mut KeyRecord)) {
        let mut stripe = self.stripe(key).lock();
        change(stripe.values.entry(key).or_insert_with(|| {
            self.count_entry();
            KeyRecord::default()
        }));
    }

    fn update_counter(&self, number: u64, change: impl FnOnce(&mut CounterRecord)) {
        let mut stripe = self.stripe(number).lock();
        change(stripe.counters.entry(number).or_insert_with(|| {
            self.count_entry();
            CounterRecord::default()
        }));
    }

    fn count_entry(&self) {
        if self.recorded.fetch_add(1, Ordering::Relaxed) >= KEYS_MAX {
            self.full.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(sequence: u64) -> WriteId {
        WriteId { run: 1, writer: 0, sequence }
    }

    #[test]
    fn keeps_newest_acknowledged_write_regardless_of_response_order() {
        let ledger = Ledger::default();
        ledger.acknowledge(7, Timestamp(20), origin(2));
        ledger.acknowledge(7, Timestamp(10), origin(1));
        ledger.observe(7, Timestamp(30));
        ledger.record_unknown(7, origin(3));
        assert_eq!((ledger.seen(7), ledger.seen(8)), (Timestamp(30), Timestamp::ZERO));
        assert_eq!((ledger.writes(), ledger.remaining(0)), ((2, 1), (1, Some(7), None)));
        let record = ledger.take(7);
        assert_eq!(record.acknowledged, Some((Timestamp(20), origin(2))));
        assert_eq!((record.seen, record.unknown), (Timestamp(30), vec![origin(3)]));
        assert_eq!((ledger.remaining(0), ledger.take(7)), ((0, None, None), KeyRecord::default()));
    }

    #[test]
    fn counter_record_tracks_lowest_and_highest_result() {
        let ledger = Ledger::default();
        [5, 4, 7].into_iter().for_each(|sum| ledger.record_increment(3, sum));
        ledger.record_unknown_increment(3);
        assert_eq!(ledger.remaining(0), (1, None, Some(3)));
        let counter = CounterRecord { least: 4, greatest: 7, acknowledged: 3, unknown: 1 };
        assert_eq!(ledger.take_counter(3), counter);
        assert!(!ledger.is_full());
    }
}
