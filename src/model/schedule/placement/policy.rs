//! Placement policies: the part of a class that decides how many replicas a shard has, and on which nodes.

use crate::id::NodeId;
use crate::metadata::class::{Class, Placement, Storage, Tier};
use crate::metadata::config::Settings;
use crate::metadata::label;
use crate::metadata::map::{Shard, ShardMap};

/// The number of replicas that `placement=durability` allows in one zone, which is less than a quorum of five.
pub(super) const DURABLE_PER_ZONE_MAX: usize = 2;

/// The placement options of a shard. Shards with equal policies are balanced together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Policy {
    /// The number of replicas. `None` follows the setting `replicas`.
    pub copies: Option<u8>,
    /// The strategy.
    pub strategy: Placement,
    /// The label that the nodes must have, if any.
    pub label: Option<String>,
    /// True if the nodes must belong to the cold tier.
    pub cold: bool,
    /// True if other nodes are used when too few meet the requirements.
    pub spill: bool,
}

impl Policy {
    /// The policy of keys without a class.
    pub const DEFAULT: Policy =
        Policy { copies: None, strategy: Placement::Balanced, label: None, cold: false, spill: false };

    /// Returns the policy of a class. With `tier=auto`, it applies to the shards that are in use.
    pub fn of_class(class: &Class) -> Policy {
        let label = (class.placement == Placement::Performance).then(|| class.performance_label().to_owned());
        let cold = class.storage == Storage::Cold;
        let has_filter = label.is_some() || cold || class.placement == Placement::Durability;
        Policy {
            copies: class.copies,
            strategy: class.placement,
            label,
            cold,
            spill: class.spill && has_filter,
        }
    }

    /// Returns the policy of the idle shards of a class with `tier=auto`. They do not need fast nodes, but stay confined.
    pub fn when_idle(class: &Class) -> Policy {
        let strategy = match class.placement {
            Placement::Performance => Placement::Balanced,
            other => other,
        };
        let label = class.confining_label().map(str::to_owned);
        Policy { copies: class.copies, strategy, label, cold: true, spill: class.spill }
    }

    /// Returns the policy that applies to a shard now.
    pub fn of_shard(map: &ShardMap, shard: &Shard) -> Policy {
        let is_idle = || map.tiers().get(&shard.id).is_some_and(|tier| tier.cold);
        match map.classes().enclosing(&shard.range).map(|owner| &owner.class) {
            None => {
                let owner = map.classes().index_owner(&shard.range);
                owner.map_or(Policy::DEFAULT, |owner| Policy::of_class(&owner.class))
            }
            Some(class) if class.tier == Tier::Auto && is_idle() => Policy::when_idle(class),
            Some(class) => Policy::of_class(class),
        }
    }

    /// Returns the number of replicas that a shard should have if there are enough nodes.
    pub fn replicas(&self, settings: &Settings) -> usize {
        let count = self.copies.map_or(settings.replicas, u64::from);
        usize::try_from(count).expect("the setting's range fits in usize")
    }

    /// Returns true if `node` has the required labels.
    pub fn accepts(&self, map: &ShardMap, node: NodeId) -> bool {
        self.required_labels().all(|label| map.has_label(node, label))
    }

    /// Returns true if the class of some prefix requires a label that `node` lacks.
    pub fn any_excludes(map: &ShardMap, node: NodeId) -> bool {
        map.classes().iter().any(|owner| !Policy::of_class(&owner.class).accepts(map, node))
    }

    /// Returns true if `node` has the required labels, and is not a cold node that would hold other data.
    pub fn suits(&self, map: &ShardMap, node: NodeId) -> bool {
        self.accepts(map, node) && (!map.has_label(node, label::COLD) || self.wants_cold_nodes())
    }

    /// Returns the labels that a node must have.
    pub fn required_labels(&self) -> impl Iterator<Item = &str> {
        self.label.as_deref().into_iter().chain(self.cold.then_some(label::COLD))
    }

    fn wants_cold_nodes(&self) -> bool {
        self.required_labels().any(|label| label == label::COLD)
    }

    /// Describes the nodes that the policy uses, to follow "on".
    pub fn describe_nodes(&self) -> String {
        let labels: Vec<&str> = self.required_labels().collect();
        let nodes = match labels.as_slice() {
            [] => "nodes outside the cold tier".to_owned(),
            labels => format!("nodes with the label {}", labels.join(" and ")),
        };
        match self.strategy {
            Placement::Balanced | Placement::Performance => nodes,
            Placement::Durability => format!("{nodes}, at most {DURABLE_PER_ZONE_MAX} in each zone"),
            Placement::Cost if self.cold => {
                format!("{nodes}, preferably with {}, or else as few as possible", label::HDD)
            }
            Placement::Cost => {
                format!("nodes with the label {}, or else as few nodes as possible", label::HDD)
            }
        }
    }
}
