//! The writer's place: what belongs to whoever writes a shard's file, or needs it not to be written.
//!
//! Its engine, how far sweeps have come in it, and what is made for a split beside it.

use std::path::PathBuf;
use std::sync::Arc;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;

use super::backend::Rot;
use super::engine::Engine;
use super::file::ShardFile;
use super::memtable::Memtable;
use super::missed::Missed;

/// What only one may use at a time.
pub(super) struct Place {
    /// `None`: closed.
    pub engine: Option<Box<dyn Engine>>,
    pub sweeps: Sweeps,
    /// What is to be split off: what flushes write of that is written to it as well.
    pub prepared: Option<Prepared>,
    /// What flushes have written since one began to be made; `None`: none is, or it was too much.
    pub missed: Option<Missed>,
}

impl Place {
    pub fn new(engine: Box<dyn Engine>) -> Place {
        Place { engine: Some(engine), sweeps: Sweeps::Due, prepared: None, missed: None }
    }
}

/// How far sweeps through the file have come.
pub(super) enum Sweeps {
    /// The next begins with the first key.
    Due,
    UnderWay {
        from: Key,
        /// Nothing was found since the first key, and nothing was written.
        in_vain: bool,
    },
    /// One has gone through all of it and found nothing: until something is written none will.
    Futile,
}

impl Sweeps {
    /// Something was written to the file.
    pub fn written(&mut self) {
        match self {
            Sweeps::Due => {}
            Sweeps::UnderWay { in_vain, .. } => *in_vain = false,
            Sweeps::Futile => *self = Sweeps::Due,
        }
    }

    /// One was made, which goes on at `next`.
    pub fn made(&mut self, has_found: bool, next: Option<Key>) {
        let was_in_vain = !matches!(self, Sweeps::UnderWay { in_vain: false, .. });
        let in_vain = was_in_vain && !has_found;
        *self = match next {
            Some(from) => Sweeps::UnderWay { from, in_vain },
            None if in_vain => Sweeps::Futile,
            None => Sweeps::Due,
        };
    }

    pub fn from(&self) -> Option<&Key> {
        match self {
            Sweeps::UnderWay { from, .. } => Some(from),
            Sweeps::Due | Sweeps::Futile => None,
        }
    }
}

/// A shard's file that was read and checked whole.
pub struct OpenFile {
    pub(super) file: ShardFile,
    /// Set when something of it turns out not to be what was written.
    pub(super) rot: Rot,
    /// The rows that it holds beside its tables.
    pub(super) inherited: Memtable,
    /// Rows that it does not hold yet; the newest table first.
    pub(super) lacks: Vec<Arc<Memtable>>,
}

/// What a copy lacked at one moment of the rows in memory, gathered before the split: less is left to do
/// then.
pub(super) struct Ahead {
    pub table: Arc<Memtable>,
    /// All versions up to this one are in there, or in the copy.
    pub upto: Timestamp,
}

/// A file with the rows of some of the shard's keys, open and durable.
pub(super) struct Prepared {
    pub copy: OpenFile,
    /// All their versions up to this one are in it.
    pub since: Timestamp,
    /// Where the split is about to come.
    pub ahead: Option<Ahead>,
    /// The shard's epoch when it was begun: a split or a merge since then has made it useless.
    pub epoch: u64,
    /// The keys: those that are to be split off.
    pub range: KeyRange,
    pub path: PathBuf,
}
