//! `Kv.Multiplex`: a lasting stream that carries many independent calls, so that none pays for headers of its own.
//!
//! Each call runs through the function of its unary method, with its own admission, time limit and memory. The calls run
//! in a task of their own, because they hold permits of the node and must not depend on how fast the client reads. A
//! response sends whatever has ended, and never waits for more.
//!
//! The last response is marked, and follows the result of every call that the node has started. The client can send the
//! other calls again without doubt, so the node can end a stream at any time.
//!
//! ## Invariants and what guards each
//!
//! - A write is applied once, whether its attempts arrive alone or with other calls: guarded by
//!   `multiplex::calls_have_their_own_results_and_share_write_ids_with_unary_calls`.
//! - Each call is authorized, audited and rate-limited: guarded by
//!   `multiplex::each_call_needs_its_permission_a_valid_token_and_a_share_of_the_rate`,
//!   `multiplex::a_stream_ends_with_its_token_and_executes_no_call_without_a_result`.
//! - The values that a client has not read yet count toward the node's memory budget: guarded by
//!   `multiplex::unread_results_are_charged_to_the_memory_budget`.
//! - A result does not wait for another shard: guarded by
//!   `multiplex::hints_name_readable_ranges_and_a_stuck_shard_delays_only_its_keys`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::routing::post;
use futures_util::FutureExt as _;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::admission::{Admission, check_rate};
use super::authenticate::still_accepts;
use super::{grpc, respond};
use nodenomad_api::grpc::NestedLists;
use nodenomad_api::grpc_stream::{self, Requests, Responses};
use nodenomad_api::proto::single_result::Result as Outcome;
use nodenomad_api::proto::{self, single_call};
use nodenomad_api::{Call, Code, Problem};
use nodenomad_model::reports::client_table::Protocol;
use nodenomad_net::future::boxed;

/// The maximum number of calls in one request.
pub const MULTIPLEXED_CALLS_MAX: usize = 256;
/// The node reads no further request while a stream has this many calls whose results it has not sent.
pub const MULTIPLEX_PENDING_MAX: usize = 1024;
/// A stream without a call ends after this time, because it holds one of the node's permits for open requests.
pub const MULTIPLEX_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A stream ends after this many calls, so that their indexes never wrap around.
const STREAM_CALLS_MAX: u32 = 1 << 30;
/// A response ends with the result with which it reaches this size.
const RESPONSE_BYTES: usize = 64 << 10;
/// The fields `calls`, and in them `txn` and `snapshot`.
const NESTED_LISTS: NestedLists = &[&[1], &[6, 7]];

/// The memory and the permit of one call, which it holds until its result has been sent.
struct Resources {
    call: Call,
    _permit: OwnedSemaphorePermit,
}

/// A call that was not admitted has no resources, because no permit would bound them.
type Ended = (proto::SingleResult, Option<Resources>);

/// The receiving side of one stream.
struct CallReader {
    shared: Call,
    admission: Arc<Admission>,
    /// Lends the stream's own permit to one call at a time.
    own_permit: Arc<Semaphore>,
    requests: Requests,
    results: mpsc::Sender<Ended>,
    /// The calls of the latest request that have not started, and the context that holds its memory.
    waiting: (std::vec::IntoIter<proto::SingleCall>, Call),
    next_index: u32,
}

/// A call that may run.
struct AdmittedCall {
    index: u32,
    request: Option<single_call::Request>,
    resources: Resources,
    result_slot: mpsc::OwnedPermit<Ended>,
    _request_memory: Call,
}

pub fn router(admission: Arc<Admission>) -> Router {
    let serve = move |call: Call, request: Request| {
        let start = |requests| start(Arc::clone(&admission), call.clone(), requests);
        std::future::ready(grpc_stream::serve(call.clone(), request, start))
    };
    Router::new().route("/nomad.v1.Kv/Multiplex", post(serve))
}

/// Starts the task of a stream. Dropping the responses cancels its calls.
fn start(
    admission: Arc<Admission>,
    shared: Call,
    requests: Requests,
) -> Responses<proto::MultiplexResponse, Vec<Resources>> {
    let (results, receiver) = mpsc::channel(MULTIPLEX_PENDING_MAX);
    let (mut report_end, end) = oneshot::channel();
    let (exec, waiting) = (shared.host().exec(), (Vec::new().into_iter(), shared.clone()));
    let own_permit = Arc::new(Semaphore::new(1));
    let reader = CallReader { shared, admission, own_permit, requests, results, waiting, next_index: 0 };
    drop(exec.spawn(async move {
        tokio::select! {
            biased;
            end = serve_calls(reader) => drop(report_end.send(end)),
            () = report_end.closed() => {}
        }
    }));
    let last = (proto::MultiplexResponse { last: true, ..Default::default() }, Vec::new());
    let ending = end.map(|end| {
        // A task that has panicked may have started calls without a result.
        let items = end.map(|end| std::iter::once(Ok(last)).chain(end.err().map(Err)));
        stream::iter(items.into_iter().flatten())
    });
    responses(receiver).map(Ok).chain(ending.flatten_stream()).boxed()
}

