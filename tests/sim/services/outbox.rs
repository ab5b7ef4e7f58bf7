//! Available writes, which every node accepts into its outbox whether or not it reaches a quorum.
//!
//! *outbox*: all outboxes drain without dead letters. An acknowledged write takes effect exactly once, a write with an
//! unknown outcome at most once, and a failed write never. The pushes of one node keep their order.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use nodenomad_client::ErrorOutcome;
use nodenomad_model::data::key::Key;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{AcceptRequest, AcceptState, AvailableWrite, Elements, OutboxStatus};

use super::run::{REQUEST_TIMEOUT, Run, text};

const PREFIX: &str = "a/";
pub const DOCUMENTS: &str = "a/documents/";
const COUNTER: &str = "a/counter";
const LIST: &str = "a/list";

/// The items of one kind of write that one node was asked to make, in order.
#[derive(Default)]
struct Sent {
    acknowledged: Vec<String>,
    unknown: Vec<String>,
}

pub async fn prepare(run: &Run) {
    let accept_after = format!("accept_after={}ms", [0, 20, 500][run.below(3) as usize]);
    run.set_class(PREFIX, "persistent", &["writes=available", &accept_after]).await;
}

pub async fn work(run: &Run) {
    let sent = join_all((0..run.world.count()).map(|n| write(run, n))).await;
    let [increments, pushes, puts] = [0, 1, 2].map(|kind| Vec::from_iter(sent.iter().map(|all| &all[kind])));
    wait_for_delivery(run).await;
    let read = async || {
        let letters = run.client.outbox(None, Body::DeadLetters(1)).await?.dead_letters;
        assert!(letters.is_empty(), "outbox: there are dead letters: {letters:?}");
        let count = run.client.counter(COUNTER.as_bytes()).get().await?.value;
        Ok((count as usize, run.client.list(LIST.as_bytes()).range(0..u64::MAX).await?.value))
    };
    let (count, list) = run.eventually("outbox: the delivered writes are read", read).await;

    let least: usize = increments.iter().map(|sent| sent.acknowledged.len()).sum();
    let most = least + increments.iter().map(|sent| sent.unknown.len()).sum::<usize>();
    assert!(least > 0, "outbox: no write was acknowledged");
    assert!((least..=most).contains(&count), "outbox: the counter is {count}, not {least} to {most}");
    let list: Vec<String> = list.iter().map(|item| text(item)).collect();
    assert_applied_once(&list, &pushes);
    for Sent { acknowledged, .. } in pushes {
        let own = list.iter().filter(|item| acknowledged.contains(item));
        assert!(own.eq(acknowledged), "outbox: {list:?} does not keep the order of {acknowledged:?}");
    }
    let documents = run.rows(DOCUMENTS).await;
    assert_applied_once(
        &Vec::from_iter(documents.iter().map(|row| text(&row.key[DOCUMENTS.len()..]))),
        &puts,
    );
}

/// Sends batches of an increment, a push and a put to machine `n`. A batch is not atomic.
async fn write(run: &Run, n: usize) -> [Sent; 3] {
    let client = run.workload_client("outbox").await;
    let node = run.world.machine(n).id();
    let mut sent: [Sent; 3] = Default::default();
    for item in (0..).map(|count| format!("{n}.{count}")) {
        let changes = [
            (COUNTER.to_owned(), Change::Increment(1)),
            (LIST.to_owned(), Change::PushBack(Elements { items: vec![item.clone().into()] })),
            (format!("{DOCUMENTS}{item}"), Change::Put(run.document().to_string().into())),
        ];
        let writes = changes.map(|(name, change)| AvailableWrite {
            key: Key::from_name(name.as_bytes()).unwrap().to_bytes(),
            change: Some(change),
            ..AvailableWrite::default()
        });
        let request =
            AcceptRequest { writes: writes.into(), wait_ms: REQUEST_TIMEOUT.as_millis() as u32 * 3 / 4 };
        let states = match client.outbox(Some(node), Body::Accept(request)).await {
            Ok(reply) => reply.results.iter().map(|result| result.state()).collect(),
            Err(error) if error.outcome() == ErrorOutcome::Failed => Vec::new(),
            Err(_) => vec![AcceptState::AcceptUnknown; sent.len()],
        };
        for (sent, state) in sent.iter_mut().zip(states) {
            match state {
                AcceptState::AcceptCommitted | AcceptState::AcceptAccepted => {
                    sent.acknowledged.push(item.clone());
                    run.count("available writes", 1);
                    run.count(
                        "available writes delivered late",
                        usize::from(state == AcceptState::AcceptAccepted),
                    );
                }
                AcceptState::AcceptUnknown => sent.unknown.push(item.clone()),
                AcceptState::AcceptRefused => {}
            }
        }
        if !run.pause(300, 1800).await {
            break;
        }
    }
    sent
}

async fn wait_for_delivery(run: &Run) {
    for n in 0..run.world.count() {
        run.eventually("outbox: every write is delivered", async || {
            // An outbox responds only after it has loaded its lanes.
            let lanes = run.client.outbox(Some(run.world.machine(n).id()), Body::Lanes(true)).await?;
            let status = run.node(n)?.requests.counts.outbox.status().unwrap_or_default();
            if status == OutboxStatus::default() {
                Ok(())
            } else {
                Err(format!("machine {n}: {lanes:?}").into())
            }
        })
        .await;
    }
}

fn assert_applied_once(found: &[String], sent: &[&Sent]) {
    let acknowledged: BTreeSet<&String> = sent.iter().flat_map(|sent| &sent.acknowledged).collect();
    let unknown: BTreeSet<&String> = sent.iter().flat_map(|sent| &sent.unknown).collect();
    let distinct: BTreeSet<&String> = found.iter().collect();
    assert_eq!(distinct.len(), found.len(), "outbox: a write took effect twice: {found:?}");
    assert_eq!(&distinct - &unknown, acknowledged, "outbox: exactly the acknowledged writes took effect");
}
