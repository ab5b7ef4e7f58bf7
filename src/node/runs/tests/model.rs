//! Compares random stacks of runs, with blocks of a few rows, with an ordered map.

use nodenomad_model::data::key::{KEY_MAX_BYTES, VALUE_MAX_BYTES};

use super::*;

fn pick<T: Copy>(rng: &Rng, choices: &[T]) -> T {
    choices[rng.between(0, choices.len() as u64) as usize]
}

/// One of 39 keys, many of which are prefixes or successors of others.
fn random_key(rng: &Rng) -> Key {
    key(Vec::from_iter((0..pick(rng, &[1, 2, 3, 3])).map(|_| pick(rng, &[0, b'k', 0xff]))))
}

fn random_range(rng: &Rng) -> KeyRange {
    let start = if rng.between(0, 2) == 0 { Key::FIRST } else { random_key(rng) };
    KeyRange::new(start, (rng.between(0, 2) == 0).then(|| random_key(rng)))
}

fn random_version(rng: &Rng, stamp: u64) -> Version {
    let value = vec![stamp as u8; pick(rng, &[0, 1, 10, 10, 60, 700])];
    Version {
        stamp: Timestamp(stamp),
        expires_at: (rng.between(0, 4) == 0).then(|| Timestamp(stamp + rng.between(1, 50))),
        value: (rng.between(0, 5) > 0).then(|| value.into()),
        kind: pick(rng, &[RowKind::Value, RowKind::Collection, RowKind::Page]),
    }
}

fn random_options(rng: &Rng) -> WriterOptions {
    WriterOptions {
        block_bytes: pick(rng, &[1, 64, 200, 4096]),
        group_blocks: pick(rng, &[1, 2, 5, 128]),
        compress: rng.between(0, 2) == 0,
        outlines: rng.between(0, 2) == 0,
        inline_bytes: pick(rng, &[0, 2000, 1 << 20]),
        write_bytes: pick(rng, &[1, 512, 1 << 20]),
    }
}

/// Returns a stack and the versions within its bounds. Each key has its own clock, so the timestamp ranges of the runs
/// overlap.
fn random_stack(rig: &Rig, rng: &Rng) -> (Vec<BoundedRun>, Model) {
    let mut stack = Vec::new();
    let mut visible = Model::new();
    let mut clocks = BTreeMap::new();
    for number in 0..rng.between(1, 7) {
        let mut written = Model::new();
        for _ in 0..pick(rng, &[0, 1, 20, 100]) {
            let key = random_key(rng);
            let clock: &mut u64 = clocks.entry(key.clone()).or_default();
            *clock += rng.between(1, 4);
            written.entry(key).or_default().insert(0, random_version(rng, *clock));
        }
        let [whole] = rig.stack(&format!("{number}.run"), &written, random_options(rng));
        check_description(&whole, &written);
        let bounds = random_range(rng);
        if let Some(run) = whole.narrowed(&bounds) {
            assert_eq!(run.has_foreign_rows(), written.keys().any(|key| !bounds.contains(key)));
            stack.insert(0, run);
        }
        for (key, versions) in written.into_iter().filter(|(key, _)| bounds.contains(key)) {
            visible.entry(key).or_default().splice(..0, versions);
        }
    }
    (stack, visible)
}

