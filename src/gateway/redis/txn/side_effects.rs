//! What a job's connection needs for its side effects: the keys that the job has written, and its ticket.
//!
//! Only a job that may publish, feed a blocked client or invalidate a cached key has this state.

use std::sync::Arc;

use nodenomad_model::data::key::Key;
use parking_lot::Mutex;

use crate::txn::commit_order::Ticket;

/// Shared between a connection and the attempts of its job.
pub struct SideEffects {
    /// The written keys are needed even if the job publishes nothing.
    pub wants_writes: bool,
    /// By the last attempt.
    pub written: Mutex<Vec<Key>>,
    /// The encoded keyspace events of the last attempt, if another node has forwarded the job.
    pub events: Mutex<Vec<u8>>,
    /// Set by the commit, if the job writes and publishes.
    pub ticket: Mutex<Option<Ticket>>,
}

impl SideEffects {
    pub fn new(wants_writes: bool) -> Arc<SideEffects> {
        Arc::new(SideEffects {
            wants_writes,
            written: Mutex::default(),
            events: Mutex::default(),
            ticket: Mutex::default(),
        })
    }
}
