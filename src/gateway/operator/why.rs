//! `/v1/why`: the cluster's explanation of the state of a shard, node, migration, key or transaction.

use bytes::Bytes;
use nodenomad_admin::why::{self, Subject as Object};
use nodenomad_api::json::Base64;
use nodenomad_api::{Call, Json, OrProblem, Problem, Query};
use nodenomad_client::TransactionName;
use nodenomad_model::data::key::Key;
use nodenomad_view::escape;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::admin::{ForCaller, missing};
use super::capacity::is_readable;
use super::state::SharedState;
use super::values::{MigrationName, NodeName, ShardName};

pub enum Subject {
    Shard(ShardName),
    Node(NodeName),
    Migration(MigrationName),
    Key(Bytes),
    Transaction(String),
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WhyQuery {
    /// Explain this shard's placement and pending changes.
    #[param(inline, nullable = false)]
    shard: Option<ShardName>,
    /// Explain why this node holds its replicas.
    #[param(inline, nullable = false)]
    node: Option<NodeName>,
    /// Explain this migration's state or outcome.
    #[param(inline, nullable = false)]
    migration: Option<MigrationName>,
    /// Explain the shard that holds this key.
    key: Option<String>,
    /// Like `key`, in base64.
    #[param(inline, nullable = false)]
    key_b64: Option<Base64>,
    /// Explain what blocks this transaction, or why it was aborted. Errors contain its ID.
    txn: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct Explanation {
    sentences: Vec<String>,
}

/// Explain a state
///
/// Says why something is placed where it is, why it is moving, waiting or stuck, and what would help. With several
/// parameters, the explanations follow each other. With none, the response has the cluster's health messages. Needs
/// the `monitor` permission.
#[utoipa::path(get, path = "/v1/why", operation_id = "explain", tag = "Cluster", params(WhyQuery),
    responses((status = 200, description = "The explanation", body = Explanation)))]
pub async fn get(
    call: Call,
    state: SharedState,
    Query(query): Query<WhyQuery>,
) -> Result<Json<Explanation>, Problem> {
    let subjects = [
        query.shard.map(Subject::Shard),
        query.node.map(Subject::Node),
        query.migration.map(Subject::Migration),
        query.key.map(|key| Subject::Key(key.into())),
        query.key_b64.map(|key| Subject::Key(key.0)),
        query.txn.map(Subject::Transaction),
    ];
    if subjects.iter().all(Option::is_none) {
        let mut seen = state.observer.observe(&call).await?;
        state.capacity.inspect(&call, &mut seen.model).await;
        let messages = seen.model.messages.into_iter().map(|message| message.text);
        return Ok(Json(Explanation { sentences: messages.collect() }));
    }
    let mut sentences = Vec::new();
    for subject in subjects.into_iter().flatten() {
        sentences.extend(explain(&call, subject).await?);
    }
    Ok(Json(Explanation { sentences }))
}

pub async fn explain(call: &Call, subject: Subject) -> Result<Vec<String>, Problem> {
    let ask = |object| why::explain_with_keys(call.client(), object, move |key| is_readable(call, key));
    match subject {
        Subject::Shard(id) => ask(Object::Shard(id.0)).await.for_caller(call),
        Subject::Node(id) => ask(Object::Node(id.0)).await.for_caller(call),
        Subject::Migration(id) => ask(Object::Migration(id.0)).await.for_caller(call),
        Subject::Key(name) => {
            let shown = escape::short(&name, 60);
            let map = call.client().newest_map().await.or_problem("cannot fetch the shard map")?;
            let route = Key::from_name(&name).ok().and_then(|key| map.route(&key));
            let id = route.ok_or_else(|| missing(format!("a shard for {shown}"), "nomad shard ls"))?.shard;
            let of_shard = ask(Object::Shard(id.0)).await.for_caller(call)?;
            Ok([format!("The key {shown} is in {id}.")].into_iter().chain(of_shard).collect())
        }
        Subject::Transaction(text) => {
            let name = text.parse::<TransactionName>().map_err(|error| {
                let shown = escape::short(text.as_bytes(), 60);
                missing(format!("transaction {shown}"), "copy the ID from the error")
                    .because(error.to_string())
            })?;
            call.client().why_transaction(&name).await.or_problem("cannot get the transaction's outcome")
        }
    }
}
