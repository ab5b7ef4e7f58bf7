//! `Kv.Multiplex`: many independent single-key calls in one gRPC call.
//!
//! Each call runs through the function of its unary method, with its own admission, time limit and memory. The calls run
//! in a task of their own, because they hold permits of the node and must not depend on how fast the client reads. The
//! response sends whatever has ended, and never waits for more.
//!
//! ## Invariants and what guards each
//!
//! - A write is applied once, whether its attempts arrive alone or with other calls: guarded by
//!   `multiplex::calls_have_their_own_results_and_share_write_ids_with_unary_calls`.
//! - Each call is authorized, audited and rate-limited: guarded by
//!   `multiplex::each_call_needs_its_permission_a_valid_token_and_a_share_of_the_rate`.
//! - The values that a client has not read yet count toward the node's memory budget: guarded by
//!   `multiplex::unread_results_are_charged_to_the_memory_budget`.
//! - A result does not wait for another shard: guarded by
//!   `multiplex::hints_name_readable_ranges_and_a_stuck_shard_delays_only_its_keys`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::routing::post;
use futures_util::stream::{self, BoxStream, FuturesUnordered, StreamExt};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::admission::Admission;
use super::{grpc, respond};
use nodenomad_api::grpc::serve_guarded;
use nodenomad_api::proto::single_result::Result as Outcome;
use nodenomad_api::proto::{self, single_call};
use nodenomad_api::{Call, Code, Problem};
use nodenomad_model::reports::client_table::Protocol;

/// The maximum number of calls in one request.
pub const MULTIPLEXED_CALLS_MAX: usize = 256;
/// A response ends with the result with which it reaches this size.
const RESPONSE_BYTES: usize = 64 << 10;

/// The memory and the permit of one call, which it holds until its result has been sent.
struct Resources {
    call: Call,
    _permit: Option<OwnedSemaphorePermit>,
}

/// A call that was not admitted has no resources, because no permit would bound them.
type Ended = (proto::SingleResult, Option<Resources>);
type Responses = BoxStream<'static, (proto::MultiplexResponse, Vec<Resources>)>;

pub fn router(admission: Arc<Admission>) -> Router {
    let serve = move |call: Call, request: Request| {
        let admission = Arc::clone(&admission);
        serve_guarded(call, request, move |call: Call, request: proto::MultiplexRequest| {
            start(&admission, &call, request.calls)
        })
    };
    Router::new().route("/nomad.v1.Kv/Multiplex", post(serve))
}

/// Starts all calls, or fails without starting any. Dropping the responses cancels the calls.
fn start(admission: &Admission, shared: &Call, calls: Vec<proto::SingleCall>) -> Result<Responses, Problem> {
    if !(1..=MULTIPLEXED_CALLS_MAX).contains(&calls.len()) {
        let code = if calls.is_empty() { Code::Invalid } else { Code::TooLarge };
        return Err(Problem::new(code, format!("a request must have 1 to {MULTIPLEXED_CALLS_MAX} calls")));
    }
    // The channel has a slot for each result, so sending fails only if the client has gone.
    let (sender, receiver) = mpsc::channel(calls.len());
    let mut running = FuturesUnordered::new();
    for (index, single) in (0..).zip(calls) {
        let timeout = match single.timeout_ms {
            0 => shared.timeout(),
            ms => shared.timeout().min(Duration::from_millis(ms.into())),
        };
        // The admission of the request itself counts for its first call.
        match (index > 0).then(|| admission.admit(Some(shared.caller()), Protocol::Grpc, false)).transpose() {
            Ok(permit) => {
                let resources = Resources { call: shared.part(timeout), _permit: permit };
                running.push(run(index, single.request, resources));
            }
            Err(refusal) => {
                let _ = sender.try_send((report(shared, index, Err(refusal)), None));
            }
        }
    }
    drop(shared.host().exec().spawn(async move {
        let deliver = async {
            while let Some(ended) = running.next().await {
                let _ = sender.try_send(ended);
            }
        };
        tokio::select! {
            biased;
            () = deliver => {}
            () = sender.closed() => {}
        }
    }));
    Ok(responses(receiver))
}

async fn run(index: u32, request: Option<single_call::Request>, resources: Resources) -> Ended {
    use single_call::Request as Kind;
    let call = resources.call.clone();
    let _counted = (index > 0).then(|| call.caller().begin(Protocol::Grpc, 1, false));
    let result = match request {
        Some(Kind::Get(get)) => grpc::get(call, get).await.map(Outcome::Get),
        Some(Kind::Put(put)) => grpc::put(call, put).await.map(Outcome::Put),
        Some(Kind::Delete(delete)) => grpc::delete(call, delete).await.map(Outcome::Delete),
        Some(Kind::Incr(incr)) => grpc::incr(call, incr).await.map(Outcome::Incr),
        None => Err(Problem::invalid("a call has no request of a kind that this node knows")),
    };
    (report(&resources.call, index, result), Some(resources))
}

/// Counts and logs the result of a call like the response to a unary call, and converts it for the client.
fn report(call: &Call, index: u32, result: Result<Outcome, Problem>) -> proto::SingleResult {
    let failure = result.as_ref().err().map(|problem| problem.code.info());
    call.host().http_counts().record_response(failure.as_ref().map_or(200, |info| info.status.as_u16()));
    let status = failure.map_or(0, |info| i32::from(info.grpc));
    let result = result.unwrap_or_else(|problem| {
        respond::log_problem(&problem, call.request_id());
        Outcome::Error(problem.to_proto(call.request_id(), call.client().seen().0))
    });
    proto::SingleResult { index, result: Some(result), status }
}

/// Groups the results that are ready into responses.
fn responses(mut receiver: mpsc::Receiver<Ended>) -> Responses {
    let mut sent_hints: Vec<proto::LeaderHint> = Vec::new();
    let responses = stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|first| {
            let ready = std::iter::once(first?).chain(std::iter::from_fn(|| receiver.try_recv().ok()));
            let mut response = proto::MultiplexResponse::default();
            let mut held = Vec::new();
            let mut bytes = 0;
            for (result, resources) in ready {
                let hint = resources.as_ref().and_then(|resources| resources.call.leader_hint());
                if let Some(hint) = hint.filter(|hint| !sent_hints.contains(hint)) {
                    bytes += hint.encoded_len();
                    sent_hints.push(hint.clone());
                    response.leaders.push(hint.clone());
                }
                bytes += result.encoded_len();
                response.results.push(result);
                held.extend(resources);
                if bytes >= RESPONSE_BYTES {
                    break;
                }
            }
            Some((response, held))
        })
    });
    responses.boxed()
}
