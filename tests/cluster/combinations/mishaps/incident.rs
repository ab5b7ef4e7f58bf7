//! Causes mishaps, tells the model what they must cost, and repairs them as an operator would.

use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use nodenomad_admin::{cuts, jobs};
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::data_job::wire::{Migrate, Range};
use nodenomad_model::jobs::data_job::{
    DataJob, JobKind, JobOrder, JobRequest, RESTORE_LEASE_MS, range_arguments,
};
use nodenomad_model::jobs::history_cut::{quoted, subtract};
use nodenomad_model::metadata::backup::LOG_KEEP_MIN_MS;
use nodenomad_model::wire::BackupLog;
use nodenomad_net::wire::{MigrationBegin, admin_request, backup_request};
use nodenomad_node::liveness::incarnation::accept_rollback;
use nodenomad_node::readiness::Readiness;
use nodenomad_services::OpenRepository;
use nodenomad_simulation::World;
use nodenomad_simulation::resp::{RespReply, split_args};
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::{advice, observation, probe};
use serde_json::Value as Json;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};

use super::model::{Change, Model};
use super::operator::{KILLED, Operator, command_in};
use crate::combinations::backups::{is_spared_lock, new_repository, replace};
use crate::combinations::cluster::{Cluster, maintain_views};
use crate::combinations::keys::end_available_writes;
use crate::combinations::kinds::name_of;
use crate::combinations::shards::wait_until_idle;
use crate::data_jobs::{self, pause_after_first_change, request, settled};

const LIMIT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Short, so that a lost shard does not keep the application from writing to the others.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The prefix of the schema that the migrations change.
const MIGRATED: &str = "/l/";
/// Each migration multiplies `n` by its own prime, so a row shows how often it was changed.
const FACTORS: [u64; 2] = [101, 103];
/// A hash with several pages.
const HASH: &str = "/d/00";
/// A key of each shard that can be lost. The last shard also has the index entries and the progress of jobs.
const SHARD_KEYS: [&str; 6] = ["/a/00", "/b/00", "/e/00", "/l/00", "/m/00", "/p/00"];
/// The cut of a killed restore is recorded at most this long after the restore has started.
const LEASE_MARGIN_MS: u64 = 2 * RESTORE_LEASE_MS;
/// How an undo reports that some of its shards have lost their history, and that the others have not.
const NEEDS_BACKUP: &str = "only a backup has the old keys";
const INTACT_KEYS_RETURN: &str = "--on-conflict keep reverts the other keys";
/// Two mishaps need fewer commands than this.
const COMMANDS_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
pub enum Mishap {
    Flush,
    WrongMigration,
    LostShard,
    RewoundDisks,
    KilledRestore,
}

impl Mishap {
    pub const ALL: [Mishap; 5] = [
        Mishap::Flush,
        Mishap::WrongMigration,
        Mishap::LostShard,
        Mishap::RewoundDisks,
        Mishap::KilledRestore,
    ];

    pub fn hits_disks(self) -> bool {
        matches!(self, Mishap::LostShard | Mishap::RewoundDisks)
    }
}

/// What a mishap leaves to repair.
pub enum Damage {
    Flush { job: u64 },
    Migration { job: u64, factor: u64 },
    LostShard,
    Cut,
}

pub struct Incident {
    /// Whether the second mishap precedes the repair of the first.
    pub overlaps: bool,
    /// Whether a wrong migration may stay unfinished.
    pub may_pause: bool,
    cluster: Cluster,
    operator: Operator,
    application: JoinHandle<()>,
    migrations: usize,
    /// The checks that shard recoveries have recommended.
    checks: Vec<String>,
    /// The newest job whose undo a lost shard or a restored disk may have made impossible.
    last_cut_job: u64,
    /// When the newest of those mishaps has begun.
    last_cut_ms: u64,
    /// The keys of the shards that were lost last.
    lost: Vec<KeyRange>,
}

