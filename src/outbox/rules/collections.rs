//! Observed-remove sets, maps, lists and streams, in the head and page rows of [`nodenomad_model::data::collection`].
//!
//! Each member and field has its own version vector. The key's vector records who has changed the collection, so that
//! a late delete knows whether it has observed all of it.

use bytes::Bytes;
use nodenomad_model::data::collection::dict::{Dict, Hash};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::collection::{Changes, Collection, CollectionError, End, Kind, PageNumber, Pages};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::{DeadLetterReason, VersionKind};

use super::execution::{Done, Execution};
use super::registers::{self, Replacement};
use crate::keys;
use crate::rows::{Row, Rows, Stop};
use crate::vector::Vector;
use crate::write::{ELEMENTS_MAX, Refusal};

/// The collection at the operation's key, which may not exist yet.
struct Stored<'a> {
    key: &'a Key,
    head: Option<Bytes>,
    generation: u64,
    expires_at_ms: Option<u64>,
    now_ms: u64,
}

struct StoredPages<'a> {
    rows: &'a Rows,
    key: &'a Key,
    generation: u64,
    now_ms: u64,
}

impl Pages for StoredPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        Some(self.rows.get(&self.key.page(self.generation, number)).ok()??.value)
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.now_ms)
    }
}

impl<'a> Stored<'a> {
    fn find(rows: &Rows, execution: &Execution<'a>, kind: Kind) -> Result<Stored<'a>, Stop> {
        let key = execution.key;
        let now_ms = execution.now_ms;
        let Some(row) = rows.get(key)? else {
            let expires_at_ms = execution.expiry_from(now_ms);
            return Ok(Stored { key, head: None, generation: execution.generation, expires_at_ms, now_ms });
        };
        let found = row.collection();
        let found_kind = found.as_ref().and_then(|(head, _)| Kind::from_head(head));
        match found.filter(|_| found_kind == Some(kind)) {
            Some((head, generation)) => {
                Ok(Stored { key, head: Some(head), generation, expires_at_ms: row.key_expiry_ms(), now_ms })
            }
            None => {
                let (found, wanted) = (found_kind.map_or("string", Kind::name), kind.name());
                let message = format!("the key holds a {found}, not a {wanted}");
                Err(Refusal::new(DeadLetterReason::DeadWrongType, message).into())
            }
        }
    }

    /// Opens the collection for `work`.
    fn with<'r, C: Collection<'r>, T>(
        &self,
        rows: &'r Rows,
        work: impl FnOnce(C) -> Result<T, CollectionError>,
    ) -> Result<T, Stop>
    where
        'a: 'r,
    {
        let pages =
            Box::new(StoredPages { rows, key: self.key, generation: self.generation, now_ms: self.now_ms });
        let reason = match C::open(self.head.as_ref(), pages).and_then(work) {
            Ok(result) => return Ok(result),
            Err(CollectionError::Damaged(reason)) => reason,
            Err(CollectionError::Missing(pages)) => {
                rows.require(pages.into_iter().map(|page| self.key.page(self.generation, page)))?;
                "a page is missing"
            }
        };
        Err(Refusal::new(DeadLetterReason::DeadInvalid, CollectionError::Damaged(reason).to_string()).into())
    }

    fn save(&self, rows: &mut Rows, execution: &Execution<'_>, changes: Changes) -> Result<(), Stop> {
        for (number, page) in changes.pages {
            rows.set(
                self.key.page(self.generation, number),
                page.map(|page| Row::new(page, RowKind::Page, None)),
            );
        }
        let value =
            changes.head.map(|head| Bytes::from([&head[..], &self.generation.to_be_bytes()].concat()));
        rows.set(
            self.key.clone(),
            value.map(|value| Row::new(value, RowKind::Collection, None).with_key_expiry(self.expires_at_ms)),
        );
        execution.record(rows, None, VersionKind::VersionUpdate)
    }

    /// Puts and removes entries of a set or hash. Returns how many were added or removed.
    fn update<const HASH: bool>(
        &self,
        rows: &mut Rows,
        execution: &Execution<'_>,
        entries: Vec<(&Bytes, Option<Bytes>)>,
    ) -> Result<Done, Stop> {
        if entries.is_empty() || self.head.is_none() && entries.iter().all(|(_, value)| value.is_none()) {
            return Ok(Done::default());
        }
        let (count, changes) = self.with(rows, |mut dict: Dict<'_, HASH>| {
            let mut count = 0;
            for (name, value) in entries {
                count += i64::from(match value {
                    Some(value) => dict.put(name, value)?,
                    None => dict.remove(name)?,
                });
            }
            Ok((count, dict.finish()?))
        })?;
        self.save(rows, execution, changes)?;
        Ok(Done::with(count))
    }

