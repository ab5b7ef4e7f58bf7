//! The steps that build one view, advance it, and delete it.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, ReadOptions, Scan, ScanRange, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::materialized::{VIEW_ROWS_MAX, progress_key};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::reason;
use nodenomad_model::schedule::placement::Derived;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::Owner;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{ViewProgress, ViewRecord};
use nodenomad_query::{Groups, Value};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::catalog::{check_empty, decode_progress};
use super::definition::ViewQuery;
use super::groups::{self, Update};
use crate::error::QueryError;
use crate::key_ranges::with_prefix;
use crate::plan::PARALLEL_SHARDS;

/// From this version on, all shards evaluate long integers exactly. A step would not find the groups that earlier
/// releases have formed from rounded ones, so each view is built once more.
const EXACT_INTEGERS_SINCE: ClusterVersion = ClusterVersion(6);
/// After a change, the step waits this long, so that it covers the following changes too.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// An idle view advances this often, so that garbage collection does not pass its timestamp.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// A step ends with the first transaction at which it has this many keys.
const STEP_KEYS: usize = 20_000;
/// Maximum size of the groups of a build or a step. The rows and the buckets must fit in one transaction.
const GROUPS_MAX_BYTES: usize = 32 << 20;

/// Maintains one view. Its client must belong to a member of the cluster.
pub struct Maintainer {
    client: Client,
    view: ViewRecord,
}

/// The result of [`Maintainer::advance`].
pub struct Advanced {
    /// The rows now equal the query at this timestamp.
    pub at: Timestamp,
    /// Whether the whole query was run.
    pub was_build: bool,
}

impl Maintainer {
    /// The guard of the view's target must be in force.
    pub fn new(client: &Client, view: ViewRecord) -> Maintainer {
        Maintainer { client: client.with_claim(Owner::View, view.since), view }
    }

    /// Deletes the view's rows, buckets and progress.
    pub async fn clear(&self) -> Result<(), QueryError> {
        let (txn, _) = self.begin().await?;
        groups::clear(&txn, &self.view.target).await?;
        txn.remove(progress_key(&self.view.target))?;
        Ok(txn.commit().await.map(drop)?)
    }

    /// Like [`Maintainer::clear`], but also deletes the rows whose buckets were lost. The next step is a build.
    #[doc(hidden)]
    pub async fn reset(&self) -> Result<(), QueryError> {
        let target = with_prefix(self.view.target.as_bytes());
        let progress = progress_key(&self.view.target);
        let txn = self.client.begin();
        txn.snapshot_of(&[target.clone(), KeyRange::of(&progress)]).await?;
        txn.add_read_dependency(progress.clone(), None)?;
        groups::clear(&txn, &self.view.target).await?;
        let snapshot = txn.snapshot().await?;
        for row in snapshot.stored(target, Timestamp::MAX).try_concat().await? {
            txn.remove(row.key)?;
        }
        txn.remove(progress)?;
        Ok(txn.commit().await.map(drop)?)
    }

    /// Builds the view if it needs that, and otherwise performs one step. After the view has been dropped, all commits
    /// are refused.
    pub async fn advance(&self, must_build: bool) -> Result<Advanced, QueryError> {
        let query =
            ViewQuery::parse(&self.view.query).map_err(|error| QueryError::Refused(error.to_string()))?;
        if query.query.prefix != self.view.source {
            return Err(QueryError::Refused("the query does not read the view's source prefix".to_owned()));
        }
        // The feed skips the memory tier, so the view would not notice that its source has moved there.
        if let Some(prefix) = self.client.memory_prefixes(&self.source()).first() {
            return Err(QueryError::Refused(format!("{} is in the memory tier", prefix.escape_ascii())));
        }
        // A cluster of 0.5.0 has accepted such views.
        let derived = Derived::View { name: &self.view.name, source: self.view.source.as_bytes() };
        if let Some(leak) = derived.leaks(&self.client.classes()).first() {
            return Err(QueryError::Refused(format!("{}; {}", leak.text, leak.hint)));
        }
        let (_, before) = self.begin().await?;
        let is_exact = before.is_exact || self.client.has_version(EXACT_INTEGERS_SINCE).await?;
        let was_build =
            must_build || before.at == 0 || !before.error.is_empty() || is_exact && !before.is_exact;
        let after = match was_build {
            true => self.build(&query, ViewProgress { is_exact, ..before }).await?,
            false => self.step(&query, before).await?,
        };
        Ok(Advanced { at: Timestamp(after.at), was_build })
    }

    async fn build(&self, query: &ViewQuery, before: ViewProgress) -> Result<ViewProgress, QueryError> {
        if before.at == 0 {
            // A key may have been written just before the guard came into force.
            let is_empty = check_empty(&self.client, &self.view.target).await;
            // The keys are the view's own if another maintainer has built it meanwhile.
            let (_, current) = self.begin().await?;
            if current.at != 0 {
                return Ok(current);
            }
            is_empty?;
        }
        let at = self.now().await?.max(Timestamp(before.at).plus(1));
        let mut groups = self.aggregate(query, query.query.ranges.clone(), at).await?;
        if query.grouping.by.is_empty() {
            groups.insert(Vec::new(), query.grouping.accumulators())?;
        }
        self.commit(query, &before, at, &Update::Replace(groups)).await
    }

