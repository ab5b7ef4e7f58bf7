//! # Is this disk the newest there is of this node?
//!
//! A node whose disk was put back to an older copy has forgotten votes and entries that others count on: with
//! one other member away it can elect a leader that lacks acknowledged writes. Two processes on copies of one
//! disk vote twice under one name. Neither can tell by itself, so the others remember how far each node has
//! come ([`Life`]), and tell it when they meet, before a vote or an entry passes ([`super::greeting`]).
//!
//! ```text
//! n1 (started)                                     n2
//!   "I am in life 7, which began at log place 900;
//!    you were in life 3, at 400"  ------------->   compares that with itself; remembers n1
//!   compares that with itself     <-------------   "I am in life 3, at 410; you were in life 7, at 1200"
//!   900 < 1200: stops for good
//! ```
//!
//! | file | what | durable before |
//! |---|---|---|
//! | `life` | the number of this life, where it began, whether it has met anybody, or why it is the last | anybody is told of this life; of what is written in it, only after it has met somebody |
//! | `lives.json` | how far each of the others has come | a second after a new life was seen; its place in the log every ten |
//!
//! Starts that meet nobody are no progress: each begins where the first of them began, or else a disk that
//! went back would pass after a few restarts. Who has lost the whole log, and knows it, begins another one:
//! its replicas were given up, and nobody counts on them ([`super::wal`]). Who has lost a part counts as
//! having come to the end of the newest segment that it knows of.
//!
//! ## Why each crash is safe
//!
//! - After `life` was raised, before anybody heard: a number is left out.
//! - After somebody was met, before `life` says so: of this life others know only where it began, and the
//!   next one begins there or behind it.
//! - Before `lives.json` is written: what was seen last is forgotten here; the others remember it, too.
//!
//! ## Invariants and what guards each
//!
//! - Who restarts on its own disk is never turned away: guarded by `tests::who_restarts_is_never_behind`.
//! - A disk that went back is recognised before it votes, however often it is started: guarded by
//!   `cluster::expelled::a_disk_that_was_put_back_loses_nothing`,
//!   `tests::many_lonely_starts_are_no_progress`, `tests::who_was_found_out_does_not_start_again`.
//! - Of two processes with one name one goes: guarded by `cluster::expelled::of_two_copies_one_stops`.
//!
//! Relies on one among those it meets remembering. Does not help a node that is alone, or where too many
//! disks went back together; programs of version 1 neither tell nor remember.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use nodenomad_model::id::NodeId;
use nodenomad_model::life::Life;

use super::disk::{Disk, lacks_room};
use super::member::{read_file, write_file};
use super::wal::{Wal, segment_end, segment_of};

/// Its own life. One sector, overwritten in place: it is there whole as before or as after, and takes no room
/// on a full disk.
const FILE: &str = "life";
const SECTOR: usize = 512;
/// What is remembered of the others.
const OTHERS_FILE: &str = "lives.json";
/// How often it is looked at whether there is something to remember.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often it is noted how far the others' logs reach.
const NOTE_EVERY: Duration = Duration::from_secs(10);

/// The file of its own life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    number: u64,
    log: u64,
    began_at: u64,
    /// Somebody was met in this life, and found nothing wrong.
    met: bool,
    /// Why there is to be no other life.
    ended: Option<String>,
}

