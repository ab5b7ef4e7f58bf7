//! Tests of how writes continue after a shared attempt.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use nodenomad_model::id::NodeId;
use nodenomad_model::requests::admission::{Overload, SendWindow};
use nodenomad_model::requests::shared_write::SHARED_WRITES_MAX;
use nodenomad_model::wire::{Outcome, Refusal, Refused};
use nodenomad_net::wire::{Failure, FailureCode, WriteRequest, reply, request};

use super::fake::{FakeCluster, Fault, failure, identities, nodes};
use crate::request::cluster::TIMEOUT_DEFAULT_MS;
use crate::{Client, Error};

const DIRECT: usize = 8;

/// Returns a client that knows the leader.
async fn start() -> (Arc<FakeCluster>, Client) {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"a", "0").await.unwrap();
    fake.take_requests();
    (fake, client)
}

fn is_shared(body: &request::Body) -> bool {
    matches!(body, request::Body::Write(WriteRequest { write: None, .. }))
}

#[tokio::test(start_paused = true)]
async fn only_an_attempt_that_may_be_applied_puts_its_writes_in_doubt() {
    let cases = [
        (Some(FailureCode::FailureInvalid), false),
        (Some(FailureCode::FailureBusy), false),
        (Some(FailureCode::FailureNotLeader), false),
        (Some(FailureCode::FailureWrongShard), false),
        (Some(FailureCode::FailureUnknown), true),
        (Some(FailureCode::FailureInternal), true),
        // The response lacks the outcomes.
        (None, true),
    ];
    for (code, is_in_doubt) in cases {
        let (fake, client) = start().await;
        fake.rule(move |_, body| match (body, code) {
            (request::Body::Map(_), _) => None,
            _ if !is_shared(body) => Some(Fault::Fail(failure(FailureCode::FailureFull))),
            (_, Some(code)) => Some(Fault::Fail(failure(code))),
            (_, None) => Some(Fault::Respond(Box::new(reply::Body::Write(Outcome::default())))),
        });
        let written = join_all((0..20).map(|_| client.incr(b"a", 1))).await;
        for (n, result) in written.iter().enumerate() {
            let is_right = match is_in_doubt && n >= DIRECT {
                true => matches!(result, Err(Error::Unknown(_))),
                false => matches!(result, Err(Error::Full(_))),
            };
            assert!(is_right, "{code:?}, write {n}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sharing_pauses_after_skipped_writes_and_then_resumes() {
    let (fake, client) = start().await;
    fake.rule(|_, body| is_shared(body).then(|| Fault::Fail(failure(FailureCode::FailureInvalid))));
    for expected in [21, 20, 21] {
        let written = join_all((0..20).map(|_| client.incr(b"a", 1))).await;
        assert!(written.iter().all(Result::is_ok), "{written:?}");
        assert_eq!(fake.take_requests().len(), expected);
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    assert_eq!(fake.value("a").as_deref(), Some("60"));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_short_of_time_shares_no_request() {
    let (fake, client) = start().await;
    fake.rule(|_, body| is_shared(body).then_some(Fault::Hang));
    let mut older = Box::pin(join_all((0..DIRECT + 2).map(|_| client.put(b"a", "1"))));
    assert!(older.as_mut().now_or_never().is_none());
    // The time passes while no other task runs, so the next write finds the older ones in the queue.
    let _ = tokio::time::advance(Duration::from_millis(TIMEOUT_DEFAULT_MS - 100)).now_or_never();
    client.put(b"b", "2").await.unwrap();
    let requests = fake.take_requests();
    assert_eq!(identities(&requests).len(), requests.len(), "no request is shared");
}

#[tokio::test(start_paused = true)]
async fn shared_writes_stay_within_a_congestion_window() {
    let (fake, client) = start().await;
    let overloaded = Failure { message: Overload::Share.to_string(), ..failure(FailureCode::FailureBusy) };
    fake.faults(vec![Fault::Fail(overloaded)]);
    client.put(b"a", "1").await.unwrap();
    fake.take_requests();

    fake.rule(|_, _| Some(Fault::Hang));
    let window = SendWindow::default().limit();
    let writes = join_all((0..2 * window).map(|_| tokio::task::unconstrained(client.put(b"a", "2"))));
    assert!(tokio::time::timeout(Duration::from_millis(90), writes).await.is_err());
    let requests = fake.take_requests();
    assert_eq!([identities(&requests).len(), requests.len()], [DIRECT, DIRECT + window / SHARED_WRITES_MAX]);
}

#[tokio::test(start_paused = true)]
async fn retries_to_a_suspect_leader_stay_shared() {
    let (fake, client) = start().await;
    client.0.pool.record_response(NodeId(2), false);
    fake.rule(|node, body| match node != 2 && is_shared(body) {
        true => Some(Fault::Fail(Failure { leader_node: 2, ..failure(FailureCode::FailureNotLeader) })),
        false => Some(Fault::Hang),
    });
    let writes = join_all((0..DIRECT + 4).map(|_| client.put(b"a", "1")));
    assert!(tokio::time::timeout(Duration::from_millis(50), writes).await.is_err());
    let mut requests = fake.take_requests();
    assert_eq!(identities(&requests).len(), DIRECT);
    requests.retain(|(_, it)| it.body.as_ref().is_some_and(is_shared));
    assert_eq!(nodes(&requests), [NodeId(1), NodeId(2)]);
}

#[tokio::test(start_paused = true)]
async fn old_and_new_writes_get_separate_requests() {
    let (fake, client) = start().await;
    fake.rule(|_, _| Some(Fault::Hang));
    let mut older = Box::pin(join_all((0..DIRECT + 2).map(|_| client.put(b"a", "1"))));
    assert!(older.as_mut().now_or_never().is_none());
    // No other task runs, so the older writes stay in the queue.
    let _ = tokio::time::advance(Duration::from_millis(TIMEOUT_DEFAULT_MS * 6 / 10)).now_or_never();
    let newer = join_all((0..2).map(|_| client.put(b"b", "2")));
    assert!(tokio::time::timeout(Duration::from_millis(50), newer).await.is_err());
    let mut requests = fake.take_requests();
    requests.retain(|(_, it)| it.body.as_ref().is_some_and(is_shared));
    let long = requests.iter().filter(|(_, it)| u64::from(it.timeout_ms) > TIMEOUT_DEFAULT_MS / 2).count();
    assert_eq!([requests.len(), long], [2, 1], "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn writes_of_a_refused_request_stay_shared_and_are_not_in_doubt() {
    let (fake, client) = start().await;
    let mut refusal = Some(Fault::RefuseShared(4, Refused { reason: Refusal::WrongEpoch.into(), epoch: 0 }));
    fake.rule(move |_, body| match body {
        request::Body::Map(_) => None,
        _ if is_shared(body) => {
            refusal.take().or_else(|| Some(Fault::Fail(failure(FailureCode::FailureFull))))
        }
        // The direct writes keep the client busy during the retry.
        _ => Some(Fault::Slow(50)),
    });
    let written = join_all((0..DIRECT + 4).map(|_| client.incr(b"a", 1))).await;
    assert!(written[..DIRECT].iter().all(Result::is_ok), "{written:?}");
    assert!(written[DIRECT..].iter().all(|it| matches!(it, Err(Error::Full(_)))), "{written:?}");
    assert_eq!(fake.take_requests().len(), DIRECT + 2);
}
