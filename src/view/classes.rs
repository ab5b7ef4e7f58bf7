//! View models of data classes: their options, their use of space, and health messages about them.
//!
//! This module is pure. The field names are part of the stable `-o json` output.

use std::collections::BTreeMap;

use nodenomad_model::metadata::class::{Class, Classes, Evict, PrefixClass, Writes};
use nodenomad_model::metadata::map::Shard;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{MapReply, NodeStatus};
use serde::Serialize;

use super::escape;
use super::humanize::{short_count, size};
use super::message::{HealthMessage, Topic};
use super::severity::Severity;

/// A prefix that refuses writes when it is full triggers a warning at this share of its limit, in percent.
const ALMOST_FULL_PERCENT: u64 = 90;
/// At most this many classes without a problem get their own health message.
const NOTES_MAX: usize = 4;

/// The class of one prefix, as `class ls` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClassView {
    /// The prefix. One that is not text is in `prefix_b64` instead. Both are `None` for the default class.
    pub prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_b64: Option<String>,
    pub class: &'static str,
    /// Each option that has an effect, as `class set` accepts it.
    pub options: BTreeMap<&'static str, String>,
    /// `None` if the caller is not allowed to see the cluster's status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<ClassUsage>,
    /// The prefix, formatted for display.
    #[serde(skip)]
    pub label: String,
    #[serde(skip)]
    pub definition: Class,
}

/// What the keys of one class use, and what has happened to them. Counts restart with their node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ClassUsage {
    /// The number of shards that hold only this class. Keys and bytes are known only for such shards.
    pub shards: u64,
    pub keys: Option<u64>,
    pub bytes: Option<u64>,
    pub max_bytes: Option<u64>,
    pub evicted: u64,
    pub renewed: u64,
    /// The number of writes that were refused because the prefix was full.
    pub refused: u64,
    /// For the memory tier: the reads that found their key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hits: Option<u64>,
    /// For the memory tier: the reads that did not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub misses: Option<u64>,
}

impl ClassView {
    /// The view of a prefix's class, or of the default class, without its usage.
    pub fn new(owner: Option<&PrefixClass>) -> ClassView {
        let definition = owner.map_or(Class::PERSISTENT, |owner| owner.class.clone());
        let prefix = owner.map(|owner| &owner.prefix[..]);
        let (text, prefix_b64) = prefix.map(escape::text_or_b64).unwrap_or_default();
        ClassView {
            prefix: text,
            prefix_b64,
            class: definition.preset.name(),
            options: definition.options().collect(),
            usage: None,
            label: prefix.map_or("-".to_owned(), display_prefix),
            definition,
        }
    }

    /// The use of space and the evictions in a few words, such as `1.2 GiB of 2 GiB, 3k evicted`.
    pub fn usage_text(&self) -> String {
        let Some(usage) = &self.usage else { return String::new() };
        let space = usage.bytes.map(|bytes| match usage.max_bytes {
            Some(max_bytes) => format!("{} of {}", size(bytes), size(max_bytes)),
            None => size(bytes),
        });
        let counts = [(usage.evicted, "evicted"), (usage.refused, "refused"), (usage.renewed, "renewed")];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let counts = counts.map(|(count, event)| format!("{} {event}", short_count(count)));
        let (hits, misses) = (usage.hits.unwrap_or(0), usage.misses.unwrap_or(0));
        let hit_rate = (hits * 100).checked_div(hits + misses).map(|percent| format!("{percent}% hits"));
        space.into_iter().chain(counts).chain(hit_rate).collect::<Vec<_>>().join(", ")
    }

    /// The class and its usage in one line.
    pub fn summary(&self) -> String {
        match self.usage_text() {
            usage if usage.is_empty() => format!("{} is {}", self.label, self.definition),
            usage => format!("{} is {}: {usage}", self.label, self.definition),
        }
    }

    fn problem(&self) -> Option<(Severity, String)> {
        let usage = self.usage.as_ref().filter(|_| self.definition.evict == Evict::No)?;
        match usage.bytes?.saturating_mul(100) / usage.max_bytes? {
            100.. => Some((Severity::Bad, format!("{} is full, so writes are refused", self.label))),
            percent @ ALMOST_FULL_PERCENT.. => Some((
                Severity::Warning,
                format!("{} is {percent}% full, and then refuses writes", self.label),
            )),
            _ => None,
        }
    }
}

/// Formats a prefix for display. The empty prefix is shown as a shell argument.
pub fn display_prefix(prefix: &[u8]) -> String {
    if prefix.is_empty() { "\"\"".to_owned() } else { escape::cell(prefix) }
}

