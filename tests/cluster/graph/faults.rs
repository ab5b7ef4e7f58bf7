//! The invariants of a graph while nodes crash and shards split, merge and migrate, and after a restore.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_graph::{Deletion, Edge, EdgeId, Element, Graph, GraphError, GraphSnapshot, Vertex};
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::id::ShardId;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_simulation::for_first;
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resharder::Resharder;
use tokio::time::sleep;

use super::{PREFIX, assert_consistent, start};

/// Writers never delete these vertices, so an acknowledged edge between them must survive.
const STABLE: [&str; 2] = ["v0-stable", "v9-stable"];

async fn write_randomly(
    graph: &Graph,
    rng: &Rng,
    acknowledged: &RefCell<BTreeSet<EdgeId>>,
) -> Result<(), GraphError> {
    let id = || format!("v{}", rng.between(0, 10));
    let edge = || {
        Edge::new(id(), ["plain", "ordered"][rng.between(0, 2) as usize], id()).with("w", rng.between(0, 99))
    };
    match rng.between(0, 12) {
        0..2 => graph.put_vertex(&Vertex::new(id())).await,
        2 => graph.put_vertices(&[Vertex::new(id()), Vertex::new(id()), Vertex::new(id())]).await,
        3 => {
            let id = id();
            match graph.delete_vertex(&id).await? {
                Deletion::Pending => graph.finish_deletion(&id, |_| ()).await,
                Deletion::Done | Deletion::Absent => Ok(()),
            }
        }
        4 => graph.delete_edge(&edge().id).await.map(drop),
        5 => graph.put_edges(&[edge(), edge(), edge()]).await,
        6 => graph.put_edge_for(&edge(), Duration::from_millis(rng.between(1, 3000))).await,
        7 => {
            let id = EdgeId::new(STABLE[0], "ordered", STABLE[1]).parallel(rng);
            graph
                .put_edge_for(&Edge { id: id.clone(), ..Edge::default() }, Duration::from_secs(3600))
                .await?;
            acknowledged.borrow_mut().insert(id);
            Ok(())
        }
        8 => {
            // Concurrent writes to the same shards share a commit.
            let edges = [edge(), edge(), edge()];
            join_all(edges.iter().map(|edge| graph.put_edge(edge))).await.into_iter().collect()
        }
        _ => graph.put_edge(&edge()).await,
    }
}

/// Checks the rows of a snapshot, and independently that each visible edge has both vertices.
async fn verify(snapshot: &GraphSnapshot) -> Result<Vec<Element>, GraphError> {
    let report = snapshot.check().await?;
    assert_eq!(report.problems, 0, "{report:#?}");
    let elements: Vec<Element> = snapshot.elements().try_collect().await?;
    let exists = |id: &str| {
        elements.iter().any(|element| matches!(element, Element::Vertex(vertex) if vertex.id == id))
    };
    for element in &elements {
        assert!(
            !matches!(element, Element::Edge(edge) if !exists(&edge.id.from) || !exists(&edge.id.to)),
            "{element:?}"
        );
    }
    Ok(elements)
}

#[test]
#[ignore = "slow"]
fn edges_stay_whole_under_faults_and_restores() {
    for_first("edges_stay_whole_under_faults_and_restores", 0..2, |world| async move {
        let (client, graph) = start(&world, 4).await;
        graph.put_vertices(&STABLE.map(Vertex::new)).await.unwrap();
        let (stop, checks, acknowledged) = (&Cell::new(false), &Cell::new(0), &RefCell::new(BTreeSet::new()));
        let (world, graph) = (&world, &graph);
        let location = || Location::on_disk(Arc::new(SimDisk::new()), EXEC);
        let secrets = || Secrets::Simulated(world.rng.fork());
        let repository = Repository::create(location(), None, secrets()).await.unwrap();

        let writers = join_all((0..4).map(|n| async move {
            let rng = world.rng.fork();
            let Ok(graph) = Graph::open(&world.client(&format!("writer{n}")).await, PREFIX).await else {
                return;
            };
            while !stop.get() {
                if let Err(error) = write_randomly(&graph, &rng, acknowledged).await {
                    assert!(!matches!(error, GraphError::Damaged(_) | GraphError::Invalid(_)), "{error:?}");
                }
                sleep(Duration::from_millis(rng.between(0, 150))).await;
            }
        }));
        let checker = async {
            while !stop.get() {
                if let Ok(snapshot) = graph.snapshot().await {
                    checks.set(checks.get() + u32::from(verify(&snapshot).await.is_ok()));
                }
                sleep(Duration::from_millis(700)).await;
            }
        };
        let faults = async {
            let resharder = Resharder::new(world).await;
            for round in 0..3 {
                sleep(Duration::from_secs(1)).await;
                match round {
                    0 => _ = resharder.split().await,
                    1 => _ = resharder.migrate_one().await,
                    _ => _ = resharder.merge().await,
                }
                sleep(world.random_duration_ms(0, 300)).await;
                world.machine(resharder.random_index(4)).cut_power();
                sleep(world.random_duration_ms(500, 3000)).await;
                world.start_all().await;
                resharder.wait_until_settled(ShardId::META).await;
            }
            let (client, repository) = (client.clone(), repository.clone());
            let backup =
                BackupJob { client, repository, exec: EXEC, full: true, manual: false, bytes_per_s: None };
            let manifest = backup.run(|_| ()).await.unwrap();
            stop.set(true);
            manifest
        };
        let (_, (), manifest) = tokio::join!(writers, checker, faults);

        let elements = verify(&graph.snapshot().await.unwrap()).await.unwrap();
        let acknowledged = acknowledged.take();
        assert!(
            checks.get() > 5 && acknowledged.len() > 5,
            "{} checks, {} edges",
            checks.get(),
            acknowledged.len()
        );
        for id in acknowledged {
            assert!(
                elements.iter().any(|element| matches!(element, Element::Edge(edge) if edge.id == id)),
                "{id:?}"
            );
        }

        // The short times to live end first, so that the copy can be compared exactly.
        sleep(Duration::from_secs(4)).await;
        let now_ms = client.fresh_snapshot().await.unwrap().at().ms();
        let mut expected = verify(&graph.snapshot_at(manifest.at).await.unwrap()).await.unwrap();
        expected.retain(|element| !matches!(element, Element::Edge(edge) if edge.expires_at_ms.is_some_and(|ms| ms <= now_ms)));
        let mapping = KeyMapping::Prefix { from: PREFIX.into(), to: "/copy/".into() };
        let restore = RestoreJob { client: client.clone(), repository, mapping, overwrite: false, salt: 1 };
        let changes = LogOverlay::new(Repository::scratch(location(), secrets()), EXEC, SORT_BUFFER_BYTES);
        restore.run(&manifest, &changes, |_| ()).await.unwrap();
        let copy = Graph::open(&client, "/copy/").await.unwrap();
        assert_eq!(verify(&copy.snapshot().await.unwrap()).await.unwrap(), expected);
        copy.put_edge(&Edge::new(STABLE[1], "ordered", STABLE[0])).await.unwrap();
        assert_consistent(&copy).await;
    });
}
