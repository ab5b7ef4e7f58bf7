//! The checks before the first write of a restore: permissions, and whether the target's classes keep the keys.
//!
//! The backup is read in advance only for the key ranges whose class has a size limit, is in memory, or has available
//! writes.

use super::{KeyMapping, RestoreJob, class_change};
use crate::cursor::RowCursor;
use crate::error::BackupError;
use crate::functions::StoredFunctions;
use crate::log::overlay::{LogOverlay, MergedRows};
use crate::manifest::{BackupPart, Manifest, StoredView};
use crate::rows::PartRows;
use crate::size_limit::{LimitedClass, counted_bytes, limited_classes};
use crate::views;
use nodenomad_client::{Error, StoredRow};
use nodenomad_model::access::{Permissions, Verb};
use nodenomad_model::bulk::{self, Action, Kind, Operation, Request, Span};
use nodenomad_model::class::{Class, Classes, PrefixClass, Storage, Writes};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::ClassChange;

/// What a restore that has passed its checks will do.
#[derive(Debug)]
pub struct RestorePlan {
    /// The backup's classes that are set before any key is written, because they shield the keys from the class of an
    /// enclosing prefix.
    pub early_classes: Vec<PrefixClass>,
    /// The cluster's classes while the keys are written.
    pub classes: Classes,
    /// The rows of views, which are not written.
    pub(super) skipped: Vec<KeyRange>,
}

/// Reads the unexpired rows of a backup that belong in one range of the cluster.
struct SpanRows<'r> {
    job: &'r RestoreJob,
    cluster: &'r str,
    changes: &'r LogOverlay,
    /// The range under the backup's names.
    selected: Option<KeyRange>,
    parts: std::vec::IntoIter<&'r BackupPart>,
    rows: Option<MergedRows<'r>>,
}

/// The rows of the cluster that a merge join has not passed yet.
struct ExistingRows {
    rows: RowCursor,
    /// The backup's latest key, which replaces the cluster's row and the pages that follow it.
    replaced: Option<Key>,
}

/// Whether a class stores every write as it is, and keeps it.
fn keeps_keys(class: &Class) -> bool {
    class.storage != Storage::Memory
        && class.max_bytes.is_none()
        && class.ttl_ms.is_none()
        && class.writes == Writes::Ordered
}

impl RestoreJob {
    /// Checks that the restore can complete, apart from [`RestoreJob::check_target_empty`]. Changes nothing.
    pub async fn plan(&self, manifest: &Manifest, changes: &LogOverlay) -> Result<RestorePlan, BackupError> {
        let (from, to) = (self.mapping.range()?, self.mapping.target()?);
        let rebuilt = views::rebuilt(manifest, changes, (&from, &to));
        let mut verbs = vec![Verb::Write];
        verbs.extend((!rebuilt.is_empty()).then_some(Verb::Read));
        self.client.require_permissions(&verbs, &to).await?;
        if self.creates_functions(manifest).await? || self.creates_schemas(manifest).await? {
            self.client.require_permissions(&[Verb::Config], &to).await?;
        }
        let mut catalog = self.client.catalog().await?;
        let early_classes = self.early_classes(manifest, &catalog.classes).await?;
        early_classes.iter().for_each(|class| catalog.classes.insert(class.clone()));
        let request = Request::new(Operation::Restore, to.clone(), &verbs);
        let plan = bulk::plan(&request, &catalog, &Permissions::from_rules(&request.needs));
        let plan = plan.map_err(|refusal| self.client.bulk_refusal(&refusal))?;
        // Renamed keys that are not the rows of a graph would damage one.
        let is_foreign = from != to && !self.selects_graph(manifest);
        let is_guarded =
            |span: &&Span| span.action == Action::Compare || is_foreign && span.kind == Kind::Graph;
        for span in plan.spans.iter().filter(is_guarded) {
            self.check_span(span, self.span_rows(manifest, changes, &span.range)?).await?;
        }
        for mut limited in limited_classes(&catalog.classes, &to) {
            for span in std::mem::take(&mut limited.spans) {
                self.measure(&span, self.span_rows(manifest, changes, &span)?, &mut limited).await?;
            }
            limited.check(&self.client)?;
        }
        let skipped = plan.with_action(Action::Skip).map(|span| span.range.clone());
        let skipped = skipped.chain(rebuilt.into_iter().filter_map(StoredView::rows)).collect();
        Ok(RestorePlan { early_classes, classes: catalog.classes, skipped })
    }

    async fn creates_functions(&self, manifest: &Manifest) -> Result<bool, Error> {
        if manifest.functions.is_empty() || self.mapping != KeyMapping::All {
            return Ok(false);
        }
        match StoredFunctions::read(&self.client).await {
            // A cluster version without functions refuses the read. The keys can be restored nevertheless.
            Err(Error::Invalid(_)) => Ok(false),
            stored => Ok(stored?.is_empty()),
        }
    }

