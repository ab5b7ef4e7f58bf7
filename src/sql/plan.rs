//! Chooses a query's snapshot and the way in which it finds its rows, and describes the resulting steps.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::BoxStream;
use nodenomad_client::{Client, Consistency, Error, ReadOptions, Scan, ScanPage, ScanRange};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wording::counted;
use nodenomad_net::compile_once;
use nodenomad_query::{Expr, Observations, Output, Value, verbatim};

use super::compile::{Order, Query};
use super::error::QueryError;
use super::index_lookup::{Access, choose_access};
use super::key_ranges::with_prefix;
use super::select::AsOf;

/// The number of shards that a query reads at once, unless it needs its rows in key order.
pub(super) const PARALLEL_SHARDS: usize = 4;

/// How to run a query.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueryOptions {
    /// By default, the query reads a snapshot that includes every acknowledged write. With a weaker consistency
    /// level and no timestamp, each page shows the current state of some replica, and the pages form no snapshot.
    pub read: ReadOptions,
    /// The limits at which the query fails.
    pub budget: Budget,
}

/// The resources that a query is allowed to use.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The client's memory for groups and for rows that wait to be sorted. Other queries need only a few pages.
    pub memory_bytes: usize,
    /// The number of rows that the shards read. It is checked after each page.
    pub rows_read: Option<u64>,
    /// The time from the first page to the last.
    pub time: Option<Duration>,
}

/// A query that is ready to run on a cluster.
pub struct Plan {
    pub(super) client: Client,
    pub(super) query: Query,
    pub(super) options: QueryOptions,
    pub(super) access: Access,
    /// Whether the result columns carry their stored text.
    pub(super) is_verbatim: bool,
    /// What the shards have noticed about the rows so far.
    pub(super) observed: Arc<Mutex<Observations>>,
}

/// One step of a plan, for people. The wording can change between releases.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PlanStep {
    /// What the step does, such as `scan`, `filter` or `sort`.
    pub step: &'static str,
    /// `shards` or `client`.
    pub runs_on: &'static str,
    /// The step's keys or expressions.
    pub detail: String,
}

impl Budget {
    /// The default of [`Budget::memory_bytes`].
    pub const MEMORY_DEFAULT_BYTES: usize = 256 << 20;
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { memory_bytes: Budget::MEMORY_DEFAULT_BYTES, rows_read: None, time: None }
    }
}

impl Query {
    /// Plans a query whose prefix and current time are known.
    #[compile_once]
    pub(super) async fn plan_bound(
        &self,
        client: &Client,
        mut options: QueryOptions,
    ) -> Result<Plan, QueryError> {
        // `Key = 'a'` excludes all keys of the prefix, so no page would reveal the field.
        if self.ranges.is_empty() && self.program.filter.is_some() {
            Box::pin(self.check_first_row(client)).await?;
        }
        let source = [with_prefix(self.prefix.as_bytes())];
        let over = if self.ranges.len() == 1 { &self.ranges[..] } else { &source[..] };
        options.read.at = match (self.as_of, options.read.at) {
            (Some(_), Some(_)) => {
                return Err(QueryError::Refused(
                    "the query has both AS OF and a separate timestamp".to_owned(),
                ));
            }
            (Some(AsOf::At(at)), None) | (None, Some(at)) => Some(at),
            (Some(AsOf::Ago(ago)), None) => {
                let now = client.fresh_snapshot_of(over).await?.at();
                let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                Some(Timestamp::from_ms(now.ms().saturating_sub(ago_ms).max(1)))
            }
            (None, None) if options.read.consistency != Consistency::Linearizable => None,
            (None, None) => Some(client.fresh_snapshot_of(over).await?.at()),
        };
        let mut plan = Plan {
            client: client.clone(),
            query: self.clone(),
            options,
            access: Access::Scan,
            is_verbatim: false,
            observed: Arc::default(),
        };
        // Without a snapshot, an index and the rows could disagree.
        if let Some(at) = options.read.at {
            plan.access = choose_access(client, &mut plan.query, at).await?;
        }
        if let Some(position) = plan.query.all_fields.take().filter(|_| !self.is_explain) {
            Box::pin(plan.expand_fields(position)).await?;
        }
        Ok(plan)
    }
}

impl Plan {
    /// Whether the rows go to the caller as they arrive.
    pub(super) fn is_streamed(&self) -> bool {
        self.query.grouping().is_none() && !matches!(self.query.order, Order::Sorted(_))
    }

    /// Whether the shards are read one after the other, so that a `LIMIT` stops before the later ones.
    fn is_in_key_order(&self) -> bool {
        self.is_streamed()
            && (matches!(self.query.order, Order::Key { .. })
                || self.query.limit.is_some()
                || self.query.offset > 0)
    }

