//! Tests of snapshot transfers between two stores on a simulated network.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use nodenomad_machine::disk::sim::{PowerLoss, SimDisk};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::shard::evaluate::RULES;
use nodenomad_model::wire::{self as log_wire, entry::Kind, operation::Change};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Peer;
use nodenomad_net::rng::Rng;
use nodenomad_net::rpc::{ServeLimits, Service, serve};
use nodenomad_net::scheduler::{CpuUsage, Scheduler};
use nodenomad_net::transport::sim::SimNet;
use nodenomad_net::transport::{Address, Class, Connection, Transport};
use nodenomad_store::{CommittedEntry, CommittedPayload, MemoryBudget, RUN_SUFFIX, StoreError, StoreOptions};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::runs::{MANIFEST_MAX_BYTES, ManifestReply};
use super::stream::{CHUNK_BYTES, RESERVE_BYTES, STALL_TIMEOUT};
use super::*;
use crate::raft::transfers::Throttle;
use crate::raft::types::vote_from_wire;
use crate::replica::tests::simulate;

const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
const DIR: &str = "replica";
const TARGET: SnapshotTarget = SnapshotTarget { shard: ShardId(7), replica: 2, node: NodeId(2) };
const VOTE: log_wire::Vote = log_wire::Vote { term: 1, replica: 1, committed: true };
/// A filled store has this many flushes, each of a little more than one chunk.
const FLUSHES: u64 = 3;
const FLUSH_KEYS: u64 = 30;
const VALUE_BYTES: usize = 10_000;

/// Receives an offered snapshot, installs it if the offer has a log id, and reports the result.
struct Receiver {
    store: Store,
    results: mpsc::UnboundedSender<Result<PathBuf, TransferError>>,
}

/// A sender with flushed rows, connected to a receiver.
struct Pair {
    source: Store,
    source_disk: SimDisk,
    target: Store,
    target_disk: SimDisk,
    peers: Peers,
    metrics: TransferMetrics,
    transfers: OutgoingTransfers,
    rate_limiter: RateLimiter,
    results: mpsc::UnboundedReceiver<Result<PathBuf, TransferError>>,
}

/// What a sender of runs sends.
#[derive(Clone)]
struct RunTransfer {
    offer: wire::SnapshotOffer,
    manifest: Vec<u8>,
    files: Vec<Vec<u8>>,
}

impl Service for Receiver {
    fn call(&self, _: &Arc<dyn Connection>, _: u16, _: Bytes) -> BoxFuture<'static, Bytes> {
        unreachable!("only streams are opened here")
    }

    fn stream(
        &self,
        _: &Arc<dyn Connection>,
        _: u16,
        head: Bytes,
        mut frames: FrameStream,
    ) -> BoxFuture<'static, ()> {
        let (store, results) = (self.store.clone(), self.results.clone());
        Box::pin(async move {
            let offer = wire::SnapshotOffer::decode(head).unwrap();
            let received = receive(&store, &offer, &mut frames).await;
            if let (Ok(path), Some(last)) = (&received, offer.last) {
                store.install(path, &last).await.unwrap();
            }
            let failure = received.as_ref().err().map(ToString::to_string);
            let failure = failure.map(|message| wire::PeerFailure { message, ..Default::default() });
            let reply = wire::SnapshotReply { vote: offer.vote, failure };
            // The sender may be gone.
            let _ = frames.send(reply.encode_to_vec().into()).await;
            let _ = frames.finish().await;
            let _ = results.send(received);
        })
    }
}

fn open(disk: &SimDisk, scheduler: Arc<Scheduler>) -> Store {
    let mut options = StoreOptions::new(MemoryBudget::new(1 << 30));
    options.scheduler = scheduler;
    Store::create_or_open(Arc::new(disk.clone()), Path::new(DIR), TARGET.shard, EXEC, options).unwrap()
}

