//! The bounded table: rows with expiry, sampled eviction and background sweeps.
//!
//! A row is *dead* if it has expired or if a split has taken its key. Dead rows are invisible at once, and are removed
//! when a request, an eviction or a sweep finds them. The table's clock never moves backward, so a dead row stays dead.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::is_fixed_expiry;
use nodenomad_model::metadata::class::{Class, Evict};
use nodenomad_model::shard::tier::TierState;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::{self, MemoryStatus, MemoryTableStatus};

use super::backlog::Backlog;
use super::budget::{Share, TableBudget};
use super::retries::Retries;
use super::rows::{Position, Row, RowSet};
use super::usage::UsageTime;

/// The number of rows from which one is chosen for eviction.
const SAMPLES: usize = 10;
/// The work of one sweep, in rows. Requests wait meanwhile.
const SWEEP_ROWS: usize = 1024;
/// Maximum number of splits that are tracked separately. More are combined, which kills more rows than necessary.
const CUTS_MAX: usize = 8;
/// Timestamps within a millisecond start at an offset below this number. The other half of the counter is for writes.
const STAMP_OFFSETS: u64 = 1 << 15;

/// The options that apply to a table.
#[derive(Clone, Copy)]
pub struct Policy<'a> {
    pub class: &'a Class,
    /// This shard's part of the class's `max`.
    pub max_bytes: u64,
    /// The step of the clock by which the class's TTL is extended.
    pub step: PendingStep,
}

/// The rows of one shard.
pub struct Table {
    pub(crate) id: u64,
    /// The [`TierState::since_epoch`] to which the table belongs.
    pub(crate) since_epoch: u64,
    /// The [`TierState::splits`] that `cuts` reflects.
    pub(crate) splits: u64,
    /// Rows at or above one of these keys are dead, unless they were written after its timestamp.
    cuts: Vec<(Key, Timestamp)>,
    pub(crate) clock: Timestamp,
    pub(crate) accesses: u64,
    pub(crate) rows: RowSet,
    pub(crate) retries: Retries,
    /// Set while the table is being copied.
    pub(crate) backlog: Option<Backlog>,
    pub(crate) share: Share,
    random: u64,
    swept: usize,
    status: MemoryTableStatus,
}

impl Table {
    pub(crate) fn new(id: u64, since_epoch: u64, splits: u64, budget: &Arc<TableBudget>) -> Table {
        Table {
            id,
            since_epoch,
            splits,
            cuts: Vec::new(),
            clock: Timestamp::ZERO,
            accesses: 0,
            rows: RowSet::default(),
            retries: Retries::default(),
            backlog: None,
            share: Share::new(budget),
            random: id,
            swept: 0,
            status: MemoryTableStatus::default(),
        }
    }

    /// The size of the table and its counters. Dead rows count until they are removed.
    pub fn status(&self) -> MemoryTableStatus {
        MemoryTableStatus { keys: self.rows.len() as u64, bytes: self.rows.bytes(), ..self.status }
    }

    /// Brings the table up to date with the time and with the shard's splits.
    pub(crate) fn catch_up(&mut self, tier: &TierState, now: Timestamp) {
        self.clock = self.clock.max(Timestamp::from_ms(now.ms()));
        let Some(from) = tier.lost_since(self.splits).filter(|_| !planted(Bug::SplitKeepsRows)) else {
            return;
        };
        self.splits = tier.splits;
        self.cuts.retain(|(start, _)| *start < from);
        let from = if self.cuts.len() < CUTS_MAX { from } else { self.cuts.remove(CUTS_MAX - 1).0 };
        self.cuts.push((from, self.clock));
    }

    /// Returns a new timestamp.
    ///
    /// A condition can name a timestamp that an earlier table issued, on a node whose clock was ahead. Each table starts
    /// its milliseconds at its own offset, so that even then the same key is unlikely to get the same timestamp again.
    pub(crate) fn next_stamp(&mut self) -> Timestamp {
        let first = Timestamp::from_ms(self.clock.ms()).plus(self.id % STAMP_OFFSETS);
        self.clock = self.clock.plus(1).max(first);
        self.clock
    }

