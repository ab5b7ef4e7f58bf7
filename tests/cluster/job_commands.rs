//! What commands need from data jobs: replacing a halted job, a total for the progress bar, and releasing a restore.

use std::time::Duration;

use nodenomad_backup::create::BackupJob;
use nodenomad_backup::log::overlay::SORT_BUFFER_BYTES;
use nodenomad_backup::restore::{KeyMapping, Lease, RestoreJob, RestoreOptions};
use nodenomad_client::{BatchOperation, Client};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::data_job::JobState;
use nodenomad_model::reason::Reason;
use nodenomad_net::fault::{Armed, Knob, arm};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::{World, for_seeds};
use tokio::sync::mpsc;

use crate::backup::{overlay, repository};
use crate::data_jobs::{deletion, pause_after_first_change, settled};

const KEYS: u64 = 60;

/// Starts a node on which a deletion of all keys takes several pages.
async fn start(world: &World) -> Client {
    arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::BatchOperations, 4));
    world.bootstrap_split_at(vec![b"p30".to_vec(), b"q".to_vec()]).await;
    let client = world.client("alone").await;
    let put = |n: u64| BatchOperation::Put { key: format!("p{n:02}").into(), value: "v".into(), ttl: None };
    client.batch((0..KEYS).map(put).collect()).await.unwrap();
    client
}

#[test]
fn a_paused_job_is_replaced_only_after_a_confirmation() {
    for_seeds("a_paused_job_is_replaced_only_after_a_confirmation", [1], |world| async move {
        let client = start(&world).await;
        let first = client.start_or_supersede(deletion("p"), &|_| unreachable!()).await.unwrap().job.id;
        pause_after_first_change(&world, first).await;
        assert_eq!(settled(&client, first).await.state(), JobState::Paused);

        let declined = client.start_or_supersede(deletion("p"), &|_| false).await.unwrap_err();
        assert_eq!(declined.reason(), Some(Reason::Reserved { job: first }));
        let second = client.start_or_supersede(deletion("p"), &|blockers| blockers.len() == 1).await.unwrap();
        assert_eq!(settled(&client, second.job.id).await.state(), JobState::Done);
        assert_eq!(settled(&client, first).await.state(), JobState::Forgotten);
    });
}

#[test]
fn a_flush_takes_its_total_from_the_shard_statistics() {
    for_seeds("a_flush_takes_its_total_from_the_shard_statistics", [1], |world| async move {
        let client = start(&world).await;
        let node = world.machine(0).node();
        let total = |id| node.requests.controller.with_job_activity(id, |activity| activity.total);
        let is_reported = || async {
            // `Client::status` would show the leader's own replicas before it has reported them.
            let reports = node.requests.reports.last(node.requests.metadata.leader_term().unwrap());
            let replicas = reports.iter().flat_map(|node| &node.replicas);
            let user_shards = replicas.filter(|replica| replica.shard != ShardId::META.0);
            user_shards.map(|replica| replica.keys).sum::<u64>() >= KEYS
        };
        world.until("the keys are reported", Duration::from_secs(60), is_reported).await;

        // A paused job keeps its activity.
        for (prefix, has_total) in [("p", false), ("", true)] {
            let id = client.start_or_supersede(deletion(prefix), &|_| true).await.unwrap().job.id;
            pause_after_first_change(&world, id).await;
            assert_eq!(settled(&client, id).await.state(), JobState::Paused);
            assert_eq!(total(id) > 0, has_total, "{prefix}");
        }
    });
}

#[test]
fn an_interrupted_restore_can_release_its_freeze_at_once() {
    for_seeds("an_interrupted_restore_can_release_its_freeze_at_once", [1], |world| async move {
        let client = start(&world).await;
        let backup = BackupJob {
            client: client.clone(),
            repository: repository().await.0,
            exec: EXEC,
            full: true,
            manual: true,
            bytes_per_s: None,
        };
        let manifest = backup.run(|_| ()).await.unwrap();
        let mapping = KeyMapping::Prefix { from: "p".into(), to: "q".into() };
        let job = RestoreJob {
            client: client.clone(),
            repository: backup.repository,
            mapping,
            overwrite: false,
            salt: 1,
        };
        let no_changes = overlay(SORT_BUFFER_BYTES);
        let plan = job.plan(&manifest, &no_changes, RestoreOptions::default()).await.unwrap();
        let (sender, mut leases) = mpsc::channel(1);
        let on_lease = |lease: &Lease| assert!(sender.try_send(lease.clone()).is_ok());
        let lease = tokio::select! {
            biased;
            lease = leases.recv() => lease.unwrap(),
            ended = job.run_planned(&plan, &manifest, &no_changes, &|_| (), &on_lease) => panic!("{ended:?}"),
        };
        let writer = client.with_timeout(Duration::from_secs(2));
        assert!(writer.put(b"q-other", "v").await.is_err());

        lease.release().await.unwrap();
        writer.put(b"q-other", "v").await.unwrap();
        let ended = settled(&client, lease.claim.job).await;
        assert_eq!(ended.state(), JobState::Forgotten);
        assert!(ended.error.unwrap().message.contains("interrupted"));
    });
}
