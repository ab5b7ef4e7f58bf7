//! Data jobs in a simulated cluster: pages under faults, deletions, undo, reservations and permissions.

mod default_ttl;
mod cuts;
mod deletions;
mod history;
mod pages;
mod permissions;
pub mod reservations;
mod restores;
mod undo;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{BatchOperation, Client, RangeQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::data_job::wire::{Migrate, OrderJob, Range, Undo};
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobOrder, JobRequest};
use nodenomad_net::fault::{Armed, Knob, arm};
use nodenomad_simulation::World;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use serde_json::{Value, json};
use tokio::time::sleep;

const LIMIT: Duration = Duration::from_secs(120);
const PAGE_ROWS: usize = 4;
const ROWS: u64 = 60;
const PERSON: &str =
    r#"{"title": "person", "x-prefix": "p", "properties": {"n": {"type": "integer", "x-unique": true}}}"#;

/// Starts a cluster with small pages. The rows of [`fill`] are in two shards, and the progress rows in a third.
async fn start(world: &World, nodes: usize) -> Client {
    arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::BatchOperations, PAGE_ROWS));
    let split_at = vec![b"p30".to_vec(), b"q".to_vec()];
    let client = if nodes == 1 {
        world.bootstrap_split_at(split_at).await;
        world.client("alone").await
    } else {
        world.start_cluster_split_at(nodes, split_at).await
    };
    world.configure(&client, "balance_leaders", "0").await;
    client
}

/// Writes the rows `p00` to `p59`, whose field `n` counts from 1.
async fn fill(client: &Client) {
    let put = |n: u64| BatchOperation::Put { key: name(n).into(), value: row(n + 1).into(), ttl: None };
    client.batch((0..ROWS).map(put).collect()).await.unwrap();
}

async fn fill_with_schema(client: &Client) {
    fill(client).await;
    client.apply_schema(PERSON).await.unwrap();
}

fn name(n: u64) -> String {
    format!("p{n:02}")
}

fn row(n: u64) -> String {
    json!({ "n": n }).to_string()
}

/// The field `n` of each row.
async fn numbers(client: &Client) -> BTreeMap<String, u64> {
    let rows: Vec<_> = client.range(RangeQuery::new(keys("p"))).try_collect().await.unwrap();
    let n = |value: &[u8]| serde_json::from_slice::<Value>(value).unwrap()["n"].as_u64().unwrap();
    rows.iter().map(|row| (String::from_utf8(row.key.to_vec()).unwrap(), n(&row.value))).collect()
}

/// The rows of [`fill`] after a change of `n`.
fn expected(change: impl Fn(u64) -> u64) -> BTreeMap<String, u64> {
    (0..ROWS).map(|n| (name(n), change(n + 1))).collect()
}

fn keys(prefix: &str) -> KeyRange {
    KeyRange::with_prefix(prefix.as_bytes()).unwrap()
}

pub fn request(kind: JobKind) -> JobRequest {
    JobRequest { kind: Some(kind), ..JobRequest::default() }
}

pub fn deletion(prefix: &str) -> JobRequest {
    request(JobKind::Delete(Range::new(&keys(prefix))))
}

fn migration(assignment: &str) -> JobRequest {
    request(JobKind::Migrate(Migrate {
        name: "person".into(),
        set: vec![assignment.into()],
        ..Migrate::default()
    }))
}

pub fn undo_of(job: u64) -> JobRequest {
    request(JobKind::Undo(Undo { job, overwrite: false }))
}

async fn begin(client: &Client, request: JobRequest) -> u64 {
    client.start_job(&request).await.unwrap().job.id
}

/// Waits until a job has ended or halted, also across a change of the meta leader.
pub async fn settled(client: &Client, id: u64) -> DataJob {
    client.with_timeout(LIMIT).wait_for_job(id, false, &|_| {}).await.unwrap().job.unwrap()
}

/// Runs a job as a command does, and acknowledges its result.
pub async fn run(client: &Client, request: JobRequest) -> Result<DataJob, SchemaError> {
    let id = client.start_job(&request).await?.job.id;
    let job = client.with_timeout(LIMIT).wait_for_job(id, true, &|_| {}).await?.job.unwrap();
    client.job_result(&job)?;
    client.order_job(id, JobOrder::Acknowledge).await?;
    Ok(job)
}

/// Waits until a job has changed something or has ended. Returns the machine of the meta leader.
async fn until_first_change(world: &World, id: u64) -> usize {
    loop {
        if let Some(leader) = world.leader_of(ShardId::META) {
            let node = world.machine(leader).node();
            let status =
                node.requests.controller.job_statuses(Some(id), None).ok().and_then(|mut it| it.pop()?.job);
            if status.is_some_and(|job| job.counts().changed > 0 || !job.is_active()) {
                return leader;
            }
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Pauses a job right after its first page, unless that was its last. The order does not cross the network.
pub async fn pause_after_first_change(world: &World, id: u64) {
    let node = world.machine(until_first_change(world, id).await).node();
    let order = OrderJob { id, order: JobOrder::Pause.into(), ..OrderJob::default() };
    _ = node.requests.controller.order_job(&order, None).await;
}

/// Starts a job, and returns it once it is paused with a part of its rows changed.
async fn paused(world: &World, client: &Client, request: JobRequest) -> DataJob {
    let id = begin(client, request).await;
    pause_after_first_change(world, id).await;
    let job = settled(client, id).await;
    assert!((1..ROWS).contains(&job.counts().changed), "{job:?}");
    job
}

/// Sends Redis commands to the first node. `BIG` stands for a value that needs its own page.
pub async fn redis(gateways: &Rc<RedisGateways>, commands: &[&str]) -> Vec<RespReply> {
    let commands: Vec<_> =
        commands.iter().map(|it| split_args(&it.replace("BIG", &"x".repeat(20_000)))).collect();
    gateways.connect(0).await.unwrap().pipeline(&commands).await.unwrap()
}

/// The error with its cause.
fn explain(error: SchemaError) -> String {
    match error {
        SchemaError::Request(error) => format!("{error}: {}", error.cause()),
        SchemaError::Rows { examples, .. } => examples.join("; "),
        other => other.to_string(),
    }
}
