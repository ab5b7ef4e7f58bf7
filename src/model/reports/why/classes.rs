//! Explains how classes and labels affect the placement of a shard, and what they put on a node.

use super::ClusterFacts;
use crate::id::{NodeId, ShardId, format_nodes};
use crate::metadata::label;
use crate::metadata::map::Shard;
use crate::schedule::placement::{Policy, describe_prefix, eligible_nodes, problems};
use crate::schedule::tiering::is_automatic;
use crate::wording::counted;

impl ClusterFacts<'_> {
    /// Returns the nodes among which a shard is placed, or `None` if neither a class nor a label restricts them.
    pub(super) fn restricted_nodes(&self, shard: &Shard) -> Option<Vec<NodeId>> {
        let has_cold_nodes = || self.map.members().any(|node| self.map.has_label(node.id, label::COLD));
        let is_restricted = Policy::of_shard(self.map, shard) != Policy::DEFAULT || has_cold_nodes();
        (shard.id != ShardId::META && is_restricted)
            .then(|| eligible_nodes(self.map, self.settings, self.liveness, shard.id))
    }

    /// Explains the policy of a shard that is restricted to the `eligible` nodes.
    pub(super) fn describe_policy(&self, shard: &Shard, eligible: &[NodeId]) -> Vec<String> {
        let (policy, owner) = (Policy::of_shard(self.map, shard), self.map.classes().enclosing(&shard.range));
        let owner = owner.or_else(|| self.map.classes().index_owner(&shard.range));
        let source = match owner {
            Some(owner) => {
                format!("{} (placement={})", describe_prefix(&owner.prefix), owner.class.placement)
            }
            None => "the default placement".to_owned(),
        };
        let nodes = if eligible.is_empty() { "no node".to_owned() } else { format_nodes(eligible) };
        let mut sentences = vec![format!(
            "It follows {source}: {} on {}. Eligible now: {nodes}.",
            counted(policy.replicas(self.settings), "replica", "replicas"),
            policy.describe_nodes()
        )];
        if is_automatic(self.map, shard) {
            sentences.push(match policy.cold {
                true => "It is cold because it was idle (tier=auto). It returns after `cold_return_after_ms` of use, \
                     once `cold_move_interval_ms` has passed."
                    .to_owned(),
                false => "It moves to the cold nodes after `cold_after_ms` without a request (tier=auto).".to_owned(),
            });
        }
        let prefix = owner.filter(|_| policy != Policy::DEFAULT).map(|owner| &owner.prefix);
        let own = problems(self.map, self.settings, self.liveness).into_iter();
        let own = own.filter(|problem| problem.prefix.as_ref() == prefix);
        sentences
            .extend(own.map(|problem| format!("Warning: {}. To fix it: {}.", problem.text, problem.hint)));
        sentences
    }

    /// Counts the replicas on a node whose classes have placement options.
    pub(super) fn classed_replicas(&self, node: NodeId) -> usize {
        let held = self.map.shards().filter(|shard| shard.replica_on(node).is_some());
        held.filter(|shard| Policy::of_shard(self.map, shard) != Policy::DEFAULT).count()
    }

    /// Explains a node's labels, and the replicas that it holds for classes.
    pub(super) fn describe_labels(&self, node: NodeId) -> Vec<String> {
        let (labels, classed) = (self.map.labels(node), self.classed_replicas(node));
        let sentences = [
            (!labels.is_empty()).then(|| format!("Its labels are {}.", labels.join(", "))),
            self.map.has_label(node, label::COLD).then(|| {
                "It belongs to the cold tier, and holds other data only if too few other nodes are available.".to_owned()
            }),
            (classed > 0).then(|| {
                format!(
                    "It holds {} for classes with placement options. Such replicas are balanced separately, \
                     and are not counted below.",
counted(classed, "replica", "replicas")
                )
            }),
        ];
        sentences.into_iter().flatten().collect()
    }
}
