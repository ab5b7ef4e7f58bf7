//! Properties of the Cargo workspace that a change to a manifest could break without failing any build.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// The folders of `src`, from the lowest layer to the highest.
const LAYERS: &[&[&str]] = &[
    &["macros", "model", "query"],
    &["net", "schema"],
    &["client", "node"],
    &["sql", "graph", "view"],
    &["admin"],
    &["gateway", "backup", "tui"],
    &["outbox"],
    &["services"],
    &["cmd"],
];

/// Runs Cargo in the workspace and returns its output.
fn cargo(arguments: &str) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(arguments.split(' ')).args(["--locked", "--offline"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "cargo {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn metadata() -> Value {
    serde_json::from_str(&cargo("metadata --no-deps --format-version 1")).unwrap()
}

/// The packages that this selection compiles, each with its version and features.
fn compiled(selection: &str) -> BTreeSet<String> {
    // Without a target, Cargo lists a package only once if a build script and the program use it with the same features.
    // It then omits the dependencies of one of the two builds.
    let tree = cargo(&format!("tree --target host-tuple --prefix none --format {{p}}:{{f}} {selection}"));
    tree.lines()
        .filter(|line| !line.is_empty())
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

fn names(packages: &BTreeSet<String>) -> BTreeSet<&str> {
    packages.iter().filter_map(|package| package.split(' ').next()).collect()
}

fn layer(folder: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&folder))
}

fn is_allowed_dependency(from: &str, to: &str) -> bool {
    from == to || layer(from).zip(layer(to)).is_some_and(|(from, to)| to < from)
}

/// A crate can import only what its manifest lists. The rule includes the dependencies of tests and build scripts.
#[test]
fn crates_depend_only_on_lower_layers() {
    let metadata = metadata();
    let src = Path::new(metadata["workspace_root"].as_str().unwrap()).join("src");
    for entry in src.read_dir().unwrap().map(Result::unwrap).filter(|entry| entry.path().is_dir()) {
        let name = entry.file_name().into_string().unwrap();
        assert!(layer(&name).is_some(), "add src/{name} to LAYERS");
    }
    let folder = |path: &Value| -> Option<String> {
        let inside = Path::new(path.as_str()?).strip_prefix(&src).ok()?;
        inside.iter().next()?.to_str().map(str::to_owned)
    };
    let mut edges: Vec<(String, String)> = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        for dependency in package["dependencies"].as_array().unwrap() {
            // Cargo allows a cycle through the dependencies of tests, and the root package exports every layer.
            let is_root = dependency["name"] == "nodenomad";
            let to = if is_root { Some("nodenomad".to_owned()) } else { folder(&dependency["path"]) };
            edges.extend(folder(&package["manifest_path"]).zip(to));
        }
    }
    assert!(edges.contains(&("net".to_owned(), "model".to_owned())), "the dependencies were not found");
    edges.retain(|(from, to)| !is_allowed_dependency(from, to));
    assert!(edges.is_empty(), "the dependencies {edges:?} violate LAYERS: move shared code to a lower layer");
}

#[test]
fn dependency_direction_is_checked() {
    for (from, to) in [("model", "net"), ("client", "node"), ("node", "client"), ("extra", "model")] {
        assert!(!is_allowed_dependency(from, to), "{from} on {to}");
    }
    for (from, to) in [("net", "model"), ("node", "net"), ("node", "node"), ("cmd", "tui")] {
        assert!(is_allowed_dependency(from, to), "{from} on {to}");
    }
}

#[test]
fn cargo_test_runs_the_tests_of_every_member() {
    let metadata = metadata();
    let ids = |list: &str| -> BTreeSet<&str> {
        metadata[list].as_array().unwrap().iter().map(|id| id.as_str().unwrap()).collect()
    };
    assert_eq!(ids("workspace_default_members"), ids("workspace_members"));
}

#[test]
#[ignore = "slow"]
fn every_selection_shares_the_compiled_dependencies() {
    let all = compiled("--edges normal,build,dev");
    let metadata = metadata();
    let members = metadata["packages"].as_array().unwrap().iter().map(|package| &package["name"]);
    // Its manifest explains why the macro crate cannot share them.
    let members = members.filter(|name| *name != "nodenomad-macros");
    let tests = members.map(|name| format!("--edges normal,build,dev --package {}", name.as_str().unwrap()));
    for selection in tests.chain(["--edges normal,build".to_owned()]) {
        let again: Vec<String> = compiled(&selection).difference(&all).cloned().collect();
        assert!(again.is_empty(), "`{selection}` compiles {again:#?} again: see tests/features/Cargo.toml");
    }
}

#[test]
fn a_client_program_compiles_nothing_of_the_server() {
    let server = ["openraft", "redb", "mlua", "ratatui", "clap", "object_store", "nodenomad-node"];
    let program = compiled("--edges normal,build --package nodenomad");
    assert!(server.iter().all(|name| names(&program).contains(name)));
    for selection in ["nodenomad-client", "nodenomad --no-default-features"] {
        let client = compiled(&format!("--edges normal,build --package {selection}"));
        let found: Vec<&str> = server.into_iter().filter(|name| names(&client).contains(name)).collect();
        assert!(found.is_empty(), "{selection} compiles {found:?}");
    }
}

#[test]
fn an_installed_program_has_no_test_features() {
    let program = compiled("--edges normal,build --package nodenomad");
    assert!(names(&program).contains("tokio"));
    assert!(!program.iter().any(|package| package.contains("test-util")));
}

/// Planted bugs exist only with debug assertions (`net::fault::ENABLED`).
#[test]
fn the_release_profiles_cannot_contain_planted_bugs() {
    assert_eq!(nodenomad_net::fault::ENABLED, cfg!(debug_assertions));
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let profiles = &manifest["profile"];
    assert_eq!(profiles["dist"]["inherits"].as_str(), Some("release"));
    // As text, to include the overrides for single packages.
    for settings in [profiles["release"].to_string(), profiles["dist"].to_string()] {
        assert!(!settings.contains("debug-assertions"), "{settings}");
    }
    assert!(!include_str!("../../.cargo/config.toml").contains("debug-assertions"));
}

/// With a dependency on the node, a protocol crate could act with the node's privileges, and a missing
/// permission check would go unnoticed.
#[test]
fn a_protocol_crate_cannot_reach_the_node() {
    let metadata = metadata();
    let is_protocol = |package: &&Value| {
        let manifest = package["manifest_path"].as_str().unwrap();
        manifest.contains("src/gateway/") && !manifest.ends_with("src/gateway/Cargo.toml")
    };
    let protocols: Vec<&Value> =
        metadata["packages"].as_array().unwrap().iter().filter(is_protocol).collect();
    assert!(protocols.iter().any(|package| package["name"] == "nodenomad-redis"));
    for package in protocols {
        let dependencies = package["dependencies"].as_array().unwrap();
        assert!(
            dependencies.iter().all(|dependency| dependency["name"] != "nodenomad-node"),
            "{}",
            package["name"]
        );
    }
}
