//! # Rollback and clone detection with incarnation numbers
//!
//! A node whose disk was restored from an older copy has forgotten votes and entries that other nodes rely
//! on. With one other member down, it could elect a leader that lacks acknowledged writes. Two processes
//! running on copies of one disk would vote twice under one name. A node cannot detect either case by itself,
//! so the other nodes remember its incarnation and log position ([`Incarnation`]). They report both in the
//! handshake, before any vote or entry is exchanged ([`super::handshake`]).
//!
//! ```text
//! n1 (just started)                                      n2
//!   "I am incarnation 7, started at log position 900;
//!    I last saw you as incarnation 3, at 400"  ------->   checks itself; remembers n1
//!   checks itself                              <-------   "I am incarnation 3, at 410;
//!   900 < 1200: stops permanently                          I last saw you as 7, at 1200"
//! ```
//!
//! | file | contents | when it is durable |
//! |---|---|---|
//! | `life` | the incarnation number, its starting log position, whether a peer has confirmed it, any reason why it must be the last, and a position that the log has reached | before any peer learns of the incarnation; log progress is reported only once a confirmation is durable |
//! | `lives.json` | the incarnation and log position of every other node | within 1 s of seeing a new incarnation; log positions every 10 s |
//!
//! A start that contacts no peer does not count as progress. It keeps the starting position of the first such
//! start, because otherwise a rolled-back disk would pass the check after a few restarts. A node that knows
//! that it has lost its whole log starts a new log generation: its replicas have been abandoned, and no other
//! node relies on them ([`nodenomad_wal`]). A node that has lost part of its log counts as having reached the
//! end of the newest segment that it knows of.
//!
//! A copy of an idle node's disk is not behind, and looks like a restart. [`super::copies`] keeps it from replacing the
//! running original.
//!
//! ## An older copy of the log
//!
//! If only the log is rolled back, the node detects that by itself ([`is_log_outdated`]). Every start begins a segment,
//! which `life` records before the node serves, so a copy of a stopped node's log is outdated by the next start. For a
//! log on a separate disk, `life` also follows the durable position in the background, which covers snapshots of a
//! running node.
//!
//! ## Crash safety
//!
//! - `life` records only log positions that are durable, so the node's own log always reaches them.
//! - After `life` was incremented, before any peer learned of it: one incarnation number is skipped.
//! - After a peer's confirmation, before `life` records it: peers know only this incarnation's starting
//!   position, and the next incarnation starts at or after it.
//! - Before `lives.json` is written: this node forgets its latest observations, but the other nodes have them
//!   too.
//!
//! ## Invariants and what guards each
//!
//! - A node that restarts on its own disk is never rejected: guarded by
//!   `tests::restart_on_the_same_disk_is_always_accepted`.
//! - A rolled-back disk is detected before the node votes, however often it is restarted: guarded by
//!   `cluster::expelled::rolled_back_disk_loses_no_write`, `tests::isolated_restarts_do_not_hide_a_rollback`,
//!   `tests::detected_clone_cannot_start_again`.
//! - An older copy of the log is refused, and the node's own log never is: guarded by
//!   `tests::only_an_older_copy_of_the_log_is_outdated`, `tests::own_log_is_accepted_after_a_power_cut_at_every_step`.
//! - Of two processes with the same node ID, one stops: guarded by
//!   `cluster::expelled::one_of_two_clones_of_a_node_stops`.
//!
//! Detecting the rollback of a whole disk requires at least one contacted peer that remembers the node. It does not work
//! for a single node, or if too many disks were rolled back together.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::{Disk, is_out_of_space};
use nodenomad_machine::member::{read_file, write_file};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::incarnation::Incarnation;
use nodenomad_net::exec::Exec;
use nodenomad_wal as wal;
use nodenomad_wal::{Wal, segment_end, segment_of, segment_start};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// The file that holds this node's incarnation. It is one sector, overwritten in place, so updates are atomic
/// and need no space on a full disk.
const FILE: &str = "life";
const SECTOR: usize = 512;
/// The file that holds the last known incarnations of other nodes.
const PEERS_FILE: &str = "lives.json";
/// How often to check for observations that need persisting.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the log positions of other nodes are persisted.
const PERSIST_INTERVAL: Duration = Duration::from_secs(10);

