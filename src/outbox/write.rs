//! The limits of one available write, and the reasons for which a write is refused or dead-lettered.

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::class::Class;
use nodenomad_model::reason;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{AvailableWrite, DeadLetterReason, LaneOperation};
use prost::Message;

/// Maximum number of writes in one request.
pub const WRITES_MAX: usize = 1000;
/// Maximum number of members, fields or items that one write changes.
pub const ELEMENTS_MAX: usize = 1000;
/// Maximum size of one write to a prefix with `writes=available`, in bytes.
pub const WRITE_MAX_BYTES: usize = 1 << 20;
/// How far an acceptance time may be ahead of the cluster's time, in milliseconds.
const CLOCK_SLACK_MS: u64 = 60_000;

/// Why a write does not take effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub reason: DeadLetterReason,
    pub message: String,
}

impl Refusal {
    pub fn new(reason: DeadLetterReason, message: impl Into<String>) -> Refusal {
        Refusal { reason, message: message.into() }
    }
}

/// The members, items, or names and values of a write.
pub fn items(write: &AvailableWrite) -> &[Bytes] {
    match &write.change {
        Some(
            Change::SetAdd(elements)
            | Change::SetRemove(elements)
            | Change::MapPut(elements)
            | Change::MapRemove(elements)
            | Change::FlagOn(elements)
            | Change::FlagOff(elements)
            | Change::PushFront(elements)
            | Change::PushBack(elements)
            | Change::StreamAppend(elements),
        ) => &elements.items,
        Some(Change::MapIncrement(increment)) => std::slice::from_ref(&increment.field),
        _ => &[],
    }
}

/// Checks the form of a write, and returns its key.
pub(crate) fn validate(write: &AvailableWrite, value_max_bytes: u64) -> Result<Key, String> {
    let key = Key::from_internal(write.key.clone()).map_err(|error| error.to_string())?;
    if key.database().is_none() {
        return Err("keys that start with `_/` are reserved for the cluster".to_owned());
    }
    // A stored key can be as long as that of a page.
    key.in_same_keyspace(key.name()).map_err(|error| error.to_string())?;
    let (values, per_element) = match write.change.as_ref().ok_or("the write has no change")? {
        Change::Delete(_) | Change::Increment(_) | Change::Reset(_) | Change::Expire(_) => return Ok(key),
        Change::Put(value) => (std::slice::from_ref(value), 1),
        Change::MapPut(_) | Change::StreamAppend(_) => (items(write), 2),
        _ => (items(write), 1),
    };
    if !values.len().is_multiple_of(per_element) {
        return Err("the last field has no value".to_owned());
    }
    let elements = values.len() / per_element;
    if !(1..=ELEMENTS_MAX).contains(&elements) {
        return Err(format!("a write needs 1 to {ELEMENTS_MAX} elements, but this one has {elements}"));
    }
    match values.iter().map(Bytes::len).find(|bytes| *bytes as u64 > value_max_bytes) {
        Some(bytes) => Err(reason::fill(reason::VALUE_TOO_LARGE, &[&bytes, &value_max_bytes])),
        None => Ok(key),
    }
}

/// The memory that an operation is charged for, including its entries in the lane and in the index.
pub(crate) fn memory_bytes(operation: &LaneOperation) -> u64 {
    let elements =
        operation.write.as_ref().map_or(0, |write| items(write).len()) + operation.base_fields.len();
    (operation.encoded_len() + elements * size_of::<Bytes>() + 512) as u64
}

/// Checks that a late operation can still be ordered against the writes that it has not observed.
pub(crate) fn check_age(operation: &LaneOperation, class: &Class, now_ms: u64) -> Result<(), Refusal> {
    if now_ms.saturating_sub(operation.contact_ms) > class.offline_max_ms && !planted(Bug::AgeIgnored) {
        let message = "the accepting node was disconnected for longer than offline_max";
        return Err(Refusal::new(DeadLetterReason::DeadExpired, message));
    }
    if operation.accepted_ms > now_ms + CLOCK_SLACK_MS && !planted(Bug::FutureTimeBelieved) {
        let message = "the clock of the accepting node was ahead of the cluster's time";
        return Err(Refusal::new(DeadLetterReason::DeadClock, message));
    }
    Ok(())
}
