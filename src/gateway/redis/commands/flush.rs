//! `FLUSHDB` and `FLUSHALL`: a planned deletion ([`nodenomad_model::bulk`]) in concurrent batches.
//!
//! A flush is not atomic: other clients see the keys disappear gradually, and their concurrent writes may survive. It
//! skips the rows of graphs and views. The pages of collections are left to the garbage collector, as after `DEL`. Some
//! may belong to a collection that survives, because it is being created or renamed.

use futures_util::TryStreamExt;

use crate::memory_usage::{KEY_OVERHEAD_BYTES, WRITE_COPIES};
use crate::reply::Reply;
use nodenomad_client::{BatchOperation, Client, Effects, Error, ListedKey, RangeQuery};
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::access::Permissions;
use nodenomad_model::bulk::{self, Action, Catalog, Operation, Request};
use nodenomad_model::key::{Database, KeyRange};

/// A flush waits for its deletes whenever they may take this much memory.
const PENDING_DELETES_MAX_BYTES: usize = 16 << 20;

/// Deletes the keys of a range, which the caller must be allowed to write.
pub async fn flush(
    client: &Client,
    range: KeyRange,
    catalog: &Catalog,
    memory: &Reservation,
) -> Result<Reply, Error> {
    let plan =
        match bulk::plan(&Request::new(Operation::Delete, range, &[]), catalog, &Permissions::default()) {
            Ok(plan) => plan,
            Err(refusal) => return Ok(Reply::error(format!("ERR nothing was deleted, because {refusal}"))),
        };
    let mut parts = Vec::new();
    for database in (0..Database::COUNT).filter_map(Database::new) {
        let ranges = plan.with_action(Action::Write).map(|span| span.range.intersection(&database.range()));
        parts.extend(ranges.filter(|range| !range.is_empty()).map(|range| (database, range)));
    }
    let effects = Effects::default();
    for (database, range) in parts {
        let deleted = delete_all(&client.database(database), range, memory).await;
        effects.commit(effects.record(0, deleted).map_err(|error| effects.error(error))?);
    }
    Ok(Reply::OK)
}

/// Deletes the keys in a range of the client's database, and returns their number.
async fn delete_all(client: &Client, range: KeyRange, memory: &Reservation) -> Result<u64, Error> {
    let mut keys = client.keys(RangeQuery::new(range));
    let mut deletes = client.batcher();
    let mut pending_bytes = 0;
    loop {
        let key = match keys.try_next().await {
            Ok(Some(ListedKey { key, .. })) => key,
            Ok(None) => return Ok(deletes.finish().await?.applied),
            Err(error) => return Err(deletes.abort(error).await),
        };
        pending_bytes += KEY_OVERHEAD_BYTES + WRITE_COPIES * key.len();
        if let Err(error) = deletes.push(BatchOperation::Delete { key }).await {
            return Err(deletes.abort(error).await);
        }
        if pending_bytes > PENDING_DELETES_MAX_BYTES || memory.try_grow(pending_bytes).is_err() {
            deletes.flush().await?;
            pending_bytes = 0;
        }
    }
}
