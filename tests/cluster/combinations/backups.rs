//! Backups, and restores from a backup, from the backup log and from history.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_backup::catalog::drop_view;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_backup::log::write::LogWriter;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_client::Client;
use nodenomad_graph::Graph;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::jobs::data_job::JobOrder;
use nodenomad_model::metadata::access::Verb::{Config, Read, Write};
use nodenomad_model::metadata::backup::LOG_KEEP_MIN_MS;
use nodenomad_model::wire::BackupLog;
use nodenomad_net::identity::Secrets;
use nodenomad_net::wire::backup_request;
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resp::split_args;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_sql::views::View;
use tokio::time::sleep;

use super::cluster::{Cluster, Saved};
use super::keys::end_available_writes;
use super::kinds::{KINDS, Kind, Step, WHOLE};
use super::operation::{Call, Operation, USUAL, Writes};
use super::reply::{Failure, Reply};
use super::state::{State, Verdict, refuse_if};

/// The prefix that a restore copies into other kinds. Some of its keys have a TTL.
const COPIED: &str = KINDS[1].prefix;
/// Time for the backup log to start, or to store the latest writes.
const LOG_DELAY: Duration = Duration::from_secs(5);

const OVERWRITE: Operation = Operation {
    name: "restore --overwrite",
    needs: &[Write],
    // Without `read`, a restore does not notice views, or keys that it need not write.
    helps: &[Read],
    prepare: Some(|cluster| Box::pin(save_and_change(cluster))),
    run: |call| Box::pin(restore(call, (call.prefix, call.prefix.to_owned()), true)),
    model: |state, call| write_saved(state, call, (call.prefix, call.prefix)),
    ..USUAL
};

const INTO_NEW_CLUSTER: Operation = Operation {
    name: "restore into a new cluster",
    targets: Kind::is_whole,
    needs: &[Config, Read, Write],
    prepare: Some(|cluster| {
        Box::pin(async {
            save(cluster).await;
            replace(cluster).await;
        })
    }),
    run: |call| Box::pin(restore(call, ("", String::new()), call.is_repeated)),
    model: |state, call| {
        let saved = &saved(call).state;
        *state = saved.clone();
        state
            .keys
            .retain(|(database, key), _| saved.class_of(*database, key).backup && !is_spared_lock(key, ""));
        Ok(())
    },
    ..USUAL
};

pub const FROM_HISTORY: Operation = Operation {
    name: "restore --from history",
    needs: &[Read, Write],
    prepare: OVERWRITE.prepare,
    run: |call| Box::pin(restore_history(call)),
    model: roll_back,
    ..USUAL
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        name: "backup",
        targets: Kind::is_whole,
        needs: &[Read],
        writes: Writes::Once,
        run: |call| Box::pin(async { back_up(&call.client, &call.cluster.world).await.map(drop) }),
        ..USUAL
    },
    OVERWRITE,
    Operation {
        name: "restore --overwrite of all keys",
        targets: Kind::is_whole,
        needs: &[Read, Write],
        helps: &[],
        // Available writes would make the restore fail.
        prepare: Some(|cluster| {
            Box::pin(async {
                end_available_writes(cluster).await;
                save_and_change(cluster).await;
            })
        }),
        ..OVERWRITE
    },
    Operation {
        name: "restore --as",
        needs: &[Read, Write],
        prepare: Some(|cluster| Box::pin(save(cluster))),
        run: |call| Box::pin(restore(call, (COPIED, format!("{}copy/", call.prefix)), call.is_repeated)),
        model: |state, call| {
            refuse_if(state.is_owned(0, call.prefix))?;
            write_saved(state, call, (COPIED, &format!("{}copy/", call.prefix)))
        },
        ..USUAL
    },
    INTO_NEW_CLUSTER,
    Operation {
        name: "restore of the log into a new cluster",
        prepare: Some(|cluster| {
            Box::pin(async {
                log_changes(cluster).await;
                replace(cluster).await;
            })
        }),
        ..INTO_NEW_CLUSTER
    },
    FROM_HISTORY,
    Operation {
        name: "restore --from history after FLUSHALL",
        targets: Kind::is_whole,
        prepare: Some(|cluster| {
            Box::pin(async {
                end_available_writes(cluster).await;
                save(cluster).await;
                cluster.redis(0, split_args("FLUSHALL")).await;
            })
        }),
        ..FROM_HISTORY
    },
    Operation {
        name: "restore --from history after a drop",
        targets: |kind| kind.is_graph() || kind.is_view(),
        helps: &[Config],
        prepare: Some(|cluster| Box::pin(save_and_drop(cluster))),
        ..FROM_HISTORY
    },
];

