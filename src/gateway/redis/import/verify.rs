//! Compares the cluster with a source, piece by piece and without writing.
//!
//! Each element of the source is looked up in the cluster, and equal counts then show that the cluster has no others. The
//! same holds for keys. A Bloom filter of the source's keys names the surplus ones in a fixed amount of memory.
//!
//! Redis does not replicate the idle times of consumers, delivery counts, or a group's number of entries read exactly, so
//! these are not compared. Neither side is read from a snapshot, so both must be at rest.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::ReadOptions;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::key::Database;

use super::deferral::undefer;
use super::error::ImportError;
use super::key_filter::KeyFilter;
use super::piece::{Found, NAMED_KEYS_MAX, NamedKey, Piece, Tally, name_key};
use super::source::Source;
use super::target::Import;
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};
use crate::commands::keyspace::Keyspace;
use crate::values::dump::element::{Element, names};
use crate::values::hyperloglog;

/// Expiry times count as equal if they differ by at most this much. What expires this soon may be absent on either side.
const TOLERANCE_MS: u64 = 2000;

const MISSING: &str = "it is missing from the cluster";
const SURPLUS: &str = "the source does not have it";
const VALUE: &str = "the values differ";
const GROUPS: &str = "the consumer groups differ";

#[derive(Default)]
pub struct Verification {
    pub tally: Tally,
    /// The number of keys that differ, including those that only one side has.
    pub differing: u64,
    /// The first of them.
    pub differences: Vec<NamedKey>,
    /// The number of the source's function libraries that the cluster lacks, or has with other code.
    pub differing_libraries: u64,
}

/// The keys that only the cluster has.
#[derive(Default)]
pub struct Surplus {
    pub keys: u64,
    /// The first of them.
    pub named: Vec<NamedKey>,
    /// How many of them have a class that rules out an undo.
    pub without_history: u64,
}

/// What the pieces of one key have shown so far.
#[derive(Clone, Copy, Debug, Default)]
struct Comparison {
    exists: bool,
    difference: Option<&'static str>,
    /// The source has an element that is not about to expire.
    has_lasting_element: bool,
    /// The number of elements that both sides have, and (below) of groups and pending entries.
    elements: u64,
    group_records: u64,
}

/// The time of a comparison.
#[derive(Clone, Copy)]
struct Now {
    ms: u64,
    /// An import follows the source, so the cluster's expiry times are deferred.
    is_deferred: bool,
}

pub(super) struct Verifier<'a> {
    import: &'a Import,
    is_deferred: bool,
    /// Only the keys that a copy would replace count as different.
    is_for_copy: bool,
    in_progress: BTreeMap<(Database, Bytes), Comparison>,
    filter: KeyFilter,
    /// The number of the source's keys that the cluster has.
    shared_keys: u64,
    pub result: Verification,
}

