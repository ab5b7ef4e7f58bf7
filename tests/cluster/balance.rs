//! Rebalancing in simulated time: a node that joins receives replicas, and a drained node ends up empty
//! despite failures.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::{Client, ErrorOutcome};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::{PlanRecord, PlannedMove};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    LeadSet, MigrationList, MigrationRequest, MigrationRequestKind, MigrationStatus, NodeRequest,
    NodeRequestKind, PlanApply, PlanGet, PlanList, plan_get,
};
use tokio::time::{Instant, sleep};

use nodenomad_simulation::{Ledger, World, for_first, for_seeds};

/// Time allowed for all migrations to finish. The shards are small.
const LIMIT: Duration = Duration::from_secs(180);
/// The undo window for migrations in these tests.
const UNDO_WINDOW: &str = "1s";

/// An administrator that drains and removes nodes.
struct Operator {
    client: Client,
}

impl Operator {
    async fn new(world: &Rc<World>) -> Operator {
        let client = world.client("operator").await;
        world.configure(&client, "undo_window_ms", UNDO_WINDOW).await;
        Operator { client }
    }

    /// Sends an admin request until it is accepted. Returns any error that is not a network failure.
    async fn send_node_request(
        &self,
        node: NodeId,
        kind: NodeRequestKind,
        force: bool,
    ) -> Result<(), String> {
        let begin = Instant::now();
        loop {
            assert!(begin.elapsed() < LIMIT, "no node accepts the request {kind:?} for {node}");
            let request = NodeRequest { node: node.0, order: kind.into(), force, dry_run: false };
            match self.client.admin(Body::NodeOrder(request)).await {
                Ok(_) => return Ok(()),
                Err(error) if error.retryable() || error.outcome() == ErrorOutcome::Unknown => {}
                Err(error) => return Err(format!("{error}: {}", error.cause())),
            }
        }
    }

    /// Returns the number of user shards that have a replica on `node`.
    async fn shard_count(&self, node: NodeId) -> usize {
        let Ok(map) = self.client.refresh().await else { return usize::MAX };
        let users = map.shards().filter(|route| route.shard != ShardId::META);
        users.filter(|route| route.replicas.iter().any(|replica| replica.node == node)).count()
    }

    async fn migrations(&self) -> Vec<MigrationStatus> {
        let response = self.client.admin(Body::MigrationList(MigrationList {})).await;
        response.map(|response| response.migrations).unwrap_or_default()
    }

    async fn migrations_finished(&self) -> bool {
        self.migrations().await.iter().all(|status| status.ended_at_ms != 0)
    }
}

#[test]
fn joining_node_receives_replicas_without_client_errors() {
    for_first("joining_node_receives_replicas_without_client_errors", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let operator = Operator::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 4, 40);
        world.join(&world.token().await).await;
        let joined = world.machine(3).id();
        // Three shards on four nodes: each node gets two or three of the nine replicas.
        world
            .until("the new node has its share of replicas", LIMIT, || async {
                (2..=3).contains(&operator.shard_count(joined).await) && operator.migrations_finished().await
            })
            .await;
        let all = operator.migrations().await;
        assert!(!all.is_empty() && all.iter().all(|status| status.target_node == joined.0), "{all:?}");
        assert!(all.iter().all(|status| status.state == "done"), "{all:?}");
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn drained_node_is_empty_and_can_be_removed() {
    for_first("drained_node_is_empty_and_can_be_removed", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let operator = Operator::new(&world).await;
        world.until("the cluster is balanced", LIMIT, || operator.migrations_finished()).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 4, 40);
        let node = world.machine(1).id();
        let refused = operator.send_node_request(node, NodeRequestKind::NodeRemove, false).await;
        assert!(refused.as_ref().is_err_and(|why| why.contains("still holds")), "{refused:?}");
        operator.send_node_request(node, NodeRequestKind::NodeDrain, false).await.unwrap();
        world
            .until("the drained node is empty", LIMIT, || async { operator.shard_count(node).await == 0 })
            .await;
        let other = world.machine(2).id();
        let refused = operator.send_node_request(other, NodeRequestKind::NodeDrain, false).await;
        assert!(
            refused.as_ref().is_err_and(|why| why.contains("only 2 nodes remain for the 3 replicas")),
            "{refused:?}"
        );
        operator.send_node_request(node, NodeRequestKind::NodeRemove, false).await.unwrap();
        world
            .until("the meta shard has no replica on the removed node", LIMIT, || async {
                let Ok(map) = operator.client.refresh().await else { return false };
                map.shards().all(|route| route.replicas.iter().all(|replica| replica.node != node))
            })
            .await;
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        world.machine(1).lose();
        ledger.verify(&client).await;
    });
}