fn saved<'a>(call: &Call<'a>) -> &'a Saved {
    call.cluster.saved.as_ref().unwrap()
}

/// Whether a restore into `prefix` leaves a key alone, because it belongs to a lock.
pub fn is_spared_lock(key: &str, prefix: &str) -> bool {
    key.starts_with("/locks/") && !prefix.starts_with("/locks/")
}

pub fn location() -> Location {
    Location::on_disk(Arc::new(SimDisk::new()), EXEC)
}

pub async fn new_repository(world: &World) -> Repository {
    Repository::create(location(), None, Secrets::Simulated(world.rng.fork())).await.unwrap()
}

async fn back_up(client: &Client, world: &World) -> Result<(Repository, RestorePoint), Failure> {
    let (client, repository) = (client.clone(), new_repository(world).await);
    let job = BackupJob { client, repository, exec: EXEC, full: false, manual: false, bytes_per_s: None };
    let manifest = job.run(|_| ()).await?;
    Ok((job.repository, RestorePoint::from_backup(manifest)))
}

async fn save(cluster: &mut Cluster) {
    let state = cluster.settled_state().await;
    let (repository, point) = back_up(&cluster.admin, &cluster.world).await.unwrap();
    cluster.saved = Some(Saved { state, repository, point });
}

async fn change(cluster: &Cluster) {
    for kind in KINDS {
        cluster.run_steps(kind, kind.changes).await;
    }
}

async fn save_and_change(cluster: &mut Cluster) {
    save(cluster).await;
    change(cluster).await;
}

async fn save_and_drop(cluster: &mut Cluster) {
    save(cluster).await;
    for view in View::list(&cluster.admin).await.unwrap() {
        view.delete(&cluster.admin).await.unwrap();
    }
    for kind in KINDS.iter().filter(|kind| kind.is_graph()) {
        Graph::drop_all(&cluster.admin, kind.prefix, |_| ()).await.unwrap();
    }
}

/// Makes `changes` while the backup log runs, and returns its repository.
async fn with_log(cluster: &Cluster, changes: impl Future<Output = ()>) -> Repository {
    let (admin, repository) = (&cluster.admin, new_repository(&cluster.world).await);
    let (id, keep_ms) = (admin.map().cluster_id.clone(), LOG_KEEP_MIN_MS);
    let log = BackupLog { place: repository.location.name().to_owned(), keep_ms, ..BackupLog::default() };
    send_backup_request(admin, backup_request::Body::Log(log)).await.unwrap();
    let writer =
        LogWriter { client: admin.clone(), log: LogStore::new(&repository, &id), exec: EXEC, keep_ms };
    let changes = async {
        sleep(LOG_DELAY).await;
        changes.await;
        sleep(LOG_DELAY).await;
    };
    tokio::select! {
        biased;
        () = changes => {}
        failed = writer.run() => panic!("{failed:?}"),
    }
    repository
}

/// Selects a time in the log, or its end.
pub async fn logged_point(repository: &Repository, id: &str, at: Option<Timestamp>) -> RestorePoint {
    for entry in repository.list_complete(id).await.unwrap().iter().rev() {
        let manifest = repository.read_manifest(entry).await.unwrap();
        if at.is_none_or(|at| manifest.at <= at) {
            return RestorePoint::resolve(repository, manifest, at).await.unwrap();
        }
    }
    panic!("no backup is as old as {at:?}");
}

