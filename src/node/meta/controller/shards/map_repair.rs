//! Repairs the cluster metadata so that it matches what shards and nodes report about themselves.

use std::collections::BTreeMap;
use std::sync::Arc;

use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::job::shard_record::map_repair;
use nodenomad_model::metadata::locality::{Locality, is_valid_name};
use nodenomad_model::metadata::map::WEIGHT_MAX;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{Membership, ShardRecord, Span};
use nodenomad_net::wire::{NodeStatus, ReplicaStatus};

use crate::meta::controller::Controller;
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::LeaderReport;
use crate::metadata_view::ClusterMetadata;

/// Older releases drop the host name when they rewrite a node's record.
const HOST_NAMES_SINCE: ClusterVersion = ClusterVersion(6);

impl Controller {
    /// Updates the record of every node that reports other addresses or another host name, or that was restarted with
    /// another region, zone or weight. An option that the restart omits keeps its recorded value.
    pub(crate) async fn repair_nodes(
        &self,
        cluster: &ClusterMetadata,
        statuses: &[Arc<NodeStatus>],
    ) -> Result<(), MetaError> {
        for status in statuses.iter().filter(|status| !status.quic.is_empty()) {
            let Some(node) = cluster.map.node(NodeId(status.node)) else { continue };
            let label = status.region.as_ref().map_or("", |region| region.label.as_str());
            let zone = Locality::parse(&node.zone)
                .updated(Locality::parse(label))
                .updated(Locality { region: "", zone: &status.zone })
                .to_string();
            let weight = if status.weight == 0 { node.weight } else { status.weight.min(WEIGHT_MAX) };
            // The first reports after a restart come before the node has announced its HTTP address.
            let http = if status.http.is_empty() { &node.http } else { &status.http };
            let has_host = !status.host.is_empty() && is_valid_name(&status.host);
            let takes_host = has_host && cluster.map.cluster_version() >= HOST_NAMES_SINCE;
            let host = if takes_host { &status.host } else { &node.host };
            let has_addresses = node.quic == status.quic && node.http == *http && node.host == *host;
            if has_addresses && node.zone == zone && node.weight == weight {
                continue;
            }
            let Some((mut record, stamp)) = self.metadata.node(node.id)? else { continue };
            record.quic = status.quic.clone();
            record.http = http.clone();
            record.host = host.clone();
            record.zone = zone;
            record.weight = weight;
            self.metadata.write(&SystemKey::Node(node.id), &record, Some(stamp)).await?;
        }
        Ok(())
    }

    /// Updates the shard map from the leaders' reports. A shard's own log is the source of truth for its
    /// bounds, members and epoch.
    pub(crate) async fn repair_map(
        &self,
        cluster: &ClusterMetadata,
        reports: &BTreeMap<ShardId, LeaderReport<'_>>,
    ) -> Result<(), MetaError> {
        for (shard, reports) in reports {
            let Some(record) = cluster.map.shard(*shard).map(ShardRecord::from) else { continue };
            let Some((membership, bounds)) = reported(reports.status) else { continue };
            let (epoch, bounds) = (reports.status.epoch, Some(&bounds));
            // Usually nothing has changed, and the stored record does not need to be read.
            if map_repair(&record, membership, epoch, bounds).is_none() {
                continue;
            }
            let change = self.metadata.repair_shard_record(*shard, membership, epoch, bounds)?;
            let Some(change) = change else { continue };
            match self.metadata.commit(change).await {
                // On a conflict, another writer changed the record first. The other shards are still
                // repaired.
                Ok(_) | Err(MetaError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns the membership and bounds that a shard's leader reports.
fn reported(status: &ReplicaStatus) -> Option<(&Membership, KeyRange)> {
    let bounds = range_of(Span { start: status.start.clone(), end: status.end.clone() }).ok()?;
    Some((status.membership.as_ref()?, bounds))
}
