//! The inputs and the result of one operation, and its access to version vectors.

use std::sync::LazyLock;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::class::{Class, Writes};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{AvailableWrite, DeadLetter, DeadLetterReason, LaneOperation, VersionKind};

use crate::keys;
use crate::rows::{Need, Row, Rows, Stop};
use crate::vector::{Context, Vector};
use crate::write::{self, Refusal};

/// Everything besides the rows on which the effect of an operation depends.
pub struct Execution<'a> {
    pub operation: &'a LaneOperation,
    pub key: &'a Key,
    /// Version vectors are used only if the class has `writes=available`.
    pub class: &'a Class,
    pub context: Context,
    pub now_ms: u64,
    /// A random generation, in case the operation creates a collection.
    pub generation: u64,
}

/// The result of an operation that took effect, or lost a conflict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Done {
    pub number: i64,
    pub stream_id: String,
    pub conflicts: u64,
}

impl Done {
    pub(super) fn with(number: i64) -> Done {
        Done { number, ..Done::default() }
    }
}

impl<'a> Execution<'a> {
    /// An execution that supersedes all earlier writes.
    pub fn ordinary(
        operation: &'a LaneOperation,
        key: &'a Key,
        class: &'a Class,
        node: u64,
        now_ms: u64,
    ) -> Self {
        let context = Context { node, observed: Timestamp::MAX, time_ms: now_ms };
        Execution { operation, key, class, context, now_ms, generation: 0 }
    }

    pub fn write(&self) -> &'a AvailableWrite {
        static EMPTY: LazyLock<AvailableWrite> = LazyLock::new(AvailableWrite::default);
        self.operation.write.as_ref().unwrap_or(&EMPTY)
    }

    /// The dead letter for this operation.
    pub fn letter(&self, refusal: Refusal) -> DeadLetter {
        DeadLetter {
            number: 0,
            write: self.operation.write.clone(),
            node: self.context.node,
            accepted_ms: self.operation.accepted_ms,
            user: self.operation.user.clone().unwrap_or_default(),
            reason: refusal.reason.into(),
            message: refusal.message,
        }
    }

    fn has_vectors(&self) -> bool {
        self.class.writes == Writes::Available
    }

    /// The end of the write's time to live, counted from `start_ms`.
    pub(super) fn expiry_from(&self, start_ms: u64) -> Option<u64> {
        Some(self.write().ttl_ms).filter(|ttl_ms| *ttl_ms > 0).map(|ttl_ms| start_ms.saturating_add(ttl_ms))
    }

    /// Requires the key's row and the vectors of the key and of the elements that the write names.
    pub(super) fn prefetch(&self, rows: &Rows) -> Result<(), Need> {
        let items = write::items(self.write());
        let (names, step) = match self.write().change {
            Some(Change::PushFront(_) | Change::PushBack(_) | Change::StreamAppend(_)) => (&[][..], 1),
            Some(Change::MapPut(_)) => (items, 2),
            _ => (items, 1),
        };
        let elements = names.iter().step_by(step).map(|name| Some(&name[..])).chain([None]);
        let vectors = elements.filter(|_| self.has_vectors()).map(|element| keys::vector(self.key, element));
        rows.require(vectors.chain([self.key.clone()]))
    }

    pub(super) fn vector(&self, rows: &Rows, element: Option<&Bytes>) -> Result<Vector, Stop> {
        if !self.has_vectors() {
            return Ok(Vector::default());
        }
        let Some(row) = rows.get(&keys::vector(self.key, element.map(|name| &name[..])))? else {
            return Ok(Vector::default());
        };
        let corrupt =
            || Refusal::new(DeadLetterReason::DeadInvalid, "the key's version vector is corrupt").into();
        Vector::decode(&row.value, row.stamp).ok_or_else(corrupt)
    }

    pub(super) fn set_vector(&self, rows: &mut Rows, element: Option<&Bytes>, vector: Vector) {
        if self.has_vectors() {
            // A vector outlives every operation that may not have observed it; see `write::check_age`.
            let expires_at_ms = Some(self.now_ms + 2 * self.class.offline_max_ms);
            let row = vector.encode().map(|value| Row::new(value, RowKind::Value, expires_at_ms));
            rows.set(keys::vector(self.key, element.map(|name| &name[..])), row);
        }
    }

    /// Adds this write to a vector.
    pub(super) fn record(
        &self,
        rows: &mut Rows,
        element: Option<&Bytes>,
        kind: VersionKind,
    ) -> Result<(), Stop> {
        let mut vector = self.vector(rows, element)?;
        vector.record(&self.context, kind);
        self.set_vector(rows, element, vector);
        Ok(())
    }
}