/// The contents of the `life` file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct IncarnationRecord {
    number: u64,
    log: u64,
    began_at: u64,
    /// A peer has completed a handshake with this incarnation and found nothing wrong.
    met: bool,
    /// Why the node must never start again.
    ended: Option<String>,
    /// A position up to which the log has been durable, or 0.
    #[serde(default)]
    reached: u64,
    /// When an operator last accepted a rollback of all disks, in milliseconds since 1970, or 0.
    #[serde(default)]
    restored_ms: u64,
}

/// Why a node cannot start a new incarnation.
#[derive(Debug, thiserror::Error)]
pub enum IncarnationError {
    #[error("cannot persist the node's incarnation number")]
    Disk(#[from] io::Error),
    /// An earlier incarnation was found to be behind what other nodes had seen.
    #[error("{0}")]
    Outdated(String),
}

/// This node's incarnation, and the last known incarnations of other nodes.
pub struct IncarnationTracker {
    disk: Arc<dyn Disk>,
    wal: Wal,
    nonce: u64,
    own: Mutex<IncarnationRecord>,
    /// Orders the writes of `life`. It is locked while `own` is, and can outlast that lock.
    writing: Mutex<()>,
    peers: Mutex<PeerIncarnations>,
}

#[derive(Default)]
struct PeerIncarnations {
    seen: BTreeMap<NodeId, Incarnation>,
    /// The nodes that this process has accepted.
    met: BTreeSet<NodeId>,
    /// A new incarnation has been seen and not yet persisted.
    is_new: bool,
    has_changed: bool,
}

impl IncarnationTracker {
    /// Starts the next incarnation. The random `nonce` distinguishes it from one with the same number on a
    /// clone of this disk.
    pub fn begin(disk: Arc<dyn Disk>, wal: Wal, nonce: u64) -> Result<IncarnationTracker, IncarnationError> {
        let last = read(&*disk)?;
        if last.is_none() && disk.exists(Path::new(FILE))? {
            tracing::warn!(
                "the incarnation file is damaged; deriving the incarnation number from the write-ahead log"
            );
        }
        if let Some(why) = last.as_ref().and_then(|last| last.ended.clone()) {
            return Err(IncarnationError::Outdated(why));
        }
        // If the log is damaged, the whole newest segment may have been written, and the replicas that relied
        // on it have been abandoned. A copy that ends in an earlier segment is still detected as behind,
        // however damaged it is.
        let found = match wal.damage().is_empty() {
            true => wal.recovered_position(),
            false => segment_end(wal.recovered_position()),
        };
        let restored_ms = last.as_ref().map_or(0, |last| last.restored_ms);
        let own = match last {
            // The whole log is lost, and the replicas that relied on it have been abandoned.
            Some(last) if segment_of(found) == 0 => IncarnationRecord {
                number: last.number + 1,
                log: last.log + 1,
                began_at: found,
                ..IncarnationRecord::default()
            },
            Some(last) => {
                let began_at = if last.met { found } else { last.began_at.min(found) };
                IncarnationRecord {
                    number: last.number + 1,
                    log: last.log,
                    began_at,
                    ..IncarnationRecord::default()
                }
            }
            // An older release ran here, or the file was lost. Every start created a log segment, so the
            // segment number bounds the number of starts.
            None => IncarnationRecord {
                number: segment_of(found) + 1,
                began_at: found,
                ..IncarnationRecord::default()
            },
        };
        let own = IncarnationRecord { reached: segment_start(wal.durable_position()), restored_ms, ..own };
        let own = match write(&*disk, &own) {
            Err(error) if is_out_of_space(&error) => {
                tracing::warn!(
                    "no disk space to persist the node's incarnation number; it is not reported to other nodes"
                );
                IncarnationRecord::default()
            }
            written => written.map(|()| own)?,
        };
        let peers = read_file(&*disk, Path::new(PEERS_FILE))?;
        let seen = peers.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let peers = Mutex::new(PeerIncarnations { seen, ..PeerIncarnations::default() });
        Ok(IncarnationTracker { disk, wal, nonce, own: Mutex::new(own), writing: Mutex::new(()), peers })
    }

