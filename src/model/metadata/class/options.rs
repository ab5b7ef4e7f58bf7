//! The options of a class, and the presets that give their initial values.

use std::fmt;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// A key is renewed once its remaining time is shorter than the TTL by this fraction of the TTL.
const RENEWAL_DIVISOR: u64 = 10;

/// Defines an enum whose variants users select by name.
macro_rules! choice {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)+
        }

        impl $name {
            /// All variants.
            pub const ALL: &[$name] = &[$($name::$variant),+];

            /// Returns the name that users write.
            pub fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)+
                }
            }

            /// Returns the variant with this name.
            pub fn from_name(name: &str) -> Option<$name> {
                $name::ALL.iter().copied().find(|variant| variant.name() == name)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

choice! {
    /// The name of a class, which selects the initial values of its options.
    Preset {
        /// Cached data, which can be lost at any time.
        Ephemeral = "ephemeral",
        /// Intermediate results, which can be computed again.
        Computational = "computational",
        /// Data that expires unless it is used.
        Session = "session",
        /// Data that must not be lost. This is the default.
        Persistent = "persistent",
    }
}

choice! {
    /// The storage tier.
    Storage {
        /// A table in the memory of the shard's leader, which is neither logged nor replicated.
        Memory = "memory",
        /// Replicated and durable storage.
        Disk = "disk",
        /// Like `Disk`, on nodes with the label `storage=cold`.
        Cold = "cold",
    }
}

choice! {
    /// The strategy that selects the nodes for a shard's replicas.
    Placement {
        /// By the hash ring, node weights and zones.
        Balanced = "balanced",
        /// On the nodes that have [`Class::label`].
        Performance = "performance",
        /// Five replicas, without a quorum in any one zone.
        Durability = "durability",
        /// On hard disks or on the fullest nodes.
        Cost = "cost",
    }
}

choice! {
    /// Whether shards move between the disk tier and the cold tier.
    Tier {
        /// Shards stay on the tier of [`Class::storage`].
        Fixed = "fixed",
        /// Idle shards move to cold nodes, and return when they are used.
        Auto = "auto",
    }
}

choice! {
    /// What happens when a prefix is full.
    Evict {
        /// Writes are refused.
        No = "no",
        /// The least recently used keys are deleted. On disk, only writes and renewals count as use.
        Lru = "lru",
        /// The least frequently used keys are deleted. Only the memory tier supports this.
        Lfu = "lfu",
    }
}

choice! {
    /// The consistency level of reads that do not specify one.
    Reads {
        /// A read sees every write that was acknowledged before it started.
        Linearizable = "linearizable",
        /// A read sees at least what its client has seen.
        Session = "session",
        /// A read sees the state of any replica.
        Stale = "stale",
    }
}

choice! {
    /// How writes are acknowledged.
    Writes {
        /// After a quorum has committed the write.
        Ordered = "ordered",
        /// Without a quorum if necessary. The node then delivers the write from its outbox later.
        Available = "available",
    }
}

/// How a late write from an outbox is resolved against a write that it has not seen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Conflict {
    /// The write that was accepted later wins.
    Last,
    /// Like `Last`, and the losing write moves to the dead-letter queue.
    Keep,
    /// The Lua function with this name merges the values.
    Merge(String),
}

/// The fully resolved options of a class. [`Class::parse`] accepts only consistent combinations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Class {
    /// The name of the class.
    pub preset: Preset,
    /// The storage tier.
    pub storage: Storage,
    /// The number of replicas, 3 or 5. `None` follows the cluster setting `replicas`.
    pub copies: Option<u8>,
    /// The placement strategy.
    pub placement: Placement,
    /// For [`Placement::Performance`]: the required node label, as `NAME=VALUE`. `None` means `disk=ssd`; see
    /// [`Class::performance_label`].
    pub label: Option<String>,
    /// Whether a replica is placed on an ineligible node if the shard would otherwise be under-replicated.
    pub spill: bool,
    /// Whether idle shards move to the cold tier.
    pub tier: Tier,
    /// The size limit for the keys and values under the prefix, in bytes.
    pub max_bytes: Option<u64>,
    /// What happens when the prefix is full.
    pub evict: Evict,
    /// The TTL of keys that are written without one, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Whether reading a key extends its expiry time ([`Class::is_renewal_due`]).
    pub renew: bool,
    /// The consistency level of reads that do not specify one.
    pub reads: Reads,
    /// Whether backups contain the keys.
    pub backup: bool,
    /// How writes are acknowledged.
    pub writes: Writes,
    /// For [`Writes::Available`]: how conflicts are resolved.
    pub conflict: Conflict,
    /// For [`Writes::Available`]: how long a write waits for its commit before it is reported as accepted.
    pub accept_after_ms: u64,
    /// For [`Writes::Available`]: how long a node can be disconnected before its writes are dead-lettered.
    pub offline_max_ms: u64,
}

