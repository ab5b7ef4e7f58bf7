//! Reads the rows of a backup that belong in one range of the cluster, and compares them with the cluster.

use std::collections::{BTreeMap, VecDeque};

use futures_util::TryStreamExt;
use nodenomad_client::{Error, RangeQuery, ReadOptions, StoredRow};
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

use super::{KeyMapping, RestoreJob, Source, shift_expiry};
use crate::collections::CollectionHead;
use crate::error::BackupError;
use crate::log::overlay::MergedRows;
use crate::manifest::BackupPart;
use crate::resume::{EXPIRY_TOLERANCE_MS, already_restored};
use crate::rows::PartRows;

/// The unexpired rows of one span, under the backup's names.
pub(super) struct SpanRows<'r> {
    job: &'r RestoreJob,
    source: Source<'r>,
    /// The span under the backup's names.
    selected: Option<KeyRange>,
    parts: Vec<&'r BackupPart>,
    next_part: usize,
    rows: Option<MergedRows<'r>>,
    /// For reading single rows: the rest of the batch, and the highest key that was returned or sought.
    batch: VecDeque<StoredRow>,
    position: Key,
    /// Postpones the expiry times by this.
    pub time_lead_ms: u64,
    /// The number of rows that were skipped because they had expired.
    pub expired: u64,
}

