//! Concurrent operations on one handle share their requests, and each still has the result that it would have alone.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use nodenomad_client::{Client, Error};
use nodenomad_gateway::Host;
use nodenomad_graph::{
    CHUNK_ELEMENTS, CHUNKS_IN_FLIGHT, Deletion, Direction, Edge, EdgeSelection, Graph, GraphError,
    GraphSnapshot, Vertex,
};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::data_job::JobOrder;
use nodenomad_model::wire::{Identity, Owner, Prepare, Resolve, Transaction, outcome, step};
use nodenomad_net::wire::ShardSplit;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::wire_client::{WireClient, execute_step, key, put};
use nodenomad_simulation::{World, for_first, for_seeds};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{PREFIX, assert_consistent, create, start};
use crate::data_jobs::reservations::frozen;
use crate::query::restricted_client;

type Outcome<T = ()> = Result<T, GraphError>;

async fn put_concurrently(graph: &Graph, ids: &[&str]) -> Vec<Outcome> {
    let vertices = Vec::from_iter(ids.iter().map(|id| Vertex::new(*id)));
    join_all(vertices.iter().map(|vertex| graph.put_vertex(vertex))).await
}

async fn link_concurrently(graph: &Graph, pairs: &[(&str, &str)]) -> Vec<Outcome> {
    let edges = Vec::from_iter(pairs.iter().map(|(from, to)| Edge::new(*from, "plain", *to)));
    join_all(edges.iter().map(|edge| graph.put_edge(edge))).await
}

