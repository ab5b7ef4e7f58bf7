//! Tickets, with which transactions that write a common key publish their messages in commit order, on any node.
//!
//! A job's *position* is its commit timestamp and its index in its batch. A job that writes and has messages takes a
//! ticket on its client's node before the commit is sent, and keeps it until the messages are delivered. After the
//! commit, the job waits on all nodes for the tickets that share a key with it and have an earlier position.
//!
//! ```text
//! node 1:  ticket -- commit at 7 ------------- publish -- drop
//! node 2:                ticket -- commit at 9 -- wait for ^ -- publish -- drop
//! ```
//!
//! No earlier job is missed: its commit was sent before the later one finished, so its ticket exists by then. A ticket
//! whose commit is in progress has no position yet, so the job waits for that outcome too. There is no deadlock, because
//! no commit depends on a ticket, and all other waits lead to earlier positions.
//!
//! A node sends the messages of one channel in the order in which they were queued. So a job that continues on the channel
//! of an earlier job of its node waits only until that job's last message is queued, and both can share a broadcast.
//!
//! The order does not depend on which node executes a job, and tickets need no recovery: a node that fails loses them
//! together with its messages.
//!
//! Keyspace events work in the same way, with one ticket for a whole batch, but the replies do not wait for them. To keep
//! the events of a connection in order, a batch also follows all earlier batches of its node into the relay's queue.
//!
//! ## Invariants and what guards each
//!
//! - Messages arrive in commit order, also while the leader fails: guarded by
//!   `cluster::redis_order::replay::concurrent_clients_see_what_redis_shows_in_commit_order`.
//! - So do keyspace events: guarded by `cluster::redis_order::keyspace_events_arrive_in_commit_order`.
//! - A node that does not respond delays a writer only once: guarded by
//!   `cluster::redis_order::a_frozen_node_delays_side_effects_only_once`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join;
use nodenomad_gateway::channels::RELAY_CHANNEL;
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_net::planted_bug::{Bug, planted};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, watch};

use crate::notifications::journal::Journal;
use crate::txn::barrier::{self, Condition, Published};

/// The keyspace events of this many transactions, each up to this size, can wait for their turn in the background.
const DEFERRED_JOURNALS: usize = 64;
const DEFERRED_JOURNAL_BYTES: usize = 64 << 10;

/// A collision only costs time, but it must be rare even between large batches. Otherwise a commit on a shard without a
/// quorum would hold up the writers of other shards.
type KeyHashes = BTreeSet<u32>;

/// The index and the state of a ticket that may have an earlier position.
type Candidate = (u32, watch::Receiver<TicketState>);

/// What a ticket orders. Tickets of different kinds do not wait for each other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TicketKind {
    Messages,
    KeyspaceEvents,
}

#[derive(Default)]
struct TicketState {
    committed_at: Option<Timestamp>,
    /// The channel in whose queue the last message is. All earlier ones have been delivered.
    queued_on: Option<Bytes>,
}

/// The tickets of one gateway.
pub struct CommitOrder {
    host: Host,
    /// Each connection has one job at a time. The relay's queue and the limit on deferred batches bound the others.
    issued: Mutex<Vec<IssuedTicket>>,
    deferred_journals: Arc<Semaphore>,
}

/// The keyspace events of this node's clients in a transaction whose commit is in progress.
pub struct PendingEvents {
    journal: Box<Journal>,
    ticket: Ticket,
    caller: Caller,
}

struct IssuedTicket {
    kind: TicketKind,
    keys: KeyHashes,
    index: u32,
    /// Closed when the ticket is dropped.
    state: watch::Receiver<TicketState>,
}

/// Holds back the messages of later transactions until it is dropped.
pub struct Ticket {
    keys: KeyHashes,
    index: u32,
    state: watch::Sender<TicketState>,
    group: Arc<TicketGroup>,
}

/// The tickets of one node for one transaction. No ticket of another node is between them, so they share one barrier.
struct TicketGroup {
    kind: TicketKind,
    keys: KeyHashes,
    first_index: u32,
    barrier: OnceCell<()>,
}

impl Ticket {
    pub fn set_committed(&self, at: Timestamp) {
        self.state.send_modify(|state| state.committed_at = Some(at));
    }

    /// Records that the ticket's last message has been queued.
    pub fn set_queued(&self, channel: &Bytes) {
        self.state.send_modify(|state| state.queued_on = Some(channel.clone()));
    }

    /// Passes the ticket's events to the relay, which drops the ticket once all nodes have them.
    fn queue_events(self, journal: &Journal) {
        let state = self.state.clone();
        journal.publish(Box::new(self));
        state.send_modify(|state| state.queued_on = Some(RELAY_CHANNEL));
    }
}

impl CommitOrder {
    pub fn new(host: Host) -> Arc<CommitOrder> {
        let deferred_journals = Arc::new(Semaphore::new(DEFERRED_JOURNALS));
        Arc::new(CommitOrder { host, issued: Mutex::default(), deferred_journals })
    }

