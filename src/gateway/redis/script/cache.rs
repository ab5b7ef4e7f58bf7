//! A node's LRU cache of scripts. It holds the scripts that were sent to this node, and those that were
//! loaded through any node and then requested here.
//!
//! The cache is bounded, and evicts the least recently used script first.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Database;
use parking_lot::Mutex;

use super::source::{Script, ScriptSha};

/// The maximum number of cached scripts.
pub const CACHED_MAX: usize = 2000;
/// The maximum total size of the cached scripts' source text.
pub const CACHED_MAX_BYTES: usize = 32 << 20;

#[derive(Default)]
pub struct ScriptCache(Mutex<Lru>);

#[derive(Default)]
struct Lru {
    scripts: BTreeMap<ScriptSha, (Arc<Script>, u64)>,
    /// The digests, ordered by last use.
    order: BTreeMap<u64, ScriptSha>,
    last: u64,
    bytes: usize,
}

impl ScriptCache {
    /// Looks up a script in this node's cache only.
    pub fn get(&self, sha: &ScriptSha) -> Option<Arc<Script>> {
        let mut cached = self.0.lock();
        let (found, last_use) = cached.scripts.get(sha)?.clone();
        if last_use != cached.last {
            cached.touch(&found);
        }
        Some(found)
    }

    /// Returns the script with this text, and caches it.
    ///
    /// # Errors
    ///
    /// As for [`Script::new`].
    pub fn get_or_parse(&self, text: &[u8]) -> Result<Arc<Script>, String> {
        if let Some(cached) = self.get(&ScriptSha::of(text)) {
            return Ok(cached);
        }
        // The cache keeps the text, which must not keep a read buffer in memory.
        let script = Arc::new(Script::new(Bytes::copy_from_slice(text))?);
        self.insert(&script);
        Ok(script)
    }

    pub fn insert(&self, script: &Arc<Script>) {
        self.0.lock().touch(script);
    }

    pub fn clear(&self) {
        *self.0.lock() = Lru::default();
    }

    /// Looks up a script in the cache, and then among the scripts stored by `SCRIPT LOAD`.
    ///
    /// # Errors
    ///
    /// If the script is not cached and the cluster metadata cannot be read.
    pub async fn find(&self, sha: &ScriptSha, client: &Client) -> Result<Option<Arc<Script>>, Error> {
        if let Some(cached) = self.get(sha) {
            return Ok(Some(cached));
        }
        let record = sha.system_key().key();
        let loaded = client.database(Database::default()).get(record.name()).await?;
        // The script was validated when it was loaded.
        let script = loaded.and_then(|loaded| Script::new(loaded.value).ok()).map(Arc::new);
        script.iter().for_each(|script| self.insert(script));
        Ok(script)
    }
}

impl Lru {
    fn touch(&mut self, script: &Arc<Script>) {
        self.last += 1;
        match self.scripts.insert(script.sha.clone(), (Arc::clone(script), self.last)) {
            Some((_, before)) => _ = self.order.remove(&before),
            None => self.bytes += script.text().len(),
        }
        self.order.insert(self.last, script.sha.clone());
        while self.order.len() > CACHED_MAX || self.bytes > CACHED_MAX_BYTES {
            let Some((_, oldest)) = self.order.pop_first() else { break };
            if let Some((evicted, _)) = self.scripts.remove(&oldest) {
                self.bytes -= evicted.text().len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(text: String) -> Arc<Script> {
        Arc::new(Script::new(Bytes::from(text)).unwrap())
    }

    #[test]
    fn least_recently_used_script_is_evicted_first() {
        let cache = ScriptCache::default();
        let all: Vec<_> = (0..=CACHED_MAX).map(|number| script(format!("return {number}"))).collect();
        all[..CACHED_MAX].iter().for_each(|script| cache.insert(script));
        assert!(cache.get(&all[0].sha).is_some());
        cache.insert(&all[CACHED_MAX]);
        assert!(cache.get(&all[0].sha).is_some() && cache.get(&all[1].sha).is_none());
        cache.insert(&script("-".repeat(CACHED_MAX_BYTES)));
        assert!(cache.get(&all[0].sha).is_none());
        cache.insert(&all[0]);
        cache.clear();
        assert!(cache.get(&all[0].sha).is_none());
    }
}