    fn scan(&self, mut scan: Scan) -> BoxStream<'static, Result<ScanPage, Error>> {
        if self.is_verbatim
            && let Output::Rows(outputs) = &mut scan.program.output
        {
            outputs[..self.query.columns.len()].iter_mut().for_each(verbatim::request);
        }
        self.client.observed_scan_pages(scan, &self.observed)
    }

    pub(super) fn pages(&self) -> BoxStream<'static, Result<ScanPage, Error>> {
        let limit = self.query.rows_needed().filter(|_| self.is_streamed());
        let reverse = matches!(self.query.order, Order::Key { descending: true });
        let ranges = self.query.ranges.iter().map(|range| ScanRange { range: range.clone(), tag: 0, limit });
        self.scan(Scan {
            ranges: if reverse { ranges.rev().collect() } else { ranges.collect() },
            program: self.query.program.clone(),
            reverse,
            options: self.options.read,
            parallel: if self.is_in_key_order() { 1 } else { PARALLEL_SHARDS },
        })
    }

    /// Reads those of the rows with these sorted keys that are in the query's ranges.
    pub(super) fn pages_of(&self, keys: &[Key]) -> BoxStream<'static, Result<ScanPage, Error>> {
        let keys = keys.iter().filter(|key| self.query.ranges.iter().any(|range| range.contains(key)));
        self.scan(Scan {
            ranges: keys.map(|key| ScanRange::new(KeyRange::of(key))).collect(),
            program: self.query.program.clone(),
            reverse: false,
            options: self.options.read,
            parallel: PARALLEL_SHARDS,
        })
    }

    /// Describes the steps, in the order in which rows pass through them.
    pub fn steps(&self) -> Vec<PlanStep> {
        let query = &self.query;
        let on_shards = |step, detail| PlanStep { step, runs_on: "shards", detail };
        let on_client = |step, detail| PlanStep { step, runs_on: "client", detail };
        let mut steps = match &self.access {
            Access::Scan => vec![on_shards("scan", self.describe_scan())],
            Access::Lookup(index) => {
                let keys = counted(query.ranges.len(), "key", "keys");
                vec![
                    on_client("lookup", format!("{index}, which lists {keys}")),
                    on_shards("scan", self.describe_scan()),
                ]
            }
            Access::Ordered(order) => {
                let direction = if order.descending { "descending" } else { "ascending" };
                vec![
                    on_client("lookup", format!("{}, in {direction} order", order.lookup.describe())),
                    on_shards("scan", "the listed keys, until enough rows match".to_owned()),
                ]
            }
        };
        steps.extend(query.program.filter.iter().map(|filter| on_shards("filter", filter.to_string())));
        match &query.program.output {
            Output::Rows(columns) => steps.push(on_shards("project", list(columns))),
            Output::Groups(grouping) => {
                let by = if grouping.by.is_empty() {
                    String::new()
                } else {
                    format!(" by {}", list(&grouping.by))
                };
                steps.push(on_shards(
                    "group",
                    format!("{}{by}", list(&grouping.aggregates)).trim().to_owned(),
                ));
                steps.push(on_client("merge", "the partial groups of all pages".to_owned()));
                if let Some(mut having) = query.having.clone() {
                    let slots = query.group_slots();
                    having.rewrite(&mut |it| {
                        if let Expr::Slot(slot) = it { slots.get(*slot).cloned() } else { None }
                    });
                    steps.push(on_client("filter", having.to_string()));
                }
            }
        }
        steps.extend(query.deduplicates.then(|| on_client("distinct", query.columns.join(", "))));
        if let Order::Sorted(keys) = &query.order {
            let keys =
                keys.iter().map(|(_, key, it)| format!("{key}{}", if it.descending { " DESC" } else { "" }));
            let kept = query
                .rows_needed()
                .map_or(String::new(), |rows| format!(", keeping {}", counted(rows, "row", "rows")));
            steps.push(on_client("sort", format!("{}{kept}", list(keys))));
        }
        steps.extend((query.offset > 0).then(|| on_client("skip", counted(query.offset, "row", "rows"))));
        steps.extend(query.limit.map(|limit| on_client("limit", counted(limit, "row", "rows"))));
        steps
    }

    fn describe_scan(&self) -> String {
        let ranges = &self.query.ranges;
        let name = |key: &Key| Expr::Literal(Value::from_bytes(key.name()));
        let keys = match ranges.as_slice() {
            [] => return "no keys, because none can match".to_owned(),
            [range] if *range == with_prefix(self.query.prefix.as_bytes()) => {
                format!("all keys under {}", name(&range.start))
            }
            [range] if *range == KeyRange::of(&range.start) => format!("the key {}", name(&range.start)),
            [KeyRange { start, end }] => match end.as_ref().filter(|end| !end.name().is_empty()) {
                Some(end) => format!("keys from {} to {}", name(start), name(end)),
                None => format!("keys from {} on", name(start)),
            },
            _ => format!("{} keys", ranges.len()),
        };
        let map = self.client.map();
        let is_read = |keys: &KeyRange| {
            let earlier =
                ranges.partition_point(|range| range.end.as_ref().is_some_and(|end| *end <= keys.start));
            ranges.get(earlier).is_some_and(|range| !range.intersection(keys).is_empty())
        };
        match map.shards().filter(|route| is_read(&route.range)).count() {
            1 => format!("{keys} in 1 shard"),
            shards if self.is_in_key_order() => format!("{keys} in {shards} shards, in key order"),
            shards => format!("{keys} in {shards} shards, {} at a time", shards.min(PARALLEL_SHARDS)),
        }
    }
}

fn list(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
