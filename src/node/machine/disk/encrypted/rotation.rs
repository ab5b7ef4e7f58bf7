//! Coordinates a key rotation with the operations that can hide a header from its scan of the directories:
//! links, copies, renames and header creations. This module holds the state, and does no I/O.
//!
//! An operation learns its [`Duty`] when it starts. Whenever the duty changes, the rotation waits for the
//! operations that started earlier. It never waits for later ones, so load cannot starve it.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use super::keys::KeyId;
use crate::disk::DiskFile;

/// Maximum number of files that wait to be rewrapped. Each of them holds a descriptor.
pub const QUEUE_MAX: usize = 64;

/// What an operation that gives a file a new name must do for the rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// No rotation is running.
    Nothing,
    /// Queue the file after the operation.
    QueueTarget,
    /// Rewrap the file before the operation, because the queue is full or closed.
    RewrapSource,
}

/// The state of one disk's key rotation.
pub struct Rotation {
    state: Mutex<State>,
    operation_ended: Condvar,
}

struct State {
    duty: Duty,
    /// The node key of the latest rotation, or the one that was current when the disk was opened.
    node_key: KeyId,
    is_resumed: bool,
    next_operation: u64,
    running: BTreeSet<u64>,
    /// Open files instead of names, because a file can be renamed again while it waits.
    queue: VecDeque<Arc<dyn DiskFile>>,
    /// The first error of an operation's duty. It fails the rotation instead of the operation.
    error: Option<io::Error>,
}

/// An operation in progress. It ends when this value is dropped.
pub struct Operation<'a> {
    rotation: &'a Rotation,
    number: u64,
    pub duty: Duty,
    /// Whether an earlier rotation to the same node key may have left new headers that are not durable.
    pub is_resumed: bool,
}

impl Rotation {
    pub fn new(node_key: KeyId) -> Rotation {
        let state = State {
            duty: Duty::Nothing,
            node_key,
            is_resumed: false,
            next_operation: 0,
            running: BTreeSet::new(),
            queue: VecDeque::new(),
            error: None,
        };
        Rotation { state: Mutex::new(state), operation_ended: Condvar::new() }
    }

    pub fn start_operation(&self) -> Operation<'_> {
        let mut state = self.state.lock();
        let number = state.next_operation;
        state.next_operation += 1;
        // Each running operation may still queue one file.
        let is_full = state.queue.len() + state.running.len() >= QUEUE_MAX;
        let duty = if state.duty == Duty::QueueTarget && is_full { Duty::RewrapSource } else { state.duty };
        state.running.insert(number);
        Operation { rotation: self, number, duty, is_resumed: state.is_resumed }
    }

    /// Starts a rotation to `node_key`. On return, every running operation knows about it.
    pub fn begin(&self, node_key: KeyId) {
        let mut state = self.state.lock();
        state.is_resumed = std::mem::replace(&mut state.node_key, node_key) == node_key;
        state.error = None;
        drop(state);
        self.change_duty(Duty::QueueTarget);
    }

    /// On return, the queue can only shrink.
    pub fn close_queue(&self) {
        self.change_duty(Duty::RewrapSource);
    }

    /// Ends a rotation whose queue is closed. Fails if an operation could not do its duty.
    pub fn end(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.duty = Duty::Nothing;
        state.queue.clear();
        state.error.take().map_or(Ok(()), Err)
    }

    /// Takes files from the queue one by one, but none that are queued after this call.
    pub fn take_queued(&self) -> impl Iterator<Item = Arc<dyn DiskFile>> {
        let queued = self.state.lock().queue.len();
        (0..queued).filter_map(move |_| self.state.lock().queue.pop_front())
    }

    fn change_duty(&self, duty: Duty) {
        let mut state = self.state.lock();
        state.duty = duty;
        let first_later = state.next_operation;
        while state.running.first().is_some_and(|oldest| *oldest < first_later) {
            self.operation_ended.wait(&mut state);
        }
    }
}

impl Operation<'_> {
    pub fn queue(&self, file: Arc<dyn DiskFile>) {
        let mut state = self.rotation.state.lock();
        assert!(state.queue.len() < QUEUE_MAX, "the operation reserved a slot when it started");
        state.queue.push_back(file);
    }

    pub fn fail_rotation(&self, error: io::Error) {
        self.rotation.state.lock().error.get_or_insert(error);
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.rotation.state.lock().running.remove(&self.number);
        self.rotation.operation_ended.notify_all();
    }
}
