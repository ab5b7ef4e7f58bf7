//! The rows of the hidden keyspace that hold the Redis gateway's function libraries, and the merge functions.
//!
//! The libraries have two rows. One holds the *catalog*: all libraries, in a format that the Redis gateway defines. The
//! other holds the digest of the catalog, so that one small linearizable read shows whether a cached catalog is current.
//! One transaction writes both rows.
//!
//! A backup reads the rows and a restore writes them, so users have permissions for them. A function can reach all
//! keys of its caller, so a change needs the permission to read and write all keys, and to change the configuration.
//!
//! Each merge function has a row with its Lua source. A backup reads these rows too, but only the outbox writes them.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wire::outcome;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{CommitRequest, FailureCode, reply};
use tokio::time::Instant;

use super::transactions::check_key_count;
use crate::features::audit::{AuditCaller, AuditOutcome};
use crate::serve::NodeRequestHandler;
use crate::serve::failures::HandlerResult;

const DIGEST_ROW: [u8; 2] = [0x48, 0x00];
const CATALOG_ROW: [u8; 2] = [0x48, 0x01];
const MERGE_TABLE: u8 = 0x35;

pub fn digest_key() -> Key {
    Key::FIRST_HIDDEN.sibling(&DIGEST_ROW)
}

pub fn catalog_key() -> Key {
    Key::FIRST_HIDDEN.sibling(&CATALOG_ROW)
}

pub fn merge_function_key(name: &str) -> Key {
    Key::FIRST_HIDDEN.sibling(&[&[MERGE_TABLE][..], name.as_bytes()].concat())
}

/// The inverse of [`merge_function_key`].
pub fn merge_function_name(key: &Key) -> Option<&str> {
    std::str::from_utf8(key.name().strip_prefix(&[MERGE_TABLE])?).ok().filter(|_| key.is_hidden())
}

/// The rows with the code of the merge functions, and of the libraries.
pub fn source_ranges() -> [KeyRange; 2] {
    let end = Key::FIRST_HIDDEN.sibling(&[MERGE_TABLE + 1]);
    [KeyRange::new(merge_function_key(""), Some(end)), KeyRange::of(&catalog_key())]
}

/// Whether a range, given in its wire form, lies inside one of the [`source_ranges`].
pub(crate) fn is_source_range(start: &[u8], end: &[u8]) -> bool {
    let encloses = |range: &KeyRange| range.contains_stored(start) && end <= &range.end_to_wire()[..];
    Key::is_hidden_bytes(start) && start < end && source_ranges().iter().any(encloses)
}

/// The digest of a catalog. Both are empty if there are no libraries.
pub fn digest(catalog: &[u8]) -> Bytes {
    if catalog.is_empty() { Bytes::new() } else { Bytes::copy_from_slice(blake3::hash(catalog).as_bytes()) }
}

/// The rows that store a catalog.
pub fn rows(catalog: Bytes) -> [(Key, Bytes); 2] {
    [(digest_key(), digest(&catalog)), (catalog_key(), catalog)]
}

/// Whether a key, in its stored form, is one of the two rows.
pub(crate) fn is_function_row(stored: &[u8]) -> bool {
    stored
        .strip_prefix(Key::FIRST_HIDDEN.as_bytes())
        .is_some_and(|row| row == DIGEST_ROW || row == CATALOG_ROW)
}

impl NodeRequestHandler {
    /// Commits a transaction, and audits it if a client changes the libraries. A gateway audits its own changes.
    pub(crate) fn commit_audited(
        &self,
        from: &dyn Connection,
        id: u64,
        deadline: Instant,
        request: CommitRequest,
        turn: u64,
    ) -> BoxFuture<'_, HandlerResult> {
        let is_member = matches!(from.peer(), Peer::Node(_));
        if !is_member
            && let Some(Err(refusal)) = request.transaction.as_ref().map(|txn| check_key_count(txn, 0))
        {
            return Box::pin(std::future::ready(Err(refusal)));
        }
        let mut operations = request.transaction.iter().flat_map(|txn| txn.then.iter().chain(&txn.otherwise));
        if is_member || !operations.any(|it| is_function_row(&it.key)) {
            return Box::pin(self.commit(request, turn, deadline));
        }
        let what = "restore the Redis function libraries".to_owned();
        let entry = self.audit.begin_request(AuditCaller::from_connection(from), what, id);
        Box::pin(async move {
            let result = self.commit(request, turn, deadline).await;
            entry.finish(&match &result {
                Ok(reply::Body::Commit(done)) if matches!(done.kind, Some(outcome::Kind::Applied(_))) => {
                    AuditOutcome::Done
                }
                Err(failure) if failure.code() == FailureCode::FailureUnknown => AuditOutcome::Unknown,
                _ => AuditOutcome::Refused("failed".to_owned()),
            });
            result
        })
    }
}
