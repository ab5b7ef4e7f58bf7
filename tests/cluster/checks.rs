//! Nodes whose files are deleted while they run.

use std::path::Path;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_node::readiness::Readiness;
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;
use tokio::time::sleep;

use nodenomad_simulation::{World, for_seeds};

const LIMIT: Duration = Duration::from_secs(60);
/// Long enough for a check and for the transfers that follow it.
const SETTLE_TIME: Duration = Duration::from_secs(25);

fn shards(world: &World) -> Vec<ShardId> {
    world.machine(0).node().view.current().map.shards().map(|shard| shard.id).collect()
}

async fn problems(client: &Client) -> Vec<(ProblemKind, Option<NodeId>)> {
    let health = observation::health(client).await.unwrap();
    health.problems.iter().map(|problem| (problem.kind, problem.node())).collect()
}

async fn assert_leaders_stay(world: &World) {
    sleep(SETTLE_TIME).await;
    let terms = world.terms(&shards(world));
    sleep(SETTLE_TIME).await;
    assert_eq!(world.terms(&shards(world)), terms, "{}", world.describe());
}

#[test]
fn node_without_its_files_is_reported_and_stops_leading() {
    for_seeds("node_without_its_files_is_reported_and_stops_leading", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"kept", "1").await.unwrap();
        world.transfer_all_leaders(&client, 0).await;
        let machine = world.machine(0);
        let probes = machine.spawn(|node| async move { node.start_probes() }).await.unwrap();
        let ready = || probes.ready(&Readiness::default());
        sleep(SETTLE_TIME).await;
        assert_eq!(problems(&client).await, []);
        assert_eq!(ready().0.as_u16(), 200, "{:?}", ready());

        machine.disk().remove_dir(Path::new("replicas")).unwrap();
        sleep(Duration::from_secs(11)).await;
        assert!(ready().1.contains("files of this node are gone"), "{:?}", ready());
        let leads_nothing =
            || shards(&world).into_iter().all(|id| world.leader_of(id).is_some_and(|n| n != 0));
        world.until("the node leads no shard", LIMIT, || async { leads_nothing() }).await;

        // The balancer would otherwise return some of the shards.
        world.configure(&client, "balance_leaders", "1").await;
        assert_leaders_stay(&world).await;
        assert!(leads_nothing(), "{}", world.describe());
        let node = machine.node().member.node;
        assert_eq!(problems(&client).await, [(ProblemKind::FilesMissing, Some(node))]);
        let (_, details) = client.node_status_with_details(node).await.unwrap();
        let texts = Vec::from_iter(details.evidence[0].findings.iter().map(|finding| &finding.text));
        assert!(texts.len() == 1 && texts[0].ends_with("shard.redb is gone"), "{texts:?}");
        assert_eq!(client.get(b"kept").await.unwrap().unwrap().value, "1");
    });
}

#[test]
fn nodes_without_files_keep_their_leaderships_and_serve() {
    for_seeds("nodes_without_files_keep_their_leaderships_and_serve", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"kept", "1").await.unwrap();
        for n in 0..3 {
            let disk = world.machine(n).disk();
            let replica = world.machine(n).files("replicas").pop().unwrap();
            disk.remove_dir(&replica).unwrap();
        }
        assert_leaders_stay(&world).await;
        let kinds: Vec<ProblemKind> = problems(&client).await.into_iter().map(|(kind, _)| kind).collect();
        assert_eq!(kinds, [ProblemKind::FilesMissing; 3]);
        assert_eq!(client.get(b"kept").await.unwrap().unwrap().value, "1");
    });
}
