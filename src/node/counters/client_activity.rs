//! The load, the rate limits and the open connections of the clients whose requests enter the cluster at this node.
//!
//! Each thread counts in a [`ClientTable`] of its own, so a request takes no contended lock unless its user has a rate
//! limit. The tables are summed only for a report, and their size does not depend on the number of connections.
//!
//! ## Invariants and what guards each
//!
//! - The memory does not grow with the connections: guarded by
//!   `tests::connections_share_the_entry_of_their_client`,
//!   `model::reports::client_table::tests::ten_thousand_clients_neither_grow_the_table_nor_displace_the_heaviest`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use nodenomad_model::metadata::access::rate_limit::{RateBuckets, RateLimit, RateRefusal};
use nodenomad_model::reports::client_table::{CLIENTS_MAX, ClientId, ClientTable, Protocol, Usage, merge};
use nodenomad_model::schedule::balance::work;
use nodenomad_model::wire::ClientLoad;
use nodenomad_net::wire::PastClient;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of clients that the history keeps for each minute.
const PAST_CLIENTS_MAX: usize = 5;

static THREADS: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    static THREAD: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

/// Closes the selected connections among its own, and returns their number.
type Closer = Box<dyn Fn(&ConnectionFilter) -> u32 + Send + Sync>;

pub struct ClientActivity {
    started: Instant,
    tables: Vec<Arc<Mutex<ClientTable>>>,
    buckets: Mutex<RateBuckets>,
    closers: Mutex<BTreeMap<u64, Closer>>,
    next_closer: AtomicU64,
}

/// Counts requests or a watch as in progress, until it is dropped.
pub struct InProgress {
    table: Arc<Mutex<ClientTable>>,
    fingerprint: u64,
    count: u32,
    is_watch: bool,
    began: Instant,
}

/// Selects connections of one user.
pub struct ConnectionFilter {
    pub user: String,
    pub address: Option<IpAddr>,
    pub protocol: Option<Protocol>,
    /// The operator's own connection, which must stay open for the response.
    pub spared: Option<SocketAddr>,
}

/// Keeps connections within the reach of [`ClientActivity::disconnect`], until it is dropped.
pub struct CloserGuard(Arc<ClientActivity>, u64);

impl ClientActivity {
    pub fn new(processors: usize) -> ClientActivity {
        ClientActivity {
            started: Instant::now(),
            tables: (0..processors.max(1)).map(|_| Arc::default()).collect(),
            buckets: Mutex::default(),
            closers: Mutex::default(),
            next_closer: AtomicU64::new(0),
        }
    }

    fn table(&self) -> &Arc<Mutex<ClientTable>> {
        &self.tables[THREAD.with(|thread| *thread) % self.tables.len()]
    }

    fn time_ms(&self, now: Instant) -> u64 {
        (now - self.started).as_millis() as u64
    }

    pub fn begin(&self, client: ClientId<'_>, count: u32, is_watch: bool) -> InProgress {
        let (table, began) = (Arc::clone(self.table()), Instant::now());
        table.lock().begin(client, count, is_watch, self.time_ms(began));
        InProgress { table, fingerprint: client.fingerprint(), count, is_watch, began }
    }

    /// Adds `usage` to a client's figures, with the number and the latency of the requests that have `ended`.
    pub fn record(&self, client: ClientId<'_>, mut usage: Usage<'_>, ended: Option<&InProgress>) {
        let now = Instant::now();
        if let Some(ended) = ended {
            usage.requests = ended.count;
            usage.latency_us = (!ended.is_watch).then(|| (now - ended.began).as_micros() as u64);
        }
        self.table().lock().record(client, usage, self.time_ms(now));
    }

    /// Admits `count` requests within the limit of the client's user, or counts them as refused.
    pub fn admit(&self, client: ClientId<'_>, limit: RateLimit<'_>, count: u32) -> Result<(), RateRefusal> {
        let admitted =
            self.buckets.lock().admit(client.user, limit, count, self.started.elapsed().as_nanos() as u64);
        admitted.inspect_err(|_| {
            self.record(
                client,
                Usage { refused: count, work: work::of_gateway(1), ..Usage::default() },
                None,
            );
        })
    }

    /// The clients of the last seconds, the heaviest first.
    pub fn recent(&self) -> Vec<ClientLoad> {
        let now_ms = self.time_ms(Instant::now());
        let mut clients = merge(self.tables.iter().flat_map(|table| table.lock().recent(now_ms)));
        clients.truncate(CLIENTS_MAX);
        clients
    }

    /// The heaviest clients since the last call, with their work in microseconds.
    pub fn take_heaviest_of_minute(&self) -> Vec<PastClient> {
        let clients = merge(self.tables.iter().flat_map(|table| table.lock().take_minute()));
        let past = |load: ClientLoad| PastClient {
            requests: (load.requests_per_s * 60.0).round() as u64,
            work: (load.work * 60e6).round() as u64,
            user: load.user,
            address: load.address,
            protocol: load.protocol,
        };
        clients.into_iter().take(PAST_CLIENTS_MAX).map(past).collect()
    }

    /// Registers a function that closes the selected connections among its own, and returns their number.
    pub fn on_disconnect(
        self: &Arc<Self>,
        close: impl Fn(&ConnectionFilter) -> u32 + Send + Sync + 'static,
    ) -> CloserGuard {
        let id = self.next_closer.fetch_add(1, Ordering::Relaxed);
        self.closers.lock().insert(id, Box::new(close));
        CloserGuard(Arc::clone(self), id)
    }

    /// Closes the selected connections, and returns their number.
    pub fn disconnect(&self, filter: &ConnectionFilter) -> u32 {
        self.closers.lock().values().map(|close| close(filter)).sum()
    }
}

impl ConnectionFilter {
    /// Whether the filter selects the connection that `client` has from this port.
    pub fn selects(&self, client: ClientId<'_>, port: u16) -> bool {
        client.user == self.user
            && self.address.is_none_or(|address| address == client.address)
            && self.protocol.is_none_or(|protocol| protocol == client.protocol)
            && self.spared != Some(SocketAddr::new(client.address, port))
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.table.lock().end(self.fingerprint, self.count, self.is_watch);
    }
}

impl Drop for CloserGuard {
    fn drop(&mut self) {
        // The function owns its connections, so it is dropped outside the lock.
        let removed = self.0.closers.lock().remove(&self.1);
        drop(removed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(user: &str) -> ClientId<'_> {
        ClientId { user, address: IpAddr::from([10, 0, 0, 1]), protocol: Protocol::Native }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_entry_of_their_client() {
        let activity = ClientActivity::new(2);
        for connections in [100, 10_000] {
            let open = Vec::from_iter((0..connections).map(|_| activity.begin(client("ann"), 1, false)));
            assert!(matches!(&activity.recent()[..], [ann] if ann.in_progress == connections));
            drop(open);
            assert_eq!(activity.recent(), []);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_history_gets_the_totals_of_the_heaviest_clients() {
        let activity = ClientActivity::new(2);
        for n in 1..=9 {
            let user = format!("u{n}");
            let ended = activity.begin(client(&user), n, false);
            activity.record(client(&user), Usage { work: n.into(), ..Usage::default() }, Some(&ended));
        }
        let past = activity.take_heaviest_of_minute();
        assert_eq!(past.len(), PAST_CLIENTS_MAX);
        assert_eq!((past[0].user.as_str(), past[0].requests, past[0].work), ("u9", 9, 9_000_000));
        assert_eq!(activity.take_heaviest_of_minute(), []);
    }
}
