//! Tests of batches: grouping by shard, size limits, and the order of operations on the same key.

use std::sync::Arc;

use super::fake::{FakeCluster, Fault, failure};
use crate::{BatchOperation, Cause, Error, ErrorOutcome};
use nodenomad_net::wire::{FailureCode, request};

fn put(key: impl Into<String>, value: impl Into<String>) -> BatchOperation {
    BatchOperation::Put { key: key.into().into(), value: value.into().into(), ttl: None }
}

fn delete(key: &str) -> BatchOperation {
    BatchOperation::Delete { key: key.to_owned().into() }
}

/// The number of operations and the size in bytes of each write request.
fn sizes(fake: &FakeCluster) -> Vec<(usize, usize)> {
    let size = |request: &request::Body| match request {
        request::Body::Write(write) => {
            let write = write.write.as_ref().unwrap();
            Some((write.operations.len(), prost::Message::encoded_len(write)))
        }
        _ => None,
    };
    fake.take_requests().iter().filter_map(|(_, request)| size(request.body.as_ref().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn batch_is_sent_in_bounded_writes_per_shard() {
    let fake = FakeCluster::new(&["k3", "k6"]);
    let client = fake.client().await;
    for key in ["k1", "k4", "k7"] {
        client.put(key.as_bytes(), "x").await.unwrap(); // The client now knows the leaders.
    }
    fake.take_requests();
    let operations = (0..9_000).map(|n| put(format!("k{}", n % 10_000 + 10_000), "v")).collect();
    let summary = client.batch(operations).await.unwrap();
    assert_eq!((summary.operations, summary.applied, summary.overtaken), (9_000, 9_000, 0));
    let sizes = sizes(&fake);
    assert_eq!(summary.writes, sizes.len() as u64);
    assert!(sizes.iter().all(|(operations, _)| *operations <= 256));
    assert!(sizes.len() < 45, "{} writes", sizes.len());
    assert_eq!(fake.value("k18999").as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn large_values_are_sent_in_small_writes() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let operations = (0..20).map(|n| put(format!("k{n}"), "v".repeat(300_000))).collect();
    client.batch(operations).await.unwrap();
    let sizes = sizes(&fake);
    assert!(
        sizes.iter().all(|(operations, bytes)| *operations <= 3 && *bytes < (1 << 20) + 1_000),
        "{sizes:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_last_operation_on_a_key_wins() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let mut batcher = client.batcher();
    let mut n = 0;
    fake.rule(move |_, body| {
        // Delay some writes, so that later writes could overtake them.
        n += 1;
        (matches!(body, request::Body::Write(_)) && n % 3 == 1)
            .then(|| Fault::Fail(failure(FailureCode::FailureBusy)))
    });
    for round in 0..5 {
        for n in 0..5_000 {
            batcher.push(put(format!("k{n}"), format!("{round}"))).await.unwrap();
        }
    }
    batcher.push(delete("k7")).await.unwrap();
    let summary = batcher.finish().await.unwrap();
    assert_eq!(summary.applied + summary.overtaken, summary.operations);
    for n in [0, 1, 1_500, 3_191, 3_192, 4_999] {
        assert_eq!(fake.value(&format!("k{n}")).as_deref(), Some("4"));
    }
    assert_eq!(fake.value("k7"), None);
}

#[tokio::test(start_paused = true)]
async fn split_during_a_batch_loses_and_duplicates_nothing() {
    // The first attempt of the write spans both halves of the split. It is applied in one case and lost in
    // the other.
    for fault in [Fault::LoseResponse, Fault::LoseRequest] {
        let fake = FakeCluster::new(&[]);
        let client = fake.client().await;
        client.put(b"a", "0").await.unwrap();
        fake.take_requests();
        let applied_before = matches!(fault, Fault::LoseResponse);
        let mut fault = Some(fault);
        let splitter = Arc::clone(&fake);
        let (sent, was_sent) = tokio::sync::oneshot::channel();
        let mut sent = Some(sent);
        fake.rule(move |_, body| match body {
            request::Body::Write(_) => {
                sent.take().map(|sent| sent.send(()));
                fault.take()
            }
            _ => None,
        });
        let split = async move {
            was_sent.await.unwrap();
            splitter.split(1, "m");
        };
        let operations = vec![put("a", "1"), put("b", "1"), put("x", "1"), put("y", "1")];
        let (summary, ()) = tokio::join!(client.batch(operations), split);
        let summary = summary.unwrap();
        assert_eq!(summary.applied, 4);
        assert_eq!(summary.writes, if applied_before { 1 } else { 2 });
        for key in ["a", "b", "x", "y"] {
            assert_eq!(fake.value(key).as_deref(), Some("1"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn partially_applied_batch_reports_its_progress() {
    let fake = FakeCluster::new(&["m"]); // Shard 2 starts at `m`, and member 3 leads it.
    let client = fake.client().await;
    fake.rule(|_, body| match body {
        request::Body::Write(write) if write.shard == 2 => {
            Some(Fault::Fail(failure(FailureCode::FailureForbidden)))
        }
        _ => None,
    });
    let error = client.batch(vec![put("a", "1"), put("x", "1")]).await.unwrap_err();
    assert_eq!(error.outcome(), ErrorOutcome::Unknown);
    let Error::Unknown(Cause::Partial { applied: 1, operations: 2, source }) = error else {
        panic!("{error:?}")
    };
    assert!(matches!(*source, Error::Forbidden(_)));
    let error = client.batch(vec![put("x", "1"), put("y", "1")]).await.unwrap_err();
    assert!(matches!(error, Error::Forbidden(_)), "nothing changed: {error:?}");

    let mut batcher = client.batcher();
    batcher.push(put("a", "2")).await.unwrap();
    batcher.push(put("x", "2")).await.unwrap();
    for error in [batcher.flush().await.unwrap_err(), batcher.push(put("b", "2")).await.unwrap_err()] {
        assert!(matches!(error.partial(), Some((1, Error::Forbidden(_)))), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_operation_fails_a_batch_before_anything_is_sent() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let error = client.batch(vec![put("a", "1"), put("", "1")]).await.unwrap_err();
    assert!(matches!(error, Error::Invalid(_)));
    assert_eq!(fake.take_requests().len(), 0);
    assert_eq!(client.batch(Vec::new()).await.unwrap(), Default::default());
}
