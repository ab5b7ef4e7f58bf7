//! Data jobs. Each runs to its end, is undone after its end, and is cancelled after its first change. The last two must
//! leave the whole state as it was.

use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::jobs::data_job::wire::{ApplySchema, Migrate, Range, RestoreHistory};
use nodenomad_model::jobs::data_job::{JobKind, JobOrder, JobRequest, OnConflict, RestoreChoice};
use nodenomad_model::metadata::access::Verb::Write;

use super::backups::{FROM_HISTORY, history_target};
use super::definitions::{
    GRAPH_DROP, MORE_INDEXES, RENAMED, SCHEMA_APPLY, SCHEMA_MIGRATE, SCHEMA_MIGRATE_TO, SCHEMA_RM, VIEW_DROP,
};
use super::keys::end_available_writes;
use super::kinds::{Kind, name_of, schema};
use super::operation::{Call, Operation, USUAL, Writes};
use super::reply::Reply;
use super::state::{State, Verdict, refuse_if};
use crate::data_jobs::{pause_after_first_change, request, run, settled, undo_of};

/// How a case ends its job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Complete,
    Undo,
    Cancel,
}

/// Expands to the three operations of a job. `$base` has its targets, permissions and model.
macro_rules! with_reversals {
    ($name:literal, $base:expr, $kind:expr) => {{
        const BASE: Operation = $base;
        const REVERTED: Operation = Operation {
            writes: Writes::Once,
            model: |state, call| (BASE.model)(&mut state.clone(), call),
            ..BASE
        };
        [
            Operation {
                name: concat!($name, " as a job"),
                run: |call| Box::pin(run_job(call, $kind(call), Ending::Complete)),
                ..BASE
            },
            Operation {
                name: concat!($name, " and undo"),
                run: |call| Box::pin(run_job(call, $kind(call), Ending::Undo)),
                ..REVERTED
            },
            Operation {
                name: concat!($name, " and cancel"),
                run: |call| Box::pin(run_job(call, $kind(call), Ending::Cancel)),
                ..REVERTED
            },
        ]
    }};
}

const DELETE: Operation = Operation { targets: Kind::has_keys, needs: &[Write], model: delete, ..USUAL };
const REVERTED_DELETE: Operation =
    Operation { writes: Writes::Once, model: |state, call| delete(&mut state.clone(), call), ..DELETE };

pub const OPERATIONS: &[Operation] = [
    with_reversals!("kv del --prefix", DELETE, deletion),
    [
        Operation {
            name: "deletion of older keys",
            run: |call| Box::pin(delete_older(call, Ending::Complete)),
            ..DELETE
        },
        Operation {
            name: "deletion of older keys and undo",
            run: |call| Box::pin(delete_older(call, Ending::Undo)),
            ..REVERTED_DELETE
        },
        Operation {
            name: "deletion of older keys and cancel",
            run: |call| Box::pin(delete_older(call, Ending::Cancel)),
            ..REVERTED_DELETE
        },
    ],
    with_reversals!(
        "kv del --all",
        Operation {
            targets: Kind::is_whole,
            prepare: Some(|cluster| Box::pin(end_available_writes(cluster))),
            ..DELETE
        },
        deletion
    ),
    // A job that changes no row has no page after which it could be interrupted.
    with_reversals!("schema apply", Operation { writes: Writes::Once, ..SCHEMA_APPLY }, apply),
    with_reversals!("schema migrate", SCHEMA_MIGRATE, add_100),
    with_reversals!("schema migrate --to", SCHEMA_MIGRATE_TO, rename),
    with_reversals!("schema rm", Operation { writes: Writes::Once, ..SCHEMA_RM }, drop_schema),
    with_reversals!("graph drop", GRAPH_DROP, drop_graph),
    with_reversals!("view drop", Operation { writes: Writes::Once, ..VIEW_DROP }, drop_view),
    with_reversals!("restore --from history", FROM_HISTORY, restore),
]
.as_flattened();

