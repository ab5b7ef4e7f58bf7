//! The names of nodes, derived from the shard map, so that every client computes the same ones.
//!
//! A node's name is its label `name`, or else the first part of its host name, or else its ID. Names are unique: nodes
//! that would share one get their numbers appended, as in `laptop/2`. No name can be mistaken for another node's ID.

use std::collections::{BTreeMap, HashMap};

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::locality::is_valid_name;
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::wire::NodeRecord;
use nodenomad_net::wire::MapReply;

/// The name of each member.
pub fn all(map: &MapReply) -> BTreeMap<u64, String> {
    let mut by_name: HashMap<String, Vec<u64>> = HashMap::new();
    for node in members(map) {
        by_name.entry(preferred(map, node)).or_default().push(node.node);
    }
    let mut names = BTreeMap::new();
    for (name, nodes) in by_name {
        // A valid name has no slash, so the result is not another node's name.
        let unique = |node| if nodes.len() == 1 { name.clone() } else { format!("{name}/{node}") };
        names.extend(nodes.iter().map(|node| (*node, unique(*node))));
    }
    names
}

/// The member with this name, or else all members with this address or host.
pub fn find(map: &MapReply, text: &str) -> Vec<NodeId> {
    if let Some((node, _)) = all(map).into_iter().find(|(_, name)| name == text) {
        return vec![NodeId(node)];
    }
    let is_match = |node: &&NodeRecord| {
        let ip = node.quic.rsplit_once(':').map_or("", |(ip, _)| ip.trim_matches(['[', ']']));
        [node.quic.as_str(), &node.http, ip, &node.host, &preferred(map, node)].contains(&text)
    };
    members(map).filter(|node| !text.is_empty() && is_match(node)).map(|node| NodeId(node.node)).collect()
}

fn members(map: &MapReply) -> impl Iterator<Item = &NodeRecord> {
    map.nodes.iter().filter(|node| node.state != NodeState::Left.name())
}

fn preferred(map: &MapReply, node: &NodeRecord) -> String {
    let labelled = map.placement.iter().flat_map(|placement| &placement.nodes);
    let labels = labelled.filter(|known| known.node == node.node).flat_map(|known| &known.labels);
    let mut names = labels.filter_map(|label| label.strip_prefix("name=")).chain(node.host.split('.').next());
    let name = names.find(|name| !name.is_empty() && is_valid_name(name) && name.parse::<NodeId>().is_err());
    name.map_or_else(|| NodeId(node.node).to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use nodenomad_net::wire::{MapPlacement, NodeLabels};

    use super::*;

    fn map(hosts: &[&str]) -> MapReply {
        let record = |(node, host): (u64, &&str)| NodeRecord {
            node,
            host: (*host).to_owned(),
            quic: format!("10.0.0.{node}:7300"),
            ..NodeRecord::default()
        };
        MapReply { nodes: (1..).zip(hosts).map(record).collect(), ..MapReply::default() }
    }

    fn names(map: &MapReply) -> Vec<String> {
        all(map).into_values().collect()
    }

    #[test]
    fn names_are_unique_printable_and_no_foreign_ids() {
        let mut map = map(&["db.east", "db.west", "cache.east", "n1", "7", "", "a\x1b[2J"]);
        assert_eq!(names(&map), ["db/1", "db/2", "cache", "n4", "n5", "n6", "n7"]);
        let nodes = vec![NodeLabels { node: 2, labels: vec!["disk=ssd".to_owned(), "name=big".to_owned()] }];
        map.placement = Some(Box::new(MapPlacement { nodes, ..MapPlacement::default() }));
        assert_eq!(names(&map)[..2], ["db", "big"]);
    }

    #[test]
    fn a_replacement_takes_the_name_of_a_removed_node() {
        let mut map = map(&["db", "db"]);
        map.nodes[0].state = NodeState::Left.name().to_owned();
        assert_eq!((names(&map), find(&map, "db")), (vec!["db".to_owned()], vec![NodeId(2)]));
    }

    #[test]
    fn nodes_are_found_by_name_host_and_address() {
        let map = map(&["db.east", "db.west", "cache"]);
        for text in ["db/2", "db.west", "10.0.0.2", "10.0.0.2:7300"] {
            assert_eq!(find(&map, text), [NodeId(2)], "{text}");
        }
        assert_eq!(find(&map, "db"), [NodeId(1), NodeId(2)]);
        assert!(find(&map, "").is_empty() && find(&map, "10.0.0.2:1").is_empty());
    }
}
