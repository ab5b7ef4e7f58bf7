//! Tests of transactions: read sets, retries, and unknown outcomes.

use std::sync::Arc;

use futures_util::future::join_all;
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{FailureCode, request};

use super::fake::{FakeCluster, Fault, failure, key};
use crate::{
    BranchOperation, BranchResult, Branches, Cause, Client, Draft, Error, Expected, FinalizedTxn, RangeQuery,
    TRIES_MAX, TransactionOutcome, Txn,
};

fn is_commit(body: &request::Body) -> bool {
    matches!(body, request::Body::Commit(_))
}

fn commits(fake: &Arc<FakeCluster>) -> usize {
    fake.take_requests().iter().filter(|(_, request)| request.body.as_ref().is_some_and(is_commit)).count()
}

async fn transfer(t: &Txn, from: &str, to: &str, amount: i64) -> Result<(), Error> {
    t.incr(from.as_bytes(), -amount).await?;
    t.incr(to.as_bytes(), amount).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn reads_see_own_writes_and_nothing_is_written_before_commit() {
    let fake = FakeCluster::new(&["m"]);
    let client = fake.client().await;
    client.put(b"a", "1").await.unwrap();
    let t = client.begin();
    t.put(b"z", "new").unwrap();
    t.delete(b"a").unwrap();
    assert_eq!(t.get(b"z").await.unwrap().unwrap().value, "new");
    assert_eq!(t.get(b"a").await.unwrap(), None);
    assert!(!t.exists(b"a").await.unwrap() && t.exists(b"z").await.unwrap());
    let rows = t.range(RangeQuery::new(KeyRange::user())).await.unwrap();
    assert_eq!(rows.iter().map(|row| &row.key[..]).collect::<Vec<_>>(), [b"z"]);
    assert_eq!((fake.value("a").as_deref(), fake.value("z")), (Some("1"), None));
    let at = t.commit().await.unwrap();
    assert_eq!((fake.value("a"), fake.value("z").as_deref()), (None, Some("new")));
    assert!(client.seen() >= at);
    assert!(matches!(t.put(b"z", "late"), Err(Error::Invalid(Cause::TransactionEnded))));
}

#[tokio::test(start_paused = true)]
async fn transfers_preserve_the_sum_despite_lost_messages() {
    let fake = FakeCluster::new(&["b", "c"]);
    let client = fake.client().await;
    for name in ["a", "b", "c"] {
        client.put(name.as_bytes(), "100").await.unwrap();
    }
    let rng = Rng::from_seed(1);
    fake.rule(move |_, body| match rng.between(0, 5) {
        _ if !is_commit(body) => None,
        0 => Some(Fault::LoseResponse),
        1 => Some(Fault::LoseRequest),
        2 => Some(Fault::ExecuteAndFail(failure(FailureCode::FailureUnknown))),
        _ => None,
    });
    let names = ["a", "b", "c"];
    let transfers = (0..12).map(|n| {
        let client = client.clone();
        let (from, to) = (names[n % 3], names[(n + 1) % 3]);
        async move { client.txn(|t| async move { transfer(&t, from, to, 7).await }).await }
    });
    let done = join_all(transfers).await;
    assert!(done.iter().all(Result::is_ok), "{done:?}");
    let values = names.map(|name| fake.value(name).unwrap());
    assert_eq!(values, ["100", "100", "100"], "four rounds of each");
}

#[tokio::test(start_paused = true)]
async fn attempts_are_bounded_and_the_error_names_the_conflicting_key() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let other = &fake.client().await;
    let mut tries = 0;
    let ended = client.txn(|t| {
        tries += 1;
        async move {
            t.get(b"busy").await?;
            other.put(b"busy", "again").await?;
            t.put(b"mine", "x")
        }
    });
    let error = ended.await.unwrap_err();
    assert!(matches!(&error, Error::Conflict(Cause::Changed { key }) if key == "busy"), "{error:?}");
    assert_eq!((tries, commits(&fake), fake.value("mine")), (TRIES_MAX, TRIES_MAX as usize, None));
}