pub async fn run_job(call: &Call<'_>, kind: JobKind, ending: Ending) -> Reply {
    run_request(call, request(kind), ending).await
}

/// The job of `redis import --delete-missing`, with a source that has none of the keys.
async fn delete_older(call: &Call<'_>, ending: Ending) -> Reply {
    let written_until = call.cluster.admin.fresh_snapshot().await?.at().0;
    run_request(call, JobRequest { written_until, ..request(deletion(call)) }, ending).await
}

async fn run_request(call: &Call<'_>, request: JobRequest, ending: Ending) -> Reply {
    let client = &call.cluster.user;
    let started = client.start_job(&JobRequest { supersede: true, ..request }).await?;
    let id = started.job.id;
    if call.is_interrupted || ending == Ending::Cancel {
        pause_after_first_change(&call.cluster.world, id).await;
    }
    let job = settled(client, id).await;
    if ending != Ending::Cancel || !job.is_unfinished() {
        client.job_result(&job)?;
    }
    if ending != Ending::Complete {
        run(client, undo_of(id)).await.unwrap();
        if settled(client, id).await.has_kept_keys {
            let locks = KeyRange::with_prefix(b"/locks/").unwrap();
            let choice = Some(RestoreChoice::new(&[locks], OnConflict::Keep));
            run(client, JobRequest { choice, ..undo_of(id) }).await.unwrap();
        }
    }
    client.order_job(id, JobOrder::Acknowledge).await?;
    Ok(())
}

fn deletion(call: &Call<'_>) -> JobKind {
    let range = match call.kind.is_whole() {
        true => KeyRange::user(),
        false => Database::new(call.kind.database).unwrap().with_prefix(call.prefix.as_bytes()).unwrap(),
    };
    JobKind::Delete(Range::new(&range))
}

/// The job leaves the keys of the memory tier to its caller.
fn delete(state: &mut State, call: &Call<'_>) -> Verdict {
    let before = state.clone();
    let is_selected = |database: u8, key: &str| {
        call.kind.is_whole() || database == call.kind.database && key.starts_with(call.prefix)
    };
    refuse_if(before.classes.keys().any(|prefix| is_selected(0, prefix) && before.is_available(0, prefix)))?;
    state.keys.retain(|(database, key), _| {
        !is_selected(*database, key) || before.is_owned(*database, key) || before.is_in_memory(*database, key)
    });
    Ok(())
}

fn apply(call: &Call<'_>) -> JobKind {
    let cluster = call.cluster.world.machine(0).node().view.current();
    let current = cluster.schemas.iter().find(|it| it.record.name == name_of(call.prefix));
    let expected_version = current.map_or(0, |it| it.record.version);
    JobKind::ApplySchema(ApplySchema { text: schema(call.prefix, MORE_INDEXES), expected_version })
}

fn add_100(call: &Call<'_>) -> JobKind {
    JobKind::Migrate(Migrate {
        name: name_of(call.prefix),
        set: vec!["n = n + 100".into()],
        ..Migrate::default()
    })
}

fn rename(call: &Call<'_>) -> JobKind {
    let (set, unset, to) =
        (vec!["mail = email".into()], vec!["email".into()], Some(schema(call.prefix, RENAMED)));
    JobKind::Migrate(Migrate { name: name_of(call.prefix), set, unset, to, ..Migrate::default() })
}

fn drop_schema(call: &Call<'_>) -> JobKind {
    JobKind::DropSchema(name_of(call.prefix))
}

fn drop_graph(call: &Call<'_>) -> JobKind {
    JobKind::DropGraph(call.prefix.to_owned())
}

fn drop_view(call: &Call<'_>) -> JobKind {
    JobKind::DropView(name_of(call.prefix))
}

fn restore(call: &Call<'_>) -> JobKind {
    let (range, at) = history_target(call);
    JobKind::RestoreHistory(RestoreHistory {
        range: Some(Range::new(&range)),
        at: at.0,
        ..RestoreHistory::default()
    })
}