impl Import {
    pub async fn verify(
        &self,
        source: &Source,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Verification, ImportError> {
        let is_deferred = self.checkpoint().await?.exists();
        let mut verifier = Verifier { is_deferred, is_for_copy: false, ..Verifier::for_copy(self) };
        verifier.compare(source, progress).await?;
        let surplus = verifier.find_surplus_keys().await?;
        let mut result = verifier.result;
        result.differing += surplus.keys;
        result.differences.extend(surplus.named);
        result.differences.truncate(NAMED_KEYS_MAX);
        if self.scope.database.is_none() {
            let stored: BTreeSet<Bytes> = self.stored_libraries(None).await?;
            result.differing_libraries = result.tally.libraries.difference(&stored).count() as u64;
        }
        Ok(result)
    }

    /// Fails if a first piece would replace a different value that is too new for the checks of the plan.
    pub(super) async fn check_late_write(
        &self,
        piece: &Piece,
        keyspace: &mut Keyspace,
    ) -> Result<(), ImportError> {
        if keyspace.last_write_timestamp(&piece.key).await? <= Some(self.started_at) {
            return Ok(());
        }
        let now = Now { ms: self.clock.now_ms(), is_deferred: false };
        match keyspace.run_direct(|keys| Comparison::default().continued(piece, keys, now)).await? {
            Ok(found) if !found.exists || piece.is_last && found.difference.is_none() => Ok(()),
            _ => Err(ImportError::ConcurrentWrite(piece.key.clone())),
        }
    }
}

impl<'a> Verifier<'a> {
    pub fn for_copy(import: &'a Import) -> Verifier<'a> {
        Verifier {
            import,
            is_deferred: false,
            is_for_copy: true,
            in_progress: BTreeMap::new(),
            filter: KeyFilter::default(),
            shared_keys: 0,
            result: Verification::default(),
        }
    }

    /// Reads and checks the whole source, and looks its keys up in the cluster.
    pub async fn compare(
        &mut self,
        source: &Source,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), ImportError> {
        let import = self.import;
        let compare = async |batch: Vec<Found>| {
            self.compare_batch(&batch).await?;
            progress(self.result.tally.keys);
            Ok::<_, ImportError>(())
        };
        import.read(source, compare).await?;
        import.check_complete(&self.result.tally)
    }

    fn add_difference(&mut self, database: Database, key: &[u8], why: &'static str) {
        self.result.differing += 1;
        name_key(&mut self.result.differences, database.number().into(), key, why);
    }

    fn now(&self) -> Now {
        Now { ms: self.import.clock.now_ms(), is_deferred: self.is_deferred }
    }

    async fn compare_batch(&mut self, batch: &[Found]) -> Result<(), ImportError> {
        let import = self.import;
        let txn = import.client.begin();
        let mut names: BTreeMap<Database, Vec<Bytes>> = BTreeMap::new();
        for found in batch {
            if let Found::Piece(piece) = found
                && import.is_transactional(piece.database, &piece.key)
            {
                names.entry(piece.database).or_default().push(piece.key.clone());
            }
        }
        let mut keyspaces = BTreeMap::new();
        for (database, names) in names {
            let mut keyspace = import.keyspace(&txn, database);
            keyspace.now_ms().await?;
            keyspace.prefetch(&names).await?;
            keyspaces.insert(database, keyspace);
        }
        for found in batch {
            self.result.tally.add(found);
            match found {
                Found::Piece(piece) => match keyspaces.get_mut(&piece.database) {
                    Some(keyspace) if import.is_transactional(piece.database, &piece.key) => {
                        self.compare_piece(piece, keyspace).await?;
                    }
                    _ => {
                        let key = piece.database.key(&piece.key).map_err(nodenomad_client::Error::from)?;
                        let rows = import
                            .client
                            .peeking()
                            .get_many(std::slice::from_ref(&key), &ReadOptions::default())
                            .await?;
                        let row = rows.into_values().flatten().next();
                        let mut only =
                            import.keyspace(&txn, piece.database).with_only_row(key, row, self.now().ms);
                        self.compare_piece(piece, &mut only).await?;
                    }
                },
                Found::Abandoned(database, key) => {
                    let comparison = self.in_progress.remove(&(*database, key.clone()));
                    // A copy deletes the key whose pieces it withdraws.
                    if self.is_for_copy && comparison.is_some_and(|it| it.exists) {
                        self.add_difference(*database, key, VALUE);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn compare_piece(&mut self, piece: &Piece, keyspace: &mut Keyspace) -> Result<(), ImportError> {
        let id = (piece.database, piece.key.clone());
        let before = self.in_progress.remove(&id).unwrap_or_default();
        let now = self.now();
        let compared = keyspace.run_direct(|keys| before.continued(piece, keys, now)).await?;
        let comparison = compared.map_err(|why| ImportError::Key { key: piece.key.clone(), why })?;
        if !piece.is_last {
            self.in_progress.insert(id, comparison);
            return Ok(());
        }
        self.filter.insert(piece.database, &piece.key);
        self.shared_keys += u64::from(comparison.exists);
        if let Some(why) = comparison.difference.filter(|_| comparison.exists || !self.is_for_copy) {
            self.add_difference(piece.database, &piece.key, why);
        }
        Ok(())
    }

    pub async fn find_surplus_keys(&self) -> Result<Surplus, ImportError> {
        let mut keys = self.import.stored_keys().await?;
        let mut stored = 0_u64;
        let mut certain = Surplus::default();
        while let Some((database, row)) = keys.try_next().await? {
            let now = self.now();
            if now.is_due(now.effective(row.expires_at_ms)) {
                continue;
            }
            stored += 1;
            if !self.filter.may_contain(database, &row.key) {
                certain.keys += 1;
                certain.without_history += u64::from(!self.import.is_transactional(database, &row.key));
                name_key(&mut certain.named, database.number().into(), &row.key, SURPLUS);
            }
        }
        Ok(Surplus { keys: stored.saturating_sub(self.shared_keys).max(certain.keys), ..certain })
    }
}

impl Now {
    /// The meaning of an expiry time in the cluster.
    fn effective(self, stored_ms: Option<u64>) -> Option<u64> {
        stored_ms.map(|ms| if self.is_deferred { undefer(ms) } else { ms })
    }

    fn is_due(self, at_ms: Option<u64>) -> bool {
        at_ms.is_some_and(|ms| ms <= self.ms + TOLERANCE_MS)
    }

    fn is_same_time(self, source_ms: Option<u64>, stored_ms: Option<u64>) -> bool {
        match (source_ms, self.effective(stored_ms)) {
            (Some(a), Some(b)) => a.abs_diff(b) <= TOLERANCE_MS,
            (a, b) => a == b,
        }
    }
}

impl Comparison {
    fn require(&mut self, condition: bool, why: &'static str) {
        if !condition {
            self.difference.get_or_insert(why);
        }
    }

    /// Includes the next piece.
    fn continued(mut self, piece: &Piece, keys: &WriteBuffer, now: Now) -> Result<Comparison, CommandError> {
        let Piece { key, elements, .. } = piece;
        let is_lasting =
            |element: &Element| !matches!(element, Element::Field(_, _, time) if now.is_due(*time));
        self.has_lasting_element |= elements.iter().any(is_lasting);
        let Some(row) = keys.row(key)? else {
            let is_due = now.is_due(piece.expires_at_ms) || !self.has_lasting_element;
            return Ok(Comparison {
                exists: false,
                difference: (piece.is_last && !is_due).then_some(MISSING),
                ..self
            });
        };
        self.exists = true;
        let kind = if let KeyContent::Collection { kind, .. } = row.content { Some(kind) } else { None };
        self.require(elements.first().is_none_or(|first| first.kind() == kind), "the types differ");
        if self.difference.is_some() {
            return Ok(self);
        }
        let length = match row.content {
            KeyContent::String(stored) => {
                let is_same = |text: &Bytes| *text == stored || hyperloglog::are_equivalent(text, &stored);
                self.require(matches!(&elements[..], [Element::String(text)] if is_same(text)), VALUE);
                0
            }
            KeyContent::Collection { kind: Kind::Hash, .. } => {
                self.compare_fields(keys.open(key)?, elements, now)?
            }
            KeyContent::Collection { kind: Kind::Stream, .. } => {
                self.compare_stream(keys.open(key)?, piece)?
            }
            KeyContent::Collection { kind, .. } => self.compare_members(kind, piece, keys)?,
        };
        if piece.is_last {
            self.require(length == self.elements, VALUE);
            self.require(now.is_same_time(piece.expires_at_ms, row.expires_at_ms), "the expiry times differ");
        }
        Ok(self)
    }

    /// Compares a list, a set or a sorted set. Like the methods below, returns the length of the cluster's collection.
    fn compare_members(
        &mut self,
        kind: Kind,
        piece: &Piece,
        keys: &WriteBuffer,
    ) -> Result<u64, CommandError> {
        let members = names(&piece.elements);
        let end = self.elements + piece.elements.len() as u64;
        let mut stored = Vec::new();
        let length = match kind {
            Kind::List => {
                let mut list: List = keys.open(&piece.key)?;
                stored.extend(list.range(self.elements..end)?.into_iter().map(Element::Item));
                list.len()
            }
            Kind::Set => {
                let mut set: Set = keys.open(&piece.key)?;
                set.prefetch(&members)?;
                for member in members {
                    stored.extend(set.contains(&member)?.then_some(Element::Member(member)));
                }
                set.len()
            }
            _ => {
                let mut set: SortedSet = keys.open(&piece.key)?;
                set.prefetch(&members)?;
                for member in members {
                    stored.extend(set.score(&member)?.map(|score| Element::Scored(member, score)));
                }
                set.len()
            }
        };
        self.require(stored == piece.elements, VALUE);
        self.elements = end;
        Ok(length)
    }

    fn compare_fields(
        &mut self,
        mut hash: Hash,
        elements: &[Element],
        now: Now,
    ) -> Result<u64, CommandError> {
        let names = names(elements);
        let stored = hash.get(&names)?.into_iter().zip(hash.expiry_times(&names)?);
        for (element, (stored_value, stored_ms)) in elements.iter().zip(stored) {
            let Element::Field(_, value, source_ms) = element else { continue };
            if stored_value.is_some() || !now.is_due(*source_ms) {
                self.elements += 1;
                self.require(stored_value.as_ref() == Some(value), VALUE);
                self.require(now.is_same_time(*source_ms, stored_ms), "the expiry times of a field differ");
            }
        }
        Ok(hash.len())
    }

    fn compare_stream(&mut self, mut stream: Stream, piece: &Piece) -> Result<u64, CommandError> {
        let entries =
            piece.elements.iter().take_while(|element| matches!(element, Element::Entry(..))).count();
        let (entries, rest) = piece.elements.split_at(entries);
        let end = self.elements + entries.len() as u64;
        let stored = stream.range(self.elements.min(stream.len())..end.min(stream.len()))?;
        let stored: Vec<Element> =
            stored.into_iter().map(|(id, fields)| Element::Entry(id, fields)).collect();
        self.require(stored == entries, VALUE);
        self.elements = end;
        for run in rest.chunk_by(Element::is_pending_with) {
            match &run[0] {
                Element::Counters { last, .. } => self.require(*last == stream.last, "the last IDs differ"),
                Element::Group { name, last_delivered, .. } => {
                    self.require(
                        stream.group(name)?.is_some_and(|it| it.last_delivered == *last_delivered),
                        GROUPS,
                    );
                    self.group_records += 1;
                }
                Element::Pending(first) => {
                    let Some(group) = stream.group(&first.group)? else { continue };
                    let pending = || run.iter().filter_map(Element::as_pending);
                    let ids: Vec<Id> = pending().map(|it| it.id).collect();
                    let found: Vec<_> = stream.pending(&group, &ids)?.into_iter().flatten().collect();
                    self.require(
                        stream.owners(&group, &found)?.iter().eq(pending().map(|it| &it.consumer)),
                        GROUPS,
                    );
                    self.group_records += run.len() as u64;
                }
                _ => {}
            }
        }
        if piece.is_last {
            let mut records = 0;
            for group in stream.groups()? {
                records += 1 + stream.pending_count(&group, None)?;
            }
            self.require(records == self.group_records, GROUPS);
        }
        Ok(stream.len())
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_resp::reply::Reply;

    use super::*;
    use crate::collections::view::{MemoryView, attempt};
    use crate::import::deferral::defer;
    use crate::values::dump::element::{Pending, replace};

    /// Compares a value of the source, in one piece for each element, with a stored value.
    fn difference(source: &[Element], stored: &[Element]) -> Option<&'static str> {
        let key = Bytes::from("k");
        let mut comparison = Comparison::default();
        let reply = attempt(&mut MemoryView::default(), |keys| {
            if !stored.is_empty() {
                replace(keys, &key, stored, None)?;
            }
            for (at, element) in source.iter().enumerate() {
                let piece = Piece {
                    database: Database::default(),
                    key: key.clone(),
                    elements: vec![element.clone()],
                    is_first: at == 0,
                    is_last: at + 1 == source.len(),
                    expires_at_ms: None,
                };
                comparison = comparison.continued(&piece, keys, Now { ms: 0, is_deferred: true })?;
            }
            Ok(Reply::OK)
        });
        assert_eq!(reply, Ok(Reply::OK));
        comparison.difference
    }

    #[test]
    fn changed_missing_and_surplus_elements_are_found() {
        let kinds: [fn(&'static str) -> Element; 5] = [
            |text| Element::Item(text.into()),
            |text| Element::Member(text.into()),
            |text| Element::Scored(text[..1].into(), text.len() as f64),
            |text| Element::Field(text[..1].into(), text.into(), None),
            |text| {
                Element::Entry(
                    Id { ms: text.as_bytes()[0].into(), sequence: 0 },
                    vec!["f".into(), text.into()],
                )
            },
        ];
        for kind in kinds {
            let source = ["a", "b"].map(kind);
            assert_eq!(difference(&source, &source), None, "{source:?}");
            assert_eq!(difference(&source, &[]), Some(MISSING));
            assert_eq!(difference(&source, &[Element::String("a".into())]), Some("the types differ"));
            for stored in [&["a", "bb"].map(kind)[..], &["a"].map(kind), &["a", "b", "c"].map(kind)] {
                assert_eq!(difference(&source, stored), Some(VALUE), "{stored:?}");
            }
        }
    }

    #[test]
    fn field_expiry_is_compared_within_the_tolerance() {
        let field = |time| [Element::Field("f".into(), "v".into(), time)];
        assert_eq!(difference(&field(Some(9000)), &field(Some(defer(9500)))), None);
        assert_eq!(difference(&field(Some(100)), &[]), None);
        for stored in [None, Some(20_000)] {
            assert_eq!(
                difference(&field(Some(9000)), &field(stored)),
                Some("the expiry times of a field differ")
            );
        }
    }

    #[test]
    fn owners_of_pending_entries_are_compared() {
        let id = Id { ms: 1, sequence: 0 };
        let stream = |owner: &'static str| {
            let pending =
                Pending { group: "g".into(), consumer: owner.into(), id, delivered_ms: 0, deliveries: 1 };
            [
                Element::Counters { last: id, last_deleted: id, added: 1 },
                Element::Group { name: "g".into(), last_delivered: id, entries_read: None },
                Element::Pending(pending),
            ]
        };
        assert_eq!(difference(&stream("ann"), &stream("ann")), None);
        assert_eq!(difference(&stream("ann"), &stream("bob")), Some(GROUPS));
        assert_eq!(difference(&stream("ann")[..2], &stream("ann")), Some(GROUPS));
    }
}