fn check_description(run: &BoundedRun, model: &Model) {
    let stats = |section, versions_of: fn(&[Version]) -> &[Version]| {
        let mut stats = SectionStats::default();
        for (key, versions) in model {
            for version in versions_of(versions) {
                stats.rows += 1;
                stats.tombstones += u64::from(version.value.is_none());
                stats.bytes += (key.as_bytes().len() + version.value.as_ref().map_or(0, Bytes::len)) as u64;
            }
        }
        run.for_each_block(section, ReadMode::Bulk, |_, _| stats.blocks += 1).unwrap();
        stats
    };
    let stamps = || model.values().flatten().map(|version| version.stamp.0);
    let expiries = || model.values().flatten().filter_map(|version| Some(version.expires_at?.0));
    let bytes = streamed(run, 1000).unwrap();
    let actual = run.run().description();
    let expected = RunDescription {
        file_bytes: bytes.len() as u64,
        hash: Bytes::copy_from_slice(blake3::hash(&bytes).as_bytes()),
        first_key: model.keys().next().map(Key::to_bytes).unwrap_or_default(),
        last_key: model.keys().next_back().map(Key::to_bytes).unwrap_or_default(),
        stamp_min: stamps().min(),
        stamp_max: stamps().max(),
        expiry_min: expiries().min(),
        expiry_max: expiries().max(),
        newest: stats(Section::Newest, |versions| &versions[..1]),
        older: stats(Section::Older, |versions| &versions[1..]),
        ..actual.clone()
    };
    assert_eq!(*actual, expected);
}

fn check_reads(stack: &[BoundedRun], model: &Model, rng: &Rng, seed: u64) {
    let mode = || pick(rng, &[ReadMode::Cached, ReadMode::Bulk]);
    let mut keys: Vec<Key> = (0..100).map(|_| random_key(rng)).collect();
    keys[..70].sort();
    let mut finger = Finger::default();
    for key in keys {
        let at = Timestamp(pick(rng, &[rng.between(0, 10), rng.between(0, 60), u64::MAX]));
        let expected = model.get(&key).and_then(|versions| versions.iter().find(|one| one.stamp <= at));
        assert_eq!(
            get(stack, &key, at, mode()).unwrap().as_ref(),
            expected,
            "seed {seed}: {key:?} at {at:?}"
        );
        let near = finger.get_lazy(stack, &key, at, mode()).unwrap();
        let near = near.map(|version| version.load().unwrap().into_owned());
        assert_eq!(near.as_ref(), expected, "seed {seed}: {key:?} at {at:?}, with a finger");
    }
    for _ in 0..10 {
        let range = random_range(rng);
        let mut expected = rows_of(model);
        expected.retain(|(key, _)| range.contains(key));
        let all = drain(Merge::all_versions(stack, &range, mode()));
        assert_eq!(all.unwrap(), expected, "seed {seed}: all versions in {range:?}");
        expected.dedup_by(|older, newer| older.0 == newer.0);
        for direction in [Direction::Forward, Direction::Reverse] {
            let newest = drain(Merge::newest(stack, &range, direction, mode()));
            assert_eq!(newest.unwrap(), expected, "seed {seed}: {direction:?} in {range:?}");
            expected.reverse();
        }
    }
}

#[test]
fn a_stack_matches_the_model() {
    for seed in 0..200 {
        let rng = Rng::from_seed(seed);
        let rig = Rig::new(CacheOptions {
            data_bytes: pick(&rng, &[0, 2000, 1 << 20]),
            index_bytes: pick(&rng, &[0, 2000, 1 << 20]),
            descriptors: pick(&rng, &[1, 16]),
        });
        let (mut stack, model) = random_stack(&rig, &rng);
        check_reads(&stack, &model, &rng, seed);

        // Compacting any number of the newest runs must not change a read.
        let inputs = rng.between(0, stack.len() as u64 + 1) as usize;
        let mut merge = Merge::all_versions(&stack[..inputs], &everything(), ReadMode::Bulk).unwrap();
        let mut writer = rig.writer("compacted.run", random_options(&rng));
        while let Some(row) = merge.next_row().unwrap() {
            writer.add(row).unwrap();
        }
        stack.splice(..inputs, [rig.open(writer.finish().unwrap()).unwrap()]);
        check_reads(&stack, &model, &rng, seed);
        assert!(!rig.take_corruption(), "seed {seed}");
    }
}

