//! The framing of an export: a header, definitions, keys in ascending order, and a last line with counts and a checksum.
//!
//! The checksum covers each line with an LF after it, so a file stays valid if its line ends or its encoding change.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::stream::Id;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wording::counted;
use ring::digest::{Context, SHA256};
use serde_json::Value;

use super::json::{Members, Parsed};
use super::record::{Content, Element, FORMAT_VERSION, KeyRecord, Record, VERSION_FIELD, exported_range};

/// The maximum length of a line. It fits the largest value, even if JSON needs six bytes to escape each of its bytes.
pub const LINE_MAX_BYTES: usize = 128 << 20;

/// Why the input is not a complete export.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error(
        "the export is truncated: it ends after {} with {}, without its last line",
        counted(*lines, "line", "lines"),
        counted(*keys, "key", "keys")
    )]
    Truncated { lines: u64, keys: u64 },
    #[error("line {line} of the export is invalid: {problem}")]
    Invalid { line: u64, problem: String },
    #[error(
        "the export was edited or damaged: its lines do not match the counts and the checksum in its last line"
    )]
    Altered,
    #[error("the export has format version {0}, which requires another release of nomad")]
    UnsupportedVersion(u64),
}

/// The counts and the checksum of the lines so far.
pub struct Totals {
    lines: u64,
    keys: u64,
    digest: Context,
}

/// Parses the lines of an export, and checks how they follow each other.
#[derive(Default)]
pub struct Decoder {
    totals: Totals,
    /// Known from the header on.
    range: Option<KeyRange>,
    last_key: Option<Key>,
    /// The collection that the next line must continue.
    unfinished: Option<CollectionState>,
    has_ended: bool,
}

struct CollectionState {
    kind: Kind,
    expires_at_ms: Option<u64>,
    last_id: Id,
    group: Option<Bytes>,
}

impl Default for Totals {
    fn default() -> Totals {
        Totals { lines: 0, keys: 0, digest: Context::new(&SHA256) }
    }
}

impl Totals {
    /// Counts a record, and returns its line.
    pub fn encode(&mut self, record: &Record) -> String {
        let line = record.to_json();
        self.add(record, line.as_bytes());
        line
    }

    fn add(&mut self, record: &Record, line: &[u8]) {
        self.lines += 1;
        self.keys += u64::from(matches!(record, Record::Key(key) if !key.has_more()));
        self.digest.update(line);
        self.digest.update(b"\n");
    }

    /// Returns the record that ends an export of the lines so far.
    pub fn end(&self) -> Record {
        let sha256 = HEXLOWER.encode(self.digest.clone().finish().as_ref());
        Record::End { lines: self.lines, keys: self.keys, sha256 }
    }
}

impl Decoder {
    /// Parses the next line, without its line end. Returns `None` for an empty line after the last one.
    pub fn decode(&mut self, line: &[u8]) -> Result<Option<Record>, FormatError> {
        let number = self.totals.lines + 1;
        let invalid = |problem: String| FormatError::Invalid { line: number, problem };
        match (self.has_ended, line.trim_ascii().is_empty()) {
            (true, true) => return Ok(None),
            (true, false) => return Err(invalid("it follows the last line".to_owned())),
            (false, true) => return Err(invalid("it is empty".to_owned())),
            (false, false) => {}
        }
        let members = match serde_json::from_slice(line) {
            Ok(members) => Members(members),
            Err(error) if error.is_eof() => return Err(self.truncation()),
            Err(error) => {
                return Err(invalid(format!("it is not a JSON object; see column {}", error.column())));
            }
        };
        // Another version can have other members.
        if let Some(version) = members.0.get(VERSION_FIELD).and_then(Value::as_u64)
            && version != FORMAT_VERSION
        {
            return Err(FormatError::UnsupportedVersion(version));
        }
        let record = members.parse_all(Record::parse).map_err(invalid)?;
        if matches!(record, Record::End { .. }) && record != self.totals.end() {
            return Err(FormatError::Altered);
        }
        self.advance(&record).map_err(invalid)?;
        self.totals.add(&record, line);
        Ok(Some(record))
    }

    /// Checks that the input can end here.
    pub fn finish(&self) -> Result<(), FormatError> {
        if self.has_ended { Ok(()) } else { Err(self.truncation()) }
    }

    fn truncation(&self) -> FormatError {
        FormatError::Truncated { lines: self.totals.lines, keys: self.totals.keys }
    }

    fn advance(&mut self, record: &Record) -> Parsed<()> {
        require(
            matches!(record, Record::Header { .. }) == self.range.is_none(),
            "the first line, and no other, must be the header",
        )?;
        match record {
            Record::Header { prefix, .. } => {
                self.range =
                    Some(exported_range(prefix).map_err(|_| "`prefix` is not a prefix of user keys")?);
                Ok(())
            }
            Record::Key(record) => self.advance_to_key(record),
            Record::End { .. } => {
                self.has_ended = true;
                require(self.unfinished.is_none(), "the collection before it is unfinished")
            }
            _ => require(self.last_key.is_none(), "definitions must precede all keys"),
        }
    }

    fn advance_to_key(&mut self, record: &KeyRecord) -> Parsed<()> {
        let KeyRecord { key, expires_at_ms, content } = record;
        let is_inside = self.range.as_ref().is_some_and(|range| range.contains(key));
        require(is_inside, "the key is reserved, or outside the prefix of the export")?;
        let previous = self.last_key.replace(key.clone());
        let unfinished = self.unfinished.take();
        match &unfinished {
            Some(state) => require(
                previous.as_ref() == Some(key)
                    && state.expires_at_ms == *expires_at_ms
                    && matches!(content, Content::Elements { kind, .. } if *kind == state.kind),
                "it does not continue the collection before it",
            )?,
            None => require(previous.as_ref() < Some(key), "the keys must be in ascending order")?,
        }
        let Content::Elements { kind, elements, more } = content else { return Ok(()) };
        let mut state = unfinished.unwrap_or(CollectionState {
            kind: *kind,
            expires_at_ms: *expires_at_ms,
            last_id: Id::default(),
            group: None,
        });
        elements.iter().try_for_each(|element| state.advance(element))?;
        self.unfinished = more.then_some(state);
        Ok(())
    }
}

impl CollectionState {
    fn advance(&mut self, element: &Element) -> Parsed<()> {
        match element {
            Element::Entry { id, .. } => {
                require(std::mem::replace(&mut self.last_id, *id) < *id, "the IDs of a stream must increase")
            }
            Element::Counters { last, .. } => require(
                std::mem::replace(&mut self.last_id, *last) <= *last,
                "`last_id` is below an entry's ID",
            ),
            Element::Group { group, .. } => {
                self.group = Some(group.clone());
                Ok(())
            }
            Element::Consumer { group, .. } | Element::Pending { group, .. } => require(
                self.group.as_ref() == Some(group),
                "consumers and pending entries must follow their group",
            ),
            Element::Field(..) | Element::Member(_) | Element::Item(_) | Element::Scored(..) => Ok(()),
        }
    }
}

fn require(condition: bool, problem: &str) -> Parsed<()> {
    if condition { Ok(()) } else { Err(problem.to_owned()) }
}