    fn contains<const HASH: bool>(&self, rows: &Rows, names: &[Bytes]) -> Result<Vec<bool>, Stop> {
        self.with(rows, |mut dict: Dict<'_, HASH>| {
            dict.prefetch(names)?;
            names.iter().map(|name| dict.contains(name)).collect()
        })
    }
}

const fn dict_kind(is_hash: bool) -> Kind {
    if is_hash { Kind::Hash } else { Kind::Set }
}

/// Adds members to a set, or turns flags of a hash on.
pub fn add<const HASH: bool>(
    rows: &mut Rows,
    execution: &Execution<'_>,
    names: &[Bytes],
    value: Bytes,
) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, dict_kind(HASH))?;
    for (name, is_present) in names.iter().zip(stored.contains::<HASH>(rows, names)?) {
        // Pops, expiry and deletes of the whole key leave the vectors of their members behind.
        let mut vector = if is_present { execution.vector(rows, Some(name))? } else { Vector::default() };
        vector.record(&execution.context, VersionKind::VersionUpdate);
        execution.set_vector(rows, Some(name), vector);
    }
    stored.update::<HASH>(rows, execution, names.iter().map(|name| (name, Some(value.clone()))).collect())
}

/// Removes those members or fields whose writes the operation has all observed.
pub fn remove<const HASH: bool>(
    rows: &mut Rows,
    execution: &Execution<'_>,
    names: &[Bytes],
) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, dict_kind(HASH))?;
    let mut removed = Vec::new();
    for (name, is_present) in names.iter().zip(stored.contains::<HASH>(rows, names)?) {
        if !is_present {
            continue;
        }
        let mut vector = execution.vector(rows, Some(name))?;
        if vector.remove_observed(&execution.context) {
            removed.push((name, None));
        }
        execution.set_vector(rows, Some(name), vector);
    }
    stored.update::<HASH>(rows, execution, removed)
}

/// Puts or deletes fields of a hash, each of which is a register.
pub fn replace_fields(
    rows: &mut Rows,
    execution: &Execution<'_>,
    fields: Vec<(&Bytes, Option<Bytes>)>,
) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, Kind::Hash)?;
    // Of several values for one field, only the last counts.
    let is_last = |at: &usize| fields[at + 1..].iter().all(|(name, _)| *name != fields[*at].0);
    let fields: Vec<_> = (0..fields.len()).filter(is_last).map(|at| fields[at].clone()).collect();
    let names: Vec<Bytes> = fields.iter().map(|(name, _)| (*name).clone()).collect();
    let values = stored.with(rows, |mut hash: Hash<'_>| hash.get(&names))?;
    let bases = execution.operation.base_fields.as_chunks::<2>().0;
    let (mut entries, mut conflicts) = (Vec::new(), 0);
    for ((name, late), current) in fields.into_iter().zip(values) {
        let base = bases.iter().find(|[field, _]| field == name).map(|[_, value]| value.clone());
        let resolution =
            registers::resolve(rows, execution, Replacement { field: Some(name), base, current, late })?;
        conflicts += u64::from(resolution.is_conflict);
        entries.extend(resolution.change.map(|value| (name, value)));
    }
    Ok(Done { conflicts, ..stored.update::<true>(rows, execution, entries)? })
}

