//! Data classes: named sets of options for the keys under a prefix in database 0.
//!
//! A [`Class`] starts from a [`Preset`], and options override the preset's values. The meta record
//! `_/classes/<prefix>` stores all options, fully resolved, so a later change of a preset does not affect existing
//! classes. [`Classes`] is the set of all records. The longest matching prefix determines a key's class, and nothing
//! is inherited from shorter prefixes. Keys that match no prefix are `persistent`.
//!
//! ```
//! # use nodenomad_model::metadata::class::{Class, Classes, PrefixClass};
//! # use nodenomad_model::data::key::Key;
//! let class = Class::parse("session", &["ttl=1h"])?;
//! let classes = Classes::from_iter([PrefixClass::new(b"/login/", class)?]);
//! assert_eq!(classes.of(&Key::from_name(b"/login/ada")?).ttl_ms, Some(3_600_000));
//! assert_eq!(classes.of(&Key::from_name(b"/orders/1")?).ttl_ms, None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! ## Distribution
//!
//! The classes are part of the shard map ([`super::map::ShardMap::classes`]), so each node has those of its own replica
//! of the meta shard, and clients receive them with the map. Every change also rewrites the record
//! `_/cluster/classes`, whose timestamp is [`Classes::version`]. That record serializes concurrent changes. A node
//! redirects a read or write that was routed with an older map, so the client fetches the new classes without polling.
//!
//! Nodes learn of a change at different times. An option whose correctness needs one switching point, such as the
//! storage tier, must therefore also be recorded in the log of each affected shard.
//!
//! ## Invariants and what guards each
//!
//! - A key has the class of its longest matching prefix: guarded by `tests::lookup_matches_a_linear_search`.
//! - A collection's pages have the class of its head: guarded by `tests::pages_have_the_class_of_their_head`.
//! - A stored class reads back unchanged: guarded by `tests::every_accepted_class_round_trips`.
//! - An option that would have no effect is refused: guarded by `tests::refusals_give_the_reason`.

mod options;
mod parse;
mod set;
mod defaults;
mod usage;

pub use options::{Class, Conflict, Evict, Placement, Preset, Reads, Storage, Tier, Writes};
pub use parse::{ClassError, OPTIONS, OptionSpec};
pub use set::{CLASSES_MAX, Classes, OWN_SHARDS_MAX, PREFIX_MAX_BYTES, PrefixClass, Span};
pub use usage::{EvictionPlan, ShardUsage, UsageSampler, eviction_plan, unmeasured_allowance};

#[cfg(test)]
mod tests;