    async fn early_classes(&self, manifest: &Manifest, current: &Classes) -> Result<Vec<PrefixClass>, Error> {
        let mut early = Vec::new();
        for class in self.missing_classes(manifest, current) {
            let is_exposed = current.enclosing(&class.range).is_some_and(|outer| !keeps_keys(&outer.class));
            if self.overwrite || !is_exposed || !keeps_keys(&class.class) {
                continue;
            }
            match self
                .client
                .change_class_and_wait(ClassChange { dry_run: true, ..class_change(&class) })
                .await
            {
                Ok(_) => early.push(class),
                // The keys are then checked against the enclosing class.
                Err(Error::Forbidden(_) | Error::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(early)
    }

    /// Refuses any row for the memory tier or a graph, and collections for a prefix with available writes.
    async fn check_span(&self, span: &Span, mut rows: SpanRows<'_>) -> Result<(), BackupError> {
        while let Some(mut found) = rows.next().await? {
            if span.kind == Kind::Available {
                found.retain(|row| row.kind == RowKind::Collection);
                let unchanged = self.unchanged(&found).await?;
                found.retain(|row| !unchanged.contains(&row.key));
            }
            if !found.is_empty() {
                return Err(self.client.bulk_refusal(&span.refusal()).into());
            }
        }
        Ok(())
    }

    /// Adds the sizes of a span before and after the restore, with a merge join of the backup and the cluster.
    async fn measure(
        &self,
        span: &KeyRange,
        mut rows: SpanRows<'_>,
        limited: &mut LimitedClass,
    ) -> Result<(), BackupError> {
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(span)).await?;
        let mut existing =
            ExistingRows { rows: RowCursor::new(now.stored(span.clone(), Timestamp::ZERO)), replaced: None };
        while let Some(found) = rows.next().await? {
            for row in found {
                if row.kind == RowKind::Page {
                    limited.bytes_after += counted_bytes(&row);
                    continue;
                }
                let key = self.mapping.map_key(row.key.clone())?;
                existing.count_before(Some(&key), limited).await?;
                existing.replaced = Some(key.clone());
                limited.bytes_after += counted_bytes(&StoredRow { key, ..row });
            }
        }
        Ok(existing.count_before(None, limited).await?)
    }

    fn span_rows<'r>(
        &'r self,
        manifest: &'r Manifest,
        changes: &'r LogOverlay,
        span: &KeyRange,
    ) -> Result<SpanRows<'r>, Error> {
        let selected = self.mapping.source_of(span)?;
        let is_selected = |part: &&BackupPart| {
            selected.as_ref().is_some_and(|keys| !part.range().intersection(keys).is_empty())
                && !manifest.excludes(part)
        };
        let parts = manifest.parts.iter().filter(is_selected).collect::<Vec<_>>().into_iter();
        Ok(SpanRows { job: self, cluster: &manifest.cluster, changes, selected, parts, rows: None })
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
    /// Returns the next rows, which may be none, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<StoredRow>>, BackupError> {
        loop {
            if let Some(rows) = &mut self.rows
                && let Some(mut found) = rows.next().await?
            {
                let now_ms = self.job.client.seen().ms();
                found.retain(|row| {
                    self.selected.as_ref().is_some_and(|keys| keys.contains(&row.key))
                        && row.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms)
                });
                return Ok(Some(found));
            }
            let Some(part) = self.parts.next() else { return Ok(None) };
            let rows = PartRows::open(&self.job.repository, self.cluster, part).await?;
            self.rows = Some(self.changes.merge_with(part, rows));
        }
    }
}

impl ExistingRows {
    /// Counts the rows before `end`, or all remaining rows.
    async fn count_before(&mut self, end: Option<&Key>, limited: &mut LimitedClass) -> Result<(), Error> {
        loop {
            let row = match self.rows.next_if(|row| end.is_none_or(|end| row.key < *end)).await {
                Ok(Some(row)) => row,
                // A user who may only write can still restore, and a long read of the backup can outlast the snapshot.
                // The backup's own rows must fit in any case.
                Ok(None) | Err(Error::Forbidden(_) | Error::TooOld(_)) => return Ok(()),
                Err(error) => return Err(error),
            };
            let owner = row.key.owner_of_page().filter(|_| row.kind == RowKind::Page);
            let key = owner.as_ref().map_or(&row.key, |(owner, _)| owner);
            limited.bytes_before += counted_bytes(&row);
            if self.replaced.as_ref() != Some(key) {
                limited.bytes_after += counted_bytes(&row);
            }
        }
    }
}
