//! Pipelined batch writes: collects changes into groups and keeps several groups in flight.
//!
//! Two groups that share a key are never in flight together, so the changes to each key are applied in order.
//! The writer tracks which input lines were written. The caller supplies the function that writes a group.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::input::json_values::ValuePosition;
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use nodenomad_client::BatchOperation;
use nodenomad_view::batch::change::Change;

/// Maximum number of changes in a group.
pub const GROUP_MAX_CHANGES: usize = 256;
/// A group is sent once its keys and values reach this size, in bytes.
const GROUP_MAX_BYTES: usize = 1 << 20;
/// Maximum number of groups in flight.
const GROUPS_IN_FLIGHT: usize = 8;
/// Maximum number of line ranges listed in an error.
const RANGES_SHOWN_MAX: usize = 4;

/// The result of writing a group.
#[derive(Default)]
pub struct GroupResult {
    pub operations: u64,
    /// Number of rows that expired before they could be written.
    pub expired: u64,
    /// The changes that were permanently rejected, by index in the group. All others were written.
    pub rejected: Vec<(usize, Failure)>,
}

/// Changes that are sent together, and their positions in the input.
#[derive(Default)]
struct Group {
    changes: Vec<Change>,
    positions: Vec<ValuePosition>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

/// A completed group and its result.
type CompletedGroup = (Group, Result<GroupResult, Failure>);

/// Collects changes into groups and keeps several groups in flight.
pub struct BatchWriter<W> {
    write: W,
    group: Group,
    in_flight: FuturesUnordered<BoxFuture<'static, CompletedGroup>>,
    keys_in_flight: BTreeSet<Bytes>,
    total: BatchTotals,
    lines: LineRanges,
    has_sent: bool,
    /// True if the outcome of some write is unknown.
    in_doubt: bool,
    /// The failure that is earliest in the input.
    failed: Option<(ValuePosition, Failure)>,
}

/// The totals of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchTotals {
    pub operations: u64,
    pub expired: u64,
}