fn apply(store: &Store, payload: CommittedPayload) {
    let index = store.applied().0.map_or(0, |id| id.index + 1);
    store.apply(vec![CommittedEntry { log_id: log_wire::LogId { term: 1, index }, payload }]).unwrap();
}

fn entry(kind: Kind) -> CommittedPayload {
    CommittedPayload::Normal(log_wire::Entry { rules: RULES, kind: Some(kind) }.encode_to_vec().into())
}

/// Writes incompressible values.
fn write(store: &Store, keys: Range<u64>, value_bytes: usize) {
    let stamp = store.state(|state| state.highest_stamp).plus(1).0;
    let put = |n: u64| {
        let mut value = vec![0; value_bytes];
        blake3::Hasher::new().update(&n.to_be_bytes()).finalize_xof().fill(&mut value);
        let change = Some(Change::Put(log_wire::Put { value: value.into(), ..Default::default() }));
        let key = Key::from_name(format!("{n:04}").as_bytes()).unwrap().to_bytes();
        log_wire::Operation { key, condition: None, change }
    };
    let identity =
        log_wire::Identity { client: 1, sequence: stamp, first_seen: stamp - 1, lowest_awaited: stamp };
    let operations = keys.map(put).collect();
    let writes = vec![log_wire::Write { identity: Some(identity), operations, ..Default::default() }];
    apply(store, entry(Kind::Batch(log_wire::Batch { stamp, ceiling: stamp, writes, ..Default::default() })));
}

/// Creates a store with `flushes` flushes.
async fn filled(disk: &SimDisk, flushes: u64) -> Store {
    fill(open(disk, Arc::default()), flushes).await
}

async fn fill(store: Store, flushes: u64) -> Store {
    let members = vec![log_wire::Member { replica: 1, node: 1 }];
    let configs = vec![log_wire::VoterSet { replicas: vec![1] }];
    apply(&store, CommittedPayload::Membership(log_wire::Membership { log_id: None, configs, members }));
    let (start, stamp) = (Key::FIRST_USER.to_bytes(), Timestamp::from_ms(1_000).0);
    apply(&store, entry(Kind::Genesis(log_wire::Genesis { start, end: Bytes::new(), stamp })));
    for n in 0..flushes {
        write(&store, n * FLUSH_KEYS..(n + 1) * FLUSH_KEYS, VALUE_BYTES);
        store.flush(|| async { io::Result::Ok(()) }).await.unwrap();
    }
    store
}

impl Pair {
    /// The receiver has the sender's first flush.
    async fn new() -> Pair {
        Pair::with_schedulers(Default::default()).await
    }

    async fn with_schedulers([sending, receiving]: [Arc<Scheduler>; 2]) -> Pair {
        let (source_disk, target_disk) = (SimDisk::new(), SimDisk::new());
        let source = fill(open(&source_disk, sending), FLUSHES).await;
        let target = fill(open(&target_disk, receiving), 1).await;
        let net = SimNet::new(Rng::from_seed(1));
        let peers =
            Peers::new(Arc::new(net.transport("a:1", Peer::Node(NodeId(1)))), EXEC, Rng::from_seed(2));
        peers.set_address(TARGET.node, Address("b:1".to_owned()));
        let listener = net.transport("b:1", Peer::Node(TARGET.node));
        let (reported, results) = mpsc::unbounded_channel();
        let receiver = Arc::new(Receiver { store: target.clone(), results: reported });
        EXEC.spawn(async move {
            let accepted = listener.accept().await.unwrap();
            serve(accepted, receiver, EXEC, ServeLimits::for_class(Class::Bulk), Arc::default()).await;
        });
        let rate_limiter = RateLimiter::new(watch::channel(Settings::default()).1);
        let (metrics, transfers) = Default::default();
        Pair { source, source_disk, target, target_disk, peers, metrics, transfers, rate_limiter, results }
    }

