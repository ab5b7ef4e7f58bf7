//! The cluster's version as the leader of the meta shard keeps it: [`nodenomad_model::version`] has the
//! protocol.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::meta::records::{Change, MetaError, Records};
use nodenomad_model::id::{NodeId, listed};
use nodenomad_model::system::SystemKey;
use nodenomad_model::version::{ClusterVersion, Stage, VersionRange};
use nodenomad_model::wire::{NodeRecord, VersionRecord};
use nodenomad_net::wire::{AdminReply, NodeStatus, UpgradeOrder, UpgradeOrderKind};

use super::admin::AdminError;
use super::{Controller, Round};

/// What is remembered from one round to the next. A new meta leader waits anew.
#[derive(Default)]
pub struct Upgrades(Mutex<Option<Settling>>);

/// All members support the next version.
#[derive(Clone, Copy)]
struct Settling {
    /// Of the meta shard.
    term: u64,
    next: ClusterVersion,
    since: Instant,
}

impl Upgrades {
    /// Writes down which versions the nodes say that they support, and raises the cluster's when it is time.
    async fn follow(&self, records: &Records, round: &Round<'_>) -> Result<(), MetaError> {
        for status in round.statuses {
            note_supported(records, round, status).await?;
        }
        let Stage::Ready { next } = round.cluster.map.upgrade() else {
            *self.0.lock() = None;
            return Ok(());
        };
        let settle = Duration::from_millis(round.cluster.settings.upgrade_settle_ms);
        if self.settling(round.term, next) < settle {
            return Ok(());
        }
        match raise(records).await? {
            Stage::Ready { next } => tracing::info!(version = %next, "the cluster has a new version"),
            stage => tracing::debug!(?stage, "the cluster's version stays"),
        }
        Ok(())
    }

    /// For how long all members have supported this version, as far as is known.
    fn settling(&self, term: u64, next: ClusterVersion) -> Duration {
        let mut settling = self.0.lock();
        let same = settling.filter(|settling| (settling.term, settling.next) == (term, next));
        settling
            .insert(same.unwrap_or_else(|| Settling { term, next, since: Instant::now() }))
            .since
            .elapsed()
    }
}

/// The record of a node says what its program does.
async fn note_supported(
    records: &Records,
    round: &Round<'_>,
    status: &Arc<NodeStatus>,
) -> Result<(), MetaError> {
    let (node, said) = (NodeId(status.node), VersionRange::from_wire(status.versions));
    if round.cluster.map.node(node).is_none_or(|known| known.versions == said) {
        return Ok(());
    }
    let name = SystemKey::Node(node);
    let Some((stored, stamp)) = records.read(&name)? else { return Ok(()) };
    let record = NodeRecord::decode(stored).map_err(|_| MetaError::Damaged(node.to_string()))?;
    let record = NodeRecord { versions: said.to_wire(), ..record };
    let change = Change::default().put(&name, record.encode_to_vec(), Some(stamp));
    match records.with_supported(change, said)? {
        Ok(change) => records.commit(change).await.map(drop),
        Err(version) => {
            tracing::warn!(%node, supports = %said, %version, "a node does not support the cluster's version");
            Ok(())
        }
    }
}

/// Raises the version by one if all members support that; how things were.
async fn raise(records: &Records) -> Result<Stage, MetaError> {
    // In this order: whoever changes what he supports meanwhile writes the first record, too.
    let (record, seen) = records.version()?;
    let stage = records.upgrade_stage(&record)?;
    if let Stage::Ready { next } = stage {
        let raised = VersionRecord { version: next.0, held: false };
        records.set_version(&raised, seen).await?;
    }
    Ok(stage)
}

impl Controller {
    /// Lets the cluster's version follow what its nodes support.
    pub(super) async fn follow_versions(&self, round: &Round<'_>) {
        if let Err(error) = self.memory.upgrades.follow(&self.records, round).await {
            tracing::debug!(%error, "the cluster's version is looked at again in the next round");
        }
    }

    pub(super) async fn upgrade_order(&self, order: UpgradeOrder) -> Result<AdminReply, AdminError> {
        let (record, seen) = self.records.version()?;
        let stage = self.records.upgrade_stage(&VersionRecord { held: false, ..record })?;
        let next = match (order.order(), stage) {
            (UpgradeOrderKind::UpgradeUnspecified, _) => {
                return Err(AdminError::Invalid("an order that this program does not know".to_owned()));
            }
            (UpgradeOrderKind::UpgradeHold, _) => VersionRecord { held: true, ..record },
            (UpgradeOrderKind::UpgradeFinish, Stage::Lacking { next, members }) => {
                let members = listed(&members);
                let what =
                    format!("{members}: the program there does not support version {next} of the cluster");
                return Err(AdminError::Invalid(what));
            }
            (UpgradeOrderKind::UpgradeFinish, Stage::Ready { next }) => {
                // An upgrade may skip a release, so several versions can be ready at once.
                let mut raised = VersionRecord { version: next.0, held: false };
                while let Stage::Ready { next } = self.records.upgrade_stage(&raised)? {
                    raised.version = next.0;
                }
                raised
            }
            (UpgradeOrderKind::UpgradeFinish, _) => VersionRecord { held: false, ..record },
        };
        if next != record {
            self.records.set_version(&next, seen).await?;
            tracing::info!(version = next.version.max(1), held = next.held, "the cluster's version was set");
        }
        Ok(AdminReply::default())
    }
}
