//! Those who wait for something to come to a key.
//!
//! Each door has a line a key, and only who is first in one of his lines looks: when something has come, and when he has
//! become the first. So the longest waiting is served first, and a crowd that waits costs nothing. Readers of streams take
//! nothing away, and each wants other entries: they all look.
//!
//! What is written through another node's door is heard of by a notice, if that door knows that somebody waits here: it
//! is told when a line begins, and again as long as there is one. A notice may get lost, so now and then the door reads
//! all keys that have a line, many with one request, and wakes the first where one has changed.
//!
//! Does not: hold anything for those who wait. Lines of several doors meet as transactions do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep};

use nodenomad_gateway::{CONTROL_MAX_BYTES, Host};
use nodenomad_model::key::{Database, KEY_MAX_BYTES};
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::Notice;

/// Keys of which a door remembers that others wait for them; of further ones they hear later.
pub const ELSEWHERE_MAX: usize = 65_536;
/// The bytes of their names.
pub const ELSEWHERE_MAX_BYTES: usize = 8 << 20;
/// How often keys are read though nothing was heard, and others are told again that somebody waits.
pub const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How long others count on that.
const COUNTS_FOR: Duration = Duration::from_secs(30);
/// Keys in one notice, and in one read.
const KEYS_AT_ONCE: usize = 512;

type Name = (Database, Bytes);

/// The lines of a door.
pub struct Waiters {
    host: Host,
    lines: Mutex<Lines>,
}

#[derive(Default)]
struct Lines {
    last: u64,
    places: usize,
    here: BTreeMap<Name, Line>,
    /// For what others wait at other doors, and until when that counts.
    elsewhere: BTreeMap<Name, Instant>,
    elsewhere_bytes: usize,
}

/// Those who wait for one key.
#[derive(Default)]
struct Line {
    /// In the order of their coming.
    places: BTreeMap<u64, Arc<Notify>>,
    readers: BTreeMap<u64, Arc<Notify>>,
    /// The version that the key had when the door last read it.
    seen: Option<Timestamp>,
}

/// What somebody does with what comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    Take,
    Read,
}

/// Somebody's place in some lines. Dropping it ends that.
pub struct Place {
    waiters: Arc<Waiters>,
    id: u64,
    names: Vec<Name>,
    look: Arc<Notify>,
}

impl Lines {
    fn expire(&mut self, now: Instant) {
        self.elsewhere.retain(|_, until| now < *until);
        self.elsewhere_bytes = self.elsewhere.keys().map(|(_, key)| key.len()).sum();
    }
}

impl Line {
    fn begins_with(&self, id: u64) -> bool {
        self.places.keys().next() == Some(&id)
    }

    fn wake(&self) {
        self.places.values().take(1).chain(self.readers.values()).for_each(|look| look.notify_one());
    }
}

impl Waiters {
    pub fn new(host: Host) -> Arc<Waiters> {
        Arc::new(Waiters { host, lines: Mutex::default() })
    }

    /// Takes the last place in the lines of these keys. Returns once other doors know of those that are new, so that
    /// they tell of whatever comes after the next look.
    pub async fn enter(self: &Arc<Waiters>, database: Database, keys: &[Bytes], wish: Wish) -> Place {
        let (place, new) = self.take_place(database, keys, wish);
        for some in batches(&new) {
            // In a box: whoever waits for long needs no room for it.
            Box::pin(self.host.notify(notice(some, false))).await;
        }
        place
    }

    /// With the lines that begin by it.
    fn take_place(self: &Arc<Waiters>, database: Database, keys: &[Bytes], wish: Wish) -> (Place, Vec<Name>) {
        let look = Arc::new(Notify::new());
        // A line can outlive the command that began it, and must not keep that command's buffer in memory.
        let mut names: Vec<Name> = keys.iter().map(|key| (database, Bytes::copy_from_slice(key))).collect();
        names.sort_unstable();
        names.dedup();
        let mut lines = self.lines.lock();
        lines.last += 1;
        lines.places += 1;
        let id = lines.last;
        let new = names.iter().filter(|name| !lines.here.contains_key(name)).cloned().collect();
        for name in &names {
            let line = lines.here.entry(name.clone()).or_default();
            let places = if wish == Wish::Take { &mut line.places } else { &mut line.readers };
            places.insert(id, Arc::clone(&look));
        }
        (Place { waiters: Arc::clone(self), id, names, look }, new)
    }

    /// How many wait.
    pub fn count(&self) -> usize {
        self.lines.lock().places
    }

