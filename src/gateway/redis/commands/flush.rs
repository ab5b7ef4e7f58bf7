//! `FLUSHDB` and `FLUSHALL`: a data job that `nomad job undo` can revert ([`nodenomad_model::jobs::data_job`]).
//!
//! A flush is not atomic: other clients see the keys disappear gradually, and their concurrent writes may survive. It
//! skips the rows of graphs and views.

use nodenomad_client::{Client, Error};
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::bulk::{self, Catalog, Operation, Request};
use nodenomad_model::metadata::access::Permissions;
use nodenomad_resp::reply::Reply;

use crate::memory_usage::{KEY_OVERHEAD_BYTES, WRITE_COPIES};

/// A flush waits for its own deletes whenever they may take this much memory.
const PENDING_DELETES_MAX_BYTES: usize = 16 << 20;

/// Deletes the keys of a range, which the caller must be allowed to write.
pub async fn flush(
    client: &Client,
    range: KeyRange,
    catalog: &Catalog,
    memory: &Reservation,
) -> Result<Reply, Error> {
    let refused =
        |cause: &dyn std::fmt::Display| Ok(Reply::error(format!("ERR nothing was deleted, because {cause}")));
    let plan = match bulk::plan(
        &Request::new(Operation::Delete, range.clone(), &[]),
        catalog,
        &Permissions::default(),
    ) {
        Ok(plan) => plan,
        Err(refusal) => return refused(&refusal),
    };
    let may_buffer = |keys: usize, key_bytes: usize| {
        let bytes = keys * KEY_OVERHEAD_BYTES + WRITE_COPIES * key_bytes;
        bytes <= PENDING_DELETES_MAX_BYTES && memory.try_grow(bytes).is_ok()
    };
    match client.delete_planned(&range, &plan, true, &may_buffer).await {
        Ok(_) => Ok(Reply::OK),
        Err(Error::Conflict(cause)) => refused(&cause),
        Err(error) => Err(error),
    }
}
