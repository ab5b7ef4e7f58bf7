//! Keys that somebody waits to write: so that those who write do not starve.
//!
//! Any number of transactions may rely on a key at once, and each of them keeps it from being written for some
//! milliseconds. If they come one after the other, there is no moment without one, and a write never has its
//! turn. So while a write waits for a key, or was refused there a moment ago, its leader lets nobody rely on
//! that key who does not write it. Those who are turned away try again, like all whom somebody else was in the
//! way of.
//!
//! Only the leader's memory knows of it: the next one learns by itself who waits there. Who was refused comes
//! again soon ([`REFUSED_FOR`]); once a write has come through, those who rely on the key have their turn, too.
//!
//! ## Invariants and what guards each
//!
//! - A write has its turn, however many rely on its key: guarded by the assertions in
//!   `sim::rules::writer_among_readers`.
//! - What is noted is bounded, and goes by itself: guarded by `tests::what_is_noted_goes`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_model::evaluate::{Holder, part_of, touch_of};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::txn::{Obstacle, Touch, TxnId, range_of};
use nodenomad_model::wire::{self, Outcome, Step, outcome, reliance, step};
use nodenomad_net::fault::{Bug, planted};

/// Whoever was refused is expected to come again within this time.
const REFUSED_FOR: Duration = Duration::from_secs(1);
/// Wishes that are known at a time; who comes then takes his chance.
const WISHES_MAX: usize = 4096;

/// Shared; cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Wanted(Arc<Mutex<BTreeMap<(Key, TxnId), Wish>>>);

struct Wish {
    /// Who is in the way.
    behind: Holder,
    /// `None`: it waits now.
    until: Option<Instant>,
}

/// Somebody waits to write a key, as long as this is kept.
pub struct Waits {
    wanted: Wanted,
    wish: (Key, TxnId),
}

impl Drop for Waits {
    fn drop(&mut self) {
        self.wanted.0.lock().remove(&self.wish);
    }
}

impl Wanted {
    /// To be kept while `id` waits to write a key.
    pub fn wait(&self, id: TxnId, key: &Key, behind: &Holder) -> Waits {
        self.note(id, key, behind, None);
        Waits { wanted: self.clone(), wish: (key.clone(), id) }
    }

    fn note(&self, id: TxnId, key: &Key, behind: &Holder, until: Option<Instant>) {
        let mut wishes = self.0.lock();
        if wishes.len() >= WISHES_MAX {
            let now = Instant::now();
            wishes.retain(|_, wish| wish.until.is_none_or(|until| until > now));
        }
        if wishes.len() < WISHES_MAX {
            wishes.insert((key.clone(), id), Wish { behind: behind.clone(), until });
        }
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Who waits for one of these keys, beside the client of `id`.
    fn find(&self, range: &KeyRange, id: TxnId) -> Option<Obstacle> {
        let (wishes, now) = (self.0.lock(), Instant::now());
        let first = (range.start.clone(), TxnId::default());
        let mut inside = wishes.range(first..).take_while(|((key, _), _)| range.contains(key));
        let found = inside
            .find(|((_, by), wish)| by.client != id.client && wish.until.is_none_or(|until| until > now));
        found.map(|((key, by), _)| Obstacle { key: key.clone(), by: *by })
    }

    /// What a transaction waits for, and who has it.
    pub fn by(&self, id: TxnId) -> Vec<(Key, Holder)> {
        let wishes = self.0.lock();
        let own = wishes.iter().filter(|((_, by), wish)| *by == id && wish.until.is_none());
        own.map(|((key, _), wish)| (key.clone(), wish.behind.clone())).collect()
    }

    /// What a part is answered that would rely on keys which somebody else waits to write.
    pub fn turn_away(&self, step: &Step) -> Option<Outcome> {
        let Some(step::Kind::Prepare(prepare)) = &step.kind else { return None };
        if self.is_empty() || planted(Bug::WritersStarve) {
            return None;
        }
        let (id, part) = (TxnId::of(step.identity.as_ref()?), prepare.part.as_ref()?);
        let written = written_by(step);
        let relied = part.relies_on.iter().filter_map(|on| match on.what.clone()? {
            reliance::What::Key(key) => Some(KeyRange::of(&Key::from_internal(key).ok()?)),
            reliance::What::Span(span) => range_of(span).ok(),
        });
        let looked = part.then.iter().filter(|operation| touch_of(operation) == Touch::Look);
        let looked = looked.filter_map(|operation| Key::from_internal(operation.key.clone()).ok());
        let mut all = relied.chain(looked.map(|key| KeyRange::of(&key)));
        let found =
            all.find_map(|range| self.find(&range, id).filter(|found| !written.contains(&found.key)))?;
        let conflict = wire::Conflict { key: found.key.to_bytes(), with: Some(found.by.to_wire()) };
        Some(Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) })
    }

    /// Notes how a part came out that was to write these keys. `behind`: who was in the way of a key, if it was
    /// not to be written itself.
    pub fn came_out(
        &self,
        id: TxnId,
        written: &[Key],
        outcome: &Outcome,
        behind: impl FnOnce(&Key, TxnId) -> Option<Holder>,
    ) {
        match &outcome.kind {
            Some(outcome::Kind::Conflict(wire::Conflict { key, with: Some(with) })) => {
                let Ok(key) = Key::from_internal(key.clone()) else { return };
                if written.contains(&key)
                    && let Some(holder) = behind(&key, TxnId::from_wire(with))
                {
                    self.note(id, &key, &holder, Some(Instant::now() + REFUSED_FOR));
                }
            }
            Some(outcome::Kind::Prepared(_) | outcome::Kind::Applied(_)) if !self.is_empty() => {
                let had_turn = |key: &Key, wish: &Wish| wish.until.is_some() && written.contains(key);
                self.0.lock().retain(|(key, _), wish| !had_turn(key, wish));
            }
            _ => {}
        }
    }
}

