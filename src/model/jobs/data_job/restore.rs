//! The key selection, the conflict rule and the report of a restore. They are the same for its three sources: the
//! receipts of a job, the MVCC history and a backup.

use super::rows::KEPT_EXAMPLES_MAX;
use super::wire::{OnConflict, Range, RestoreChoice, RestoreReport};
use crate::data::key::{Database, Key, KeyRange};
use crate::wording::counted;

/// The prefix under which [`OnConflict::Rename`] writes the old rows.
pub const RENAMED_PREFIX: &[u8] = b"restored/";

/// What a restore knows about a key that differs from its source.
#[derive(Clone, Copy, Debug)]
pub struct KeyState {
    /// The source has a row. Otherwise, restoring the key deletes it.
    pub has_old_row: bool,
    /// Restoring the key would discard a write of another client.
    pub is_changed: bool,
    /// A schema, a unique field or a class refuses the old row.
    pub is_blocked: bool,
}

/// What a restore does with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The key gets its old state.
    Restore,
    /// The key stays as it is.
    Keep,
    /// The key stays, and its old row is written under [`RENAMED_PREFIX`].
    Rename,
}

impl OnConflict {
    /// Applies the conflict rule to one key.
    pub fn decide(self, key: KeyState) -> Verdict {
        if !key.is_blocked && (!key.is_changed || self == OnConflict::Overwrite) {
            Verdict::Restore
        } else if self == OnConflict::Rename && key.has_old_row {
            Verdict::Rename
        } else {
            Verdict::Keep
        }
    }
}

impl RestoreChoice {
    /// Selects the keys of `ranges`, or all keys if there is no range.
    pub fn new(ranges: &[KeyRange], on_conflict: OnConflict) -> RestoreChoice {
        let ranges = ranges.iter().map(Range::new).collect();
        RestoreChoice { ranges, on_conflict: on_conflict.into(), ..RestoreChoice::default() }
    }

    /// Whether a blocked key affects only itself. Otherwise, it fails the whole restore.
    pub fn is_per_key(&self) -> bool {
        self.on_conflict() != OnConflict::Unspecified
    }

    /// The chosen policy, or else that of the command.
    pub fn policy_or(&self, default: OnConflict) -> OnConflict {
        if self.is_per_key() { self.on_conflict() } else { default }
    }

    /// Whether a key is selected. The pages of a collection are selected with its key.
    pub fn selects(&self, key: &Key) -> bool {
        self.ranges.is_empty() || self.ranges.iter().any(|range| range.contains(key.as_bytes()))
    }

    /// Whether all keys of a range are selected.
    pub fn covers(&self, range: &KeyRange) -> bool {
        self.spans(range).first() == Some(range)
    }

    /// The disjoint parts of `within` that hold the selected keys and all their pages, in key order.
    pub fn spans(&self, within: &KeyRange) -> Vec<KeyRange> {
        if self.ranges.is_empty() {
            return vec![within.clone()];
        }
        let ranges = self.ranges.iter().filter_map(|range| range.parse().ok());
        let whole = ranges.map(|range| KeyRange::new(range.start, range.end.map(after_pages)));
        let mut spans: Vec<KeyRange> =
            whole.map(|range| range.intersection(within)).filter(|span| !span.is_empty()).collect();
        spans.sort_by(|one, other| one.start.cmp(&other.start));
        spans.dedup_by(|next, previous| {
            let touches = previous.end.as_ref() >= Some(&next.start);
            if touches && next.end > previous.end {
                previous.end = next.end.take();
            }
            touches
        });
        spans
    }

    /// The smallest range of user keys that contains all [`RestoreChoice::spans`].
    pub fn hull(&self) -> KeyRange {
        let all = KeyRange::user().without_hidden();
        let spans = self.spans(&all).into_iter();
        spans.reduce(|first, last| KeyRange::new(first.start, last.end)).unwrap_or(all)
    }
}

/// Moves a bound past the pages of each collection that it could divide.
fn after_pages(end: Key) -> Key {
    let name = end.name();
    let suffix_bytes = Key::FIRST_USER.page(0, 0).name().len();
    match (name.len().saturating_sub(suffix_bytes)..name.len()).find(|at| name[*at] == 0) {
        Some(at) => end.sibling(&[&name[..at], &[1]].concat()),
        None => end,
    }
}

/// Formats the user keys of `ranges` as options for a shell, including a collection whose pages a range starts in.
pub fn range_arguments(ranges: &[KeyRange]) -> String {
    let escape = |byte: &u8| match byte.is_ascii_graphic() && !b"'\"\\".contains(byte) {
        true => char::from(*byte).to_string(),
        false => format!("\\x{byte:02x}"),
    };
    let bound = |key: &Key| match key.database() {
        Some(database) => {
            format!("'{}:{}'", database.number(), key.name().iter().map(escape).collect::<String>())
        }
        None => "end".to_owned(),
    };
    let all = KeyRange::user().without_hidden();
    let ranges = ranges.iter().map(|range| range.intersection(&all)).filter(|range| !range.is_empty());
    let options = ranges.map(|KeyRange { start, end }| {
        let first = start.owner_of_page().map_or(start, |(owner, _)| owner);
        format!("--range {} {}", bound(&first), bound(&end.unwrap_or(Key::FIRST_HIDDEN)))
    });
    let text = options.collect::<Vec<String>>().join(" ");
    if text.contains('\\') { text + " --escaped" } else { text }
}

impl RestoreReport {
    /// Counts a key that stays as it is.
    pub fn keep(&mut self, key: &Key, reason: &str) {
        self.kept += 1;
        if self.conflicts.len() < KEPT_EXAMPLES_MAX {
            let name = key.name().escape_ascii();
            self.conflicts.push(match key.database().map_or(0, Database::number) {
                0 => format!("{name}: {reason}"),
                number => format!("{name} (database {number}): {reason}"),
            });
        }
    }

    /// Adds the report of further keys.
    pub fn include(&mut self, more: RestoreReport) {
        self.restored += more.restored;
        self.removed += more.removed;
        self.kept += more.kept;
        self.renamed += more.renamed;
        self.blocked += more.blocked;
        self.conflicts.extend(more.conflicts);
        self.conflicts.truncate(KEPT_EXAMPLES_MAX);
    }

    /// Describes the conflicts, if there are any.
    pub fn warning(&self) -> Option<String> {
        let mut parts = vec![counted(self.kept, "key has a conflict", "keys have conflicts")];
        parts.extend(self.conflicts.iter().cloned());
        if self.renamed > 0 {
            let values = counted(self.renamed, "old value goes", "old values go");
            parts.push(format!("{values} to the prefix {}", RENAMED_PREFIX.escape_ascii()));
        }
        (self.kept > 0).then(|| parts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_merges_its_ranges_and_never_divides_a_collection() {
        let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
        let range = |start: &str, end: Key| KeyRange::new(key(start), Some(end));
        let ranges = [range("x", key("z")), range("b", key("h").page(7, 3)), range("a", key("c"))];
        let choice = RestoreChoice::new(&ranges, OnConflict::Keep);
        assert_eq!(choice.spans(&KeyRange::user()), [range("a", key("h\x01")), range("x", key("z"))]);
        assert!(choice.selects(&key("h")) && !choice.selects(&key("i")));
        let lost = [KeyRange::system(), KeyRange::new(key("it's").page(7, 3), None)];
        assert_eq!(range_arguments(&lost), r"--range '0:it\x27s' end --escaped");
    }
}
