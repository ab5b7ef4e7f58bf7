//! The use of memory, descriptors and the disk.

use nodenomad_machine::disk::sim::PowerLoss;

use super::*;

fn newest(stack: &[BoundedRun], name: &str, mode: ReadMode) -> Result<Option<Version>, RunError> {
    get(stack, &key(name), Timestamp::MAX, mode)
}

#[test]
fn cached_reads_need_no_disk_and_bulk_reads_bypass_the_cache() {
    let rig = Rig::new(LARGE_CACHE);
    let stack = rig.stack("1.run", &two_versions(30), SMALL);
    let rows = all_rows(&stack, ReadMode::Bulk).unwrap();
    assert_eq!(rig.context.cache.usage(), CacheUsage { descriptors: 1, ..CacheUsage::default() });
    all_rows(&stack, ReadMode::Cached).unwrap();
    rig.disk.fail(DiskOp::Read, u32::MAX);
    assert_eq!(all_rows(&stack, ReadMode::Cached).unwrap(), rows);
    assert!(all_rows(&stack, ReadMode::Bulk).is_err());
}

#[test]
fn a_bulk_scan_reads_a_group_at_once() {
    let rig = Rig::new(LARGE_CACHE);
    let model = two_versions(100);
    let stack = rig.stack("1.run", &model, WriterOptions { group_blocks: 128, ..SMALL });
    let merge = Merge::all_versions(&stack, &everything(), ReadMode::Bulk);
    rig.disk.fail(DiskOp::Read, u32::MAX);
    assert_eq!(drain(merge).unwrap(), rows_of(&model));
}

#[test]
fn a_filter_saves_the_reads_for_an_absent_key() {
    let rig = Rig::new(LARGE_CACHE);
    let stack = rig.stack("1.run", &two_versions(30), SMALL);
    assert_eq!(newest(&stack, "00007x", ReadMode::Cached).unwrap(), None);
    assert_eq!(rig.context.cache.usage().data_bytes, 0);
}

#[test]
fn the_cache_stays_within_its_shares() {
    let options = CacheOptions { data_bytes: 4000, index_bytes: 2000, descriptors: 1 };
    let usages = || {
        let rig = Rig::new(options);
        let stack = rig.stack("1.run", &two_versions(200), SMALL);
        let rng = Rng::from_seed(1);
        let read = |_| {
            assert!(
                newest(&stack, &format!("{:05}", rng.between(0, 200)), ReadMode::Cached).unwrap().is_some()
            );
            rig.context.cache.usage()
        };
        Vec::from_iter((0..500).map(read))
    };
    let first = usages();
    for usage in &first {
        assert!((1..=options.data_bytes).contains(&usage.data_bytes), "{usage:?}");
        assert!((1..=options.index_bytes).contains(&usage.index_bytes), "{usage:?}");
    }
    assert_eq!(usages(), first, "evictions are deterministic");
}

#[test]
fn a_reused_path_does_not_reuse_cached_blocks() {
    let rig = Rig::new(LARGE_CACHE);
    for value in ["old", "new"] {
        let stack = rig.stack("1.run", &Model::from([(key("key"), vec![version(1, value)])]), SMALL);
        assert_eq!(newest(&stack, "key", ReadMode::Cached).unwrap(), Some(version(1, value)));
        rig.disk.remove(Path::new("1.run")).unwrap();
    }
}

#[test]
fn descriptors_are_bounded() {
    let rig = Rig::new(CacheOptions { descriptors: 3, ..LARGE_CACHE });
    let model = two_versions(6);
    let stacks = Vec::from_iter((0..10).map(|n| rig.stack(&format!("{n}.run"), &model, SMALL)));
    for stack in &stacks {
        assert_eq!(all_rows(stack, ReadMode::Cached).unwrap(), rows_of(&model));
        assert!((1..=3).contains(&rig.context.cache.usage().descriptors));
    }
    drop(stacks);
    assert_eq!(rig.context.cache.usage().descriptors, 0);
}

#[test]
fn a_nonblocking_read_does_not_open_a_file() {
    let rig = Rig::new(CacheOptions { descriptors: 1, ..LARGE_CACHE });
    let stack = rig.stack("1.run", &two_versions(30), SMALL);
    let _evicts_the_first = rig.stack("2.run", &two_versions(1), SMALL);
    assert!(matches!(newest(&stack, "00000", ReadMode::NonBlocking), Err(RunError::WouldBlock)));
    assert!(newest(&stack, "00000", ReadMode::Cached).unwrap().is_some());
    assert!(newest(&stack, "00029", ReadMode::NonBlocking).unwrap().is_some());
    assert!(!rig.take_corruption());
}

#[test]
fn the_writer_streams_its_output() {
    // Small and large values of many keys, and the history of one key.
    for (value_bytes, versions_per_key) in [(10, 1), (5000, 1), (100, 1000)] {
        let rig = Rig::new(LARGE_CACHE);
        let mut writer = rig.writer("1.run", WriterOptions { group_blocks: 8, ..SMALL });
        let value = vec![0; value_bytes];
        for n in 0..500_u64 {
            let key = (n / versions_per_key).to_be_bytes();
            writer.add(Row::plain(&key, Timestamp(1000 - n), &value)).unwrap();
            writer.write_back().unwrap();
            let held = ((n + 1) * (8 + value_bytes as u64)).saturating_sub(rig.disk.used_bytes());
            assert!(held < 2000 + 2 * value_bytes as u64, "{held} bytes after row {n}");
        }
    }
}

#[test]
fn a_small_run_gets_no_file_and_a_larger_one_is_durable() {
    let rig = Rig::new(LARGE_CACHE);
    let model = two_versions(30);
    let (_, description) = rig.write("1.run", &model, SMALL);
    let inline_bytes = description.file_bytes as usize;
    let at_limit = rig.write("2.run", &model, WriterOptions { inline_bytes, ..SMALL });
    let below_limit = rig.write("3.run", &model, WriterOptions { inline_bytes: inline_bytes + 1, ..SMALL });
    assert!(matches!((&at_limit.0, &below_limit.0), (RunSource::File { .. }, RunSource::Inline(_))));
    assert_eq!(rig.disk.list(Path::new("")).unwrap(), ["1.run", "2.run"]);

    rig.disk.sync_dir(Path::new("")).unwrap();
    let disk = Arc::new(rig.disk.power_cut_with(PowerLoss::All, &Rng::from_seed(1)));
    let stack = [rig.open((RunSource::File { disk, path: "1.run".into() }, description)).unwrap()];
    assert_eq!(all_rows(&stack, ReadMode::Cached).unwrap(), rows_of(&model));
}

#[test]
fn only_blocks_that_shrink_by_an_eighth_are_compressed() {
    let rig = Rig::new(LARGE_CACHE);
    let rng = Rng::from_seed(1);
    for (zeros, shrinks) in [(0, false), (200, false), (400, true)] {
        let value = Vec::from_iter((0..2000).map(|n| if n < zeros { 0 } else { rng.number() as u8 }));
        let model = Model::from([(key("key"), vec![version(1, value)])]);
        let file_bytes = |compress| {
            rig.write("1.run", &model, WriterOptions { compress, ..WriterOptions::default() }).1.file_bytes
        };
        assert_eq!(file_bytes(true) < file_bytes(false), shrinks, "{zeros} zeros");
    }
}