    /// Whether somebody waits here for one of these keys.
    pub fn has_line(&self, database: Database, keys: &[Bytes]) -> bool {
        let lines = self.lines.lock();
        !lines.here.is_empty() && keys.iter().any(|key| lines.here.contains_key(&(database, key.clone())))
    }

    /// Something has come to these keys.
    pub fn came(&self, database: Database, keys: &[Bytes]) {
        let lines = self.lines.lock();
        for key in keys {
            let name = (database, key.clone());
            lines.here.get(&name).into_iter().for_each(Line::wake);
            if lines.elsewhere.get(&name).is_some_and(|until| Instant::now() < *until) {
                let (host, notice) = (self.host.clone(), notice(&[name], true));
                self.host.exec().spawn(async move { host.notify(notice).await });
            }
        }
    }

    /// Follows what other doors tell.
    pub async fn hear(&self) {
        let mut notices = self.host.notices();
        loop {
            match notices.recv().await {
                Ok(notice) => self.take_in(notice),
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn take_in(&self, Notice { database, key, came, more }: Notice) {
        let Some(database) = u8::try_from(database).ok().and_then(Database::new) else { return };
        let (mut lines, until) = (self.lines.lock(), Instant::now() + COUNTS_FOR);
        for name in [key].into_iter().chain(more).map(|key| (database, key)) {
            if came {
                lines.here.get(&name).into_iter().for_each(Line::wake);
            } else if let Some(known) = lines.elsewhere.get_mut(&name) {
                *known = until;
            } else if lines.elsewhere.len() < ELSEWHERE_MAX && lines.elsewhere_bytes < ELSEWHERE_MAX_BYTES {
                lines.elsewhere_bytes += name.1.len();
                // A copy: it shares the memory of all that came with it.
                lines.elsewhere.insert((database, Bytes::copy_from_slice(&name.1)), until);
            }
        }
    }

    /// Makes up for notices that got lost, for ever.
    pub async fn look_now_and_then(&self) {
        loop {
            sleep(LOOK_EVERY).await;
            self.lines.lock().expire(Instant::now());
            let names: Vec<Name> = self.lines.lock().here.keys().cloned().collect();
            for some in batches(&names) {
                self.host.notify(notice(some, false)).await;
                self.look_at(some).await;
            }
        }
    }

    async fn look_at(&self, names: &[Name]) {
        let keys: Vec<_> = names.iter().filter_map(|(database, key)| database.key(key).ok()).collect();
        // What this replica does not have yet it has the next time.
        let found = self.host.versions(&keys).await;
        let mut lines = self.lines.lock();
        for key in keys {
            let Some(line) = lines.here.get_mut(&(names[0].0, key.to_name())) else { continue };
            let stamp = found.as_ref().ok().and_then(|found| found.get(&key).copied());
            // If nobody can say, each finds out for himself.
            if std::mem::replace(&mut line.seen, stamp) != stamp || found.is_err() {
                line.wake();
            }
        }
    }
}

/// Cuts names that are in order into lists that fit a notice, each of one database.
fn batches(names: &[Name]) -> Vec<&[Name]> {
    let longest = names.iter().map(|(_, key)| key.len()).max().unwrap_or(0).clamp(1, KEY_MAX_BYTES);
    let at_once = KEYS_AT_ONCE.min(CONTROL_MAX_BYTES / longest);
    names.chunk_by(|one, next| one.0 == next.0).flat_map(|names| names.chunks(at_once)).collect()
}

fn notice(names: &[Name], came: bool) -> Notice {
    let ((database, key), more) = names.split_first().expect("no batch is empty");
    let more = more.iter().map(|(_, key)| key.clone()).collect();
    Notice { database: database.number().into(), key: key.clone(), came, more }
}

impl Place {
    /// True if nobody waits longer for one of the keys.
    pub fn is_first(&self) -> bool {
        let lines = self.waiters.lines.lock();
        self.names.iter().any(|name| lines.here.get(name).is_some_and(|line| line.begins_with(self.id)))
    }

    /// Returns when it is worth a look.
    pub async fn wait(&self) {
        self.look.notified().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut lines = self.waiters.lines.lock();
        lines.places -= 1;
        for name in &self.names {
            let Some(line) = lines.here.get_mut(name) else { continue };
            let was_first = line.begins_with(self.id);
            line.places.remove(&self.id);
            line.readers.remove(&self.id);
            if line.places.is_empty() && line.readers.is_empty() {
                lines.here.remove(name);
            } else if was_first {
                // There may be more.
                line.wake();
            }
        }
    }
}
