//! The state that the operator endpoints of one node share. All of it is a cache, and is lost at a restart.

use std::sync::Arc;

use axum::Extension;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::capacity::CapacityAdvisor;
use super::cursor::TableVersions;
use super::observer::Observer;
use super::outlook::Outlook;

/// The number of new passwords that are hashed at a time. Each hash takes a thread and several MiB.
pub const PASSWORD_HASHES_MAX: usize = 2;

pub struct OperatorState {
    pub observer: Observer,
    pub outlook: Mutex<Outlook>,
    pub capacity: CapacityAdvisor,
    pub shard_tables: Mutex<TableVersions>,
    pub password_hashes: Arc<Semaphore>,
}

impl Default for OperatorState {
    fn default() -> OperatorState {
        OperatorState {
            observer: Observer::default(),
            outlook: Mutex::default(),
            capacity: CapacityAdvisor::default(),
            shard_tables: Mutex::default(),
            password_hashes: Arc::new(Semaphore::new(PASSWORD_HASHES_MAX)),
        }
    }
}

/// The extractor, and the layer that supplies it.
pub type SharedState = Extension<Arc<OperatorState>>;
