//! A heavy-hitters table of clients (set-associative Space-Saving), with each client's recent load.
//!
//! The table has at most [`CLIENTS_MAX`] entries. A new client replaces the entry of its set with the least recent
//! work, and inherits that weight, so many light clients replace each other and leave the heavy ones alone. The
//! reported figures are never inherited: they can only be too low. Counting a known client allocates nothing.
//!
//! ## Invariants and what guards each
//!
//! - The table is bounded, and keeps the heaviest clients: guarded by
//!   `tests::ten_thousand_clients_neither_grow_the_table_nor_displace_the_heaviest`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;

use super::latency::{self, FINE};
use crate::metadata::access::NAME_MAX_BYTES;
use crate::requests::admission::user_id;
use crate::wire::ClientLoad;

const SETS: usize = 32;
const WAYS: usize = 8;
/// The maximum number of entries in a table.
pub const CLIENTS_MAX: usize = SETS * WAYS;
/// Rates cover the current window and the previous one.
const WINDOW_MS: u64 = 5000;
/// The last bucket starts at 6.5 s.
const LATENCY_BUCKETS: usize = 18;
const PREFIXES_MAX: usize = 4;
const PREFIX_MAX_BYTES: usize = 64;

/// How a client reaches the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The client library, directly or through a tunnel.
    Native,
    /// The Redis gateway.
    Redis,
    /// gRPC on the HTTP port.
    Grpc,
    /// All other requests on the HTTP port.
    Rest,
}

impl Protocol {
    /// All protocols, in the order of their discriminants.
    pub const ALL: [Protocol; 4] = [Protocol::Native, Protocol::Redis, Protocol::Grpc, Protocol::Rest];

    /// The name that operators see.
    pub fn name(self) -> &'static str {
        ["native", "redis", "grpc", "rest"][self as usize]
    }
}

/// Identifies a client. The port is left out, so that a pool of short connections is one client.
#[derive(Clone, Copy, Debug)]
pub struct ClientId<'a> {
    /// Empty without authentication.
    pub user: &'a str,
    /// The address from which the client connects.
    pub address: IpAddr,
    /// The protocol of its requests.
    pub protocol: Protocol,
}

impl ClientId<'_> {
    /// The key of the client's entry.
    pub fn fingerprint(self) -> u64 {
        let bits = match self.address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        };
        let mix = |hash: u64, word: u64| (hash.rotate_left(29) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        [(bits >> 64) as u64, bits as u64, self.protocol as u64].into_iter().fold(user_id(self.user), mix)
    }
}

/// What to add to a client's figures.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage<'a> {
    /// The requests that have ended.
    pub requests: u32,
    /// How long each took. `None` for a watch, which is meant to wait.
    pub latency_us: Option<u64>,
    /// The requests that the rate limit has refused.
    pub refused: u32,
    /// The size of the requests and their results.
    pub bytes: u64,
    /// Seconds of processor time, by [`crate::schedule::balance::work`].
    pub work: f64,
    /// The stored form of the user key that caused the work, or empty.
    pub key: &'a [u8],
}

#[derive(Clone, Copy, Default)]
struct Counts {
    requests: u64,
    refused: u64,
    bytes: u64,
    work: f64,
    latency: [u32; LATENCY_BUCKETS],
}

/// The longest common prefix of the keys in one top-level folder.
#[derive(Clone, Copy)]
struct Prefix {
    bytes: [u8; PREFIX_MAX_BYTES],
    length: usize,
    weight: f64,
}

struct Entry {
    fingerprint: u64,
    user: String,
    address: IpAddr,
    protocol: Protocol,
    /// The work, halved with each window.
    weight: f64,
    window: u64,
    previous: Counts,
    current: Counts,
    minute: Counts,
    /// The requests and the watches in progress.
    open: [u32; 2],
    prefixes: [Prefix; PREFIXES_MAX],
}

/// The heaviest clients. All times are milliseconds of one monotonic clock.
#[derive(Default)]
pub struct ClientTable([Vec<Entry>; SETS]);

impl ClientTable {
    /// Counts requests or watches as in progress, until [`ClientTable::end`].
    pub fn begin(&mut self, client: ClientId<'_>, count: u32, is_watch: bool, now_ms: u64) {
        self.entry(client, now_ms).open[usize::from(is_watch)] += count;
    }

