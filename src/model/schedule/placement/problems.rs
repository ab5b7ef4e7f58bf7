//! Checks whether the nodes can satisfy the classes.
//!
//! One check serves three purposes: `nomad class set` refuses a class that would have a problem, a drain or a change
//! of labels is refused if it causes or worsens one, and `nomad doctor` reports those that exist.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Liveness;
use super::groups::{Group, Groups, available_nodes, footprint};
use super::policy::{DURABLE_PER_ZONE_MAX, Policy};
use super::selection::{GROWTH_PERCENT, Selection};
use crate::id::{NodeId, ShardId, format_nodes};
use crate::metadata::class::{Placement, PrefixClass, Tier};
use crate::metadata::config::Settings;
use crate::metadata::label;
use crate::metadata::map::{Node, Shard, ShardMap};
use crate::wording::counted;

const MIB: u64 = 1 << 20;

/// A way in which the nodes do not give some keys the placement that they should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The prefix of the class, or `None` for the keys without placement options.
    pub prefix: Option<Bytes>,
    /// The number of nodes that the class lacks. It is 0 if the class is satisfied, and the problem is only a warning.
    pub missing_nodes: usize,
    /// A description that names the class.
    pub text: String,
    /// What would help.
    pub hint: String,
}

/// Returns the problems of all classes, and of the keys without a class.
pub fn problems(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> Vec<Problem> {
    let groups = Groups::new(map, settings, liveness);
    let check = Check { map, settings, liveness, available: available_nodes(map, settings, liveness) };
    let problem = |owner: Option<&PrefixClass>, subject: &str, finding: &Finding| Problem {
        prefix: owner.map(|owner| owner.prefix.clone()),
        missing_nodes: finding.missing_nodes,
        text: format!("{subject} {}", finding.predicate),
        hint: finding.hint.clone(),
    };
    let plain = check.group(&groups.all[0]).filter(|finding| finding.missing_nodes == 0);
    let mut all =
        Vec::from_iter(plain.map(|finding| problem(None, "data without placement options", &finding)));
    let mut findings: BTreeMap<Policy, Option<Finding>> = BTreeMap::new();
    for owner in map.classes().iter().map(|owner| &**owner) {
        let name = describe_prefix(&owner.prefix);
        let idle = (owner.class.tier == Tier::Auto).then(|| Policy::when_idle(&owner.class));
        let idle = idle.map(|policy| (policy, format!("the cold tier of {name}")));
        for (policy, subject) in [(Policy::of_class(&owner.class), name)].into_iter().chain(idle) {
            let finding = findings.entry(policy).or_insert_with_key(|policy| {
                match groups.all.iter().find(|group| group.policy == *policy) {
                    Some(group) if group.is_default() => None,
                    Some(group) => check.group(group),
                    None => check.group(&Group::new(map, settings, liveness, policy.clone(), Vec::new())),
                }
            });
            all.extend(finding.iter().map(|finding| problem(Some(owner), &subject, finding)));
        }
    }
    all
}

/// Returns a class that lacks more nodes `after` a change than `before` it.
pub fn first_worsened<'a>(before: &[Problem], after: &'a [Problem]) -> Option<&'a Problem> {
    let missing = |problems: &[Problem], prefix: &Option<Bytes>| -> usize {
        problems.iter().filter(|problem| problem.prefix == *prefix).map(|problem| problem.missing_nodes).sum()
    };
    let mut unsatisfied = after.iter().filter(|problem| problem.missing_nodes > 0);
    unsatisfied.find(|problem| missing(after, &problem.prefix) > missing(before, &problem.prefix))
}

/// Returns the nodes that are eligible to hold `shard`, sorted by ID.
pub fn eligible_nodes(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    shard: ShardId,
) -> Vec<NodeId> {
    let groups = Groups::new(map, settings, liveness);
    BTreeSet::from_iter(groups.of(shard).sites.iter().map(|site| site.node)).into_iter().collect()
}

/// Returns true if all replicas of `shard` could be moved now to nodes that satisfy `policy`.
pub fn can_adopt(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    shard: &Shard,
    policy: Policy,
) -> bool {
    let group = Group::new(map, settings, liveness, policy, vec![shard]);
    let can_hold = |node: &NodeId| {
        liveness.is_reachable(*node)
            && (shard.replica_on(*node).is_some() || liveness.disk_shortfall(*node, shard.id).is_none())
    };
    let needed = group.copies.min(shard.replicas.len());
    group.balance.replicas() >= needed
        && group.sites.iter().map(|site| site.node).filter(can_hold).count() >= needed
}

/// Names the class of a prefix in a sentence. Control characters are escaped.
pub fn describe_prefix(prefix: &[u8]) -> String {
    format!("the class of {:?}", String::from_utf8_lossy(prefix))
}

/// A problem of one policy.
struct Finding {
    missing_nodes: usize,
    /// The description, without its subject.
    predicate: String,
    hint: String,
}

struct Check<'a> {
    map: &'a ShardMap,
    settings: &'a Settings,
    liveness: &'a Liveness,
    available: Vec<&'a Node>,
}

