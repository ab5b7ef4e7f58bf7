use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_machine::wall_clock::SimWallClock;
use nodenomad_model::reports::state::ReplicaState;
use nodenomad_model::shard::evaluate::RULES;
use nodenomad_model::wire::{Operation, Put, operation};
use nodenomad_net::identity::Peer;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::sim::SimNet;
use nodenomad_store::{CommittedEntry, CommittedPayload, MemoryBudget};
use nodenomad_wal::{LogRecord, WalOptions};

use super::*;
use crate::raft::runtime;

const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
const SHARD: ShardId = ShardId(1);
/// The memory budget for unflushed data.
const MEMORY_BYTES: u64 = 10_000;

/// Aligns a store that is flushed up to `flushed` with a log that has the entries `log` and is purged up to
/// `purged`.
async fn replica(
    flushed: Option<u64>,
    log: std::ops::Range<u64>,
    purged: Option<u64>,
) -> (Result<(), ReplicaError>, GroupLog) {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let options = WalOptions { segment_bytes: 64 << 10, ..WalOptions::default() };
    let wal = Wal::open(disk.clone(), Path::new("wal"), EXEC, options).unwrap();
    let group = wal.group(GroupId(7));
    let point = |index| LogPoint { term: 1, index };
    let records: Vec<_> = log
        .map(|index| LogRecord { point: point(index), bytes: bytes::Bytes::from_static(b"entry") })
        .collect();
    group.append(records, Box::new(|_| {})).await.unwrap();
    if let Some(index) = purged {
        group.purge(point(index)).await.unwrap();
    }
    let store = Store::create_or_open(
        disk,
        Path::new("s"),
        SHARD,
        EXEC,
        StoreOptions::new(MemoryBudget::new(1 << 30)),
    )
    .unwrap();
    for index in 0..flushed.map_or(0, |flushed| flushed + 1) {
        let payload = CommittedPayload::Normal(entry());
        let log_id = log_wire::LogId { term: 1, index };
        store.apply(vec![CommittedEntry { log_id, payload }]).unwrap();
    }
    store.flush(|| async { Ok::<(), std::io::Error>(()) }).await.unwrap();
    (align(&group, &store).await, group)
}

/// Starts a shard's only replica, which is the leader. It has no background flusher.
pub(crate) async fn single_replica() -> Arc<Replica> {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let net = SimNet::new(Rng::from_seed(1));
    let settings = watch::channel(Settings::default()).1;
    let peers = Peers::new(Arc::new(net.transport("a:1", Peer::Node(NodeId(1)))), EXEC, Rng::from_seed(2));
    let parts = ReplicaParts {
        node: NodeId(1),
        wal: Wal::open(disk.clone(), Path::new("wal"), EXEC, WalOptions::default()).unwrap(),
        disk,
        vote_checks: VoteChecks::new(peers.clone(), EXEC, Arc::default()),
        peers,
        clock: Clock::new(Arc::new(SimWallClock::new(1_000_000))),
        exec: EXEC,
        store: StoreOptions::new(MemoryBudget::new(MEMORY_BYTES)),
        may_lack_holds: Default::default(),
        rate_limiter: RateLimiter::new(settings.clone()),
        heartbeat: HeartbeatInterval::new(settings.clone()),
        settings,
        holds: watch::channel(Holds::default()).1,
        wake_signal: Arc::default(),
        raft_counts: Arc::default(),
        counts: Arc::default(),
        table_budget: nodenomad_memory_table::TableBudget::new(1 << 20),
    };
    parts.disk.create_dir(Path::new("replicas")).unwrap();
    let replica = Replica::open(&parts, SHARD, ReplicaId(7)).await.unwrap();
    replica.initialize(NodeId(1), &Key::FIRST, None).await.unwrap();
    replica
}