    /// The incarnation to report to peers, or `None` if it could not be persisted.
    pub fn own(&self) -> Option<Incarnation> {
        let own = self.own.lock();
        let incarnation = self.current(&own);
        // Until a confirmation is persisted, the next incarnation may start at the same position as this one.
        let reaches = if own.met { incarnation.reaches } else { incarnation.began_at };
        (own.number > 0).then_some(Incarnation { reaches, ..incarnation })
    }

    /// The time of the last [`accept_rollback`], or 0.
    pub fn restored_ms(&self) -> u64 {
        self.own.lock().restored_ms
    }

    /// The last known incarnation and log position of another node.
    pub fn seen(&self, node: NodeId) -> Option<Incarnation> {
        self.peers.lock().seen.get(&node).copied()
    }

    /// Whether `seen` is another process that has taken this node's place since this process met node `from`.
    pub fn is_later_copy(&self, from: NodeId, seen: Incarnation) -> bool {
        let is_later = self.own().is_some_and(|own| own.drawn != seen.drawn && own.number <= seen.number);
        is_later && self.peers.lock().met.contains(&from)
    }

    /// Compares this incarnation with what node `from` has seen of this node. If this node is behind,
    /// persists and returns the reason why it must never start again.
    pub fn check_own(&self, from: NodeId, seen: Incarnation) -> Result<(), String> {
        let mut own = self.own.lock();
        if own.number == 0 || !self.current(&own).is_behind(&seen) {
            return Ok(());
        }
        let evidence = match own.number == seen.number && self.nonce != seen.drawn {
            true => "another process with this node's identity: the disk is a copy",
            false => {
                "a later state of this node than its disk holds: the disk was restored from an older copy"
            }
        };
        let why = format!("{from} has seen {evidence}, or a copy of it runs elsewhere");
        self.update_record(&mut own, |own| own.ended = Some(why.clone()));
        Err(why)
    }

    /// Records that a peer that tracks incarnations found nothing wrong with this one.
    pub fn mark_confirmed(&self) {
        let mut own = self.own.lock();
        if !own.met && own.number > 0 {
            self.update_record(&mut own, |own| own.met = true);
        }
    }

    /// Records the incarnation that another node reports. Returns false if it is behind what was seen
    /// earlier.
    pub fn observe_peer(&self, node: NodeId, incarnation: Option<Incarnation>) -> bool {
        let Some(incarnation) = incarnation else { return true };
        let mut peers = self.peers.lock();
        let seen = peers.seen.get(&node).copied();
        let is_same =
            seen.is_some_and(|seen| (seen.number, seen.drawn) == (incarnation.number, incarnation.drawn));
        if !is_same && seen.is_some_and(|seen| incarnation.is_behind(&seen)) {
            return false;
        }
        peers.met.insert(node);
        // Messages from one process can arrive out of order.
        if !is_same || seen.is_some_and(|seen| seen.reaches < incarnation.reaches) {
            peers.is_new |= !is_same;
            peers.has_changed = true;
            peers.seen.insert(node, incarnation);
        }
        true
    }

    /// Periodically persists the incarnations of other nodes. Returns an error message if the disk fails, and
    /// the node must then stop.
    pub async fn persist_peers(self: Arc<IncarnationTracker>) -> String {
        let mut persisted_at = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            let seen = {
                let mut peers = self.peers.lock();
                if !(peers.is_new || peers.has_changed && persisted_at.elapsed() >= PERSIST_INTERVAL) {
                    continue;
                }
                (peers.is_new, peers.has_changed) = (false, false);
                serde_json::to_vec(&peers.seen).expect("incarnations serialize to JSON")
            };
            persisted_at = Instant::now();
            match write_file(&*self.disk, Path::new(PEERS_FILE), &seen) {
                // The write is retried after the next change.
                Err(error) if is_out_of_space(&error) => {
                    tracing::warn!("no disk space to persist the incarnations of other nodes")
                }
                Err(error) => return format!("cannot persist the incarnations of other nodes: {error}"),
                Ok(()) => {}
            }
        }
    }

