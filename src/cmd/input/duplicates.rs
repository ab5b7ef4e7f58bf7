//! Finds repeated byte strings in bounded memory, with hybrid hashing.
//!
//! The first items are kept in memory, where their repetitions are found at once. When that memory is full, other items
//! go to one of several temporary files, chosen by their hash. Equal items share a file, so each file is then searched
//! in the same way. Files keep the order of the input, so the occurrence in memory is always the first.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use tokio::task::coop::consume_budget;

use crate::input::json_values::ValuePosition;

/// The memory for items, in bytes.
pub const MEMORY_BYTES: usize = 8 << 20;
/// The memory that an item needs beyond its own bytes.
const ITEM_OVERHEAD_BYTES: usize = 96;
/// The number of files among which one search divides its other items.
const PARTITIONS: u64 = 16;

/// Receives a repeated item, its first position, and the position of the repetition.
pub type Report<'r> = &'r mut dyn FnMut(&[u8], ValuePosition, ValuePosition);

pub struct Duplicates {
    memory_bytes: usize,
    used_bytes: usize,
    seen: HashMap<Vec<u8>, ValuePosition>,
    /// Differs between searches, so that the items of one file are divided again.
    hasher: RandomState,
    partitions: BTreeMap<u64, BufWriter<File>>,
    /// The files of finished searches, which still have to be searched.
    pending: Vec<BufWriter<File>>,
}

impl Duplicates {
    pub fn new(memory_bytes: usize) -> Duplicates {
        Duplicates {
            memory_bytes,
            used_bytes: 0,
            seen: HashMap::new(),
            hasher: RandomState::new(),
            partitions: BTreeMap::new(),
            pending: Vec::new(),
        }
    }

    /// Adds an item. A repetition is reported now, or by [`Duplicates::finish`].
    pub fn add(&mut self, item: Vec<u8>, position: ValuePosition, report: Report<'_>) -> io::Result<()> {
        if let Some(first) = self.seen.get(&item) {
            report(&item, *first, position);
        } else if self.used_bytes < self.memory_bytes {
            self.used_bytes += item.len() + ITEM_OVERHEAD_BYTES;
            self.seen.insert(item, position);
        } else {
            let file = match self.partitions.entry(self.hasher.hash_one(&item) % PARTITIONS) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(BufWriter::new(tempfile::tempfile()?)),
            };
            for number in [position.number, position.line, position.on_line, item.len() as u64] {
                file.write_all(&number.to_le_bytes())?;
            }
            file.write_all(&item)?;
        }
        Ok(())
    }

    /// Searches the temporary files.
    pub async fn finish(mut self, report: Report<'_>) -> io::Result<()> {
        while self.next_distinct(report).await?.is_some() {}
        Ok(())
    }

    /// Finishes one search, and returns its distinct items with their first positions. Returns `None` after the last
    /// search. No item can be added after the first call.
    pub async fn next_distinct(
        &mut self,
        report: Report<'_>,
    ) -> io::Result<Option<HashMap<Vec<u8>, ValuePosition>>> {
        if self.seen.is_empty() {
            let Some(partition) = self.pending.pop() else { return Ok(None) };
            let mut file = BufReader::new(partition.into_inner()?);
            file.rewind()?;
            while !file.fill_buf()?.is_empty() {
                let position = ValuePosition {
                    number: read_number(&mut file)?,
                    line: read_number(&mut file)?,
                    on_line: read_number(&mut file)?,
                };
                let mut item = vec![0; read_number(&mut file)? as usize];
                file.read_exact(&mut item)?;
                self.add(item, position, report)?;
                consume_budget().await;
            }
        }
        self.used_bytes = 0;
        self.hasher = RandomState::new();
        self.pending.extend(std::mem::take(&mut self.partitions).into_values());
        Ok(Some(std::mem::take(&mut self.seen)))
    }
}

fn read_number(file: &mut BufReader<File>) -> io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_repetition_is_found_whatever_the_memory() {
        for memory_bytes in [10 * ITEM_OVERHEAD_BYTES, MEMORY_BYTES] {
            let mut found = Vec::new();
            let mut report = |item: &[u8], first: ValuePosition, again: ValuePosition| {
                found.push((again.line, first.line, item.to_vec()));
            };
            let mut duplicates = Duplicates::new(memory_bytes);
            for line in 0..1000_u64 {
                let position = ValuePosition { number: line, line, on_line: 1 };
                duplicates.add((line % 400).to_string().into_bytes(), position, &mut report).unwrap();
                assert!(duplicates.seen.len() * ITEM_OVERHEAD_BYTES <= memory_bytes);
            }
            duplicates.finish(&mut report).await.unwrap();
            found.sort();
            let expected =
                (400..1000_u64).map(|line| (line, line % 400, (line % 400).to_string().into_bytes()));
            assert_eq!(found, expected.collect::<Vec<_>>(), "{memory_bytes} bytes");
        }
    }
}
