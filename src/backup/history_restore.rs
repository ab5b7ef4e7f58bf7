//! Point-in-time restore from MVCC history: resets keys to their state at a time that the cluster still
//! retains, and brings back the definitions of that time.
//!
//! A merge join compares the old snapshot with a current one, and the keys that differ are written again. The
//! writes use optimistic transactions: if a key is written during the restore, its page is read again and
//! retried. Up to [`CHANGES_MAX`] keys and [`CHANGES_MAX_BYTES`] change atomically. A larger restore runs in
//! several pages, in key order.
//!
//! Afterwards each key has its old value and expiry time, unless another client has written it since, and a second run
//! changes nothing. Keys outside the range are not touched, and locks only if the range names them.
//!
//! A data job performs the steps, and holds the history. [`HistoryRestore::run`] performs them in the caller's process,
//! as a dry run does, and fails if the old snapshot expires before it finishes.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use nodenomad_client::schema::{OnProgress, SchemaError};
use nodenomad_client::{Client, Effects, Error, Snapshot, StoredRow, TRIES_MAX};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::bulk::{Action, Kind, Operation, Request};
use nodenomad_model::jobs::data_job::wire::Range;
use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice, RestoreReport};
use nodenomad_model::jobs::history_cut::subtract;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::requests::lock;
use nodenomad_model::wording::counted;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rng::Rng;
use tokio::time::sleep;

use super::catalog::{Catalog, Definition, DefinitionChanges, compare};
use super::collections::{CollectionHead, has_same_content};
use super::conflicts::{Candidate, Decision, Resolver};
use super::cursor::RowCursor;
use super::graphs::repair_graphs;
use super::resume::same_expiry;
use super::row_writes::{BACKOFF, KEY_COPIES, all_pages, owner_of, unless_expired};
use super::size_limit::{limited_classes, live_rows};
use super::views::hidden_views;

/// The maximum number of keys that change in one transaction.
pub const CHANGES_MAX: usize = 10_000;
/// A transaction ends once it writes this many bytes.
pub const CHANGES_MAX_BYTES: usize = 8 << 20;
/// The maximum number of example keys in a report.
pub const EXAMPLES_MAX: usize = 10;
/// A page without changes ends after this many keys, so that the progress advances.
const UNCHANGED_KEYS_MAX: u64 = 50_000;

const DEFINITIONS_EXPIRED: &str = "the history of the classes, schemas and views has expired, so deleted ones would \
                                   not return; --accept-missing restores only the keys";

/// The key range and target time of a restore from history.
#[derive(Clone)]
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
    choice: RestoreChoice,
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
    pub report: RestoreReport,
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
    pub decision: Decision,
    /// The number of keys that were compared.
    pub compared: u64,
    /// The start of the next page, or `None` at the end of the range.
    pub next: Option<Key>,
    examples: Vec<ChangedKey>,
}

/// The keys that differ in one page.
#[derive(Default)]
struct Differences {
    keys: Vec<Candidate>,
    /// The approximate size of the transaction that restores them.
    bytes: usize,
    compared: u64,
    next: Option<Key>,
}

/// A key's rows at the target time and in the current snapshot.
struct RowPair {
    key: Key,
    then: Option<StoredRow>,
    now: Option<StoredRow>,
    /// The sizes of the two rows, with the pages that were read so far.
    old_bytes: u64,
    current_bytes: u64,
}

impl HistoryPlan {
    fn overwrites(&self) -> bool {
        self.choice.policy_or(OnConflict::Overwrite) == OnConflict::Overwrite
    }
}

impl HistoryRestore {
    /// Runs the restore, and creates the missing definitions if the user is allowed to. `done` holds the progress even
    /// after an error, because committed pages are not rolled back.
    pub async fn run(
        &self,
        done: &mut HistoryRestoreProgress,
        report: impl FnMut(&HistoryRestoreProgress),
    ) -> Result<(), Error> {
        self.run_with(DefinitionPolicy::Create, RestoreChoice::default(), done, report).await
    }