    /// Keeps recording how far the log is durable. No write waits for this.
    pub async fn follow_log(self: Arc<IncarnationTracker>, exec: Exec) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.own.lock().reached < self.wal.durable_position() {
                let tracker = self.clone();
                exec.blocking(move || tracker.record_log_position()).await;
            }
        }
    }

    /// Records how far the log is durable. Blocks. After a failure, the earlier position stays valid.
    pub fn record_log_position(&self) {
        let mut own = self.own.lock();
        own.reached = self.wal.durable_position();
        let (record, _writing) = (own.clone(), self.writing.lock());
        // Heartbeats read the record, and must not wait for the disk.
        drop(own);
        if record.number > 0
            && let Err(error) = write(&*self.disk, &record)
        {
            tracing::debug!(%error, "cannot record the position of the write-ahead log");
        }
    }

    fn current(&self, own: &IncarnationRecord) -> Incarnation {
        let reaches = self.wal.durable_position().max(own.began_at);
        Incarnation { number: own.number, drawn: self.nonce, log: own.log, began_at: own.began_at, reaches }
    }

    /// Updates the record. The change takes effect only if it can be persisted.
    fn update_record(&self, own: &mut IncarnationRecord, change: impl FnOnce(&mut IncarnationRecord)) {
        let mut changed = own.clone();
        change(&mut changed);
        let _writing = self.writing.lock();
        match write(&*self.disk, &changed) {
            Ok(()) => *own = changed,
            Err(error) => tracing::error!(%error, "cannot persist the node's incarnation record"),
        }
    }
}

/// Records why no node must ever start on this disk again. The reason is cut to fit the record.
pub(crate) fn retire(disk: &dyn Disk, why: &str) -> io::Result<()> {
    let ended = Some(why.chars().filter(char::is_ascii).take(SECTOR / 2).collect());
    write(disk, &IncarnationRecord { ended, ..read(disk)?.unwrap_or_default() })
}

/// Lets a stopped node run after the disks of all nodes were restored from snapshots. The node forgets what it has seen
/// of its peers, and records a cut of history if it is the first to lead the meta shard.
pub fn accept_rollback(disk: &dyn Disk, now_ms: u64) -> io::Result<()> {
    let last = read(disk)?.unwrap_or_default();
    write(disk, &IncarnationRecord { ended: None, restored_ms: now_ms, ..last })?;
    write_file(disk, Path::new(PEERS_FILE), b"{}")
}

/// Returns a position that the log of this data directory has reached, or 0 if none is recorded.
pub fn log_reached(disk: &dyn Disk) -> io::Result<u64> {
    Ok(read(disk)?.map_or(0, |record| record.reached))
}

/// Whether the log on `disk` is an older copy of the one that the data directory was last used with. Writes nothing. If
/// the files cannot be read, returns false and leaves the error to the code that opens them.
pub fn is_log_outdated(disk: &dyn Disk) -> bool {
    log_reached(disk).and_then(|reached| wal::ends_before(disk, Path::new("wal"), reached)).unwrap_or(false)
}

/// Reads the `life` file, which holds a checksum, a length, and JSON of that length.
fn read(disk: &dyn Disk) -> io::Result<Option<IncarnationRecord>> {
    let Some(bytes) = read_file(disk, Path::new(FILE))? else { return Ok(None) };
    Ok(bytes.split_first_chunk::<4>().and_then(|(sum, rest)| {
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let text = rest.get(..u32::from_le_bytes(*len) as usize)?;
        serde_json::from_slice(text).ok().filter(|_| u32::from_le_bytes(*sum) == crc32c::crc32c(text))
    }))
}

