//! Opens a new cluster, removes members that have been replaced, and rotates the shared secret. The rules are in
//! [`nodenomad_model::schedule::formation`].

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::formation::lifecycle::{self, Step};
use nodenomad_model::schedule::formation::secret;
use nodenomad_model::wire::FormationRecord;
use nodenomad_net::wire::{AdminReply, NodeRequest, NodeRequestKind};

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;

impl Controller {
    /// Takes the next step, if one is due. Returns true while the cluster is opening or replacing a member.
    pub(crate) async fn advance_formation(&self, round: &ControllerRound<'_>) -> Result<bool, MetaError> {
        let cluster = round.cluster;
        if !cluster.formation.as_deref().is_some_and(lifecycle::is_in_progress) {
            return Ok(false);
        }
        let Some((mut record, read_at)) = self.metadata.formation()? else { return Ok(false) };
        let now_ms = self.clock.wall_ms();
        let reported = round.statuses.iter().map(|status| NodeId(status.node));
        // Liveness also counts an unreachable address as silence, but a member that reports must not be replaced.
        let silence = self.reports.silence(round.term, reported).into_iter();
        let reported = silence
            .map(|(node, silence)| (node, now_ms.saturating_sub(silence.as_millis() as u64)))
            .collect();
        // A stalled job can leave a learner that has received nothing. Like a damaged one, it replaces no member.
        let mut liveness = round.liveness.clone();
        for replica in round.statuses.iter().flat_map(|status| &status.replicas) {
            if replica.shard == ShardId::META.0 && replica.applied_index == 0 {
                liveness.damaged.insert(ReplicaId(replica.replica));
            }
        }
        let step = lifecycle::next_step(&record, &cluster.map, &cluster.settings, &liveness, &reported);
        let event = match step {
            None => return Ok(true),
            Some(Step::Remove(old)) => {
                self.remove_replaced(old).await;
                return Ok(true);
            }
            Some(Step::Open) => {
                record.open = true;
                "the initial shards are replicated; the cluster is open to clients".to_owned()
            }
            Some(Step::Finish(old)) => {
                record.replacements.retain(|pending| pending.old != old.0);
                format!("the replacement of {old} is complete")
            }
            Some(Step::Cancel(old)) => {
                record.replacements.retain(|pending| pending.old != old.0);
                format!("{old} is not replaced, because it is alive or its replacement was removed")
            }
        };
        self.metadata.write(&SystemKey::Formation, &record, Some(read_at)).await?;
        tracing::info!("{event}");
        Ok(true)
    }

    async fn remove_replaced(&self, node: NodeId) {
        let order = NodeRequestKind::NodeRemove.into();
        match self.node_order(&NodeRequest { node: node.0, order, force: false, dry_run: false }, "").await {
            Ok(_) => {
                tracing::warn!(%node, "removed a silent member, because a new node has joined under its name")
            }
            Err(error) => tracing::debug!(%node, %error, "cannot remove a replaced member yet"),
        }
    }

    /// Registers a new secret. This also gives a first secret to a cluster that was created without one.
    pub(crate) async fn secret_rotate(&self, public_key: &[u8]) -> Result<AdminReply, AdminError> {
        // Repeated joins are recognized by registered keys, which an insecure cluster does not have.
        self.authority()?;
        let (record, read_at) = self.metadata.formation()?.unzip();
        let mut record =
            record.unwrap_or_else(|| FormationRecord { open: true, ..FormationRecord::default() });
        secret::rotate(&mut record, public_key, self.clock.wall_ms())
            .map_err(|error| AdminError::Invalid(error.to_string()))?;
        self.metadata.write(&SystemKey::Formation, &record, read_at).await?;
        tracing::info!("registered a shared secret");
        Ok(AdminReply::default())
    }
}
