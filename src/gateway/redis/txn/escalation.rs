//! Starvation avoidance: a job that keeps conflicting draws its rivals into its own queue, where they wait for it.
//!
//! | after | measure |
//! |---|---|
//! | the second conflict | All nodes *redirect* the jobs and plain writes on the contended key to the job's queue. |
//! | the fourth, or the second if the job does not name the key | The job is *exclusive*: its queue runs no other batch. |
//! | a conflict of an exclusive job | The redirect covers the whole shard of the contended key. |
//! | the eighth conflict | The job shares no transaction. |
//!
//! The job's queue can belong to another shard, or be on a follower if the job cannot be forwarded. Among several
//! redirects, that of the job with the most conflicts wins. Redirects are advisory and expire, so they need no recovery.
//! They do not affect the writes of other protocols. Against those, a batch on a contended key takes a turn
//! ([`nodenomad_model::requests::turns`]), which is too short for a long script.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::Host;
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::KeyNotice;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use crate::txn::job::Job;

/// A redirect lasts this long, plus a multiple of the time that the aborted attempt took.
pub const REDIRECT_FOR: Duration = Duration::from_secs(1);
/// The maximum number of redirects that a node follows.
pub const REDIRECTS_MAX: usize = 4096;
/// A job fails after this many conflicts, or (below) once its aborted attempts have taken this long.
const CONFLICTS_MAX: u64 = 20;
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);

/// How a queue separates a job from others.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Isolation {
    /// The job shares no transaction.
    pub is_alone: bool,
    /// No other batch of the queue runs at the same time.
    pub is_exclusive: bool,
}

/// The queue on `node` for the shard of `key`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub node: NodeId,
    pub key: Key,
}

/// What the aborted attempts of a job have led to.
#[derive(Default)]
pub(super) struct Escalation {
    pub conflicts: u64,
    pub isolation: Isolation,
    wasted: Duration,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Key(Key),
    Shard(Database, ShardId),
}

/// The greatest redirect wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Redirect {
    conflicts: u64,
    target: Target,
    until: Instant,
}

#[derive(Default)]
struct RedirectTable(BTreeMap<Scope, Redirect>);

/// The redirects that one node follows.
pub(super) struct Redirects {
    host: Host,
    table: Mutex<RedirectTable>,
}

impl Escalation {
    /// Returns the longest backoff in milliseconds, or `None` if the job must fail.
    pub fn record_conflict(&mut self, is_key_undeclared: bool, took: Duration) -> Option<u64> {
        self.conflicts += 1;
        self.wasted += took;
        self.isolation.is_exclusive |= self.conflicts >= if is_key_undeclared { 2 } else { 4 };
        self.isolation.is_alone |= self.conflicts >= 8;
        let backoff_ms = if self.conflicts == 1 { 0 } else { 1 << self.conflicts.min(9) };
        (self.conflicts < CONFLICTS_MAX && self.wasted < RETRY_TIME_MAX).then_some(backoff_ms)
    }
}

impl RedirectTable {
    /// Returns whether the table has changed. The jobs of one aborted batch request nearly the same redirect.
    fn insert(&mut self, scope: Scope, mut new: Redirect) -> bool {
        match self.get(&scope) {
            Some(old) if (old.conflicts, &old.target) < (new.conflicts, &new.target) => {
                new.until = new.until.max(old.until);
            }
            Some(old) if old.target == new.target && old.until + REDIRECT_FOR / 2 < new.until => {}
            Some(_) => return false,
            None if self.0.len() >= REDIRECTS_MAX => return false,
            None => {}
        }
        self.0.insert(scope, new);
        true
    }

    fn get(&self, scope: &Scope) -> Option<&Redirect> {
        self.0.get(scope).filter(|redirect| Instant::now() < redirect.until)
    }

    fn expire(&mut self) {
        let now = Instant::now();
        self.0.retain(|_, redirect| now < redirect.until);
    }
}

impl Redirects {
    pub fn new(host: Host) -> Redirects {
        Redirects { host, table: Mutex::default() }
    }

