//! Applies the planner's cost model to one request and its result.
//!
//! The result says how much was read, so the node at which a request enters can compute its work, whichever node and
//! release has served it.

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::reports::client_table::Usage;
use nodenomad_model::schedule::balance::work::{ROWS_PER_READ, Served};
use nodenomad_model::wire::{Operation, Write};

use crate::wire::{GetReply, Row, outbox_request, reply, request};

/// What the cost model needs to know about a request after its handler has consumed it.
pub struct Demand {
    /// The first key, if it is a user key. It shares the request's buffer.
    pub key: Bytes,
    bytes: u64,
    writes: u64,
}

impl Demand {
    /// Returns `None` for a request that neither reads nor writes keys. `bytes` is the size of the request.
    pub fn of(body: &request::Body, shared_writes: &[Write], bytes: usize) -> Option<Demand> {
        fn writing(operations: &[Operation]) -> (Option<&Bytes>, usize) {
            (operations.first().map(|operation| &operation.key), operations.len())
        }
        let (key, writes) = match body {
            request::Body::Get(get) => (Some(&get.key), 0),
            request::Body::Range(range) => (Some(&range.start), 0),
            request::Body::Scan(scan) => (scan.ranges.first().map(|range| &range.start), 0),
            request::Body::Checksum(checksum) => (Some(&checksum.start), 0),
            request::Body::Sizes(sizes) if !sizes.of_disk => (Some(&sizes.start), 0),
            request::Body::Versions(versions) => (Some(&versions.start), 0),
            request::Body::Changes(changes) => (Some(&changes.start), 0),
            // The memory tier is not replicated, so its writes count as reads.
            request::Body::Memory(memory) => (writing(&memory.operations).0, 0),
            request::Body::Write(write) => match &write.write {
                Some(write) => writing(&write.operations),
                None => (writing(&shared_writes.first()?.operations).0, shared_writes.len()),
            },
            request::Body::Commit(commit) => writing(&commit.transaction.as_ref()?.then),
            request::Body::Outbox(outbox) => match outbox.body.as_ref()? {
                outbox_request::Body::Accept(it) => {
                    (it.writes.first().map(|write| &write.key), it.writes.len())
                }
                outbox_request::Body::Read(key) => (Some(key), 0),
                _ => return None,
            },
            _ => return None,
        };
        let is_user_key =
            |key: &&Bytes| (Key::FIRST_USER.as_bytes()..Key::FIRST_HIDDEN.as_bytes()).contains(&&key[..]);
        let key = key.filter(is_user_key).cloned().unwrap_or_default();
        Some(Demand { key, bytes: bytes as u64, writes: writes as u64 })
    }

    /// The bytes and the work of the request. One that has failed has no `result`, and costs one read.
    pub fn usage(&self, result: Option<&reply::Body>) -> Usage<'_> {
        let size = |row: &Row| row.key.len() + row.value.len();
        let found = |get: &GetReply| get.row.as_ref().map_or(0, size);
        let page = |rows: u64| 1 + rows.saturating_sub(1) / ROWS_PER_READ;
        let (reads, returned) = match result {
            None => (1, 0),
            Some(reply::Body::Get(get)) => {
                (1 + get.more.len() as u64, found(get) + get.more.iter().map(found).sum::<usize>())
            }
            Some(reply::Body::Range(it)) => (page(it.rows.len() as u64), it.rows.iter().map(size).sum()),
            Some(reply::Body::Scan(it)) => (page(it.rows_read), it.page.len()),
            Some(reply::Body::Checksum(it)) => (page(it.rows), 0),
            Some(other @ reply::Body::Sizes(it)) => (page(it.rows_read), other.encoded_len()),
            Some(reply::Body::Memory(it)) => {
                (page(it.results.len() as u64), it.results.iter().map(|result| result.value.len()).sum())
            }
            Some(other @ reply::Body::Versions(it)) => (page(it.versions.len() as u64), other.encoded_len()),
            Some(other @ reply::Body::Changes(it)) => (page(it.changes.len() as u64), other.encoded_len()),
            Some(other) => (u64::from(self.writes == 0), other.encoded_len()),
        };
        let mut served = Served { reads, read_bytes: returned as u64, ..Served::default() };
        match result {
            Some(reply::Body::Scan(scan)) => (served.query_pages, served.read_bytes) = (1, scan.bytes_read),
            Some(_) if self.writes > 0 => (served.writes, served.written_bytes) = (self.writes, self.bytes),
            _ => {}
        }
        let (bytes, work) = (self.bytes + returned as u64, served.work().of_leader());
        Usage { bytes, work, key: &self.key, ..Usage::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Get, MapRequest, ScanReply, ScanRequest};

    #[test]
    fn a_scan_that_returns_nothing_costs_what_it_has_read() {
        let get = |key: &'static [u8]| request::Body::Get(Get { key: key.into(), ..Get::default() });
        let read = Demand::of(&get(b"\x10a"), &[], 20).unwrap();
        let read = read.usage(Some(&reply::Body::Get(GetReply::default())));
        let scan = Demand::of(&request::Body::Scan(ScanRequest::default()), &[], 20).unwrap();
        let page = ScanReply { rows_read: 10_000, bytes_read: 1 << 20, ..ScanReply::default() };
        let scan = scan.usage(Some(&reply::Body::Scan(page)));
        assert!(scan.bytes == read.bytes && scan.work > 1000.0 * read.work, "{scan:?} {read:?}");
        assert_eq!(read.key, b"\x10a");
        for key in [b"\0_/users/ann".as_slice(), b"\x20hidden", b""] {
            assert_eq!(Demand::of(&get(key), &[], 0).unwrap().key, "");
        }
        assert!(Demand::of(&request::Body::Map(MapRequest::default()), &[], 0).is_none());
    }
}