#[test]
fn bounds_never_widen() {
    let rig = Rig::new(LARGE_CACHE);
    let mut model = two_versions(30);
    let [whole] = rig.stack("1.run", &model, SMALL);
    let middle = KeyRange::new(key("00010"), Some(key("00020")));
    let regained = [whole.narrowed(&middle).unwrap().narrowed(&everything()).unwrap()];
    model.retain(|key, _| middle.contains(key));
    assert_eq!(all_rows(&regained, ReadMode::Cached).unwrap(), rows_of(&model));
    assert_eq!(get(&regained, &key("00020"), Timestamp::MAX, ReadMode::Cached).unwrap(), None);
    assert!(regained[0].narrowed(&KeyRange::new(key("00020"), None)).is_none());

    // Each block has two rows.
    let mut block_ends = Vec::new();
    let visit = |last: &[u8], bytes: u64| block_ends.push((last.to_vec(), bytes));
    regained[0].for_each_block(Section::Newest, ReadMode::Cached, visit).unwrap();
    let expected = model.keys().skip(1).step_by(2).map(|key| (key.as_bytes().to_vec(), 111));
    assert_eq!(block_ends, Vec::from_iter(expected));
}

#[test]
fn bounds_include_their_start_and_exclude_their_end() {
    let rig = Rig::new(LARGE_CACHE);
    let [run] = rig.stack("1.run", &two_versions(30), SMALL);
    assert!(run.narrowed(&KeyRange::new(Key::FIRST, Some(key("00000")))).is_none());
    let last = run.narrowed(&KeyRange::new(key("00029"), None)).unwrap();
    let mut blocks = 0;
    last.for_each_block(Section::Newest, ReadMode::Cached, |_, _| blocks += 1).unwrap();
    assert_eq!(blocks, 1);
    let [empty] = rig.stack("2.run", &Model::new(), SMALL);
    assert!(last.has_foreign_rows() && !empty.has_foreign_rows());
}

#[test]
fn the_largest_row_gets_a_block_of_its_own() {
    let rig = Rig::new(LARGE_CACHE);
    let large = version(1, vec![0; VALUE_MAX_BYTES]);
    let longest = key(vec![b'b'; KEY_MAX_BYTES]).page(1, 1);
    let small = vec![version(1, "small")];
    let model =
        Model::from([(key("a"), small.clone()), (longest.clone(), vec![large.clone()]), (key("c"), small)]);
    // Zeros also test the limit on the expansion of LZ4.
    let stack = rig.stack("1.run", &model, WriterOptions { compress: true, ..WriterOptions::default() });
    assert_eq!(stack[0].run().description().newest.blocks, 3);
    assert!(get(&stack, &longest, Timestamp::MAX, ReadMode::Cached).unwrap() == Some(large));
    assert_eq!(rig.context.cache.usage().data_bytes, 0);
}

#[test]
fn the_writer_rejects_invalid_rows() {
    let mut writer = Rig::new(LARGE_CACHE).writer("1.run", SMALL);
    writer.add(Row::plain(b"b", Timestamp(5), b"")).unwrap();
    let too_long = vec![b'z'; VALUE_MAX_BYTES + 1];
    for row in [
        Row::plain(b"a", Timestamp(4), b""),
        Row::plain(b"b", Timestamp(5), b""),
        Row::plain(b"b", Timestamp(6), b""),
        Row::plain(&too_long[..1 << 16], Timestamp(1), b""),
        Row::plain(b"c", Timestamp(1), &too_long),
    ] {
        assert!(matches!(writer.add(row), Err(RunError::InvalidInput(_))));
    }
    assert_eq!(writer.newest_bytes(), 1);
}

#[test]
fn a_merge_counts_the_blocks_above_the_base() {
    let rig = Rig::new(LARGE_CACHE);
    let newer =
        Model::from_iter(two_versions(6).into_keys().map(|key| (key, vec![version(30, vec![0; 30])])));
    let stack = [rig.stack("2.run", &newer, SMALL), rig.stack("1.run", &two_versions(30), SMALL)].concat();
    let mut merge = Merge::newest(&stack, &everything(), Direction::Forward, ReadMode::Cached).unwrap();
    while merge.next_row().unwrap().is_some() {}
    assert_eq!(merge.extra_blocks(), 3);
}
