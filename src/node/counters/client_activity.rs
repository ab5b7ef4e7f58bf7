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

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use nodenomad_model::metadata::access::rate_limit::{RESERVE, RateBuckets, RateLimit, RateRefusal};
use nodenomad_model::reports::client_table::{CLIENTS_MAX, ClientId, ClientTable, Usage, merge};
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
pub type Closer = dyn Fn(&ConnectionFilter) -> u32 + Send + Sync;

pub struct ClientActivity {
    started: Instant,
    tables: Vec<Arc<Mutex<ClientTable>>>,
    /// For the users' limits, and for their [`RESERVE`].
    buckets: Mutex<[RateBuckets; 2]>,
    closers: Mutex<Vec<Weak<Closer>>>,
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
    /// Empty selects all protocols.
    pub protocol: String,
    /// The operator's own connection, which must stay open for the response.
    pub spared: Option<SocketAddr>,
}

impl ClientActivity {
    pub fn new(processors: usize) -> ClientActivity {
        ClientActivity {
            started: Instant::now(),
            tables: (0..processors.max(1)).map(|_| Arc::default()).collect(),
            buckets: Mutex::default(),
            closers: Mutex::default(),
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

    /// Admits `count` requests within the limit of the client's user, or counts them as refused. Urgent ones can also
    /// use the [`RESERVE`].
    pub fn admit(
        &self,
        client: ClientId<'_>,
        limit: RateLimit<'_>,
        count: u32,
        is_urgent: bool,
    ) -> Result<(), RateRefusal> {
        let now_ns = self.started.elapsed().as_nanos() as u64;
        let [limited, reserve] = &mut *self.buckets.lock();
        let Err(refusal) = limited.admit(client.user, limit, count, now_ns) else { return Ok(()) };
        if is_urgent && reserve.admit(client.user, RESERVE, count, now_ns).is_ok() {
            return Ok(());
        }
        self.record(client, Usage { refused: count, work: work::of_gateway(1), ..Usage::default() }, None);
        Err(refusal)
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

    /// Lets [`ClientActivity::disconnect`] call `close`, until the result is dropped.
    pub fn on_disconnect(&self, close: Arc<Closer>) -> Arc<Closer> {
        let mut closers = self.closers.lock();
        if closers.len() == closers.capacity() {
            closers.retain(|closer| closer.strong_count() > 0);
            // Doubling the capacity amortizes the cost of pruning.
            let open = closers.len();
            closers.reserve(open);
        }
        closers.push(Arc::downgrade(&close));
        close
    }

    /// Closes the selected connections, and returns their number.
    pub fn disconnect(&self, filter: &ConnectionFilter) -> u32 {
        self.closers.lock().iter().filter_map(Weak::upgrade).map(|close| close(filter)).sum()
    }
}

impl ConnectionFilter {
    /// Whether the filter selects the connection that `client` has from this port.
    pub fn selects(&self, client: ClientId<'_>, port: u16) -> bool {
        client.user == self.user
            && self.address.is_none_or(|address| address == client.address)
            && (self.protocol.is_empty() || self.protocol == client.protocol.name())
            && self.spared != Some(SocketAddr::new(client.address, port))
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.table.lock().end(self.fingerprint, self.count, self.is_watch);
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::reports::client_table::Protocol;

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
    async fn only_urgent_requests_exceed_a_limit_and_only_by_the_reserve() {
        let (activity, limit) = (ClientActivity::new(1), RateLimit { requests_per_s: 5, ..RESERVE });
        let admitted = |is_urgent| {
            (0..1000).filter(|_| activity.admit(client("ann"), limit, 1, is_urgent).is_ok()).count() as u32
        };
        assert_eq!([admitted(false), admitted(true)], [5, RESERVE.requests_per_s]);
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