/// All classes in the order of their prefixes, with the usage that the nodes have reported.
pub fn views(map: &MapReply, nodes: &[&NodeStatus]) -> Vec<ClassView> {
    let classes = Classes::from_wire(map.classes.as_ref());
    if classes.is_empty() {
        return Vec::new();
    }
    let mut usages: BTreeMap<&[u8], ClassUsage> = BTreeMap::new();
    let sizes = shard_sizes(nodes);
    let leaders = nodes.iter().flat_map(|node| &node.replicas).filter(|replica| replica.is_leader());
    let tables: BTreeMap<_, _> =
        leaders.filter_map(|replica| Some((replica.shard, replica.memory.as_ref()?))).collect();
    for shard in map.shards.iter().filter_map(|record| Shard::try_from(record.clone()).ok()) {
        let owner = classes.covering(&shard.range).filter(|owner| owner.class.needs_own_shards());
        let Some(owner) = owner else { continue };
        let usage = usages.entry(&owner.prefix).or_default();
        let (mut keys, mut bytes) = sizes.get(&shard.id.0).copied().unwrap_or_default();
        if let Some(table) = tables.get(&shard.id.0) {
            (keys, bytes) = (table.keys, table.bytes);
            usage.evicted += table.evictions;
            *usage.hits.get_or_insert(0) += table.hits;
            *usage.misses.get_or_insert(0) += table.misses;
        }
        usage.shards += 1;
        *usage.keys.get_or_insert(0) += keys;
        *usage.bytes.get_or_insert(0) += bytes;
    }
    for counts in nodes.iter().flat_map(|node| &node.classes) {
        let usage = usages.entry(&counts.prefix).or_default();
        usage.evicted += counts.evicted;
        usage.renewed += counts.renewed;
        usage.refused += counts.refused;
    }
    let view = |owner: &PrefixClass| {
        let usage = usages.get(&owner.prefix[..]).cloned().unwrap_or_default();
        ClassView {
            usage: Some(ClassUsage { max_bytes: owner.class.max_bytes, ..usage }),
            ..ClassView::new(Some(owner))
        }
    };
    classes.iter().map(|owner| view(owner)).collect()
}

/// The keys and bytes of each shard: its leader's measurement if there is one, and otherwise its estimate.
fn shard_sizes(nodes: &[&NodeStatus]) -> BTreeMap<u64, (u64, u64)> {
    let leaders = nodes.iter().flat_map(|node| &node.replicas).filter(|replica| replica.is_leader());
    let estimates = leaders.map(|replica| (replica.shard, (replica.keys, replica.bytes)));
    let measured = nodes.iter().flat_map(|node| &node.measured_shards);
    let mut sizes: BTreeMap<_, _> = estimates.collect();
    sizes.extend(measured.map(|shard| (shard.shard, (shard.keys, shard.bytes))));
    sizes
}

/// A message for each class that needs attention, and a note on the first few others. Classes that accept writes without
/// a quorum are always noted.
pub(crate) fn health_messages(classes: &[ClassView]) -> Vec<HealthMessage> {
    let note =
        |label: &str, text| HealthMessage::new(Topic::Class(label.to_owned()), Severity::Good, text, "");
    let (mut messages, mut others) = (Vec::new(), 0);
    for class in classes {
        let label = &class.label;
        if let Some((severity, text)) = class.problem() {
            let hint = "nomad kv du; delete keys, or raise `max` with nomad class set";
            messages.push(HealthMessage::new(Topic::Class(label.clone()), severity, text, hint));
        } else if class.definition.writes == Writes::Available {
            messages.push(note(
                label,
                format!("{label} accepts writes without a quorum, and commits them later"),
            ));
        } else {
            others += 1;
            messages.extend((others <= NOTES_MAX).then(|| note(label, class.summary())));
        }
    }
    if others > NOTES_MAX {
        messages.push(note(
            "",
            format!("{}: nomad class ls", counted(others - NOTES_MAX, "more class", "more classes")),
        ));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::ShardRecord;
    use nodenomad_net::wire::{ClassCounts, MeasuredShard};

    /// The prefix `/q/` with this class, in two shards of `bytes` each.
    fn view(options: &[&str], bytes: u64) -> Vec<ClassView> {
        let class = PrefixClass::new(b"/q/", Class::parse("persistent", options).unwrap()).unwrap();
        let bounds = ["\x10", "\x10/q/", "\x10/q/m", "\x10/q0", ""];
        let record = |(shard, pair): (u64, &[&'static str])| ShardRecord {
            shard,
            start: pair[0].into(),
            end: pair[1].into(),
            ..ShardRecord::default()
        };
        let map = MapReply {
            shards: (1..).zip(bounds.windows(2)).map(record).collect(),
            classes: Classes::from_iter([class]).to_wire(),
            ..MapReply::default()
        };
        let node = |shard| NodeStatus {
            measured_shards: vec![MeasuredShard { shard, keys: 5, bytes, ..MeasuredShard::default() }],
            classes: vec![ClassCounts { prefix: "/q/".into(), evicted: 3, ..ClassCounts::default() }],
            ..NodeStatus::default()
        };
        views(&map, &[&node(1), &node(2), &node(3)])
    }

    #[test]
    fn usage_adds_up_the_shards_of_the_prefix_and_the_counts_of_all_nodes() {
        let usage = view(&["max=1MiB"], 1000).remove(0).usage.unwrap();
        assert_eq!((usage.shards, usage.keys, usage.bytes, usage.evicted), (2, Some(10), Some(2000), 9));
    }

    #[test]
    fn only_a_prefix_that_refuses_writes_is_a_problem_when_it_fills() {
        let severity = |options: &[&str], bytes| health_messages(&view(options, bytes))[0].state;
        assert_eq!(severity(&["max=1MiB"], 400_000), Severity::Good);
        assert_eq!(severity(&["max=1MiB"], 500_000), Severity::Warning);
        assert_eq!(severity(&["max=1MiB"], 600_000), Severity::Bad);
        assert_eq!(severity(&["max=1MiB", "evict=lru"], 600_000), Severity::Good);
    }
}
