//! A table's deduplication table, which gives a retried request its first results.
//!
//! The rules are those of [`nodenomad_model::shard::dedup`]. That table stores one outcome per atomic write, whereas a request
//! here has an independent result for each operation. Values are never stored, so the number of results bounds the
//! memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::shard::dedup::CLIENTS_MAX;
use nodenomad_model::wire::Identity;
use nodenomad_net::wire::{MemoryResult, TableClient, TableRelease, TableRequest};

/// Maximum number of results that one table stores for retries.
pub const RESULTS_MAX: usize = 131_072;

#[derive(Default)]
pub(crate) struct Retries {
    clients: BTreeMap<u64, ClientRequests>,
    results: usize,
    /// The highest timestamp of any evicted request.
    forgotten: Timestamp,
}

#[derive(Default)]
struct ClientRequests {
    lowest_awaited: u64,
    touched: Timestamp,
    /// The value of [`Retries::forgotten`] when this entry was created.
    since: Timestamp,
    requests: BTreeMap<u64, Vec<MemoryResult>>,
}

/// What the table knows about a request.
pub(crate) enum Known<'a> {
    New,
    Executed(&'a [MemoryResult]),
    /// The request may have been executed, but its results are gone.
    Forgotten,
}

impl Retries {
    /// `seen` is a timestamp of the table from before the first attempt.
    pub fn check(&self, identity: &Identity, seen: Timestamp) -> Known<'_> {
        let Some(client) = self.clients.get(&identity.client) else {
            return if seen < self.forgotten { Known::Forgotten } else { Known::New };
        };
        match client.requests.get(&identity.sequence) {
            Some(results) => Known::Executed(results),
            None if identity.sequence < client.lowest_awaited || seen < client.since => Known::Forgotten,
            None => Known::New,
        }
    }

    /// Stores the results of a new request. `stamp` must be higher than any timestamp that its client can have seen.
    pub fn record(&mut self, identity: &Identity, stamp: Timestamp, results: &[MemoryResult]) {
        // A request without results has changed nothing, and would not count toward the bound.
        if results.is_empty() {
            return;
        }
        let since = self.forgotten;
        let client = self
            .clients
            .entry(identity.client)
            .or_insert_with(|| ClientRequests { since, ..Default::default() });
        client.touched = stamp;
        client.lowest_awaited = client.lowest_awaited.max(identity.lowest_awaited);
        while let Some(oldest) = client.requests.first_entry().filter(|it| *it.key() < client.lowest_awaited)
        {
            self.results -= oldest.remove().len();
        }
        let kept = results.iter().map(|result| MemoryResult { value: Bytes::new(), ..*result });
        client.requests.insert(identity.sequence, kept.collect());
        self.results += results.len();
        if self.clients.len() > CLIENTS_MAX || self.results > RESULTS_MAX {
            self.evict();
        }
    }

    /// Evicts the least recently active clients until an eighth of the table is free, which amortizes the sort.
    fn evict(&mut self) {
        let mut by_age: Vec<_> = self.clients.iter().map(|(id, client)| (client.touched, *id)).collect();
        by_age.sort_unstable();
        for (touched, id) in by_age {
            if self.clients.len() <= CLIENTS_MAX / 8 * 7 && self.results <= RESULTS_MAX / 8 * 7 {
                return;
            }
            let requests = self.clients.remove(&id).into_iter().flat_map(|client| client.requests);
            self.results -= requests.map(|(_, results)| results.len()).sum::<usize>();
            self.forgotten = self.forgotten.max(touched);
        }
    }

    pub fn into_wire(self) -> TableRelease {
        let request = |(sequence, results)| TableRequest { sequence, results };
        let clients = self.clients.into_iter().map(|(id, client)| TableClient {
            client: id,
            lowest_awaited: client.lowest_awaited,
            touched: client.touched.0,
            since: client.since.0,
            requests: client.requests.into_iter().map(request).collect(),
        });
        TableRelease { forgotten: self.forgotten.0, clients: clients.collect() }
    }

    pub fn from_wire(release: TableRelease) -> Retries {
        let clients = release.clients.into_iter().map(|client| {
            let requests = client.requests.into_iter().map(|it| (it.sequence, it.results)).collect();
            let (touched, since) = (Timestamp(client.touched), Timestamp(client.since));
            (
                client.client,
                ClientRequests { lowest_awaited: client.lowest_awaited, touched, since, requests },
            )
        });
        let clients: BTreeMap<u64, ClientRequests> = clients.collect();
        let results = clients.values().flat_map(|client| client.requests.values()).map(Vec::len).sum();
        Retries { clients, results, forgotten: Timestamp(release.forgotten) }
    }
}