impl<W: Fn(Vec<Change>) -> BoxFuture<'static, Result<GroupResult, Failure>>> BatchWriter<W> {
    pub fn new(write: W) -> BatchWriter<W> {
        BatchWriter {
            write,
            group: Group::default(),
            in_flight: FuturesUnordered::new(),
            keys_in_flight: BTreeSet::new(),
            total: BatchTotals::default(),
            lines: LineRanges::default(),
            has_sent: false,
            in_doubt: false,
            failed: None,
        }
    }

    /// Returns true once a group has failed. No further groups are sent.
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Adds a change, waiting if too many groups are in flight. Returns true if a full group was sent first.
    pub async fn add(&mut self, change: Change, position: ValuePosition) -> bool {
        let (key, bytes) = match &change.operation {
            BatchOperation::Put { key, value, .. } => (key.clone(), key.len() + value.len()),
            BatchOperation::Delete { key } => (key.clone(), key.len()),
        };
        let full = self.group.changes.len() >= GROUP_MAX_CHANGES || self.group.bytes >= GROUP_MAX_BYTES;
        if full || self.group.keys.contains(&key) {
            self.send().await;
        }
        self.group.bytes += bytes;
        self.group.keys.insert(key);
        self.group.changes.push(change);
        self.group.positions.push(position);
        full
    }

    /// Sends the incomplete group and waits for all groups.
    pub async fn flush(&mut self) {
        self.send().await;
        while !self.in_flight.is_empty() {
            self.wait_for_one().await;
        }
    }

    /// Sends the current group, once a slot is free and no group in flight shares a key with it. Sends
    /// nothing after a failure.
    async fn send(&mut self) {
        if self.group.changes.is_empty() {
            return;
        }
        while self.in_flight.len() >= GROUPS_IN_FLIGHT || !self.keys_in_flight.is_disjoint(&self.group.keys) {
            self.wait_for_one().await;
        }
        let mut group = std::mem::take(&mut self.group);
        if self.has_failed() {
            return;
        }
        self.has_sent = true;
        self.keys_in_flight.extend(group.keys.iter().cloned());
        let result = (self.write)(std::mem::take(&mut group.changes));
        self.in_flight.push(Box::pin(async move { (group, result.await) }));
    }

    /// Waits for one group.
    async fn wait_for_one(&mut self) {
        let Some((group, result)) = self.in_flight.next().await else { return };
        for key in &group.keys {
            self.keys_in_flight.remove(key);
        }
        let (first, last) = (group.positions[0], group.positions[group.positions.len() - 1]);
        match result {
            Ok(written) if written.rejected.is_empty() => {
                self.total.add(&written);
                self.lines.add(first, last);
            }
            Ok(written) => {
                self.total.add(&written);
                let rejected: BTreeSet<usize> = written.rejected.iter().map(|(at, _)| *at).collect();
                let done = group.positions.iter().enumerate().filter(|(at, _)| !rejected.contains(at));
                done.for_each(|(_, position)| self.lines.add(*position, *position));
                for (at, failure) in written.rejected {
                    self.fail(group.positions[at], failure.at(group.positions[at]));
                }
            }
            Err(failure) => {
                self.in_doubt |= !failure.exit.guarantees_no_change();
                self.fail(first, failure.at(format_range(first, last)));
            }
        }
    }

    /// Keeps the failure that is first in the input.
    fn fail(&mut self, position: ValuePosition, failure: Failure) {
        if self.failed.as_ref().is_none_or(|(before, _)| position.number < before.number) {
            self.failed = Some((position, failure));
        }
    }

    /// Waits for all groups and returns the overall result. `read` is the result of reading the input.
    pub async fn finish(mut self, read: Result<(), Failure>) -> Result<BatchTotals, Failure> {
        // If the input is found invalid before anything was sent, nothing is written.
        if read.is_ok() || self.has_sent {
            self.flush().await;
        }
        let failure = match (self.failed, read) {
            (None, Ok(())) => return Ok(self.total),
            (Some((_, failure)), _) | (None, Err(failure)) => failure,
        };
        if self.lines.0.is_empty() && !self.in_doubt {
            return Err(failure);
        }
        let retry = "import the file again; puts and deletes are idempotent";
        let hint = match failure.exit {
            Exit::Usage | Exit::Forbidden => format!("correct that line, then {retry}"),
            _ => retry.to_owned(),
        };
        let known = match self.lines.0.is_empty() {
            true => "no other line was written".to_owned(),
            false => format!("already written: {}", self.lines),
        };
        Err(failure.after_changes().because(known).hint(hint))
    }
}

impl BatchTotals {
    fn add(&mut self, written: &GroupResult) {
        self.operations += written.operations;
        self.expired += written.expired;
    }
}

/// A set of input positions, stored as ranges. There are few ranges, because groups complete nearly in order.
#[derive(Default)]
struct LineRanges(BTreeMap<u64, (ValuePosition, ValuePosition)>);

impl LineRanges {
    /// Adds the range from `first` to `last`, which must not overlap an existing range.
    fn add(&mut self, first: ValuePosition, last: ValuePosition) {
        let last = self.0.remove(&(last.number + 1)).map_or(last, |(_, after)| after);
        match self.0.range_mut(..first.number).next_back() {
            Some((_, (_, end))) if end.number + 1 == first.number => *end = last,
            _ => _ = self.0.insert(first.number, (first, last)),
        }
    }
}

impl fmt::Display for LineRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spans = self.0.values().take(RANGES_SHOWN_MAX).map(|(first, last)| format_range(*first, *last));
        f.write_str(&spans.collect::<Vec<_>>().join(", "))?;
        match self.0.len() > RANGES_SHOWN_MAX {
            true => f.write_str(" and later lines"),
            false => Ok(()),
        }
    }
}

fn format_range(first: ValuePosition, last: ValuePosition) -> String {
    match (first == last, first.on_line, last.on_line) {
        (true, ..) => first.to_string(),
        (false, 1, 1) => format!("lines {} to {}", first.line, last.line),
        _ => format!("{first} to {last}"),
    }
}
