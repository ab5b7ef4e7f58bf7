//! Conflict resolution for every restore. A source supplies the keys that differ, one transaction at a time, and a
//! [`Resolver`] turns them into writes and a report with [`OnConflict::decide`]. A dry run takes the same path.
//!
//! The writes depend on the snapshot of the comparison, so a concurrent write of a key is never discarded unseen.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_client::schema::{Schema, StoredSchema};
use nodenomad_client::{Client, Error, ReadOptions, Snapshot, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::bulk::{self, Action, Kind, Operation, Request};
use nodenomad_model::jobs::data_job::{
    KeyState, OnConflict, RENAMED_PREFIX, RestoreChoice, RestoreReport, Verdict,
};
use nodenomad_model::metadata::access::Permissions;
use nodenomad_model::metadata::class::Writes;

use super::catalog::{Definition, DefinitionChanges};
use super::row_writes::RowWrites;
use super::size_limit::{LimitedClass, limited_classes};

/// A dry run remembers this many bytes of keys that have given up their unique values. Beyond that, it assumes that
/// every earlier key has done so, because a false conflict would refuse a restore that can complete.
const RELEASED_MAX_BYTES: usize = 4 << 20;

/// A key that differs from its source.
pub struct Candidate {
    pub key: Key,
    /// The row in the source. `None` deletes the key.
    pub old: Option<StoredRow>,
    /// The sizes of the old and of the current row, with their pages as far as the source knows them.
    pub old_bytes: u64,
    pub current_bytes: u64,
    /// See [`KeyState::is_changed`].
    pub is_changed: bool,
    /// Whether the key holds a collection now.
    pub is_collection: bool,
}

/// What one transaction does. A dry run has neither `writes` nor `copies`.
pub struct Decision {
    pub writes: RowWrites,
    /// The old rows that the source must still add to `writes`, each with its target.
    pub copies: Vec<(StoredRow, Key)>,
    /// The keys that stay as they are, in ascending order.
    pub kept: Vec<Key>,
    pub report: RestoreReport,
}

/// The policy of a restore, and the rules of the cluster that can block a key.
pub struct Resolver {
    client: Client,
    pub choice: RestoreChoice,
    pub policy: OnConflict,
    /// For a check that visits the keys in another order than the restore: the timestamps of the rows that will give up
    /// their unique values in time.
    pub yielding: Option<BTreeSet<Timestamp>>,
    /// The keys of the locks that are blocked; see [`nodenomad_model::requests::lock::spared_by`].
    pub locks: Option<KeyRange>,
    spans: bulk::Plan,
    /// The schemas that apply while the rows are written.
    schemas: Vec<(KeyRange, Schema)>,
    /// The current schemas, with only the unique indexes that stay.
    unique: Vec<(KeyRange, StoredSchema)>,
    /// The classes with a `max`, each with its free bytes once they are measured.
    limits: Vec<(LimitedClass, Option<u64>)>,
    released: BTreeSet<Key>,
    released_bytes: usize,
}

impl Resolver {
    /// Reads the rules as `changes` leave them. Without a policy in `choice`, only a dry run checks rules, and only those of
    /// schemas.
    pub async fn open(
        client: &Client,
        choice: RestoreChoice,
        default: OnConflict,
        changes: &DefinitionChanges,
    ) -> Result<Resolver, Error> {
        let mut resolver = Resolver {
            client: client.peeking(),
            policy: choice.policy_or(default),
            choice,
            yielding: None,
            locks: None,
            spans: bulk::Plan::default(),
            schemas: Vec::new(),
            unique: Vec::new(),
            limits: Vec::new(),
            released: BTreeSet::new(),
            released_bytes: 0,
        };
        let is_per_key = resolver.choice.is_per_key();
        if !(is_per_key || resolver.choice.dry_run) {
            return Ok(resolver);
        }
        if is_per_key {
            let catalog = after_early_changes(Box::pin(client.catalog()).await?, changes);
            let request = Request::new(Operation::Restore, KeyRange::user(), &[]);
            resolver.spans = bulk::plan(&request, &catalog, &Permissions::default())
                .map_err(|refusal| client.bulk_refusal(&refusal))?;
            let limited = limited_classes(&catalog.classes, &request.range);
            resolver.limits = limited.into_iter().map(|class| (class, None)).collect();
        }
        let returning = schemas_of(&changes.create);
        let removed = schemas_of(&changes.remove);
        for mut stored in unless_forbidden(client.schemas().await)? {
            if stored.record.dropped || removed.iter().any(|gone| gone.name == stored.record.name) {
                continue;
            }
            let after = returning.iter().find(|it| it.name == stored.record.name).unwrap_or(&stored.schema);
            resolver.schemas.push((stored.range(), after.clone()));
            stored.record.indexes.retain(|index| {
                let mut unique = after.indexes.iter().filter(|it| it.is_unique);
                index.unique && unique.any(|it| (&it.label, &it.field) == (&index.label, &index.field))
            });
            if !stored.record.indexes.is_empty() {
                resolver.unique.push((stored.range(), stored));
            }
        }
        Ok(resolver)
    }

    /// Whether a schema covers a key of `range`.
    pub fn has_schema(&self, range: &KeyRange) -> bool {
        self.schemas.iter().any(|(own, _)| !own.intersection(range).is_empty())
    }

    /// The parts of `range` that have unique fields.
    pub fn unique_spans(&self, range: &KeyRange) -> Vec<KeyRange> {
        self.unique.iter().map(|(own, _)| own.intersection(range)).filter(|span| !span.is_empty()).collect()
    }

    /// Measures the classes again after a transaction has failed.
    pub fn retry(&mut self) {
        if !self.choice.dry_run {
            self.limits.iter_mut().for_each(|(_, free)| *free = None);
        }
    }

    /// Decides about ascending keys, which were compared with the snapshot `now`.
    pub async fn resolve(&mut self, now: &Snapshot, keys: &[Candidate]) -> Result<Decision, Error> {
        let mut obstacles: Vec<Option<String>> = vec![None; keys.len()];
        for (key, obstacle) in keys.iter().zip(&mut obstacles) {
            if self.locks.as_ref().is_some_and(|locks| locks.contains(&key.key)) {
                *obstacle = Some("a lock returns only with --prefix /locks/ --on-conflict keep".to_owned());
            } else if self.verdict(key, false) == Verdict::Restore {
                *obstacle = self.admit(now, key, &key.key).await?;
            }
        }
        unless_forbidden(Box::pin(self.check_unique(keys, &mut obstacles)).await)?;
        let new_name =
            |(key, obstacle): (&Candidate, &Option<String>)| match self.verdict(key, obstacle.is_some()) {
                Verdict::Rename => key.key.in_same_keyspace(&[RENAMED_PREFIX, key.key.name()].concat()).ok(),
                Verdict::Restore | Verdict::Keep => None,
            };
        let names: Vec<Option<Key>> = keys.iter().zip(&obstacles).map(new_name).collect();
        let wanted: Vec<Key> = names.iter().flatten().cloned().collect();
        let taken = self.stamps(&wanted).await?;
        let mut decision = Decision::new(now);
        for ((key, obstacle), name) in keys.iter().zip(obstacles).zip(names) {
            if self.verdict(key, obstacle.is_some()) == Verdict::Restore {
                self.restore(key, &mut decision);
                continue;
            }
            decision.report.blocked += u64::from(obstacle.is_some());
            let mut reason = obstacle.unwrap_or_else(|| "the key has changed since".to_owned());
            if let Some((row, name)) = key.old.clone().zip(name) {
                if taken.contains_key(&name) || keys.binary_search_by(|it| it.key.cmp(&name)).is_ok() {
                    reason += &format!(", and {} exists already", name.name().escape_ascii());
                } else if let Some(refusal) = self.admit(now, key, &name).await? {
                    reason += &format!(", and its new name is refused: {refusal}");
                } else {
                    decision.report.renamed += 1;
                    decision.writes.rely_on(&name);
                    decision.copies.push((row, name));
                }
            }
            decision.report.keep(&key.key, &reason);
            decision.kept.push(key.key.clone());
        }
        Ok(match self.choice.dry_run {
            true => Decision { kept: decision.kept, report: decision.report, ..Decision::new(now) },
            false => decision,
        })
    }

    fn verdict(&self, key: &Candidate, is_blocked: bool) -> Verdict {
        self.policy.decide(KeyState {
            has_old_row: key.old.is_some(),
            is_changed: key.is_changed,
            is_blocked,
        })
    }

    fn restore(&mut self, candidate: &Candidate, decision: &mut Decision) {
        let key = &candidate.key;
        if self.policy != OnConflict::Overwrite {
            decision.writes.rely_on(key);
            if candidate.is_collection {
                decision.writes.rely_on_pages(key);
            }
        }
        if let Some(row) = &candidate.old {
            decision.report.restored += 1;
            decision.writes.keys.push(key.clone());
            decision.copies.push((row.clone(), key.clone()));
        } else {
            decision.report.removed += 1;
            decision.writes.delete(key.clone());
        }
        let releases = candidate.current_bytes > 0 && covering(&self.unique, key).is_some();
        if self.choice.dry_run && releases && self.released_bytes < RELEASED_MAX_BYTES {
            self.released_bytes += key.as_bytes().len();
            // A clone would keep the key's whole page in memory.
            self.released.insert(key.sibling(key.name()));
        }
    }

    /// Returns why `target` cannot get the old row. Otherwise, the row takes its space in the target's class.
    async fn admit(
        &mut self,
        now: &Snapshot,
        key: &Candidate,
        target: &Key,
    ) -> Result<Option<String>, Error> {
        let is_renamed = *target != key.key;
        if let Some(span) = self.spans.span_of(target)
            && (span.action != Action::Write || is_renamed && span.kind != Kind::Plain)
        {
            return Ok(Some(span.refusal().to_string()));
        }
        if let Some((row, schema)) = key.old.as_ref().zip(covering(&self.schemas, target))
            && let Err(violation) =
                schema.validate_row(target.name(), row.value.as_deref().unwrap_or_default())
        {
            return Ok(Some(violation.to_string()));
        }
        let limit =
            self.limits.iter_mut().find(|(class, _)| class.spans.iter().any(|it| it.contains(target)));
        let Some((class, free)) = limit else { return Ok(None) };
        let before = match *free {
            Some(bytes) => bytes,
            None => Box::pin(class.free_bytes(now)).await?,
        };
        let after = match is_renamed {
            true => before.checked_sub(key.old_bytes + RENAMED_PREFIX.len() as u64),
            false => before.saturating_add(key.current_bytes).checked_sub(key.old_bytes),
        };
        *free = after.or(Some(before));
        Ok(after.is_none().then(|| "its class has reached its max".to_owned()))
    }

    /// Blocks the old rows whose unique values belong to rows that stay.
    async fn check_unique(&self, keys: &[Candidate], obstacles: &mut [Option<String>]) -> Result<(), Error> {
        let mut wanted: Vec<(usize, &str, Key)> = Vec::new();
        for (n, key) in keys.iter().enumerate() {
            if let Some((row, stored)) = key.old.as_ref().zip(covering(&self.unique, &key.key))
                && self.verdict(key, obstacles[n].is_some()) == Verdict::Restore
                && let Ok(document) = Schema::parse_document(row.value.as_deref().unwrap_or_default())
            {
                let entries = stored.entries(key.key.name(), &document);
                wanted.extend(entries.into_iter().map(|(index, entry)| (n, index.field.as_str(), entry)));
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let entries: Vec<Key> = wanted.iter().map(|(.., entry)| entry.clone()).collect();
        let found = self.client.get_many(&entries, &ReadOptions::default()).await?;
        let belongs = |field: &str, holder: &Key| {
            format!("its old `{}` now belongs to {}", field.escape_debug(), holder.name().escape_ascii())
        };
        let mut claimed = BTreeMap::<Key, usize>::new();
        let mut taken: Vec<(usize, &str, Key)> = Vec::new();
        for (n, field, entry) in wanted {
            let row = found.get(&entry).and_then(Option::as_ref);
            let holder = row.map(|row| Key::FIRST_USER.sibling(&row.value.value));
            taken.extend(holder.filter(|it| *it != keys[n].key).map(|holder| (n, field, holder)));
            // The source can be older than the index.
            let first = *claimed.entry(entry).or_insert(n);
            if first != n {
                obstacles[n] = Some(belongs(field, &keys[first].key));
            }
        }
        let holders: Vec<Key> = taken.iter().map(|(.., holder)| holder.clone()).collect();
        let stamps = self.stamps(&holders).await?;
        taken.retain(|(.., holder)| stamps.contains_key(holder));
        // A blocked row keeps its current values, which can block further rows.
        loop {
            let unblocked = taken.len();
            taken.retain(|(n, field, holder)| {
                let yields = match (keys.binary_search_by(|it| it.key.cmp(holder)), &self.yielding) {
                    (Ok(own), _) => self.verdict(&keys[own], obstacles[own].is_some()) == Verdict::Restore,
                    (Err(_), Some(yielding)) => {
                        self.choice.selects(holder) && yielding.contains(&stamps[holder])
                    }
                    (Err(_), None) => {
                        let is_earlier = *holder < keys[*n].key && self.choice.selects(holder);
                        self.released.contains(holder)
                            || self.released_bytes >= RELEASED_MAX_BYTES && is_earlier
                    }
                };
                if !yields {
                    obstacles[*n] = Some(belongs(field, holder));
                }
                yields
            });
            if taken.len() == unblocked {
                return Ok(());
            }
            // A chain of rows in either key order then takes two passes.
            taken.reverse();
        }
    }

    /// The timestamps of those `keys` that exist.
    async fn stamps(&self, keys: &[Key]) -> Result<BTreeMap<Key, Timestamp>, Error> {
        if keys.is_empty() {
            return Ok(BTreeMap::new());
        }
        let found = self.client.get_many(keys, &ReadOptions::default()).await?;
        Ok(found.into_iter().filter_map(|(key, row)| Some((key, row?.value.stamp))).collect())
    }
}

impl Decision {
    /// A decision that changes nothing.
    pub fn new(now: &Snapshot) -> Decision {
        let writes = RowWrites::new(now.at());
        Decision { writes, copies: Vec::new(), kept: Vec::new(), report: RestoreReport::default() }
    }
}

fn covering<'a, T>(all: &'a [(KeyRange, T)], key: &Key) -> Option<&'a T> {
    all.iter().find(|(range, _)| range.contains(key)).map(|(_, found)| found)
}

/// The nodes still enforce a rule that the user is not allowed to read.
fn unless_forbidden<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    if let Err(Error::Forbidden(_)) = result { Ok(T::default()) } else { result }
}

/// Parses the schemas among some definitions.
pub fn schemas_of(definitions: &[Definition]) -> Vec<Schema> {
    let parse = |it: &Definition| {
        if let Definition::Schema { text, .. } = it { Schema::parse(text).ok() } else { None }
    };
    definitions.iter().filter_map(parse).collect()
}

/// Returns the classes and guards as [`DefinitionChanges::apply_before_rows`] leaves them.
pub(crate) fn after_early_changes(mut catalog: bulk::Catalog, changes: &DefinitionChanges) -> bulk::Catalog {
    for definition in &changes.remove {
        match definition {
            Definition::Class(class) => catalog.classes.remove(&class.prefix),
            _ => catalog.guards.retain(|guard| guard.prefix[..] != *definition.prefix()),
        }
    }
    let created = changes.create.iter().filter_map(Definition::as_class);
    for class in created.filter(|it| it.class.writes != Writes::Available) {
        catalog.classes.insert(class.clone());
    }
    catalog
}
