//! The life cycle of one replica's table: which table, if any, is allowed to serve a term.
//!
//! | state | a confirmed request | next state |
//! |---|---|---|
//! | empty | adopts the copy from the previous term, or creates a table | open |
//! | open | is executed | released by a handover; empty in a new term or after a tier change |
//! | released | is redirected | empty in a new term |

use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::TableOffer;

use super::budget::TableBudget;
use super::copy::{CopyFailed, NextChunk};
use super::rows::RowSet;
use super::table::Table;

/// Holds a replica's table, and the copy that it may adopt.
pub struct Slot {
    budget: Arc<TableBudget>,
    /// The highest term seen. No table is ever opened for a lower one.
    term: u64,
    table: Option<Table>,
    is_released: bool,
    /// A released copy, and the term in which it was released.
    copy: Option<(u64, Table)>,
    garbage: Vec<RowSet>,
}

/// Why no table serves a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The term has ended, or its table was released.
    NotLeader,
    /// The shard is not in the memory tier.
    OnDisk,
}

impl Slot {
    pub fn new(budget: Arc<TableBudget>) -> Slot {
        Slot { budget, term: 0, table: None, is_released: false, copy: None, garbage: Vec::new() }
    }

    /// Returns the table of `term`. This replica must have been the leader of that term, and `shard` must include every
    /// entry of earlier terms and be at least as new as in any earlier call.
    pub fn open(&mut self, term: u64, shard: &ShardState, now: Timestamp) -> Result<&mut Table, Closed> {
        self.observe(term, shard);
        if !shard.tier.is_memory() {
            return Err(Closed::OnDisk);
        }
        let ignores_release = planted(Bug::ReleasedTableServes) && self.table.is_some();
        if term < self.term || self.is_released && !ignores_release {
            return Err(Closed::NotLeader);
        }
        if self.table.is_none() {
            self.table = Some(self.adopt_or_create(shard, now));
        }
        let table = self.table.as_mut().expect("a table was just created");
        table.catch_up(&shard.tier, now);
        Ok(table)
    }

    /// Discards the table and the copy if the term or the shard's tier has moved on.
    pub fn observe(&mut self, term: u64, shard: &ShardState) {
        let is_new_term = term > self.term;
        if is_new_term {
            (self.term, self.is_released) = (term, false);
        }
        let is_other_tier =
            |table: &Table| !shard.tier.is_memory() || table.since_epoch != shard.tier.since_epoch;
        let is_over = is_new_term && !planted(Bug::TableOutlivesTerm);
        let table = self.table.take_if(|table| is_over || is_other_tier(table));
        let is_old = |from: u64| from + 1 < self.term && !planted(Bug::OldCopyAdopted);
        // A copy that arrives after this term's table was created can never be adopted.
        let is_late = |from: u64| from < self.term && self.table.is_some();
        let copy = self.copy.take_if(|(from, table)| is_old(*from) || is_late(*from) || is_other_tier(table));
        self.garbage.extend(table.into_iter().chain(copy.map(|(_, table)| table)).map(|table| table.rows));
    }

    /// Discards a copy that can no longer be adopted, because another replica leads `term`.
    pub fn observe_other_leader(&mut self, term: u64) {
        let copy = self.copy.take_if(|(from, _)| *from < term && !planted(Bug::OldCopyAdopted));
        self.garbage.extend(copy.map(|(_, table)| table.rows));
    }

    /// The table, for monitoring. Requests must use [`Slot::open`].
    pub fn table(&self) -> Option<&Table> {
        self.table.as_ref()
    }

    /// Returns true if this replica must serve nothing more in `term`.
    pub fn is_released(&self, term: u64) -> bool {
        self.is_released && self.term == term
    }

    /// Returns true if the slot holds no rows.
    pub fn is_empty(&self) -> bool {
        self.table.is_none() && self.copy.is_none() && self.garbage.is_empty()
    }

    /// Returns the next chunk of the offered table. After a release, the chunk that catches up is the last one.
    pub fn next_chunk(&mut self, offer: &TableOffer, is_late: bool) -> Result<NextChunk, CopyFailed> {
        let is_released = self.is_released;
        let table = self.offered(offer).ok_or(CopyFailed)?;
        let mut next = table.next_chunk(is_late)?;
        if is_released && next.is_caught_up {
            next.chunk.release = Some(std::mem::take(&mut table.retries).into_wire());
            table.backlog = None;
        }
        Ok(next)
    }

    /// Closes the offered table for the rest of its term.
    pub fn release(&mut self, offer: &TableOffer) -> Result<(), CopyFailed> {
        self.offered(offer).filter(|table| table.backlog.is_some()).ok_or(CopyFailed)?;
        self.is_released = true;
        Ok(())
    }

    /// Ends a handover. A table that was not released keeps serving.
    pub fn end_copy(&mut self, offer: &TableOffer) {
        let Some(table) = self.offered(offer) else { return };
        table.backlog = None;
        let released = self.table.take_if(|_| self.is_released);
        self.garbage.extend(released.map(|table| table.rows));
        self.is_released &= !planted(Bug::ReleaseForgotten);
    }

    /// Keeps a copy that the leader of `term` has released.
    pub fn accept_copy(&mut self, term: u64, copy: Table) {
        let is_newest = self.copy.as_ref().is_none_or(|(from, _)| *from < term);
        let unused = if is_newest { self.copy.replace((term, copy)).map(|(_, old)| old) } else { Some(copy) };
        self.garbage.extend(unused.map(|table| table.rows));
    }

    /// Discards a copy that was not released.
    pub fn reject_copy(&mut self, copy: Table) {
        self.garbage.push(copy.rows);
    }

    /// Takes the rows of discarded tables. Dropping millions of rows is slow, so do that without holding a lock.
    pub fn take_garbage(&mut self) -> Option<impl Send + use<>> {
        (!self.garbage.is_empty()).then(|| std::mem::take(&mut self.garbage))
    }

    fn offered(&mut self, offer: &TableOffer) -> Option<&mut Table> {
        self.table.as_mut().filter(|table| self.term == offer.term && table.id == offer.table)
    }

    fn adopt_or_create(&mut self, shard: &ShardState, now: Timestamp) -> Table {
        // `observe` has discarded any copy from before the previous term.
        if let Some((_, table)) = self.copy.take_if(|(from, _)| *from < self.term) {
            self.budget.counts.adopted.inc();
            return table;
        }
        self.budget.counts.created.inc();
        // The first three numbers identify the table within a cluster. The time distinguishes recovered clusters.
        let seed = [shard.shard.0, self.term, shard.tier.since_epoch, now.0].map(u64::to_le_bytes);
        let hash = blake3::hash(seed.as_flattened());
        let id = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")).max(1);
        Table::new(id, shard.tier.since_epoch, shard.tier.splits, &self.budget)
    }
}
