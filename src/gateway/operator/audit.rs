//! `/v1/audit`: the audit logs of all nodes, merged by time.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_client::Error;
use nodenomad_net::transport::Peer;
use nodenomad_view::audit;

use super::values::{AUDIT_LINES_MAX, AuditLimit, Name, NodeName};

const LIMIT_DEFAULT: u32 = 100;
/// A node that is down delays the response by this long.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// The maximum number of entries. The default is 100.
    #[param(inline, nullable = false)]
    limit: Option<AuditLimit>,
    /// List only this user's entries, among the last 1,000 of each node.
    #[param(inline, nullable = false)]
    user: Option<Name>,
}

#[derive(Serialize, ToSchema)]
pub struct AuditLog {
    /// Newest first.
    entries: Vec<AuditEntry>,
    /// The nodes whose entries are missing.
    missing: Vec<UnreadLog>,
}

/// A denied request, a login or an administrative change.
#[derive(Serialize, ToSchema)]
struct AuditEntry {
    at_ms: u64,
    /// The node that received the request.
    node: NodeName,
    /// The caller, such as `client ann`.
    who: String,
    /// The ID of the credential that the caller used.
    credential: Option<String>,
    /// The caller's network address.
    address: Option<String>,
    what: String,
    /// Such as `done`, `unknown` or the reason for a refusal.
    result: Option<String>,
    /// The number of similar events that this entry summarizes.
    times: Option<u64>,
    /// The number of entries before this one that could not be written.
    lost: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct UnreadLog {
    node: NodeName,
    because: String,
}

/// Read the audit log
///
/// Returns the latest denials, logins and changes from all nodes. Each node keeps its complete log in its data
/// directory. Works without a quorum. Needs the `access` permission.
#[utoipa::path(get, path = "/v1/audit", operation_id = "getAuditLog", tag = "Access", params(AuditQuery),
    responses((status = 200, description = "The latest entries", body = AuditLog)))]
pub async fn get(call: Call, Query(query): Query<AuditQuery>) -> Result<Json<AuditLog>, Problem> {
    let limit = query.limit.map_or(LIMIT_DEFAULT, |limit| limit.0);
    let who = query.user.map(|user| Peer::Client(user.0).to_string());
    let client = call.client().with_timeout(call.timeout().min(NODE_TIMEOUT));
    let log = audit::fetch(&client, if who.is_some() { AUDIT_LINES_MAX } else { limit }).await;
    let denied = log.missing.iter().find(|(_, error)| matches!(error, Error::Forbidden(_)));
    if let Some((_, error)) = denied.or(log.missing.first()).filter(|_| log.responses == 0) {
        return Err(Problem::from_error("cannot read the audit log", error));
    }
    let entries =
        log.lines.iter().rev().map(entry).filter(|entry| who.as_ref().is_none_or(|who| *who == entry.who));
    let missing = log
        .missing
        .iter()
        .map(|(node, error)| UnreadLog { node: NodeName(node.0), because: error.cause().to_string() });
    Ok(Json(AuditLog { entries: entries.take(limit as usize).collect(), missing: missing.collect() }))
}

fn entry(line: &Value) -> AuditEntry {
    let text = |name: &str| line[name].as_str().map(str::to_owned);
    AuditEntry {
        at_ms: audit::time_ms(line).unwrap_or_default(),
        node: NodeName(line["node"].as_u64().unwrap_or_default()),
        who: text("who").unwrap_or_default(),
        credential: text("credential"),
        address: text("address"),
        what: text("what").unwrap_or_default(),
        result: text("result"),
        times: line["times"].as_u64(),
        lost: line["lost"].as_u64(),
    }
}
