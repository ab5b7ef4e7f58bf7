//! Materialized views in backups. The catalog has their definitions, and a restore rebuilds them from the data.
//!
//! A view's rows are ordinary keys, so a backup contains them. They are of no use without the view's hidden state, and
//! a restore skips them if it recreates the view. It never writes the target of a view that the cluster already has,
//! because that view follows the restored source by itself.
//!
//! ## Invariants and what guards each
//!
//! - After a restore, a view equals its query and counts no row twice: guarded by
//!   `cluster::views::a_restore_rebuilds_views`.

use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::jobs::bulk::{Kind, Plan, Span};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_sql::QueryError;
use nodenomad_sql::views::{View, ViewQuery};

use super::manifest::StoredView;

impl StoredView {
    /// The range of the view's rows.
    pub fn rows(&self) -> Option<KeyRange> {
        Database::default().with_prefix(self.target.as_bytes()).ok()
    }

    /// Fails with [`Error::Forbidden`] unless the user may read the view's source. A job must check this before its first
    /// write, because its client is a member, which no node would refuse the view.
    pub async fn require_readable_source(&self, client: &Client) -> Result<(), Error> {
        let source = KeyRange::with_prefix(self.source.as_bytes()).unwrap_or_else(|_| KeyRange::user());
        client.require_permissions(&[Verb::Read], &source).await
    }

    /// Creates the view, unless the same view exists. The cluster builds its rows in the background.
    pub async fn create(&self, client: &Client) -> Result<(), QueryError> {
        let query = ViewQuery::parse(&self.query).map_err(|error| QueryError::Refused(error.to_string()))?;
        View::create(client, &self.name, &query, &self.target).await.map(drop)
    }
}

/// Returns the spans of the views whose definitions the user is not allowed to see. A restore cannot tell whether its
/// keys were the rows of such a view, so it must report that it skips them.
pub async fn hidden_views(client: &Client, plan: &Plan) -> Result<Vec<Span>, Error> {
    let mut hidden = Vec::new();
    for span in &plan.spans {
        let (Kind::View, Ok(target)) = (span.kind, prefix_range(&span.prefix)) else { continue };
        match client.require_permissions(&[Verb::Read], &target).await {
            Err(Error::Forbidden(_)) => hidden.push(span.clone()),
            allowed => allowed?,
        }
    }
    Ok(hidden)
}
