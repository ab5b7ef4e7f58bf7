//! Supplies what a statement takes from the cluster before it is planned: its schema's prefix, and the current time.

use nodenomad_client::Client;
use nodenomad_query::{Builtin, bind_now, nearest};

use super::compile::Query;
use super::error::QueryError;
use super::key_ranges::with_prefix;
use super::plan::{Plan, QueryOptions};

/// Returns the prefix of the schema that `FROM` names. A user finds only the schemas whose keys the user can access.
pub(super) async fn schema_prefix(client: &Client, name: &str) -> Result<String, QueryError> {
    let problem = match client.schema(&name.to_lowercase()).await? {
        Some(stored) if stored.schema.graph().is_none() => return Ok(stored.schema.prefix.clone()),
        Some(_) => format!("the schema {name} describes a graph; query it with nomad graph query"),
        None => {
            let schemas = client.schemas().await?;
            match nearest(name, schemas.iter().map(|stored| stored.schema.name.as_str())) {
                Some(near) => format!("there is no schema named {name}; did you mean {near}?"),
                None => format!(
                    "there is no schema named {name}; write a key prefix in single quotes, as in FROM '/{name}/'"
                ),
            }
        }
    };
    Err(QueryError::Refused(problem))
}

impl Query {
    /// Takes the query's snapshot and plans it. No row is read yet, except to find the fields of `value.*`.
    pub async fn plan(&self, client: &Client, options: QueryOptions) -> Result<Plan, QueryError> {
        let has_now = self.exprs().into_iter().any(|expr| Builtin::Now.is_in(expr));
        if self.schema.is_none() && !has_now && !self.program.has_builtins() {
            return self.plan_bound(client, options).await;
        }
        let mut query = self.clone();
        if let Some(name) = &self.schema {
            query.prefix = schema_prefix(client, name).await?;
            query.restrict(&with_prefix(query.prefix.as_bytes()));
        }
        let now_ms = match has_now {
            true => client.fresh_snapshot_of(&[with_prefix(query.prefix.as_bytes())]).await?.at().ms(),
            false => 0,
        };
        let on_groups = query.group_outputs.iter_mut().chain(&mut query.having);
        query.program.exprs_mut().into_iter().chain(on_groups).for_each(|expr| bind_now(expr, now_ms));
        query.plan_bound(client, options).await
    }
}