impl Incident {
    /// Starts the fixture, the backup log and the application.
    pub async fn start(world: Rc<World>, has_second_node: bool) -> Incident {
        let repository = new_repository(&world).await;
        let opened = repository.clone();
        let open: OpenRepository = Arc::new(move |_| ready(Ok(opened.clone())).boxed());
        world.services.borrow_mut().backups = Some(open);
        let cluster = Box::pin(Cluster::with_fixture(world.clone())).await;
        end_available_writes(&cluster).await;
        for (name, value) in [("replicas", "1"), ("rebalance", "0"), ("undo_window_ms", "1000")] {
            world.configure(&cluster.admin, name, value).await;
        }
        if has_second_node {
            add_node(&cluster).await;
        }
        let log = BackupLog {
            place: repository.location.name().to_owned(),
            keep_ms: LOG_KEEP_MIN_MS,
            ..BackupLog::default()
        };
        send_backup_request(&cluster.admin, backup_request::Body::Log(log)).await.unwrap();
        let model = Rc::new(Model::new(world.clone(), cluster.settled_state().await));
        let writer = world.client("root").await.with_timeout(WRITE_TIMEOUT);
        let application = spawn_local(model.clone().keep_writing(writer));
        let operator = Operator { world, client: cluster.admin.clone(), repository, model, kill_after: None };
        Incident {
            overlaps: false,
            may_pause: false,
            cluster,
            operator,
            application,
            migrations: 0,
            checks: Vec::new(),
            last_cut_job: 0,
            last_cut_ms: 0,
            lost: Vec::new(),
        }
    }

    pub async fn cause(&mut self, mishap: Mishap) -> Damage {
        self.operator.model.start_burst();
        sleep(self.cluster.world.random_duration_ms(100, 1500)).await;
        self.wait_for_log().await;
        self.operator.note(&format!("{mishap:?}"));
        if mishap.hits_disks() {
            self.last_cut_job = self.newest_job().await;
            self.last_cut_ms = self.cluster.world.now_ms();
        }
        let damage = match mishap {
            Mishap::Flush => Box::pin(self.flush()).await,
            Mishap::WrongMigration => Box::pin(self.migrate()).await,
            Mishap::LostShard => Box::pin(self.lose_shards()).map(|()| Damage::LostShard).await,
            Mishap::RewoundDisks => Box::pin(self.rewind_disks()).map(|()| Damage::Cut).await,
            Mishap::KilledRestore => Box::pin(self.kill_restore()).map(|()| Damage::Cut).await,
        };
        self.delete_rows().await;
        damage
    }

    async fn delete_rows(&self) {
        self.operator.announce("a client deletes rows");
        Box::pin(self.operator.model.delete_after_mishap(&self.cluster.admin)).await;
    }

    /// Gives the surviving rows new timestamps, which the restore must not mistake for the writes of a client.
    async fn flush_and_undo(&self) {
        self.forget_halted_jobs().await;
        self.redis("FLUSHALL").await;
        let job = settled(&self.cluster.admin, self.newest_job().await).await;
        self.delete_rows().await;
        self.undo(&job).await.expect("a flush after the recovery can be undone");
    }

    async fn flush(&self) -> Damage {
        self.redis("FLUSHALL").await;
        if !self.overlaps {
            self.redis(&format!("HSET {HASH} late 1")).await;
        }
        Damage::Flush { job: self.newest_job().await }
    }

    async fn migrate(&mut self) -> Damage {
        let factor = FACTORS[self.migrations];
        self.migrations += 1;
        let Cluster { world, admin, .. } = &self.cluster;
        let migrate =
            Migrate { name: name_of(MIGRATED), set: vec![format!("n = n * {factor}")], ..Migrate::default() };
        self.operator.announce(&format!("nomad schema migrate {} --set '{}'", migrate.name, migrate.set[0]));
        let job = admin.start_job(&request(JobKind::Migrate(migrate))).await.unwrap().job.id;
        if self.may_pause && world.rng.between(0, 3) != 0 {
            pause_after_first_change(world, job).await;
        }
        let record = settled(admin, job).await;
        self.operator.note(&format!(
            "  job {job} is {:?}, and has changed {} rows",
            record.state(),
            record.counts().changed
        ));
        Damage::Migration { job, factor }
    }