#[test]
fn drain_does_not_fill_a_node_that_is_drained_next() {
    for_first("drain_does_not_fill_a_node_that_is_drained_next", 1..=3, |world| async move {
        let client = world.start_cluster(5).await;
        let operator = Operator::new(&world).await;
        world.until("the cluster is balanced", LIMIT, || operator.migrations_finished()).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        let first = world.machine(1).id();
        operator.send_node_request(first, NodeRequestKind::NodeDrain, false).await.unwrap();
        // The pause stands in for a long copy.
        let begin = Instant::now();
        let slow = loop {
            assert!(begin.elapsed() < LIMIT, "the drain starts no migration");
            let mut running = operator.migrations().await.into_iter().filter(|it| it.ended_at_ms == 0);
            if let Some(status) = running.find(|it| it.source_node == first.0 && it.shard != ShardId::META.0)
            {
                break status;
            }
        };
        let pause = MigrationRequest { id: slow.id, order: MigrationRequestKind::OrderPause.into() };
        operator.client.admin(Body::MigrationOrder(pause)).await.unwrap();
        let second = NodeId(slow.target_node);
        operator.send_node_request(second, NodeRequestKind::NodeDrain, false).await.unwrap();
        for node in [first, second] {
            world.until("the node is empty", LIMIT, || async { operator.shard_count(node).await == 0 }).await;
        }
        let ended = operator.migrations().await.into_iter().find(|it| it.id == slow.id).unwrap();
        assert_eq!(ended.state, "rolled_back", "{ended:?}");
        assert!(ended.reason.contains(&format!("{second} is being drained too")), "{ended:?}");
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
    });
}

/// A client sees the effect of its own admin request, even if its nearest node has not applied the change
/// yet.
#[test]
fn client_sees_the_effect_of_its_admin_request() {
    for_first("client_sees_the_effect_of_its_admin_request", 1..=2, |world| async move {
        world.start_cluster(4).await;
        let leader = world.wait_for_leader(ShardId::META).await;
        let deaf = (leader + 1) % 4;
        let (_, client) = world.client_of("near", &[deaf]).await;
        let drained = world.machine((leader + 2) % 4).id();
        let address = |n: usize| world.machine(n).address.clone();
        (0..4).for_each(|n| world.net.partition_one_way(&address(n), &address(deaf), true));
        let order =
            NodeRequest { node: drained.0, order: NodeRequestKind::NodeDrain.into(), ..Default::default() };
        client.admin(Body::NodeOrder(order)).await.unwrap();
        let near = client.refresh().await.unwrap();
        assert!(
            !near.member(drained).unwrap().draining,
            "the test is vacuous: the nearest node already has the change"
        );
        assert!(client.newest_map().await.unwrap().member(drained).unwrap().draining);
    });
}