/// Why a node cannot begin another life.
#[derive(Debug, thiserror::Error)]
pub enum LifeError {
    #[error("the number of this start cannot be noted")]
    Disk(#[from] io::Error),
    /// It was found to be behind what others had seen of it.
    #[error("{0}")]
    Ended(String),
}

/// This node's life, and what it remembers of the others'.
pub struct Lives {
    disk: Arc<dyn Disk>,
    wal: Wal,
    drawn: u64,
    own: Mutex<Record>,
    others: Mutex<Others>,
}

#[derive(Default)]
struct Others {
    seen: BTreeMap<NodeId, Life>,
    /// A life that is not noted yet.
    is_new: bool,
    has_changed: bool,
}

impl Lives {
    /// Begins the next life; `drawn` tells it from one that is begun alike on a copy of this disk.
    pub fn begin(disk: Arc<dyn Disk>, wal: Wal, drawn: u64) -> Result<Lives, LifeError> {
        let last = read(&*disk)?;
        if let Some(why) = last.as_ref().and_then(|last| last.ended.clone()) {
            return Err(LifeError::Ended(why));
        }
        // Where something is missing, all of the newest segment may have been written, and who relied on that
        // has been given up. A copy from an earlier segment is behind all the same, however damaged.
        let found = match wal.damage().is_empty() {
            true => wal.found_up_to(),
            false => segment_end(wal.found_up_to()),
        };
        let own = match last {
            // Whoever relied on the log that is gone has been given up.
            Some(last) if segment_of(found) == 0 => {
                Record { number: last.number + 1, log: last.log + 1, began_at: found, ..Record::default() }
            }
            Some(last) => {
                let began_at = if last.met { found } else { last.began_at.min(found) };
                Record { number: last.number + 1, log: last.log, began_at, ..Record::default() }
            }
            // An older program ran here, or the file was lost: each start began a segment of the log.
            None => Record { number: segment_of(found) + 1, began_at: found, ..Record::default() },
        };
        let own = match write(&*disk, &own) {
            Err(error) if lacks_room(&error) => {
                tracing::warn!("no room to note the number of this start: nobody is told of it");
                Record::default()
            }
            written => written.map(|()| own)?,
        };
        let others = read_file(&*disk, Path::new(OTHERS_FILE))?;
        let seen = others.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let others = Mutex::new(Others { seen, ..Others::default() });
        Ok(Lives { disk, wal, drawn, own: Mutex::new(own), others })
    }

    /// What the others are told; `None` if it could not be noted.
    pub fn own(&self) -> Option<Life> {
        let own = self.own.lock();
        let life = self.life(&own);
        // Before it is noted that somebody was met, the next life may begin where this one did.
        let reaches = if own.met { life.reaches } else { life.began_at };
        (own.number > 0).then_some(Life { reaches, ..life })
    }

    /// How far another node has come, as far as is known here.
    pub fn seen(&self, node: NodeId) -> Option<Life> {
        self.others.lock().seen.get(&node).copied()
    }

    /// Compares this life with what `from` has seen of this node. `Err`: why it is the last one; that is
    /// noted.
    pub fn judge(&self, from: NodeId, seen: Life) -> Result<(), String> {
        let mut own = self.own.lock();
        if own.number == 0 || !self.life(&own).is_behind(&seen) {
            return Ok(());
        }
        let why = format!(
            "{from} has seen more of this node than the disk knows: it was put back to an older copy, or a copy of it \
             runs elsewhere"
        );
        self.note(&mut own, |own| own.ended = Some(why.clone()));
        Err(why)
    }

    /// Somebody who remembers was met, and did not know better.
    pub fn met(&self) {
        let mut own = self.own.lock();
        if !own.met && own.number > 0 {
            self.note(&mut own, |own| own.met = true);
        }
    }

    /// Takes in what another node says of itself. False if it is behind what was seen of it.
    pub fn hear(&self, node: NodeId, life: Option<Life>) -> bool {
        // A program of version 1 says nothing.
        let Some(life) = life else { return true };
        let mut others = self.others.lock();
        let seen = others.seen.get(&node).copied();
        let is_same = seen.is_some_and(|seen| (seen.number, seen.drawn) == (life.number, life.drawn));
        if !is_same && seen.is_some_and(|seen| life.is_behind(&seen)) {
            return false;
        }
        // What one process says may come in another order.
        if !is_same || seen.is_some_and(|seen| seen.reaches < life.reaches) {
            others.is_new |= !is_same;
            others.has_changed = true;
            others.seen.insert(node, life);
        }
        true
    }

