//! Creates, lists, reads and drops views.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Cause, Client, Effects, Error, FoundRow, RangeQuery, Snapshot};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::materialized::progress_key;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_net::compile_once;
use nodenomad_net::wire::{
    FailureCode, ViewList, ViewProgress, ViewRecord, ViewRequest, admin_request, view_request,
};
use nodenomad_query::Value;
use prost::Message;
use tokio::time::sleep;

use super::definition::ViewQuery;
use crate::bind::schema_prefix;
use crate::error::QueryError;
use crate::key_ranges::with_prefix;

/// How often a caller that waits for the maintainer checks its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The definition of a materialized view.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct View {
    /// The view's name.
    pub name: String,
    /// The `SELECT` statement.
    pub query: String,
    /// The key prefix that the statement reads.
    pub source: String,
    /// The key prefix of the view's rows.
    pub target: String,
    /// Whether the view was dropped, and its rows are being deleted.
    pub dropping: bool,
}

/// How current a view is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ViewStatus {
    /// The rows equal the query at this timestamp. `None` until the view has been built.
    pub at: Option<Timestamp>,
    /// The timestamp at which the status was read. The difference from `at` bounds the view's lag.
    pub read_at: Timestamp,
    /// The number of rows.
    pub rows: u64,
    /// How often the whole query has been run.
    pub builds: u64,
    /// Why the view cannot advance. The maintainer keeps trying, and the rows stay as they were at `at`.
    pub error: Option<String>,
}

/// The rows of a view and their status, from one snapshot.
#[derive(Clone, Debug)]
pub struct ViewContents {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows, in the order of their keys.
    pub rows: Vec<Vec<Value>>,
    /// The timestamp that the rows correspond to.
    pub status: ViewStatus,
}

#[compile_once]
async fn request(client: &Client, body: view_request::Body) -> Result<Vec<View>, Error> {
    let reply = client.admin(admin_request::Body::View(ViewRequest { body: Some(body) })).await?;
    let view = |ViewRecord { name, query, source, target, dropping, .. }| View {
        name,
        query,
        source,
        target,
        dropping,
    };
    Ok(reply.views.into_iter().map(view).collect())
}

pub(super) fn decode_progress(row: Option<FoundRow>) -> Result<ViewProgress, QueryError> {
    let stored = row.map(|row| row.value.value).unwrap_or_default();
    ViewProgress::decode(stored)
        .map_err(|_| QueryError::Refused("the view's progress row is damaged".to_owned()))
}

/// Fails unless the target has no keys.
pub(super) async fn check_empty(client: &Client, target: &str) -> Result<(), QueryError> {
    match client.first_key(with_prefix(target.as_bytes())).await? {
        Some(row) => Err(QueryError::Refused(format!(
            "the target prefix already has the key {}",
            row.key.escape_ascii()
        ))),
        None => Ok(()),
    }
}

impl ViewStatus {
    /// The time from `at` to `read_at`, in milliseconds.
    pub fn age_ms(&self) -> Option<u64> {
        self.at.map(|at| self.read_at.ms().saturating_sub(at.ms()))
    }
}