    /// Undoes [`ClientTable::begin`]. The client may have lost its entry since.
    pub fn end(&mut self, fingerprint: u64, count: u32, is_watch: bool) {
        if let Some(entry) = self.set(fingerprint).iter_mut().find(|it| it.fingerprint == fingerprint) {
            let open = &mut entry.open[usize::from(is_watch)];
            *open = open.saturating_sub(count);
        }
    }

    /// Adds to a client's figures.
    pub fn record(&mut self, client: ClientId<'_>, usage: Usage<'_>, now_ms: u64) {
        let entry = self.entry(client, now_ms);
        entry.weight += usage.work;
        entry.current.add(usage);
        entry.minute.add(usage);
        entry.add_to_prefix(usage);
    }

    /// The clients that were active in the last two windows, or that have something in progress.
    pub fn recent(&mut self, now_ms: u64) -> Vec<ClientLoad> {
        let seconds = (WINDOW_MS + now_ms % WINDOW_MS) as f64 / 1000.0;
        let loads = self.0.iter_mut().flatten().map(|entry| {
            entry.advance(now_ms);
            entry.load(&[entry.previous, entry.current], seconds)
        });
        loads.filter(|load| load.work > 0.0 || load.in_progress + load.watches > 0).collect()
    }

    /// The clients that have caused work since the last call, which was a minute ago.
    pub fn take_minute(&mut self) -> Vec<ClientLoad> {
        let loads = self.0.iter_mut().flatten().map(|entry| {
            let minute = std::mem::take(&mut entry.minute);
            entry.load(&[minute], 60.0)
        });
        loads.filter(|load| load.work > 0.0).collect()
    }

    fn set(&mut self, fingerprint: u64) -> &mut Vec<Entry> {
        &mut self.0[(fingerprint >> 48) as usize % SETS]
    }

    fn entry(&mut self, client: ClientId<'_>, now_ms: u64) -> &mut Entry {
        let fingerprint = client.fingerprint();
        let set = self.set(fingerprint);
        let index = set.iter().position(|entry| entry.fingerprint == fingerprint).unwrap_or_else(|| {
            set.iter_mut().for_each(|entry| entry.advance(now_ms));
            let lightest = (0..set.len()).min_by(|a, b| set[*a].weight.total_cmp(&set[*b].weight));
            let replaced = lightest.filter(|_| set.len() == WAYS).map(|index| set.swap_remove(index));
            let (mut user, weight) = replaced.map(|entry| (entry.user, entry.weight)).unwrap_or_default();
            client.user[..client.user.floor_char_boundary(NAME_MAX_BYTES)].clone_into(&mut user);
            set.push(Entry {
                fingerprint,
                user,
                address: client.address,
                protocol: client.protocol,
                weight,
                window: now_ms / WINDOW_MS,
                previous: Counts::default(),
                current: Counts::default(),
                minute: Counts::default(),
                open: [0; 2],
                prefixes: [Prefix { bytes: [0; PREFIX_MAX_BYTES], length: 0, weight: 0.0 }; PREFIXES_MAX],
            });
            set.len() - 1
        });
        set[index].advance(now_ms);
        &mut set[index]
    }
}

impl Counts {
    fn add(&mut self, usage: Usage<'_>) {
        self.requests += u64::from(usage.requests);
        self.refused += u64::from(usage.refused);
        self.bytes += usage.bytes;
        self.work += usage.work;
        if let Some(us) = usage.latency_us {
            let bucket = us.div_ceil(FINE.first_us).next_power_of_two().ilog2() as usize;
            let count = &mut self.latency[bucket.min(LATENCY_BUCKETS - 1)];
            *count = count.saturating_add(usage.requests);
        }
    }
}

impl Entry {
    fn advance(&mut self, now_ms: u64) {
        let windows = (now_ms / WINDOW_MS).saturating_sub(self.window);
        if windows == 0 {
            return;
        }
        let (ended, decay) = (std::mem::take(&mut self.current), 0.5_f64.powi(windows.min(1000) as i32));
        self.previous = if windows == 1 { ended } else { Counts::default() };
        self.window += windows;
        self.weight *= decay;
        self.prefixes.iter_mut().for_each(|prefix| prefix.weight *= decay);
    }

