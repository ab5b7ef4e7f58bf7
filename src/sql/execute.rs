//! A pull-based executor. Each call reads at most one page, so the caller can show progress, and a caller that stops
//! pulling stops the query.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use nodenomad_client::data::index_reader::{OrderedKeys, OrderedStep};
use nodenomad_client::{Client, Error, ScanPage};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_query::{Groups, Value, Warning, WorkBudget};
use tokio::time::{Instant, timeout_at};

use super::compile::{Order, Query};
use super::diagnosis::diagnose;
use super::error::QueryError;
use super::index_lookup::Access;
use super::pacing::Pacer;
use super::plan::{Plan, QueryOptions};
use super::sorter::{Sorter, row_size};

/// Sorted and grouped results are returned in batches of about this size, in bytes.
const BATCH_BYTES: usize = 1 << 20;

type Row = Vec<Value>;
type Pages = BoxStream<'static, Result<ScanPage, Error>>;

/// What a query has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueryStats {
    /// The number of result rows.
    pub rows: u64,
    /// The number of rows that the shards have read.
    pub read_rows: u64,
    /// The size of their keys and values, in bytes.
    pub read_bytes: u64,
    /// The number of shards that have responded.
    pub shards: u64,
    /// The number of rows whose fields were null because their value is not JSON.
    pub not_json: u64,
    /// The timestamp of the snapshot, or `None` for a query with a weaker consistency level.
    pub at: Option<Timestamp>,
}

/// The result of a running query. Dropping it cancels the query.
pub struct Rows {
    plan: Plan,
    phase: Phase,
    groups: Groups,
    sorter: Option<Sorter>,
    /// The index that supplies further keys when the pages end.
    ordered: Option<OrderedKeys>,
    /// The number of rows that have passed the filter.
    matched: usize,
    /// The first type mismatch in `HAVING` or in the columns of a group, with its hint.
    mismatch: Option<(String, &'static str)>,
    rows_to_skip: u64,
    shards: BTreeSet<ShardId>,
    stats: QueryStats,
    started: Instant,
    /// The size of the finished rows that have not been returned yet.
    buffered_bytes: usize,
}

enum Phase {
    Reading(Pages),
    Returning(std::vec::IntoIter<Row>),
    /// The error is repeated, so that the rows before it cannot be mistaken for the whole result.
    Failed(QueryError),
}

/// Waits for a step of a query that started at `started` and may take `time` in total.
async fn within<T>(
    time: Option<Duration>,
    started: Instant,
    step: impl Future<Output = T>,
) -> Result<T, QueryError> {
    match time.and_then(|time| Some((time, started.checked_add(time)?))) {
        Some((time, deadline)) => timeout_at(deadline, step).await.or(Err(QueryError::Time(time))),
        None => Ok(step.await),
    }
}

impl Query {
    /// Plans and starts the query.
    pub async fn run(&self, client: &Client, options: QueryOptions) -> Result<Rows, QueryError> {
        Ok(self.plan(client, options).await?.run())
    }
}

impl Plan {
    /// Starts the query. If the statement starts with `EXPLAIN`, the rows are the steps, and no data is read.
    pub fn run(mut self) -> Rows {
        let ordered = match (&self.access, self.query.rows_needed(), self.options.read.at) {
            (Access::Ordered(order), Some(needed), Some(at)) => {
                Some(self.client.ordered_keys(order.clone(), needed as usize, at))
            }
            _ => None,
        };
        let phase = if self.query.is_explain {
            let rows =
                self.steps().into_iter().map(|it| vec![it.step.into(), it.runs_on.into(), it.detail.into()]);
            self.query.columns = ["step", "runs_on", "detail"].map(str::to_owned).to_vec();
            (self.query.limit, self.query.offset) = (None, 0);
            Phase::Returning(rows.collect::<Vec<Row>>().into_iter())
        } else if ordered.is_some() {
            Phase::Reading(self.pages_of(&[]))
        } else {
            Phase::Reading(self.pages())
        };
        let sorter = match &self.query.order {
            Order::Sorted(keys) => {
                let keys = keys.iter().map(|(position, _, direction)| (*position, *direction));
                Some(Sorter::new(keys.collect(), self.query.rows_needed()))
            }
            Order::Unspecified | Order::Key { .. } => None,
        };
        Rows {
            phase,
            groups: Groups::default(),
            sorter,
            ordered,
            matched: 0,
            mismatch: None,
            rows_to_skip: self.query.offset,
            shards: BTreeSet::new(),
            stats: QueryStats { at: self.options.read.at, ..QueryStats::default() },
            started: Instant::now(),
            buffered_bytes: 0,
            plan: self,
        }
    }
}

impl Rows {
    /// The names of the columns.
    pub fn columns(&self) -> &[String] {
        &self.plan.query.columns
    }

