//! One page of a range scan, with a skip scan that groups keys into folders.
//!
//! The scan restarts behind a large folder, so the cost of a page does not depend on the number of keys in its folders.

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, RangeQuery, RangeStream, ReadOptions, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use tokio::time::Instant;

/// A page ends after the row with which its keys and values reach this size.
pub const PAGE_MAX_BYTES: usize = 1 << 20;
/// A deadline does not end a page with fewer rows and folders than this.
const PAGE_ENTRIES_MIN: u64 = 32;
/// How many rows of one folder a scan passes over before it restarts behind the folder.
const FOLDER_ROWS_SKIPPED_MAX: usize = 32;
/// How many rows a scan requests behind a large folder, whose neighbor is probably large too.
const PROBE_ROWS: u64 = 4;

/// Where the names of folders end: at the first delimiter after the prefix.
#[derive(Clone)]
pub struct Folders {
    pub prefix_bytes: usize,
    /// Must not be empty.
    pub delimiter: Bytes,
}

/// What the rows of a page contain.
#[derive(Clone, Copy)]
pub enum Projection {
    /// Plain values.
    Values,
    /// The keys of plain values.
    Keys,
    /// All keys. The value of a row is the first byte of its collection's head, or empty for a plain value.
    Types,
}

pub struct PageQuery {
    pub range: KeyRange,
    pub at: Option<Timestamp>,
    pub reverse: bool,
    pub projection: Projection,
    pub folders: Option<Folders>,
    /// The maximum number of rows and folders.
    pub limit: u64,
    /// Ends the page early, because each large folder costs a round trip.
    pub deadline: Option<Instant>,
}

#[derive(Default)]
pub struct Page {
    pub rows: Vec<Row>,
    /// The prefixes of folders, each with its delimiter.
    pub folders: Vec<Bytes>,
    /// The keys that remain, or `None` if no row follows.
    pub rest: Option<KeyRange>,
}

impl Folders {
    /// The folder that contains a key, if any.
    pub fn folder_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let mut windows = key.get(self.prefix_bytes..)?.windows(self.delimiter.len());
        let position = windows.position(|window| self.delimiter == window)?;
        Some(&key[..self.prefix_bytes + position + self.delimiter.len()])
    }
}

impl Page {
    fn entries(&self) -> u64 {
        (self.rows.len() + self.folders.len()) as u64
    }
}

impl PageQuery {
    /// Passes each name and value of the page to `meter`, whose error ends the read.
    pub async fn read(
        &self,
        client: &Client,
        mut meter: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<Page, Error> {
        let mut page = Page::default();
        let mut rest = self.range.clone();
        let mut bytes = 0;
        let mut request_rows = u64::MAX;
        loop {
            let before = page.entries();
            let is_late = before >= PAGE_ENTRIES_MIN && self.deadline.is_some_and(|at| Instant::now() >= at);
            // One more row shows whether another page follows.
            let wanted = (self.limit - before).saturating_add(1).min(request_rows);
            let mut rows = self.scan(client, rest.clone(), wanted);
            let mut received = 0;
            let mut skipped = 0;
            while skipped < FOLDER_ROWS_SKIPPED_MAX {
                let Some(row) = rows.try_next().await? else {
                    if received < wanted {
                        return Ok(page);
                    }
                    break;
                };
                received += 1;
                let key = self.range.start.sibling(&row.key);
                if !rest.contains(&key) {
                    skipped += 1;
                    continue;
                }
                if page.entries() == self.limit || bytes >= PAGE_MAX_BYTES || is_late {
                    return Ok(Page { rest: Some(rest), ..page });
                }
                skipped = 0;
                let passed = match self.folders.as_ref().and_then(|folders| folders.folder_of(key.name())) {
                    Some(folder) => {
                        bytes += folder.len();
                        meter(folder)?;
                        page.folders.push(Bytes::copy_from_slice(folder));
                        key.database().unwrap_or_default().with_prefix(folder)?
                    }
                    None => {
                        bytes += row.key.len() + row.value.len();
                        meter(&row.key)?;
                        meter(&row.value)?;
                        page.rows.push(row);
                        KeyRange::of(&key)
                    }
                };
                advance(&mut rest, passed, self.reverse);
            }
            if skipped == FOLDER_ROWS_SKIPPED_MAX {
                request_rows = PROBE_ROWS;
            } else if page.entries() > before + 1 {
                request_rows = request_rows.saturating_mul(PROBE_ROWS);
            }
        }
    }

    fn scan(&self, client: &Client, range: KeyRange, limit: u64) -> RangeStream {
        let options = ReadOptions { at: self.at, ..ReadOptions::default() };
        let query = RangeQuery { range, limit: Some(limit), reverse: self.reverse, options };
        match self.projection {
            Projection::Values => client.range_cursor(query),
            Projection::Keys => client.range_without_values(query),
            Projection::Types => client.range_with_types(query),
        }
    }
}

/// Removes `passed`, and all keys that the scan reads before it, from `rest`.
pub(super) fn advance(rest: &mut KeyRange, passed: KeyRange, reverse: bool) {
    match reverse {
        false => rest.start = passed.end.expect("a prefix and a key have an end"),
        true => rest.end = Some(passed.start),
    }
}
