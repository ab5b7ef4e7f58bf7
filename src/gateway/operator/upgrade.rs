//! `/v1/upgrade`: shows the cluster version and controls rolling upgrades.

use serde::Serialize;
use utoipa::ToSchema;

use nodenomad_admin::upgrade;
use nodenomad_api::{Call, Json, Problem};
use nodenomad_view::upgrade::{NodeView, UpgradeView};

use super::admin::{ForCaller, Warned};
use super::values::{NoOptions, NoQuery, NodeName};

/// The progress of a rolling upgrade.
#[derive(Serialize, ToSchema)]
pub struct Upgrade {
    /// The cluster version, which determines the formats that the nodes store and exchange.
    version: u32,
    /// `newest`, `lacking`, `held` or `ready`.
    state: &'static str,
    /// The next cluster version, if some node supports one.
    next: Option<u32>,
    /// The nodes that do not support the next version.
    lacking: Vec<NodeName>,
    held: bool,
    /// The version rises once all nodes have supported the next one for this long.
    settle_ms: u64,
    nodes: Vec<NodeVersions>,
}

/// The cluster versions that a node supports.
#[derive(Serialize, ToSchema)]
struct NodeVersions {
    node: NodeName,
    /// The node's release. Empty if the node has not reported its status.
    program: String,
    lowest: u32,
    highest: u32,
}

/// Get the cluster version
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/upgrade", operation_id = "getUpgrade", tag = "Upgrades",
    responses((status = 200, description = "The progress of the upgrade", body = Upgrade)))]
pub async fn get(call: Call, _: NoQuery) -> Result<Json<Upgrade>, Problem> {
    Ok(Json(upgrade::status(call.client()).await.for_caller(&call)?.into()))
}

/// Hold the cluster version
///
/// The version does not rise until the upgrade is finished, so any node can return to its previous release. Needs the
/// `operate` and `monitor` permissions.
#[utoipa::path(post, path = "/v1/upgrade/hold", operation_id = "holdUpgrade", tag = "Upgrades",
    request_body = NoOptions, responses((status = 200, description = "The upgrade is held", body = Upgrade)))]
pub async fn post_hold(call: Call, _: NoQuery, _: Json<NoOptions>) -> Result<Warned<Json<Upgrade>>, Problem> {
    let held = upgrade::hold(call.client()).await.for_caller(&call)?;
    Ok(Warned(held.warnings, Json(held.result.into())))
}

/// Finish an upgrade
///
/// Raises the cluster version now and releases a hold. Nodes cannot return to an older release afterwards. The status
/// is 409 if some node does not support the next version. Needs the `operate` and `monitor` permissions.
#[utoipa::path(post, path = "/v1/upgrade/finish", operation_id = "finishUpgrade", tag = "Upgrades",
    request_body = NoOptions, responses((status = 200, description = "The upgrade is finished", body = Upgrade)))]
pub async fn post_finish(
    call: Call,
    _: NoQuery,
    _: Json<NoOptions>,
) -> Result<Warned<Json<Upgrade>>, Problem> {
    let finished = upgrade::finish(call.client()).await.for_caller(&call)?;
    Ok(Warned(finished.warnings, Json(finished.result.into())))
}

impl From<UpgradeView> for Upgrade {
    fn from(view: UpgradeView) -> Upgrade {
        let UpgradeView { version, state, next, lacking, held, settle_ms, nodes } = view;
        let nodes = nodes.into_iter().map(|NodeView { node, program, lowest, highest }| NodeVersions {
            node: NodeName(node.0),
            program,
            lowest,
            highest,
        });
        let lacking = lacking.iter().map(|node| NodeName(node.0)).collect();
        Upgrade { version, state, next, lacking, held, settle_ms, nodes: nodes.collect() }
    }
}
