//! The application's writes, and the values that each key may have after the repairs.
//!
//! A write is certain if it was acknowledged, and no [`Loss`] covers it. A key must have the value of its last certain
//! write, or of a later write. The mishaps define the losses, so a printed command that reverts too much is a failure.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use nodenomad_client::{Client, ErrorOutcome};
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::metadata::class::Storage;
use nodenomad_simulation::World;
use serde_json::json;
use tokio::time::sleep;

use crate::combinations::state::{Entry, State};

/// The databases and prefixes that the application writes: plain keys, an indexed schema and a view's source.
const TARGETS: [(u8, &str); 4] = [(0, "/a/"), (3, "/c/"), (0, "/l/"), (0, "/m/")];
/// The application rewrites and deletes only these rows of the fixture. Each pair spans a shard boundary.
const REWRITTEN: [&str; 2] = ["03", "07"];
const DELETED: [&str; 2] = ["04", "09"];
/// A second client deletes one of these rows under each prefix after each mishap.
const DELETED_AFTER_MISHAPS: [&str; 4] = ["01", "08", "02", "06"];
/// Timestamps can differ from true time by this much.
const CLOCK_ERROR_MS: u64 = 100;
/// The number of quick writes that accompany a command.
const BURST_WRITES: u32 = 6;
/// Between commands, the application writes in one of this many turns.
const IDLE_TURNS: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Create,
    Rewrite,
    Delete,
}

struct Write {
    change: Change,
    value: Option<Entry>,
    began_ms: u64,
    /// `None` if the outcome is unknown.
    acknowledged_ms: Option<u64>,
}

/// Writes that no repair can be expected to preserve.
struct Loss {
    keys: KeyRange,
    changes: &'static [Change],
    /// A deletion has caused the loss, so the key can also stay absent.
    is_deletion: bool,
    since_ms: u64,
    /// `None` until the repairs have ended.
    until_ms: Option<u64>,
}

pub struct Model {
    world: Rc<World>,
    fixture: State,
    writes: RefCell<BTreeMap<(u8, String), Vec<Write>>>,
    losses: RefCell<Vec<Loss>>,
    burst: Cell<u32>,
    mishaps: Cell<usize>,
    /// Makes the application end after its next acknowledged write.
    pub is_ending: Cell<bool>,
}

impl Loss {
    fn covers(&self, key: &Key, write: &Write) -> bool {
        self.keys.contains(key)
            && self.changes.contains(&write.change)
            && write.acknowledged_ms.is_none_or(|at_ms| at_ms + CLOCK_ERROR_MS >= self.since_ms)
            && self.until_ms.is_none_or(|until_ms| write.began_ms <= until_ms + CLOCK_ERROR_MS)
    }
}

impl Model {
    pub fn new(world: Rc<World>, fixture: State) -> Model {
        let created = |entry: &Entry| Write {
            change: Change::Create,
            value: Some(entry.clone()),
            began_ms: 0,
            acknowledged_ms: Some(0),
        };
        let writes = RefCell::new(
            fixture.keys.iter().map(|(name, entry)| (name.clone(), vec![created(entry)])).collect(),
        );
        let model = Model {
            world,
            fixture,
            writes,
            losses: RefCell::default(),
            burst: Cell::new(0),
            mishaps: Cell::new(0),
            is_ending: Cell::new(false),
        };
        for (prefix, _) in model.fixture.classes.iter().filter(|(_, class)| class.storage == Storage::Memory)
        {
            model.lose(&KeyRange::with_prefix(prefix.as_bytes()).unwrap(), 0, 0);
        }
        // No repair names the locks, so none brings them back.
        model.lose(&KeyRange::with_prefix(b"/locks/").unwrap(), 0, 0);
        model
    }

    pub fn start_burst(&self) {
        self.burst.set(BURST_WRITES);
    }

    /// Writes as the application. Its rows have `n = 0`, which a wrong multiplication leaves correct.
    pub async fn keep_writing(self: Rc<Self>, client: Client) {
        let rng = self.world.rng.fork();
        for number in 0u64.. {
            sleep(self.world.random_duration_ms(5, 40)).await;
            if self.burst.replace(self.burst.get().saturating_sub(1)) == 0 && rng.between(0, IDLE_TURNS) != 0
            {
                continue;
            }
            let (database, prefix) = TARGETS[rng.between(0, TARGETS.len() as u64) as usize];
            let side = rng.between(0, 2) as usize;
            let (change, key) = match rng.between(0, 10) {
                0 => (Change::Delete, format!("{prefix}{}", DELETED[side])),
                1 => (Change::Delete, format!("{prefix}{}", REWRITTEN[side])),
                2..=4 => (Change::Create, format!("{prefix}{}-{number}", REWRITTEN[side])),
                _ => (Change::Rewrite, format!("{prefix}{}", REWRITTEN[side])),
            };
            if self.write(&client, (database, key), change, number).await && self.is_ending.get() {
                return;
            }
        }
    }