    /// What the query has done so far.
    pub fn stats(&self) -> QueryStats {
        self.stats
    }

    /// Returns the probable mistakes in the query, such as a field that no row has. Call it after the last row, because
    /// most warnings depend on the rows that were read. It may read the schema of the prefix.
    pub async fn warnings(&mut self) -> Vec<Warning> {
        let has_finished = matches!(self.phase, Phase::Returning(_));
        diagnose(&self.plan, has_finished, self.stats.read_rows, self.mismatch.as_ref()).await
    }

    /// Estimates the bytes of groups and rows that the query holds.
    pub fn memory_bytes(&self) -> usize {
        self.groups.size() + self.sorter.as_ref().map_or(0, Sorter::size) + self.buffered_bytes
    }

    /// Returns the next rows, or `None` after the last row. A batch is empty if the query has read a page but has
    /// no rows to return yet.
    pub async fn next_batch(&mut self) -> Result<Option<Vec<Vec<Value>>>, QueryError> {
        let wanted = self.plan.query.limit.map_or(u64::MAX, |limit| limit - self.stats.rows);
        if wanted == 0 {
            return Ok(None);
        }
        let batch = self.produce().await.inspect_err(|error| self.phase = Phase::Failed(error.clone()))?;
        let Some(mut batch) = batch else { return Ok(None) };
        let skipped = self.rows_to_skip.min(batch.len() as u64);
        self.rows_to_skip -= skipped;
        batch.drain(..skipped as usize);
        batch.truncate(usize::try_from(wanted).unwrap_or(usize::MAX));
        batch.iter_mut().for_each(|row| self.plan.finish_row(row));
        self.stats.rows += batch.len() as u64;
        Ok(Some(batch))
    }

    /// Returns all remaining rows. They count against the memory budget.
    pub async fn collect(&mut self) -> Result<Vec<Vec<Value>>, QueryError> {
        let (mut rows, mut bytes, limit) = (Vec::new(), 0, self.plan.options.budget.memory_bytes);
        while let Some(batch) = self.next_batch().await? {
            bytes += batch.iter().map(|row| row_size(row)).sum::<usize>();
            if bytes > limit {
                let error = QueryError::Memory { step: "the result", limit };
                self.phase = Phase::Failed(error.clone());
                return Err(error);
            }
            rows.extend(batch);
        }
        Ok(rows)
    }

    async fn produce(&mut self) -> Result<Option<Vec<Row>>, QueryError> {
        let pages = match &mut self.phase {
            Phase::Reading(pages) => pages,
            Phase::Failed(error) => return Err(error.clone()),
            Phase::Returning(rows) => {
                let (mut batch, mut bytes) = (Vec::new(), 0);
                while bytes < BATCH_BYTES
                    && let Some(row) = rows.next()
                {
                    bytes += row_size(&row);
                    batch.push(row);
                }
                self.buffered_bytes = self.buffered_bytes.saturating_sub(bytes);
                return Ok(Some(batch).filter(|batch| !batch.is_empty()));
            }
        };
        let time = self.plan.options.budget.time;
        if let Some(page) = within(time, self.started, pages.try_next()).await?? {
            return self.add_page(page).map(Some);
        }
        // This remains if the caller drops the future, which loses the groups or some keys of the index.
        self.phase = Phase::Failed(QueryError::Refused("the query was interrupted".to_owned()));
        if let Some(pages) = self.continue_in_order().await? {
            self.phase = Phase::Reading(pages);
            return Ok(Some(Vec::new()));
        }
        let rows = self.finish().await?;
        self.buffered_bytes = rows.iter().map(|row| row_size(row)).sum();
        self.phase = Phase::Returning(rows.into_iter());
        Ok(Some(Vec::new()))
    }