    async fn lose_shards(&mut self) {
        let Operator { world, client, model, .. } = &self.operator;
        if world.machine(world.count() - 1).is_lost() {
            add_node(&self.cluster).await;
        }
        let machine = world.machine(world.count() - 1);
        let node = machine.id();
        let map = client.newest_map().await.unwrap();
        let routes = map.shards().filter(|route| route.replicas.iter().all(|replica| replica.node == node));
        let lost: Vec<KeyRange> = routes.map(|route| route.range.clone()).collect();
        self.operator.announce(&format!("destroy {node}, with {}", range_arguments(&lost)));
        sleep(world.random_duration_ms(0, 1500)).await;
        machine.lose();
        let logged_ms = self.log_end().await.ms();
        self.operator.note(&format!("  the backup log ends at {logged_ms} ms"));
        for keys in &lost {
            model.lose(keys, logged_ms, world.now_ms());
            model.lose_unsaved(keys);
        }
        // Only a running job can start over by itself.
        for job in jobs::list(client).await.unwrap().iter().filter(|job| job.state == "paused") {
            self.operator.announce(&format!("nomad job resume {}", job.id));
            client.order_job(job.id, JobOrder::Resume).await.unwrap();
        }
        let advice = advice::quorum_loss(client, &probe::members(client).await).await;
        let (_, hint) = advice.expect("status reports the lost shards");
        let follow_ups = self.operator.run(&format!("{} --apply --accept-missing", command_in(&hint))).await;
        // `recover status` repeats the other commands.
        self.checks.extend(follow_ups.into_iter().filter(|command| command.contains(" check ")));
        self.require_cut("missing_keys", &lost, logged_ms).await;
        self.lost = lost;
    }

    /// Restores snapshots of different times, after a flush that only the backup log remembers.
    async fn rewind_disks(&mut self) {
        let world = self.cluster.world.clone();
        let machines: Vec<_> =
            (0..world.count()).map(|n| world.machine(n)).filter(|it| !it.is_lost()).collect();
        let since_ms = world.now_ms();
        let mut snapshots = Vec::new();
        for machine in &machines {
            self.operator.announce(&format!("take a snapshot of {}", machine.id()));
            snapshots.push(machine.disk.borrow().deep_copy());
            sleep(world.random_duration_ms(0, 1000)).await;
        }
        self.forget_halted_jobs().await;
        self.redis("FLUSHALL").await;
        self.wait_for_log().await;
        self.operator.announce("restore the snapshots; nomad recover snapshots");
        machines.iter().for_each(|machine| machine.cut_power());
        self.operator.model.lose(&KeyRange::user(), since_ms, world.now_ms());
        sleep(WRITE_TIMEOUT).await;
        for (machine, snapshot) in machines.iter().zip(snapshots) {
            machine.disk.replace(snapshot);
            accept_rollback(&*machine.disk(), world.now_ms()).unwrap();
        }
        let starts = machines.iter().map(|machine| async move {
            assert!(machine.start().await);
            // A server does this too, because the node's holds are outdated until then.
            machine.spawn(|node| async move { drop(node.catch_up(&Readiness::default())) }).await.unwrap();
        });
        join_all(starts).await;
        maintain_views(&world, 0);
        // The application keeps its client, but each command of an operator has a new one.
        self.operator.client = world.client_of("root", &[0]).await.1;
        self.cluster.admin = self.operator.client.clone();
        self.require_cut("restored_disks", &[KeyRange::user()], since_ms).await;
        self.cluster.reconnect_redis().await;
    }

    /// Deletes keys without an undo, and kills the restore that brings them back.
    async fn kill_restore(&mut self) {
        let Operator { world, client, model, .. } = &self.operator;
        let keys = match world.rng.between(0, 3) {
            0 => KeyRange::with_prefix(MIGRATED.as_bytes()).unwrap(),
            _ => KeyRange::user(),
        };
        let at = client.fresh_snapshot().await.unwrap().at();
        self.operator.announce(&format!("delete {keys:?} without an undo"));
        let deletion = JobRequest { no_undo: true, ..request(JobKind::Delete(Range::new(&keys))) };
        data_jobs::run(client, deletion).await.unwrap();
        model.lose_to_deletion(&keys, at.ms(), world.now_ms());
        model.lose_unsaved(&keys);
        model.allow_reverting(&keys, &[Change::Delete], at.ms());
        self.wait_for_log().await;
        self.operator.kill_after = Some(self.cluster.world.rng.between(1, 4));
        let output = self.operator.run(&self.restore_line(&keys, at.0, "keep")).await;
        self.operator.kill_after = None;
        // Only this first attempt returns to an earlier time. Its repeat must keep the deletes since.
        self.operator.model.end_repairs();
        // After an earlier mishap, so few keys can be left that the restore ends first.
        if output == [KILLED] {
            self.require_cut("unfinished_restore", &[keys], at.ms()).await;
        }
    }