    /// Deletes rows that no client has deleted before, although a mishap may have removed them.
    pub async fn delete_after_mishap(&self, client: &Client) {
        let row = DELETED_AFTER_MISHAPS[self.mishaps.replace(self.mishaps.get() + 1)];
        for (database, prefix) in TARGETS {
            let name = (database, format!("{prefix}{row}"));
            assert!(self.fixture.keys.contains_key(&name), "the fixture lacks {name:?}");
            assert!(self.write(client, name, Change::Delete, 0).await, "a delete after the mishap fails");
        }
    }

    /// Returns whether the write was acknowledged.
    async fn write(
        &self,
        client: &Client,
        (database, key): (u8, String),
        change: Change,
        number: u64,
    ) -> bool {
        let row = json!({"email": format!("w{number}"), "city": format!("c{}", number % 5), "n": 0});
        let target = client.database(Database::new(database).unwrap());
        let began_ms = self.world.now_ms();
        let result = match change {
            Change::Delete => target.delete(key.as_bytes()).await.map(drop),
            _ => target.put(key.as_bytes(), row.to_string()).await.map(drop),
        };
        if !result.as_ref().is_err_and(|error| error.outcome() == ErrorOutcome::Failed) {
            let value = (change != Change::Delete).then(|| Entry::new(row));
            let acknowledged_ms = result.is_ok().then(|| self.world.now_ms());
            let write = Write { change, value, began_ms, acknowledged_ms };
            self.writes.borrow_mut().entry((database, key)).or_default().push(write);
        }
        result.is_ok()
    }

    /// Gives up all writes of an interval.
    pub fn lose(&self, keys: &KeyRange, since_ms: u64, until_ms: u64) {
        let changes = &[Change::Create, Change::Rewrite, Change::Delete];
        self.losses.borrow_mut().push(Loss {
            keys: keys.clone(),
            changes,
            is_deletion: false,
            since_ms,
            until_ms: Some(until_ms),
        });
    }

    /// Gives up the writes that a deletion without an undo may have removed.
    pub fn lose_to_deletion(&self, keys: &KeyRange, since_ms: u64, until_ms: u64) {
        self.lose(keys, since_ms, until_ms);
        self.losses.borrow_mut().last_mut().unwrap().is_deletion = true;
    }

    /// Gives up the keys whose class has `backup=no`.
    pub fn lose_unsaved(&self, keys: &KeyRange) {
        for (prefix, _) in self.fixture.classes.iter().filter(|(_, class)| !class.backup) {
            self.lose(&KeyRange::with_prefix(prefix.as_bytes()).unwrap().intersection(keys), 0, 0);
        }
    }

    /// Allows the repairs to revert these changes. For example, a restore to an earlier time returns deleted keys.
    pub fn allow_reverting(&self, keys: &KeyRange, changes: &'static [Change], since_ms: u64) {
        self.losses.borrow_mut().push(Loss {
            keys: keys.clone(),
            changes,
            is_deletion: false,
            since_ms,
            until_ms: None,
        });
    }

    pub fn end_repairs(&self) {
        for loss in self.losses.borrow_mut().iter_mut() {
            loss.until_ms = loss.until_ms.or(Some(self.world.now_ms()));
        }
    }

    fn is_certain(&self, key: &Key, write: &Write) -> bool {
        write.acknowledged_ms.is_some() && !self.losses.borrow().iter().any(|loss| loss.covers(key, write))
    }

    fn may_revert_delete(&self, key: &Key, write: &Write) -> bool {
        let is_reversion = |loss: &Loss| !loss.changes.contains(&Change::Create);
        write.change == Change::Delete
            && self.losses.borrow().iter().any(|loss| is_reversion(loss) && loss.covers(key, write))
    }

    fn may_stay_deleted(&self, key: &Key, write: &Write) -> bool {
        self.losses.borrow().iter().any(|loss| loss.is_deletion && loss.covers(key, write))
    }

    /// Describes how `found` differs from the closest state that the model allows.
    pub fn differences(&self, found: &State) -> Vec<String> {
        let mut expected = State { keys: BTreeMap::new(), ..self.fixture.clone() };
        let mut lost = Vec::new();
        for (name, writes) in self.writes.borrow().iter() {
            let key = Database::new(name.0).unwrap().key(name.1.as_bytes()).unwrap();
            let certain = writes.iter().rposition(|write| self.is_certain(&key, write));
            let value = found.keys.get(name).map(|entry| &entry.value);
            let mut allowed = writes[certain.unwrap_or(0)..].iter();
            // A restore that may revert a delete returns its own value, which can be older than the deleted one.
            if allowed.clone().any(|write| self.may_revert_delete(&key, write)) {
                allowed = writes.iter();
            }
            if value.is_none() && allowed.clone().any(|write| self.may_stay_deleted(&key, write)) {
                continue;
            }
            let matching = allowed.find(|write| write.value.as_ref().map(|entry| &entry.value) == value);
            let Some(write) = matching.or(certain.map(|position| &writes[position])) else { continue };
            if matching.is_none() && write.began_ms > 0 {
                lost.push(format!(
                    "key {}:{} lacks its {:?} of {} ms",
                    name.0, name.1, write.change, write.began_ms
                ));
            }
            expected.keys.extend(write.value.clone().map(|entry| (name.clone(), entry)));
        }
        [lost, found.differences(&expected.with_derived())].concat()
    }
}
