//! Deletions that leave rows for a worker to remove: the pages of a list, and the edges of a vertex.
//!
//! - *pages*: a list that exists has all its pages. Without faults, the pages of a deleted list are removed.
//! - *vertices*: every interrupted vertex deletion is finished, and removes exactly the edges of its vertex.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error};
use nodenomad_graph::{Edge, Element, Graph, GraphError, GraphOptions, Vertex};
use nodenomad_model::wire::Owner;
use tokio::time::sleep;

use super::run::{Run, range_of};

const LISTS: &str = "l/";
const LIST_COUNT: u64 = 2;
/// One batch of items needs several pages.
const BATCH_ITEMS: usize = 30;
const ITEM_BYTES: usize = 200;

const GRAPH: &str = "g/";
/// No workload deletes these vertices, or the edge between them.
const STABLE: [&str; 2] = ["first", "last"];
/// How often the worker checks for interrupted deletions.
const WORKER_INTERVAL: Duration = Duration::from_secs(30);
/// The worker takes over a deletion that has not advanced between two checks, and a new leader starts counting again.
const SKIPPED_INTERVALS_MAX: usize = 5;

fn batch() -> Vec<Bytes> {
    (0..BATCH_ITEMS).map(|number| format!("{number:ITEM_BYTES$}").into()).collect()
}

/// Reads a list, which must consist of whole batches. Returns whether it exists.
async fn check_list(client: &Client, key: &str) -> Result<bool, Error> {
    let items = client.list(key.as_bytes()).range(0..u64::MAX).await.inspect_err(|error| {
        assert!(!error.cause().to_string().contains("a page is missing"), "pages: {key}: {error:?}");
    })?;
    let batch = batch();
    assert!(items.value.chunks(BATCH_ITEMS).all(|items| items == batch), "pages: {key} has wrong items");
    Ok(!items.value.is_empty())
}

pub async fn delete_lists(run: &Run) {
    let client = run.workload_client("lists").await;
    while run.pause(300, 1500).await {
        let key = format!("{LISTS}{}", run.below(LIST_COUNT));
        let Ok(exists) = check_list(&client, &key).await else { continue };
        if exists && client.delete(key.as_bytes()).await.is_ok() {
            run.count("lists deleted", 1);
        }
        // The new list is written while the pages of the old one are removed.
        _ = client.list(key.as_bytes()).push_all(batch()).await;
    }
    for key in (0..LIST_COUNT).map(|number| format!("{LISTS}{number}")) {
        run.eventually("pages: a list is read", async || Ok(check_list(&client, &key).await?)).await;
    }
    // A change of the leader leaves the pages to the periodic scan, so each attempt uses a new list.
    let mut attempts = 0;
    run.eventually("pages: those of a deleted list are removed", async || {
        attempts += 1;
        let key = format!("{LISTS}last-{attempts}-");
        let rows = async || client.fresh_snapshot().await?.pages(range_of(&key)).await.map(|keys| keys.len());
        let _ = client.list(key.as_bytes()).push_all(batch()).await?;
        assert!(rows().await? > 1, "pages: the list has none");
        client.delete(key.as_bytes()).await?;
        sleep(Duration::from_secs(1)).await;
        if rows().await? == 0 { Ok(()) } else { Err("they remain".into()) }
    })
    .await;
}

fn stable_edge() -> Edge {
    Edge::new(STABLE[0], "knows", STABLE[1])
}

/// A graph in which deletions of vertices are begun but never finished.
pub struct Deletions {
    graph: Graph,
    attempts: Cell<u64>,
    /// The vertices whose deletion was acknowledged.
    begun: RefCell<Vec<String>>,
}

pub async fn prepare(run: &Run) -> Deletions {
    let create = async || {
        let graph = match Graph::create(&run.client, GRAPH, &GraphOptions::default()).await {
            // An earlier attempt has succeeded.
            Err(GraphError::Invalid(_)) => Graph::open(&run.client, GRAPH).await?,
            created => created?,
        };
        graph.put_vertices(&STABLE.map(Vertex::new)).await?;
        graph.put_edge(&stable_edge()).await?;
        Ok(graph)
    };
    let graph = run.eventually("progress: the graph is created", create).await;
    let deletions = Deletions { graph, attempts: Cell::new(0), begun: RefCell::default() };
    run.eventually("progress: a deletion begins", async || Ok(begin_deletion(run, &deletions).await?)).await;
    deletions
}

/// Creates a vertex with edges, and commits only the first transaction of its deletion, like a client that crashes.
/// The transaction is written out here, because [`Graph::delete_vertex`] uses it only above 2,000 edges.
async fn begin_deletion(
    run: &Run,
    Deletions { graph, attempts, begun }: &Deletions,
) -> Result<(), GraphError> {
    let id = format!("hub{}", attempts.replace(attempts.get() + 1));
    graph.put_vertex(&Vertex::new(&id)).await?;
    graph.put_edges(&[Edge::new(STABLE[0], "knows", &id), Edge::new(&id, "knows", STABLE[1])]).await?;
    let vertex = format!("{GRAPH}V{id}\0\x01");
    let txn = run.client.with_claim(Owner::Graph, 0).begin();
    txn.delete(vertex.as_bytes())?;
    txn.put(format!("{GRAPH}D{id}\0\x01").as_bytes(), "")?;
    txn.put(format!("{vertex}x").as_bytes(), "")?;
    txn.commit().await?;
    begun.borrow_mut().push(id);
    Ok(())
}

pub async fn delete_vertices(run: &Run, deletions: &Deletions) {
    while run.pause(1000, 4000).await {
        _ = begin_deletion(run, deletions).await;
    }
}

pub async fn check_vertices(run: &Run, Deletions { graph, begun, .. }: &Deletions) {
    for _ in 0..SKIPPED_INTERVALS_MAX {
        if graph.snapshot().await.is_ok_and(|snapshot| snapshot.pending_deletions().is_empty()) {
            break;
        }
        run.skip(WORKER_INTERVAL).await;
        sleep(Duration::from_secs(1)).await;
    }
    let finished = async || {
        let snapshot = graph.snapshot().await?;
        let report = snapshot.check().await?;
        assert_eq!(report.problems, 0, "vertices: {report:?}");
        if !report.pending_deletions.is_empty() {
            return Err(format!("{report:?}").into());
        }
        Ok(snapshot.elements().try_collect().await?)
    };
    let elements: Vec<Element> = run.eventually("vertices: all deletions are finished", finished).await;
    let stable = stable_edge().id;
    let is_stable = |element: &Element| matches!(element, Element::Edge(edge) if edge.id == stable);
    assert!(elements.iter().any(is_stable), "vertices: an edge of other vertices was removed");
    let rows = run.rows(GRAPH).await;
    let deleted = begun.take();
    for id in &deleted {
        let name = format!("{id}\0");
        let left = rows.iter().find(|row| row.key.windows(name.len()).any(|part| part == name.as_bytes()));
        assert_eq!(left, None, "vertices: a row of {id} remains");
    }
    run.count("vertex deletions finished", deleted.len());
}
