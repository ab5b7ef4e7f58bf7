//! Request deduplication, which makes retried writes idempotent (exactly-once execution).
//!
//! A client gives each write a sequence number. The shard stores the outcome of every applied write until the
//! client reports that it no longer waits for it. A retry therefore receives the original outcome and changes
//! nothing. The table is replicated state: every replica holds the same rows, and flushes and snapshots
//! include them.
//!
//! The table is bounded in clients, outcomes and bytes, because a client that exits never acknowledges its last
//! writes. When the table is full, all rows of the least recently active client are evicted, and the
//! eviction watermark `forgotten` rises to the timestamp of that client's last write. Each write carries
//! `first_seen`, the newest timestamp that its client knew at the first attempt. A write whose `first_seen`
//! is below the watermark may be a retry of an evicted write, so the shard responds "unknown" instead of
//! applying it. This check is sufficient because the leader gives each write a timestamp above its
//! `first_seen`, so the `first_seen` of every evicted write is below the watermark.
//!
//! An evicted client that writes again gets a new row, which stores the current watermark as `since`. The new
//! row has no record of the client's earlier writes, so a write whose `first_seen` is below `since` also
//! receives "unknown".
//!
//! The table stores every outcome that is final for the client: applied, condition failed, not a number, and
//! overflow. If failed conditions were not stored, a delayed first attempt could arrive after its retry had
//! failed, and find that the condition now holds. Rejections that only make the client retry (epoch, bounds,
//! timestamp) are not final and are not stored.
//!
//! ## Invariants and what guards each
//!
//! - A write that was applied or has failed permanently is never evaluated again: guarded by
//!   `tests::retry_gets_the_original_outcome`, `tests::failed_condition_is_a_final_outcome`,
//!   `tests::acknowledged_outcome_is_dropped_and_its_retry_rejected`.
//! - A write that may be a retry of an evicted write is not applied: guarded by
//!   `tests::evicted_client_gets_unknown_and_new_client_does_not`,
//!   `tests::recreated_row_rejects_writes_from_before_its_eviction`,
//!   `cluster::node::write_timestamp_exceeds_what_its_client_has_seen`.
//! - Both guarantees still hold after two tables are merged: guarded by
//!   `tests::merged_table_detects_duplicates_from_both_tables`.
//! - The table is bounded and identical on every replica: guarded by `tests::the_window_is_bounded`,
//!   `tests::departed_clients_leave_a_bounded_number_of_bytes`, `tests::stored_form_round_trips`,
//!   `node::store::tests::versions::digest_does_not_depend_on_flush_timing`.

mod kept_outcome;
mod window;

use std::collections::{BTreeMap, BTreeSet};

use crate::clock::time::Timestamp;
use crate::version::ClusterVersion;
use crate::wire::{self, Identity, Outcome, Refusal};
use kept_outcome::KeptOutcome;
use window::OutcomeWindow;

/// Maximum number of clients in a shard's table.
pub const CLIENTS_MAX: usize = 4096;
/// Maximum number of outcomes in a shard's table, over all clients.
pub const OUTCOMES_MAX: usize = 65_536;
/// Maximum size of the results, keys and values in those outcomes, in bytes.
pub const OUTCOMES_MAX_BYTES: usize = 4 << 20;
/// From this version on, [`OUTCOMES_MAX_BYTES`] applies, and repeated results are stored as a count.
const COMPACT_OUTCOMES_SINCE: ClusterVersion = ClusterVersion(6);
/// Maximum number of stored results per write. It is the most that a non-transactional write can have.
const RESULTS_KEPT_MAX: usize = 1024;
/// Maximum size of the existing value that is stored with a failed condition, in bytes.
pub const VALUE_KEPT_MAX_BYTES: usize = 1024;
/// How far a client's sequence number can be ahead of the lowest one that the client still waits for.
pub const WINDOW_MAX: u64 = 4096;

/// The deduplication table of one shard: the outcomes of each client's recent writes.
#[derive(Clone, Debug, Default)]
pub struct DedupTable {
    clients: BTreeMap<u64, ClientRows>,
    /// The eviction order. Each client appears once, with a timestamp at or below that of its last write.
    /// Entries are updated lazily during eviction, not on every write.
    by_touch: BTreeSet<(Timestamp, u64)>,
    outcomes: usize,
    bytes: usize,
    forgotten: Timestamp,
}

