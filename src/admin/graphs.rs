//! Drops graphs.

use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Effects, Error};
use nodenomad_graph::{Graph, GraphError};
use nodenomad_model::jobs::data_job::JobKind;
use nodenomad_view::escape;

use super::jobs::{self, JobOptions};
use super::outcome::Outcome;

/// Removes a graph with all its rows. This process finishes a drop that was interrupted outside a job, and `progress`
/// then receives the number of deleted rows.
pub async fn remove(
    client: &Client,
    prefix: &str,
    options: &JobOptions<'_>,
    progress: impl FnMut(u64),
) -> Result<Outcome, GraphError> {
    let summary = format!("dropped the graph {}", escape::cell(prefix.as_bytes()));
    if Graph::is_half_dropped(client, prefix).await? {
        let (client, warnings) = client.collecting_warnings();
        Graph::drop_all(&client, prefix, progress).await?;
        return Ok(Outcome::new(summary, ()).warn(warnings.take()));
    }
    match jobs::run(client, JobKind::DropGraph(prefix.to_owned()), options, &Effects::default()).await {
        Ok(outcome) => Ok(outcome.finished(summary, ())),
        Err(SchemaError::Request(Error::NotFound(_))) => Err(GraphError::NoGraph(prefix.to_owned())),
        Err(SchemaError::Request(error)) => Err(error.into()),
        Err(error) => Err(error.into()),
    }
}
