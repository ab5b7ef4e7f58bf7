//! A job's permanent rows get no default TTL, whenever the job's record reaches the node that receives them.
//!
//! A node applies the classes to a commit, throttles it, and only then checks its claim, against newer metadata. The
//! throttle therefore holds a commit between the two steps. Only a member's commit gets there without the record.

use futures_util::future::join;
use nodenomad_backup::row_writes::RowWrites;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::shard::fence::claim;
use nodenomad_model::wire::{Owner, Transaction};
use nodenomad_net::wire::{
    CommitRequest, FailureCode, Request, RequestContext, reply, request as client_request,
};
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::wire_client::{WireClient, is_applied, key, put};
use tokio::time::Instant;

use super::reservations::frozen;
use super::*;

const META_LEADER: usize = 0;
const DATA_LEADER: usize = 1;
const LAGGING: usize = 2;
/// How long a commit waits between the two steps. A node refuses a write that would wait for more than 500 ms.
const THROTTLE: Duration = Duration::from_millis(450);

/// Has the lagging node coordinate a member's commit, under backpressure.
async fn commit_throttled(world: &World, commit: CommitRequest) -> reply::Body {
    let machine = world.machine(LAGGING);
    let member = machine.id();
    let body = Some(client_request::Body::Commit(commit));
    let request = Request { id: 1, timeout_ms: 10_000, map_version: 0, body, extension: None };
    let served = machine.spawn(move |node| async move {
        // The request reaches the throttle without yielding, so the compactor cannot correct this depth before.
        let memory = &node.requests.memory;
        memory.set_stack_depth(100);
        while memory.write_delay() < THROTTLE {
            _ = memory.admit(1, 4096, Instant::now() + LIMIT);
        }
        let reply = node.requests.clone().serve_in_process(member, request, RequestContext::default()).await;
        memory.set_stack_depth(0);
        reply
    });
    served.await.unwrap().body.unwrap()
}

#[test]
fn no_default_ttl_appears_whenever_the_job_record_arrives() {
    for_seeds("no_default_ttl_appears_whenever_the_job_record_arrives", [1], |world| async move {
        let client = start(&world, 3).await;
        client.set_class(b"p", "persistent", &["ttl=1h"]).await.unwrap();
        world.pin_leaders(&client).await;
        world.transfer_all_leaders(&client, DATA_LEADER).await;
        world.transfer_leader(ShardId::META, META_LEADER).await;
        let wire = WireClient::new(&world, "worker");
        // Returns whether the commit was applied. Its ordinary put shows that the node has applied the class.
        let write = async |job: &DataJob, name: String| {
            let ordinary = format!("{name}/ordinary");
            let mut writes = RowWrites::new(client.seen());
            writes.put(&key(&name), "1".into(), RowKind::Value, None);
            writes.transaction.then.push(put(&ordinary, "1"));
            let fence = claim(Owner::Graph, job.claim().mark());
            let transaction = Some(Transaction { fence, ..writes.transaction });
            let identity = Some(wire.identity(client.seen().0));
            match commit_throttled(&world, CommitRequest { identity, transaction, again: false }).await {
                reply::Body::Commit(outcome) if is_applied(&outcome) => {}
                reply::Body::Failure(failure) if failure.code() == FailureCode::FailureBusy => return false,
                other => panic!("{name}: {other:?}"),
            }
            let restored = client.get(name.as_bytes()).await.unwrap().unwrap();
            assert_eq!(restored.expires_at_ms, None, "{name}");
            assert!(
                client.get(ordinary.as_bytes()).await.unwrap().unwrap().expires_at_ms.is_some(),
                "{name}"
            );
            true
        };

        // The record arrives early between the two steps, later between them, and after both.
        for lag in [0, 200, 600].map(Duration::from_millis) {
            let prefix = format!("p{}/", lag.as_millis());
            world.partition(LAGGING, META_LEADER, true);
            let job = frozen(&world, &client, &prefix).await;
            let has_record = || world.machine(LAGGING).node().view.current().data_jobs.get(job.id).is_some();
            assert!(!has_record());
            let heal = async {
                sleep(lag).await;
                world.partition(LAGGING, META_LEADER, false);
            };
            let (is_written, ()) = join(write(&job, format!("{prefix}first")), heal).await;
            assert_eq!(is_written, lag < THROTTLE, "with a lag of {lag:?}");

            // For this commit, the record precedes both steps.
            world.until("the node has the record", LIMIT, || async { has_record() }).await;
            assert!(write(&job, format!("{prefix}second")).await);
        }
    });
}
