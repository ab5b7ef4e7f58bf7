//! # What others ask of this node
//!
//! One request comes in on a connection of some class by somebody whose identity the transport has proved;
//! here it is decided whether that somebody may ask that on such a connection, and who answers.
//!
//! | class | who | what |
//! |---|---|---|
//! | client | clients and members | requests of `proto/client.proto` |
//! | control, append | members | Raft's messages, reports, steps of placement |
//! | bulk | members | snapshots |
//! | join | anybody with a token or a password, or whose key is known | one request to join, or for a certificate |
//!
//! Who may ask what is a table ([`kind::RULES`]), and who may ask at all, `rights`; how much clients may ask
//! at once, of the node as a whole, is [`intake`].
//!
//! Relies on the frames being bounded ([`nodenomad_net::rpc`]). Everything decoded here is hostile until
//! checked.

pub mod intake;
mod peers;
mod early;
mod failures;
mod reads;
mod writes;
mod clients;
mod rights;
mod acts;
mod callers;
mod refusals;
mod certificates;
mod login;
mod monitor;
mod transactions;
mod feed;
mod within;

pub use callers::{Credential, GatewayCaller, Reads};
pub use clients::TIMEOUT_MAX;
pub use early::EARLY_MAX;
pub use feed::LISTENERS_MAX;
pub use reads::{PAGE_MAX_BYTES, PAGE_MAX_ROWS};
pub use rights::Need;
pub use writes::WRITE_MAX_BYTES;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use prost::Message;
use tokio::sync::Semaphore;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::map::{Replica, Role};
use nodenomad_model::wire::JobPhase;
use nodenomad_net::exec::Exec;
use nodenomad_net::kind::{self, Shape};
use nodenomad_net::rpc::{FrameStream, Service};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{FailureCode, JoinReply, NodeStatus, Pulse, PulseReply, Report, ReportReply};

use super::audit::{Asker, Audit, Outcome};
use super::clock::{Clock, TimeTold};
use super::disk::Disk;
use super::disk_space::DiskSpace;
use super::greeting::Greetings;
use super::messages::Messages;
use super::meta::addresses::Addresses;
use super::meta::controller::Controller;
use super::meta::join::Admission;
use super::meta::records::Records;
use super::meta::reports::Reports;
use super::meta::view::View;
use super::pulse::Pulses;
use super::request_counts::{RequestCounts, code_name};
use super::shards::Shards;
use super::sign_in::SignIn;
use super::store::MemoryBudget;
use super::txn::Transactions;
use super::visitors::Visitors;
use intake::Intake;

/// Everything that answers needs.
pub struct Requests {
    pub shards: Shards,
    pub clock: Clock,
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
    pub view: View,
    pub records: Records,
    pub reports: Reports,
    pub addresses: Arc<Addresses>,
    pub admission: Admission,
    pub controller: Arc<Controller>,
    pub counts: Arc<RequestCounts>,
    pub intake: Arc<Intake>,
    /// Why this node refuses all clients, once it has found that its data directory is an outdated copy.
    pub outdated: OnceLock<String>,
    /// Places for those who come while their keys change hands.
    pub early: Semaphore,
    /// Places for those who wait for changes.
    pub listeners: Semaphore,
    pub disk_space: Arc<DiskSpace>,
    pub memory: Arc<MemoryBudget>,
    pub pulses: Pulses,
    pub greetings: Greetings,
    pub visitors: Arc<Visitors>,
    pub messages: Arc<Messages>,
    pub transactions: Transactions,
    pub sign_in: SignIn,
    pub audit: Arc<Audit>,
}

/// The requests of a node, as the network calls them.
#[derive(Clone)]
pub struct Front(pub Arc<Requests>);

impl Service for Front {
    fn call(&self, from: &Arc<dyn Connection>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        let (requests, from) = (self.0.clone(), Arc::clone(from));
        if requests.is_shut_to(from.peer(), kind) {
            // When it comes again it is greeted with the reason.
            requests.counts.forbidden.inc();
            from.close("not a member any more");
            return Box::pin(ready(Bytes::new()));
        }
        Box::pin(async move { requests.answer(&*from, kind, body).await })
    }

    fn stream(
        &self,
        from: &Arc<dyn Connection>,
        kind: u16,
        head: Bytes,
        frames: FrameStream,
    ) -> BoxFuture<'static, ()> {
        let requests = self.0.clone();
        let is_shut = requests.is_shut_to(from.peer(), kind);
        let allowed = !is_shut && kind::allows(Shape::Stream, kind, from.class(), from.peer());
        let from = Asker::of(&**from);
        Box::pin(async move {
            match kind {
                kind::SNAPSHOT if allowed => {
                    requests.counts.called(kind);
                    requests.snapshot(head, frames).await;
                }
                _ => requests.refuse(&from, kind),
            }
        })
    }
}

impl Requests {
    /// True if a message of Raft, or another between members, is not even looked at.
    fn is_shut_to(&self, caller: &Peer, kind: u16) -> bool {
        let is_told_why = matches!(kind, kind::CLIENT_REQUEST | kind::JOIN | kind::PULSE);
        !is_told_why && (self.greetings.is_expelled() || self.is_gone(caller))
    }