impl Replica {
    /// Writes enough to block applying until the next flush.
    pub(crate) async fn fill_memory(&self) {
        let put = Put { value: vec![7; 3 * MEMORY_BYTES as usize].into(), ..Put::default() };
        let change = Some(operation::Change::Put(put));
        let operation = Operation { key: Key::from_name(b"k").unwrap().to_bytes(), change, condition: None };
        self.write(Write { operations: vec![operation], ..Write::default() }).await.unwrap();
        assert!(self.store.budget().is_full());
    }
}

/// An entry that changes nothing.
pub(crate) fn entry() -> Bytes {
    let kind = Some(log_wire::entry::Kind::Batch(Default::default()));
    log_wire::Entry { rules: RULES, kind }.encode_to_vec().into()
}

/// Runs `work` in simulated time, on one thread.
pub(crate) fn simulate<F: Future>(work: F) -> F::Output {
    runtime::simulate(Rng::from_seed(3));
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, work)
}

#[test]
fn replica_with_a_lost_file_or_log_is_rejected() {
    simulate(async {
        // The log was purged up to 5, and the shard file with those entries is missing or outdated.
        for flushed in [None, Some(3)] {
            let (aligned, _) = replica(flushed, 0..10, Some(5)).await;
            assert!(matches!(aligned, Err(ReplicaError::StaleFile)), "{flushed:?}: {aligned:?}");
        }
        // The shard file has applied entries but the log is empty, or the start of the log is missing.
        assert!(matches!(replica(Some(3), 0..0, None).await.0, Err(ReplicaError::LogLost)));
        assert!(matches!(replica(None, 4..10, None).await.0, Err(ReplicaError::LogLost)));
    });
}

/// A merge asks for the other shard's watermark in the same way.
#[test]
fn watermark_stays_while_the_holds_may_be_outdated_unless_history_exceeds_its_limit() {
    simulate(async {
        let replica = single_replica().await;
        let (store, wanted) = (&replica.store, Timestamp::from_ms(900_000));
        let allowed = |history_min_bytes| {
            let stats = nodenomad_store::StoreStats { history_min_bytes, ..store.stats() };
            replica.retention.limited_by_holds(store, &stats, wanted, 1_000_000)
        };
        assert_eq!(allowed(0), wanted);
        replica.retention.may_lack_holds.store(true, std::sync::atomic::Ordering::Relaxed);
        assert!(allowed(0) < wanted);
        assert_eq!(allowed(u64::MAX), wanted);
    });
}

#[test]
fn log_behind_the_file_continues_after_the_file() {
    simulate(async {
        for (flushed, log, purged, rest) in [
            (None, 0..10, None, 9),
            (Some(3), 0..10, None, 9),
            (Some(5), 0..10, Some(5), 9),
            // A snapshot was installed just before a power failure.
            (Some(20), 0..10, None, 20),
            (Some(20), 0..10, Some(5), 20),
        ] {
            let (aligned, group) = replica(flushed, log, purged).await;
            aligned.unwrap();
            assert_eq!(group.state().last.map(|last| last.index), Some(rest), "{flushed:?}");
        }
    });
}

/// Without the watchdog, both queues between openraft's core and its state machine would fill up.
#[test]
fn replica_resumes_after_applying_was_blocked_for_minutes() {
    const COMMITS: usize = 1100;
    simulate(async {
        let replica = single_replica().await;
        replica.fill_memory().await;
        let term = replica.group.leadership().term;
        for _ in 0..COMMITS {
            let group = replica.group.clone();
            EXEC.spawn(async move { group.propose(term, entry()).await });
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let group = replica.group.clone();
        let watch = EXEC.spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(500)).await;
                group.check_progress();
            }
        });
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(
            replica.status().0.state,
            ReplicaState::Silent,
            "the replica does not report itself as leader"
        );
        tokio::time::sleep(Duration::from_secs(600)).await;
        replica.flush().await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let written = replica.group.propose(term, entry());
        let written = tokio::time::timeout(Duration::from_secs(5), written).await;
        written.expect("the replica responds").expect("the replica is the leader");
        watch.abort();
    });
}