impl View {
    /// Summarizes a status of this view as `building`, `ready`, `stopped` or `dropping`.
    pub fn state(&self, status: &ViewStatus) -> &'static str {
        match (&status.error, status.at) {
            _ if self.dropping => "dropping",
            (Some(_), _) => "stopped",
            (None, None) => "building",
            (None, Some(_)) => "ready",
        }
    }

    /// Creates a view whose rows are stored under the empty prefix `target`. Succeeds if the same view exists. The rows
    /// are built in the background; see [`View::wait_for`].
    ///
    /// The caller must be allowed to read the query's prefix, and to read and write the target.
    pub async fn create(
        client: &Client,
        name: &str,
        query: &ViewQuery,
        target: &str,
    ) -> Result<View, QueryError> {
        View::create_or_check(client, name, query, target, false).await
    }

    /// Like [`View::create`]. A dry run makes the same checks, and changes nothing.
    #[doc(hidden)]
    pub async fn create_or_check(
        client: &Client,
        name: &str,
        query: &ViewQuery,
        target: &str,
        dry_run: bool,
    ) -> Result<View, QueryError> {
        prefix_range(target.as_bytes())
            .map_err(|error| QueryError::Refused(format!("invalid target: {error}")))?;
        let query = match &query.query.schema {
            Some(schema) => query
                .with_prefix(&schema_prefix(client, schema).await?)
                .map_err(|error| QueryError::Refused(error.to_string()))?,
            None => query.clone(),
        };
        if !View::list(client).await?.iter().any(|view| view.target == target) {
            check_empty(client, target).await?;
            query.query.check_first_row(client).await?;
        }
        let (name, source, target) = (name.to_owned(), query.query.prefix.clone(), target.to_owned());
        let record = ViewRecord { name, query: query.text.clone(), source, target, ..ViewRecord::default() };
        let create = ViewRequest { body: Some(view_request::Body::Create(record.clone())) };
        client.admin(admin_request::Body::View(create).or_dry_run(dry_run)).await?;
        let ViewRecord { name, query, source, target, .. } = record;
        Ok(View { name, query, source, target, dropping: false })
    }

    /// Lists the views whose rows the caller is allowed to read.
    pub async fn list(client: &Client) -> Result<Vec<View>, Error> {
        request(client, view_request::Body::List(ViewList {})).await
    }

    /// Deletes the view and its rows, and returns when the target is free again. If the caller stops waiting, the
    /// deletion continues.
    pub async fn delete(&self, client: &Client) -> Result<(), Error> {
        let record =
            ViewRecord { name: self.name.clone(), target: self.target.clone(), ..ViewRecord::default() };
        match request(client, view_request::Body::Drop(record)).await {
            // An earlier attempt may have succeeded.
            Ok(_) | Err(Error::NotFound(_)) => {}
            Err(Error::Unknown(Cause::Failure { code: FailureCode::FailureNotFound, .. })) => {}
            Err(error) => return Err(error),
        }
        let effects = Effects::default();
        effects.commit(1);
        let is_dropping = |view: &View| view.name == self.name && view.dropping;
        while View::list(client).await.map_err(|error| effects.error(error))?.iter().any(is_dropping) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the current status.
    pub async fn status(&self, client: &Client) -> Result<ViewStatus, QueryError> {
        self.status_in(&self.snapshot(client).await?).await
    }

    /// Waits until the view includes all writes up to `at`, or reports an error. With `None`, waits for the first build.
    /// While its source is idle, a view advances only every 10 s.
    pub async fn wait_for(&self, client: &Client, at: Option<Timestamp>) -> Result<ViewStatus, QueryError> {
        loop {
            let status = self.status(client).await?;
            if status.error.is_some() || status.at.is_some() && status.at >= at {
                return Ok(status);
            }
            if !View::list(client).await?.contains(self) {
                return Err(QueryError::Refused(format!("the view {} was dropped", self.name)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads all rows, with the timestamp at which they equal the query.
    pub async fn read(&self, client: &Client) -> Result<ViewContents, QueryError> {
        let query = ViewQuery::parse(&self.query).map_err(|error| QueryError::Refused(error.to_string()))?;
        let (columns, snapshot) = (query.query.columns, self.snapshot(client).await?);
        let (mut stored, mut rows) =
            (snapshot.range(RangeQuery::new(with_prefix(self.target.as_bytes()))), Vec::new());
        while let Some(row) = stored.try_next().await? {
            let object = Value::from_stored(&row.value)?;
            rows.push(columns.iter().map(|column| object.get(column).cloned().unwrap_or_default()).collect());
        }
        Ok(ViewContents { columns, rows, status: self.status_in(&snapshot).await? })
    }

    async fn snapshot(&self, client: &Client) -> Result<Snapshot, Error> {
        client.fresh_snapshot_of(&[with_prefix(self.target.as_bytes())]).await
    }

    async fn status_in(&self, snapshot: &Snapshot) -> Result<ViewStatus, QueryError> {
        let found = snapshot.get_many(&[progress_key(&self.target)]).await?;
        let ViewProgress { at, rows, error, builds, .. } =
            decode_progress(found.into_values().next().flatten())?;
        let (at, error) = ((at != 0).then_some(Timestamp(at)), Some(error).filter(|error| !error.is_empty()));
        Ok(ViewStatus { at, read_at: snapshot.at(), rows, builds, error })
    }
}
