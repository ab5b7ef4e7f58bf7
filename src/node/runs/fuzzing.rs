//! A fuzz target for the decoder of runs.
//!
//! Checksums would reject nearly every mutated input, so the target repairs them before it reads the input.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};

use super::bounded::{BoundedRun, get};
use super::cache::{CacheOptions, RunCache};
use super::cursor::Direction;
use super::description::RunDescription;
use super::error::RunError;
use super::format::{self, Footer, Handle, Section};
use super::merge::Merge;
use super::row::Row;
use super::run::{ReadContext, ReadMode, Run, RunSource};
use super::writer::{RunWriter, WriterOptions};

/// Levels of blocks below a root.
const LEVELS: usize = 2;

/// Reads arbitrary bytes as a run, in every way.
pub fn run(input: &[u8]) {
    let _ = read(input);
}

/// Valid runs with several groups in each section, with and without compression.
pub fn samples() -> Vec<Vec<u8>> {
    let sample = |compress| {
        let options =
            WriterOptions { block_bytes: 128, group_blocks: 2, compress, ..WriterOptions::default() };
        let mut writer = RunWriter::new(Arc::new(SimDisk::new()), "sample.run".into(), 7, options);
        for name in b'a'..b'h' {
            let key = [0x10, name];
            let newest = Row::plain(&key, Timestamp(9), &[b'v'; 40]);
            writer.add(newest)?;
            writer.add(Row { stamp: Timestamp(6), value: None, ..newest })?;
            writer.add(Row { stamp: Timestamp(3), expires_at: Some(Timestamp(4)), ..newest })?;
        }
        writer.finish()
    };
    let bytes = |compress| match sample(compress) {
        Ok((RunSource::Inline(bytes), _)) => bytes.to_vec(),
        _ => unreachable!("the sample is valid and small"),
    };
    vec![bytes(false), bytes(true)]
}

/// Returns the number of rows that the scans found.
pub(crate) fn read(input: &[u8]) -> Result<usize, RunError> {
    let mut file = input.to_vec();
    let description = RunDescription {
        file_bytes: file.len() as u64,
        salt: repair_checksums(&mut file).unwrap_or_default(),
        last_key: Bytes::from_static(&[0xff]),
        stamp_min: Some(0),
        ..RunDescription::default()
    };
    let cache = RunCache::new(CacheOptions { data_bytes: 4096, index_bytes: 4096, descriptors: 1 });
    let context = ReadContext { cache, corruption: Arc::default() };
    let run = Run::open(RunSource::Inline(file.into()), description, &context)?;
    let all = KeyRange::new(Key::FIRST, None);
    let stack = [BoundedRun::new(run, all.clone())];
    let mut rows = 0;
    for mut merge in [
        Merge::all_versions(&stack, &all, ReadMode::Bulk)?,
        Merge::newest(&stack, &all, Direction::Reverse, ReadMode::Cached)?,
    ] {
        while let Some(row) = merge.next_row()? {
            rows += 1;
            let Ok(key) = Key::from_internal(Bytes::copy_from_slice(row.key)) else { continue };
            let found = get(&stack, &key, row.stamp, ReadMode::Cached)?;
            assert!(found.is_none_or(|version| version.stamp <= row.stamp));
            for direction in [Direction::Forward, Direction::Reverse] {
                Merge::newest(&stack, &KeyRange::of(&key), direction, ReadMode::Cached)?.next_row()?;
            }
        }
    }
    stack[0].for_each_block(Section::Older, ReadMode::Bulk, |_, _| {})?;
    Ok(rows)
}

/// Gives the footer and all reachable blocks valid checksums. Returns the salt.
fn repair_checksums(file: &mut [u8]) -> Option<u64> {
    let (fields, checksum) = file.last_chunk_mut::<{ format::FOOTER_BYTES }>()?.split_last_chunk_mut()?;
    *checksum = crc32c::crc32c(fields).to_le_bytes();
    let footer = Footer::decode(file).ok()?;
    for root in footer.roots {
        repair_block(file, footer.salt, root, LEVELS);
    }
    Some(footer.salt)
}

fn repair_block(file: &mut [u8], salt: u64, handle: Handle, levels_below: usize) {
    let Ok(Range { start, end }) = handle.range_within(file.len() as u64) else { return };
    let stored = &mut file[start as usize..end as usize];
    let Some((checked, checksum)) = stored.split_last_chunk_mut() else { return };
    *checksum = format::block_checksum(salt, start, checked);
    if levels_below > 0
        && let Ok(block) = format::decode_block(Bytes::copy_from_slice(stored), salt, start)
    {
        for child in block.iter().flat_map(|entry| Handle::all_in(entry).take(2)) {
            repair_block(file, salt, child, levels_below - 1);
        }
    }
}
