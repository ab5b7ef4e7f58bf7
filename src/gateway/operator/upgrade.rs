//! `/v1/upgrade`: shows the cluster version and controls rolling upgrades.

use serde::Serialize;
use utoipa::ToSchema;

use nodenomad_api::{Call, Json, OrProblem, Problem};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{UpgradeRequest, UpgradeRequestKind};
use nodenomad_view::upgrade::{self, UpgradeView};

use super::admin::{self, after_change, refused};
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
    read(&call).await
}

/// Hold the cluster version
///
/// The version does not rise until the upgrade is finished, so any node can return to its previous release. Needs the
/// `operate` and `monitor` permissions.
#[utoipa::path(post, path = "/v1/upgrade/hold", operation_id = "holdUpgrade", tag = "Upgrades",
    request_body = NoOptions, responses((status = 200, description = "The upgrade is held", body = Upgrade)))]
pub async fn post_hold(call: Call, _: NoQuery, _: Json<NoOptions>) -> Result<Json<Upgrade>, Problem> {
    // Fails before the change if the caller cannot read the result.
    read(&call).await.map(drop)?;
    order(&call, UpgradeRequestKind::UpgradeHold, "cannot hold the upgrade").await
}

/// Finish an upgrade
///
/// Raises the cluster version now and releases a hold. Nodes cannot return to an older release afterwards. The status
/// is 409 if some node does not support the next version. Needs the `operate` and `monitor` permissions.
#[utoipa::path(post, path = "/v1/upgrade/finish", operation_id = "finishUpgrade", tag = "Upgrades",
    request_body = NoOptions, responses((status = 200, description = "The upgrade is finished", body = Upgrade)))]
pub async fn post_finish(call: Call, _: NoQuery, _: Json<NoOptions>) -> Result<Json<Upgrade>, Problem> {
    const FAILED: &str = "cannot finish the upgrade";
    if let Some(cause) = upgrade::obstacle(call.client()).await.or_problem(FAILED)? {
        return Err(refused(FAILED, cause, "install a newer release on those nodes, then retry"));
    }
    order(&call, UpgradeRequestKind::UpgradeFinish, FAILED).await
}

async fn order(call: &Call, kind: UpgradeRequestKind, failed: &str) -> Result<Json<Upgrade>, Problem> {
    admin::send(call, Body::UpgradeOrder(UpgradeRequest { order: kind.into() }), failed, "nomad upgrade")
        .await?;
    let view = upgrade::view(call.client()).await.map_err(after_change);
    Ok(Json(view.or_problem("cannot read the result of the change")?.into()))
}

async fn read(call: &Call) -> Result<Json<Upgrade>, Problem> {
    Ok(Json(upgrade::view(call.client()).await.or_problem("cannot read the cluster version")?.into()))
}

impl From<UpgradeView> for Upgrade {
    fn from(view: UpgradeView) -> Upgrade {
        let UpgradeView { version, state, next, lacking, held, settle_ms, nodes } = view;
        let nodes = nodes.into_iter().map(|upgrade::NodeView { node, program, lowest, highest }| {
            NodeVersions { node: NodeName(node.0), program, lowest, highest }
        });
        let lacking = lacking.iter().map(|node| NodeName(node.0)).collect();
        Upgrade { version, state, next, lacking, held, settle_ms, nodes: nodes.collect() }
    }
}
