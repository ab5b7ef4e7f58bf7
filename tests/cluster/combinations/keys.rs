//! Operations that write or delete many keys.

use nodenomad_model::metadata::access::Verb::Write;
use nodenomad_model::metadata::class;

use super::cluster::{Cluster, write};
use super::kinds::{Kind, edit};
use super::operation::{Call, Operation, USUAL, Writes};
use super::state::{Entry, State, Verdict, refuse_if};

const FLUSHDB: Operation = Operation {
    name: "FLUSHDB",
    targets: |kind| kind.is_whole() || kind.database != 0,
    needs: &[Write],
    prepare: Some(|cluster| Box::pin(end_available_writes(cluster))),
    run: |call| Box::pin(call.redis("FLUSHDB")),
    model: |state, call| flush(state, |database| database == call.kind.database),
    ..USUAL
};

const FLUSHALL: Operation = Operation {
    name: "FLUSHALL",
    targets: Kind::is_whole,
    run: |call| Box::pin(call.redis("FLUSHALL")),
    model: |state, _| flush(state, |_| true),
    ..FLUSHDB
};

pub const OPERATIONS: &[Operation] = &[
    FLUSHDB,
    FLUSHALL,
    Operation { name: "FLUSHDB with available writes", targets: Kind::is_whole, prepare: None, ..FLUSHDB },
    Operation { name: "FLUSHALL with available writes", prepare: None, ..FLUSHALL },
    Operation {
        name: "kv batch",
        targets: Kind::has_keys,
        needs: &[Write],
        writes: Writes::Streamed,
        run: |call| Box::pin(async { Ok(write(&call.client, call.kind, edit(call.prefix)).await?) }),
        model: batch,
        ..USUAL
    },
];

/// Removes the classes with available writes, under which most bulk operations are refused.
pub async fn end_available_writes(cluster: &Cluster) {
    let classes = cluster.admin.classes();
    for owner in classes.iter().filter(|owner| owner.class.writes == class::Writes::Available) {
        cluster.admin.unset_class(&owner.prefix).await.unwrap();
    }
}

/// Deletes all keys except those of graphs and views. Definitions and functions stay.
fn flush(state: &mut State, is_flushed: impl Fn(u8) -> bool) -> Verdict {
    refuse_if(is_flushed(0) && state.classes.keys().any(|prefix| state.is_available(0, prefix)))?;
    let before = state.clone();
    state.keys.retain(|(database, key), _| !is_flushed(*database) || before.is_owned(*database, key));
    Ok(())
}

fn batch(state: &mut State, call: &Call<'_>) -> Verdict {
    let database = call.kind.database;
    refuse_if(state.is_owned(database, call.prefix))?;
    let ttl_ms = state.class_of(database, call.prefix).ttl_ms;
    let expires_at_ms = ttl_ms.map(|ttl_ms| call.cluster.world.now_ms() + ttl_ms);
    for (key, document) in edit(call.prefix) {
        match document {
            Some(document) => {
                state.keys.insert((database, key), Entry { expires_at_ms, ..Entry::new(document) })
            }
            None => state.keys.remove(&(database, key)),
        };
    }
    Ok(())
}