    /// Returns the next pages of a query that follows an index, unless it has enough rows.
    async fn continue_in_order(&mut self) -> Result<Option<Pages>, QueryError> {
        let Some(ordered) = &mut self.ordered else { return Ok(None) };
        let step = within(self.plan.options.budget.time, self.started, ordered.next(self.matched)).await??;
        Ok(match step {
            OrderedStep::Read(keys) => Some(self.plan.pages_of(&keys)),
            OrderedStep::Done => None,
            OrderedStep::Scan => {
                self.ordered = None;
                self.sorter.as_mut().expect("only sorted queries follow an index").clear();
                Some(self.plan.pages())
            }
        })
    }

    /// Returns the rows of the page that can go to the caller now.
    fn add_page(&mut self, page: ScanPage) -> Result<Vec<Row>, QueryError> {
        self.plan.query.check_observed(&self.plan.observed.lock().unwrap_or_else(PoisonError::into_inner))?;
        self.shards.insert(page.shard);
        self.stats.shards = self.shards.len() as u64;
        self.stats.read_rows += page.rows_read;
        self.stats.read_bytes += page.bytes_read;
        self.stats.not_json += page.not_json;
        let budget = self.plan.options.budget;
        if let Some(limit) = budget.rows_read.filter(|limit| self.stats.read_rows > *limit) {
            return Err(QueryError::RowsRead(limit));
        }
        self.groups.merge(page.groups)?;
        if self.groups.size() > budget.memory_bytes {
            return Err(QueryError::Memory { step: "grouping", limit: budget.memory_bytes });
        }
        if self.sorter.is_none() {
            return Ok(page.rows.into_iter().map(|row| row.values).collect());
        }
        self.matched += page.rows.len();
        for mut row in page.rows {
            self.plan.parse_sort_keys(&mut row.values)?;
            // Ties are broken by the key, so that the result does not depend on which shard responds first.
            row.values.push(Value::Bytes(row.key.to_vec()));
            self.sort(row.values)?;
        }
        Ok(Vec::new())
    }

    fn sort(&mut self, row: Row) -> Result<(), QueryError> {
        let limit = self.plan.options.budget.memory_bytes;
        let sorter = self.sorter.as_mut().expect("only sorted queries sort rows");
        sorter.add(row);
        if sorter.fits(limit) { Ok(()) } else { Err(QueryError::Memory { step: "sorting", limit }) }
    }

    /// Returns the rows that had to wait for the last page.
    async fn finish(&mut self) -> Result<Vec<Row>, QueryError> {
        let rows = self.finish_groups().await?;
        if self.sorter.is_none() {
            return Ok(rows);
        }
        for (position, mut row) in (0..).zip(rows) {
            row.push(Value::Int(position));
            self.sort(row)?;
        }
        Ok(self.sorter.take().map(Sorter::finish).unwrap_or_default())
    }

    async fn finish_groups(&mut self) -> Result<Vec<Row>, QueryError> {
        let (query, limit) = (&self.plan.query, self.plan.options.budget.memory_bytes);
        let Some(grouping) = query.grouping() else { return Ok(Vec::new()) };
        let (mut rows, mut bytes, mut pacer) = (Vec::new(), 0, Pacer::default());
        for slots in std::mem::take(&mut self.groups).finish(grouping)? {
            let mut budget = WorkBudget::default();
            let passes = match &query.having {
                Some(having) => having.evaluate_within(&slots, &mut budget)?.as_bool() == Some(true),
                None => true,
            };
            if passes {
                let mut row = Row::with_capacity(query.group_outputs.len());
                for output in &query.group_outputs {
                    let value = output.evaluate_within(&slots, &mut budget)?;
                    bytes += value.size();
                    if bytes > limit {
                        return Err(QueryError::Memory { step: "grouping", limit });
                    }
                    row.push(value.into_owned());
                }
                rows.push(row);
            }
            if let Some(refusal) = budget.refusal().filter(|_| self.mismatch.is_none()) {
                self.mismatch = refusal.describe(&query.exprs(), &query.group_slots());
            }
            pacer.after_group(&budget).await;
        }
        if query.deduplicates {
            rows.sort();
            rows.dedup();
        }
        Ok(rows)
    }
}
