//! Point-in-time restore from MVCC history: resets keys to their state at a time that the cluster still
//! retains, and brings back the definitions of that time.
//!
//! A merge join compares the old snapshot with a current one, and the keys that differ are written again. The
//! writes use optimistic transactions: if a key is written during the restore, its page is read again and
//! retried. Up to [`CHANGES_MAX`] keys and [`CHANGES_MAX_BYTES`] change atomically. A larger restore runs in
//! several pages, in key order.
//!
//! Afterwards each key has its old value and expiry time, unless another client has written it since, and a second run
//! changes nothing. Keys outside the range are not touched.
//!
//! From cluster version 4 on, a data job performs the steps, and holds the history. [`HistoryRestore::run`] performs
//! them in the caller's process, and fails if the old snapshot expires before it finishes.

use bytes::Bytes;
use tokio::time::sleep;

use super::catalog::{Catalog, Definition, DefinitionChanges, compare};
use super::collections::{CollectionHead, has_same_content};
use super::cursor::RowCursor;
use super::graphs::repair_graphs;
use super::resume::same_expiry;
use super::row_writes::{RowWrites, all_pages, unless_expired};
use super::size_limit::{limited_classes, live_rows};
use super::views::hidden_views;
use nodenomad_client::schema::{OnProgress, SchemaError};
use nodenomad_client::{Client, Effects, Error, Snapshot, StoredRow, TRIES_MAX};
use nodenomad_model::access::Verb;
use nodenomad_model::bulk::{Action, Kind, Operation, Request};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wording::counted;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rng::Rng;

/// The maximum number of keys that change in one transaction.
pub const CHANGES_MAX: usize = 10_000;
/// A transaction ends once it writes this many bytes.
pub const CHANGES_MAX_BYTES: usize = 8 << 20;
/// The maximum number of example keys in a report.
pub const EXAMPLES_MAX: usize = 10;
/// A page without changes ends after this many keys, so that the progress advances.
const UNCHANGED_KEYS_MAX: u64 = 50_000;
/// The delays before a conflicting page is retried.
const BACKOFF: Backoff = Backoff::from_ms(40, 200);

/// The key range and target time of a restore from history.
pub struct HistoryRestore {
    pub client: Client,
    pub range: KeyRange,
    pub at: Timestamp,
    /// Only count the changes, without writing them.
    pub dry_run: bool,
    pub rng: Rng,
}

/// What a restore may do with the definitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DefinitionPolicy {
    /// Changes none, because the user lacks the permission `config`.
    Keep,
    /// Creates the missing ones.
    #[default]
    Create,
    /// Makes them as they were.
    Replace,
}

/// What a restore has found out before its first write.
#[derive(Clone, Debug, Default)]
pub struct HistoryPlan {
    pub definitions: DefinitionChanges,
    pub warnings: Vec<String>,
    /// The rows of the views that stay. They follow their restored sources by themselves.
    view_rows: Vec<KeyRange>,
    /// The targets of the views that return. They must be empty, because those views are built again.
    cleared: Vec<KeyRange>,
}

/// The changes that were made so far, or that a dry run would make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryRestoreProgress {
    /// The number of keys that were compared.
    pub keys: u64,
    /// The number of keys that were reset to their old value.
    pub restored: u64,
    /// The number of keys that were removed because they did not exist at the target time.
    pub removed: u64,
    /// The number of transactions.
    pub transactions: u64,
    /// The first changed keys, by their user-visible names.
    pub examples: Vec<ChangedKey>,
    /// The changes of definitions.
    pub definitions: Vec<String>,
    pub warnings: Vec<String>,
}

/// A key that the restore changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKey {
    pub key: Bytes,
    /// The key did not exist at the target time.
    pub is_removed: bool,
}

/// The changes of one transaction.
pub struct HistoryPage {
    pub writes: RowWrites,
    /// The number of keys that were compared.
    pub compared: u64,
    /// The start of the next page, or `None` at the end of the range.
    pub next: Option<Key>,
    examples: Vec<ChangedKey>,
}

/// A key's rows at the target time and in the current snapshot.
struct RowPair {
    key: Key,
    then: Option<StoredRow>,
    now: Option<StoredRow>,
}

impl HistoryRestore {
    /// Runs the restore, and creates the missing definitions if the user is allowed to. `done` holds the progress even
    /// after an error, because committed pages are not rolled back.
    pub async fn run(
        &self,
        done: &mut HistoryRestoreProgress,
        report: impl FnMut(&HistoryRestoreProgress),
    ) -> Result<(), Error> {
        self.run_with(DefinitionPolicy::Create, done, report).await
    }