/// Runs the calls of a stream until it ends, and then finishes those that have started.
async fn serve_calls(reader: CallReader) -> Result<(), Problem> {
    let host = reader.shared.host().clone();
    let mut stopping = pin!(host.stopping());
    let mut calls = pin!(stream::try_unfold(reader, CallReader::next));
    let mut running = FuturesUnordered::new();
    let end = loop {
        tokio::select! {
            biased;
            Some(()) = running.next() => {}
            () = &mut stopping => break Ok(()),
            next = calls.next() => match next {
                Some(Ok(call)) => running.push(call.run()),
                Some(Err(problem)) => break Err(problem),
                None => break Ok(()),
            },
        }
    };
    while running.next().await.is_some() {}
    end
}

impl CallReader {
    /// Returns the next call that is admitted, and reports the others.
    async fn next(mut self) -> Result<Option<(AdmittedCall, CallReader)>, Problem> {
        while self.next_index < STREAM_CALLS_MAX {
            let Some(single) = self.waiting.0.next() else {
                // Releases the memory of the previous request.
                self.waiting.1 = self.shared.clone();
                if !self.has_next_request().await? {
                    break;
                }
                let (request, memory) = self.requests.next(NESTED_LISTS).await?;
                self.waiting = (self.check(request)?.into_iter(), memory);
                continue;
            };
            let Some(result_slot) = self.reserve_result().await else { break };
            let (index, shared) = (self.next_index, &self.shared);
            self.next_index += 1;
            let permit = match Arc::clone(&self.own_permit).try_acquire_owned() {
                // The admission of the stream itself counts for its first call.
                Ok(own) if index == 0 => Ok(own),
                Ok(own) => check_rate(shared.caller(), Protocol::Grpc, false).map(|()| own),
                Err(_) => self.admission.admit(Some(shared.caller()), Protocol::Grpc, false),
            };
            let permit = match permit {
                Ok(permit) => permit,
                Err(refusal) => {
                    result_slot.send((report(shared, index, Err(refusal)), None));
                    continue;
                }
            };
            let timeout = match single.timeout_ms {
                0 => shared.timeout(),
                ms => shared.timeout().min(Duration::from_millis(ms.into())),
            };
            let call = AdmittedCall {
                index,
                request: single.request,
                resources: Resources { call: shared.part(timeout), _permit: permit },
                result_slot,
                _request_memory: self.waiting.1.clone(),
            };
            return Ok(Some((call, self)));
        }
        Ok(None)
    }

    /// Returns false if the client ends the stream, or leaves it idle.
    async fn has_next_request(&mut self) -> Result<bool, Problem> {
        loop {
            match timeout(MULTIPLEX_IDLE_TIMEOUT, self.requests.has_next()).await {
                Ok(has_next) => return has_next,
                Err(_) if self.results.capacity() == self.results.max_capacity() => return Ok(false),
                Err(_) => {}
            }
        }
    }

    /// Waits until the stream may have one more result. Returns `None` if the stream must end instead.
    async fn reserve_result(&mut self) -> Option<mpsc::OwnedPermit<Ended>> {
        let _paused = if self.results.capacity() == 0 { self.requests.pause()? } else { Vec::new() };
        self.results.clone().reserve_owned().await.ok()
    }

    fn check(&self, request: proto::MultiplexRequest) -> Result<Vec<proto::SingleCall>, Problem> {
        if !still_accepts(&self.shared) {
            return Err(Problem::new(Code::Unauthenticated, "authentication failed")
                .because("the credential has been revoked or has expired"));
        }
        if !(1..=MULTIPLEXED_CALLS_MAX).contains(&request.calls.len()) {
            let code = if request.calls.is_empty() { Code::Invalid } else { Code::TooLarge };
            return Err(Problem::new(
                code,
                format!("a request must have 1 to {MULTIPLEXED_CALLS_MAX} calls"),
            ));
        }
        Ok(request.calls)
    }
}

impl AdmittedCall {
    async fn run(self) {
        use single_call::Request as Kind;
        let call = self.resources.call.clone();
        let _counted = (self.index > 0).then(|| call.caller().begin(Protocol::Grpc, 1, false));
        // Boxed, so that no call copies the future of the largest kind.
        let result = match self.request {
            Some(Kind::Get(get)) => boxed(|| grpc::get(call, get)).await.map(Outcome::Get),
            Some(Kind::Put(put)) => boxed(|| grpc::put(call, put)).await.map(Outcome::Put),
            Some(Kind::Delete(delete)) => boxed(|| grpc::delete(call, delete)).await.map(Outcome::Delete),
            Some(Kind::Incr(incr)) => boxed(|| grpc::incr(call, incr)).await.map(Outcome::Incr),
            Some(Kind::Txn(txn)) => boxed(|| grpc::txn(call, txn)).await.map(Outcome::Txn),
            Some(Kind::Snapshot(asked)) => boxed(|| grpc::snapshot(call, asked)).await.map(Outcome::Snapshot),
            None => Err(Problem::invalid("a call has no request of a kind that this node knows")),
        };
        self.result_slot.send((report(&self.resources.call, self.index, result), Some(self.resources)));
    }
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
fn responses(
    mut receiver: mpsc::Receiver<Ended>,
) -> impl stream::Stream<Item = (proto::MultiplexResponse, Vec<Resources>)> {
    stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|first| {
            let ready = std::iter::once(first?).chain(std::iter::from_fn(|| receiver.try_recv().ok()));
            let mut response = proto::MultiplexResponse::default();
            let mut held = Vec::new();
            let mut bytes = 0;
            for (result, resources) in ready {
                let hint = resources.as_ref().and_then(|resources| resources.call.leader_hint());
                if let Some(hint) = hint.filter(|hint| !response.leaders.contains(hint)) {
                    bytes += hint.encoded_len();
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
    })
}