#[tokio::test(start_paused = true)]
async fn error_from_the_closure_aborts_without_writing() {
    #[derive(Debug)]
    enum AppError {
        InsufficientFunds,
        Client,
    }
    impl From<Error> for AppError {
        fn from(_: Error) -> AppError {
            AppError::Client
        }
    }
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let ended = client.txn(|t| async move {
        match t.incr(b"a", -5).await? {
            ..0 => Err(AppError::InsufficientFunds),
            sum => Ok(sum),
        }
    });
    assert!(matches!(ended.await, Err(AppError::InsufficientFunds)));
    assert_eq!((fake.value("a"), commits(&fake)), (None, 0));
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_can_be_queried_later() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.rule(|_, body| is_commit(body).then_some(Fault::LoseResponse));
    let error = client.txn(|t| async move { t.put(b"a", "1") }).await.unwrap_err();
    let Error::Unknown(Cause::Undecided { name, .. }) = &error else { panic!("{error:?}") };
    fake.rule(|_, _| None);
    let name = name.to_string().parse().unwrap();
    let outcome = fake.client().await.transaction_outcome(&name).await.unwrap();
    assert!(matches!(outcome, TransactionOutcome::Committed(_)), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn suspended_transaction_commits_once_from_another_client() {
    let fake = FakeCluster::new(&["m"]);
    let first = fake.client().await;
    first.put(b"n", "1").await.unwrap();
    let t = first.begin();
    t.incr(b"n", 1).await.unwrap();
    let stored = t.draft().unwrap().to_bytes();
    let second = fake.client().await;
    let t = second.resume(Draft::from_bytes(&stored).unwrap());
    assert_eq!(t.incr(b"n", 1).await.unwrap(), 3);
    let draft = t.draft().unwrap();

    let mut persisted = Vec::new();
    let full = second.commit(&draft, |sealed| {
        persisted = sealed.to_bytes();
        Err::<(), _>(Error::Full(Cause::NoDraft))
    });
    assert!(matches!(full.await, Err(Error::Full(_))), "the commit is not sent if it cannot be persisted");
    assert_eq!((commits(&fake), fake.value("n").as_deref()), (0, Some("1")));
    let sealed = FinalizedTxn::from_bytes(&persisted).unwrap();
    assert_eq!(fake.client().await.resolve_commit(&sealed).await.unwrap(), None);
    assert_eq!(sealed.draft().unwrap(), draft);

    let committed = second.commit(&draft, |sealed| {
        persisted = sealed.to_bytes();
        Ok::<_, Error>(())
    });
    let at = committed.await.unwrap();
    let sealed = FinalizedTxn::from_bytes(&persisted).unwrap();
    assert_eq!(fake.client().await.resolve_commit(&sealed).await.unwrap(), Some(at));
    assert_eq!(fake.value("n").as_deref(), Some("3"));
    assert!(Draft::from_bytes(b"nonsense").is_err() && FinalizedTxn::from_bytes(b"nonsense").is_err());
}

/// If a second attempt arrived late or was not marked as a retry, it would commit in addition to the next
/// transaction.
#[tokio::test(start_paused = true)]
async fn transaction_id_is_resent_only_to_query_the_outcome() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let mut faults =
        vec![Fault::Fail(failure(FailureCode::FailureBusy)), Fault::Late, Fault::Hang].into_iter();
    fake.rule(move |_, body| if is_commit(body) { faults.next() } else { None });
    client.txn(|t| async move { t.incr(b"n", 1).await }).await.unwrap();
    fake.execute_delayed();
    assert_eq!(fake.value("n").as_deref(), Some("1"));
    let mut first_attempts = std::collections::BTreeSet::new();
    for (_, request) in fake.take_requests() {
        if let Some(request::Body::Commit(commit)) = request.body
            && !commit.again
        {
            assert!(first_attempts.insert(commit.identity.unwrap().sequence), "{commit:?}");
        }
    }
    assert_eq!(first_attempts.len(), 3);
}

/// A commit may take a long time, as long as its coordinator is alive.
#[tokio::test(start_paused = true)]
async fn client_waits_for_a_slow_commit() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.rule(|_, body| is_commit(body).then_some(Fault::Slow(6_000)));
    client.txn(|t| async move { t.put(b"a", "1") }).await.unwrap();
    assert_eq!(commits(&fake), 1);
}

#[tokio::test(start_paused = true)]
async fn if_then_else_takes_one_request() {
    let fake = FakeCluster::new(&["m"]);
    let client = fake.client().await;
    client.put(b"lock", "me").await.unwrap();
    let put = |value: &'static str| BranchOperation::Put { key: "z".into(), value: value.into(), ttl: None };
    let branches = |value: &'static str| Branches {
        conditions: vec![("lock".into(), Expected::Value(value.into()))],
        then: vec![put("held"), BranchOperation::Incr { key: "n".into(), by: 2 }],
        otherwise: vec![BranchOperation::Get { key: "lock".into() }],
    };
    fake.take_requests();
    let done = client.if_then_else(branches("me")).await.unwrap();
    assert!(done.held);
    assert_eq!(done.results.unwrap(), [BranchResult::Written, BranchResult::Number(2)]);
    assert_eq!(fake.take_requests().len(), 1);
    let done = client.if_then_else(branches("you")).await.unwrap();
    let [BranchResult::Found(Some(found))] = &done.results.unwrap()[..] else { panic!() };
    assert!(!done.held && found.value == "me");
}

/// A transaction's future is `Send`, so another thread can run it.
#[tokio::test]
async fn transaction_future_is_send() {
    fn is_send<T: Send>(future: T) -> T {
        future
    }
    async fn work(client: Client, name: String) -> Result<i64, Error> {
        let name = &name;
        client.txn(|t| async move { t.incr(name.as_bytes(), 1).await }).await
    }
    let fake = FakeCluster::new(&[]);
    let done = is_send(work(fake.client().await, "a".to_owned())).await;
    assert_eq!(done.unwrap(), 1);
    assert!(key("a") < key("b"));
}
