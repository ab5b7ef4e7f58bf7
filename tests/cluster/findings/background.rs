//! Findings about background work: outboxes, jobs, feeds and views.

use nodenomad_admin::jobs;
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{
    AcceptRequest, AvailableWrite, LaneId, LaneStatus, OutboxStatus, StalledJob, WorkerState, WorkerStatus,
    outbox_request, reply,
};
use nodenomad_simulation::World;
use tokio::time::sleep;

use super::{Case, Followed, Found, Reports, SECOND, create_view, edited_replies, execute, with_n4_drained};

/// Reports three writes in the outbox of `node`, of which `lost` are corrupt.
fn fill_outbox(reports: &mut Reports, node: u64, lost: u64) {
    let status = reports.poll.nodes.iter_mut().find(|it| it.node == node).unwrap();
    status.outbox = Some(Box::new(OutboxStatus { pending: 3, lost, ..OutboxStatus::default() }));
}

/// Returns a client to which every node lists those three writes, as lane 7 of `node`.
async fn listing_a_lane(world: &World, node: u64, lost: u64) -> Client {
    let client = edited_replies::client(world, move |received| {
        if let Some(reply::Body::Outbox(outbox)) = &mut received.body {
            let (lane, problem) = (Some(LaneId { node, number: 7 }), "a fault".to_owned());
            outbox.lanes = vec![LaneStatus { lane, pending: 3, lost, problem, ..LaneStatus::default() }];
        }
    });
    client.await
}

pub(super) async fn draining_outbox(case: Case) -> Followed {
    case.world.services.borrow_mut().outbox = true;
    let found = case.edit(&with_n4_drained(&case).await, |it| fill_outbox(it, 4, 0)).await;
    let found = Found { client: listing_a_lane(&case.world, 4, 0).await, ..found };
    found.saying("n4 is draining its outbox").shows(&["n4/7 n4 3 - a fault"]).await
}

pub(super) async fn corrupt_outbox(case: Case) -> Followed {
    case.world.services.borrow_mut().outbox = true;
    let found = case.reported(|it| fill_outbox(it, 1, 2)).await;
    let found = Found { client: listing_a_lane(&case.world, 1, 2).await, ..found };
    found.saying("corrupt writes").shows(&["n1/7 n1 3 - 2 lost", "nomad outbox drop n1/7"]).await
}

pub(super) async fn failing_lane(case: Case) -> Followed {
    case.world.services.borrow_mut().outbox = true;
    let (kind, subject, detail) = ("outbox lane".to_owned(), "n1/7".to_owned(), "a fault".to_owned());
    let state = WorkerState::WorkerRetrying.into();
    let task = WorkerStatus { node: 1, kind, subject, state, detail, for_ms: 90_000 };
    let found = case.reported(|it| it.workers.push(task)).await;
    let found = Found { client: listing_a_lane(&case.world, 1, 0).await, ..found };
    found.saying("outbox lane n1/7 has been failing").shows(&["n1/7 n1 3 - a fault"]).await
}

/// Starts `count` nodes, which accept the writes under `a/` before they commit them.
async fn with_available_writes(world: &World, count: usize) -> Client {
    world.services.borrow_mut().outbox = true;
    let client = if count == 1 { world.start_single_node().await } else { world.start_cluster(count).await };
    client.set_class(b"a/", "persistent", &["writes=available", "accept_after=0s"]).await.unwrap();
    client
}

async fn accept(client: &Client, change: Change) {
    let key = Key::from_name(b"a/text").unwrap().to_bytes();
    let writes = vec![AvailableWrite { key, change: Some(change), ..AvailableWrite::default() }];
    let request = outbox_request::Body::Accept(AcceptRequest { writes, wait_ms: 7500 });
    client.outbox(Some(NodeId(1)), request).await.unwrap();
}

