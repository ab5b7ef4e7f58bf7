//! A migration has no waits besides its copy: no second election, and no step of another job.

use super::*;

impl Migrator {
    /// Migrates the replica on machine `source` to any other machine except `avoided`.
    async fn start_from(&self, shard: ShardId, source: usize, avoided: Option<usize>) -> MigrationStatus {
        let is_free = |n: &usize| Some(*n) != avoided && self.world.replica(*n, shard).is_none();
        let target = (0..self.world.count()).find(is_free).unwrap();
        let [source_node, target_node] = [source, target].map(|n| self.world.machine(n).id().0);
        self.start_specific(&MigrationStatus {
            shard: shard.0,
            source_node,
            target_node,
            ..Default::default()
        })
        .await
    }
}

#[test]
fn target_succeeds_a_leading_source_in_one_election() {
    for_first("target_succeeds_a_leading_source_in_one_election", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let migrator = Migrator::new(&world).await;
        world.pin_leaders(&client).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        let shard = ShardId(1);
        let (source, term) = (world.wait_for_leader(shard).await, world.terms(&[shard])[0]);
        let started = migrator.start_from(shard, source, None).await;
        assert_eq!(migrator.wait_until_ended(started.id).await.state, "done");
        let target = world.machine_index(NodeId(started.target_node));
        assert_eq!((world.leader_of(shard), world.terms(&[shard])[0]), (Some(target), term + 1));
        assert!(migrator.control(started.id, MigrationRequestKind::OrderUndo).await);
        assert_eq!(migrator.wait_until_ended(started.id).await.state, "undone");
        assert_eq!((world.leader_of(shard), world.terms(&[shard])[0]), (Some(source), term + 2));
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
    });
}

/// A step that is sent to a frozen leader takes five seconds to time out.
#[test]
fn a_job_does_not_wait_for_the_step_of_another() {
    for_seeds("a_job_does_not_wait_for_the_step_of_another", [1], |world| async move {
        let client = world.start_cluster_split_at(5, vec![b"m".to_vec()]).await;
        let migrator = Migrator::new(&world).await;
        world.pin_leaders(&client).await;
        let lead_apart_from = async |shard: ShardId, avoided: usize| {
            let voters = migrator.holders(shard.0).await.0;
            let leader =
                voters.iter().map(|node| world.machine_index(*node)).find(|n| *n != avoided).unwrap();
            world.transfer_leader(shard, leader).await;
            leader
        };
        let frozen = lead_apart_from(ShardId(1), world.wait_for_leader(ShardId::META).await).await;
        let source = lead_apart_from(ShardId(2), frozen).await;
        let blocked = migrator.start_from(ShardId(1), frozen, None).await;
        assert!(migrator.control(blocked.id, MigrationRequestKind::OrderPause).await);
        sleep(Duration::from_secs(2)).await;
        world.machine(frozen).pause();
        sleep(Duration::from_millis(400)).await;

        let (id, begin) = (migrator.start_from(ShardId(2), source, Some(frozen)).await.id, Instant::now());
        while rank(&migrator.find(id).await.unwrap().stage) < rank("verify") {
            assert!(begin.elapsed() < Duration::from_secs(2), "{}", world.describe());
            sleep(Duration::from_millis(20)).await;
        }
        world.machine(frozen).resume();
    });
}
