//! The view model of a rolling upgrade: the cluster version, and the versions that each node supports.

use std::collections::BTreeMap;

use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::version::{self, UpgradeStage, VersionRange};
use serde::Serialize;

use super::{escape, metadata, probe, settings};

/// The progress of an upgrade.
#[derive(Serialize)]
pub struct UpgradeView {
    pub version: u32,
    /// `newest`, `lacking`, `held` or `ready`.
    pub state: &'static str,
    /// The next cluster version, if there is one.
    pub next: Option<u32>,
    /// The nodes that do not support the next version.
    pub lacking: Vec<NodeId>,
    pub held: bool,
    pub settle_ms: u64,
    pub nodes: Vec<NodeView>,
}

#[derive(Serialize)]
pub struct NodeView {
    pub node: NodeId,
    /// The node's release. Empty if the node has not reported its status.
    pub program: String,
    /// The range of cluster versions that the node supports.
    pub lowest: u32,
    pub highest: u32,
}

/// Reads the nodes and the cluster version from the cluster metadata.
async fn fetch_metadata(client: &Client) -> Result<ShardMap, Error> {
    let mut map = ShardMap::default();
    for prefix in [&b"_/nodes/"[..], b"_/cluster/version"] {
        for row in metadata::rows(client, prefix).await? {
            let Ok(key) = nodenomad_model::data::key::Key::from_internal(row.key) else { continue };
            if let Err(error) = map.set(&key, Some(&row.value), Timestamp(row.stamp)) {
                tracing::warn!(%error, "cannot decode a cluster metadata record");
            }
        }
    }
    Ok(map)
}

/// Returns the versions that each member supports, and the stage of the upgrade.
///
/// The members are asked directly, because the metadata lags behind a node that has just been rolled back. The
/// metadata stands in for a member that does not respond.
async fn supported(client: &Client, map: &ShardMap) -> (BTreeMap<NodeId, VersionRange>, UpgradeStage) {
    let statuses = probe::members(client).await.statuses;
    let reported = |node| statuses.get(&node).map(|status| VersionRange::from_wire(status.versions));
    let ranges: BTreeMap<_, _> =
        map.members().map(|node| (node.id, reported(node.id).unwrap_or(node.versions))).collect();
    let stage = match version::upgrade_stage(map.cluster_version(), map.is_version_held(), ranges.clone()) {
        // The version cannot rise before the meta leader has recorded the same.
        UpgradeStage::Ready { .. } | UpgradeStage::Held { .. } => map.upgrade(),
        stage => stage,
    };
    (ranges, stage)
}

/// Why the upgrade cannot be finished, if some member does not support the next version. The meta leader checks
/// only the metadata.
pub async fn obstacle(client: &Client) -> Result<Option<String>, Error> {
    Ok(match supported(client, &fetch_metadata(client).await?).await {
        (_, UpgradeStage::Lacking { next, members }) => {
            Some(format!("the release on {} does not support cluster version {next}", format_nodes(&members)))
        }
        _ => None,
    })
}

pub async fn view(client: &Client) -> Result<UpgradeView, Error> {
    let (map, settings) = (fetch_metadata(client).await?, settings::fetch(client).await?);
    let status = client.status().await?;
    let program = |node: NodeId| {
        let reported_status = status.nodes.iter().find(|status| status.node == node.0);
        reported_status.map(|status| escape::cell(status.version.as_bytes())).unwrap_or_default()
    };
    let (ranges, stage) = supported(client, &map).await;
    let nodes = ranges.into_iter().map(|(node, range)| NodeView {
        node,
        program: program(node),
        lowest: range.lowest.0,
        highest: range.highest.0,
    });
    let (state, next, lacking) = match stage {
        UpgradeStage::Newest => ("newest", None, Vec::new()),
        UpgradeStage::Lacking { next, members } => ("lacking", Some(next.0), members),
        UpgradeStage::Held { next } => ("held", Some(next.0), Vec::new()),
        UpgradeStage::Ready { next } => ("ready", Some(next.0), Vec::new()),
    };
    Ok(UpgradeView {
        version: map.cluster_version().0,
        state,
        next,
        lacking,
        held: map.is_version_held(),
        settle_ms: settings.upgrade_settle_ms,
        nodes: nodes.collect(),
    })
}