/// Compares only the replicated state; `by_touch` is derived from it.
impl PartialEq for DedupTable {
    fn eq(&self, other: &DedupTable) -> bool {
        (&self.clients, self.forgotten) == (&other.clients, other.forgotten)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct ClientRows {
    lowest_awaited: u64,
    touched: Timestamp,
    since: Timestamp,
    outcomes: OutcomeWindow,
}

/// The size of a deduplication table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DedupTableSize {
    /// The number of clients.
    pub clients: usize,
    /// The number of stored outcomes.
    pub outcomes: usize,
}

/// The result of the duplicate check that precedes the evaluation of a write.
#[derive(Clone, Debug, PartialEq)]
pub enum DedupVerdict {
    /// The write has never been applied and must be evaluated.
    Fresh,
    /// The write is a duplicate, and this is its original outcome.
    Repeat(Outcome),
    /// The write must be rejected without being evaluated.
    Refused(Refusal),
}

impl DedupTable {
    /// Checks whether a write is a duplicate, using only its identity.
    pub fn check(&self, identity: &Identity) -> DedupVerdict {
        let client = self.clients.get(&identity.client);
        if let Some(outcome) = client.and_then(|rows| rows.outcomes.get(identity.sequence)) {
            return DedupVerdict::Repeat(outcome.expand());
        }
        if identity.sequence < identity.lowest_awaited
            || identity.sequence - identity.lowest_awaited >= WINDOW_MAX
        {
            return DedupVerdict::Refused(Refusal::Invalid);
        }
        match client {
            Some(rows) if identity.sequence < rows.lowest_awaited => {
                DedupVerdict::Refused(Refusal::Superseded)
            }
            Some(rows) if Timestamp(identity.first_seen) < rows.since => {
                DedupVerdict::Refused(Refusal::Forgotten)
            }
            Some(_) => DedupVerdict::Fresh,
            None if Timestamp(identity.first_seen) < self.forgotten => {
                DedupVerdict::Refused(Refusal::Forgotten)
            }
            None => DedupVerdict::Fresh,
        }
    }

    /// Returns the stored outcome of a write, if the table still has it.
    pub fn outcome(&self, client: u64, sequence: u64) -> Option<Outcome> {
        self.clients.get(&client)?.outcomes.get(sequence).map(KeptOutcome::expand)
    }

    /// Records the outcome of the write `identity`, which was evaluated at `stamp`. Evicts clients if the
    /// table is full.
    pub fn record(
        &mut self,
        identity: &Identity,
        stamp: Timestamp,
        outcome: &Outcome,
        version: ClusterVersion,
    ) {
        let since = self.forgotten;
        let rows = self.clients.entry(identity.client).or_insert_with(|| {
            self.by_touch.insert((stamp, identity.client));
            ClientRows { since, touched: stamp, ..ClientRows::default() }
        });
        rows.touched = rows.touched.max(stamp);
        rows.lowest_awaited = rows.lowest_awaited.max(identity.lowest_awaited);
        self.outcomes -= rows.outcomes.len();
        self.bytes -= rows.outcomes.bytes();
        rows.outcomes.drop_below(rows.lowest_awaited);
        if let Some(kept) = final_outcome(outcome) {
            rows.outcomes.insert(identity.sequence, KeptOutcome::new(kept));
        }
        self.outcomes += rows.outcomes.len();
        self.bytes += rows.outcomes.bytes();
        self.evict(version);
    }

    /// Returns the number of clients and outcomes in the table.
    pub fn size(&self) -> DedupTableSize {
        DedupTableSize { clients: self.clients.len(), outcomes: self.outcomes }
    }

    /// Returns the highest timestamp of any evicted write.
    pub fn eviction_watermark(&self) -> Timestamp {
        self.forgotten
    }

