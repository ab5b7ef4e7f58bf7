//! The sizes of folders, compared with an exact model: after overwrites, deletes, expiry, compactions and a split.

use std::collections::BTreeMap;

use nodenomad_model::data::row::RowKind;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{DiskUse, Size, SizesReply, SizesRequest};

use crate::tests::engines::compact_fully;
use crate::tests::*;

/// A store, and the size of the value of each key that it should have.
struct Rig {
    log: Log,
    store: Store,
    model: BTreeMap<String, usize>,
}

impl Rig {
    fn new() -> Rig {
        let mut layout = RunLayout::default();
        layout.writer.outlines = true;
        layout.policy.partition_bytes = 2 << 20;
        let runs = RunOptions { layout, ..RunOptions::new(32 << 20, 64) };
        let options = StoreOptions { runs, ..StoreOptions::new(MemoryBudget::new(1 << 30)) };
        let store = open_with(&RamDisk::default(), "parent", SHARD, options);
        Rig { log: Log::new(), store, model: BTreeMap::new() }
    }

    /// Puts a value of the given size into each key, or deletes the key.
    fn write(&mut self, rows: impl Iterator<Item = (String, Option<usize>)>) {
        for chunk in Vec::from_iter(rows).chunks(100) {
            let operations = chunk.iter().map(|(name, bytes)| {
                self.model.remove(name);
                self.model.extend(bytes.map(|bytes| (name.clone(), bytes)));
                bytes.map_or_else(|| delete(name), |bytes| put(name, &"v".repeat(bytes), 0))
            });
            self.log.write(operations.collect());
        }
        self.log.replay(&self.store);
    }

    fn exact(&self, prefix: &str) -> Size {
        let rows = self.model.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        rows.map(|(name, bytes)| Size { bytes: (name.len() + bytes) as u64, keys: 1, is_estimate: false })
            .sum()
    }

    /// Checks the sum of the stores' figures for each folder. Returns the folders that were estimated.
    async fn check(&self, stores: &[&Store], folders: &[&str], stage: &str) -> Vec<String> {
        let mut found: BTreeMap<Bytes, Size> = BTreeMap::new();
        let mut total = Size::default();
        for store in stores {
            let reply = measure(store, "", 0, self.log.stamp).await;
            total += reply.other.unwrap();
            for entry in reply.entries {
                total += entry.size.unwrap();
                *found.entry(entry.name).or_default() += entry.size.unwrap();
            }
        }
        found.insert(Bytes::new(), total);
        let mut estimated = Vec::new();
        for folder in folders.iter().chain(&[""]) {
            let (found, exact) =
                (found.get(folder.as_bytes()).copied().unwrap_or_default(), self.exact(folder));
            let is_near = |found: u64, exact: u64| found.abs_diff(exact) * 10 <= exact;
            let is_right = match found.is_estimate {
                true => is_near(found.bytes, exact.bytes) && is_near(found.keys, exact.keys),
                false => found == exact,
            };
            assert!(is_right, "{stage}: {folder} has {exact:?}, but was measured as {found:?}");
            estimated.extend((found.is_estimate && !folder.is_empty()).then(|| (*folder).to_owned()));
        }
        estimated
    }
}

/// Measures the keys that start with `readable`, grouped after `prefix_bytes`.
async fn measure(store: &Store, readable: &str, prefix_bytes: u32, now: Timestamp) -> SizesReply {
    let range = KeyRange::with_prefix(readable.as_bytes()).unwrap().within_keyspace();
    let range = range.intersection(&store.state(|state| state.range.clone()).unwrap());
    let request = SizesRequest { prefix_bytes, delimiters: "/:".into(), ..SizesRequest::default() };
    store.sizes(range, request, now).await.unwrap()
}

fn listed(reply: &SizesReply) -> Vec<(&[u8], Size)> {
    reply.entries.iter().map(|entry| (&entry.name[..], entry.size.unwrap())).collect()
}

