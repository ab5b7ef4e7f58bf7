//! Commands accept a node's name and address in place of its ID.

use crate::support::Cluster;
use crate::support::commands::{eventually, fails, run, succeeds};
use crate::support::terminal::Terminal;

#[test]
fn nodes_are_identified_by_name_and_address() {
    let mut owned = Cluster::start(2, "");
    let cluster = &owned;
    let field = |node: &str, field: &str| {
        succeeds(cluster, &format!("node show {node} -o json")).json()[field].to_string().replace('"', "")
    };
    succeeds(cluster, "node label n1 name=db");
    succeeds(cluster, "node label n2 name=db");
    assert_eq!(field("n2", "name"), "db/2");
    assert!(fails(cluster, "node drain db", 2).err.contains("\"db\" matches several nodes: n1 n2"));
    assert!(fails(cluster, "why node nobody", 2).err.contains("no node has the ID, name or address"));
    eventually(|| run(cluster, "why node db/2").code == 0);
    assert_eq!(field(&field("n2", "addr"), "id"), "2");

    succeeds(cluster, "node label n2 --remove name");
    let host = nodenomad_machine::process::host_name();
    let expected = host.split('.').next().filter(|name| name.parse::<nodenomad_model::id::NodeId>().is_err());
    eventually(|| field("n2", "name") == expected.unwrap_or("n2"));
    assert_eq!(field("db", "id"), "1");

    // The version of a dead meta leader is unknown, and takes no width from the addresses.
    succeeds(cluster, "node label n1 --remove name");
    let survivor = field("n2", "addr");
    owned.nodes[0].kill();
    let list = Terminal::start(owned.command(&["node", "ls", "--timeout", "1s", "-e", &survivor]), 80, 24);
    list.wait_for(&["NAME", "silent"]);
    assert!(!list.text().contains("VERSION"), "{}", list.text());
}
