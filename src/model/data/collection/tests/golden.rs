//! Golden-file tests of the storage format. Stored data must remain readable forever, and the encoding must
//! not change within a format version.
//!
//! `NODENOMAD_TEST_WRITE=1 cargo test -p nodenomad-model collection` writes the golden files that do not
//! exist yet.

use std::fmt::Write;
use std::path::PathBuf;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

use super::*;

fn text(row: &Row) -> String {
    let mut text = String::new();
    let mut line = |name: String, bytes: &Bytes| {
        let hex = HEXLOWER.encode(bytes);
        writeln!(text, "{name} {hex}").unwrap();
    };
    line("head".to_owned(), row.head.as_ref().unwrap());
    row.pages.iter().for_each(|(number, page)| line(number.to_string(), page));
    text
}

fn row(text: &str) -> Row {
    let mut row = Row::default();
    for line in text.lines() {
        let (name, hex) = line.split_once(' ').unwrap();
        let bytes = Bytes::from(HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).unwrap());
        match name.parse() {
            Ok(number) => drop(row.pages.insert(number, bytes)),
            Err(_) => row.head = Some(bytes),
        }
    }
    row
}

fn assert_matches_golden<C: Collection<'static>, T: PartialEq + std::fmt::Debug>(
    name: &str,
    make: impl Fn(&mut C) -> Result<(), CollectionError>,
    read: impl Fn(&mut C) -> Result<T, CollectionError>,
) {
    let mut made = Row::default();
    made.change(&make);
    let file =
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("data/collection/tests/stored/{name}.txt"));
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() && !file.exists() {
        std::fs::write(&file, text(&made)).unwrap();
    }
    let stored = std::fs::read_to_string(&file).unwrap();
    assert_eq!(text(&made), stored, "{name}: the encoding differs from the golden file");
    let stored = row(&stored);
    stored.check();
    assert_eq!(
        stored.read(&read).0,
        made.read(&read).0,
        "{name}: the golden file decodes to different contents"
    );
}

#[test]
fn storage_format_is_stable() {
    for (size, count) in [("small", 3), ("large", 200)] {
        let hash = |hash: &mut Hash| (0..count).try_for_each(|n| hash.put(&name(n), value(n)).map(drop));
        assert_matches_golden(&format!("hash-{size}"), hash, |hash| hash.all());
        let set = |set: &mut Set| (0..count).try_for_each(|n| set.put(&name(n), Bytes::new()).map(drop));
        assert_matches_golden(&format!("set-{size}"), set, |set| set.all());
        let list = |list: &mut List| (0..count).try_for_each(|n| list.push(End::Last, value(n)));
        assert_matches_golden(&format!("list-{size}"), list, |list| list.range(0..list.len()));
        let scored = |set: &mut SortedSet| {
            (0..count).try_for_each(|n| set.put(&name(n), f64::from(n) * 0.5 - 1.0).map(drop))
        };
        assert_matches_golden(&format!("sorted-set-{size}"), scored, |set| set.range(0..set.len()));
        let stream = |stream: &mut Stream| {
            let id = |n: u16| Id { ms: 1_700_000_000_000 + u64::from(n / 2), sequence: u64::from(n % 2) };
            (0..count).try_for_each(|n| stream.append(id(n), &[name(n), value(n)]))?;
            stream.delete(&[id(1)]).map(drop)
        };
        assert_matches_golden(&format!("stream-{size}"), stream, |stream| {
            Ok((stream.range(0..stream.len())?, stream.last, stream.last_deleted, stream.added))
        });
        let with_groups = |with_groups: &mut Stream| {
            stream(with_groups)?;
            with_groups.create_group(&name(0), with_groups.last, Some(2))?;
            (0..count).try_for_each(|n| {
                let id = Id { ms: 1_700_000_000_000, sequence: n.into() };
                groups::deliver(with_groups, (&name(n % 2), &name(n % 3)), &[id], n.into())
            })
        };
        assert_matches_golden(&format!("stream-groups-{size}"), with_groups, |stream| {
            Ok((stream.range(0..stream.len())?, stream.groups()?, groups::read_groups(stream)?))
        });
    }
}

#[test]
fn corrupt_data_does_not_panic() {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("data/collection/tests/stored");
    let mut rng = Rng::new(5);
    for file in std::fs::read_dir(directory).unwrap() {
        let stored = row(&std::fs::read_to_string(file.unwrap().path()).unwrap());
        for _ in 0..500 {
            let mut damaged = stored.clone();
            let pages = damaged.pages.len() as u64;
            let bytes = match rng.below(pages + 1) as usize {
                0 => damaged.head.as_mut().unwrap(),
                n => damaged.pages.values_mut().nth(n - 1).unwrap(),
            };
            let mut changed = bytes.to_vec();
            let at = rng.below(changed.len() as u64) as usize;
            match rng.below(3) {
                0 => changed[at] ^= 1 << rng.below(8),
                1 => changed.truncate(at),
                _ => changed.insert(at, rng.next_u64() as u8),
            }
            *bytes = changed.into();
            read_all(&damaged);
        }
    }
}

/// Reads and modifies the row as each type of collection. Any result is acceptable except a panic.
fn read_all(row: &Row) {
    fn all<C: Collection<'static>, T>(row: &Row, read: impl Fn(&mut C) -> Result<T, CollectionError>) {
        let memory = LoadedPages { row: row.clone(), read: row.pages.keys().copied().collect() };
        let open = C::open(row.head.as_ref(), Box::new(memory));
        _ = open.and_then(|mut collection| {
            read(&mut collection)?;
            collection.finish()
        });
    }
    all(row, |hash: &mut Hash| {
        hash.all()?;
        hash.remove(b"n1")?;
        hash.put(&name(70), value(7))
    });
    all(row, |set: &mut Set| {
        set.scan(0, 10)?;
        set.remove(b"n1")
    });
    all(row, |list: &mut List| {
        list.range(0..list.len())?;
        list.remove(0..list.len() / 2)
    });
    all(row, |set: &mut SortedSet| {
        set.range(0..set.len())?;
        set.put(&name(9), 4.0)?;
        set.remove_range(0..set.len() / 2)
    });
    all(row, |stream: &mut Stream| {
        stream.range(0..stream.len())?;
        stream.remove(0..stream.len() / 2)
    });
    all(row, |stream: &mut Stream| {
        groups::deliver(stream, (&name(0), &name(1)), &[Id { ms: 1_700_000_000_000, sequence: 2 }], 1)?;
        groups::read_groups(stream)?;
        stream.groups()?.iter().take(1).try_for_each(|group| stream.remove_group(group))
    });
}
