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
//! The order does not depend on which node executes a job, and tickets need no recovery: a node that fails loses them
//! together with its messages. Keyspace events work in the same way, with one ticket for a whole batch.
//!
//! ## Invariants and what guards each
//!
//! - Messages arrive in commit order, also while the leader fails: guarded by
//!   `cluster::redis_order::replay::concurrent_clients_see_what_redis_shows_in_commit_order`.
//! - So do keyspace events: guarded by `cluster::redis_order::keyspace_events_arrive_in_commit_order`.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use crate::fault::{Bug, planted};
use crate::txn::barrier::{self, Condition, Published};
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::key::Key;
use nodenomad_model::time::Timestamp;

/// Keys are hashed to this many slots, which bounds a ticket and a barrier. A collision only costs time.
const SLOTS: u32 = 1 << 14;

type Slots = BTreeSet<u32>;

/// What a ticket orders. Each kind has its own slots.
#[derive(Clone, Copy)]
pub enum TicketKind {
    Messages,
    KeyspaceEvents,
}

/// The tickets of one gateway.
pub struct CommitOrder {
    host: Host,
    /// Each connection has one job at a time, and the relay's queue bounds the tickets of keyspace events.
    issued: Mutex<Vec<IssuedTicket>>,
}

struct IssuedTicket {
    slots: Slots,
    index: u32,
    /// Closed when the ticket is dropped.
    committed_at: watch::Receiver<Option<Timestamp>>,
}

/// Holds back the messages of later transactions until it is dropped.
pub struct Ticket {
    slots: Slots,
    index: u32,
    committed_at: watch::Sender<Option<Timestamp>>,
    group: Arc<TicketGroup>,
}

/// The tickets of one node for one transaction. No ticket of another node lies between them, so they share one barrier.
struct TicketGroup {
    slots: Slots,
    first_index: u32,
    barrier: OnceCell<()>,
}

impl Ticket {
    pub fn set_committed(&self, at: Timestamp) {
        self.committed_at.send_replace(Some(at));
    }
}

impl CommitOrder {
    pub fn new(host: Host) -> Arc<CommitOrder> {
        Arc::new(CommitOrder { host, issued: Mutex::default() })
    }

    /// Issues the tickets for a transaction whose commit has not been sent. `jobs` has the index and the written keys of
    /// each job that needs one, in order.
    pub fn issue(&self, kind: TicketKind, jobs: &[(u32, Vec<Key>)]) -> Vec<Ticket> {
        let Some((first_index, _)) = jobs.first() else { return Vec::new() };
        let slots_of = |keys: &[Key]| Slots::from_iter(keys.iter().map(|key| slot(kind, key)));
        let slots = jobs.iter().flat_map(|(_, keys)| slots_of(keys)).collect();
        let group = Arc::new(TicketGroup { slots, first_index: *first_index, barrier: OnceCell::new() });
        let mut issued = self.issued.lock();
        issued.retain(|ticket| ticket.committed_at.has_changed().is_ok());
        let mut tickets = Vec::with_capacity(jobs.len());
        for (index, keys) in jobs {
            let (sender, receiver) = watch::channel(None);
            let slots = slots_of(keys);
            issued.push(IssuedTicket { slots: slots.clone(), index: *index, committed_at: receiver });
            tickets.push(Ticket { slots, index: *index, committed_at: sender, group: Arc::clone(&group) });
        }
        tickets
    }

    /// Waits until all nodes have published the messages that precede those of a committed ticket.
    pub async fn wait_for_turn(&self, ticket: &Ticket, caller: &Caller) {
        let Some(at) = *ticket.committed_at.borrow() else { return };
        let group = &ticket.group;
        let own_node = async {
            if !planted(Bug::OwnNodeOvertaken) {
                self.wait_for_earlier(&ticket.slots, at, ticket.index).await;
            }
        };
        let other_nodes = group.barrier.get_or_init(|| async move {
            let slots = Vec::from_iter(group.slots.iter().copied());
            let condition =
                Condition::Published(Published { slots, committed_at: at.0, index: group.first_index });
            if !planted(Bug::OtherNodesOvertaken) {
                let mut nodes = self.host.members();
                nodes.retain(|node| *node != self.host.node());
                barrier::wait(&self.host, caller, nodes, condition).await;
            }
        });
        join(own_node, other_nodes).await;
    }

    /// Handles the barrier of another node.
    pub async fn handle_barrier(&self, Published { slots, committed_at, index }: Published) {
        self.wait_for_earlier(&Slots::from_iter(slots), Timestamp(committed_at), index).await;
    }

    async fn wait_for_earlier(&self, slots: &Slots, at: Timestamp, index: u32) {
        let mut candidates = self.sharing(slots);
        // The newest comes first, because the older ones are usually gone by the time it is.
        while let Some((other_index, mut committed_at)) = candidates.pop() {
            let other_at = committed_at.wait_for(Option::is_some).await.ok().and_then(|other_at| *other_at);
            if other_at.is_some_and(|other_at| (other_at, other_index) < (at, index)) {
                while committed_at.changed().await.is_ok() {}
            }
        }
    }

    /// The index and the commit timestamp of each ticket that has one of these slots.
    fn sharing(&self, slots: &Slots) -> Vec<(u32, watch::Receiver<Option<Timestamp>>)> {
        let issued = self.issued.lock();
        let sharing = issued.iter().filter(|ticket| !ticket.slots.is_disjoint(slots));
        sharing.map(|ticket| (ticket.index, ticket.committed_at.clone())).collect()
    }
}

/// All nodes must compute the same slot, whatever their release, so the hash is FNV-1a.
fn slot(kind: TicketKind, key: &Key) -> u32 {
    let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    let hash = key.as_bytes().iter().fold(0x811c_9dc5, mix);
    kind as u32 * SLOTS + (hash ^ (hash >> 16)) % SLOTS
}