    /// Counts the top-level folders by Space-Saving too. Keys outside any folder share the prefix of their database.
    fn add_to_prefix(&mut self, usage: Usage<'_>) {
        let key = &usage.key[..usage.key.len().min(PREFIX_MAX_BYTES)];
        // The pages of a collection have a binary suffix, which starts with a zero byte.
        let key = &key[..key.iter().position(|byte| *byte == 0).unwrap_or(key.len())];
        if key.is_empty() {
            return;
        }
        // The first byte is the database, and a name can start with a separator.
        let top = key.iter().skip(2).position(is_separator).map_or(1, |at| at + 3);
        let key = if top == 1 { &key[..1] } else { key };
        let is_same =
            |it: &Prefix| it.bytes[..it.length].starts_with(&key[..top]) && (top > 1 || it.length == 1);
        if let Some(prefix) = self.prefixes.iter_mut().find(|prefix| is_same(prefix)) {
            prefix.length = prefix.bytes[..prefix.length].iter().zip(key).take_while(|(a, b)| a == b).count();
            prefix.weight += usage.work;
        } else if let Some(prefix) = self.prefixes.iter_mut().min_by(|a, b| a.weight.total_cmp(&b.weight)) {
            prefix.bytes[..key.len()].copy_from_slice(key);
            prefix.length = key.len();
            prefix.weight += usage.work;
        }
    }

    fn load(&self, counts: &[Counts], seconds: f64) -> ClientLoad {
        let rate = |of: fn(&Counts) -> f64| counts.iter().map(of).sum::<f64>() / seconds;
        let bucket = |n: usize| counts.iter().map(|it| u64::from(it.latency[n])).sum::<u64>();
        let busiest = self.prefixes.iter().max_by(|a, b| a.weight.total_cmp(&b.weight));
        let (common, prefix_weight) =
            busiest.map(|it| (&it.bytes[..it.length], it.weight)).unwrap_or_default();
        let folder = &common[..common.iter().rposition(is_separator).map_or(0, |at| at + 1)];
        ClientLoad {
            user: self.user.clone(),
            address: self.address.to_string(),
            protocol: self.protocol.name().to_owned(),
            requests_per_s: rate(|it| it.requests as f64),
            refused_per_s: rate(|it| it.refused as f64),
            bytes_per_s: rate(|it| it.bytes as f64),
            work: rate(|it| it.work),
            latency: (0..LATENCY_BUCKETS).map(bucket).collect(),
            in_progress: self.open[0].into(),
            watches: self.open[1].into(),
            prefix: Bytes::copy_from_slice(folder),
            prefix_weight,
            ..ClientLoad::default()
        }
    }
}

fn is_separator(byte: &u8) -> bool {
    matches!(byte, b'/' | b':')
}