/// Changes every kind while the backup log runs, and saves the end of the log.
async fn log_changes(cluster: &mut Cluster) {
    let repository = with_log(cluster, change(cluster)).await;
    let point = logged_point(&repository, &cluster.admin.map().cluster_id, None).await;
    cluster.saved = Some(Saved { state: cluster.settled_state().await, repository, point });
}

/// The number of changes of [`change_definition`].
const DEFINITION_CHANGES: usize = 5;

async fn change_definition(cluster: &Cluster, number: usize) {
    let admin = &cluster.admin;
    let unique = r#""email": {"type": "string", "x-unique": true}"#;
    match number {
        0 => cluster.run_steps(&KINDS[0], &[Step::Schema(unique)]).await,
        1 => cluster.run_steps(&KINDS[1], &[Step::Class("persistent ttl=10h")]).await,
        2 => cluster.run_steps(&Kind { prefix: "/q/", ..WHOLE }, &[Step::View("/a/")]).await,
        3 => drop_view(admin, "n").await.unwrap(),
        _ => admin.drop_schema("l").await.unwrap(),
    }
}

#[test]
fn the_log_restores_the_fixture_at_any_time() {
    const TIMES: usize = 10;
    for_seeds("the_log_restores_the_fixture_at_any_time", [1], |world| async move {
        let mut cluster = Cluster::with_fixture(world).await;
        let mut states = Vec::new();
        // The changes come in a random order, and the last times are two changes apart.
        let changes = async {
            let mut pending = Vec::from_iter(0..KINDS.len() + DEFINITION_CHANGES);
            while !pending.is_empty() {
                let number = pending.swap_remove(cluster.world.rng.between(0, pending.len() as u64) as usize);
                match KINDS.get(number) {
                    Some(kind) => cluster.run_steps(kind, kind.changes).await,
                    None => change_definition(&cluster, number - KINDS.len()).await,
                }
                sleep(cluster.world.random_duration_ms(0, 1000)).await;
                if pending.len() < 2 * TIMES && pending.len().is_multiple_of(2) {
                    let state = cluster.settled_state().await;
                    states.push((cluster.admin.fresh_snapshot().await.unwrap().at(), state));
                }
            }
        };
        let repository = with_log(&cluster, changes).await;
        let id = cluster.admin.map().cluster_id.clone();
        assert_eq!(states.len(), TIMES);
        for (at, state) in states {
            let point = logged_point(&repository, &id, Some(at)).await;
            cluster.saved = Some(Saved { state, repository: repository.clone(), point });
            replace(&mut cluster).await;
            let mut call = Call::new(&cluster, &WHOLE);
            call.client = cluster.admin.clone();
            restore(&call, ("", String::new()), false).await.unwrap();
            let mut goal = State::default();
            assert!((INTO_NEW_CLUSTER.model)(&mut goal, &call).is_ok());
            assert_eq!(cluster.settled_state().await.differences(&goal.with_derived()), [""; 0], "at {at}");
        }
        cluster.world.end();
    });
}

/// Replaces the cluster with an empty one.
pub async fn replace(cluster: &mut Cluster) {
    cluster.world.end();
    let world = Rc::new(World::new(cluster.world.seed, cluster.world.rng.fork()));
    let saved = cluster.saved.take();
    *cluster = Cluster::start(world, Vec::new()).await;
    cluster.saved = saved;
}