#[tokio::test]
async fn large_folders_are_within_a_tenth_and_small_ones_are_exact() {
    const FOLDERS: [&str; 6] = ["/blob/", "/config/", "/log/", "/user/", "/zone/", "session:"];
    let (mut rig, rng) = (Rig::new(), Rng::from_seed(1));
    let size = |low, high: u64| Some(rng.between(low, high + 1) as usize);
    let some = |percent| rng.between(0, 100) < percent;
    let name = |folder: &str, n: u64| format!("{folder}{n:06}");
    rig.write((0..3000).map(|n| (name("/blob/", n), size(1000, 9000))));
    rig.write((0..40_000).map(|n| (name("/log/", n), size(50, 150))));
    rig.write((0..30_000).map(|n| (name("/user/", n), size(1, 300))));
    rig.write((0..30_000).map(|n| (name("session:", n), size(8, 8))));
    rig.write((0..20).flat_map(|n| ["/config/", "/zone/"].map(|folder| (name(folder, n), size(0, 99)))));
    let estimated = rig.check(&[&rig.store], &FOLDERS, "in memory").await;
    assert!(estimated.ends_with(&["/log/", "/user/", "session:"].map(String::from)), "{estimated:?}");
    rig.log.flush_into(&rig.store).await;
    rig.check(&[&rig.store], &FOLDERS, "flushed").await;

    for _ in 0..2 {
        rig.write((0..30_000).filter(|_| some(60)).map(|n| (name("/user/", n), size(1, 40))));
        rig.write((0..3000).filter(|_| some(40)).map(|n| (name("/blob/", n), size(3000, 5000))));
        rig.write((0..30_000).filter(|_| some(40)).map(|n| (name("session:", n), None)));
        rig.check(&[&rig.store], &FOLDERS, "replaced in memory").await;
        rig.log.flush_into(&rig.store).await;
    }
    rig.write((0..36_000).map(|n| (name("/log/", n), None)));
    rig.log.flush_into(&rig.store).await;
    let estimated = rig.check(&[&rig.store], &FOLDERS, "replaced in runs").await;
    assert!(estimated.contains(&"/user/".to_owned()) && !estimated.contains(&"/zone/".to_owned()));

    rig.log.split(&rig.store, "/user/012345");
    let child = create_finished_child(&rig.store, "child").await;
    rig.check(&[&rig.store, &child], &FOLDERS, "split").await;
    let (mut disk, mut files) = (DiskUse::default(), BTreeMap::new());
    rig.store.add_disk_use(&mut disk, &mut files);
    let parents_files = files.clone();
    child.add_disk_use(&mut disk, &mut files);
    assert_eq!(files, parents_files, "a shared file counts once");

    rig.log.finalize_split();
    rig.log.flush_into(&rig.store).await;
    compact_fully(&rig.store).await.unwrap();
    rig.check(&[&rig.store, &child], &FOLDERS, "compacted").await;
}

#[tokio::test]
async fn a_large_folder_is_found_behind_many_small_ones() {
    let mut rig = Rig::new();
    rig.write((0..30_000).map(|n| (format!("/a{:05}/{n}", n / 2), Some(100))));
    rig.write((0..10_000).map(|n| (format!("/forgotten/{n}"), Some(100))));
    rig.write((0..20_000).map(|n| (format!("/z{n}"), Some(30))));
    rig.log.flush_into(&rig.store).await;
    rig.check(&[&rig.store], &["/a00000/", "/forgotten/"], "flushed").await;
    assert!(measure(&rig.store, "", 0, rig.log.stamp).await.entries.len() <= SIZE_NAMES_MAX + 1);
}

#[tokio::test]
async fn long_names_do_not_inflate_the_response() {
    let mut rig = Rig::new();
    rig.write((0..600).map(|n| (format!("{n:04000}"), Some(n))));
    let reply = measure(&rig.store, "", 0, rig.log.stamp).await;
    assert!(reply.entries.iter().map(|entry| entry.name.len()).sum::<usize>() <= 80 << 10);
    rig.check(&[&rig.store], &[], "in memory").await;
}

#[tokio::test]
async fn keys_outside_the_range_are_not_counted_although_they_share_blocks() {
    let mut rig = Rig::new();
    let names = ["/shop/a-secret", "/shop/orders/1", "/shop/orders/2", "/shop/orders0", "/shop/payroll/1"];
    rig.write(names.into_iter().map(|name| (name.to_owned(), Some(10))));
    for _ in 0..2 {
        let reply = measure(&rig.store, "/shop/orders/", 0, rig.log.stamp).await;
        assert_eq!(listed(&reply), [(&b"/shop/"[..], rig.exact("/shop/orders/"))]);
        assert_eq!(reply.other, Some(Size::default()));
        rig.log.flush_into(&rig.store).await;
    }
}

#[tokio::test]
async fn a_collection_is_one_key_with_its_pages_and_expired_keys_do_not_count() {
    let mut rig = Rig::new();
    let row = |key: Key, kind: RowKind| {
        let put = wire::Put { value: vec![0; 100].into(), kind: kind.number(), ..Default::default() };
        Operation { key: key.to_bytes(), condition: None, change: Some(operation::Change::Put(put)) }
    };
    // The generation contains a delimiter.
    let pages = (0..3).map(|page| row(key("/q").page(b'/'.into(), page), RowKind::Page));
    rig.log.write(pages.chain([row(key("/q"), RowKind::Collection), put("/t", "value", 10)]).collect());
    rig.log.flush_into(&rig.store).await;
    let reply = measure(&rig.store, "", 0, Timestamp::from_ms(rig.log.stamp.ms() + 100)).await;
    assert_eq!(listed(&reply), [(&b"/q"[..], Size { bytes: 4 * 102 + 3 * 17, keys: 1, is_estimate: false })]);
}

#[tokio::test]
async fn overwritten_rows_are_history_and_then_garbage() {
    let mut rig = Rig::new();
    for _ in 0..3 {
        rig.write((0..1000).map(|n| (format!("/k/{n}"), Some(500))));
        rig.log.flush_into(&rig.store).await;
    }
    let thirds = |store: &Store| {
        let (mut disk, mut files) = (DiskUse::default(), BTreeMap::new());
        store.add_disk_use(&mut disk, &mut files);
        let file_bytes = files.values().sum::<u64>() as f64;
        [disk.data_bytes, disk.history_bytes].map(|bytes| (3.0 * bytes as f64 / file_bytes).round())
    };
    assert_eq!(thirds(&rig.store), [1.0, 2.0]);
    rig.log.watermark(rig.log.stamp);
    rig.log.replay(&rig.store);
    assert_eq!(thirds(&rig.store), [1.0, 0.0]);
}