    /// Returns the rows in their stored form, sorted by client.
    pub fn to_wire(&self, version: ClusterVersion) -> Vec<wire::Client> {
        let is_compact = version >= COMPACT_OUTCOMES_SINCE;
        let remembered = |rows: &ClientRows| {
            rows.outcomes.iter().map(|(sequence, kept)| kept.to_wire(*sequence, is_compact)).collect()
        };
        self.clients
            .iter()
            .map(|(client, rows)| wire::Client {
                client: *client,
                lowest_awaited: rows.lowest_awaited,
                touched: rows.touched.0,
                since: rows.since.0,
                remembered: remembered(rows),
            })
            .collect()
    }

    /// Rebuilds a table from its stored form.
    pub fn from_wire(clients: Vec<wire::Client>, forgotten: Timestamp) -> DedupTable {
        let mut table = DedupTable { forgotten, ..DedupTable::default() };
        for stored in clients {
            let mut outcomes = OutcomeWindow::default();
            for row in stored.remembered {
                outcomes.insert(row.sequence, KeptOutcome::from_wire(row));
            }
            let touched = Timestamp(stored.touched);
            table.outcomes += outcomes.len();
            table.bytes += outcomes.bytes();
            table.by_touch.insert((touched, stored.client));
            let since = Timestamp(stored.since);
            let rows = ClientRows { lowest_awaited: stored.lowest_awaited, touched, since, outcomes };
            table.clients.insert(stored.client, rows);
        }
        table
    }

    /// Merges in the table of another shard whose keys this shard takes over. If only one table knows a
    /// client, the other table may have evicted it, so that table's watermark applies to the client.
    pub fn merge(&mut self, other: &DedupTable, version: ClusterVersion) {
        for (client, rows) in &mut self.clients {
            if !other.clients.contains_key(client) {
                rows.since = rows.since.max(other.forgotten);
            }
        }
        for (client, theirs) in &other.clients {
            let unknown = ClientRows { since: self.forgotten, ..ClientRows::default() };
            let rows = self.clients.entry(*client).or_insert(unknown);
            rows.lowest_awaited = rows.lowest_awaited.max(theirs.lowest_awaited);
            rows.touched = rows.touched.max(theirs.touched);
            rows.since = rows.since.max(theirs.since);
            for (sequence, outcome) in theirs.outcomes.iter() {
                if rows.outcomes.get(*sequence).is_none() {
                    rows.outcomes.insert(*sequence, outcome.clone());
                }
            }
            rows.outcomes.drop_below(rows.lowest_awaited);
        }
        self.forgotten = self.forgotten.max(other.forgotten);
        self.outcomes = self.clients.values().map(|rows| rows.outcomes.len()).sum();
        self.bytes = self.clients.values().map(|rows| rows.outcomes.bytes()).sum();
        self.by_touch = self.clients.iter().map(|(client, rows)| (rows.touched, *client)).collect();
        self.evict(version);
    }