    /// Like [`HistoryRestore::run`], with a policy for the definitions.
    pub async fn run_with(
        &self,
        policy: DefinitionPolicy,
        done: &mut HistoryRestoreProgress,
        mut report: impl FnMut(&HistoryRestoreProgress),
    ) -> Result<(), Error> {
        let policy = match self.client.require_permissions(&[Verb::Config], &self.range).await {
            Err(Error::Forbidden(_)) if policy != DefinitionPolicy::Replace => DefinitionPolicy::Keep,
            allowed => allowed.map(|()| policy)?,
        };
        let plan = self.plan(policy, None).await?;
        done.definitions = plan.definitions.describe();
        done.warnings.clone_from(&plan.warnings);
        let effects = Effects::default();
        let steps = async {
            if !self.dry_run && !plan.definitions.is_empty() {
                effects.doubt(1);
                plan.definitions.apply_before_rows(&self.client, &|_, _| {}).await?;
            }
            self.write_pages(&plan, &effects, done, &mut report).await?;
            if !self.dry_run {
                done.warnings.extend(self.finish_definitions(&plan, &|_, _| {}).await?);
            }
            if !self.dry_run && done.restored + done.removed > 0 {
                done.warnings.extend(repair_graphs(&self.client, &self.keys()).await?);
            }
            Ok(())
        };
        steps.await.map_err(|error| match error {
            SchemaError::Request(error) => effects.error(error),
            other => effects.error(self.client.refusal(other.to_string())),
        })
    }

    async fn write_pages(
        &self,
        plan: &HistoryPlan,
        effects: &Effects,
        done: &mut HistoryRestoreProgress,
        report: &mut impl FnMut(&HistoryRestoreProgress),
    ) -> Result<(), Error> {
        let mut remaining = self.keys();
        let mut tries = 0;
        let mut backoff = BACKOFF;
        loop {
            let now = self.client.fresh_snapshot_of(std::slice::from_ref(&remaining)).await?;
            let HistoryPage { writes, compared, next, examples } =
                self.page(plan, &now, &remaining, CHANGES_MAX).await?;
            let changed = writes.keys.len() as u64;
            if changed > 0 && !self.dry_run {
                match effects
                    .record(changed, self.client.with_graph_claim().forward_commit(writes.transaction).await)
                {
                    Err(Error::Conflict(_)) if tries < TRIES_MAX => {
                        tries += 1;
                        sleep(backoff.half_jitter(&self.rng)).await;
                        continue;
                    }
                    committed => committed.map(drop)?,
                }
            }
            done.keys += compared;
            done.restored += changed - writes.deleted;
            done.removed += writes.deleted;
            done.transactions += u64::from(changed > 0);
            done.examples.extend(examples);
            done.examples.truncate(EXAMPLES_MAX);
            report(done);
            let Some(next) = next else { return Ok(()) };
            remaining.start = next;
            tries = 0;
            backoff = BACKOFF;
        }
    }

    /// The keys of the restore, in all databases that its range covers.
    fn keys(&self) -> KeyRange {
        self.range.clone().without_hidden()
    }

    /// Checks permissions and classes, and compares the definitions. Changes nothing. A restore that continues passes the
    /// time of its start, so that it gets the same plan again.
    pub async fn plan(
        &self,
        policy: DefinitionPolicy,
        started_at: Option<Timestamp>,
    ) -> Result<HistoryPlan, Error> {
        let range = self.keys();
        let verbs: &[Verb] = if self.dry_run { &[Verb::Read] } else { &[Verb::Read, Verb::Write] };
        let spans = self.client.plan_bulk(&Request::new(Operation::Restore, range.clone(), verbs)).await?;
        let mut plan = HistoryPlan::default();
        let then = match Catalog::read(&self.client, Some(self.at)).await {
            Err(Error::TooOld(_)) => {
                plan.warnings
                    .push("the definitions of that time have expired, and are not restored".to_owned());
                None
            }
            then => then?,
        };
        if let Some((then, now)) = then.zip(Catalog::read(&self.client, started_at).await?) {
            self.plan_definitions(&mut plan, (&then, &now), policy).await?;
        } else {
            plan.view_rows = spans.with_action(Action::Skip).map(|span| span.range.clone()).collect();
        }
        for span in hidden_views(&self.client, &spans).await? {
            plan.warnings.push(span.skipped());
            plan.view_rows.push(span.range);
        }
        // Snapshots skip the memory tier, so no key differs there.
        for span in spans.spans.iter().filter(|span| span.kind == Kind::Available) {
            let is_lifted =
                |it: &Definition| matches!(it, Definition::Class(class) if class.prefix == span.prefix);
            let changes = &plan.definitions;
            if !changes.remove.iter().chain(&changes.create).any(is_lifted)
                && self.count_changes(&span.range).await? > 0
            {
                return Err(self.client.bulk_refusal(&span.refusal()));
            }
        }
        if policy != DefinitionPolicy::Replace {
            self.check_sizes().await?;
        }
        plan.warnings.extend(plan.definitions.default_ttl_warning(&self.client, &range).await?);
        Ok(plan)
    }

