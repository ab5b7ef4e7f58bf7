//! Repairs graphs after a restore.
//!
//! A restore writes rows one by one, but an edge consists of several rows. If it mixes rows from two times, an edge can
//! lack a row or be listed twice.

use nodenomad_client::{Client, Error};
use nodenomad_graph::{Graph, GraphError};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::history_cut::quoted;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::wire::Owner;
use nodenomad_model::wording::counted;
use nodenomad_net::compile_once;
use nodenomad_net::wire::CatalogRequest;

/// Repairs the graphs that have rows in `range`, and describes the repairs and the problems that remain.
#[compile_once]
pub async fn repair_graphs(client: &Client, range: &KeyRange) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    // The list of schemas would lack a graph of which the user is allowed to write only a part.
    for guard in client.catalog().await?.guards {
        let Ok(keys) = prefix_range(&guard.prefix) else { continue };
        if guard.owner() != Owner::Graph || keys.intersection(range).is_empty() {
            continue;
        }
        let prefix = String::from_utf8_lossy(&guard.prefix);
        // A repair would delete the edges whose other rows a restore can still return.
        if is_incomplete(client, &guard.prefix).await? {
            warnings.push(format!(
                "the graph {prefix} is not repaired, because some of its rows await a restore; run the commands of \
                 nomad recover status, and then nomad graph check --repair --graph {}",
                quoted(&prefix)
            ));
            continue;
        }
        let repair = async {
            // The client of a job is a member, whose requests no node refuses.
            client.require_permissions(&[Verb::Read, Verb::Write], &keys).await?;
            Graph::open(client, &prefix).await?.snapshot().await?.repair().await
        };
        let problem = match repair.await {
            Ok(report) if report.problems == 0 => continue,
            Ok(report) if report.repaired >= report.problems => {
                let rows = counted(report.repaired, "row", "rows");
                warnings.push(format!(
                    "repaired {rows} of the graph {prefix}, whose edges can differ from the restored time"
                ));
                continue;
            }
            Ok(report) => format!(
                "it has {}",
                counted(report.problems - report.repaired, "damaged row", "damaged rows")
            ),
            // The user may be allowed to write only a part of the graph.
            Err(GraphError::Client(Error::Forbidden(cause))) => cause.to_string(),
            Err(GraphError::Client(Error::TooOld(_))) => {
                "the check takes longer than retention_ms".to_owned()
            }
            Err(GraphError::Client(error)) => return Err(error),
            Err(error) => error.to_string(),
        };
        warnings.push(format!("cannot repair the graph {prefix}: {problem}; see nomad graph check"));
    }
    Ok(warnings)
}

async fn is_incomplete(client: &Client, prefix: &[u8]) -> Result<bool, Error> {
    let request = CatalogRequest { guards_only: true, ..CatalogRequest::default() };
    let reply = client.read_catalog(request).await?;
    Ok(reply.incomplete_graphs.iter().any(|graph| graph[..] == *prefix))
}