    fn sender(&self) -> SnapshotSender<'_> {
        let Pair { source, peers, metrics, transfers, rate_limiter, .. } = self;
        SnapshotSender { peers, store: source, metrics, transfers, rate_limiter, to: TARGET }
    }

    async fn send(&self) -> Result<Vote, TransferError> {
        self.sender().send(&vote_from_wire(&VOTE)).await
    }

    /// Keeps the transfer paused for longer than the stall timeout.
    async fn pause(&self) {
        for _ in 0..2 * STALL_TIMEOUT.as_secs() {
            self.transfers.throttle(Some(Throttle { replica: TARGET.replica, bytes_per_s: 0 }));
            sleep(Duration::from_secs(1)).await;
        }
        self.transfers.throttle(None);
    }

    /// Sends arbitrary frames, and returns the receiver's result. If `ends` is true, the stream is finished properly.
    async fn send_frames(
        &mut self,
        offer: wire::SnapshotOffer,
        frames: Vec<Vec<u8>>,
        ends: bool,
    ) -> Result<PathBuf, TransferError> {
        let mut stream = self.sender().open(offer).await.unwrap().stream;
        for frame in frames {
            // The receiver may already have rejected the transfer.
            if stream.send(frame.into()).await.is_err() {
                break;
            }
        }
        if ends {
            let _ = stream.finish().await;
        } else {
            // Let the chunks arrive first, because a stream reset could overtake them.
            sleep(Duration::from_secs(1)).await;
            drop(stream);
        }
        self.results.recv().await.unwrap()
    }

    async fn send_runs(&mut self, transfer: RunTransfer, ends: bool) -> Result<PathBuf, TransferError> {
        let files = transfer.files.concat();
        let frames = transfer.manifest.chunks(100).chain(files.chunks(CHUNK_BYTES)).map(<[u8]>::to_vec);
        self.send_frames(transfer.offer, frames.collect(), ends).await
    }

    /// A valid transfer of the sender's runs.
    async fn run_transfer(&self) -> RunTransfer {
        let mut export = self.source.export_runs().await.unwrap();
        let (mut files, mut buffer) = (Vec::new(), vec![0; 2 * CHUNK_BYTES]);
        while let bytes @ 1.. = export.read(&mut buffer).unwrap() {
            files.push(buffer[..bytes].to_vec());
        }
        assert_eq!(files.len() as u64, FLUSHES);
        let bytes = (export.manifest.len() + files.concat().len()) as u64;
        let digest = ManifestDigest::of(&export.manifest).encode();
        let offer = self.sender().offer(&vote_from_wire(&VOTE), &export.state, bytes, digest);
        RunTransfer { offer, manifest: export.manifest.to_vec(), files }
    }

    /// Asserts that the transfer is reported as complete, and that the receiver has the rows after a power cut.
    async fn assert_installed(&self) {
        let [(_, progress)] = self.transfers.progress()[..] else { panic!("there is one receiver") };
        assert_eq!((progress.bytes, self.metrics.bytes.get()), (progress.total_bytes, progress.total_bytes));
        let disk = self.target_disk.power_cut_with(PowerLoss::All, &Rng::from_seed(1));
        let digest = open(&disk, Arc::default()).digest().await.unwrap();
        assert_eq!((digest, digest.keys), (self.source.digest().await.unwrap(), FLUSHES * FLUSH_KEYS));
    }
}

#[test]
fn received_runs_are_installed_durably() {
    simulate(async {
        let pair = Pair::new().await;
        assert_eq!(pair.send().await.unwrap(), vote_from_wire(&VOTE));
        pair.assert_installed().await;
    });
}