    async fn answer(&self, from: &dyn Connection, kind: u16, body: Bytes) -> Bytes {
        let (class, caller) = (from.class(), from.peer());
        // First, so that nothing below needs to ask who it is.
        if !kind::allows(Shape::Call, kind, class, caller) {
            self.refuse(&Asker::of(from), kind);
            return Bytes::new();
        }
        self.counts.called(kind);
        // The requests of clients are the many, and each has its future in memory until it is answered: all
        // others are in boxes, or the largest of them (6 KiB) would be the size of every one.
        match kind {
            kind::CLIENT_REQUEST => self.kept(self.client(from, body).await),
            kind::JOIN => encode(&Box::pin(self.join(from, body)).await),
            kind::CERTIFICATE => encode(&self.certificate(body)),
            kind::LOGIN => encode(&Box::pin(self.login(from, body)).await),
            kind::APPEND => encode(&Box::pin(self.append(body)).await),
            kind::BALLOT => encode(&Box::pin(self.ballot(body)).await),
            kind::LEADER_TRANSFER => encode(&Box::pin(self.leader_transfer(body)).await),
            kind::READ_INDEX => encode(&Box::pin(self.read_index(body)).await),
            kind::VOTE_CHECK => encode(&self.vote_check(body)),
            kind::PLACEMENT => encode(&Box::pin(self.placement(body)).await),
            kind::REPORT => encode(&self.report(caller, body)),
            kind::TRANSACTION => encode(&Box::pin(self.transactions.answer(body)).await),
            kind::MESSAGE => encode(&Box::pin(self.messages.answer(body)).await),
            kind::PULSE => encode(&Box::pin(self.pulse(caller, body)).await),
            _ => unreachable!("kind {kind} is allowed as a call and nobody answers it"),
        }
    }

    async fn join(&self, from: &dyn Connection, body: Bytes) -> JoinReply {
        let reply = self.admission.join(body.clone()).await;
        self.note_join(from, body, &reply);
        // Who is told to try again, here or elsewhere, has done nothing wrong.
        if !reply.refused.is_empty() && !reply.retry {
            self.counts.joins_refused.inc();
        }
        reply
    }

    fn report(&self, caller: &Peer, body: Bytes) -> ReportReply {
        let TimeTold { time_ms, wall_ms } = self.clock.tell();
        let reply = ReportReply { clock: self.clock.latest().0, time_ms, wall_ms, ..ReportReply::default() };
        let report = Report::decode(body).unwrap_or_default();
        let (status, life) = (report.status, report.own);
        if status.is_none() {
            self.counts.undecodable.inc();
        }
        // A member speaks for itself only.
        let own = status.filter(|status| matches!(caller, Peer::Node(node) if status.node == node.0));
        let Some(status) = own else { return reply };
        let node = NodeId(status.node);
        let may_go_on = self.greetings.meet(node, life, None);
        let reply = ReportReply { seen: self.greetings.seen(node), ..reply };
        if !may_go_on {
            return reply;
        }
        self.addresses.learn(node, &status.quic);
        match self.records.leading() {
            Some(term) => {
                let meta_replica = self.meta_seat(&status).map_or(0, |replica| replica.0);
                self.reports.hear(term, status);
                ReportReply { accepted: true, meta_replica, ..reply }
            }
            // Whoever tells one that does not lead may be looking for the others.
            None => ReportReply { members: self.addresses.known(&self.view.now()), ..reply },
        }
    }

    /// The replica of the meta shard that a node is to have which says that it has lost its own. Never one
    /// that votes already: if that is not there, it must not come back empty.
    fn meta_seat(&self, status: &NodeStatus) -> Option<ReplicaId> {
        let mut own = status.replicas.iter().filter(|replica| replica.shard == ShardId::META.0);
        let lost: Vec<u64> = own.clone().filter(|own| own.is_damaged()).map(|own| own.replica).collect();
        if lost.is_empty() || own.any(|own| !own.is_damaged()) {
            return None;
        }
        let cluster = self.view.now();
        let job = cluster.map.job(ShardId::META).filter(|job| job.phase() == JobPhase::JobLearn);
        let coming = job.and_then(|job| job.add.as_ref());
        let coming = coming.filter(|add| add.node == status.node).map(|add| ReplicaId(add.replica));
        let meta = cluster.map.shard(ShardId::META)?;
        let learns = |replica: &&Replica| replica.node.0 == status.node && replica.role == Role::Learner;
        let mut listed = meta.replicas.iter().filter(learns);
        let listed = listed.find(|replica| !lost.contains(&replica.id.0)).map(|replica| replica.id);
        coming.or(listed).filter(|replica| !cluster.map.is_retired(*replica))
    }

    async fn pulse(&self, caller: &Peer, body: Bytes) -> PulseReply {
        if self.is_gone(caller) {
            return PulseReply { removed: true, ..PulseReply::default() };
        }
        match (Pulse::decode(body), caller) {
            (Ok(pulse), Peer::Node(node)) => {
                // Before anybody counts on what either says.
                let may_go_on = self.greetings.meet(*node, pulse.own, pulse.seen);
                let reply =
                    if may_go_on { self.pulses.answer(*node, pulse).await } else { PulseReply::default() };
                let answers = kind::ADDED.iter().map(|kind| u32::from(*kind)).collect();
                PulseReply { own: self.greetings.own(), seen: self.greetings.seen(*node), answers, ..reply }
            }
            _ => {
                self.counts.undecodable.inc();
                PulseReply::default()
            }
        }
    }

    fn refuse(&self, from: &Asker, kind: u16) {
        self.counts.forbidden.inc();
        let outcome = Outcome::Refused(code_name(FailureCode::FailureForbidden));
        self.audit.note(from, &format!("make a call of the kind {kind}"), &outcome, None);
        tracing::warn!(
            %from,
            kind,
            "asked for something it may not ask for, or that this version does not know"
        );
    }
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}