impl RestoreJob {
    pub(super) fn span_rows<'r>(
        &'r self,
        source: Source<'r>,
        span: &KeyRange,
    ) -> Result<SpanRows<'r>, Error> {
        let selected = self.mapping.source_of(span)?;
        let is_selected = |part: &&BackupPart| {
            selected.as_ref().is_some_and(|keys| !part.range().intersection(keys).is_empty())
                && !source.manifest.excludes(part)
        };
        let parts = self.mapping.parts(&source.manifest.parts)?.filter(is_selected).collect();
        Ok(SpanRows {
            job: self,
            source,
            selected,
            parts,
            next_part: 0,
            rows: None,
            batch: VecDeque::new(),
            position: Key::FIRST,
            time_lead_ms: 0,
            expired: 0,
        })
    }

    /// Whether the backup has a row for `span`.
    pub(super) async fn has_rows(&self, source: Source<'_>, span: &KeyRange) -> Result<bool, BackupError> {
        Ok(self.span_rows(source, span)?.next().await?.is_some())
    }

    /// Whether a span of database 0 may hold a key that the restore does not write.
    pub(super) async fn has_other_keys(
        &self,
        source: Source<'_>,
        span: &KeyRange,
    ) -> Result<bool, BackupError> {
        if !self.overwrite {
            return Ok(false);
        }
        let mut rows = self.span_rows(source, span)?;
        let mut restored = Vec::new();
        // Unlike a snapshot, this scan includes the memory tier.
        let mut existing = self.client.keys(RangeQuery::new(span.clone()));
        loop {
            let key = match existing.try_next().await {
                Ok(Some(listed)) => span.start.sibling(&listed.key),
                Ok(None) => return Ok(false),
                Err(Error::Forbidden(_)) => return Ok(true),
                Err(error) => return Err(error.into()),
            };
            while restored.last().is_none_or(|last: &Key| *last < key) {
                let Some(found) = rows.next().await? else { return Ok(true) };
                let heads = found.into_iter().filter(|row| row.kind != RowKind::Page);
                restored =
                    heads.map(|row| self.mapping.map_key(row.key)).collect::<Result<Vec<Key>, Error>>()?;
            }
            if restored.binary_search(&key).is_err() {
                return Ok(true);
            }
        }
    }

    /// Whether the restore would have to write a key of `span`.
    pub(super) async fn differs(&self, source: Source<'_>, span: &KeyRange) -> Result<bool, BackupError> {
        let mut rows = self.span_rows(source, span)?;
        // What turns the generation of each collection with pages into the one that it has in the cluster.
        let mut salts = BTreeMap::<(Key, u64), u64>::new();
        while let Some(found) = rows.next().await? {
            let mut expected = Vec::new();
            for row in found {
                let paged = row.value.as_ref().filter(|_| row.kind == RowKind::Collection);
                let head =
                    paged.filter(|it| may_have_pages(it)).and_then(|it| CollectionHead::parse(row.kind, it));
                let salt = match head {
                    Some(head) => {
                        let salt = head.generation ^ self.current_generation(&row.key).await?;
                        salts.insert((row.key.clone(), head.generation), salt);
                        Some(salt)
                    }
                    // A page without a head is garbage.
                    None if row.kind == RowKind::Page => {
                        row.key.owner_of_page().and_then(|owner| salts.get(&owner).copied())
                    }
                    None => Some(0),
                };
                if let Some(salt) = salt {
                    expected.push(self.mapping.map_row(row, salt)?);
                }
            }
            if !self.missing(expected).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The generation that the cluster has for a key of the backup, or 0 if that key holds no collection.
    async fn current_generation(&self, key: &Key) -> Result<u64, Error> {
        let keys = [self.mapping.map_key(key.clone())?];
        let found = self.client.peeking().get_many(&keys, &ReadOptions::default()).await?;
        let head =
            found.into_values().flatten().find_map(|row| CollectionHead::parse(row.kind, &row.value.value));
        Ok(head.map_or(0, |head| head.generation))
    }

    /// Returns the rows that the cluster does not hold as they are, unless they may have expired by now.
    pub(super) async fn missing(&self, mut expected: Vec<StoredRow>) -> Result<Vec<StoredRow>, Error> {
        let mut restored = already_restored(&self.client, &expected).await?.into_iter();
        let expired_ms = self.client.seen().ms() + EXPIRY_TOLERANCE_MS;
        expected.retain(|row| {
            restored.next() == Some(false) && row.expires_at_ms.is_none_or(|end_ms| end_ms > expired_ms)
        });
        Ok(expected)
    }
}

impl KeyMapping {
    /// Returns the backup's keys that are restored into `span`, unless the span is outside the target.
    fn source_of(&self, span: &KeyRange) -> Result<Option<KeyRange>, Error> {
        let (source, target) = (self.range()?, self.target()?);
        let span = span.intersection(&target);
        let KeyMapping::Prefix { from, to } = self else { return Ok(Some(span)) };
        if span.is_empty() {
            return Ok(None);
        }
        let unmap = |key: &Key| key.sibling(&[&from[..], &key.name()[to.len()..]].concat());
        // Every key of the target has its prefix, but its end does not.
        let end = if span.end == target.end { source.end } else { span.end.as_ref().map(unmap) };
        Ok(Some(KeyRange::new(unmap(&span.start), end)))
    }
}

impl SpanRows<'_> {
    /// Takes the next row if it precedes `end`. No row precedes `None`.
    pub async fn next_before(&mut self, end: Option<&Key>) -> Result<Option<StoredRow>, BackupError> {
        if self.batch.is_empty() {
            self.batch = self.next().await?.unwrap_or_default().into();
        }
        let taken = self.batch.pop_front_if(|row| Some(&row.key) < end);
        if let Some(row) = taken.as_ref().filter(|row| row.key > self.position) {
            self.position = row.key.clone();
        }
        Ok(taken)
    }

    /// Continues at or before `key`, in the part that contains it.
    pub fn seek(&mut self, key: &Key) {
        let part = self.parts.partition_point(|part| part.end <= *key);
        if part >= self.next_part || *key <= self.position {
            self.next_part = part;
            self.rows = None;
            self.batch.clear();
        }
        self.position = key.clone();
    }

    /// Returns at least one row, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<StoredRow>>, BackupError> {
        loop {
            while let Some(rows) = &mut self.rows
                && let Some(mut found) = rows.next().await?
            {
                let now_ms = self.job.client.seen().ms();
                found.retain(|row| {
                    self.selected.as_ref().is_some_and(|keys| keys.contains(&row.key))
                        && self.job.mapping.selects(row)
                });
                shift_expiry(&mut found, self.time_lead_ms);
                let count = found.len();
                found.retain(|row| row.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms));
                self.expired += (count - found.len()) as u64;
                if !found.is_empty() {
                    return Ok(Some(found));
                }
            }
            self.rows = None;
            let Some(&part) = self.parts.get(self.next_part) else { return Ok(None) };
            self.next_part += 1;
            let rows = PartRows::open(&self.job.repository, &self.source.manifest.cluster, part).await?;
            self.rows = Some(self.source.changes.merge_with(part, rows));
        }
    }
}
