//! The state that the outbox's tasks and request handlers share.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_gateway::local_client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wire::Owner;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::LaneCopy;
use nodenomad_node::outbox::OutboxLink;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_replication::replica::Replica;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, mpsc, oneshot};
use tokio::time::Instant;

use crate::lanes::{Lane, Lanes, Pending, Usage};

/// The most memory for a node's own operations, in bytes. Copies for other nodes can use the same amount again.
pub const OUTBOX_MAX_BYTES: u64 = 256 << 20;
/// The time limit of each read and commit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A change to the lanes and their files, which the writer task makes. It drops the sender if the disk fails.
pub enum Job {
    /// Stores this node's operations, and returns the lane and the sequence number of each.
    Append(Vec<Arc<Pending>>, oneshot::Sender<Vec<(Arc<Lane>, u64)>>),
    /// Stores another node's operations, and returns the length of the copy.
    Copy(LaneCopy, oneshot::Sender<u64>),
    /// Notes a lane's progress in its file.
    Note(Arc<Lane>),
    /// Removes a lane if it is still empty, and returns whether it was.
    Remove(Arc<Lane>, oneshot::Sender<bool>),
}

pub struct Outbox {
    pub node: NodeHandle,
    pub rng: Rng,
    pub lanes: Mutex<Lanes>,
    pub own_usage: Usage,
    pub copy_usage: Usage,
    pub jobs: mpsc::Sender<Job>,
    /// Signals to all waiting tasks that a lane has advanced.
    pub progressed: Notify,
    /// Signals that one of this node's lanes was removed.
    pub finished: Notify,
    /// A time at which the node was in contact with a quorum, according to its files.
    pub stored_contact_ms: u64,
    pub started_at: Instant,
    /// The number of the first lane that this process opens.
    pub first_number: u64,
    pub client: OnceCell<Client>,
}

impl Outbox {
    pub fn id(&self) -> u64 {
        self.node.node.0
    }

    pub fn counts(&self) -> &OutboxLink {
        &self.node.requests.counts.outbox
    }

    /// The limit for own operations, and also for copies. A node with little memory has a lower one.
    pub fn max_bytes(&self) -> u64 {
        OUTBOX_MAX_BYTES.min(self.node.budgets.memtables / 2)
    }

    pub fn now_ms(&self) -> u64 {
        self.node.clock.agreed().ms()
    }

    /// When the node was last in contact with a quorum. Until the first contact after a start, this is a lower bound.
    pub fn contact_ms(&self) -> u64 {
        match self.counts().contact_ms() {
            // The node may have received metadata since it read its files.
            0 => self.stored_contact_ms.max(self.node.view.current().map.version().ms()),
            at_ms => at_ms,
        }
    }

    /// A client with the node's privileges, which connects on first use.
    pub async fn client(&self) -> Client {
        let connect = || local_client::connect(&self.node, "outbox", &self.rng);
        self.client.get_or_init(connect).await.with_timeout(REQUEST_TIMEOUT)
    }

    /// A client that the schema fence allows to write under prefixes with `writes=available`.
    pub async fn fenced_client(&self) -> Client {
        self.client().await.with_claim(Owner::Outbox, 0)
    }

    /// Submits a job and waits for its result. Returns `None` if the job failed, perhaps after it took effect.
    pub async fn submit<T>(&self, job: impl FnOnce(oneshot::Sender<T>) -> Job) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.jobs.send(job(sender)).await.ok()?;
        receiver.await.ok()
    }

    /// The local replica that holds a key.
    pub fn replica(&self, key: &Key) -> Option<Arc<Replica>> {
        let shard = self.node.view.current().map.shard_of(key)?.id;
        let holds = |replica: &Arc<Replica>| {
            replica.store.state(|state| state.range.as_ref().is_some_and(|range| range.contains(key)))
        };
        self.node.requests.shards.get(shard).filter(holds)
    }

    /// The timestamp up to which the local replica has applied all writes to a key.
    pub fn resolved(&self, key: &Key) -> Option<Timestamp> {
        Some(self.replica(key)?.resolved_upto(&KeyRange::of(key)))
    }

    /// Records that a lane's operations below `delivered` were committed by `stamp`.
    pub fn advance(&self, lane: &Arc<Lane>, delivered: u64, stamp: Timestamp) {
        let done = lane.advance(delivered, stamp);
        if lane.name.node == self.id() {
            self.retire(done);
        }
        // A lost note only makes the node read the progress row after its next start.
        let _ = self.jobs.try_send(Job::Note(Arc::clone(lane)));
        self.progressed.notify_waiters();
    }

    /// Frees delivered operations that overlay reads no longer need, and keeps the others.
    pub fn retire(&self, delivered: Vec<Arc<Pending>>) {
        let is_applied = |pending: &Pending| {
            self.resolved(&pending.key).is_none_or(|resolved| pending.times().committed <= Some(resolved))
        };
        self.lanes.lock().retire(delivered, self.max_bytes() / 16, is_applied);
    }
}
