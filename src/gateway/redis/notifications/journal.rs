//! The keyspace events of one attempt of a transaction. They are published only if that attempt commits.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_gateway::keyspace_events::encoding::encode;
use nodenomad_gateway::keyspace_events::flags::EventFlags;
use nodenomad_gateway::keyspace_events::publisher::{EventPublisher, QUEUED_MAX_BYTES};
use nodenomad_model::data::key::Database;
use nodenomad_resp::reply::Reply;

use super::events::{RowWrite, derive};
use crate::command_table::Command;

/// Collects the events of commands as they run.
#[derive(Clone, Debug)]
pub struct Journal {
    publisher: Arc<EventPublisher>,
    flags: EventFlags,
    database: Database,
    /// The writes of the command that is running.
    writes: Vec<RowWrite>,
    records: Vec<u8>,
}

impl Journal {
    /// An empty journal, or `None` while notifications are off.
    pub fn new(publisher: &Arc<EventPublisher>, database: Database) -> Option<Box<Journal>> {
        let flags = Some(publisher.flags()).filter(|flags| flags.is_on())?;
        let publisher = Arc::clone(publisher);
        Some(Box::new(Journal { publisher, flags, database, writes: Vec::new(), records: Vec::new() }))
    }

    /// Whether a command must read a key even if it overwrites the key, because `new` events are on.
    pub fn needs_old_rows(&self) -> bool {
        self.flags.contains(EventFlags::NEW)
    }

    /// Whether a write of the [fast path](crate::commands::fast_path) can have events.
    pub fn has_events_for(&self, command: Command, args: &[Bytes]) -> bool {
        let is_on = |class| self.flags.contains(class);
        match command {
            Command::Del | Command::Unlink => is_on(EventFlags::GENERIC),
            // An option of `SET` can set a time to live.
            _ => {
                is_on(EventFlags::STRING)
                    || is_on(EventFlags::NEW)
                    || args.len() > 3 && is_on(EventFlags::GENERIC)
            }
        }
    }

    pub fn record_write(&mut self, key: &Bytes, was_absent: bool, is_deletion: bool) {
        self.writes.push(RowWrite {
            key: key.clone(),
            was_absent,
            is_deletion,
            now_ms: 0,
            removes_expired_fields: false,
        });
    }

    /// Adds to the last write what the events of hash fields depend on.
    pub fn record_time(&mut self, now_ms: u64, removes_expired_fields: bool) {
        if let Some(write) = self.writes.last_mut() {
            write.now_ms = now_ms;
            write.removes_expired_fields = removes_expired_fields;
        }
    }

    /// Turns the writes since the previous command into the events of this command.
    pub fn end_command(&mut self, args: &[Bytes], reply: &Reply) {
        let Journal { flags, database, writes, records, .. } = self;
        derive(*database, args, reply, writes, &mut |class, event| {
            // The publisher reports a journal beyond its limit as a gap, so further events would be of no use.
            if flags.contains(class) && records.len() <= QUEUED_MAX_BYTES {
                encode(*flags, event, records);
            }
        });
        writes.clear();
    }

    /// The position after the events so far.
    pub fn position(&self) -> usize {
        self.records.len()
    }

    /// Discards the events after a position.
    pub fn roll_back_to(&mut self, position: usize) {
        self.records.truncate(position);
        self.writes.clear();
    }

    /// Removes and returns the encoded events after a position.
    pub fn split_off(&mut self, position: usize) -> Vec<u8> {
        self.records.split_off(position)
    }

    /// Adds events that another node has encoded.
    pub fn append(&mut self, records: &[u8]) {
        self.records.extend_from_slice(records);
    }

    /// Publishes the events, and drops `guard` once all nodes have them. The transaction must have committed.
    pub fn publish(&self, guard: Box<dyn Any + Send>) {
        self.publisher.publish(&self.records, guard);
    }
}
