//! The scripts that a node knows: those that were sent to it, and those loaded anywhere that it was asked for.
//!
//! Promises: it is bounded; whichever was not asked for longest goes first.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::source::{Script, Sha};
use nodenomad_client::{Client, Error};
use nodenomad_model::key::Database;

/// Scripts that a node knows.
pub const KNOWN_MAX: usize = 2000;
/// Their texts, bytes.
pub const KNOWN_MAX_BYTES: usize = 32 << 20;

#[derive(Default)]
pub struct Cache(Mutex<Known>);

#[derive(Default)]
struct Known {
    scripts: BTreeMap<Sha, (Arc<Script>, u64)>,
    /// By when they were asked for last.
    order: BTreeMap<u64, Sha>,
    last: u64,
    bytes: usize,
}

impl Cache {
    /// A script that was sent here.
    pub fn get(&self, sha: &Sha) -> Option<Arc<Script>> {
        let mut known = self.0.lock();
        let found = known.scripts.get(sha)?.0.clone();
        known.use_now(&found);
        Some(found)
    }

    pub fn keep(&self, script: &Arc<Script>) {
        self.0.lock().use_now(script);
    }

    pub fn clear(&self) {
        *self.0.lock() = Known::default();
    }

    /// A script that was sent here, or loaded anywhere.
    ///
    /// # Errors
    ///
    /// If it is not known here and the cluster cannot say whether it was loaded.
    pub async fn find(&self, sha: &Sha, client: &Client) -> Result<Option<Arc<Script>>, Error> {
        if let Some(known) = self.get(sha) {
            return Ok(Some(known));
        }
        let record = sha.record().key();
        let loaded = client.database(Database::default()).get(record.name()).await?;
        // It was looked at when it was loaded.
        let script = loaded.and_then(|loaded| Script::new(loaded.value).ok()).map(Arc::new);
        script.iter().for_each(|script| self.keep(script));
        Ok(script)
    }
}

impl Known {
    fn use_now(&mut self, script: &Arc<Script>) {
        self.last += 1;
        match self.scripts.insert(script.sha.clone(), (Arc::clone(script), self.last)) {
            Some((_, before)) => _ = self.order.remove(&before),
            None => self.bytes += script.text().len(),
        }
        self.order.insert(self.last, script.sha.clone());
        while self.order.len() > KNOWN_MAX || self.bytes > KNOWN_MAX_BYTES {
            let Some((_, oldest)) = self.order.pop_first() else { break };
            if let Some((gone, _)) = self.scripts.remove(&oldest) {
                self.bytes -= gone.text().len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn script(text: String) -> Arc<Script> {
        Arc::new(Script::new(Bytes::from(text)).unwrap())
    }

    #[test]
    fn what_was_not_asked_for_goes_first() {
        let cache = Cache::default();
        let all: Vec<_> = (0..=KNOWN_MAX).map(|number| script(format!("return {number}"))).collect();
        all[..KNOWN_MAX].iter().for_each(|script| cache.keep(script));
        assert!(cache.get(&all[0].sha).is_some());
        cache.keep(&all[KNOWN_MAX]);
        assert!(cache.get(&all[0].sha).is_some() && cache.get(&all[1].sha).is_none());
        cache.keep(&script("-".repeat(KNOWN_MAX_BYTES)));
        assert!(cache.get(&all[0].sha).is_none());
        cache.keep(&all[0]);
        cache.clear();
        assert!(cache.get(&all[0].sha).is_none());
    }
}
