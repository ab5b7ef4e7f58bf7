//! Files that pin format 1. Never regenerate them: a change to the format needs a new format number and new files.
//!
//! Both hold the rows of `model`. The writer is not compared with the compressed file, because another version of the
//! LZ4 library may compress differently.

use super::*;

const PLAIN: &[u8] = include_bytes!("plain.run");
const COMPRESSED: &[u8] = include_bytes!("compressed.run");
const SALT: u64 = 0x0123_4567_89ab_cdef;

/// Rows of every kind, which fill several groups in each section.
fn model() -> Model {
    let versions = |n: u64| {
        let newest = Version {
            expires_at: n.is_multiple_of(2).then_some(Timestamp(1000 + n)),
            kind: RowKind::from_number(n as u32 % 3),
            ..version(300 + n, vec![b'a' + n as u8; 25 * n as usize])
        };
        vec![newest, Version::tombstone(Timestamp(200 + n)), version(100 + n, vec![b'o'; 40])]
    };
    (0..8).map(|n| (key(format!("key{n}")), versions(n))).collect()
}

fn write() -> (Vec<u8>, RunDescription) {
    let rig = Rig::new(LARGE_CACHE);
    let mut writer = RunWriter::new(Arc::new(rig.disk.clone()), "1.run".into(), SALT, SMALL);
    add_all(&mut writer, &model()).unwrap();
    let (_, description) = writer.finish().unwrap();
    (rig.contents("1.run"), description)
}

#[test]
fn the_writer_produces_the_golden_file() {
    assert_eq!(write().0, PLAIN);
}

#[test]
fn the_golden_files_are_readable() {
    assert!(COMPRESSED.len() < PLAIN.len());
    for file in [PLAIN, COMPRESSED] {
        let description = RunDescription { file_bytes: file.len() as u64, ..write().1 };
        let stack = [Rig::new(LARGE_CACHE).open((RunSource::Inline(file.into()), description)).unwrap()];
        assert_eq!(all_rows(&stack, ReadMode::Bulk).unwrap(), rows_of(&model()));
        for (key, version) in rows_of(&model()) {
            assert_eq!(get(&stack, &key, version.stamp, ReadMode::Cached).unwrap(), Some(version));
        }
    }
}

/// Format 2 adds only these bytes, after the handle in an index entry.
#[test]
fn an_outline_keeps_its_encoding() {
    let rig = Rig::new(LARGE_CACHE);
    let large = Version { expires_at: Some(Timestamp(9)), kind: RowKind::Page, ..version(7, vec![0; 258]) };
    let [run] = rig.stack("1.run", &Model::from([(key("k"), vec![large])]), OUTLINED);
    let group = run.run().root(Section::Newest).unwrap().row(0);
    let index = run.run().index_block(group, ReadMode::Bulk).unwrap();
    let outline = [&[11, 0, 0][..], &7_u64.to_le_bytes(), &9_u64.to_le_bytes(), &[2, 1, 0, 0]].concat();
    assert_eq!(index.row(0).value.unwrap()[12..], outline);
    assert_eq!(format::Footer::decode(&rig.contents("1.run")).unwrap().format, 2);
}