    async fn step(&self, query: &ViewQuery, before: ViewProgress) -> Result<ViewProgress, QueryError> {
        let after = Timestamp(before.at);
        let mut changes = self.client.watch(self.source(), Some(after)).await?;
        if let Ok(change) = timeout(IDLE_INTERVAL, changes.try_next()).await {
            change?;
            sleep(BATCH_DELAY).await;
        }
        drop(changes);
        let (keys, at) = self.changed_keys(after).await?;
        let old = self.aggregate(query, keys.clone(), after).await?;
        let new = self.aggregate(query, keys, at).await?;
        self.commit(query, &before, at, &Update::Difference { before: old, after: new }).await
    }

    /// Returns a timestamp, and all keys that changed after `after` and at or before that timestamp.
    async fn changed_keys(&self, after: Timestamp) -> Result<(Vec<KeyRange>, Timestamp), Error> {
        let (mut keys, mut at) = (BTreeSet::new(), self.now().await?.max(after.plus(1)));
        let mut changes = self.client.watch_until(self.source(), after, at);
        while let Some(set) = changes.try_next().await? {
            // The keys are copied, so that they do not keep the feed's values in memory.
            keys.extend(set.changes.into_iter().map(|change| change.key.sibling(change.key.name())));
            if keys.len() >= knob(Knob::RequestKeys, STEP_KEYS) {
                at = set.stamp;
                break;
            }
        }
        Ok((keys.iter().map(KeyRange::of).collect(), at))
    }

    async fn aggregate(
        &self,
        query: &ViewQuery,
        ranges: Vec<KeyRange>,
        at: Timestamp,
    ) -> Result<Groups, QueryError> {
        let scan = Scan {
            ranges: ranges.into_iter().map(ScanRange::new).collect(),
            program: query.program(),
            reverse: false,
            options: ReadOptions { at: Some(at), ..ReadOptions::default() },
            parallel: PARALLEL_SHARDS,
        };
        let observed = Arc::default();
        let mut pages = self.client.observed_scan_pages(scan, &observed);
        let mut groups = Groups::default();
        while let Some(page) = pages.try_next().await? {
            query.query.check_observed(&observed.lock().unwrap_or_else(PoisonError::into_inner))?;
            // Earlier releases could not decode the bucket of such a group.
            if page.groups.iter().flat_map(|(keys, _)| keys).any(|key| key.any(Value::is_big_int)) {
                return Err(QueryError::Refused(
                    "a view cannot group by an integer outside the signed 64-bit range; use CAST(x AS TEXT)"
                        .to_owned(),
                ));
            }
            groups.merge(page.groups)?;
            if groups.len() > VIEW_ROWS_MAX {
                return Err(too_many_rows());
            }
            if groups.size() > GROUPS_MAX_BYTES {
                return Err(QueryError::Memory { step: "grouping", limit: GROUPS_MAX_BYTES });
            }
        }
        Ok(groups)
    }

    /// Moves the view from `before` to `at`. If another maintainer was first, returns its progress instead.
    async fn commit(
        &self,
        query: &ViewQuery,
        before: &ViewProgress,
        at: Timestamp,
        update: &Update,
    ) -> Result<ViewProgress, QueryError> {
        let (txn, current) = self.begin().await?;
        if current.at != before.at {
            return Ok(current);
        }
        let rows =
            current.rows.saturating_add_signed(groups::apply(&txn, query, &self.view.target, update).await?);
        if rows > VIEW_ROWS_MAX as u64 {
            return Err(too_many_rows());
        }
        let builds = current.builds + u64::from(matches!(update, Update::Replace(_)));
        let progress =
            ViewProgress { at: at.0, rows, error: String::new(), builds, is_exact: before.is_exact };
        self.commit_progress(&txn, &progress).await.map(|()| progress)
    }

    /// Stores why the view has stopped, for its readers. The next call of [`Maintainer::advance`] builds it again.
    pub async fn record_error(&self, error: &QueryError) -> Result<(), QueryError> {
        let mut error = if let QueryError::Cluster(error) = error {
            error.cause().to_string()
        } else {
            error.to_string()
        };
        // The readers of the view may have no permission for its source.
        if let Some(redacted) = reason::without_key(&error) {
            error = format!("{redacted}; run the view's query to find the key");
        }
        let (txn, current) = self.begin().await?;
        if current.error == error {
            return Ok(());
        }
        tracing::warn!(
            view = self.view.name,
            error,
            "a materialized view has stopped; nomad view ls shows it"
        );
        self.commit_progress(&txn, &ViewProgress { error, ..current }).await
    }

    /// Begins a transaction with the progress row in its read set.
    async fn begin(&self) -> Result<(Txn, ViewProgress), QueryError> {
        let (txn, key) = (self.client.begin(), progress_key(&self.view.target));
        txn.snapshot_of(&[KeyRange::of(&key)]).await?;
        let progress = decode_progress(txn.get_many(&[key]).await?.into_values().next().flatten())?;
        Ok((txn, progress))
    }

    async fn commit_progress(&self, txn: &Txn, progress: &ViewProgress) -> Result<(), QueryError> {
        txn.write(progress_key(&self.view.target), progress.encode_to_vec().into(), RowKind::Value, None)?;
        Ok(txn.commit().await.map(drop)?)
    }

    async fn now(&self) -> Result<Timestamp, Error> {
        Ok(self.client.fresh_snapshot_of(&[self.source()]).await?.at())
    }

    fn source(&self) -> KeyRange {
        with_prefix(self.view.source.as_bytes())
    }
}

fn too_many_rows() -> QueryError {
    QueryError::Refused(format!("the query has more than {VIEW_ROWS_MAX} groups, the maximum for a view"))
}
