//! Starts a node's outbox from its files, and dispatches the requests that the node passes to it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_machine::disk::Disk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::Writes;
use nodenomad_model::wire::Transaction;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{
    AcceptResult, AvailableWrite, ClassChange, Failure, FailureCode, LaneHeader, LaneLength, OutboxReply,
    OutboxStatus,
};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::outbox::OutboxService;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, mpsc};
use tokio::time::Instant;

use crate::lane_file::{self, LaneName, StoredOutbox};
use crate::lanes::{Lane, Lanes, Pending};
use crate::state::{Job, Outbox};
use crate::transaction::{failure, failure_of};
use crate::writer::{JOBS_MAX, Writer};

/// Reads a node's outbox from its files. The outbox then runs until the node stops.
pub struct Recovery {
    pub node: NodeHandle,
    pub rng: Rng,
}

impl Worker for Recovery {
    const NAME: &'static str = "outbox";
    const RETRY: Backoff = Backoff::from_ms(10_000, 10_000);
    type State = ();

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<()>>, WorkerError> {
        Ok(vec![Task::on_every_node(())])
    }

    async fn step(&self, _: &mut ()) -> Result<Step, WorkerError> {
        let disk = Arc::clone(&self.node.requests.disk);
        let stored = self.node.exec.blocking(move || recover(&*disk)).await.map_err(|error| {
            tracing::error!(%error, "cannot read the outbox; this node accepts no available writes");
            WorkerError::new("cannot read its files, so the node accepts no available writes", error)
        })?;
        let (jobs, queue) = mpsc::channel(JOBS_MAX);
        let writer = open(self.node.clone(), self.rng.clone(), stored, jobs);
        let outbox = Arc::clone(&writer.outbox);
        outbox.counts().register(Arc::<Outbox>::downgrade(&outbox));
        self.node.until_stopped(async move {
            tokio::join!(biased; writer.run(queue), outbox.raise_floors(), flush_classes(&outbox.node));
        });
        Ok(Step::pause(Duration::MAX))
    }
}