    pub(crate) fn is_dead(&self, row: &Row) -> bool {
        let is_cut = |(start, upto): &(Key, Timestamp)| row.stamp <= *upto && row.key() >= start.as_bytes();
        row.expires_at <= self.clock || self.cuts.iter().any(is_cut)
    }

    /// Returns a row without counting that as a use.
    pub(crate) fn peek(&self, key: &[u8]) -> Option<&Row> {
        self.rows.find(key).map(|position| self.rows.row(position)).filter(|row| !self.is_dead(row))
    }

    /// Reads a key without renewing it or protecting it from eviction.
    pub fn get_without_use(&self, key: &Bytes) -> Option<wire::Row> {
        self.peek(key).map(|row| to_wire(key.clone(), row, true))
    }

    /// Reads a key, and renews it if the class asks for that.
    pub fn get(&mut self, key: &Bytes, class: &Class, step: PendingStep) -> Option<wire::Row> {
        let Some(position) = self.find_live(key) else {
            self.status.misses += 1;
            self.share.counts().misses.inc();
            return None;
        };
        self.status.hits += 1;
        self.share.counts().hits.inc();
        let (now, now_ms) = (self.count_access(), self.clock.ms());
        if let Some(ttl_ms) = class.ttl_ms
            && class.is_renewal_due(self.rows.row(position).expires_at_ms(), now_ms)
            && !is_fixed_expiry(self.rows.row(position).expires_at)
        {
            self.rows.row_mut(position).expires_at = Timestamp::from_ms(now_ms + step.extend(ttl_ms));
            self.record_change(key);
        }
        let row = self.rows.row_mut(position);
        row.usage = row.usage.used(now);
        Some(to_wire(key.clone(), row, true))
    }

    /// Stores a row in place of the key's old row, and evicts others to make space for it. If the row is refused, no
    /// live row has changed.
    pub(crate) fn put(&mut self, mut row: Row, policy: Policy<'_>) -> Result<(), MemoryStatus> {
        let mut old = self.find_live(row.key());
        let old_cost = old.map_or(0, |position| self.rows.row(position).cost());
        let usage = old.map(|position| self.rows.row(position).usage).unwrap_or_default();
        row.usage = usage.used(self.count_access());
        let cost = row.cost();
        let target = self.admit(cost, old_cost, policy)?;
        if self.rows.bytes() - old_cost + cost > target {
            old.take().into_iter().for_each(|position| self.remove(position));
            while self.rows.bytes() + cost > target {
                let victim = self.choose_victim(policy.class.evict);
                self.evict(victim);
            }
        }
        self.record_change(row.key());
        self.store(old, row);
        Ok(())
    }

    /// Decides whether a row of `cost` bytes can replace one of `old_cost`, and returns the size to which the table must
    /// then evict. No live row changes.
    pub(crate) fn admit(
        &mut self,
        cost: u64,
        old_cost: u64,
        policy: Policy<'_>,
    ) -> Result<u64, MemoryStatus> {
        let limit = self.limit(policy.max_bytes);
        // A table that is above a lowered limit only stops growing. Sweeps shrink it, in steps.
        let target = limit.max(self.rows.bytes());
        let fits = |table: &Table| table.rows.bytes() - old_cost + cost <= target;
        if !fits(self) {
            if cost > limit {
                return Err(MemoryStatus::TooLarge);
            }
            if policy.class.evict == Evict::No {
                self.remove_dead_rows();
                return fits(self).then_some(target).ok_or(MemoryStatus::Full);
            }
        }
        Ok(target)
    }

    /// Stores a row regardless of the limit. `old` is the position of the row with the same key.
    pub(crate) fn store(&mut self, old: Option<Position>, row: Row) {
        match old {
            Some(position) => self.rows.replace(position, row),
            None => self.rows.insert(row),
        }
        self.share.set(self.rows.bytes());
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        self.rows.find(key).into_iter().for_each(|position| self.remove(position));
    }