    /// Waits until new cuts name all `keys`, derived data is rebuilt, and health reports the loss.
    async fn require_cut(&self, cause: &str, keys: &[KeyRange], since_ms: u64) {
        let client = &self.cluster.admin;
        eventually(&format!("health names {cause} for {keys:?}"), async || {
            let open = cuts::list(client).await.map_err(|error| format!("{error:?}"))?;
            let new = open.iter().filter(|cut| cut.cause == cause && cut.at_ms >= since_ms);
            let named: Vec<KeyRange> = new.flat_map(|cut| cut.keys.clone()).collect();
            let lost = keys.iter().cloned().map(KeyRange::without_hidden).collect();
            if !subtract(lost, &named).is_empty() || open.iter().any(|cut| !cut.is_rebuilt) {
                return Err(format!("{open:?}"));
            }
            match observation::health(client).await {
                Ok(health)
                    if !health.healthy
                        && health.problems.iter().any(|it| it.kind == ProblemKind::HistoryCut) =>
                {
                    Ok(())
                }
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// Repairs the newest damage first, as the manual advises for jobs.
    pub async fn repair(&mut self, damages: Vec<Damage>) {
        self.operator.model.start_burst();
        sleep(self.cluster.world.random_duration_ms(100, 1500)).await;
        for damage in damages.into_iter().rev() {
            self.assert_no_row_changed_twice().await;
            match damage {
                Damage::Flush { job } => Box::pin(self.revert_flush(job)).await,
                Damage::Migration { job, factor } => Box::pin(self.revert_migration(job, factor)).await,
                Damage::LostShard => {
                    Box::pin(self.flush_and_undo()).await;
                    Box::pin(self.resolve_cuts()).await;
                }
                Damage::Cut => Box::pin(self.resolve_cuts()).await,
            }
        }
        self.operator.model.end_repairs();
        for command in std::mem::take(&mut self.checks) {
            self.operator.run(&command).await;
        }
    }

    async fn resolve_cuts(&self) {
        for _ in 0..COMMANDS_MAX {
            let open = cuts::list(&self.cluster.admin).await.unwrap();
            open.iter().for_each(|cut| self.operator.note(&cut.description));
            let Some(cut) = open.iter().find(|cut| !cut.commands.is_empty()) else { return };
            let command = &cut.commands[0];
            let Err(error) = self.operator.try_run(command).await else { continue };
            // Only a second mishap can take the history that shows the deletes since the cut.
            let accept = format!("nomad recover accept {}", cut.id);
            let is_cut_again = self.overlaps && cut.at_ms < self.last_cut_ms;
            assert!(is_cut_again && error.contains(&accept), "`{command}` fails: {error}");
            for keys in &cut.keys {
                self.operator.model.allow_reverting(
                    keys,
                    &[Change::Delete],
                    cut.at_ms.saturating_sub(LEASE_MARGIN_MS),
                );
            }
            self.operator.run(&accept).await;
            self.operator.run(command).await;
        }
        panic!("the printed commands do not resolve the cuts");
    }

    /// Returns the output of a job's undo, or `None` if a cut of history prevents the undo.
    async fn undo(&self, job: &DataJob) -> Option<Vec<String>> {
        let verb = if job.is_unfinished() { "cancel" } else { "undo" };
        let line = format!("nomad job {verb} {}", job.id);
        let per_key = format!("{line} --on-conflict keep");
        let output = match self.operator.try_run(&line).await {
            Err(error) if error.contains(&per_key) || error.contains(INTACT_KEYS_RETURN) => {
                self.operator.try_run(&per_key).await
            }
            output => output,
        };
        assert!(output.is_ok() || job.id <= self.last_cut_job, "`{line}` fails: {output:?}");
        if output.is_err() {
            // An undo that has stopped halfway still reserves the keys.
            self.forget_halted_jobs().await;
        }
        output.ok()
    }

    /// Their reservations would refuse a flush or a restore.
    async fn forget_halted_jobs(&self) {
        for halted in
            jobs::list(&self.cluster.admin).await.unwrap().iter().rev().filter(|it| it.is_unfinished())
        {
            self.operator.run(&format!("nomad job forget {}", halted.id)).await;
            settled(&self.cluster.admin, halted.id).await;
        }
    }

    async fn revert_flush(&self, id: u64) {
        let job = settled(&self.cluster.admin, id).await;
        let output = self.undo(&job).await;
        let unreverted = match &output {
            None => vec![KeyRange::user()],
            Some(output) if output.concat().contains(NEEDS_BACKUP) => self.lost.clone(),
            Some(_) => Vec::new(),
        };
        for keys in &unreverted {
            let started_ms = Timestamp(job.started_at).ms();
            self.operator.model.lose(keys, started_ms, Timestamp(job.ended_at).ms());
            self.operator.model.lose_unsaved(keys);
            self.operator.model.allow_reverting(keys, &[Change::Delete], started_ms);
            self.operator.run(&self.restore_line(keys, job.started_at, "keep")).await;
        }
        if let Some(output) = output.filter(|_| !self.overlaps) {
            let rename = format!("nomad job undo {id} --on-conflict rename");
            assert!(output.concat().contains(&rename), "the undo does not say how the old {HASH} returns");
            self.operator.run(&rename).await;
            assert_eq!(
                self.redis(&format!("HLEN {HASH}")).await,
                RespReply::Integer(1),
                "the new hash stays"
            );
            self.redis(&format!("RENAME restored/{HASH} {HASH}")).await;
        }
    }

    async fn revert_migration(&self, id: u64, factor: u64) {
        let job = settled(&self.cluster.admin, id).await;
        self.assert_no_row_changed_twice().await;
        let keys = KeyRange::with_prefix(MIGRATED.as_bytes()).unwrap();
        let output = self.undo(&job).await;
        let wrong = multiples(&self.cluster.admin, factor).await;
        let line = match output.filter(|output| !output.concat().contains(NEEDS_BACKUP)) {
            None => self.restore_line(&keys, job.started_at, "overwrite"),
            Some(_) if wrong.is_empty() => return,
            // To the undo, the repair of the other mishap can look like a client's write.
            Some(output) if self.overlaps && output.concat().contains("--on-conflict") => {
                format!("nomad job undo {id} --on-conflict overwrite")
            }
            Some(_) => panic!("the undo has left these rows migrated: {wrong:?}"),
        };
        self.operator.model.allow_reverting(
            &keys,
            &[Change::Rewrite, Change::Delete],
            Timestamp(job.started_at).ms(),
        );
        self.operator.run(&line).await;
    }

    async fn assert_no_row_changed_twice(&self) {
        for factor in FACTORS {
            let rows = multiples(&self.cluster.admin, factor * factor).await;
            assert!(rows.is_empty(), "a migration has changed these rows twice: {rows:?}");
        }
    }

    /// Compares the cluster with the model, and then with a restore of its log into a new cluster.
    pub async fn verify(mut self) {
        self.operator.model.is_ending.set(true);
        self.operator.model.start_burst();
        self.cluster
            .world
            .until("the application can write", LIMIT, || ready(self.application.is_finished()))
            .await;
        eventually("the cluster is healthy", async || match observation::health(&self.cluster.admin).await {
            Ok(health) if health.healthy => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        self.wait_for_log().await;
        let found = self.cluster.settled_state().await;
        let mut compared = found.clone();
        compared.keys.retain(|(_, key), _| !key.starts_with("restored/"));
        let differences = self.operator.model.differences(&compared);
        assert!(differences.is_empty(), "the cluster differs from the model:\n{}", differences.join("\n"));

        self.operator.note("a new cluster replaces the old one");
        Box::pin(replace(&mut self.cluster)).await;
        self.operator.client = self.cluster.admin.clone();
        self.operator
            .run(&format!("nomad restore {}", quoted(self.operator.repository.location.name())))
            .await;
        let mut saved = found.clone();
        saved
            .keys
            .retain(|(database, key), _| found.class_of(*database, key).backup && !is_spared_lock(key, ""));
        let differences = self.cluster.settled_state().await.differences(&saved);
        assert!(differences.is_empty(), "the log differs from its cluster:\n{}", differences.join("\n"));
        self.cluster.world.end();
    }

    fn restore_line(&self, keys: &KeyRange, at: u64, policy: &str) -> String {
        let location = quoted(self.operator.repository.location.name());
        format!(
            "nomad restore {location} --at {at} {} --on-conflict {policy}",
            range_arguments(std::slice::from_ref(keys))
        )
    }

    async fn redis(&self, command: &str) -> RespReply {
        self.operator.announce(command);
        self.cluster.redis(0, split_args(command)).await
    }

    async fn newest_job(&self) -> u64 {
        jobs::list(&self.cluster.admin).await.unwrap().last().map_or(0, |job| job.id)
    }

    async fn log_end(&self) -> Timestamp {
        let log = LogStore::new(&self.operator.repository, &self.cluster.admin.map().cluster_id);
        log.end().await.unwrap().unwrap_or(Timestamp::ZERO)
    }

    async fn wait_for_log(&self) {
        let now = self.cluster.admin.fresh_snapshot().await.unwrap().at();
        eventually("the backup log catches up", async || match self.log_end().await >= now {
            true => Ok(()),
            false => Err(format!("{:?}", self.cluster.world.machine(0).node().view.current().backups.log)),
        })
        .await;
    }
}

/// Adds a node, and moves one or two shards to it. The first node stays the only voter of the meta shard.
async fn add_node(cluster: &Cluster) {
    let Cluster { world, admin, .. } = cluster;
    world.join(&world.token().await).await;
    let from = world.machine(0).id();
    let to = world.machine(world.count() - 1).id();
    eventually("the new node is up", async || match observation::health(admin).await {
        Ok(health) if health.nodes_up == 2 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    for _ in 0..2 {
        let name = SHARD_KEYS[world.rng.between(0, SHARD_KEYS.len() as u64) as usize];
        wait_until_idle(cluster, |_| true).await;
        let map = admin.newest_map().await.unwrap();
        let route = map.route(&Key::from_name(name.as_bytes()).unwrap()).unwrap();
        let shard = route.shard;
        if route.replicas.iter().any(|replica| replica.node == from) {
            let begin =
                MigrationBegin { shard: shard.0, from_node: from.0, to_node: to.0, ..Default::default() };
            admin.admin(admin_request::Body::MigrationBegin(begin)).await.unwrap();
            wait_until_idle(cluster, |map| map.shard(shard).unwrap().replicas.iter().all(|it| it.node == to))
                .await;
        }
    }
}

/// Returns the rows of the migrated schema whose `n` is a positive multiple of `factor`.
async fn multiples(client: &Client, factor: u64) -> Vec<String> {
    let keys = KeyRange::with_prefix(MIGRATED.as_bytes()).unwrap();
    let rows: Vec<_> = client.range(RangeQuery::new(keys)).try_collect().await.unwrap();
    let found = rows.iter().filter_map(|row| {
        let n = serde_json::from_slice::<Json>(&row.value).unwrap()["n"].as_u64().unwrap();
        (n > 0 && n.is_multiple_of(factor)).then(|| format!("{} has {n}", row.key.escape_ascii()))
    });
    found.collect()
}

/// Like [`World::until`], but a failure shows the last observation.
async fn eventually(what: &str, check: impl AsyncFn() -> Result<(), String>) {
    let deadline = Instant::now() + LIMIT;
    while let Err(observed) = check().await {
        assert!(Instant::now() < deadline, "not reached in {LIMIT:?}: {what}; found {observed}");
        sleep(POLL_INTERVAL).await;
    }
}