fn write(disk: &dyn Disk, record: &IncarnationRecord) -> io::Result<()> {
    let text = serde_json::to_vec(record).expect("the record serializes to JSON");
    let len = u32::try_from(text.len()).expect("the record is short");
    let mut sector = [crc32c::crc32c(&text).to_le_bytes(), len.to_le_bytes()].concat();
    sector.extend(text);
    assert!(sector.len() <= SECTOR, "the record must fit into one sector to be written atomically");
    sector.resize(SECTOR, 0);
    let is_new = !disk.exists(Path::new(FILE))?;
    let file = disk.open(Path::new(FILE), true)?;
    file.write_at(0, &sector)?;
    file.sync_data()?;
    if is_new { disk.sync_dir(Path::new("")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use nodenomad_machine::disk::sim::SimDisk;
    use nodenomad_net::rng::Rng;
    use nodenomad_wal::{GroupId, LogPoint, LogRecord, WalOptions};

    use super::*;

    const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
    const OTHER: NodeId = NodeId(2);

    /// Starts an incarnation on `disk`, with the random `nonce` that startup would generate.
    fn start(disk: &SimDisk, nonce: u64) -> Result<IncarnationTracker, IncarnationError> {
        IncarnationTracker::begin(Arc::new(disk.clone()), open_log(disk).unwrap(), nonce)
    }

    fn open_log(disk: &SimDisk) -> Result<Wal, wal::WalError> {
        disk.create_dir(Path::new("wal"))?;
        let options =
            WalOptions { segment_bytes: 64 << 10, reached: log_reached(disk)?, ..WalOptions::default() };
        Wal::open(Arc::new(disk.clone()), Path::new("wal"), EXEC, options)
    }

    async fn append(tracker: &IncarnationTracker, index: u64) {
        let entry = LogRecord { point: LogPoint { term: 1, index }, bytes: vec![7; 100].into() };
        let (done, written) = tokio::sync::oneshot::channel();
        let on_done = Box::new(move |result: io::Result<()>| done.send(result.is_ok()).unwrap());
        tracker.wal.group(GroupId(1)).append(vec![entry], on_done).await.unwrap();
        assert!(written.await.unwrap());
    }

    /// Simulates a handshake with a peer. Returns false if the node finds that it must stop.
    fn handshake(tracker: &IncarnationTracker, other: &mut Option<Incarnation>) -> bool {
        let is_accepted = other.is_none_or(|seen| tracker.check_own(OTHER, seen).is_ok());
        if is_accepted {
            tracker.mark_confirmed();
        }
        let own = tracker.own().unwrap();
        if other.is_none_or(|seen| !own.is_behind(&seen)) {
            *other = Some(own);
        }
        is_accepted
    }

    fn simulated<F: Future>(test: F) -> F::Output {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        tokio::task::LocalSet::new().block_on(&runtime, test)
    }

    #[test]
    fn restart_on_the_same_disk_is_always_accepted() {
        simulated(async {
            for seed in 0..20 {
                let (rng, mut disk, mut seen, mut index) = (Rng::from_seed(seed), SimDisk::new(), None, 0);
                for start_number in 0..12 {
                    let tracker = start(&disk, rng.number()).unwrap();
                    for _ in 0..rng.between(0, 4) {
                        index += 1;
                        append(&tracker, index).await;
                        assert!(
                            rng.between(0, 2) == 0 || handshake(&tracker, &mut seen),
                            "{seed}, {start_number}"
                        );
                    }
                    disk = disk.power_cut(&rng);
                }
            }
        });
    }

    #[test]
    fn isolated_restarts_do_not_hide_a_rollback() {
        simulated(async {
            let (disk, mut seen) = (SimDisk::new(), None);
            let tracker = start(&disk, 1).unwrap();
            append(&tracker, 1).await;
            assert!(handshake(&tracker, &mut seen));
            let old = disk.deep_copy();
            append(&tracker, 2).await;
            assert!(handshake(&tracker, &mut seen));
            for nonce in 2..9 {
                append(&start(&old, nonce).unwrap(), nonce).await;
            }
            assert!(!handshake(&start(&old, 9).unwrap(), &mut seen));
        });
    }

    /// Whether the log of `copy` is outdated for the data directory on `disk`.
    fn is_outdated_for(copy: &SimDisk, disk: &SimDisk) -> bool {
        let mixed = copy.deep_copy();
        write(&mixed, &read(disk).unwrap().unwrap()).unwrap();
        is_log_outdated(&mixed)
    }

    #[test]
    fn only_an_older_copy_of_the_log_is_outdated() {
        simulated(async {
            let disk = SimDisk::new();
            let tracker = start(&disk, 1).unwrap();
            append(&tracker, 1).await;
            tracker.wal.close().await;
            let stopped = disk.deep_copy();
            assert!(!is_outdated_for(&stopped, &disk));
            let tracker = Arc::new(start(&disk, 2).unwrap());
            assert!(is_outdated_for(&stopped, &disk));

            EXEC.spawn(tracker.clone().follow_log(EXEC));
            let running = disk.deep_copy();
            append(&tracker, 2).await;
            sleep(2 * CHECK_INTERVAL).await;
            assert!(is_outdated_for(&running, &disk) && !is_log_outdated(&disk));

            let damaged = disk.deep_copy();
            lose_newest(&damaged);
            assert!(!is_log_outdated(&damaged), "recovery reports the damage");
        });
    }

    #[test]
    fn own_log_is_accepted_after_a_power_cut_at_every_step() {
        simulated(async {
            for (steps, is_lost) in (0..40u32).flat_map(|steps| [(steps, false), (steps, true)]) {
                let (disk, rng) = (SimDisk::new(), Rng::from_seed(u64::from(steps)));
                for index in 1..=3 {
                    let tracker = start(&disk, index).unwrap();
                    append(&tracker, index).await;
                    tracker.record_log_position();
                }
                if is_lost {
                    disk.remove_dir(Path::new("wal")).unwrap();
                    disk.sync_dir(Path::new("")).unwrap();
                }
                let disk = disk.power_cut(&rng);
                disk.stop_after(steps);
                if let Ok(wal) = open_log(&disk)
                    && let Ok(tracker) = IncarnationTracker::begin(Arc::new(disk.clone()), wal, 4)
                {
                    tracker.record_log_position();
                }
                assert!(!is_log_outdated(&disk.power_cut(&rng)), "step {steps}, lost: {is_lost}");
            }
        });
    }

    /// Deletes the newest segment of the log.
    fn lose_newest(disk: &SimDisk) {
        let names = disk.list(Path::new("wal")).unwrap().into_iter();
        let newest = names.filter(|name| name.ends_with(".seg")).max().expect("there is a segment");
        disk.remove(&Path::new("wal").join(newest)).unwrap();
    }

    #[test]
    fn log_damage_does_not_hide_a_rollback() {
        simulated(async {
            let (disk, mut seen) = (SimDisk::new(), None);
            let tracker = start(&disk, 1).unwrap();
            append(&tracker, 1).await;
            assert!(handshake(&tracker, &mut seen));
            let old = disk.deep_copy();
            let tracker = start(&disk, 2).unwrap();
            append(&tracker, 2).await;
            // Only the second handshake reports the current log position to the peer.
            assert!(handshake(&tracker, &mut seen));
            assert!(handshake(&tracker, &mut seen));
            lose_newest(&old);
            assert!(!handshake(&start(&old, 3).unwrap(), &mut seen), "a damaged old copy is rejected");
            lose_newest(&disk);
            assert!(handshake(&start(&disk, 4).unwrap(), &mut seen), "the damaged current disk is accepted");
        });
    }

    #[test]
    fn delayed_report_is_not_a_rollback() {
        simulated(async {
            let tracker = start(&SimDisk::new(), 1).unwrap();
            let incarnation = |number, nonce, reaches| {
                Some(Incarnation { number, drawn: nonce, log: 0, began_at: 5, reaches })
            };
            assert!(
                tracker.observe_peer(OTHER, incarnation(2, 7, 20))
                    && tracker.observe_peer(OTHER, incarnation(2, 7, 10))
            );
            assert_eq!(tracker.seen(OTHER), incarnation(2, 7, 20));
            assert!(!tracker.observe_peer(OTHER, incarnation(1, 6, 30)), "an earlier process, or a clone");
            assert!(
                !tracker.observe_peer(OTHER, incarnation(2, 8, 30)),
                "a clone with the same incarnation number"
            );
            assert!(
                !tracker.observe_peer(OTHER, incarnation(3, 9, 30)),
                "it started before the last seen position"
            );
            assert_eq!(tracker.seen(OTHER), incarnation(2, 7, 20));
        });
    }

    #[test]
    fn detected_clone_cannot_start_again() {
        simulated(async {
            let (disk, mut seen) = (SimDisk::new(), None);
            let copy = disk.deep_copy();
            assert!(handshake(&start(&disk, 1).unwrap(), &mut seen));
            assert!(
                !handshake(&start(&copy, 2).unwrap(), &mut seen),
                "a clone with the same incarnation number"
            );
            let again = start(&copy, 3).err().unwrap();
            assert!(again.to_string().contains("a copy of it runs elsewhere"), "{again}");
            start(&disk, 3).unwrap();
        });
    }
}