    fn evict(&mut self, version: ClusterVersion) {
        let max_bytes = if version >= COMPACT_OUTCOMES_SINCE { OUTCOMES_MAX_BYTES } else { usize::MAX };
        while self.clients.len() > CLIENTS_MAX || self.outcomes > OUTCOMES_MAX || self.bytes > max_bytes {
            let Some((indexed_at, client)) = self.by_touch.pop_first() else { return };
            let rows = &self.clients[&client];
            if rows.touched > indexed_at {
                self.by_touch.insert((rows.touched, client));
                continue;
            }
            self.outcomes -= rows.outcomes.len();
            self.bytes -= rows.outcomes.bytes();
            self.forgotten = self.forgotten.max(indexed_at);
            self.clients.remove(&client);
        }
    }
}

/// Returns the part of an outcome that the table stores, or `None` if the outcome is not final for the
/// client.
fn final_outcome(outcome: &Outcome) -> Option<Outcome> {
    use wire::outcome::Kind;
    match outcome.kind.as_ref()? {
        Kind::Applied(applied) => Some(match fits_in_table(applied) {
            true => outcome.clone(),
            false => Outcome { stamp: outcome.stamp, kind: Some(Kind::Applied(truncate_results(applied))) },
        }),
        Kind::ConditionFailed(failed) => {
            let mut kept = failed.clone();
            if kept.value.len() > VALUE_KEPT_MAX_BYTES {
                (kept.value, kept.value_left_out) = (Default::default(), true);
            }
            Some(Outcome { stamp: outcome.stamp, kind: Some(Kind::ConditionFailed(kept)) })
        }
        Kind::Refused(refused) => match refused.reason() {
            Refusal::NotANumber | Refusal::Overflow => Some(outcome.clone()),
            _ => None,
        },
        Kind::Conflict(_) | Kind::BoundExceeded(_) => Some(outcome.clone()),
        Kind::Prepared(_) | Kind::Ended(_) | Kind::Locked(_) | Kind::Resolved(_) => None,
    }
}

/// Returns true if the results are small enough to be stored in full, as those of every non-transactional
/// write are.
fn fits_in_table(applied: &wire::Applied) -> bool {
    let found = applied.results.iter().filter_map(|result| result.found.as_ref());
    applied.results.len() <= RESULTS_KEPT_MAX
        && found.map(|found| found.value.len()).sum::<usize>() <= VALUE_KEPT_MAX_BYTES
}

/// Returns the reduced form in which numerous or large results are stored.
fn truncate_results(applied: &wire::Applied) -> wire::Applied {
    let without_found =
        |result: &wire::Result| wire::Result { existed: result.existed, number: result.number, found: None };
    let results = match applied.results.len() {
        0..=RESULTS_KEPT_MAX => applied.results.iter().map(without_found).collect(),
        _ => Vec::new(),
    };
    wire::Applied { results, otherwise: applied.otherwise, results_left_out: true }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    const VERSION: ClusterVersion = COMPACT_OUTCOMES_SINCE;

    fn identity(client: u64, sequence: u64, first_seen: u64, lowest_awaited: u64) -> Identity {
        Identity { client, sequence, first_seen, lowest_awaited }
    }

    fn applied(stamp: u64) -> Outcome {
        Outcome { stamp, kind: Some(wire::outcome::Kind::Applied(wire::Applied::default())) }
    }

    #[test]
    fn retry_gets_the_original_outcome() {
        // A retry without an identity would be applied twice.
        let mut table = DedupTable::default();
        let first = identity(7, 1, 10, 1);
        assert_eq!(table.check(&first), DedupVerdict::Fresh);
        table.record(&first, Timestamp(11), &applied(11), VERSION);
        assert_eq!(table.check(&first), DedupVerdict::Repeat(applied(11)));
    }

    #[test]
    fn acknowledged_outcome_is_dropped_and_its_retry_rejected() {
        let mut table = DedupTable::default();
        table.record(&identity(7, 1, 10, 1), Timestamp(11), &applied(11), VERSION);
        table.record(&identity(7, 2, 11, 2), Timestamp(12), &applied(12), VERSION);
        assert_eq!(table.check(&identity(7, 1, 10, 1)), DedupVerdict::Refused(Refusal::Superseded));
        assert_eq!(table.eviction_watermark(), Timestamp::ZERO);
    }

    #[test]
    fn evicted_client_gets_unknown_and_new_client_does_not() {
        let mut table = DedupTable::default();
        for client in 0..=CLIENTS_MAX as u64 {
            let stamp = 100 + client;
            table.record(&identity(client, 1, stamp - 1, 1), Timestamp(stamp), &applied(stamp), VERSION);
        }
        assert_eq!(table.eviction_watermark(), Timestamp(100));
        assert_eq!(table.check(&identity(0, 1, 99, 1)), DedupVerdict::Refused(Refusal::Forgotten));
        assert_eq!(table.check(&identity(u64::MAX, 1, 100, 1)), DedupVerdict::Fresh);
    }

    #[test]
    fn merged_table_detects_duplicates_from_both_tables() {
        let (mut left, mut right) = (DedupTable::default(), DedupTable::default());
        left.record(&identity(7, 1, 10, 1), Timestamp(11), &applied(11), VERSION);
        right.record(&identity(7, 2, 11, 1), Timestamp(12), &applied(12), VERSION);
        right.record(&identity(8, 1, 11, 1), Timestamp(13), &applied(13), VERSION);
        left.record(&identity(9, 4, 13, 4), Timestamp(14), &applied(14), VERSION);
        right.forgotten = Timestamp(12);
        left.merge(&right, VERSION);
        assert_eq!(left.check(&identity(7, 1, 10, 1)), DedupVerdict::Repeat(applied(11)));
        assert_eq!(left.check(&identity(7, 2, 11, 1)), DedupVerdict::Repeat(applied(12)));
        assert_eq!(left.check(&identity(8, 1, 11, 1)), DedupVerdict::Repeat(applied(13)));
        assert_eq!(left.size(), DedupTableSize { clients: 3, outcomes: 4 });
        assert_eq!(left.eviction_watermark(), Timestamp(12));
        // The right table may have evicted writes of this client, which only the left table knows.
        let old = identity(9, 5, 11, 4);
        assert_eq!(left.check(&old), DedupVerdict::Refused(Refusal::Forgotten));
        assert_eq!(left.check(&identity(9, 5, 12, 4)), DedupVerdict::Fresh);
        let stored = DedupTable::from_wire(left.to_wire(VERSION), left.eviction_watermark());
        assert_eq!(stored, left);
        // An outcome is dropped if either table shows that the client no longer waits for it.
        let mut third = DedupTable::default();
        third.record(&identity(7, 3, 20, 3), Timestamp(21), &applied(21), VERSION);
        left.merge(&third, VERSION);
        assert_eq!(left.check(&identity(7, 2, 11, 1)), DedupVerdict::Refused(Refusal::Superseded));
        assert_eq!(left.size().outcomes, 3);
    }

    #[test]
    fn merged_table_stays_bounded() {
        let (mut left, mut right) = (DedupTable::default(), DedupTable::default());
        for client in 0..CLIENTS_MAX as u64 {
            left.record(
                &identity(client, 1, 99, 1),
                Timestamp(100 + client),
                &applied(100 + client),
                VERSION,
            );
            let other = 1_000_000 + client;
            right.record(
                &identity(other, 1, 99, 1),
                Timestamp(100 + client),
                &applied(100 + client),
                VERSION,
            );
        }
        left.merge(&right, VERSION);
        assert_eq!(left.size().clients, CLIENTS_MAX);
        assert!(left.eviction_watermark() >= Timestamp(100 + CLIENTS_MAX as u64 / 2 - 1));
    }

    #[test]
    fn least_recently_active_client_is_evicted_first() {
        let mut table = DedupTable::default();
        let clients = CLIENTS_MAX as u64;
        for client in 0..clients {
            table.record(
                &identity(client, 1, 100, 1),
                Timestamp(101 + client),
                &applied(101 + client),
                VERSION,
            );
        }
        // The first client has written again, so it stays and the second client is evicted.
        table.record(&identity(0, 2, 9_000, 2), Timestamp(9_001), &applied(9_001), VERSION);
        table.record(&identity(clients, 1, 9_000, 1), Timestamp(9_002), &applied(9_002), VERSION);
        assert_eq!(table.eviction_watermark(), Timestamp(102));
        assert_eq!(table.check(&identity(0, 2, 9_000, 2)), DedupVerdict::Repeat(applied(9_001)));
        assert_eq!(table.check(&identity(1, 1, 100, 1)), DedupVerdict::Refused(Refusal::Forgotten));
    }

    #[test]
    fn recreated_row_rejects_writes_from_before_its_eviction() {
        let mut table = DedupTable::default();
        let lost = identity(0, 1, 50, 1);
        table.record(&lost, Timestamp(60), &applied(60), VERSION);
        for client in 1..=CLIENTS_MAX as u64 {
            table.record(
                &identity(client, 1, 100, 1),
                Timestamp(100 + client),
                &applied(100 + client),
                VERSION,
            );
        }
        table.record(&identity(0, 2, 9_000, 1), Timestamp(9_001), &applied(9_001), VERSION);
        assert_eq!(table.check(&lost), DedupVerdict::Refused(Refusal::Forgotten));
        assert_eq!(table.check(&identity(0, 3, 9_000, 1)), DedupVerdict::Fresh);
    }

    #[test]
    fn failed_condition_is_a_final_outcome() {
        let mut table = DedupTable::default();
        for (length, left_out) in [(10, false), (VALUE_KEPT_MAX_BYTES + 1, true)] {
            let failed =
                wire::ConditionFailed { present: true, value: vec![7; length].into(), ..Default::default() };
            let outcome = Outcome { stamp: 0, kind: Some(wire::outcome::Kind::ConditionFailed(failed)) };
            let write_id = identity(7, length as u64, 10, length as u64);
            table.record(&write_id, Timestamp(11 + length as u64), &outcome, VERSION);
            let DedupVerdict::Repeat(kept) = table.check(&write_id) else { panic!() };
            let Some(wire::outcome::Kind::ConditionFailed(kept)) = kept.kind else { panic!() };
            assert_eq!((kept.value_left_out, kept.value.is_empty()), (left_out, left_out));
        }
    }

    /// An outcome with 1,000 results, whose numbers `number` gives by position.
    fn large(stamp: u64, number: impl Fn(i64) -> i64) -> Outcome {
        let results = (0..1000).map(|n| wire::Result { number: number(n), ..Default::default() }).collect();
        let applied = wire::Applied { results, ..Default::default() };
        Outcome { stamp, kind: Some(wire::outcome::Kind::Applied(applied)) }
    }

    fn stored_bytes(table: &DedupTable, version: ClusterVersion) -> usize {
        table.to_wire(version).iter().map(Message::encoded_len).sum()
    }

    #[test]
    fn departed_clients_leave_a_bounded_number_of_bytes() {
        let (mut equal, mut distinct) = (DedupTable::default(), DedupTable::default());
        let clients = 1..=CLIENTS_MAX as u64;
        for n in clients.clone() {
            equal.record(&identity(n, 1, n - 1, 1), Timestamp(n), &large(n, |_| 0), VERSION);
        }
        assert_eq!(equal.size().clients, CLIENTS_MAX);
        assert!(stored_bytes(&equal, VERSION) < 64 * CLIENTS_MAX);
        assert_eq!(equal.check(&identity(1, 1, 0, 1)), DedupVerdict::Repeat(large(1, |_| 0)));

        for n in clients.take(400) {
            distinct.record(&identity(n, 1, n - 1, 1), Timestamp(n), &large(n, |n| n), VERSION);
        }
        assert_eq!(distinct.size().clients, OUTCOMES_MAX_BYTES / 24_000);
        assert_eq!(distinct.check(&identity(1, 1, 0, 1)), DedupVerdict::Refused(Refusal::Forgotten));
        assert_eq!(distinct.check(&identity(400, 1, 399, 1)), DedupVerdict::Repeat(large(400, |n| n)));
    }

    #[test]
    fn earlier_version_stores_every_result_and_has_no_byte_limit() {
        let (mut table, old) = (DedupTable::default(), ClusterVersion(5));
        let outcome = |stamp| large(stamp, |n| n.min(900));
        for n in 1..=400 {
            table.record(&identity(n, 1, n - 1, 1), Timestamp(n), &outcome(n), old);
        }
        let expected = wire::CachedOutcome { sequence: 1, outcome: Some(outcome(1)), repeated_results: 0 };
        assert_eq!(table.to_wire(old)[0].remembered, [expected]);
        for version in [old, VERSION] {
            let copy = DedupTable::from_wire(table.to_wire(version), Timestamp::ZERO);
            assert_eq!((&copy, copy.bytes), (&table, table.bytes));
        }
        table.merge(&DedupTable::default(), VERSION);
        assert!(table.bytes <= OUTCOMES_MAX_BYTES && table.size().clients > 100);
    }

    #[test]
    fn the_window_is_bounded() {
        let table = DedupTable::default();
        assert_eq!(table.check(&identity(1, WINDOW_MAX + 1, 0, 1)), DedupVerdict::Refused(Refusal::Invalid));
        assert_eq!(table.check(&identity(1, WINDOW_MAX, 0, 1)), DedupVerdict::Fresh);
    }

    #[test]
    fn stored_form_round_trips() {
        let mut table = DedupTable::default();
        for n in 1..200u64 {
            table.record(
                &identity(n % 5, n, n, n.saturating_sub(20)),
                Timestamp(n + 1),
                &applied(n + 1),
                VERSION,
            );
        }
        let copy = DedupTable::from_wire(table.to_wire(VERSION), table.eviction_watermark());
        assert_eq!(copy, table);
    }
}