impl Check<'_> {
    /// Returns the most serious problem of a group.
    fn group(&self, group: &Group<'_>) -> Option<Finding> {
        let (map, liveness, policy) = (self.map, self.liveness, &group.policy);
        // Like keys without a class, a class without `copies` makes do with a small cluster.
        let most = if policy.copies.is_some() { usize::MAX } else { self.available.len() };
        let copies = policy.replicas(self.settings).min(most);
        let nodes: Vec<&Node> = group.sites.iter().filter_map(|site| map.node(site.node)).collect();
        let footprint = footprint(map, liveness, &group.shards);
        let selection = Selection { map, liveness, policy, copies, footprint: &footprint };
        self.too_few_nodes(&selection, &nodes)
            .or_else(|| too_little_space(&selection, &nodes).filter(|_| !group.is_default()))
            .or_else(|| too_few_zones(&selection, &nodes))
            .or_else(|| self.unsuitable_nodes(policy, &nodes))
            .or_else(|| self.too_few_regions(&selection, &nodes))
    }

    fn too_few_nodes(&self, selection: &Selection<'_>, nodes: &[&Node]) -> Option<Finding> {
        let (policy, copies) = (selection.policy, selection.copies);
        let is_allowed = |node: &&&Node| policy.spill || policy.accepts(self.map, node.id);
        let allowed: Vec<NodeId> = self.available.iter().filter(is_allowed).map(|node| node.id).collect();
        let missing_nodes =
            copies.checked_sub(allowed.len().max(nodes.len())).filter(|missing| *missing > 0)?;
        let labels: Vec<&str> = policy.required_labels().collect();
        let (kind, hint) = match labels.is_empty() || policy.spill || self.available.len() < copies {
            true => (String::new(), "add nodes: nomad token new".to_owned()),
            false => (
                format!(" with the label {}", labels.join(" and ")),
                format!("nomad node label NODE {}, or add spill=yes to the class", labels.join(" ")),
            ),
        };
        let ids = if kind.is_empty() { self.available.iter().map(|node| node.id).collect() } else { allowed };
        let found = match ids.len() {
            0 => "none is available".to_owned(),
            1 => format!("only {} is available", ids[0]),
            count => format!("only {count} are available ({})", format_nodes(&ids)),
        };
        let noun = if copies == 1 { "node" } else { "nodes" };
        Some(Finding { missing_nodes, predicate: format!("needs {copies} {noun}{kind}, but {found}"), hint })
    }

    fn unsuitable_nodes(&self, policy: &Policy, nodes: &[&Node]) -> Option<Finding> {
        let others: Vec<NodeId> =
            nodes.iter().map(|node| node.id).filter(|node| !policy.suits(self.map, *node)).collect();
        let labels: Vec<&str> = policy.required_labels().collect();
        let hint = match policy.accepts(self.map, *others.first()?) {
            true => format!("add nodes without the label {}", label::COLD),
            false => format!("nomad node label NODE {}", labels.join(" ")),
        };
        let has_cold_node = others.iter().any(|node| policy.accepts(self.map, *node));
        let tier = if has_cold_node { " outside the cold tier" } else { "" };
        let kind = if labels.is_empty() {
            String::new()
        } else {
            format!(" with the label {}", labels.join(" and "))
        };
        let predicate =
            format!("spills to {}, because there are too few nodes{tier}{kind}", format_nodes(&others));
        Some(Finding { missing_nodes: 0, predicate, hint })
    }

    /// Warns if a filter costs the ability to survive the loss of a region, which needs three regions.
    fn too_few_regions(&self, selection: &Selection<'_>, nodes: &[&Node]) -> Option<Finding> {
        let regions =
            |nodes: &[&Node]| BTreeSet::from_iter(nodes.iter().map(|node| self.map.region(node.id))).len();
        let used = regions(nodes);
        (selection.copies >= 3 && regions(&self.available) >= 3 && used < 3).then(|| Finding {
            missing_nodes: 0,
            predicate: format!(
                "does not survive the loss of a region, because its nodes are in only {used} of them"
            ),
            hint: format!("provide {} in three regions", selection.policy.describe_nodes()),
        })
    }
}

fn too_few_zones(selection: &Selection<'_>, nodes: &[&Node]) -> Option<Finding> {
    let (policy, copies, slots) = (selection.policy, selection.copies, selection.slots(nodes));
    (policy.strategy == Placement::Durability && slots < copies).then(|| Finding {
        missing_nodes: if policy.spill { 0 } else { copies - slots },
        predicate: format!(
            "needs {copies} nodes in at least 3 zones, with at most {DURABLE_PER_ZONE_MAX} in each, but the zones \
             allow only {slots}"
        ),
        hint: "add nodes in other zones, each with --zone NAME: nomad token new".to_owned(),
    })
}

fn too_little_space(selection: &Selection<'_>, nodes: &[&Node]) -> Option<Finding> {
    let (percent, growth) = match selection.policy.strategy {
        Placement::Cost => (GROWTH_PERCENT, format!(" and {}% growth", GROWTH_PERCENT - 100)),
        _ => (100, String::new()),
    };
    let ids = BTreeSet::from_iter(nodes.iter().map(|node| node.id));
    (!selection.has_space(nodes, percent)).then(|| Finding {
        missing_nodes: 1,
        predicate: format!(
            "needs space for {} of {} MiB{growth}, which its nodes ({}) do not have",
            counted(selection.copies, "replica", "replicas"),
            selection.footprint.bytes.div_ceil(MIB),
            format_nodes(&Vec::from_iter(ids))
        ),
        hint: "free disk space, or add nodes: nomad token new".to_owned(),
    })
}
