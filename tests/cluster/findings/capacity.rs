//! Findings about disk space, processors, latency and contention.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_admin::findings::Inspector;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::wire::LoadStep;
use nodenomad_net::wire::{BalanceNote, ProcessorUse, reply};
use nodenomad_simulation::wire_client::{WireClient, prepare};
use nodenomad_view::observation;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::{
    Case, Followed, Found, GIB, Reports, SECOND, collect, edited_replies, fill, root_and_monitor,
    with_edited_reports,
};

fn keep_writing(client: Client, value_bytes: usize) -> JoinHandle<()> {
    spawn_local(async move {
        loop {
            let _ = client.put(b"key", vec![0; value_bytes]).await;
            sleep(Duration::from_millis(100)).await;
        }
    })
}

pub(super) async fn full_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    case.world.machine(0).disk.borrow().leave_free(100 << 20);
    case.wait(&client).await.shows(&["big/"]).await
}

pub(super) async fn nearly_full_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    let found = case.edit(&client, |it| {
        let node = &mut it.poll.nodes[0];
        (node.disk_bytes, node.free_bytes) = (100 * GIB, 10 * GIB);
    });
    found.await.shows(&["big/"]).await
}

/// A simulated node records no history, so its replies get one in which the free space declines.
pub(super) async fn filling_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    sleep(2 * SECOND).await;
    let per_step = collect(&client).await.unwrap().nodes[0].view.spare_bytes() / 150;
    let observer = edited_replies::client(&case.world, move |received| {
        if let Some(reply::Body::History(history)) = &mut received.body {
            let step = |n: u64| LoadStep { covered_ms: 1, free_bytes: per_step * n, ..LoadStep::default() };
            history.points = (0..60).rev().map(step).collect();
        }
    });
    let found = Found { client, ..case.wait(&observer.await).await };
    let text = found.why(NodeId(1)).await;
    assert!(text.contains("n1: disk full in about 2h") && text.contains("Try: nomad kv du"), "{text}");
    found.shows(&["big/"]).await
}

pub(super) async fn full_class(case: Case) -> Followed {
    case.world.services.borrow_mut().upkeep = true;
    let client = case.world.start_single_node().await;
    client.set_class(b"big/", "persistent", &["max=128KiB", "evict=no"]).await.unwrap();
    fill(&client, 150, 1000).await;
    case.wait(&client).await.shows(&["big/"]).await
}

/// A forgotten prefix can be the cause, so the sizes come before the command that adds a node.
pub(super) async fn too_few_nodes(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 100, 1000).await;
    let found = case.edit(&client, |it| {
        let node = &mut it.poll.nodes[0];
        (node.disk_bytes, node.free_bytes, node.replicas[1].bytes) = (100 * GIB, 10 * GIB, 90 * GIB);
    });
    let output = found.await.run().await;
    assert!(output.split_once("big/").is_some_and(|(_, rest)| rest.contains("--join")), "{output}");
    Followed
}

pub(super) async fn too_few_processors(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    sleep(2 * SECOND).await;
    let observer = edited_replies::client(&case.world, |received| match &mut received.body {
        Some(reply::Body::Monitor(poll)) => {
            poll.nodes.iter_mut().for_each(|node| node.processors = 2);
            received.evidence.iter_mut().for_each(|evidence| evidence.processors = None);
        }
        Some(reply::Body::History(history)) => {
            let step = |_| LoadStep { covered_ms: 1000, cpu_ms: 1980, ..LoadStep::default() };
            history.points = (0..60).map(step).collect();
        }
        _ => {}
    });
    let found = Found { client, ..case.wait(&observer.await).await };
    found.saying("to keep processor use below").shows(&["--join"]).await
}

pub(super) async fn busy_node(case: Case) -> Followed {
    let note = BalanceNote { node: 1, shard: 1, text: "n1 is busy".to_owned(), needs_nodes: Some(true) };
    case.reported(|it| it.evidence.balance_notes.push(note)).await.shows(&["--join"]).await
}

/// The CPU use of a simulated node is its modeled work, so 250 reads per second saturate a very small one.
pub(super) async fn node_with_a_hot_key(case: Case) -> Followed {
    case.world.set_processor_capacity(0.0002);
    let client = case.world.start_cluster_split_at(3, Vec::new()).await;
    for key in ["a", "hot", "z"] {
        client.put(key.as_bytes(), "1").await.unwrap();
    }
    let read = |client: Client| async move {
        for key in ["hot"; 18].into_iter().chain(["a", "z"]).cycle() {
            client.get(key.as_bytes()).await.unwrap();
            sleep(Duration::from_millis(32)).await;
        }
    };
    let readers: Vec<_> = (0..8).map(|_| spawn_local(read(client.clone()))).collect();
    sleep(25 * SECOND).await;
    let found = case.wait(&client).await;
    assert!(found.message.hint.starts_with("nomad why node"), "{:?}", found.message);
    let followed = found.shows(&["receives most requests for s1", "nor more nodes will help"]).await;
    readers.iter().for_each(JoinHandle::abort);
    followed
}