    /// Keeps what was seen of the others. Returns when the disk does not let it, with what there is to say:
    /// the node must stop.
    pub async fn remember(self: Arc<Lives>) -> String {
        let mut noted_at = Instant::now();
        loop {
            sleep(LOOK_EVERY).await;
            let seen = {
                let mut others = self.others.lock();
                if !(others.is_new || others.has_changed && noted_at.elapsed() >= NOTE_EVERY) {
                    continue;
                }
                (others.is_new, others.has_changed) = (false, false);
                serde_json::to_vec(&others.seen).expect("it has a JSON form")
            };
            noted_at = Instant::now();
            match write_file(&*self.disk, Path::new(OTHERS_FILE), &seen) {
                // Tried again when there is something new.
                Err(error) if lacks_room(&error) => tracing::warn!("no room to note how far other nodes are"),
                Err(error) => return format!("how far other nodes are cannot be noted: {error}"),
                Ok(()) => {}
            }
        }
    }

    fn life(&self, own: &Record) -> Life {
        let reaches = self.wal.reaches().max(own.began_at);
        Life { number: own.number, drawn: self.drawn, log: own.log, began_at: own.began_at, reaches }
    }

    /// What cannot be noted is not so.
    fn note(&self, own: &mut Record, change: impl FnOnce(&mut Record)) {
        let mut changed = own.clone();
        change(&mut changed);
        match write(&*self.disk, &changed) {
            Ok(()) => *own = changed,
            Err(error) => tracing::error!(%error, "this node's life cannot be noted"),
        }
    }
}

/// A checksum, the length of what follows, and JSON.
fn read(disk: &dyn Disk) -> io::Result<Option<Record>> {
    let Some(bytes) = read_file(disk, Path::new(FILE))? else { return Ok(None) };
    let record = bytes.split_first_chunk::<4>().and_then(|(sum, rest)| {
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let text = rest.get(..u32::from_le_bytes(*len) as usize)?;
        serde_json::from_slice(text).ok().filter(|_| u32::from_le_bytes(*sum) == crc32c::crc32c(text))
    });
    if record.is_none() {
        tracing::warn!(
            "the file with the number of the last start is damaged; the log tells how many there were"
        );
    }
    Ok(record)
}

fn write(disk: &dyn Disk, record: &Record) -> io::Result<()> {
    let text = serde_json::to_vec(record).expect("it has a JSON form");
    let len = u32::try_from(text.len()).expect("it is short");
    let mut sector = [crc32c::crc32c(&text).to_le_bytes(), len.to_le_bytes()].concat();
    sector.extend(text);
    assert!(sector.len() <= SECTOR, "it fits a sector, which is written whole");
    sector.resize(SECTOR, 0);
    let is_new = !disk.exists(Path::new(FILE))?;
    let file = disk.open(Path::new(FILE), true)?;
    file.write_at(0, &sector)?;
    file.sync_data()?;
    if is_new { disk.sync_dir(Path::new("")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::wal::{GroupId, LogPoint, Record as Entry, WalOptions};
    use nodenomad_net::chance::Chance;
    use nodenomad_net::exec::Exec;

    const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
    const OTHER: NodeId = NodeId(2);

    /// Starts on a disk; `drawn` as the start draws it.
    fn start(disk: &SimDisk, drawn: u64) -> Result<Lives, LifeError> {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        disk.create_dir(Path::new("wal")).unwrap();
        let options = WalOptions { segment_bytes: 64 << 10, ..WalOptions::default() };
        let wal = Wal::open(disk.clone(), Path::new("wal"), EXEC, options).unwrap();
        Lives::begin(disk, wal, drawn)
    }

    async fn append(lives: &Lives, index: u64) {
        let entry = Entry { point: LogPoint { term: 1, index }, bytes: vec![7; 100].into() };
        let (done, written) = tokio::sync::oneshot::channel();
        let told = Box::new(move |result: io::Result<()>| done.send(result.is_ok()).unwrap());
        lives.wal.group(GroupId(1)).append(vec![entry], told).await.unwrap();
        assert!(written.await.unwrap());
    }

    /// They greet each other as nodes do; false if the node finds that it may not go on.
    fn meet(lives: &Lives, other: &mut Option<Life>) -> bool {
        let judged = other.is_none_or(|seen| lives.judge(OTHER, seen).is_ok());
        if judged {
            lives.met();
        }
        let own = lives.own().unwrap();
        if other.is_none_or(|seen| !own.is_behind(&seen)) {
            *other = Some(own);
        }
        judged
    }

    fn simulated<F: Future>(test: F) -> F::Output {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        tokio::task::LocalSet::new().block_on(&runtime, test)
    }

    #[test]
    fn who_restarts_is_never_behind() {
        simulated(async {
            for seed in 0..20 {
                let (chance, mut disk, mut seen, mut index) =
                    (Chance::from_seed(seed), SimDisk::new(), None, 0);
                for start_number in 0..12 {
                    let lives = start(&disk, chance.number()).unwrap();
                    for _ in 0..chance.between(0, 4) {
                        index += 1;
                        append(&lives, index).await;
                        assert!(
                            chance.between(0, 2) == 0 || meet(&lives, &mut seen),
                            "{seed}, {start_number}"
                        );
                    }
                    disk = disk.power_cut(&chance);
                }
            }
        });
    }

    #[test]
    fn many_lonely_starts_are_no_progress() {
        simulated(async {
            let (disk, mut seen) = (SimDisk::new(), None);
            let lives = start(&disk, 1).unwrap();
            append(&lives, 1).await;
            assert!(meet(&lives, &mut seen));
            let old = disk.copy_of();
            append(&lives, 2).await;
            assert!(meet(&lives, &mut seen));
            for drawn in 2..9 {
                append(&start(&old, drawn).unwrap(), drawn).await;
            }
            assert!(!meet(&start(&old, 9).unwrap(), &mut seen));
        });
    }

    /// Loses the newest segment of the log.
    fn lose_newest(disk: &SimDisk) {
        let names = disk.list(Path::new("wal")).unwrap().into_iter();
        let newest = names.filter(|name| name.ends_with(".seg")).max().expect("there is a segment");
        disk.remove(&Path::new("wal").join(newest)).unwrap();
    }

    #[test]
    fn damage_hides_no_disk_that_went_back() {
        simulated(async {
            let (disk, mut seen) = (SimDisk::new(), None);
            let lives = start(&disk, 1).unwrap();
            append(&lives, 1).await;
            assert!(meet(&lives, &mut seen));
            let old = disk.copy_of();
            let lives = start(&disk, 2).unwrap();
            append(&lives, 2).await;
            // The second time it is told how far it has come.
            assert!(meet(&lives, &mut seen));
            assert!(meet(&lives, &mut seen));
            lose_newest(&old);
            assert!(!meet(&start(&old, 3).unwrap(), &mut seen), "it is older, and damaged");
            lose_newest(&disk);
            assert!(meet(&start(&disk, 4).unwrap(), &mut seen), "it is the newest there is, and damaged");
        });
    }

    #[test]
    fn what_comes_late_is_no_step_back() {
        simulated(async {
            let lives = start(&SimDisk::new(), 1).unwrap();
            let life = |number, drawn, reaches| Some(Life { number, drawn, log: 0, began_at: 5, reaches });
            assert!(lives.hear(OTHER, life(2, 7, 20)) && lives.hear(OTHER, life(2, 7, 10)));
            assert_eq!(lives.seen(OTHER), life(2, 7, 20));
            assert!(!lives.hear(OTHER, life(1, 6, 30)), "a process that is no more, or a copy");
            assert!(!lives.hear(OTHER, life(2, 8, 30)), "a copy started alike");
            assert!(!lives.hear(OTHER, life(3, 9, 30)), "it began before what was seen");
            assert_eq!(lives.seen(OTHER), life(2, 7, 20));
        });
    }

    #[test]
    fn who_was_found_out_does_not_start_again() {
        simulated(async {
            let (disk, mut seen) = (SimDisk::new(), None);
            let copy = disk.copy_of();
            assert!(meet(&start(&disk, 1).unwrap(), &mut seen));
            assert!(!meet(&start(&copy, 2).unwrap(), &mut seen), "started alike");
            let again = start(&copy, 3).err().unwrap();
            assert!(again.to_string().contains("a copy of it runs elsewhere"), "{again}");
            start(&disk, 3).unwrap();
        });
    }
}