    /// Does a bounded amount of cleanup: removes dead rows, and evicts if the table is above its limit. Returns true if
    /// another sweep is worthwhile.
    pub fn sweep(&mut self, policy: Policy<'_>) -> bool {
        let many_were_dead = self.remove_dead_rows() > SWEEP_ROWS / 10;
        let limit = self.limit(policy.max_bytes);
        // The node's budget also applies to a class that does not evict.
        let limit = if policy.class.evict == Evict::No { self.share.allowance() } else { limit };
        let is_above_limit = self.shrink(limit, policy.class.evict);
        self.rows.compact(SWEEP_ROWS) || many_were_dead || is_above_limit
    }

    /// The number of sweeps that visit every row once.
    pub fn sweeps_per_pass(&self) -> usize {
        self.rows.positions().div_ceil(SWEEP_ROWS)
    }

    /// Evicts a bounded number of rows. Returns true if the table is still above `limit`.
    pub(crate) fn shrink(&mut self, limit: u64, evict: Evict) -> bool {
        for _ in 0..SWEEP_ROWS {
            if self.rows.bytes() <= limit {
                return false;
            }
            let victim = self.choose_victim(evict);
            self.evict(victim);
        }
        true
    }

    /// Removes the dead rows among the next positions of the slab, and returns their number.
    fn remove_dead_rows(&mut self) -> usize {
        let before = self.rows.len();
        for _ in 0..SWEEP_ROWS.min(self.rows.positions()) {
            self.swept = (self.swept + 1) % self.rows.positions();
            let position = self.swept as Position;
            if self.rows.is_used(position) && self.is_dead(self.rows.row(position)) {
                self.evict(position);
            }
        }
        before - self.rows.len()
    }

    fn limit(&mut self, max_bytes: u64) -> u64 {
        self.status.limit_bytes = max_bytes.min(self.share.allowance());
        self.status.limit_bytes
    }

    fn find_live(&mut self, key: &[u8]) -> Option<Position> {
        let position = self.rows.find(key)?;
        if !self.is_dead(self.rows.row(position)) {
            return Some(position);
        }
        self.evict(position);
        None
    }

    fn count_access(&mut self) -> UsageTime {
        self.accesses += 1;
        UsageTime::new(self.accesses, self.rows.len())
    }

    /// Samples a table that is not empty. Returns a dead row, or else the row that is least worth keeping.
    fn choose_victim(&mut self, evict: Evict) -> Position {
        let now = UsageTime::new(self.accesses, self.rows.len());
        let randoms: [u64; SAMPLES] = std::array::from_fn(|_| self.next_random());
        let rank = |position: &Position| {
            let row = self.rows.row(*position);
            (!self.is_dead(row), row.usage.rank(evict, now))
        };
        let samples = randoms.into_iter().map(|random| self.rows.sample(random));
        samples.min_by_key(rank).expect("the sample is not empty")
    }

    fn evict(&mut self, position: Position) {
        if self.is_dead(self.rows.row(position)) {
            self.share.counts().expirations.inc();
        } else {
            self.status.evictions += 1;
            self.share.counts().evictions.inc();
        }
        match planted(Bug::EvictionNotCopied) {
            true => drop(self.rows.remove(position)),
            false => self.remove(position),
        }
    }

    fn remove(&mut self, position: Position) {
        let row = self.rows.remove(position);
        self.share.set(self.rows.bytes());
        self.record_change(row.key());
    }

    fn record_change(&mut self, key: &[u8]) {
        self.backlog.take_if(|backlog| !backlog.record(key));
    }

    /// The SplitMix64 generator. It is seeded with the table's ID, so a simulation is reproducible.
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

pub(crate) fn to_wire(key: Bytes, row: &Row, with_value: bool) -> wire::Row {
    let value = if with_value { Bytes::copy_from_slice(row.value()) } else { Bytes::new() };
    wire::Row { key, value, stamp: row.stamp.0, expires_at_ms: row.expires_at_ms(), ..Default::default() }
}
