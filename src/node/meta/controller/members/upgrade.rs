//! Rolling upgrades: the meta leader raises the cluster version once all members support the next one.
//! [`nodenomad_model::version`] describes the protocol.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::version::{ClusterVersion, UpgradeStage, VersionRange};
use nodenomad_model::wire::{NodeRecord, VersionRecord};
use nodenomad_net::wire::{AdminReply, NodeStatus, UpgradeRequest, UpgradeRequestKind};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch, MetadataStore};

/// The upgrade state that is kept between rounds. A new meta leader restarts the waiting period.
#[derive(Default)]
pub struct UpgradeTracker(Mutex<Option<UpgradeReadiness>>);

/// The period during which all members have supported the next version.
#[derive(Clone, Copy)]
struct UpgradeReadiness {
    /// The Raft term of the meta shard.
    term: u64,
    next: ClusterVersion,
    since: Instant,
}

impl UpgradeTracker {
    /// Records the versions that the nodes report supporting, and raises the cluster version after the
    /// waiting period.
    async fn follow(&self, metadata: &MetadataStore, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        for status in round.statuses {
            record_supported_versions(metadata, round, status).await?;
        }
        let UpgradeStage::Ready { next } = round.cluster.map.upgrade() else {
            *self.0.lock() = None;
            return Ok(());
        };
        let delay = Duration::from_millis(round.cluster.settings.upgrade_settle_ms);
        if self.ready_for(round.term, next) < delay {
            return Ok(());
        }
        match raise(metadata).await? {
            UpgradeStage::Ready { next } => tracing::info!(version = %next, "raised the cluster version"),
            stage => tracing::debug!(?stage, "the cluster version is unchanged"),
        }
        Ok(())
    }

    /// Returns how long all members have supported version `next`, as far as this leader knows.
    fn ready_for(&self, term: u64, next: ClusterVersion) -> Duration {
        let mut readiness = self.0.lock();
        let same = readiness.filter(|readiness| (readiness.term, readiness.next) == (term, next));
        readiness
            .insert(same.unwrap_or_else(|| UpgradeReadiness { term, next, since: Instant::now() }))
            .since
            .elapsed()
    }
}

/// Updates a node's record with the versions that its binary supports.
async fn record_supported_versions(
    metadata: &MetadataStore,
    round: &ControllerRound<'_>,
    status: &Arc<NodeStatus>,
) -> Result<(), MetaError> {
    let (node, reported) = (NodeId(status.node), VersionRange::from_wire(status.versions));
    if round.cluster.map.node(node).is_none_or(|known| known.versions == reported) {
        return Ok(());
    }
    let Some((record, stamp)) = metadata.node(node)? else { return Ok(()) };
    let record = NodeRecord { versions: reported.to_wire(), ..record };
    let change = MetadataBatch::default().put(&SystemKey::Node(node), record.encode_to_vec(), Some(stamp));
    match metadata.with_supported(change, reported)? {
        Ok(change) => metadata.commit(change).await.map(drop),
        Err(version) => {
            tracing::warn!(%node, supports = %reported, %version, "a node does not support the cluster's version");
            Ok(())
        }
    }
}

/// Raises the cluster version by one if all members support that version. Returns the stage before the
/// change.
async fn raise(metadata: &MetadataStore) -> Result<UpgradeStage, MetaError> {
    // Read the version record first. A concurrent change to a node's supported versions also rewrites that
    // record, and so causes a conflict.
    let (record, read_at) = metadata.version()?;
    let stage = metadata.upgrade_stage(&record)?;
    if let UpgradeStage::Ready { next } = stage {
        let raised = VersionRecord { version: next.0, held: false };
        metadata.set_version(&raised, read_at).await?;
    }
    Ok(stage)
}

impl Controller {
    /// Raises the cluster version when all nodes support the next one.
    pub(crate) async fn follow_versions(&self, round: &ControllerRound<'_>) {
        if let Err(error) = self.state.upgrades.follow(&self.metadata, round).await {
            tracing::debug!(%error, "cannot update the cluster version; retrying in the next round");
        }
    }

    pub(crate) async fn upgrade_order(&self, request: UpgradeRequest) -> Result<AdminReply, AdminError> {
        let (record, read_at) = self.metadata.version()?;
        let stage = self.metadata.upgrade_stage(&VersionRecord { held: false, ..record })?;
        let next = match (request.order(), stage) {
            (UpgradeRequestKind::UpgradeUnspecified, _) => {
                return Err(AdminError::Invalid(
                    "this node does not support the requested upgrade action".to_owned(),
                ));
            }
            (UpgradeRequestKind::UpgradeHold, _) => VersionRecord { held: true, ..record },
            (UpgradeRequestKind::UpgradeFinish, UpgradeStage::Lacking { next, members }) => {
                let members = format_nodes(&members);
                let message = format!("cluster version {next} is not supported by the binary on {members}");
                return Err(AdminError::Invalid(message));
            }
            (UpgradeRequestKind::UpgradeFinish, UpgradeStage::Ready { next }) => {
                VersionRecord { version: next.0, held: false }
            }
            (UpgradeRequestKind::UpgradeFinish, _) => VersionRecord { held: false, ..record },
        };
        if next != record {
            self.metadata.set_version(&next, read_at).await?;
            tracing::info!(version = next.version, held = next.held, "the cluster's version was set");
        }
        Ok(AdminReply::default())
    }
}
