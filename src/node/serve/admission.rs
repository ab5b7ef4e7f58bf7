//! Admission control of client requests: chooses a request's gate and caller, and executes the request in its turn.
//!
//! | request | gate |
//! |---|---|
//! | write | the shard's gate for writes, with slots for its size |
//! | writes that share a request | the same gate, with one slot each; see [`super::shared_writes`] |
//! | read or scan that needs the leader; checksum; versions; memory tier | the shard's gate for reads |
//! | gets of several shards that share a request | each shard's gate for reads; see [`super::data::shared_gets`] |
//! | commit | the node's gate for commits |
//! | scan with a program | the node's gate for scans, so that long pages do not delay point reads |
//! | session or stale read | none, so that it cannot wait behind reads that need a quorum |
//! | watch, snapshot timestamp, shard map, status, administration | none, so that an overloaded cluster can be managed |
//!
//! Raft messages and the steps of admitted transactions arrive on the members' own connections and never wait here.
//! A request that holds a slot can therefore wait for a lock without a deadlock.
//!
//! ## Invariants and what guards each
//!
//! - A request that is refused here has changed nothing: guarded by
//!   `cluster::overload::a_request_that_cannot_meet_its_deadline_is_refused_at_once`.
//! - A heavy caller neither starves a light one nor makes the throughput collapse, also if both use one gateway:
//!   guarded by `cluster::overload::ten_times_the_load_keeps_throughput_and_a_light_clients_latency`,
//!   `cluster::overload::callers_of_one_gateway_take_turns`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nodenomad_model::id::ShardId;
use nodenomad_model::requests::admission::{
    CONCURRENCY_MIN, CallerId, Overload, TrafficClass, address_id, user_id,
};
use nodenomad_model::requests::stages::Milestone;
use nodenomad_net::exec::Exec;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{Consistency, Failure, FailureCode, ReadOptions, RequestContext, request};
use nodenomad_replication::gate::{AdmissionGate, Slot};
use nodenomad_replication::stages;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::NodeRequestHandler;
use super::client_request::{ClientRequest, RequestKind};
use super::failures::{HandlerResult, failure};
use super::page_turns::PageTurns;

/// The node-wide state of admission control.
pub struct Admission {
    commits: AdmissionGate,
    scans: AdmissionGate,
    pub(super) page_turns: PageTurns,
    /// The blocking threads that scans are allowed to occupy.
    pub(super) scan_threads: Arc<Semaphore>,
    pub(super) waiting: AtomicUsize,
    /// Requests that were refused because they could not meet their deadline.
    pub refused_late: Counter,
    /// Requests that were refused because their caller had used its share of the queue.
    pub refused_share: Counter,
}

impl Admission {
    pub fn new(exec: Exec) -> Admission {
        Admission {
            // Commits for all shards share this gate, so it scales with the machine.
            commits: AdmissionGate::new(CONCURRENCY_MIN * exec.processors()),
            scans: AdmissionGate::new(CONCURRENCY_MIN * exec.processors()),
            page_turns: PageTurns::new(exec),
            scan_threads: Arc::new(Semaphore::new(exec.processors())),
            waiting: AtomicUsize::new(0),
            refused_late: Counter::default(),
            refused_share: Counter::default(),
        }
    }

    /// The number of requests that wait for their turn.
    pub fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }
}

impl NodeRequestHandler {
    /// The gate that a request must pass, if any.
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(super) fn gate(&self, request: &ClientRequest) -> Option<AdmissionGate> {
        match request.kind {
            RequestKind::Plain | RequestKind::SharedGet => self.envelope_gate(&request.body),
            // The handler takes one slot for each write, or for each shard.
            RequestKind::SharedWrites { .. } | RequestKind::GetAcrossShards(_) => None,
            RequestKind::WithWorkers
            | RequestKind::StopEvidence
            | RequestKind::DebugForUser(_)
            | RequestKind::AdminForJob(_)
            | RequestKind::AdminWithCredentials(_)
            | RequestKind::Jobs(_)
            | RequestKind::Catalog(_)
            | RequestKind::Scrub(_)
            | RequestKind::Recover(_) => None,
        }
    }

    fn envelope_gate(&self, body: &request::Body) -> Option<AdmissionGate> {
        let needs_leader = |options: Option<ReadOptions>| {
            options
                .is_none_or(|options| options.at != 0 || options.consistency() == Consistency::Linearizable)
        };
        let reads = |shard| self.shards.get(ShardId(shard)).map(|replica| replica.read_gate.clone());
        match body {
            request::Body::Write(req) if req.write.is_some() => {
                Some(self.shards.get(ShardId(req.shard))?.write_gate.for_write(req.encoded_len()))
            }
            request::Body::Memory(req) => reads(req.shard),
            request::Body::Get(get) if needs_leader(get.options) => reads(get.shard),
            request::Body::Range(range) if needs_leader(range.options) => reads(range.shard),
            request::Body::Scan(_) => Some(self.admission.scans.clone()),
            request::Body::Sizes(req) if !req.of_disk => Some(self.admission.scans.clone()),
            request::Body::Checksum(checksum) => reads(checksum.shard),
            request::Body::Versions(versions) => reads(versions.shard),
            request::Body::Commit(_) => Some(self.admission.commits.clone()),
            _ => None,
        }
    }

    /// Waits for the request's turn at `gate`, and then awaits the future that `serve` returns. Returns `None` if the
    /// deadline passes after the request has started.
    pub(super) async fn serve_in_turn<F: Future<Output = HandlerResult>>(
        &self,
        gate: Option<AdmissionGate>,
        caller: impl FnOnce() -> CallerId,
        deadline: Instant,
        serve: impl FnOnce() -> F,
    ) -> Option<HandlerResult> {
        let slot = match gate {
            None => None,
            Some(gate) => match gate.admit(caller, &self.admission.waiting, deadline).await {
                Ok(slot) => Some(slot),
                Err(overload) => return Some(self.refuse_overload(overload)),
            },
        };
        let admitted = slot.as_ref().map_or_else(Instant::now, |slot| slot.admitted);
        stages::update(|timeline| {
            timeline.reach(Milestone::Admitted, admitted);
            timeline.is_light = slot.as_ref().is_some_and(Slot::is_light);
        });
        let mut served = pin!(serve());
        if let Some(slot) = slot {
            let Ok(result) = timeout_at(slot.expires.min(deadline), &mut served).await else {
                slot.abandon();
                return timeout_at(deadline, served).await.ok();
            };
            if result.is_ok() {
                slot.complete();
            }
            return Some(result);
        }
        timeout_at(deadline, served).await.ok()
    }

    pub(super) fn refuse_overload<T>(&self, overload: Overload) -> Result<T, Failure> {
        self.counts.overload.inc();
        match overload {
            Overload::Deadline { .. } => self.admission.refused_late.inc(),
            Overload::Share => self.admission.refused_share.inc(),
        };
        Err(failure(FailureCode::FailureBusy, overload))
    }
}

/// The caller in whose turn a request runs. Only a member can name another caller than itself.
pub(super) fn caller_of(from: &dyn Connection, context: &RequestContext) -> CallerId {
    let own = |class, user| CallerId {
        class: context.class_or(class),
        user,
        connection: address_id(from.remote_addr()),
    };
    match from.peer() {
        Peer::Node(node) => context.gateway_caller().unwrap_or_else(|| own(TrafficClass::Member, node.0)),
        Peer::Client(name) => own(TrafficClass::Client, user_id(name)),
        Peer::Stranger => own(TrafficClass::Client, user_id("")),
    }
}
