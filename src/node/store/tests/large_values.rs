//! Large values: their overflow pieces are neither lost nor leaked.

use std::collections::BTreeSet;

use proptest::prelude::*;
use redb::{ReadableDatabase, ReadableTable, TableDefinition, TableHandle};

use super::versions::{Model, NAMES, extend, run_step, runtime, step};
use super::*;
use crate::backend::{ChecksumBackend, CorruptionFlag, WriteFence};
use crate::block_checksums::BlockChecksums;
use crate::legacy::pieces::PIECES;
use crate::legacy::read_snapshot::{LATEST, RunKey};
use crate::record::{self, OverflowRef};
use nodenomad_machine::disk::Disk;

/// Returns the numbers of the pieces that exist in a closed file, and of the pieces that its versions
/// reference.
fn pieces(disk: &RamDisk) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let file = disk.open(&Path::new("s").join(FILE_NAME), false).unwrap();
    let backend = ChecksumBackend::new(
        file,
        BlockChecksums::default(),
        CorruptionFlag::default(),
        WriteFence::default(),
    );
    let database = redb::Database::builder().create_with_backend(backend).unwrap();
    let transaction = database.begin_read().unwrap();
    let table = transaction.open_table(PIECES).unwrap();
    let bytes = |number: u64| table.get(number).unwrap().map_or(0, |piece| piece.value().len());
    let present = table.iter().unwrap().map(|piece| piece.unwrap().0.value()).collect();
    let mut referenced = BTreeSet::new();
    let mut add = |overflow: Option<OverflowRef>| {
        let Some(OverflowRef { first, bytes: all }) = overflow else { return };
        let (mut number, mut found) = (first, 0);
        while found < all as usize {
            assert!(referenced.insert(number), "piece {number} is referenced by two versions");
            assert!(bytes(number) > 0, "piece {number} is missing");
            found += bytes(number);
            number += 1;
        }
    };
    for row in transaction.open_table(LATEST).unwrap().iter().unwrap() {
        add(record::decode(row.unwrap().1.value()).unwrap().0.overflow);
    }
    let tables = transaction.list_tables().unwrap();
    for run in tables.filter(|table| table.name().starts_with("history-")) {
        let run: TableDefinition<RunKey, &[u8]> = TableDefinition::new(run.name());
        for row in transaction.open_table(run).unwrap().iter().unwrap() {
            let (_, replaced) = row.unwrap();
            let (stored, _) = record::decode_replaced(replaced.value()).unwrap();
            add(record::decode(stored).unwrap().0.overflow);
        }
    }
    (present, referenced)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn pieces_are_removed_with_the_last_version_that_references_them(steps in prop::collection::vec(step(), 1..60)) {
        runtime().block_on(async {
            let disk = RamDisk::default();
            let (mut store, mut log, mut model) = (open(&disk, "s"), Log::new(), Model::default());
            for step in steps {
                extend(&mut log, &mut model, &step);
                store = run_step(&disk, store, &log, &step).await;
            }
            flush(&store).await.unwrap();
            store.close().await;
            let (present, referenced) = pieces(&disk);
            prop_assert_eq!(present, referenced);
            // No pieces remain once all keys are deleted and the watermark has passed the deletions.
            let store = open(&disk, "s");
            log.write(NAMES.iter().map(delete).collect());
            log.stamp = Timestamp::from_ms(log.stamp.ms() + 1);
            log.watermark(log.stamp);
            log.replay(&store);
            flush(&store).await.unwrap();
            while store.sweep().await.unwrap() {}
            store.close().await;
            prop_assert_eq!(pieces(&disk), Default::default());
            Ok(())
        })?;
    }
}

/// The child of a split gets the values that are stored in overflow pieces.
#[tokio::test]
async fn child_of_a_split_includes_large_values() {
    let disk = RamDisk::default();
    let (store, mut log) = (open(&disk, "s"), Log::new());
    let value_of = |n: usize, round: usize| format!("{n}-{round}").repeat(1000 + n * 300);
    let mut round_ends = Vec::new();
    for round in 0..2 {
        for n in 0..20 {
            log.write(vec![put(format!("k{n:02}"), &value_of(n, round), 0)]);
        }
        log.replay(&store);
        flush(&store).await.unwrap();
        round_ends.push(log.stamp);
    }
    log.split(&store, "k10");
    let child = create_finished_child(&store, "child").await;
    for (round, at) in round_ends.into_iter().enumerate() {
        let rows = child.range(&KeyRange::user(), &all(Some(at), at)).unwrap().rows;
        let found: Vec<_> = rows.into_iter().map(|(key, version)| (key, version.value.unwrap())).collect();
        let expected = (10..20).map(|n| (key(format!("k{n:02}")), Bytes::from(value_of(n, round))));
        assert_eq!(found, expected.collect::<Vec<_>>());
    }
}

on_runs!(small_layout() => [child_of_a_split_includes_large_values]);
