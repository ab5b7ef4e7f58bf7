//! A write-through cache of collection pages, with approximate LRU eviction. Every operation on a large collection
//! passes through its upper pages, and each would otherwise cost a request to the shard's leader.
//!
//! Every write of a page also writes the collection's head. So pages are cached under the timestamp of their head, and
//! any transaction that has read that version of the head can use them. Entries are never stale, and no invalidation is
//! needed. A commit through this gateway carries the collection's pages over to the new version of the head. After a
//! write through another node, they are read again.

use std::collections::HashMap;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use parking_lot::Mutex;

/// The capacity of each half of the cache.
const HALF_BYTES: usize = 8 << 20;
/// Larger pages hold a single value and are not cached.
const PAGE_MAX_BYTES: usize = 16 << 10;
/// The approximate memory of an entry besides its key and content.
const OVERHEAD_BYTES: usize = 200;

/// The key of a collection, and the timestamp of one version of its head.
pub type HeadVersion = (Key, Timestamp);

/// What a transaction writes to the pages of one collection.
#[derive(Debug)]
pub struct PageWrites {
    /// The version of the head in the transaction's read set.
    pub read: HeadVersion,
    /// `None` deletes a page.
    pub pages: Vec<(Key, Option<Bytes>)>,
}

/// The page cache of one gateway.
#[derive(Default)]
pub struct PageCache(Mutex<Halves>);

/// Collections enter the young half when they are used. When it is full, it replaces the old half.
#[derive(Default)]
struct Halves {
    young: HashMap<Key, CachedPages>,
    young_bytes: usize,
    old: HashMap<Key, CachedPages>,
}

/// Some pages of one collection, as of one version of its head.
struct CachedPages {
    version: Timestamp,
    pages: HashMap<Key, Bytes>,
    bytes: usize,
}

impl PageCache {
    pub fn get(&self, (head, version): &HeadVersion, page: &Key) -> Option<Bytes> {
        let mut halves = self.0.lock();
        if let Some((head, cached)) = halves.old.remove_entry(head) {
            halves.add(head, cached);
        }
        halves.young.get(head).filter(|cached| cached.version == *version)?.pages.get(page).cloned()
    }

    /// Adds a page that was read in the same snapshot as its head.
    pub fn put(&self, read: &HeadVersion, page: Key, content: Bytes) {
        self.update(read, read.1, [(page, Some(content))]);
    }

    /// Applies the writes of a transaction that has committed.
    pub fn commit(&self, PageWrites { read, pages }: PageWrites, committed_at: Timestamp) {
        self.update(&read, committed_at, pages);
    }

    /// Records that the version `new` of a collection differs from the version `base` at most in these pages.
    fn update(
        &self,
        (head, base): &HeadVersion,
        new: Timestamp,
        pages: impl IntoIterator<Item = (Key, Option<Bytes>)>,
    ) {
        let mut halves = self.0.lock();
        let mut cached = match halves.take(head) {
            Some(cached) if cached.version == *base || cached.version == new => cached,
            Some(newer) if newer.version > new => return halves.add(head.clone(), newer),
            _ => CachedPages::empty(head, new),
        };
        cached.version = new;
        pages.into_iter().for_each(|(page, content)| cached.set(page, content));
        if cached.bytes <= HALF_BYTES && !cached.pages.is_empty() {
            halves.add(head.clone(), cached);
        }
    }
}

impl Halves {
    fn take(&mut self, head: &Key) -> Option<CachedPages> {
        let young = self.young.remove(head).inspect(|cached| self.young_bytes -= cached.bytes);
        young.or_else(|| self.old.remove(head))
    }

    fn add(&mut self, head: Key, cached: CachedPages) {
        if self.young_bytes + cached.bytes > HALF_BYTES {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += cached.bytes;
        self.young.insert(head, cached);
    }
}

impl CachedPages {
    fn empty(head: &Key, version: Timestamp) -> CachedPages {
        CachedPages { version, pages: HashMap::new(), bytes: OVERHEAD_BYTES + head.as_bytes().len() }
    }

    fn set(&mut self, page: Key, content: Option<Bytes>) {
        let entry_bytes = OVERHEAD_BYTES + page.as_bytes().len();
        if let Some(old) = self.pages.remove(&page) {
            self.bytes -= entry_bytes + old.len();
        }
        if let Some(content) = content.filter(|content| content.len() <= PAGE_MAX_BYTES) {
            self.bytes += entry_bytes + content.len();
            // Copy the page, because it may share a buffer with the rest of a response or a command.
            self.pages.insert(page, Bytes::copy_from_slice(&content));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use nodenomad_net::rng::Rng;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    #[test]
    fn recently_used_collections_stay_and_others_are_evicted() {
        let (cache, content) = (PageCache::default(), Bytes::from(vec![0; PAGE_MAX_BYTES]));
        let head = |number: usize| (key(&number.to_string()), Timestamp(1));
        for number in 0..3 * HALF_BYTES / PAGE_MAX_BYTES {
            cache.put(&head(number), key("page"), content.clone());
            assert!(cache.get(&head(0), &key("page")).is_some());
        }
        assert!(cache.get(&head(1), &key("page")).is_none());
    }

    #[test]
    fn one_collection_cannot_outgrow_the_cache() {
        let (cache, head) = (PageCache::default(), (key("large"), Timestamp(1)));
        for number in 0..3 * HALF_BYTES / PAGE_MAX_BYTES {
            cache.put(&head, head.0.page(1, number as u64), vec![0; PAGE_MAX_BYTES].into());
            assert!(cache.0.lock().young_bytes <= HALF_BYTES);
        }
    }

    /// Reads of old versions and commits arrive late and out of order, and other nodes write too.
    #[test]
    fn a_cached_page_is_that_of_the_requested_version() {
        let (rng, cache, head) = (Rng::from_seed(1), PageCache::default(), key("list"));
        let (mut versions, mut unreported, mut hits) = (vec![BTreeMap::<Key, Bytes>::new()], Vec::new(), 0);
        for step in 0..20_000 {
            let (page, last) = (head.page(1, rng.between(1, 4)), versions.len() as u64 - 1);
            match rng.between(0, 6) {
                0 => {
                    let content = (step % 5 > 0).then(|| Bytes::from(step.to_string()));
                    let mut pages = versions[last as usize].clone();
                    match &content {
                        Some(content) => pages.insert(page.clone(), content.clone()),
                        None => pages.remove(&page),
                    };
                    versions.push(pages);
                    if step % 7 > 0 {
                        let read = (head.clone(), Timestamp(last));
                        unreported
                            .push((PageWrites { read, pages: vec![(page, content)] }, Timestamp(last + 1)));
                    }
                }
                1 | 2 => unreported.pop().into_iter().for_each(|(writes, at)| cache.commit(writes, at)),
                _ => {
                    let version = rng.between(last.saturating_sub(2), last + 1);
                    let (read, stored) =
                        ((head.clone(), Timestamp(version)), versions[version as usize].get(&page));
                    match cache.get(&read, &page) {
                        Some(cached) => {
                            assert_eq!(Some(&cached), stored, "step {step}");
                            hits += 1;
                        }
                        None => stored.into_iter().for_each(|it| cache.put(&read, page.clone(), it.clone())),
                    }
                }
            }
        }
        assert!(hits > 500, "{hits}");
    }
}