#[test]
fn rejection_reveals_a_damaged_file_of_the_sender() {
    // With the rate limit, the receiver stops reading while the sender is still writing.
    for (damaged, bytes_per_s) in
        [(0, 0), (0, CHUNK_BYTES as u64), (FLUSHES as usize - 1, CHUNK_BYTES as u64)]
    {
        simulate(async {
            let mut pair = Pair::new().await;
            let settings = Settings { migration_bytes_per_s: bytes_per_s, ..Settings::default() };
            pair.rate_limiter = RateLimiter::new(watch::channel(settings).1);
            let mut names = pair.source_disk.list(Path::new(DIR)).unwrap();
            names.retain(|name| name.ends_with(RUN_SUFFIX));
            let file = pair.source_disk.open(&Path::new(DIR).join(&names[damaged]), false).unwrap();
            file.write_at(5000, b"damage").unwrap();
            let sent = pair.send().await;
            let is_found = matches!(sent, Err(TransferError::Copy(StoreError::Damaged { .. })));
            assert!(is_found && pair.source.is_damaged(), "file {damaged} of {names:?}: {sent:?}");
            assert!(!pair.target.is_damaged());
            assert_eq!(pair.target.digest().await.unwrap().keys, FLUSH_KEYS);
        });
    }
}

#[test]
fn transfer_waits_for_the_copy_class_of_each_node() {
    for busy in 0..2 {
        simulate(async {
            let usage = CpuUsage { capacity: 0.006, is_quota: true, used: 0.006, unused: 0.0 };
            let mut schedulers: [Arc<Scheduler>; 2] = Default::default();
            schedulers[busy] = Scheduler::new(Box::new(move |_| usage));
            let pair = Pair::with_schedulers(schedulers.clone()).await;
            // The cost of a connection. At a sixth of the node's capacity, it takes two seconds.
            schedulers[busy].lane(EXEC, WorkClass::Copy).charge(Duration::from_millis(2));
            sleep(Duration::from_secs(1)).await;
            let begin = Instant::now();
            pair.send().await.unwrap();
            assert!((2..7).contains(&begin.elapsed().as_secs()), "{:?}", begin.elapsed());
            pair.assert_installed().await;
        });
    }
}

#[test]
fn offer_of_a_tree_file_is_refused() {
    simulate(async {
        let pair = Pair::new().await;
        let names = pair.target_disk.list(Path::new(DIR)).unwrap();
        let digest = Bytes::copy_from_slice(blake3::hash(b"a B-tree").as_bytes());
        let offer = wire::SnapshotOffer { digest, ..pair.run_transfer().await.offer };
        let reply: wire::SnapshotReply = pair.sender().open(offer).await.unwrap().response().await.unwrap();
        assert_eq!(reply.failure.unwrap().message, TransferError::TreeFile.to_string());
        assert_eq!(pair.target_disk.list(Path::new(DIR)).unwrap(), names);
    });
}

#[test]
fn runs_that_differ_from_the_offer_are_rejected() {
    type Forgery = fn(&mut RunTransfer);
    let forgeries: [(&str, Forgery); 12] = [
        ("the manifest is corrupt", |sent| sent.manifest[50] ^= 1),
        ("the manifest is longer than offered", |sent| sent.manifest.push(0)),
        ("the stream ends within the manifest", |sent| (sent.manifest, sent.files) = (vec![1], Vec::new())),
        ("the manifest cannot be decoded", |sent| {
            sent.manifest = vec![0xff; 20];
            sent.offer.digest = ManifestDigest::of(&sent.manifest).encode();
        }),
        ("the manifest exceeds the size limit", |sent| {
            let mut digest = ManifestDigest::of(&sent.manifest);
            digest.bytes = MANIFEST_MAX_BYTES + 1;
            sent.offer.digest = digest.encode();
        }),
        ("the files are larger than offered", |sent| sent.offer.bytes -= 1),
        ("the snapshot exceeds the size limit", |sent| sent.offer.bytes = FILE_MAX_BYTES + 1),
        ("a file is corrupt", |sent| sent.files[1][5000] ^= 1),
        ("two files are swapped", |sent| sent.files.swap(1, 2)),
        ("a file is omitted", |sent| _ = sent.files.remove(1)),
        ("the last file is truncated", |sent| _ = sent.files[2].pop()),
        ("a byte follows the last file", |sent| sent.files[2].push(0)),
    ];
    simulate(async {
        for (what, forge) in forgeries {
            // A new receiver, because the last one keeps the files that were intact.
            let mut pair = Pair::new().await;
            let mut transfer = pair.run_transfer().await;
            forge(&mut transfer);
            let received = pair.send_runs(transfer, true).await;
            let is_rejected = matches!(
                received,
                Err(TransferError::Malformed(_) | TransferError::Import(StoreError::Mismatch(_)))
            );
            assert!(is_rejected, "{what}: {received:?}");
            assert_eq!(pair.target.digest().await.unwrap().keys, FLUSH_KEYS, "{what}");
        }
        let mut pair = Pair::new().await;
        pair.target_disk.leave_free(RESERVE_BYTES);
        let refused = pair.send().await;
        assert!(matches!(refused, Err(TransferError::Refused(_))), "no disk space: {refused:?}");
        assert!(matches!(pair.results.recv().await, Some(Err(TransferError::Stream(_)))));
        pair.target_disk.set_capacity(u64::MAX);
        let unchanged = pair.run_transfer().await;
        pair.send_runs(unchanged, true).await.unwrap();
    });
}

