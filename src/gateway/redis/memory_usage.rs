//! Memory accounting for transactions. The estimates are charged to a connection's reservation.

use std::sync::atomic::{AtomicUsize, Ordering};

use nodenomad_client::{Cause, Error, FoundRow};
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::data::row::RowKind;

/// The maximum number of bytes that a command or a whole `MULTI` block can read. They stay in memory until
/// the reply is complete.
pub const READ_MAX_BYTES: usize = 64 << 20;
/// A written or published byte is copied into the log entry and into a message for each of two other nodes.
pub const WRITE_COPIES: usize = 3;
/// The memory that each key takes in a transaction's tables.
pub const KEY_OVERHEAD_BYTES: usize = 256;
/// Decoding a collection page with small entries multiplies its size by about this factor.
const DECODED_FACTOR: usize = 8;
/// A larger page holds a single value.
const DECODED_MAX_BYTES: usize = 4 << 10;

/// Counts bytes against [`READ_MAX_BYTES`].
#[derive(Default)]
pub struct ReadLimit(AtomicUsize);

/// The memory of one transaction.
#[derive(Default)]
pub struct TxnMemory {
    /// `None` outside a node, where there is no budget.
    memory: Option<Reservation>,
    /// The part of the total that earlier connections in the same transaction have reserved.
    reserved_by_others: usize,
    /// Rows that were read, replies and messages.
    retained_bytes: AtomicUsize,
    /// The keys and values that would be committed now.
    pub written_bytes: usize,
}

/// The memory that a collection page of this size takes once it is read and decoded.
pub fn page_memory_bytes(stored_bytes: usize) -> usize {
    stored_bytes + DECODED_FACTOR * stored_bytes.min(DECODED_MAX_BYTES)
}

impl ReadLimit {
    pub fn total(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub fn reset_to(&mut self, bytes: usize) {
        *self.0.get_mut() = bytes;
    }

    /// Adds `bytes` to the count and returns the total, or fails if it exceeds the limit.
    pub fn add(&self, bytes: usize) -> Result<usize, Error> {
        let total = self.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if total > READ_MAX_BYTES {
            Err(Error::Invalid(Cause::TransactionBytes { max: READ_MAX_BYTES }))
        } else {
            Ok(total)
        }
    }
}

impl TxnMemory {
    /// Charges all further growth to this reservation.
    pub fn charge_to(&mut self, memory: &Reservation) {
        (self.memory, self.reserved_by_others) = (Some(memory.clone()), self.total_bytes());
    }

    /// The most memory that the transaction can get, if there is a limit.
    pub fn budget_bytes(&self) -> Option<usize> {
        self.memory.as_ref().map(Reservation::budget_bytes)
    }

    /// Charges memory that stays until the transaction ends.
    pub fn retain(&self, bytes: usize) -> Result<(), Error> {
        self.retained_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.reserve(0)
    }

    pub fn retain_rows(&self, rows: &[Option<FoundRow>]) -> Result<(), Error> {
        let memory_bytes = |row: &FoundRow| match (row.kind, row.value.value.len()) {
            (RowKind::Value, bytes) => bytes,
            // A script that visits many collections in turn has only one of them decoded at a time.
            (RowKind::Collection, bytes) if rows.len() == 1 => bytes,
            (_, bytes) => page_memory_bytes(bytes),
        };
        self.retain(rows.len() * KEY_OVERHEAD_BYTES + rows.iter().flatten().map(memory_bytes).sum::<usize>())
    }

    /// Grows the reservation to cover the total plus `transient_bytes`.
    pub fn reserve(&self, transient_bytes: usize) -> Result<(), Error> {
        let bytes = self.total_bytes().saturating_sub(self.reserved_by_others) + transient_bytes;
        Ok(self.memory.as_ref().map_or(Ok(()), |memory| memory.try_grow(bytes))?)
    }

    /// Shrinks the reservation to at most the total plus `transient_bytes`.
    pub fn shrink(&self, transient_bytes: usize) {
        let bytes = self.total_bytes().saturating_sub(self.reserved_by_others) + transient_bytes;
        self.memory.iter().for_each(|memory| _ = memory.shrink(bytes));
    }

    fn total_bytes(&self) -> usize {
        self.retained_bytes.load(Ordering::Relaxed) + WRITE_COPIES * self.written_bytes
    }
}