/// Sums the figures of each client from several tables or nodes, and sorts the clients by work, the heaviest first.
pub fn merge(loads: impl IntoIterator<Item = ClientLoad>) -> Vec<ClientLoad> {
    let mut sums: BTreeMap<_, ClientLoad> = BTreeMap::new();
    for load in loads {
        let id = (load.user.clone(), load.address.clone(), load.protocol.clone());
        let Some(sum) = sums.get_mut(&id) else {
            sums.insert(id, load);
            continue;
        };
        sum.requests_per_s += load.requests_per_s;
        sum.refused_per_s += load.refused_per_s;
        sum.bytes_per_s += load.bytes_per_s;
        sum.work += load.work;
        sum.in_progress += load.in_progress;
        sum.watches += load.watches;
        latency::add(&mut sum.latency, &load.latency);
        if load.prefix_weight > sum.prefix_weight {
            (sum.prefix, sum.prefix_weight) = (load.prefix, load.prefix_weight);
        }
    }
    let mut sums: Vec<ClientLoad> = sums.into_values().collect();
    sums.sort_by(|a, b| b.work.total_cmp(&a.work));
    sums
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn client(user: &str, address: u32) -> ClientId<'_> {
        ClientId { user, address: Ipv4Addr::from_bits(address).into(), protocol: Protocol::Redis }
    }

    fn request(work: f64, key: &[u8]) -> Usage<'_> {
        Usage { requests: 1, latency_us: Some(300), bytes: 10, work, key, refused: 0 }
    }

    fn heap_bytes(table: &ClientTable) -> usize {
        let entries: usize = table.0.iter().map(Vec::capacity).sum();
        entries * size_of::<Entry>() + table.0.iter().flatten().map(|it| it.user.capacity()).sum::<usize>()
    }

    #[test]
    fn ten_thousand_clients_neither_grow_the_table_nor_displace_the_heaviest() {
        let (mut table, long_name) = (ClientTable::default(), "\u{20ac}".repeat(1000));
        let mut sizes = Vec::new();
        for now_ms in [0, 1000, 2000] {
            for address in 0..10_000 {
                table.begin(client(&long_name, address), 1, false, now_ms);
                table.record(client(&long_name, address), request(1.0, b"\x10a/1"), now_ms);
                if address % 1000 == 999 {
                    (0..5).for_each(|n| table.record(client("heavy", n), request(50.0, b"\x10b/1"), now_ms));
                }
            }
            sizes.push(heap_bytes(&table));
        }
        assert!(sizes.iter().all(|size| *size == sizes[0] && *size < 200 << 10), "{sizes:?}");
        let clients = merge(table.recent(2000));
        assert_eq!(clients.len(), CLIENTS_MAX);
        for heavy in &clients[..5] {
            assert_eq!((heavy.user.as_str(), heavy.work), ("heavy", 1500.0 / 7.0));
        }
    }

    #[test]
    fn rates_cover_two_windows_and_the_minute_has_everything() {
        let mut table = ClientTable::default();
        for now_ms in (0..20_000).step_by(100) {
            table.record(client("ann", 1), request(0.5, b""), now_ms);
        }
        let load = table.recent(20_000).remove(0);
        assert_eq!((load.requests_per_s, load.bytes_per_s, load.work), (10.0, 100.0, 5.0));
        assert!((200..=400).contains(&FINE.percentile_us(&load.latency, 990)));
        assert_eq!(table.recent(25_000), []);
        assert_eq!(table.take_minute()[0].requests_per_s, 200.0 / 60.0);
        assert_eq!(table.take_minute(), []);
    }

    #[test]
    fn an_idle_client_is_listed_while_it_has_something_in_progress() {
        let (mut table, ann) = (ClientTable::default(), client("ann", 1));
        table.begin(ann, 3, false, 0);
        table.begin(ann, 1, true, 0);
        table.end(ann.fingerprint(), 1, false);
        let load = table.recent(60_000).remove(0);
        assert_eq!((load.in_progress, load.watches), (2, 1));
        table.end(ann.fingerprint(), 9, false);
        table.end(ann.fingerprint(), 1, true);
        assert_eq!(table.recent(60_000), []);
    }

    #[test]
    fn the_busiest_prefix_is_the_folder_that_all_its_keys_share() {
        let busiest = |keys: &[&str]| {
            let mut table = ClientTable::default();
            for key in keys {
                table.record(client("ann", 1), request(1.0, format!("\x10{key}").as_bytes()), 0);
            }
            table.recent(0)[0].prefix.get(1..).unwrap_or_default().escape_ascii().to_string()
        };
        assert_eq!(busiest(&["/shop/orders/17", "/shop/orders/18", "/mail/1"]), "/shop/orders/");
        assert_eq!(busiest(&["user:1:name", "a/1", "b/1", "user:2:name", "c/1", "d/1", "user:3"]), "user:");
        assert_eq!(busiest(&["list:7\0ab/cd"]), "list:");
        assert_eq!(busiest(&["a/1", "flat", "/other", "b/1"]), "");
        assert_eq!(busiest(&[&format!("{}/", "x".repeat(4000))]), "");
    }

    #[test]
    fn tables_are_summed_by_client() {
        let mut tables = [ClientTable::default(), ClientTable::default()];
        tables[0].record(client("ann", 1), request(5.0, b"\x10a/1"), 0);
        tables[1].record(client("ann", 1), request(10.0, b"\x10b/1"), 0);
        tables[1].record(ClientId { protocol: Protocol::Grpc, ..client("ann", 1) }, request(12.5, b""), 0);
        let sums = merge(tables.iter_mut().flat_map(|table| table.recent(0)));
        let sums = Vec::from_iter(sums.iter().map(|it| (it.protocol.as_str(), it.work, &it.prefix[..])));
        assert_eq!(sums, [("redis", 3.0, &b"\x10b/"[..]), ("grpc", 2.5, &b""[..])]);
    }
}
