//! Metrics of this node's Redis gateway. The gateway updates them; they are defined here because the node
//! exports them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nodenomad_machine::histogram::Histogram;
use nodenomad_net::wire::RedisStatus;
use prometheus_client::metrics::counter::Counter;

/// The category of a command, used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    Read,
    Write,
    /// `EXEC`, including all queued commands.
    Transaction,
    /// A command that iterates over all keys.
    Scan,
    Script,
    /// A blocking command.
    Blocking,
    Message,
    /// A connection or server command.
    Other,
}

const KINDS: [&str; 8] = ["read", "write", "transaction", "scan", "script", "waiting", "message", "other"];
/// The known error codes, which start an error reply. Scripts can invent others.
const ERRORS: [&str; 13] = [
    "ACCEPTED",
    "ERR",
    "EXECABORT",
    "LOADING",
    "NOAUTH",
    "NOPERM",
    "NOSCRIPT",
    "OOM",
    "TRYAGAIN",
    "UNAVAILABLE",
    "UNCERTAIN",
    "WRONGPASS",
    "WRONGTYPE",
];

/// The Redis gateway metrics of one node.
#[derive(Debug)]
pub struct RedisMetrics {
    /// The gateway's address, set once it is listening.
    address: OnceLock<String>,
    /// The number of open connections.
    open: AtomicU64,
    /// The number of connections since the node started.
    pub connections: Counter,
    /// Connections rejected because of the connection limit or an invalid start of the conversation.
    pub rejected: Counter,
    /// Commands that the gateway of another node has executed for this one.
    pub forwarded: Counter,
    /// Forwarded batches whose outcome this gateway had to request from the shard.
    pub forwards_resolved: Counter,
    /// Latency, indexed by [`CommandKind`].
    seconds: [Histogram; KINDS.len()],
    /// Indexed like [`ERRORS`], with one more counter for all other codes.
    errors: [Counter; ERRORS.len() + 1],
}

impl RedisMetrics {
    /// Records that the gateway is listening at `address` (HOST:PORT).
    pub fn set_address(&self, address: String) {
        // A node has only one Redis gateway.
        let _ = self.address.set(address);
    }

    /// The gateway's status for the node's report, or `None` if the node has no gateway.
    pub fn status(&self) -> Option<RedisStatus> {
        let address = self.address.get()?.clone();
        Some(RedisStatus {
            address,
            connections: self.open(),
            commands: self.commands(),
            errors: self.failed(),
        })
    }

    pub fn opened(&self) {
        self.open.fetch_add(1, Ordering::Relaxed);
        self.connections.inc();
    }

    pub fn closed(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records a completed command. `error` is the text of its reply if the command failed.
    pub fn record_command(&self, kind: CommandKind, took: Duration, error: Option<&str>) {
        self.seconds[kind as usize].observe_time(took);
        if let Some(error) = error {
            let code = error.split(' ').next().unwrap_or_default();
            let index = ERRORS.binary_search(&code).unwrap_or(ERRORS.len());
            self.errors[index].inc();
        }
    }

    /// The number of open connections.
    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }

    /// The number of completed commands.
    pub fn commands(&self) -> u64 {
        self.seconds.iter().map(Histogram::count).sum()
    }

    /// The number of commands that returned an error.
    pub fn failed(&self) -> u64 {
        self.errors.iter().map(Counter::get).sum()
    }

    /// Command latency, by kind.
    pub fn seconds(&self) -> impl Iterator<Item = (&'static str, &Histogram)> {
        KINDS.into_iter().zip(&self.seconds)
    }

    /// Error counts, by error code.
    pub fn errors(&self) -> impl Iterator<Item = (String, u64)> {
        let names = ERRORS.into_iter().map(str::to_lowercase).chain(["others".to_owned()]);
        names.zip(self.errors.iter().map(Counter::get))
    }
}

impl Default for RedisMetrics {
    fn default() -> RedisMetrics {
        RedisMetrics {
            address: OnceLock::new(),
            open: AtomicU64::new(0),
            connections: Counter::default(),
            rejected: Counter::default(),
            forwarded: Counter::default(),
            forwards_resolved: Counter::default(),
            seconds: std::array::from_fn(|_| Histogram::for_seconds()),
            errors: Default::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_counted_by_kind_and_errors_by_code() {
        let metrics = RedisMetrics::default();
        assert!(ERRORS.is_sorted(), "binary search requires a sorted list");
        metrics.record_command(CommandKind::Other, Duration::ZERO, None);
        metrics.record_command(CommandKind::Read, Duration::ZERO, Some("WRONGTYPE Operation against"));
        metrics.record_command(CommandKind::Script, Duration::ZERO, Some("MINE what a script says"));
        let nonzero = |all: Vec<(String, u64)>| -> Vec<String> {
            all.into_iter().filter(|(_, count)| *count > 0).map(|(name, _)| name).collect()
        };
        let kinds = metrics.seconds().map(|(name, seconds)| (name.to_owned(), seconds.count()));
        assert_eq!(nonzero(kinds.collect()), ["read", "script", "other"]);
        assert_eq!(nonzero(metrics.errors().collect()), ["wrongtype", "others"]);
        assert_eq!((metrics.commands(), metrics.failed()), (3, 2));
    }
}
