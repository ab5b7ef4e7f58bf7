//! A lock by script that ends by itself, and what is done by whoever holds it.
//!
//! Whoever gets the lock gets a fencing number with it, one more than any before. What the lock protects is a log: it
//! takes a number only if none was higher before. So somebody who has lost the lock without knowing it writes nothing
//! any more, and the log tells who held the lock, one after the other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use super::{Hand, integer, is_unknown, numbers};
use nodenomad_simulation::resp::Told;

/// Each in a shard of its own.
const LOCK: &str = "c/lock";
const NUMBER: &str = "k/fencing";
const LOG: &str = "t/log";
/// How long somebody may hold it, and how long he takes for each thing that he does with it.
const LASTS_MS: u64 = 400;
const TAKES_MS: u64 = 250;

const ACQUIRE: &str = "if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then \
                       return redis.call('INCR', KEYS[2]) else return 0 end";
const WRITE: &str = "local last = redis.call('LINDEX', KEYS[1], -1) \
                     if last and tonumber(last) > tonumber(ARGV[1]) then return 0 end \
                     redis.call('RPUSH', KEYS[1], ARGV[1]) return 1";
const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";

/// What was told about it.
#[derive(Default)]
pub struct Locks {
    /// The highest number that anybody has got.
    highest: Cell<u64>,
    /// How often each number is in the log at least, and at most.
    written: RefCell<BTreeMap<u64, (u64, u64)>>,
}

impl Hand {
    /// Tries to get the lock, uses it a few times and gives it back. `None`: he has not got it, or does not know.
    pub async fn hold_lock(&mut self) -> Option<()> {
        let (holder, before) = (self.work.next(), self.work.locks.highest.get());
        let held = [LOCK.to_owned(), NUMBER.to_owned(), holder.to_string(), LASTS_MS.to_string()];
        let number = self.script(ACQUIRE, 2, &held).await.filter(|number| *number > 0)?;
        assert!(number > before, "locks: {holder} gets {number}, and somebody had {before} before he asked");
        let locks = &self.work.locks;
        let is_his = locks.written.borrow_mut().insert(number, (0, 0)).is_none();
        assert!(is_his, "locks: two hold it with the number {number}");
        locks.highest.set(locks.highest.get().max(number));
        for _ in 0..self.chance.between(1, 4) {
            sleep(Duration::from_millis(self.chance.between(0, TAKES_MS))).await;
            let written = self.script(WRITE, 1, &[LOG.to_owned(), number.to_string()]).await;
            let mut all = self.work.locks.written.borrow_mut();
            let (least, most) = all.get_mut(&number).expect("put there above");
            *least += written.unwrap_or(0);
            *most += written.unwrap_or(1);
        }
        self.script(RELEASE, 1, &[LOCK.to_owned(), holder.to_string()]).await.map(|_| ())
    }

    /// What a script returns; `None` if nobody knows, or nothing has happened.
    async fn script(&mut self, text: &str, keys: u32, words: &[String]) -> Option<u64> {
        let mut command = vec!["EVAL".to_owned(), text.to_owned(), keys.to_string()];
        command.extend_from_slice(words);
        match self.ask(&[command]).await?.remove(0) {
            Told::Error(error) => {
                is_unknown(&error);
                None
            }
            told => Some(integer(&told) as u64),
        }
    }

    /// Reads the log in the end.
    pub async fn check_log(&mut self) {
        let log = numbers(&self.surely(&format!("LRANGE {LOG} 0 -1")).await);
        assert!(log.is_sorted(), "locks: two have held it at the same time: {log:?}");
        let mut found = BTreeMap::<u64, u64>::new();
        log.iter().for_each(|number| *found.entry(*number).or_default() += 1);
        let written = self.work.locks.written.borrow();
        assert!(
            found.keys().all(|number| written.contains_key(number)),
            "locks: nobody has got each of {log:?}"
        );
        for (number, (least, most)) in &*written {
            let count = found.get(number).copied().unwrap_or(0);
            assert!(
                (*least..=*most).contains(&count),
                "locks: {number} is there {count} times, not {least} to {most}"
            );
        }
    }
}