pub fn increment_field(
    rows: &mut Rows,
    execution: &Execution<'_>,
    field: &Bytes,
    by: i64,
) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, Kind::Hash)?;
    let value =
        stored.with(rows, |mut hash: Hash<'_>| hash.get(std::slice::from_ref(field)))?.pop().flatten();
    let sum = registers::count(value.as_ref())?.checked_add(by).ok_or_else(registers::overflow)?;
    execution.record(rows, Some(field), VersionKind::VersionUpdate)?;
    let changes = stored.with(rows, |mut hash: Hash<'_>| {
        hash.update(field, sum.to_string().into())?;
        hash.finish()
    })?;
    stored.save(rows, execution, changes)?;
    Ok(Done::with(sum))
}

pub fn push(rows: &mut Rows, execution: &Execution<'_>, end: End, items: &[Bytes]) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, Kind::List)?;
    let (length, changes) = stored.with(rows, |mut list: List<'_>| {
        items.iter().try_for_each(|item| list.push(end, item.clone()))?;
        Ok((list.len(), list.finish()?))
    })?;
    stored.save(rows, execution, changes)?;
    Ok(Done::with(length as i64))
}

pub fn append(rows: &mut Rows, execution: &Execution<'_>, fields: &[Bytes]) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, Kind::Stream)?;
    let appended = stored.with(rows, |mut stream: Stream<'_>| {
        let Some(next) = stream.last.next() else { return Ok(None) };
        let id = next.max(Id { ms: execution.now_ms, sequence: 0 });
        stream.append(id, fields)?;
        Ok(Some((id, stream.len(), stream.finish()?)))
    })?;
    let exhausted = || Refusal::new(DeadLetterReason::DeadOverflow, "the stream has used its highest ID");
    let (id, length, changes) = appended.ok_or_else(exhausted)?;
    stored.save(rows, execution, changes)?;
    Ok(Done { stream_id: id.to_string(), ..Done::with(length as i64) })
}

/// Deletes a collection, or as much of it as the operation has observed.
pub fn delete(rows: &mut Rows, execution: &Execution<'_>) -> Result<Done, Stop> {
    if !execution.vector(rows, None)?.has_unobserved(&execution.context) || planted(Bug::DeleteIgnoresContext)
    {
        // The shard's leader collects the pages.
        return registers::replace(rows, execution, None);
    }
    let head = rows.get(execution.key)?.and_then(|row| row.collection());
    match head.and_then(|(head, _)| Kind::from_head(&head)) {
        Some(Kind::Set) => delete_observed::<false>(rows, execution),
        Some(Kind::Hash) => delete_observed::<true>(rows, execution),
        _ => {
            let message = "the collection was changed concurrently, and its elements have no versions";
            Err(Refusal::new(DeadLetterReason::DeadConflict, message).into())
        }
    }
}

fn delete_observed<const HASH: bool>(rows: &mut Rows, execution: &Execution<'_>) -> Result<Done, Stop> {
    let stored = Stored::find(rows, execution, dict_kind(HASH))?;
    let names = stored.with(rows, |mut dict: Dict<'_, HASH>| {
        (dict.len() <= ELEMENTS_MAX as u64).then(|| dict.names()).transpose()
    })?;
    let names = names.ok_or_else(|| {
        let message =
            format!("the collection was changed concurrently, and has more than {ELEMENTS_MAX} elements");
        Refusal::new(DeadLetterReason::DeadConflict, message)
    })?;
    rows.require(names.iter().map(|name| keys::vector(execution.key, Some(name))))?;
    remove::<HASH>(rows, execution, &names)?;
    Ok(Done::with(1))
}
