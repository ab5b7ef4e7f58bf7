//! Collects the warnings of admin changes, for operations that send several requests and return none of the replies.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The distinct warnings that the cluster has attached to a client's admin changes. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Arc<Mutex<BTreeSet<String>>>);

impl Warnings {
    pub(crate) fn extend(&self, warnings: &[String]) {
        self.0.lock().extend(warnings.iter().cloned());
    }

    /// Removes and returns the warnings that have been collected so far.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock()).into_iter().collect()
    }
}
