//! The slow log of one gateway: a ring of the latest commands that took longer than a threshold.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;

/// The maximum of `slowlog-max-len`.
pub const ENTRIES_MAX: usize = 1024;
/// The number of arguments that an entry keeps, and (below) the number of bytes of each.
pub const ARGS_MAX: usize = 32;
const ARG_MAX_BYTES: usize = 128;

pub struct SlowLog {
    /// `slowlog-log-slower-than`, in microseconds. A negative value disables the log.
    pub threshold_micros: AtomicI64,
    capacity: AtomicUsize,
    /// The next ID, and the entries with the newest first.
    entries: Mutex<(i64, VecDeque<(i64, SlowCommand)>)>,
}

pub struct SlowCommand {
    pub at_ms: u64,
    pub took: Duration,
    /// As [`abbreviate`] returns them.
    pub args: Vec<Bytes>,
    pub from: SocketAddr,
    pub client_name: Bytes,
    pub user: Option<String>,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog { threshold_micros: 10_000.into(), capacity: 128.into(), entries: Mutex::default() }
    }
}

impl SlowLog {
    pub fn is_slow(&self, took: Duration) -> bool {
        u128::try_from(self.threshold_micros.load(Ordering::Relaxed))
            .is_ok_and(|least| took.as_micros() >= least)
    }

    pub fn capacity(&self) -> usize {
        self.capacity.load(Ordering::Relaxed)
    }

    pub fn set_capacity(&self, capacity: usize) {
        self.capacity.store(capacity, Ordering::Relaxed);
        self.entries.lock().1.truncate(capacity);
    }

    pub fn add(&self, command: SlowCommand) {
        let (next_id, entries) = &mut *self.entries.lock();
        entries.push_front((*next_id, command));
        entries.truncate(self.capacity());
        *next_id += 1;
    }

    /// The newest `count` entries that pass the filter, in the format of `SLOWLOG GET`.
    pub fn newest(&self, count: usize, filter: impl Fn(&SlowCommand) -> bool) -> Vec<Reply> {
        let reply = |(id, command): &(i64, SlowCommand)| {
            Reply::Array(vec![
                Reply::Integer(*id),
                Reply::Integer((command.at_ms / 1000) as i64),
                Reply::Integer(command.took.as_micros() as i64),
                Reply::bulks(command.args.iter().cloned()),
                Reply::bulk(command.from.to_string()),
                Reply::Bulk(command.client_name.clone()),
            ])
        };
        self.entries.lock().1.iter().filter(|(_, command)| filter(command)).take(count).map(reply).collect()
    }

    pub fn count(&self, filter: impl Fn(&SlowCommand) -> bool) -> usize {
        self.entries.lock().1.iter().filter(|(_, command)| filter(command)).count()
    }

    pub fn remove(&self, filter: impl Fn(&SlowCommand) -> bool) {
        self.entries.lock().1.retain(|(_, command)| !filter(command));
    }
}

/// Copies and shortens the first arguments of a command that has `count` arguments.
pub fn abbreviate(args: &[Bytes], count: usize) -> Vec<Bytes> {
    let shorten = |arg: &Bytes| match arg.len().saturating_sub(ARG_MAX_BYTES) {
        0 => Bytes::copy_from_slice(arg),
        more => [&arg[..ARG_MAX_BYTES], format!("... ({more} more bytes)").as_bytes()].concat().into(),
    };
    let kept = if count > ARGS_MAX { ARGS_MAX - 1 } else { count };
    let rest = (kept < count).then(|| format!("... ({} more arguments)", count - kept).into());
    args.iter().take(kept).map(shorten).chain(rest).collect()
}