pub(super) async fn undelivered_write(case: Case) -> Followed {
    let client = with_available_writes(&case.world, 3).await;
    (1..3).for_each(|n| case.world.machine(n).cut_power());
    accept(&client, Change::Increment(1)).await;
    case.wait(&client).await.shows(&["WRITES OLDEST", " n1 1 "]).await
}

pub(super) async fn dead_letter(case: Case) -> Followed {
    let client = with_available_writes(&case.world, 1).await;
    accept(&client, Change::Put("not a number".into())).await;
    accept(&client, Change::Increment(1)).await;
    let found = case.wait(&client).await;
    assert!(found.message.text.starts_with("1 dead letter: "), "{:?}", found.message);
    found.shows(&["incr a/text"]).await
}

pub(super) async fn stalled_job(case: Case) -> Followed {
    let (name, cause) = ("the split".to_owned(), "no space".to_owned());
    let job = StalledJob { shard: 1, name, stalled_ms: 90_000, cause, target: 0 };
    case.reported(|it| it.evidence.stalled_jobs.push(job)).await.shows(&["is stalled for", "no space"]).await
}

pub(super) async fn job_with_a_silent_target(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.machine(2).cut_power();
    sleep(10 * SECOND).await;
    let (name, cause) = ("the move".to_owned(), "no response".to_owned());
    let job = StalledJob { shard: 1, name, stalled_ms: 90_000, cause, target: 3 };
    let found = case.edit(&client, |it| it.evidence.stalled_jobs.push(job)).await;
    found.shows(&["the move is stalled for", "n3 is silent", "Try: start n3"]).await
}

pub(super) async fn job_with_a_running_target(case: Case) -> Followed {
    let (name, cause) = ("the move".to_owned(), "no response".to_owned());
    let job = StalledJob { shard: 1, name, stalled_ms: 90_000, cause, target: 1 };
    let found = case.reported(|it| it.evidence.stalled_jobs.push(job)).await;
    found.advises(&format!("check that all nodes reach n1 at {}", case.world.machine(0).address)).await
}

pub(super) async fn feed_at_risk(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.create_feed("orders", b"order/", Some(120 * SECOND)).await.unwrap();
    client.put(b"order/1", "").await.unwrap();
    sleep(55 * SECOND).await;
    let found = case.wait(&client).await;
    assert!(found.message.text.starts_with("feed orders is at risk of breaking"), "{:?}", found.message);
    found.shows(&["LAG HELD KEEP", "orders "]).await
}

pub(super) async fn broken_feed(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.create_feed("orders", b"order/", Some(120 * SECOND)).await.unwrap();
    client.put(b"order/1", "").await.unwrap();
    sleep(150 * SECOND).await;
    let found = case.wait(&client).await.saying("feed orders is broken");
    found.shows(&["orders broken ", "the feed orders is broken: ", "nomad feed rm orders"]).await
}

pub(super) async fn failing_tasks(case: Case) -> Followed {
    case.world.services.borrow_mut().views = true;
    case.world.services.borrow_mut().jobs = true;
    let client = case.world.start_single_node().await;
    create_view(&client).await;
    client.apply_schema(r#"{"title": "person", "x-prefix": "p/"}"#).await.unwrap();
    client.put(b"old/1", "").await.unwrap();
    execute(&client, "kv del --prefix old/").await.unwrap();
    let job = jobs::list(&client).await.unwrap().iter().map(|job| job.id).max().unwrap().to_string();
    for (kind, subject, shown) in [
        ("view", "total", "TARGET total "),
        ("schema", "person", "person"),
        ("job", job.as_str(), "old/"),
        ("planner", "", "planner has stopped: a fault. Try: see the node's log"),
    ] {
        let (kind, subject, detail) = (kind.to_owned(), subject.to_owned(), "a fault".to_owned());
        let state = WorkerState::WorkerStopped.into();
        let task = WorkerStatus { node: 1, kind, subject, state, detail, for_ms: 0 };
        case.edit(&client, |it| it.workers.push(task)).await.shows(&[shown]).await;
    }
    Followed
}