fn assert_written(outcomes: &[Outcome]) {
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

/// The number of different transactions that last wrote these vertices.
async fn commits_of(client: &Client, ids: &[&str]) -> usize {
    let mut stamps = BTreeSet::<Timestamp>::new();
    for id in ids {
        let row = client.get(format!("{PREFIX}V{id}\0\x01").as_bytes()).await.unwrap();
        stamps.insert(row.unwrap_or_else(|| panic!("{id} was not written")).stamp);
    }
    stamps.len()
}

async fn list(snapshot: &GraphSnapshot, id: &str, selection: &EdgeSelection) -> Outcome<Vec<Edge>> {
    let neighbors = snapshot.neighbors(id, selection)?.all().await?;
    Ok(neighbors.into_iter().map(|neighbor| neighbor.edge).collect())
}

/// Reads lists of several kinds all at once, and compares each with a read of its own. Returns the number of edges.
async fn compare_lists(snapshot: &GraphSnapshot, ids: &[&str]) -> usize {
    let selections = [
        EdgeSelection::new(Direction::Both, &[]),
        EdgeSelection::new(Direction::Out, &["plain"]),
        EdgeSelection::new(Direction::Out, &["ordered"]).newest(2),
    ];
    let reads = Vec::from_iter(ids.iter().flat_map(|id| selections.iter().map(move |edges| (*id, edges))));
    let together = join_all(reads.iter().map(|&(id, edges)| list(snapshot, id, edges))).await;
    let mut count = 0;
    for (&(id, edges), found) in reads.iter().zip(together) {
        let alone = list(snapshot, id, edges).await.unwrap();
        assert_eq!(found.unwrap(), alone, "{id}, {edges:?}");
        count += alone.len();
    }
    count
}

#[test]
fn concurrent_operations_share_requests_but_not_failures() {
    for_first("concurrent_operations_share_requests_but_not_failures", 0..2, |world| async move {
        let (client, graph) = start(&world, 3).await;
        // A shard boundary divides the lists of `v3`, and `v8` is in a further shard.
        let ids = ["v2-a", "v3", "v2-b", "v2-c", "v8"];
        assert_written(&put_concurrently(&graph, &ids).await);
        assert_eq!(commits_of(&client, &["v2-a", "v2-b", "v2-c"]).await, 1);
        assert_eq!(commits_of(&client, &["v2-a", "v8"]).await, 2);
        assert_written(&put_concurrently(&graph, &["v2-a", "v2-b", "v2-a"]).await);
        assert_eq!(commits_of(&client, &["v2-a", "v2-b"]).await, 2, "each write has its own version");

        let pairs = Vec::from_iter(ids.into_iter().flat_map(|from| ids.map(|to| (from, to))));
        assert_written(&link_concurrently(&graph, &pairs).await);
        let ordered =
            pairs.iter().zip(0..).map(|(&(from, to), n)| Edge::new(from, "ordered", to).with("w", n));
        graph.put_edges(&Vec::from_iter(ordered)).await.unwrap();
        let before = graph.snapshot().await.unwrap();
        // Of each type, a vertex has a self-loop and four edges in each direction.
        assert_eq!(compare_lists(&before, &ids).await, 5 * (18 + 5 + 2));

        let linked = link_concurrently(&graph, &[("v2-a", "v2-absent"), ("v2-b", "v2-c")]).await;
        assert!(matches!(&linked[..], [Err(GraphError::NoVertex(_)), Ok(())]), "{linked:?}");

        // The rows that the deletion of a vertex with many edges writes first.
        let owner = client.with_claim(Owner::Graph, 0);
        owner.put(b"/g/Dv2-c\0\x01", "").await.unwrap();
        owner.put(b"/g/Vv2-c\0\x01x", "").await.unwrap();
        owner.delete(b"/g/Vv2-c\0\x01").await.unwrap();
        let written = put_concurrently(&graph, &["v2-c", "v2-d"]).await;
        assert!(matches!(&written[..], [Err(GraphError::BeingDeleted { .. }), Ok(())]), "{written:?}");
        let refused = graph.put_vertices(&[Vertex::new("v2-c")]).await;
        assert!(matches!(refused, Err(GraphError::BeingDeleted { .. })), "{refused:?}");
        let refused = graph.put_edges(&[Edge::new("v2-d", "plain", "v2-c")]).await;
        assert!(matches!(refused, Err(GraphError::NoVertex(_))), "{refused:?}");
        let after = graph.snapshot().await.unwrap();
        let counts = join(compare_lists(&before, &ids), compare_lists(&after, &["v2-a", "v3", "v2-b", "v8"]));
        assert_eq!(counts.await, (5 * (18 + 5 + 2), 4 * (14 + 4 + 2)));
        graph.finish_deletion("v2-c", |_| ()).await.unwrap();

        // A deletion across shards holds locks while shared commits add edges to its vertex.
        let links = async {
            for round in 0..10 {
                let outcomes = link_concurrently(&graph, &[("v2-d", "v2-a"), ("v2-d", "v2-b")]).await;
                let is_expected = matches!(&outcomes[..], [Ok(()) | Err(GraphError::NoVertex(_)), Ok(())]);
                assert!(is_expected, "round {round}: {outcomes:?}");
            }
        };
        let (deletion, ()) = join(graph.delete_vertex("v2-a"), links).await;
        if deletion.unwrap() == Deletion::Pending {
            graph.finish_deletion("v2-a", |_| ()).await.unwrap();
        }
        assert_eq!(graph.stored_edges("v2-a").await.unwrap(), 0);
        assert_consistent(&graph).await;
    });
}

/// Locks a row of the graph for a transaction that stays undecided until [`unlock`].
async fn lock(world: &Rc<World>, name: &str) -> Identity {
    let coordinator = WireClient::new(world, "coordinator");
    let identity = coordinator.identity(coordinator.snapshot().await);
    let fence = world.machine(0).node().view.current().fences.mark();
    let part = Some(Transaction { then: vec![put(name, "{}")], fence, ..Transaction::default() });
    let prepare = step::Kind::Prepare(Prepare { part, home: key("z").to_bytes() });
    let locked = execute_step(world, name, identity, prepare).await;
    assert!(matches!(locked.kind, Some(outcome::Kind::Prepared(_))), "{locked:?}");
    identity
}

async fn unlock(world: &World, name: &str, identity: Identity) {
    execute_step(world, name, identity, step::Kind::Resolve(Resolve { committed_at: 0 })).await;
}

#[test]
fn a_locked_vertex_does_not_block_the_other_writes_of_its_commit() {
    for_seeds("a_locked_vertex_does_not_block_the_other_writes_of_its_commit", [1], |world| async move {
        let client = world.start_single_node().await;
        let graph = create(&client).await;
        assert_written(&put_concurrently(&graph, &["a", "b"]).await);

        let name = "/g/Va\0\x01";
        let identity = lock(&world, name).await;
        let vertices = ["a", "b"].map(|id| Vertex::new(id).with("n", 1));
        let unrelated = async {
            let start = Instant::now();
            graph.put_vertex(&vertices[1]).await.unwrap();
            let waited = start.elapsed();
            unlock(&world, name, identity).await;
            waited
        };
        let (written, waited) = join(graph.put_vertex(&vertices[0]), unrelated).await;
        written.unwrap();
        assert!(waited < Duration::from_millis(700), "{waited:?}");
        for vertex in vertices {
            assert_eq!(graph.vertex(&vertex.id).await.unwrap(), Some(vertex));
        }
    });
}

#[test]
fn a_lock_or_a_freeze_holds_back_only_its_own_caller() {
    for_seeds("a_lock_or_a_freeze_holds_back_only_its_own_caller", [1], |world| async move {
        let client = world.start_single_node().await;
        let graph = create(&client).await;
        assert_written(&put_concurrently(&graph, &["a", "b"]).await);
        assert_written(&link_concurrently(&graph, &[("a", "b"), ("b", "a")]).await);

        // This row is among the outgoing edges of `a`.
        let name = "/g/Va\0\x01oz";
        let identity = lock(&world, name).await;
        let snapshot = graph.snapshot().await.unwrap();
        let outgoing = EdgeSelection::default();
        let unrelated = async {
            let start = Instant::now();
            assert_eq!(list(&snapshot, "b", &outgoing).await.unwrap(), [Edge::new("b", "plain", "a")]);
            let waited = start.elapsed();
            unlock(&world, name, identity).await;
            waited
        };
        let (edges, waited) = join(list(&snapshot, "a", &outgoing), unrelated).await;
        assert_eq!(edges.unwrap(), [Edge::new("a", "plain", "b")]);
        assert!(waited < Duration::from_millis(700), "{waited:?}");

        let job = frozen(&world, &client, "/g/Va").await;
        let vertices = ["a", "b"].map(|id| Vertex::new(id).with("n", 1));
        let unrelated = async {
            graph.put_vertex(&vertices[1]).await.unwrap();
            assert_eq!(graph.vertex("a").await.unwrap(), Some(Vertex::new("a")), "the vertex is frozen");
            client.order_job(job.id, JobOrder::Finish).await.unwrap();
        };
        let (written, ()) = join(graph.put_vertex(&vertices[0]), unrelated).await;
        written.unwrap();
        for vertex in vertices {
            assert_eq!(graph.vertex(&vertex.id).await.unwrap(), Some(vertex));
        }
    });
}

#[test]
fn shared_requests_follow_a_split() {
    for_seeds("shared_requests_follow_a_split", [1], |world| async move {
        let client = world.start_single_node().await;
        let writer = create(&client).await;
        let reader = Graph::open(&world.client("reader").await, PREFIX).await.unwrap();
        let ids = ["a", "y", "b", "z"];
        assert_written(&put_concurrently(&writer, &ids).await);

        let resharder = Resharder::new(&world).await;
        let at = Key::from_name(b"/g/Vm").unwrap();
        let shard = client.map().route(&at).unwrap().shard;
        let split = ShardSplit { shard: shard.0, at: at.to_bytes() };
        resharder.client.admin(Body::ShardSplit(split)).await.unwrap();
        resharder.wait_until_settled(ShardId::META).await;

        // Both handles still have the old shard map.
        sleep(Duration::from_secs(2)).await;
        assert_written(&put_concurrently(&writer, &ids).await);
        assert_written(&put_concurrently(&writer, &ids).await);
        assert_eq!(commits_of(&resharder.client, &ids).await, 2, "each shard has its own commit");
        assert_written(&link_concurrently(&writer, &[("a", "y"), ("y", "b"), ("b", "z"), ("z", "a")]).await);
        assert_eq!(compare_lists(&reader.snapshot().await.unwrap(), &ids).await, 4 * (2 + 1));
        assert_consistent(&reader).await;
    });
}

#[test]
fn shared_requests_obey_permissions_and_schemas() {
    for_seeds("shared_requests_obey_permissions_and_schemas", [1], |world| async move {
        let client = world.start_single_node().await;
        let stale = create(&client).await;
        assert_written(&put_concurrently(&stale, &["a", "b"]).await);
        assert_written(&link_concurrently(&stale, &[("a", "b"), ("b", "a")]).await);

        let schema = json!({ "title": "g", "x-prefix": PREFIX, "x-graph": {
            "open": true,
            "vertices": { "person": { "properties": { "age": { "type": "integer" } } } },
            "edges": { "ordered": { "x-order-by": "w" } },
        } });
        client.apply_schema(&schema.to_string()).await.unwrap();
        let valid = Vertex::new("a").labeled("person").with("age", 7);
        let invalid = Vertex::new("b").labeled("person").with("age", "old");
        // In the first round, the handle has the old schema.
        for round in 0..2 {
            let written = join(stale.put_vertex(&invalid), stale.put_vertex(&valid)).await;
            let is_expected = matches!(written, (Err(GraphError::Client(Error::Invalid(_))), Ok(())));
            assert!(is_expected, "round {round}: {written:?}");
        }

        let user = restricted_client(&world, "ann", &[("read", PREFIX), ("write", "/g/Va")]).await;
        let graph = Graph::open(&user, PREFIX).await.unwrap();
        let written = put_concurrently(&graph, &["b", "a"]).await;
        assert!(
            matches!(&written[..], [Err(GraphError::Client(Error::Forbidden(_))), Ok(())]),
            "{written:?}"
        );

        let rules = [("write", PREFIX), ("read", "/g/C"), ("read", "/g/D"), ("read", "/g/Va")];
        let graph = Graph::open(&restricted_client(&world, "bob", &rules).await, PREFIX).await.unwrap();
        let snapshot = graph.snapshot().await.unwrap();
        let outgoing = EdgeSelection::default();
        let (refused, allowed) = join(list(&snapshot, "b", &outgoing), list(&snapshot, "a", &outgoing)).await;
        assert!(matches!(refused, Err(GraphError::Client(Error::Forbidden(_)))), "{refused:?}");
        assert_eq!(allowed.unwrap(), [Edge::new("a", "plain", "b")]);
    });
}

#[test]
fn concurrent_calls_of_one_user_share_a_schema_lookup() {
    for_seeds("concurrent_calls_of_one_user_share_a_schema_lookup", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        create(&client).await;
        restricted_client(&world, "eve", &[("read", "/other/")]).await;
        let rules = [("config", ""), ("read", PREFIX), ("write", PREFIX)];
        let owner = restricted_client(&world, "ann", &rules).await;
        // The gateway is not on the meta leader, so that each request takes time. Its node must learn of the users.
        sleep(Duration::from_secs(2)).await;
        let machine = world.machine(1);
        let host = Host::start(machine.node().handle(machine.address.clone()), None, world.rng.fork());
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let ann = host.anonymous(address, address, Some("ann")).await;
        let eve = host.anonymous(address, address, Some("eve")).await;
        let lookups = host.schema_lookups();
        let limit = Duration::from_secs(10);

        // The first call starts a request, and the later ones of its user wait for the next.
        let calls =
            [&ann, &ann, &eve, &ann].map(|caller| lookups.schema_of(caller, PREFIX.as_bytes(), limit));
        let found = Vec::from_iter(join_all(calls).await.into_iter().map(Result::unwrap));
        let [Some(first), Some(second), None, Some(third)] = &found[..] else { panic!("{found:?}") };
        assert!(!Arc::ptr_eq(first, second), "a call must not get the result of an earlier request");
        assert!(Arc::ptr_eq(second, third), "waiting calls share a request");

        Graph::drop_all(&owner, PREFIX, |_| ()).await.unwrap();
        let opened =
            Graph::open_with(&owner, PREFIX, lookups.schema_of(&ann, PREFIX.as_bytes(), limit)).await;
        assert!(matches!(opened, Err(GraphError::NoGraph(_))), "{:?}", opened.err());
    });
}