pub(super) async fn slow_disk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let writer = keep_writing(client.clone(), 1);
    case.world.machine(0).slow_down(1500);
    let followed = case.wait(&client).await.shows(&["n1 write s2 alone key ok", "fsync"]).await;
    writer.abort();
    followed
}

/// Few scans make a shard hot, so the finding must not call its figure operations.
pub(super) async fn hot_shard(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    fill(&client, 1000, 1).await;
    sleep(10 * SECOND).await;
    let scanner = client.clone();
    let scans = spawn_local(async move {
        loop {
            let rows = scanner.range(RangeQuery::new(KeyRange::with_prefix(b"big/").unwrap()));
            assert_eq!(rows.try_collect::<Vec<_>>().await.unwrap().len(), 1000);
            sleep(Duration::from_millis(20)).await;
        }
    });
    let expected = ["s1 is hot: ", "single-key requests per second", "nomad clients", "nomad shard split s1"];
    let followed = case.wait(&client).await.shows(&expected).await;
    scans.abort();
    followed
}

pub(super) async fn latency_spike(case: Case) -> Followed {
    let operator = case.world.start_single_node().await;
    let mut writers = vec![keep_writing(case.world.client("calm").await, 1)];
    sleep(40 * SECOND).await;
    let heavy = case.world.client("heavy").await;
    writers.extend((0..4).map(|_| keep_writing(heavy.clone(), 1000)));
    sleep(10 * SECOND).await;
    assert_eq!(case.find(&collect(&operator).await.unwrap()), None);
    case.world.machine(0).slow_down(300);
    let found = case.wait(&operator).await;
    let text = &found.message.text;
    assert!(text.starts_with("write p99 is ") && text.contains("; heavy (native"), "{text}");
    let followed = found.shows(&["PREFIX heavy "]).await;
    writers.iter().for_each(|writer| writer.abort());
    followed
}

pub(super) async fn starved_host(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let using = |used, idle| Some(ProcessorUse { capacity: 2.0, used, idle, ..ProcessorUse::default() });
    for (used, idle) in [(0.01, 0.0), (1.9, 0.05), (0.5, 1.0)] {
        let edit = |it: &mut Reports| it.evidence.processors = using(used, idle);
        let model = collect(&with_edited_reports(&case.world, &client, edit).await).await.unwrap();
        assert_eq!(case.find(&model), None, "{used} used, {idle} idle");
    }
    let found = case.edit(&client, |it| it.evidence.processors = using(0.5, 0.02)).await;
    let text = found.why(NodeId(1)).await;
    assert!(text.contains("n1 gets 0.5 of 2.0 processors"), "{text}");
    found.advises("stop other programs").await
}

/// The name of a transaction contains a key, so a user who cannot read that key gets another hint.
pub(super) async fn old_lock(case: Case) -> Followed {
    let (root, monitor) = root_and_monitor(&case.world).await;
    let identity = WireClient::new(&case.world, "desk").identity(root.fresh_snapshot().await.unwrap().at().0);
    prepare(&case.world, identity, "a", "z").await;
    case.wait(&monitor).await.shows(&["has held locks in s1"]).await;
    case.wait(&root).await.shows(&["has lost its coordinator", "It has locked a in s1"]).await
}

pub(super) async fn contended_key(case: Case) -> Followed {
    let (root, monitor) = root_and_monitor(&case.world).await;
    for _ in 0..100 {
        let txn = root.begin();
        txn.get(b"count/n").await.unwrap();
        root.put(b"count/n", "first").await.unwrap();
        for key in [&b"count/n"[..], b"z"] {
            txn.put(key, "second").unwrap();
        }
        txn.commit().await.unwrap_err();
    }
    // A node hides the key from its own clients, and a gateway from its callers.
    let mut of_gateway = observation::from_leader(&root).await.unwrap();
    Inspector::default().inspect(&root, &mut of_gateway, |_| false).await;
    for hidden in [case.wait(&monitor).await.message, case.find(&of_gateway).unwrap()] {
        assert!(hidden.text.ends_with("conflicts on one key"), "{hidden:?}");
    }
    let found = case.wait(&root).await;
    assert!(found.message.text.ends_with("conflicts on count/n"), "{:?}", found.message);
    found.shows(&["PREFIX root ", "count/"]).await
}