    /// Issues the tickets for a transaction whose commit has not been sent. `jobs` has the index and the written keys of
    /// each job that needs one, in order.
    pub fn issue(&self, kind: TicketKind, jobs: &[(u32, Vec<Key>)]) -> Vec<Ticket> {
        let Some((first_index, _)) = jobs.first() else { return Vec::new() };
        let hashes_of = |keys: &[Key]| KeyHashes::from_iter(keys.iter().map(|key| hash(kind, key)));
        let keys = jobs.iter().flat_map(|(_, keys)| hashes_of(keys)).collect();
        let group = Arc::new(TicketGroup { kind, keys, first_index: *first_index, barrier: OnceCell::new() });
        let mut issued = self.issued.lock();
        issued.retain(|ticket| ticket.state.has_changed().is_ok());
        let mut tickets = Vec::with_capacity(jobs.len());
        for (index, keys) in jobs {
            let (sender, receiver) = watch::channel(TicketState::default());
            let keys = hashes_of(keys);
            issued.push(IssuedTicket { kind, keys: keys.clone(), index: *index, state: receiver });
            tickets.push(Ticket { keys, index: *index, state: sender, group: Arc::clone(&group) });
        }
        tickets
    }

    /// Takes the ticket for the keyspace events of a transaction whose commit has not been sent. `index` is that of its
    /// first job from this node.
    pub fn prepare_events(
        &self,
        journal: Box<Journal>,
        index: u32,
        written: Vec<Key>,
        caller: &Caller,
    ) -> PendingEvents {
        let ticket = self.issue(TicketKind::KeyspaceEvents, &[(index, written)]).pop();
        PendingEvents { journal, ticket: ticket.expect("each job gets a ticket"), caller: caller.clone() }
    }

    /// Publishes a transaction's events in their turn. The replies and the next batch wait for that only as backpressure.
    pub async fn publish_events(
        self: &Arc<CommitOrder>,
        events: PendingEvents,
        committed_at: Option<Timestamp>,
    ) {
        let PendingEvents { journal, ticket, caller } = events;
        committed_at.into_iter().for_each(|at| ticket.set_committed(at));
        let is_small = journal.position() <= DEFERRED_JOURNAL_BYTES;
        let order = Arc::clone(self);
        let publish = Box::pin(async move {
            order.wait_for_turn(&ticket, Some(&RELAY_CHANNEL), &caller).await;
            ticket.queue_events(&journal);
        });
        // Waiting for a permit could deadlock, because the holders may be waiting for this ticket.
        match Arc::clone(&self.deferred_journals).try_acquire_owned().ok().filter(|_| is_small) {
            Some(permit) => {
                self.host.exec().spawn(async move {
                    publish.await;
                    drop(permit);
                });
            }
            None => publish.await,
        }
    }

    /// Waits until the first message of a committed ticket can no longer overtake an earlier one on any node. `channel` is
    /// the channel of that message, if the caller knows it.
    pub async fn wait_for_turn(&self, ticket: &Ticket, channel: Option<&Bytes>, caller: &Caller) {
        let Some(at) = ticket.state.borrow().committed_at else { return };
        let group = &ticket.group;
        let own_node = async {
            if !planted(Bug::OwnNodeOvertaken) {
                wait_for_earlier(self.local_candidates(ticket), (at, ticket.index), channel).await;
            }
        };
        let other_nodes = group.barrier.get_or_init(|| async move {
            let key_hashes = Vec::from_iter(group.keys.iter().copied());
            let condition =
                Condition::Published(Published { key_hashes, committed_at: at.0, index: group.first_index });
            if !planted(Bug::OtherNodesOvertaken) {
                let mut nodes = self.host.members();
                nodes.retain(|node| *node != self.host.node());
                barrier::wait(&self.host, caller, nodes, condition).await;
            }
        });
        join(own_node, other_nodes).await;
    }

    /// Handles the barrier of another node.
    pub async fn handle_barrier(&self, Published { key_hashes, committed_at, index }: Published) {
        let keys = KeyHashes::from_iter(key_hashes);
        let candidates = self.select(|other| !other.keys.is_disjoint(&keys));
        wait_for_earlier(candidates, (Timestamp(committed_at), index), None).await;
    }

    /// The tickets of this node that a ticket must follow if they have an earlier position.
    fn local_candidates(&self, ticket: &Ticket) -> Vec<Candidate> {
        self.select(|other| {
            // The previous command of the same connection may have written other keys. It has an earlier position,
            // because the commit timestamps of a gateway exceed all that the gateway has seen.
            let may_have_replied =
                other.kind == TicketKind::KeyspaceEvents && other.state.borrow().committed_at.is_some();
            other.kind == ticket.group.kind && (may_have_replied || !other.keys.is_disjoint(&ticket.keys))
        })
    }

    fn select(&self, is_candidate: impl Fn(&IssuedTicket) -> bool) -> Vec<Candidate> {
        let issued = self.issued.lock();
        let selected = issued.iter().filter(|ticket| is_candidate(ticket));
        selected.map(|ticket| (ticket.index, ticket.state.clone())).collect()
    }
}

/// Waits until the messages of the candidates before a position are delivered, or queued on `channel`.
async fn wait_for_earlier(
    mut candidates: Vec<Candidate>,
    position: (Timestamp, u32),
    channel: Option<&Bytes>,
) {
    // The newest comes first, because the older ones are usually gone by the time it is.
    while let Some((index, mut receiver)) = candidates.pop() {
        let cannot_be_overtaken = |state: &TicketState| {
            state.committed_at.is_some_and(|at| (at, index) >= position)
                || channel.is_some() && state.queued_on.as_ref() == channel
        };
        // An error means that the ticket has been dropped.
        let _ = receiver.wait_for(cannot_be_overtaken).await;
    }
}

/// All nodes must compute the same hash, whatever their release, so it is FNV-1a.
fn hash(kind: TicketKind, key: &Key) -> u32 {
    let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    [kind as u8].iter().chain(key.as_bytes()).fold(0x811c_9dc5, mix)
}