#[test]
fn late_chunks_of_a_batch_notice_a_deletion() {
    for_seeds("late_chunks_of_a_batch_notice_a_deletion", [1], |world| async move {
        let (client, graph) = start(&world, 3).await;
        // The chunk of the last vertex starts only after more than `CHUNKS_IN_FLIGHT` others have ended.
        let count = 2 * CHUNKS_IN_FLIGHT * CHUNK_ELEMENTS + 1;
        let vertices = Vec::from_iter((0..count).map(|n| Vertex::new(format!("a{n:05}"))));
        let last = &vertices[count - 1].id;
        let mut write = Box::pin(graph.put_vertices(&vertices));
        // The batch advances only when it is polled, so it stops after its first commits.
        let mut has_begun = false;
        while !has_begun {
            let outcome = write.as_mut().now_or_never();
            assert!(outcome.is_none(), "the batch ended early: {outcome:?}");
            sleep(Duration::from_millis(20)).await;
            for chunk in vertices.chunks(CHUNK_ELEMENTS).take(CHUNKS_IN_FLIGHT) {
                has_begun |= graph.vertex(&chunk[0].id).await.unwrap().is_some();
            }
        }
        let owner = client.with_claim(Owner::Graph, 0);
        owner.put(format!("{PREFIX}D{last}\0\x01").as_bytes(), "").await.unwrap();

        let outcome = write.await;
        let Err(GraphError::Partial(cause)) = &outcome else { panic!("{outcome:?}") };
        assert!(matches!(&**cause, GraphError::BeingDeleted { id, .. } if id == last), "{cause:?}");
        assert_eq!(graph.vertex(last).await.unwrap(), None);
        assert!(graph.vertex(&vertices[count - 2].id).await.unwrap().is_some(), "other chunks are written");
    });
}