/// The keys that a step is to write.
pub(super) fn written_by(step: &Step) -> Vec<Key> {
    let operations = part_of(step).into_iter().flat_map(|part| part.then.iter().chain(&part.otherwise));
    let writing = operations.filter(|operation| touch_of(operation) != Touch::Look);
    writing.filter_map(|operation| Key::from_internal(operation.key.clone()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::time::Timestamp;
    use nodenomad_model::wire::{Identity, Operation, Prepare, Put, Reliance, Transaction, operation};

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn id(client: u64) -> TxnId {
        TxnId { client, ..TxnId::default() }
    }

    fn holder() -> Holder {
        Holder { id: id(9), home: key("home"), since: Timestamp(1) }
    }

    /// A part that relies on some keys and writes others.
    fn part(client: u64, relies_on: &[&str], writes: &[&str]) -> Step {
        let relied = relies_on.iter().map(|name| Reliance {
            what: Some(reliance::What::Key(key(name).to_bytes())),
            ..Reliance::default()
        });
        let put = |name: &&str| {
            let change = Some(operation::Change::Put(Put::default()));
            Operation { key: key(name).to_bytes(), condition: None, change }
        };
        let then = writes.iter().map(put).collect();
        let part = Some(Transaction { relies_on: relied.collect(), then, ..Transaction::default() });
        let identity = Some(Identity { client, ..Identity::default() });
        Step { identity, kind: Some(step::Kind::Prepare(Prepare { part, home: key("home").to_bytes() })) }
    }

    #[tokio::test(start_paused = true)]
    async fn who_only_reads_makes_way_for_who_writes() {
        let wanted = Wanted::default();
        let waits = wanted.wait(id(1), &key("k"), &holder());
        assert!(wanted.turn_away(&part(2, &["k"], &["z"])).is_some());
        assert!(wanted.turn_away(&part(2, &["k"], &["k"])).is_none(), "it writes as well");
        assert!(wanted.turn_away(&part(1, &["k"], &["z"])).is_none(), "it is the same client");
        assert!(wanted.turn_away(&part(2, &["l"], &["k"])).is_none());
        assert_eq!(wanted.by(id(1)), [(key("k"), holder())]);
        drop(waits);
        assert!(wanted.turn_away(&part(2, &["k"], &["z"])).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_noted_goes() {
        let wanted = Wanted::default();
        let conflict = wire::Conflict { key: key("k").to_bytes(), with: Some(id(9).to_wire()) };
        let refused = Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) };
        let written = Outcome { stamp: 5, kind: Some(outcome::Kind::Applied(wire::Applied::default())) };
        let is_wanted = || wanted.turn_away(&part(2, &["k"], &["z"])).is_some();
        // By whoever writes it: that is no matter of starving.
        wanted.came_out(id(1), &[key("k")], &refused, |_, _| None);
        assert!(!is_wanted());
        wanted.came_out(id(1), &[key("k")], &refused, |_, _| Some(holder()));
        assert!(is_wanted());
        wanted.came_out(id(3), &[key("k")], &written, |_, _| None);
        assert!(!is_wanted(), "it had its turn");
        wanted.came_out(id(1), &[key("k")], &refused, |_, _| Some(holder()));
        tokio::time::advance(REFUSED_FOR).await;
        assert!(!is_wanted(), "it does not come again");
        for n in 0..2 * WISHES_MAX as u64 {
            wanted.came_out(id(n), &[key("k")], &refused, |_, _| Some(holder()));
        }
        assert_eq!(wanted.0.lock().len(), WISHES_MAX);
    }
}
