//! Locks, elections and registrations. Each call is one step of the client library, with the caller's permissions.
//!
//! The gateway renews nothing by itself. A lease therefore ends with its client, not with a connection, and the client
//! can continue at any node.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use nodenomad_client::{AcquireStep, Contender, LockGrant, RegisteredKey, StepOutcome, StoredLock};
use nodenomad_model::requests::lock::SHORT_NAME_MAX_BYTES;

use super::{changes, convert};
use crate::call::Call;
use crate::grpc::Messages;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto;

const CANNOT_READ: &str = "cannot read the lock";
/// The maximum number of changes to a lock that one read of its holder covers.
const COALESCED_MAX: usize = 1024;

pub async fn acquire(call: Call, request: proto::AcquireLockRequest) -> Result<proto::LockResponse, Problem> {
    const WHAT: &str = "cannot acquire the lock";
    let contender =
        Contender::new(call.client(), checked_name(&request.name)?, request.holder).or_problem(WHAT)?;
    let step = AcquireStep {
        ttl: Duration::from_millis(request.ttl_ms),
        // The other half is for the requests before and after the wait.
        wait: Duration::from_millis(request.wait_ms).min(call.timeout() / 2),
        value: request.value,
    };
    tokio::select! {
        biased;
        () = call.host().stopping() => Err(stopping(WHAT)),
        outcome = Box::pin(contender.acquire(&step, pending())) => outcome.map(to_response).or_problem(WHAT),
    }
}

pub async fn renew(call: Call, request: proto::RenewLockRequest) -> Result<proto::LockResponse, Problem> {
    const WHAT: &str = "cannot renew the lock";
    let contender =
        Contender::new(call.client(), checked_name(&request.name)?, request.holder).or_problem(WHAT)?;
    let outcome = Box::pin(contender.renew(Duration::from_millis(request.ttl_ms), request.value)).await;
    outcome.map(to_response).or_problem(WHAT)
}

pub async fn release(
    call: Call,
    request: proto::ReleaseLockRequest,
) -> Result<proto::ReleaseLockResponse, Problem> {
    const WHAT: &str = "cannot release the lock";
    let contender =
        Contender::new(call.client(), checked_name(&request.name)?, request.holder).or_problem(WHAT)?;
    Box::pin(contender.release()).await.or_problem(WHAT)?;
    Ok(proto::ReleaseLockResponse {})
}

pub async fn get(call: Call, request: proto::GetLockRequest) -> Result<proto::LockResponse, Problem> {
    let lock = StoredLock::new(call.client(), checked_name(&request.name)?).or_problem(CANNOT_READ)?;
    current(&lock).await
}

/// Streams the holder of a lock. With `once`, the stream ends after the current one.
///
/// It builds on a change stream, because those share the node's watches, and end when a permission is revoked.
pub async fn observe(call: Call, name: Bytes, once: bool) -> Result<Messages<proto::LockResponse>, Problem> {
    let lock = StoredLock::new(call.client(), checked_name(&name)?).or_problem(CANNOT_READ)?;
    lock.check_class().or_problem(CANNOT_READ)?;
    if once {
        let state = current(&lock).await?;
        return Ok(stream::iter([Ok(state)]).boxed());
    }
    let range = proto::KeyRange {
        start: lock.key().to_name(),
        end: lock.key().successor().to_name(),
        ..Default::default()
    };
    let request = proto::ChangesRequest { range: Some(range), ..Default::default() };
    let batches = changes::open(call, request).await?.ready_chunks(COALESCED_MAX).boxed();
    let states = stream::try_unfold((batches, lock, None), |(mut batches, lock, last)| async move {
        while let Some(batch) = batches.next().await {
            let mut is_heartbeat = false;
            for message in batch {
                is_heartbeat |= message?.changes.is_empty();
            }
            let state = Some(current(&lock).await?);
            if is_heartbeat || state != last {
                return Ok(state.clone().map(|message| (message, (batches, lock, state))));
            }
        }
        Ok::<_, Problem>(None)
    });
    Ok(states.boxed())
}

pub async fn register(
    call: Call,
    request: proto::RegisterRequest,
) -> Result<proto::RegisterResponse, Problem> {
    const WHAT: &str = "cannot register the key";
    convert::key(&request.key)?;
    let key = RegisteredKey::new(call.client(), &request.key, request.value).or_problem(WHAT)?;
    let ttl = Duration::from_millis(request.ttl_ms);
    let registered = match request.renew {
        true => Box::pin(key.renew(ttl)).await.map(|loss| loss.is_none()),
        false => Box::pin(key.register(ttl)).await,
    };
    Ok(proto::RegisterResponse { registered: registered.or_problem(WHAT)? })
}

pub async fn deregister(
    call: Call,
    request: proto::DeregisterRequest,
) -> Result<proto::DeregisterResponse, Problem> {
    const WHAT: &str = "cannot deregister the key";
    convert::key(&request.key)?;
    let key = RegisteredKey::new(call.client(), &request.key, request.value).or_problem(WHAT)?;
    Box::pin(key.deregister()).await.or_problem(WHAT)?;
    Ok(proto::DeregisterResponse {})
}

fn checked_name(name: &[u8]) -> Result<&[u8], Problem> {
    match name.len() {
        1..=SHORT_NAME_MAX_BYTES => Ok(name),
        _ => Err(Problem::invalid(format!("the name of a lock must have 1 to {SHORT_NAME_MAX_BYTES} bytes"))),
    }
}

async fn current(lock: &StoredLock) -> Result<proto::LockResponse, Problem> {
    let (grant, _) = Box::pin(lock.current()).await.or_problem(CANNOT_READ)?;
    Ok(grant.map(held).unwrap_or_default())
}

fn stopping(what: &str) -> Problem {
    let mut problem = Problem::new(Code::Unavailable, what)
        .because("the node is stopping")
        .hint("repeat the request at another node");
    // The contender may have joined the queue.
    problem.is_partial = true;
    problem
}

fn to_response(outcome: StepOutcome) -> proto::LockResponse {
    match outcome {
        StepOutcome::Held(grant) => held(grant),
        StepOutcome::NotHeld(other) => {
            proto::LockResponse { holder: other.unwrap_or_default(), ..Default::default() }
        }
    }
}

fn held(grant: LockGrant) -> proto::LockResponse {
    let LockGrant { holder, token, value, fence_key, fence_value, .. } = grant;
    proto::LockResponse { held: true, holder, token: token.0, value, fence_key, fence_value }
}
