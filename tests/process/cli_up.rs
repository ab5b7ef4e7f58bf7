//! `nomad up` skips the nodes that were removed from its cluster.

use std::path::Path;
use std::process::Command;

use crate::support::terminal::Terminal;
use crate::support::{NOMAD, UP_LOCK};

fn start(dir: &Path, options: &[&str]) -> Terminal {
    let mut command = Command::new(NOMAD);
    command.args(["up", "--no-context", "--dir"]).arg(dir).args(options);
    let up = Terminal::start(command, 120, 60);
    up.wait_for(&["k kills one"]);
    up
}

fn stop(mut up: Terminal) {
    up.press("\x03");
    assert_eq!(up.wait(), Some(0), "{}", up.text());
    assert!(!up.text().contains("warning"), "{}", up.text());
}

fn check_removal(name: &str) {
    let _ports = UP_LOCK.lock();
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let has_left = format!("{name} has left the cluster");
    let up = start(dir, &["-n", "4"]);
    for args in [["node", "drain", name, "--wait"], ["node", "remove", name, "--yes"]] {
        let output = Command::new(NOMAD).arg("-c").arg(dir.join("admin.toml")).args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    up.wait_for(&[&has_left]);
    stop(up);

    // The removal is also found if `up` has stopped before it could record it.
    std::fs::remove_file(dir.join(format!("{name}.removed"))).unwrap();
    let mut up = start(dir, &[]);
    up.wait_for(&[&has_left]);
    up.press("+");
    up.wait_for(&["n5 is ready. Shards move to it only if that improves the balance.", "--to n5"]);
    stop(up);

    std::fs::remove_dir_all(dir.join(name)).unwrap();
    let up = start(dir, &[]);
    up.wait_for(&["n5 restarted", "4 nodes are running"]);
    stop(up);
}

#[test]
#[ignore = "slow"]
fn up_skips_a_removed_node_and_adds_a_new_one() {
    check_removal("n4");
}

#[test]
#[ignore = "slow"]
fn up_runs_without_the_node_that_created_the_cluster() {
    check_removal("n1");
}
