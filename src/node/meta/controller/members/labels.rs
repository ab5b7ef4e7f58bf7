//! Records the labels of nodes ([`nodenomad_model::metadata::label`]), from their start options and from admin requests.
//!
//! Each change is one compare-and-set on the node's record of labels. Replica placement then follows that record.

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::label;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reason;
use nodenomad_model::schedule::forecast::with_labels;
use nodenomad_model::schedule::membership::MembershipRefusal;
use nodenomad_model::schedule::placement::{Problem, first_worsened};
use nodenomad_model::wire::LabelsRecord;
use nodenomad_net::wire::{AdminReply, NodeLabel, PlacementReport, PlacementWarning};
use prost::Message;

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;

impl Controller {
    /// Changes the labels of a node, and returns the moves that follow.
    pub(crate) async fn node_label(&self, request: &NodeLabel) -> Result<AdminReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let (map, node) = (&cluster.map, NodeId(request.node));
        if map.node(node).ok_or(MembershipRefusal::NoNode(node))?.state == NodeState::Left {
            return Err(MembershipRefusal::Left(node).into());
        }
        let labels = label::changed(map.labels(node), &request.set, &request.remove)
            .map_err(|error| AdminError::Invalid(error.to_string()))?;
        let record = LabelsRecord { labels, ..map.labels_record(node).cloned().unwrap_or_default() };
        let outlook = self.placement_outlook(&cluster, &liveness, &with_labels(map, node, &record))?;
        if let Some(problem) = first_worsened(&outlook.before, &outlook.after).filter(|_| !request.force) {
            return Err(AdminError::Forbidden(reason::fill(reason::LABEL_NEEDED, &[&problem.text])));
        }
        if !request.dry_run && record.labels != map.labels(node) {
            self.write_labels(map, node, &record).await?;
        }
        let warnings = outlook.new_problems().map(to_warning).collect();
        let report = PlacementReport { warnings, labels: record.labels, ..PlacementReport::default() };
        Ok(AdminReply {
            plan: Some(outlook.plan),
            placement: Some(Box::new(report)),
            ..AdminReply::default()
        })
    }

    /// Records the labels of every node that was started with other labels than before.
    pub(crate) async fn record_start_labels(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        let map = &round.cluster.map;
        for status in round.statuses.iter().filter(|status| !status.labels.is_empty()) {
            let node = NodeId(status.node);
            if map.node(node).is_none() {
                continue;
            }
            let known = map.labels_record(node).cloned().unwrap_or_default();
            if let Some(record) = label::after_start(&known, &status.labels) {
                self.write_labels(map, node, &record).await?;
            }
        }
        Ok(())
    }

    /// Replaces the labels of a node, on the condition that they are still as in `map`.
    async fn write_labels(
        &self,
        map: &ShardMap,
        node: NodeId,
        record: &LabelsRecord,
    ) -> Result<(), MetaError> {
        let key = SystemKey::Labels(node);
        let (stored, stamp) = self.metadata.read(&key)?.unzip();
        if stored.as_deref() != map.labels_record(node).map(Message::encode_to_vec).as_deref() {
            return Err(MetaError::Conflict);
        }
        self.metadata.write(&key, record, stamp).await?;
        tracing::info!(%node, labels = record.labels.join(" "), "changed the labels of a node");
        Ok(())
    }
}

pub(crate) fn to_warning(problem: &Problem) -> PlacementWarning {
    PlacementWarning { text: problem.text.clone(), hint: problem.hint.clone() }
}