#[test]
fn interrupted_transfer_resumes_after_the_complete_files() {
    simulate(async {
        let mut pair = Pair::new().await;
        let mut transfer = pair.run_transfer().await;
        let bytes = transfer.offer.bytes;
        transfer.files.pop();
        transfer.files[1].truncate(CHUNK_BYTES / 2);
        let arrived_bytes = transfer.files.concat().len() as u64;
        let interrupted = pair.send_runs(transfer.clone(), false).await;
        assert!(matches!(interrupted, Err(TransferError::Stream(_))), "{interrupted:?}");

        pair.target_disk.leave_free(RESERVE_BYTES + bytes - arrived_bytes);
        assert!(!has_space(&pair.target_disk, None, bytes).await.unwrap());
        assert!(has_space(&pair.target_disk, Some(&pair.target), bytes).await.unwrap());
        assert!(!has_space(&pair.target_disk, Some(&pair.target), bytes + 1).await.unwrap());

        let mut sender = pair.sender().open(transfer.offer).await.unwrap();
        sender.stream.send(transfer.manifest.into()).await.unwrap();
        assert_eq!(sender.response::<ManifestReply>().await.unwrap().missing, [1, 2]);
        drop(sender);
        assert!(pair.results.recv().await.unwrap().is_err());
        pair.send().await.unwrap();
        pair.assert_installed().await;
    });
}

#[test]
fn pause_outlasts_the_stall_timeout() {
    // The pause begins before the first chunk, or between two chunks of the files.
    for after_ms in [0, 1000] {
        simulate(async {
            let mut pair = Pair::new().await;
            let settings = Settings { migration_bytes_per_s: CHUNK_BYTES as u64, ..Settings::default() };
            pair.rate_limiter = RateLimiter::new(watch::channel(settings).1);
            let pause = async {
                if after_ms > 0 {
                    sleep(Duration::from_millis(after_ms)).await;
                }
                pair.pause().await;
                pair.transfers.progress()[0].1
            };
            let (paused, sent) = futures_util::future::join(pause, pair.send()).await;
            assert_eq!(paused.bytes > 0, after_ms > 0, "{paused:?}");
            assert!(paused.bytes < paused.total_bytes, "{paused:?}");
            sent.unwrap();
            pair.assert_installed().await;
        });
    }
}

#[test]
fn paused_transfer_releases_its_runs_when_the_disk_fills_up() {
    simulate(async {
        let pair = Pair::new().await;
        let fill = async {
            sleep(Duration::from_secs(5)).await;
            pair.source_disk.leave_free(RESERVE_BYTES - 1);
        };
        let ((), (), sent) = futures_util::future::join3(pair.pause(), fill, pair.send()).await;
        assert!(matches!(sent, Err(TransferError::Evicted)), "{sent:?}");
        // Without a pause, a node with a full disk can still send its shards away.
        pair.send().await.unwrap();
        pair.assert_installed().await;
    });
}

