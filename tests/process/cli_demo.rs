//! `nomad demo` runs to completion without input, offers the monitor on a terminal, and leaves no files behind.

use std::path::Path;
use std::time::{Duration, Instant};

use assert_cmd::Command;
use serde_json::Value;

use crate::support::NOMAD;
use crate::support::commands::eventually;
use crate::support::terminal::Terminal;

const TOUR_TIMEOUT: Duration = Duration::from_secs(400);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STEPS: [&str; 11] =
    ["start", "load", "read", "delete", "fail over", "restart", "join", "cancel", "undo", "drain", "verify"];

/// Returns the names of the entries of a directory.
fn file_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn the_demo_completes_and_leaves_no_files() {
    let (home, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut nomad = Command::cargo_bin("nomad").expect("the binary was built");
    nomad.env("HOME", home.path()).env("XDG_CONFIG_HOME", home.path()).env("TMPDIR", temporary.path());
    let output = nomad.args(["demo", "-o", "json"]).output().expect("the command starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let rows: Value = serde_json::from_slice(&output.stdout).expect(&stderr);
    let steps: Vec<&str> = rows.as_array().unwrap().iter().map(|row| row["step"].as_str().unwrap()).collect();
    assert_eq!(steps, STEPS, "{stderr}");
    assert_eq!(rows[3]["result"], "10,000 keys deleted, 10,000 restored by an undo");
    assert!(rows[10]["result"].as_str().unwrap().ends_with("9 replicas equal"), "{rows}");
    assert_eq!((file_names(home.path()), file_names(temporary.path())), (vec![], vec![]), "{stderr}");
}

/// Starts the demo on a terminal, and returns once it shows the text. All its files are in `home`.
fn start_on_terminal(home: &Path, args: &[&str], text: &str) -> Terminal {
    let mut command = std::process::Command::new(NOMAD);
    command.args(args).envs(["HOME", "XDG_CONFIG_HOME", "TMPDIR"].map(|name| (name, home)));
    let demo = Terminal::start(command, 80, 24);
    let deadline = Instant::now() + TOUR_TIMEOUT;
    while !demo.text().contains(text) {
        assert!(Instant::now() < deadline && !demo.text().contains("error:"), "{}", demo.text());
        std::thread::sleep(POLL_INTERVAL);
    }
    demo
}

#[test]
fn the_monitor_of_the_demo_needs_a_terminal() {
    Command::new(NOMAD).args(["demo", "--top"]).assert().code(2);
}

#[test]
fn a_killed_demo_leaves_no_files() {
    let home = tempfile::tempdir().unwrap();
    // Dropping the terminal sends SIGKILL.
    drop(start_on_terminal(home.path(), &["demo"], "created cluster"));
    eventually(|| file_names(home.path()).is_empty());
}

#[test]
#[ignore = "slow"]
fn the_demo_ends_without_an_answer() {
    let home = tempfile::tempdir().unwrap();
    let mut demo = start_on_terminal(home.path(), &["demo", "--yes"], "Press Enter");
    demo.wait_for(&["cluster was deleted"]);
    assert_eq!((demo.wait(), file_names(home.path())), (Some(0), vec![]));
}

#[test]
#[ignore = "slow"]
fn the_tour_continues_in_the_monitor_whose_keys_control_the_nodes() {
    let home = tempfile::tempdir().unwrap();
    let mut demo = start_on_terminal(home.path(), &["demo"], "Press Enter");
    demo.press("\r");
    demo.wait_for(&["3 of 3 nodes up"]);
    for (keys, nodes) in [("a", "4 of 4"), ("5Ky", "3 of 4"), ("R", "4 of 4")] {
        demo.press(keys);
        demo.wait_for(&[&format!("{nodes} nodes up")]);
    }
    demo.press("q");
    assert_eq!((demo.wait(), file_names(home.path())), (Some(0), vec![]));
}
