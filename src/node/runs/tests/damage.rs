//! Corrupt, truncated, missing and swapped files, and failing disks.

use nodenomad_machine::disk::{is_newer_format, is_out_of_space};

use super::*;
use crate::block::BlockBuilder;
use crate::format::{self, FOOTER_BYTES, FORMAT, Footer};

fn assert_damaged<T>(rig: &Rig, result: Result<T, RunError>, case: impl std::fmt::Debug) {
    assert!(matches!(result, Err(RunError::Damaged(_))), "{case:?}: {:?}", result.err());
    assert!(rig.take_corruption(), "{case:?}");
}

/// Looks up every version, which reads every block. A lookup may fail, but must not return anything wrong.
fn get_all(stack: &[BoundedRun], model: &Model) -> Result<(), RunError> {
    for (key, version) in rows_of(model) {
        assert_eq!(get(stack, &key, version.stamp, ReadMode::Cached)?, Some(version));
    }
    Ok(())
}

/// The file has data, index, filter and root blocks in several groups, and a footer.
#[test]
fn every_corrupt_byte_is_detected() {
    for options in [SMALL, WriterOptions { compress: true, ..SMALL }, OUTLINED] {
        let rig = Rig::new(LARGE_CACHE);
        let model = two_versions(6);
        let written = rig.write("1.run", &model, options);
        for offset in 0..written.1.file_bytes {
            let flip = || rig.disk.flip_bit(Path::new("1.run"), offset, offset as u32 % 8);
            flip();
            match rig.open(written.clone()).map(|run| [run]) {
                Ok(stack) => {
                    assert_damaged(&rig, get_all(&stack, &model), offset);
                    assert_damaged(&rig, streamed(&stack[0], 500), offset);
                    // A scan reads no filters, so it may succeed.
                    match all_rows(&stack, ReadMode::Bulk) {
                        Ok(rows) => assert_eq!(rows, rows_of(&model)),
                        failed => assert_damaged(&rig, failed, offset),
                    }
                }
                failed => assert_damaged(&rig, failed, offset),
            }
            flip();
        }
        get_all(&[rig.open(written).unwrap()], &model).unwrap();
    }
}

#[test]
fn every_truncation_is_detected() {
    let rig = Rig::new(LARGE_CACHE);
    let written = rig.write("1.run", &two_versions(6), SMALL);
    let bytes = Bytes::from(rig.contents("1.run"));
    let opened_before = rig.open(written.clone()).unwrap();
    let file = rig.disk.open(Path::new("1.run"), false).unwrap();
    for length in (0..written.1.file_bytes).rev() {
        file.set_len(length).unwrap();
        assert_damaged(&rig, rig.open(written.clone()), length);
        assert_damaged(&rig, streamed(&opened_before, 500), length);
        // Even a description with the shorter length does not help.
        let description = RunDescription { file_bytes: length, ..written.1.clone() };
        assert_damaged(
            &rig,
            rig.open((RunSource::Inline(bytes.slice(..length as usize)), description)),
            length,
        );
    }
    assert_damaged(&rig, all_rows(&[opened_before], ReadMode::Cached), "scan");
}

#[test]
fn a_missing_or_swapped_file_is_damaged() {
    let rig = Rig::new(CacheOptions { descriptors: 1, ..LARGE_CACHE });
    let model = two_versions(6);
    let written = rig.write("1.run", &model, SMALL);
    let stack = [rig.open(written.clone()).unwrap()];
    // This closes the first file. The two files differ only in their salts and checksums.
    drop(rig.stack("2.run", &model, SMALL));
    rig.disk.remove(Path::new("1.run")).unwrap();
    assert_damaged(&rig, rig.open(written.clone()), "missing");
    assert_damaged(&rig, get_all(&stack, &model), "removed while open");
    rig.disk.rename(Path::new("2.run"), Path::new("1.run")).unwrap();
    assert_damaged(&rig, rig.open(written), "swapped");
    assert_damaged(&rig, get_all(&stack, &model), "swapped while open");
}

#[test]
fn a_misplaced_block_is_detected() {
    let mut builder = BlockBuilder::default();
    builder.add(&Row::plain(b"key", Timestamp(1), b"value"));
    let mut stored = Vec::new();
    format::encode_block(&builder.finish().unwrap(), 7, 4096, false, &mut stored);
    let is_accepted = |salt, offset| format::decode_block(stored.clone().into(), salt, offset).is_ok();
    assert!(is_accepted(7, 4096) && !is_accepted(7, 8192) && !is_accepted(8, 4096));
}