    /// Like [`HistoryRestore::run`], with a policy for the definitions and a choice for the keys.
    pub async fn run_with(
        &self,
        policy: DefinitionPolicy,
        choice: RestoreChoice,
        done: &mut HistoryRestoreProgress,
        mut report: impl FnMut(&HistoryRestoreProgress),
    ) -> Result<(), Error> {
        let policy = match self.client.require_permissions(&[Verb::Config], &self.range).await {
            Err(Error::Forbidden(_)) if policy != DefinitionPolicy::Replace => DefinitionPolicy::Keep,
            allowed => allowed.map(|()| policy)?,
        };
        let plan = self.plan(policy, choice, None).await?;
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
        let mut resolver = self.resolver(plan).await?;
        let mut remaining = self.keys();
        let mut tries = 0;
        let mut backoff = BACKOFF;
        loop {
            let now = self.client.fresh_snapshot_of(std::slice::from_ref(&remaining)).await?;
            let HistoryPage { decision, compared, next, examples } =
                self.page((plan, &mut resolver), &now, &remaining, CHANGES_MAX).await?;
            let Decision { writes, report: counts, .. } = decision;
            let changed = counts.restored + counts.removed + counts.renamed;
            if changed > 0 && !self.dry_run {
                match effects
                    .record(changed, self.client.with_graph_claim().forward_commit(writes.transaction).await)
                {
                    Err(Error::Conflict(_)) if tries < TRIES_MAX => {
                        tries += 1;
                        resolver.retry();
                        sleep(backoff.half_jitter(&self.rng)).await;
                        continue;
                    }
                    committed => committed.map(drop)?,
                }
            }
            done.keys += compared;
            done.restored += counts.restored;
            done.removed += counts.removed;
            done.report.include(counts);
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

    /// Reads the rules that [`HistoryRestore::page`] applies.
    pub async fn resolver(&self, plan: &HistoryPlan) -> Result<Resolver, Error> {
        let choice = RestoreChoice { dry_run: self.dry_run, ..plan.choice.clone() };
        Resolver::open(&self.client, choice, OnConflict::Overwrite, &plan.definitions).await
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
        choice: RestoreChoice,
        started_at: Option<Timestamp>,
    ) -> Result<HistoryPlan, Error> {
        let range = self.keys();
        let verbs: &[Verb] = if self.dry_run { &[Verb::Read] } else { &[Verb::Read, Verb::Write] };
        let spans = self.client.plan_bulk(&Request::new(Operation::Restore, range.clone(), verbs)).await?;
        let mut plan = HistoryPlan { choice, ..HistoryPlan::default() };
        let then = match Catalog::read(&self.client, Some(self.at)).await {
            Err(Error::TooOld(_)) if !plan.choice.accept_missing => {
                // If the history of the keys has expired too, the option would not help.
                self.differs(&plan.choice, &range).await?;
                return Err(self.client.refusal(DEFINITIONS_EXPIRED.to_owned()));
            }
            Err(Error::TooOld(_)) => {
                plan.warnings
                    .push("the definitions of that time have expired, and are not restored".to_owned());
                None
            }
            then => Some(then?),
        };
        let now = Catalog::read(&self.client, started_at).await?;
        if let Some(then) = then {
            self.plan_definitions(&mut plan, (&then, &now), policy).await?;
        } else {
            plan.view_rows = spans.with_action(Action::Skip).map(|span| span.range.clone()).collect();
        }
        for span in hidden_views(&self.client, &spans).await? {
            plan.warnings.push(span.skipped());
            plan.view_rows.push(span.range);
        }
        if let Some(locks) = lock::spared_by(&plan.choice, &range) {
            match self.differs(&plan.choice, &locks.intersection(&range)).await {
                // The job holds no history of the locks.
                Ok(true) | Err(Error::TooOld(_)) => plan.warnings.push(lock::SPARED_WARNING.to_owned()),
                differs => _ = differs?,
            }
            plan.choice.ranges =
                subtract(plan.choice.spans(&range), &[locks]).iter().map(Range::new).collect();
        }
        // Snapshots skip the memory tier, so no key differs there.
        for span in spans.spans.iter().filter(|span| span.kind == Kind::Available) {
            let is_lifted =
                |it: &Definition| matches!(it, Definition::Class(class) if class.prefix == span.prefix);
            let changes = &plan.definitions;
            if !changes.remove.iter().chain(&changes.create).any(is_lifted)
                && !plan.choice.is_per_key()
                && self.differs(&plan.choice, &span.range).await?
            {
                return Err(self.client.bulk_refusal(&span.refusal()));
            }
        }
        if policy != DefinitionPolicy::Replace && !plan.choice.is_per_key() {
            self.check_sizes(&plan.choice).await?;
        }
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
        plan.definitions.create.retain(|it| plan.choice.covers(&it.range()));
        plan.definitions.remove.retain(|it| plan.choice.covers(&it.range()));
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
            if !plan.overwrites() && self.client.has_any_key(&[definition.range()]).await? {
                plan.warnings.push(format!("{definition} is not restored, because its prefix has keys"));
                plan.definitions.create.retain(|it| *it != definition);
            }
            match view.require_readable_source(&self.client).await {
                Err(Error::Forbidden(cause)) => {
                    plan.warnings.push(format!("{definition} is not restored: {cause}"));
                    plan.definitions.create.retain(|it| *it != definition);
                }
                allowed => allowed?,
            }
        }
        plan.definitions.require_confinement(&self.client, now)?;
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

    /// Whether the restore would change a key of a range.
    async fn differs(&self, choice: &RestoreChoice, range: &KeyRange) -> Result<bool, Error> {
        let plan = HistoryPlan { choice: choice.clone(), ..HistoryPlan::default() };
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(range)).await?;
        let mut remaining = range.clone();
        loop {
            let found = self.compare_rows(&plan, &now, &remaining, 1).await?;
            match found.next {
                Some(next) if found.keys.is_empty() => remaining.start = next,
                _ => return Ok(!found.keys.is_empty()),
            }
        }
    }

    /// Refuses a restore that would take a class beyond its `max`.
    async fn check_sizes(&self, choice: &RestoreChoice) -> Result<(), Error> {
        let (range, then) = (self.keys(), self.client.snapshot(self.at));
        for mut limited in limited_classes(&self.client.classes(), &range) {
            let now = self.client.fresh_snapshot_of(&limited.spans).await?;
            let selected: Vec<KeyRange> =
                limited.spans.iter().flat_map(|span| choice.spans(&span.intersection(&range))).collect();
            for restored in selected {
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
        (plan, resolver): (&HistoryPlan, &mut Resolver),
        now: &Snapshot,
        remaining: &KeyRange,
        limit: usize,
    ) -> Result<HistoryPage, Error> {
        let Differences { keys, compared, next, .. } = self.compare_rows(plan, now, remaining, limit).await?;
        let mut decision = resolver.resolve(now, &keys).await?;
        // The page resets its keys as of one snapshot, even if it may overwrite them.
        if plan.overwrites() {
            keys.iter().for_each(|it| decision.writes.rely_on(&it.key));
        }
        let copies = std::mem::take(&mut decision.copies);
        decision.writes.copy(&self.client, &self.client.snapshot(self.at), copies, &self.rng).await?;
        let changed =
            keys.iter().filter(|it| decision.kept.binary_search(&it.key).is_err()).take(EXAMPLES_MAX);
        let examples =
            changed.map(|it| ChangedKey { key: it.key.to_name(), is_removed: it.old.is_none() }).collect();
        Ok(HistoryPage { decision, compared, next, examples })
    }

    async fn compare_rows(
        &self,
        plan: &HistoryPlan,
        now: &Snapshot,
        remaining: &KeyRange,
        limit: usize,
    ) -> Result<Differences, Error> {
        let then = self.client.snapshot(self.at);
        let rows = |snapshot: &Snapshot| {
            let scans =
                plan.choice.spans(remaining).into_iter().map(|span| snapshot.stored(span, Timestamp::ZERO));
            RowCursor::new(stream::iter(scans.collect::<Vec<_>>()).flatten().boxed())
        };
        let (mut before, mut after) = (rows(&then), rows(now));
        let limit = knob(Knob::HistoryRestoreKeys, limit);
        let mut page = Differences::default();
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
                let owner = pair.then.as_ref().or(pair.now.as_ref()).map(owner_of);
                if let Some(head) = page.keys.last_mut().filter(|it| Some(&it.key) == owner.as_ref()) {
                    head.old_bytes += pair.old_bytes;
                    head.current_bytes += pair.current_bytes;
                    page.bytes += pair.old_bytes as usize;
                } else if let Some(mut head) = unchanged.take_if(|it| Some(&it.key) == owner.as_ref()) {
                    head.old_bytes += pair.old_bytes;
                    head.current_bytes += pair.current_bytes;
                    match is_same {
                        true => unchanged = Some(head),
                        false => page.push((&then, now), head).await?,
                    }
                }
                continue;
            }
            let changes = page.keys.len();
            if changes >= limit
                || page.bytes >= CHANGES_MAX_BYTES
                || changes == 0 && page.compared >= UNCHANGED_KEYS_MAX
            {
                page.next = Some(pair.key);
                break;
            }
            page.compared += 1;
            // A newer key has no old row to conflict with.
            if !plan.choice.selects(&pair.key) || pair.then.is_none() && !plan.overwrites() {
                continue;
            }
            if !is_same {
                page.push((&then, now), pair).await?;
            } else if unchanged.as_ref().is_none_or(|head| !all_pages(&head.key).contains(&pair.key)) {
                unchanged = Some(pair)
                    .filter(|it| it.then.as_ref().is_some_and(|row| row.kind == RowKind::Collection));
            }
        }
        // A binary key can sort between a collection and the first of its pages that differs.
        page.keys.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(page)
    }
}

impl Differences {
    /// Adds a key, unless it holds a collection with the same content.
    async fn push(&mut self, (then, now): (&Snapshot, &Snapshot), pair: RowPair) -> Result<(), Error> {
        let head = |row: &StoredRow| CollectionHead::parse(row.kind, row.value.as_ref()?);
        if let Some((old, new)) = pair.then.as_ref().zip(pair.now.as_ref())
            && let Some((old_head, new_head)) = head(old).zip(head(new))
            && same_expiry(old.expires_at_ms, new.expires_at_ms)
            && has_same_content(&pair.key, (then, &old_head), (now, &new_head)).await?
        {
            return Ok(());
        }
        let old_bytes = if pair.then.is_some() { pair.old_bytes } else { 0 };
        let key_bytes = pair.key.as_bytes().len();
        self.bytes += (old_bytes as usize).saturating_sub(key_bytes) + KEY_COPIES * key_bytes;
        self.keys.push(Candidate {
            key: pair.key,
            old: pair.then,
            old_bytes,
            current_bytes: pair.current_bytes,
            is_changed: pair.now.is_some(),
            is_collection: pair.now.is_some_and(|row| row.kind == RowKind::Collection),
        });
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
    let [old_bytes, current_bytes] = [&then, &now].map(|row| row.as_ref().map_or(0, StoredRow::bytes) as u64);
    Ok(Some(RowPair { key, then, now, old_bytes, current_bytes }))
}