/// Flushes the metadata whenever the classes change while one has available writes. A node that restarts without a
/// quorum has only the metadata of its last flush, and would otherwise not know that it may accept writes.
async fn flush_classes(node: &NodeHandle) {
    let (mut views, mut flushed) = (node.view.watch(), None);
    loop {
        let classes = views.borrow_and_update().map.classes().clone();
        if flushed != Some(classes.version())
            && classes.iter().any(|it| it.class.writes == Writes::Available)
            && let Some(meta) = node.requests.shards.get(ShardId::META)
            && node.requests.disk_space.check().is_ok()
        {
            match meta.flush().await {
                Ok(()) => flushed = Some(classes.version()),
                Err(error) => tracing::warn!(%error, "cannot flush the cluster metadata"),
            }
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

fn recover(disk: &dyn Disk) -> io::Result<StoredOutbox> {
    let stored = lane_file::read_all(disk)?;
    // A new lane will name the lengths of these.
    stored.lanes.iter().try_for_each(|lane| lane.file.sync())?;
    Ok(stored)
}

fn open(node: NodeHandle, rng: Rng, stored: StoredOutbox, jobs: mpsc::Sender<Job>) -> Writer {
    let own = node.node.0;
    let own_lanes = || stored.lanes.iter().filter(|lane| lane.name.node == own);
    let used = own_lanes().map(|lane| lane.name.number).chain(stored.finished.last().copied()).max();
    // The clock keeps the numbers unique even if the directory is an outdated copy.
    let next = used.map_or(0, |used| used + 1).max(node.clock.wall_ms());
    let applied_ms =
        node.requests.shards.all().iter().map(|it| it.store.state(|state| state.highest_stamp.ms())).max();
    let contacts =
        own_lanes().flat_map(|lane| lane.pending.iter().flatten()).map(|operation| operation.contact_ms);
    let stored_contact_ms = contacts.chain(applied_ms).max().unwrap_or(0);

    // A later lane knows the length of an earlier one whose last frames are corrupt.
    let mut lengths = BTreeMap::new();
    for lane in own_lanes() {
        lengths.extend(lane.header.iter().flat_map(|header| &header.after).map(|it| (it.number, it.length)));
    }
    let outbox = Arc::new(Outbox {
        node,
        rng,
        lanes: Mutex::default(),
        own_usage: Arc::default(),
        copy_usage: Arc::default(),
        jobs,
        progressed: Notify::new(),
        finished: Notify::new(),
        stored_contact_ms,
        started_at: Instant::now(),
        first_number: next,
        client: OnceCell::new(),
    });
    let (mut lanes, mut files) = (Lanes::default(), BTreeMap::new());
    for mut stored in stored.lanes {
        let is_own = stored.name.node == own;
        let length = lengths.get(&stored.name.number).filter(|_| is_own).copied().unwrap_or(0);
        let count = length.saturating_sub(stored.delivered) as usize;
        stored.pending.resize(count.max(stored.pending.len()), None);
        let header = stored.header.unwrap_or_else(|| header_after_all(&lanes, stored.name));
        let lane = Lane::new(stored.name, header, stored.delivered, false);
        let usage = if is_own { &outbox.own_usage } else { &outbox.copy_usage };
        let pending: Vec<_> =
            stored.pending.into_iter().map(|it| it.map(|it| Pending::new(it, usage))).collect();
        pending.iter().flatten().filter(|_| is_own).for_each(|pending| lanes.index(pending));
        lane.extend(stored.delivered, pending.into_iter());
        if let lost @ 1.. = lane.status().lost {
            tracing::error!(lane = %lane.name, lost, "the outbox has corrupt writes; see nomad outbox ls");
        }
        files.insert(lane.name, stored.file);
        lanes.all.insert(lane.name, lane);
    }
    // The newest marker always stays.
    if stored.finished.len() > 1 {
        outbox.finished.notify_one();
    }
    (lanes.next, lanes.finished) = (next, stored.finished);
    let all: Vec<_> = lanes.all.values().cloned().collect();
    *outbox.lanes.lock() = lanes;
    all.into_iter().for_each(|lane| outbox.node.until_stopped(Arc::clone(&outbox).run_lane(lane)));
    Writer { outbox, files }
}

/// Replaces a corrupt header with one that covers all keys and waits for all earlier lanes.
fn header_after_all(lanes: &Lanes, name: LaneName) -> LaneHeader {
    let after =
        lanes.of(name.node).map(|lane| LaneLength { number: lane.name.number, length: lane.length() });
    LaneHeader { start: Key::FIRST_USER.to_bytes(), after: after.collect(), ..LaneHeader::default() }
}

impl Outbox {
    async fn dispatch(self: Arc<Self>, user: Option<String>, request: Body) -> Result<OutboxReply, Failure> {
        let mut reply = OutboxReply::default();
        match request {
            Body::Accept(request) => reply.results = self.accept(user, request).await?,
            Body::Read(key) => {
                let key = Key::from_internal(key).ok().filter(|key| key.database().is_some());
                let key =
                    key.ok_or_else(|| failure(FailureCode::FailureInvalid, "the key is not a user's key"))?;
                let overlay = self.overlay(&key, None)?;
                reply.overlay = Some(self.node.exec.blocking(move || overlay.rows()).await?);
            }
            Body::Lanes(_) => {
                let all: Vec<_> = self.lanes.lock().all.values().map(|lane| lane.status()).collect();
                reply.lanes = all.into_iter().filter(|lane| lane.pending > 0).collect();
            }
            Body::DeadLetters(from) => {
                reply = self.dead_letters(user.as_deref(), from).await.map_err(failure_of)?
            }
            Body::Apply(number) => {
                reply.results = vec![self.resolve_letter(user.as_deref(), number, true).await?]
            }
            Body::Discard(number) => _ = self.resolve_letter(user.as_deref(), number, false).await?,
            Body::Skip(lane) => reply.number = self.skip(lane.into()).await?,
            Body::Copy(copy) => {
                if copy.lane.is_none_or(|lane| lane.node == self.id()) {
                    return Err(failure(FailureCode::FailureInvalid, "a copy must name another node's lane"));
                }
                self.check_space(self.copy_usage.load(Ordering::Relaxed))?;
                let length = self.submit(|done| Job::Copy(copy, done)).await;
                reply.number = length
                    .ok_or_else(|| failure(FailureCode::FailureUnknown, "cannot write to the outbox"))?;
            }
            Body::FunctionGet(name) => reply.function = self.function(name).await?,
            Body::FunctionSet(function) => reply.function = Some(self.set_function(function).await?),
        }
        Ok(reply)
    }
}

impl OutboxService for Outbox {
    fn serve(
        self: Arc<Self>,
        user: Option<String>,
        request: Body,
    ) -> BoxFuture<'static, Result<OutboxReply, Failure>> {
        Box::pin(self.dispatch(user, request))
    }

    fn prepare(
        self: Arc<Self>,
        write: AvailableWrite,
        at: Timestamp,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(Transaction, AcceptResult), Failure>> {
        Box::pin(async move { self.prepare_transaction(write, at, timeout).await })
    }

    fn check_ahead(&self, write: AvailableWrite) -> Result<(), Failure> {
        self.check_acceptance(write)
    }

    fn cuts_off_consumers(self: Arc<Self>, change: ClassChange) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let client = self.client().await;
            client
                .check_available_change(&change, &client.classes())
                .await
                .is_ok_and(|found| found.stream.is_some())
        })
    }

    fn status(&self) -> OutboxStatus {
        let mut status = OutboxStatus::default();
        for lane in self.lanes.lock().all.values() {
            let of_lane = lane.status();
            *(if lane.name.node == self.id() { &mut status.pending } else { &mut status.copies }) +=
                of_lane.pending;
            status.bytes += of_lane.bytes;
            status.lost += of_lane.lost;
            if of_lane.oldest_ms > 0 {
                status.oldest_ms = status.oldest_ms.max(self.now_ms().saturating_sub(of_lane.oldest_ms));
            }
        }
        status
    }
}
