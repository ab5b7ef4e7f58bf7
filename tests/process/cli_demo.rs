//! `nomad demo` runs to completion without input and leaves no files behind.

use std::path::Path;

use assert_cmd::Command;
use serde_json::Value;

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
