//! Queues at which some wait for what others push, at whatever door.
//!
//! Nothing is taken out twice, or that nobody has pushed. What was pushed is taken out or still there in the end, but
//! for as many as were taken out by somebody who was never told.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use super::{Hand, is_unknown, numbers};
use nodenomad_simulation::resp::{Told, words};

const QUEUES: [&str; 2] = ["e/queue", "u/queue"];
/// How long somebody waits, in seconds: less than anybody waits for a reply.
const WAITS_S: u64 = 2;

/// What was told about them.
#[derive(Default)]
pub struct Queues {
    /// All that anybody has tried to push.
    tried: RefCell<BTreeSet<u64>>,
    pushed: RefCell<BTreeSet<u64>>,
    taken: RefCell<BTreeSet<u64>>,
    /// Attempts to take something of which nobody knows how they came out.
    unknown: Cell<usize>,
}

impl Hand {
    pub async fn push(&mut self) {
        let (queue, item) = (self.queue(), self.work.next());
        self.work.queues.tried.borrow_mut().insert(item);
        if let Some(Told::Integer(_)) = self.one(&format!("RPUSH {queue} {item}")).await {
            self.work.queues.pushed.borrow_mut().insert(item);
        }
    }

    pub async fn wait_and_take(&mut self) {
        let queue = self.queue();
        let told = self.one(&format!("BLPOP {queue} {WAITS_S}")).await;
        match told {
            Some(Told::Array(None)) => {}
            Some(Told::Array(Some(found))) => self.note_taken(&Told::Array(Some(found[1..].to_vec()))),
            Some(Told::Error(error)) if !is_unknown(&error) => {}
            Some(Told::Error(_)) | None => self.work.queues.unknown.set(self.work.queues.unknown.get() + 1),
            Some(other) => panic!("queues: BLPOP answers {other:?}"),
        }
    }

    /// Takes out what is left in the end.
    pub async fn check_queues(&mut self) {
        for queue in QUEUES {
            let left = self.surely(&format!("LRANGE {queue} 0 -1")).await;
            self.note_taken(&left);
        }
        let Queues { pushed, taken, unknown, .. } = &self.work.queues;
        let (pushed, taken) = (pushed.borrow(), taken.borrow());
        let gone: Vec<_> = pushed.difference(&taken).collect();
        assert!(gone.len() <= unknown.get(), "queues: nobody has got {gone:?}, and {unknown:?} do not know");
    }

    fn note_taken(&self, told: &Told) {
        for item in numbers(told) {
            assert!(self.work.queues.tried.borrow().contains(&item), "queues: nobody has pushed {item}");
            assert!(self.work.queues.taken.borrow_mut().insert(item), "queues: {item} was taken out twice");
        }
    }

    fn queue(&self) -> &'static str {
        QUEUES[self.chance.between(0, 2) as usize]
    }

    async fn one(&mut self, command: &str) -> Option<Told> {
        Some(self.ask(&[words(command)]).await?.remove(0))
    }
}
