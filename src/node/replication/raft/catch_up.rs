//! How fast a replica that is being made is sent the log.
//!
//! What of a shard is still in its log when a replica of it begins is copied by the log, not in a file. So it
//! is paced and held as the file would be ([`super::pace`], [`super::sending`]): whoever limits or pauses a
//! migration means all of the copy. What was written meanwhile is copied in another pass, and so on, as long
//! as each takes at most three quarters of the time of the one before; the rest is sent as it comes. A shard
//! that takes more writes than it may be copied would never be moved.
//!
//! Where clients are to be spared an entry counts for more than its bytes: to send, write and apply a small
//! one takes a processor about as long as 3 KiB of a large one (estimated), and thousands of them at once
//! were what clients felt most.
//!
//! Promises: requests leave in their order; who votes, as far as is known, waits for nothing here, and while
//! a leader does not know that for certain, having applied nothing of its own term, nobody does; neither does
//! anybody who follows the cluster's own shard. What is held for long is given up, so that the log may forget
//! it: openraft keeps what it takes for under way. Relies on being asked for one request after the other.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_model::id::ShardId;
use nodenomad_store::Store;

use super::pace::{Bucket, Pace};
use super::sending::Sending;
use super::types::{Types, entry_bytes_max};

/// How often it is looked whether what waits still must.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// What is held for longer is not sent.
const HELD_MAX: Duration = Duration::from_secs(10);
/// After a pass that took no longer there is none.
const LAST_PASS: Duration = Duration::from_millis(50);
/// What an entry costs beside its bytes, in those of a large one.
const ENTRY_WORK_BYTES: u64 = 3 << 10;

/// It must not be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held;

/// Of one replica's line to another.
pub struct CatchUp {
    replica: u64,
    /// `None`: all is sent as it comes.
    pass: Mutex<Option<Pass>>,
    bucket: Bucket,
}

/// What was in the log at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pass {
    /// It ends with this index.
    until: u64,
    /// If it takes longer there is no other.
    limit: Duration,
    /// How long it took before it was held last, and since when it goes on.
    before: Duration,
    since: Option<Instant>,
}

impl Pass {
    fn new(until: u64, limit: Duration) -> Pass {
        Pass { until, limit, before: Duration::ZERO, since: None }
    }

    fn took(&self) -> Duration {
        self.before + self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// While it is held no time passes for it.
    fn hold(&mut self) {
        (self.before, self.since) = (self.took(), None);
    }

    /// The pass in which an entry is sent now, if it is copied; `applied`: the last index that is known to be
    /// committed.
    fn of(self, index: u64, applied: u64) -> Option<Pass> {
        let took = self.took();
        let pass = match index <= self.until {
            true => self,
            false if index > applied => return None,
            // What comes behind a file was all written since the line was made.
            false if took.is_zero() => Pass::new(applied, self.limit),
            false if took <= LAST_PASS => return None,
            false => Pass::new(applied, took * 3 / 4),
        };
        let goes_on = Pass { since: pass.since.or(Some(Instant::now())), ..pass };
        (took <= self.limit).then_some(goes_on)
    }
}

impl CatchUp {
    pub fn new(shard: ShardId, replica: u64, store: &Store) -> CatchUp {
        let pass = (shard != ShardId::META).then(|| Pass::new(applied_index(store), Duration::MAX));
        CatchUp { replica, pass: Mutex::new(pass), bucket: Bucket::default() }
    }

    /// Returns when a request may be sent, and whether it is part of a copy.
    pub async fn admit(
        &self,
        request: &AppendEntriesRequest<Types>,
        store: &Store,
        (sending, pace): (&Sending, &Pace),
    ) -> Result<bool, Held> {
        let (Some(first), true) = (request.entries.first(), self.pass.lock().is_some()) else {
            return Ok(false);
        };
        let term = request.vote.leader_id.term;
        self.wait_while_held(sending, || self.learns(store, term)).await?;
        let is_copied = {
            let mut pass = self.pass.lock();
            *pass = pass.and_then(|pass| pass.of(first.log_id.index, applied_index(store)));
            pass.is_some()
        };
        if !is_copied || !self.learns(store, term) {
            return Ok(is_copied);
        }
        let bytes = request.entries.iter().map(entry_bytes_max).sum();
        let work_bytes = bytes + ENTRY_WORK_BYTES * request.entries.len() as u64;
        let paced = async {
            pace.admit(bytes).await;
            sending.admit(self.replica, work_bytes, &self.bucket).await;
        };
        tokio::select! {
            biased;
            () = paced => {}
            () = self.until_it_votes(store, term) => {}
        }
        Ok(true)
    }

    async fn wait_while_held(&self, sending: &Sending, learns: impl Fn() -> bool) -> Result<(), Held> {
        let begin = Instant::now();
        while sending.is_held(self.replica) && learns() {
            self.pass.lock().as_mut().into_iter().for_each(Pass::hold);
            if begin.elapsed() >= HELD_MAX {
                return Err(Held);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// True if it surely does not vote: of a leader that has applied something of its own term the membership
    /// is the newest.
    fn learns(&self, store: &Store, term: u64) -> bool {
        let (applied, membership) = store.applied();
        !membership.votes(self.replica) && applied.is_some_and(|applied| applied.term >= term)
    }

    async fn until_it_votes(&self, store: &Store, term: u64) {
        while self.learns(store, term) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn applied_index(store: &Store) -> u64 {
    store.applied().0.map_or(0, |id| id.index)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Sends the log up to `applied`, which grows by `written` a second, at `sent` a second; how long it was
    /// paced, in seconds.
    async fn copy(applied: u64, written: u64, sent: u64) -> f64 {
        let begin = Instant::now();
        let mut pass = Some(Pass::new(applied, Duration::MAX));
        for index in 1.. {
            let applied = applied + (written as f64 * begin.elapsed().as_secs_f64()) as u64;
            pass = pass.and_then(|pass| pass.of(index, applied));
            if pass.is_none() {
                break;
            }
            sleep(Duration::from_secs(1) / sent as u32).await;
        }
        begin.elapsed().as_secs_f64()
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_written_meanwhile_is_copied_while_it_gets_less() {
        for (written, least, most) in [(0, 10.0, 10.1), (50, 19.5, 20.1), (70, 31.0, 33.5)] {
            let took = copy(1000, written, 100).await;
            assert!((least..most).contains(&took), "{written} a second: {took}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_that_is_written_faster_than_it_is_copied_is_moved() {
        for written in [80, 100, 100_000] {
            let took = copy(1000, written, 100).await;
            assert!((17.0..18.0).contains(&took), "{written} a second: {took}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_lacks_nothing_is_sent_what_comes() {
        let pass = Pass::new(10, Duration::MAX);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(pass.of(11, 10), None);
        let behind_a_file = pass.of(21, 30).unwrap();
        assert_eq!((behind_a_file.until, behind_a_file.limit), (30, Duration::MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn no_time_passes_for_what_is_held() {
        let mut pass = Pass::new(10, Duration::from_secs(5)).of(1, 10).unwrap();
        sleep(Duration::from_secs(4)).await;
        pass.hold();
        sleep(Duration::from_secs(60)).await;
        let pass = pass.of(2, 20).expect("it goes on where it was");
        assert_eq!(pass.of(11, 20).unwrap().limit, Duration::from_secs(3));
        sleep(Duration::from_secs(2)).await;
        assert_eq!((pass.of(3, 20), pass.of(11, 20)), (None, None));
    }
}