#[test]
fn installation_of_a_large_snapshot_may_outlast_the_stall_timeout() {
    simulate(async {
        let mut pair = Pair::new().await;
        let settings = Settings { migration_bytes_per_s: 2 << 20, ..Settings::default() };
        pair.rate_limiter = RateLimiter::new(watch::channel(settings).1);
        for n in 0..6 {
            write(&pair.source, n..n + 1, 1 << 20);
        }
        pair.source.flush(|| async { io::Result::Ok(()) }).await.unwrap();
        // The installation waits for this flush, which begins while the files are being sent.
        write(&pair.target, 0..1, VALUE_BYTES);
        let slow_flush = async {
            sleep(Duration::from_secs(1)).await;
            let log_synced = || async {
                sleep(STALL_TIMEOUT + Duration::from_secs(5)).await;
                io::Result::Ok(())
            };
            pair.target.flush(log_synced).await
        };
        let begin = Instant::now();
        let send = async { pair.send().await.map(|_| begin.elapsed()) };
        let (flushed, sent) = futures_util::future::join(slow_flush, send).await;
        flushed.unwrap();
        assert!(sent.unwrap() > STALL_TIMEOUT + Duration::from_secs(5));
        pair.assert_installed().await;
    });
}

#[test]
fn only_large_memtables_are_flushed_for_a_new_replica() {
    simulate(async {
        let disk = SimDisk::new();
        let store = filled(&disk, 1).await;
        let flush = || flush_for_new_replica(&store, || async { Ok(()) });
        write(&store, 0..1, VALUE_BYTES);
        assert!(!flush().await);
        for n in 0..(FLUSH_MIN_BYTES >> 20) as u64 {
            write(&store, n..n + 1, 1 << 20);
        }
        disk.leave_free(RESERVE_BYTES);
        assert!(!flush().await, "the flush would use the reserve");
        disk.set_capacity(u64::MAX);
        assert!(flush().await);
        assert_eq!(store.flushed(), store.applied().0);
    });
}

#[test]
fn snapshot_after_a_split_lacks_the_rows_of_the_child() {
    simulate(async {
        let store = filled(&SimDisk::new(), FLUSHES).await;
        let whole_bytes = store.export_runs().await.unwrap().file_bytes();
        let membership = Some(log_wire::Membership {
            log_id: Some(log_wire::LogId::default()),
            configs: vec![log_wire::VoterSet { replicas: vec![11] }],
            members: vec![log_wire::Member { replica: 11, node: 1 }],
        });
        let epoch = store.state(|state| state.epoch);
        let at = Key::from_name(b"0040").unwrap().to_bytes();
        apply(&store, entry(Kind::Split(log_wire::Split { epoch, at, child: 8, membership, leader: 11 })));
        apply(&store, entry(Kind::Settled(log_wire::SplitComplete { child: 8 })));
        assert!(flush_for_new_replica(&store, || async { Ok(()) }).await);
        assert!(store.export_runs().await.unwrap().file_bytes() < whole_bytes / 2);
    });
}

#[test]
fn transfer_ends_when_its_remainder_no_longer_fits() {
    simulate(async {
        let mut pair = Pair::new().await;
        let settings = Settings { migration_bytes_per_s: CHUNK_BYTES as u64, ..Settings::default() };
        pair.rate_limiter = RateLimiter::new(watch::channel(settings).1);
        let fill = async {
            sleep(Duration::from_secs(1)).await;
            pair.target_disk.leave_free(RESERVE_BYTES);
        };
        let ((), sent) = futures_util::future::join(fill, pair.send()).await;
        assert!(sent.is_err());
        assert!(fits(&pair.target_disk, 0).unwrap(), "the reserve is still free");
        pair.target_disk.set_capacity(u64::MAX);
        pair.send().await.unwrap();
        pair.assert_installed().await;
    });
}