    async fn plan_definitions(
        &self,
        plan: &mut HistoryPlan,
        (then, now): (&Catalog, &Catalog),
        policy: DefinitionPolicy,
    ) -> Result<(), Error> {
        let range = self.keys();
        plan.definitions = compare(then, now, &range, policy == DefinitionPolicy::Replace);
        plan.warnings.extend(plan.definitions.warnings());
        if policy == DefinitionPolicy::Keep {
            let missing = std::mem::take(&mut plan.definitions.create);
            plan.warnings.extend(
                missing
                    .iter()
                    .map(|it| format!("{it} is not restored, because that needs the permission `config`")),
            );
        }
        for definition in plan.definitions.create.clone() {
            let Definition::View(view) = &definition else { continue };
            match view.require_readable_source(&self.client).await {
                Err(Error::Forbidden(cause)) => {
                    plan.warnings.push(format!("{definition} is not restored: {cause}"));
                    plan.definitions.create.retain(|it| *it != definition);
                }
                allowed => allowed?,
            }
        }
        let is_view = |it: &&Definition| matches!(it, Definition::View(_));
        plan.cleared = plan.definitions.create.iter().filter(is_view).map(Definition::range).collect();
        let views: Vec<&Definition> = now.overlapping(&range).filter(is_view).collect();
        for view in views.into_iter().filter(|it| !plan.definitions.remove.contains(it)) {
            let rows = view.range().intersection(&range);
            if !then.0.contains(view) {
                let (skipped, _) = live_rows(&self.client.snapshot(self.at), &rows, self.at).await?;
                let skipped = (skipped > 0).then(|| counted(skipped, "key", "keys"));
                plan.warnings
                    .extend(skipped.map(|keys| {
                        format!("{keys} cannot be restored, because {view} now has that prefix")
                    }));
            }
            plan.view_rows.push(rows);
        }
        Ok(())
    }