impl Class {
    /// The class of keys that match no prefix.
    pub const PERSISTENT: Class = Class {
        preset: Preset::Persistent,
        storage: Storage::Disk,
        copies: None,
        placement: Placement::Balanced,
        label: None,
        spill: false,
        tier: Tier::Fixed,
        max_bytes: None,
        evict: Evict::No,
        ttl_ms: None,
        renew: false,
        reads: Reads::Linearizable,
        backup: true,
        writes: Writes::Ordered,
        conflict: Conflict::Last,
        accept_after_ms: 3_000,
        offline_max_ms: 7 * DAY_MS,
    };

    /// Returns the preset's class without any overrides.
    pub fn preset(preset: Preset) -> Class {
        let expiring = |ttl_ms| Class { preset, ttl_ms: Some(ttl_ms), backup: false, ..Class::PERSISTENT };
        match preset {
            Preset::Ephemeral => {
                Class { storage: Storage::Memory, evict: Evict::Lru, ..expiring(10 * MINUTE_MS) }
            }
            Preset::Computational => Class { placement: Placement::Performance, ..expiring(DAY_MS) },
            Preset::Session => Class { renew: true, ..expiring(30 * MINUTE_MS) },
            Preset::Persistent => Class::PERSISTENT,
        }
    }

    /// Whether the class has the `reads=session` that releases up to 0.5.0 stored as the default of its preset. A stored
    /// record does not show whether a user chose that value, so these presets cannot have it.
    pub fn has_former_default_reads(&self) -> bool {
        self.reads == Reads::Session && matches!(self.preset, Preset::Session | Preset::Ephemeral)
    }

    /// Returns true if an option applies to whole shards, so that the class cannot share a shard with other keys.
    pub fn needs_own_shards(&self) -> bool {
        self.storage != Storage::Disk
            || self.copies.is_some()
            || self.placement != Placement::Balanced
            || self.tier != Tier::Fixed
            || self.max_bytes.is_some()
    }

    /// Returns the size limit, unless the keys are in the memory tier.
    pub fn disk_limit(&self) -> Option<u64> {
        self.max_bytes.filter(|_| self.storage != Storage::Memory)
    }

    /// Returns true if the class deletes durable keys when its prefix is full.
    pub fn evicts_from_disk(&self) -> bool {
        self.storage != Storage::Memory && self.evict != Evict::No
    }

    /// Returns the node label that [`Placement::Performance`] requires, as `NAME=VALUE`.
    pub fn performance_label(&self) -> &str {
        self.label.as_deref().unwrap_or("disk=ssd")
    }

    /// Returns the label that a node needs to store the rows or any copy of their values. A `disk` label only selects
    /// hardware, and `spill` allows other nodes.
    pub fn confining_label(&self) -> Option<&str> {
        self.label.as_deref().filter(|label| !self.spill && !label.starts_with("disk="))
    }

    /// Returns true if a read at `now_ms` should renew a key that expires at `expires_at_ms` (0 for never). Renewal
    /// resets the remaining time to the class's TTL, so it never shortens a key's life.
    pub fn is_renewal_due(&self, expires_at_ms: u64, now_ms: u64) -> bool {
        let Some(ttl_ms) = self.ttl_ms.filter(|_| self.renew) else { return false };
        expires_at_ms > now_ms && expires_at_ms - now_ms <= ttl_ms - ttl_ms / RENEWAL_DIVISOR
    }
}

impl Default for Class {
    fn default() -> Class {
        Class::PERSISTENT
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Conflict::Last => f.write_str("last"),
            Conflict::Keep => f.write_str("keep"),
            Conflict::Merge(name) => write!(f, "merge:{name}"),
        }
    }
}