/// Takes the steps of `nomad restore --prefix FROM --as TO`.
async fn restore(call: &Call<'_>, (from, to): (&'static str, String), overwrite: bool) -> Reply {
    let (Saved { repository, point, .. }, rng) = (saved(call), &call.cluster.world.rng);
    let (client, manifest) = (&call.client, &point.manifest);
    let mapping = match from {
        "" => KeyMapping::All,
        _ => KeyMapping::Prefix { from: from.into(), to: to.into() },
    };
    let scratch = Repository::scratch(location(), Secrets::Simulated(rng.fork()));
    let mut changes = LogOverlay::new(scratch, EXEC, SORT_BUFFER_BYTES);
    changes.read(repository, point, &mapping.range()?, |_| ()).await?;
    client.fresh_snapshot().await?;
    let job = RestoreJob {
        client: client.clone(),
        repository: repository.clone(),
        mapping,
        overwrite,
        salt: rng.number(),
    };
    let restored = job.run(manifest, &changes, |_| ()).await;
    // An interrupted restore cannot end its own job, and waiting for its lease would slow down every case.
    let admin = &call.cluster.admin;
    for unfinished in admin.jobs().await.unwrap().into_iter().filter_map(|status| status.job) {
        if unfinished.is_active() {
            admin.order_job(unfinished.id, JobOrder::Forget).await.unwrap();
            admin.wait_for_job(unfinished.id, false, &|_| {}).await.unwrap();
        }
    }
    match restored?.rows {
        0 => Err(client.refusal("nothing was restored".to_owned()).into()),
        _ => Ok(()),
    }
}

/// Writes the keys of the backup verbatim, and keeps other keys and existing definitions.
fn write_saved(state: &mut State, call: &Call<'_>, (from, to): (&str, &str)) -> Verdict {
    let (saved, mut restored) = (&saved(call).state, 0);
    for ((database, key), entry) in &saved.keys {
        let Some(rest) = key.strip_prefix(from).filter(|_| *database == 0 || from.is_empty()) else {
            continue;
        };
        let (database, target) = (*database, format!("{to}{rest}"));
        if !saved.class_of(database, key).backup
            || state.is_in_view(database, &target)
            || is_spared_lock(&target, to)
        {
            continue;
        }
        restored += 1;
        if state.keys.get(&(database, target.clone())) != Some(entry) {
            refuse_if(state.is_in_memory(database, &target) || state.is_available(database, &target))?;
            state.keys.insert((database, target), entry.clone());
        }
    }
    // The fixture's graph keeps its edges, so its only newer rows list them in another order. The repair removes those.
    state.keys.retain(|name, _| {
        from != to
            || !name.1.starts_with(to)
            || !saved.is_in_graph(name.0, &name.1)
            || saved.keys.contains_key(name)
    });
    refuse_if(restored == 0)
}

/// The keys and the time of `nomad restore --from history --prefix PREFIX`.
pub fn history_target(call: &Call<'_>) -> (KeyRange, Timestamp) {
    let range = match call.prefix {
        "" => KeyRange::user(),
        prefix => Database::default().with_prefix(prefix.as_bytes()).unwrap(),
    };
    (range, saved(call).point.at)
}

/// Restores from history in the client, as the Rust library does.
async fn restore_history(call: &Call<'_>) -> Reply {
    let (range, at) = history_target(call);
    let (client, rng) = (call.client.clone(), call.cluster.world.rng.fork());
    let restore = HistoryRestore { client, range, at, dry_run: false, rng };
    Ok(restore.run(&mut HistoryRestoreProgress::default(), |_| ()).await?)
}

/// Makes the keys what they were, and brings back dropped definitions. The memory tier has no history.
fn roll_back(state: &mut State, call: &Call<'_>) -> Verdict {
    let (saved, prefix) = (&saved(call).state, call.prefix);
    refuse_if(state.is_available(0, prefix) && !state.under(prefix).eq(saved.under(prefix)))?;
    let is_restored = |(database, key): &(u8, String)| {
        key.starts_with(prefix) && !saved.is_in_memory(*database, key) && !is_spared_lock(key, prefix)
    };
    state.keys.retain(|key, _| !is_restored(key));
    state.keys.extend(saved.keys.clone().into_iter().filter(|(key, _)| is_restored(key)));
    state.schemas.extend(saved.schemas.clone().into_iter().filter(|(own, _)| own.starts_with(prefix)));
    state.views.extend(saved.views.clone().into_iter().filter(|(own, _)| own.starts_with(prefix)));
    Ok(())
}