    /// Returns the number of keys that the first page of a range would change.
    async fn count_changes(&self, range: &KeyRange) -> Result<usize, Error> {
        let preview = HistoryRestore {
            client: self.client.clone(),
            range: range.clone(),
            at: self.at,
            dry_run: true,
            rng: self.rng.clone(),
        };
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(range)).await?;
        let mut remaining = range.clone();
        loop {
            let page = preview.page(&HistoryPlan::default(), &now, &remaining, 1).await?;
            match page.next {
                Some(next) if page.writes.keys.is_empty() => remaining.start = next,
                _ => return Ok(page.writes.keys.len()),
            }
        }
    }

    /// Refuses a restore that would take a class beyond its `max`.
    async fn check_sizes(&self) -> Result<(), Error> {
        let (range, then) = (self.keys(), self.client.snapshot(self.at));
        for mut limited in limited_classes(&self.client.classes(), &range) {
            let now = self.client.fresh_snapshot_of(&limited.spans).await?;
            for span in &limited.spans {
                let restored = span.intersection(&range);
                limited.bytes_after += live_rows(&then, &restored, now.at()).await?.1;
                limited.bytes_before += live_rows(&now, &restored, now.at()).await?.1;
            }
            limited.check_with_other_keys(&self.client, &now).await?;
        }
        Ok(())
    }

    /// Makes the changes of definitions that follow the rows, and returns their warnings.
    pub async fn finish_definitions(
        &self,
        plan: &HistoryPlan,
        progress: OnProgress<'_>,
    ) -> Result<Vec<String>, SchemaError> {
        match plan.definitions.is_empty() {
            true => Ok(Vec::new()),
            false => plan.definitions.apply_after_rows(&self.client, &self.keys(), progress).await,
        }
    }

    /// Compares the snapshots from the start of `remaining`, until `limit` keys differ. A dry run builds no writes.
    pub async fn page(
        &self,
        plan: &HistoryPlan,
        now: &Snapshot,
        remaining: &KeyRange,
        limit: usize,
    ) -> Result<HistoryPage, Error> {
        let then = self.client.snapshot(self.at);
        let rows = |snapshot: &Snapshot| RowCursor::new(snapshot.stored(remaining.clone(), Timestamp::ZERO));
        let (mut before, mut after) = (rows(&then), rows(now));
        let limit = knob(Knob::HistoryRestoreKeys, limit);
        let mut page =
            HistoryPage { writes: RowWrites::new(now.at()), compared: 0, next: None, examples: Vec::new() };
        // The latest key that is not a page, unless it has been changed already. The pages of a collection follow it.
        let mut unchanged: Option<RowPair> = None;
        while let Some(mut pair) = next_pair(&mut before, &mut after).await? {
            let is_in = |ranges: &[KeyRange]| ranges.iter().any(|range| range.contains(&pair.key));
            if is_in(&plan.view_rows) {
                continue;
            }
            let is_cleared = is_in(&plan.cleared);
            pair.then = unless_expired(pair.then, now.at()).filter(|_| !is_cleared);
            let is_page = |row: &Option<StoredRow>| row.as_ref().is_some_and(|row| row.kind == RowKind::Page);
            let is_same = is_same_row(&pair.then, &pair.now);
            if is_page(&pair.then) || is_page(&pair.now) {
                let owner = pair.key.owner_of_page().map(|(owner, _)| owner);
                let Some(head) = unchanged.take_if(|head| !is_same && Some(&head.key) == owner.as_ref())
                else {
                    continue;
                };
                self.restore_key(&mut page, (&then, now), head).await?;
                continue;
            }
            let changes = page.writes.keys.len();
            if changes >= limit
                || page.writes.bytes >= CHANGES_MAX_BYTES
                || changes == 0 && page.compared >= UNCHANGED_KEYS_MAX
            {
                page.next = Some(pair.key);
                break;
            }
            page.compared += 1;
            if !is_same {
                self.restore_key(&mut page, (&then, now), pair).await?;
            } else if unchanged.as_ref().is_none_or(|head| !all_pages(&head.key).contains(&pair.key)) {
                unchanged = Some(pair)
                    .filter(|it| it.then.as_ref().is_some_and(|row| row.kind == RowKind::Collection));
            }
        }
        Ok(page)
    }

    /// Adds the change that gives a key its old row, unless it holds a collection with the same content.
    async fn restore_key(
        &self,
        page: &mut HistoryPage,
        (then, now): (&Snapshot, &Snapshot),
        pair: RowPair,
    ) -> Result<(), Error> {
        let head = |row: &StoredRow| CollectionHead::parse(row.kind, row.value.as_ref()?);
        if let Some((old, new)) = pair.then.as_ref().zip(pair.now.as_ref())
            && let Some((old_head, new_head)) = head(old).zip(head(new))
            && same_expiry(old.expires_at_ms, new.expires_at_ms)
            && has_same_content(&pair.key, (then, &old_head), (now, &new_head)).await?
        {
            return Ok(());
        }
        if page.examples.len() < EXAMPLES_MAX {
            page.examples.push(ChangedKey { key: pair.key.to_name(), is_removed: pair.then.is_none() });
        }
        page.writes.rely_on(&pair.key);
        match pair.then {
            None => page.writes.delete(pair.key),
            Some(row) if self.dry_run => {
                page.writes.bytes += row.bytes();
                page.writes.keys.push(pair.key);
            }
            Some(row) => page.writes.restore(&self.client, then, row, &self.rng).await?,
        }
        Ok(())
    }
}

fn is_same_row(one: &Option<StoredRow>, other: &Option<StoredRow>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one.is_none() && other.is_none() };
    let expiry_matches = same_expiry(one.expires_at_ms, other.expires_at_ms);
    one.stamp == other.stamp || (one.kind == other.kind && one.value == other.value && expiry_matches)
}

/// Returns the next key that exists in either snapshot, with its rows.
async fn next_pair(then: &mut RowCursor, now: &mut RowCursor) -> Result<Option<RowPair>, Error> {
    let next_rows = [then.peek().await?, now.peek().await?];
    let Some(key) = next_rows.into_iter().flatten().map(|row| row.key.clone()).min() else { return Ok(None) };
    let then = then.next_if(|row| row.key == key).await?;
    let now = now.next_if(|row| row.key == key).await?;
    Ok(Some(RowPair { key, then, now }))
}