    pub fn find(&self, key: &Key) -> Option<Target> {
        // The first clone of a key allocates, so it is deferred.
        self.strongest(std::iter::once_with(|| key.clone()))
    }

    pub fn find_for(&self, job: &Job) -> Option<Target> {
        self.strongest(job.keys().filter_map(|name| job.database.key(name).ok()))
    }

    fn strongest(&self, keys: impl Iterator<Item = Key>) -> Option<Target> {
        let mut table = self.table.lock();
        if table.0.first_key_value()?.1.until <= Instant::now() {
            table.expire();
        }
        let scopes = keys.flat_map(|key| [self.shard_scope(&key), Some(Scope::Key(key))]).flatten();
        scopes.filter_map(|scope| table.get(&scope)).max().map(|redirect| redirect.target.clone())
    }

    fn shard_scope(&self, key: &Key) -> Option<Scope> {
        Some(Scope::Shard(key.database()?, self.host.shard_of(key)?))
    }

    /// Redirects the writers of `key` on all nodes, unless they have aborted only the job's first attempt.
    pub fn request(&self, key: Key, target: Target, escalation: &Escalation, attempt_took: Duration) {
        let Some(database) = key.database().filter(|_| escalation.conflicts > 0) else { return };
        let notice = KeyNotice {
            contended: true,
            database: database.number().into(),
            key: key.to_name(),
            came: escalation.isolation.is_exclusive,
            node: target.node.0,
            more: vec![target.key.to_name()],
            sequence: escalation.conflicts,
            waited_us: vec![attempt_took.as_micros() as u64],
            ..KeyNotice::default()
        };
        if self.follow(&notice) == Some(true) {
            // The job must not wait for a node that has failed.
            let host = self.host.clone();
            self.host.exec().spawn(async move { host.notify(notice).await });
        }
    }

    /// Follows the redirects of other nodes.
    pub async fn receive_notices(&self) {
        let mut notices = self.host.notices();
        loop {
            match notices.recv().await {
                Ok(notice) if notice.contended => _ = self.follow(&notice),
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Returns whether the notice has changed the table.
    fn follow(&self, notice: &KeyNotice) -> Option<bool> {
        let database = Database::new(u8::try_from(notice.database).ok()?)?;
        let key = database.key(&notice.key).ok()?;
        let target = Target { node: NodeId(notice.node), key: database.key(notice.more.first()?).ok()? };
        let took = Duration::from_micros(notice.waited_us.first().copied().unwrap_or(0));
        let until = Instant::now() + REDIRECT_FOR + (3 * took).min(RETRY_TIME_MAX);
        let scope = if notice.came { self.shard_scope(&key)? } else { Scope::Key(key) };
        let mut table = self.table.lock();
        table.expire();
        Some(table.insert(scope, Redirect { conflicts: notice.sequence, target, until }))
    }
}

/// The name of the key that has caused a conflict.
pub(super) fn contended_name(error: &Error) -> Option<&Bytes> {
    match error {
        Error::Conflict(Cause::Changed { key } | Cause::Held { key }) => Some(key),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn redirects_are_ranked_bounded_and_expire() {
        let key = |number: usize| Key::from_name(number.to_string().as_bytes()).unwrap();
        let mut table = RedirectTable::default();
        let mut insert = |number: usize, conflicts: u64, node: u64| {
            let target = Target { node: NodeId(node), key: key(0) };
            table.insert(
                Scope::Key(key(number)),
                Redirect { conflicts, target, until: Instant::now() + REDIRECT_FOR },
            )
        };
        assert_eq!((0..=REDIRECTS_MAX).filter(|number| insert(*number, 2, 2)).count(), REDIRECTS_MAX);
        assert_eq!([insert(0, 2, 2), insert(0, 1, 3), insert(0, 3, 1)], [false, false, true]);
        tokio::time::advance(REDIRECT_FOR).await;
        table.expire();
        assert!(table.0.is_empty());
    }
}