/// A drain resumes after a power cut of all nodes. After a canceled drain, the node keeps its remaining
/// replicas.
#[test]
fn drain_survives_a_full_power_cut_and_can_be_canceled() {
    for_first("drain_survives_a_full_power_cut_and_can_be_canceled", 1..=2, |world| async move {
        let client = world.start_cluster(5).await;
        let operator = Operator::new(&world).await;
        world.until("the cluster is balanced", LIMIT, || operator.migrations_finished()).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        let node = world.machine(1).id();
        operator.send_node_request(node, NodeRequestKind::NodeDrain, false).await.unwrap();
        sleep(world.random_duration_ms(0, 4_000)).await;
        world.cut_all_power();
        sleep(world.random_duration_ms(0, 2_000)).await;
        world.start_all().await;
        world
            .until("the drained node is empty", LIMIT, || async { operator.shard_count(node).await == 0 })
            .await;

        operator.send_node_request(node, NodeRequestKind::NodeUndrain, false).await.unwrap();
        let other = world.machine(2).id();
        operator.send_node_request(other, NodeRequestKind::NodeDrain, false).await.unwrap();
        sleep(world.random_duration_ms(0, 1_500)).await;
        operator.send_node_request(other, NodeRequestKind::NodeUndrain, false).await.unwrap();
        world.until("all migrations have finished", LIMIT, || operator.migrations_finished()).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// All nodes lose power in the middle of at least 20 migrations. Afterwards, each remaining migration runs
/// exactly once.
#[test]
#[ignore = "slow"]
fn many_migrations_resume_after_a_power_cut() {
    for_seeds("many_migrations_resume_after_a_power_cut", [1], |world| async move {
        let split_at = (1..28).map(|n| format!("{n:02}").into_bytes()).collect();
        let client = world.start_cluster_split_at(4, split_at).await;
        let operator = Operator::new(&world).await;
        world.until("the cluster is balanced", LIMIT, || operator.migrations_finished()).await;
        let before = operator.migrations().await.len();
        // The planner tolerates small differences, so only the fullest node is sure to have enough shards.
        let mut counts = Vec::new();
        for node in (0..world.count()).map(|n| world.machine(n).id()) {
            counts.push((operator.shard_count(node).await, node));
        }
        let (shard_count, node) = counts.into_iter().max().unwrap();
        assert!(shard_count >= 20, "{shard_count} shards");
        operator.send_node_request(node, NodeRequestKind::NodeDrain, false).await.unwrap();
        let half = || async { operator.shard_count(node).await <= shard_count / 2 };
        world.until("half of the shards have migrated", LIMIT, half).await;
        world.cut_all_power();
        world.start_all().await;
        world
            .until("the drained node is empty", LIMIT, || async { operator.shard_count(node).await == 0 })
            .await;
        world.until("all migrations have finished", LIMIT, || operator.migrations_finished()).await;
        let moves = operator.migrations().await.split_off(before);
        let mut done: Vec<u64> = moves
            .iter()
            .filter(|one| one.state == "done" && one.source_node == node.0)
            .map(|one| one.shard)
            .collect();
        done.sort_unstable();
        let all = done.len();
        done.dedup();
        assert_eq!((all, done.len()), (shard_count, shard_count), "each shard migrates once: {moves:?}");
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

impl Operator {
    /// Returns the plan that drains `node`, in the form in which the CLI would apply it.
    async fn drain_plan(&self, node: NodeId) -> PlanApply {
        let what = plan_get::What::DrainNode(node.0);
        let plan =
            self.client.admin(Body::PlanGet(PlanGet { what: Some(what) })).await.unwrap().plan.unwrap();
        let moves = plan.changes.iter().map(|change| PlannedMove {
            shard: change.shard,
            from_node: change.from_node,
            to_node: change.to_node,
            ..PlannedMove::default()
        });
        PlanApply { made_for: plan.made_for, moves: moves.collect() }
    }

    /// Applies a plan. Returns the error message if the plan is refused.
    async fn apply(&self, plan: &PlanApply) -> Result<PlanRecord, String> {
        match self.client.admin(Body::PlanApply(plan.clone())).await {
            Ok(mut response) => Ok(response.plans.pop().unwrap()),
            Err(error) => Err(error.cause().to_string()),
        }
    }

    async fn plan(&self, id: u64) -> Option<PlanRecord> {
        let response = self.client.admin(Body::PlanList(PlanList {})).await;
        response.ok()?.plans.into_iter().find(|plan| plan.id == id)
    }
}

/// Exactly the 20 or more migrations of a plan are executed, even if all nodes lose power in the middle.
#[test]
#[ignore = "slow"]
fn plan_is_executed_despite_a_full_power_cut() {
    for_seeds("plan_is_executed_despite_a_full_power_cut", [1], |world| async move {
        let split_at = (1..31).map(|n| format!("{n:02}").into_bytes()).collect();
        let client = world.start_cluster_split_at(4, split_at).await;
        let operator = Operator::new(&world).await;
        world.until("the cluster is balanced", LIMIT, || operator.migrations_finished()).await;
        world.configure(&client, "rebalance", "0").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        let node = world.machine(1).id();
        let plan = operator.drain_plan(node).await;
        assert!(plan.moves.len() >= 20, "{}", plan.moves.len());
        let before = operator.migrations().await.len();
        let id = operator.apply(&plan).await.unwrap().id;
        let refused = operator.apply(&plan).await.unwrap_err();
        assert!(refused.contains("one plan at a time") || refused.contains("have changed"), "{refused}");
        let half = || async { operator.shard_count(node).await <= plan.moves.len() / 2 };
        world.until("half of the shards have migrated", LIMIT, half).await;
        world.cut_all_power();
        world.start_all().await;
        let over = || async { operator.plan(id).await.is_some_and(|plan| plan.ended_at_ms != 0) };
        world.until("the plan has finished", LIMIT, over).await;
        let record = operator.plan(id).await.unwrap();
        assert_eq!(record.stopped, "", "{record:?}");
        let moves = operator.migrations().await.split_off(before);
        let is_planned = |migration: &MigrationStatus| {
            plan.moves.iter().any(|planned| {
                (planned.shard, planned.from_node, planned.to_node)
                    == (migration.shard, migration.source_node, migration.target_node)
            })
        };
        assert!(
            moves.iter().all(|migration| migration.state == "done" && is_planned(migration)),
            "{moves:?}"
        );
        assert_eq!(moves.len(), plan.moves.len(), "each shard migrates once");
        let stale = operator.apply(&plan).await.unwrap_err();
        assert!(stale.contains("have changed since the plan was made"), "{stale}");
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Clients show a plan as done at its last cutover, which precedes the controller's next round.
#[test]
fn a_plan_that_is_shown_as_done_does_not_block_the_next() {
    for_seeds("a_plan_that_is_shown_as_done_does_not_block_the_next", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let operator = Operator::new(&world).await;
        world.until("the cluster is balanced", LIMIT, || operator.migrations_finished()).await;
        world.configure(&client, "rebalance", "0").await;
        let plan = operator.drain_plan(world.machine(1).id()).await;
        let (before, begin) = (operator.migrations().await.len(), Instant::now());
        // Slow disks prolong the commit that records the end of the plan.
        (0..4).for_each(|n| world.machine(n).slow_down(100));
        operator.apply(&plan).await.unwrap();
        // Without a pause, so that the next request precedes the round.
        while operator.migrations().await[before..].iter().filter(|it| it.state == "done").count()
            < plan.moves.len()
        {
            assert!(begin.elapsed() < LIMIT, "the plan does not finish");
        }
        let stale = operator.apply(&plan).await.unwrap_err();
        assert!(stale.contains("have changed since the plan was made"), "{stale}");
    });
}

/// One node leads all shards. Leader balancing spreads the leaders by load, and then they stay where they
/// are.
#[test]
#[ignore = "slow"]
fn leaders_follow_load_and_stabilize() {
    for_seeds("leaders_follow_load_and_stabilize", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let operator = Operator::new(&world).await;
        world.transfer_all_leaders(&client, 0).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 6, 2);
        sleep(Duration::from_secs(5)).await;
        let users: Vec<ShardId> =
            client.map().shards().map(|route| route.shard).filter(|shard| *shard != ShardId::META).collect();
        let leaders = || users.iter().map(|shard| world.leader_of(*shard)).collect::<Vec<_>>();
        assert!(leaders().iter().all(|leader| *leader == Some(0)), "leaders stay while balancing is off");

        world.configure(&client, "balance_leaders", "1").await;
        let spread = || async { leaders().iter().flatten().collect::<BTreeSet<_>>().len() == 3 };
        world.until("each node leads one shard", LIMIT, spread).await;
        let settled = leaders();
        for _ in 0..20 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(leaders(), settled, "leaders do not oscillate");
        }

        // A manual leadership transfer takes effect immediately.
        let set = |shard: ShardId, node: NodeId| Body::LeadSet(LeadSet { shard: shard.0, node: node.0 });
        world.configure(&client, "balance_leaders", "0").await;
        for shard in &users {
            operator.client.admin(set(*shard, world.machine(1).id())).await.unwrap();
            assert_eq!(world.wait_for_leader(*shard).await, 1);
        }
        let unknown_node = operator.client.admin(set(users[0], NodeId(99))).await.unwrap_err();
        assert!(unknown_node.cause().to_string().contains("node n99 does not exist"));
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
    });
}

/// Leaders are spread over all nodes even without load, so that future requests are spread too.
#[test]
fn idle_shards_are_led_by_all_nodes() {
    for_seeds("idle_shards_are_led_by_all_nodes", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.configure(&client, "balance_leaders", "1").await;
        let users: Vec<ShardId> =
            client.map().shards().map(|route| route.shard).filter(|shard| *shard != ShardId::META).collect();
        let leaders = || users.iter().map(|shard| world.leader_of(*shard)).collect::<Vec<_>>();
        let spread = || async { leaders().iter().flatten().collect::<BTreeSet<_>>().len() == 3 };
        world.until("each node leads one shard", LIMIT, spread).await;
        let settled = leaders();
        sleep(Duration::from_secs(120)).await;
        assert_eq!(leaders(), settled, "leaders do not oscillate");
    });
}

/// A request during a leadership transfer waits for the transfer only, not several times as long.
#[test]
fn outgoing_leader_redirects_requests_to_its_successor() {
    const WRITERS: usize = 20;
    for_first("outgoing_leader_redirects_requests_to_its_successor", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let operator = Operator::new(&world).await;
        world.configure(&client, "balance_leaders", "0").await;
        let users = client.map().shards().map(|route| route.shard).collect::<Vec<_>>();
        let shard = users.into_iter().find(|shard| *shard != ShardId::META).unwrap();
        let start = client.map().shard(shard).unwrap().range.start.to_name();
        let longest = Rc::new(Cell::new(Duration::ZERO));
        let writers = (0..WRITERS).map(|n| {
            let (client, longest) = (client.clone(), longest.clone());
            let key = [&start[..], format!("/{n}").as_bytes()].concat();
            async move {
                loop {
                    let begin = Instant::now();
                    client.put(&key, "v").await.unwrap();
                    longest.set(longest.get().max(begin.elapsed()));
                }
            }
        });
        let writers: Vec<_> = writers.map(tokio::task::spawn_local).collect();
        for n in 0..12 {
            sleep(Duration::from_millis(300)).await;
            let body = LeadSet { shard: shard.0, node: world.machine(n % 3).id().0 };
            operator.client.admin(Body::LeadSet(body)).await.unwrap();
            assert_eq!(world.wait_for_leader(shard).await, n % 3, "only the target becomes leader");
        }
        writers.iter().for_each(tokio::task::JoinHandle::abort);
        assert!(longest.get() < Duration::from_millis(60), "{:?}", longest.get());
    });
}