#[test]
fn a_newer_format_is_not_damage() {
    let rig = Rig::new(LARGE_CACHE);
    let (_, description) = rig.write("1.run", &two_versions(1), SMALL);
    let mut bytes = rig.contents("1.run");
    let footer = Footer::decode(&bytes).unwrap();
    bytes.truncate(bytes.len() - FOOTER_BYTES);
    Footer { format: FORMAT + 1, ..footer }.encode(&mut bytes);
    let opened = rig.open((RunSource::Inline(bytes.into()), description));
    assert!(matches!(opened, Err(RunError::Io(error)) if is_newer_format(&error)));
    assert!(!rig.take_corruption());
}

/// Valid checksums let the corruption reach the checks of lengths, offsets and order.
#[test]
fn corruption_with_valid_checksums_never_panics() {
    for sample in fuzzing::samples() {
        assert_eq!(fuzzing::read(&sample).unwrap(), 28);
        let mut outcomes = BTreeMap::<bool, usize>::new();
        for offset in 0..sample.len() {
            let mut input = sample.clone();
            input[offset] ^= [0x01, 0x80, 0xff][offset % 3];
            *outcomes.entry(fuzzing::read(&input).is_ok()).or_default() += 1;
        }
        // Without the repair of checksums, almost every input would be rejected.
        assert!(outcomes[&true] > 200 && outcomes[&false] > 200, "{outcomes:?}");
    }
}

#[test]
fn a_merge_skips_no_row_after_an_error() {
    let newer = Model::from_iter(two_versions(40).into_keys().map(|key| (key, vec![version(30, "newer")])));
    let mut expected = rows_of(&newer);
    let both_ways = |options| [(options, Direction::Forward), (options, Direction::Reverse)];
    for (options, direction) in [SMALL, OUTLINED].into_iter().flat_map(both_ways) {
        let rig = Rig::new(LARGE_CACHE);
        let stack =
            [rig.stack("2.run", &newer, options), rig.stack("1.run", &two_versions(40), SMALL)].concat();
        let mut merge = Merge::newest(&stack, &everything(), direction, ReadMode::NonBlocking).unwrap();
        let mut rows = Vec::new();
        let mut misses = 0;
        rig.disk.report_misses(Rng::from_seed(1));
        loop {
            match merge.next_row() {
                Ok(Some(row)) => rows.push(owned(row)),
                Ok(None) => break,
                Err(RunError::WouldBlock) => misses += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert_eq!(rows, expected);
        assert!(misses > 0 && !rig.take_corruption());
        expected.reverse();
    }
}

#[test]
fn an_unreadable_sector_is_damage() {
    let rig = Rig::new(LARGE_CACHE);
    let stack = rig.stack("1.run", &two_versions(6), SMALL);
    rig.disk.fail(DiskOp::Read, 1);
    assert_damaged(&rig, all_rows(&stack, ReadMode::Cached), "EIO");
}

#[test]
fn the_writer_distinguishes_its_failures() {
    let rig = Rig::new(LARGE_CACHE);
    let model = two_versions(30);
    let write = |name| {
        let mut writer = rig.writer(name, SMALL);
        add_all(&mut writer, &model).and_then(|()| writer.finish()).err()
    };
    assert!(write("1.run").is_none());
    let original = rig.contents("1.run");
    let exists = std::io::ErrorKind::AlreadyExists;
    assert!(matches!(write("1.run"), Some(RunError::Io(error)) if error.kind() == exists));
    assert_eq!(rig.contents("1.run"), original);
    rig.disk.fail(DiskOp::Sync, 1);
    assert!(matches!(write("2.run"), Some(RunError::Sync(_))));
    rig.disk.leave_free(1000);
    assert!(matches!(write("3.run"), Some(RunError::Io(error)) if is_out_of_space(&error)));
}

#[test]
fn a_receiver_detects_incomplete_and_altered_streams() {
    let rig = Rig::new(LARGE_CACHE);
    let (_, description) = rig.write("1.run", &two_versions(6), SMALL);
    let bytes = rig.contents("1.run");
    let is_accepted = |chunks: [&[u8]; 2]| {
        let mut check = HashCheck::default();
        chunks.iter().for_each(|chunk| check.add(chunk));
        check.matches(&description)
    };
    let (head, tail) = bytes.split_at(100);
    assert!(is_accepted([head, tail]));
    assert!(!is_accepted([tail, head]) && !is_accepted([head, &tail[1..]]) && !is_accepted([&bytes, &[0]]));
}
