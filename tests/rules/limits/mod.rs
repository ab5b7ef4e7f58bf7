//! Generates `LIMITS.md`, the table of the limits of a node and of the command line. The values come from the
//! constants themselves, and each row names the test that reaches the limit, if there is one. Each section of
//! the page has its own module.
//!
//! Run `NODENOMAD_TEST_WRITE=1 cargo test --test rules limits` to regenerate the file.

mod data;
mod classes;
mod client;
mod locks;
mod node;
mod requests;
mod memory;
mod memory_tier;
mod connections;
mod streams;
mod http;
mod http_gateway;
mod operator;
mod joining;
mod access;
mod redis;
mod lua;
mod queries;
mod outbox;
mod schemas;
mod shards;
mod migrations;
mod jobs;
mod backups;
mod history;
mod graphs;
mod command_line;

use std::path::Path;
use std::time::Duration;

const FILE: &str = "LIMITS.md";

const HEAD: &str = "\
# Limits

NodeNomad checks all external input against a limit before it stores or decodes the input, and reports when a limit is
exceeded. This page lists the limits. They are constants unless a row names a setting (see `nomad config ls`). A test generates
the tables from those constants, and each row names the test that reaches the limit (in `tests/`, or in the named module),
or says \"no test\". Where a row lists several limits separated by semicolons, the values are in the same order.
";

/// What is limited, the limit, what happens when it is exceeded, and the test that reaches it.
type Row = (&'static str, String, &'static str, &'static str);

/// Replaces the name of the test in a row whose limit no test reaches.
const NO_TEST: &str = "no test";

fn bytes(bytes: impl TryInto<u64>) -> String {
    let bytes = bytes.try_into().unwrap_or(u64::MAX);
    match bytes {
        _ if bytes != 0 && bytes.is_multiple_of(1 << 20) => format!("{} MiB", bytes >> 20),
        _ if bytes != 0 && bytes.is_multiple_of(1 << 10) => format!("{} KiB", bytes >> 10),
        _ => format!("{bytes} B"),
    }
}

fn ms(ms: u64) -> String {
    match ms {
        _ if ms.is_multiple_of(86_400_000) => format!("{} days", ms / 86_400_000),
        _ if ms.is_multiple_of(1000) => format!("{} s", ms / 1000),
        _ => format!("{ms} ms"),
    }
}

fn duration(duration: Duration) -> String {
    ms(duration.as_millis() as u64)
}

fn table() -> Vec<(&'static str, Vec<Row>)> {
    vec![
        ("Data", data::rows()),
        ("Data classes", classes::rows()),
        ("Client library", client::rows()),
        ("Locks and registrations", locks::rows()),
        ("Node", node::rows()),
        ("Admission control and diagnostics", requests::rows()),
        ("Node memory, at memory limits of 1, 4 and 32 GiB (`nomad serve --memory`)", memory::rows()),
        ("Connections per node (QUIC)", connections::rows()),
        ("Per connection", streams::rows()),
        ("HTTP gateway", http_gateway::rows()),
        ("Server for probes, while the HTTP gateway is starting or full", http::rows()),
        ("Operator endpoints of the HTTP gateway", operator::rows()),
        ("Joining a cluster", joining::rows()),
        ("Authentication and permissions", access::rows()),
        ("Redis gateway", redis::rows()),
        ("Lua scripts in the Redis gateway", lua::rows()),
        ("Available writes", outbox::rows()),
        ("Schemas", schemas::rows()),
        ("Queries and views", queries::rows()),
        ("Shards", shards::rows()),
        ("Memory tier", memory_tier::rows()),
        ("Migrations", migrations::rows()),
        ("Jobs", jobs::rows()),
        ("Backups", backups::rows()),
        ("History of load, events and settings", history::rows()),
        ("Graphs", graphs::rows()),
        ("Command line", command_line::rows()),
    ]
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    for (title, rows) in table() {
        page +=
            &format!("\n## {title}\n\n| limit | maximum | when exceeded | tested by |\n|---|---|---|---|\n");
        for (what, bound, when_exceeded, test) in rows {
            let test = if test == NO_TEST { test.to_owned() } else { format!("`{test}`") };
            page += &format!("| {what} | {bound} | {when_exceeded} | {test} |\n");
        }
    }
    page
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn limits_page_is_up_to_date() {
    let file = root().join(FILE);
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
        std::fs::write(&file, page()).unwrap();
    }
    let committed = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        committed == page(),
        "{FILE} differs; refresh with NODENOMAD_TEST_WRITE=1 cargo test --test rules limits"
    );
}

/// Collects the module path and the text of each source file in `dir`, which holds the module `parent`.
fn sources(dir: &Path, parent: &[&str], texts: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let module = if name == "mod" { parent.to_vec() } else { [parent, &[name]].concat() };
        if path.is_dir() {
            sources(&path, &module, texts);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            texts.push((module.join("::"), std::fs::read_to_string(&path).unwrap()));
        }
    }
}

/// A test's path follows the folders in `src/` or `tests/`. It may omit a final `tests` module.
#[test]
fn each_named_test_exists_in_the_named_module() {
    let mut texts = Vec::new();
    sources(&root().join("src"), &[], &mut texts);
    sources(&root().join("tests"), &[], &mut texts);
    let exists = |test: &str| {
        let (module, name) = test.rsplit_once("::").unwrap();
        let (modules, function) = ([module.to_owned(), format!("{module}::tests")], format!("fn {name}("));
        texts.iter().any(|(path, text)| modules.contains(path) && text.contains(&function))
    };
    let tests = table().into_iter().flat_map(|(_, rows)| rows).map(|(_, _, _, test)| test);
    let missing: Vec<&str> = tests.filter(|test| *test != NO_TEST && !exists(test)).collect();
    assert!(missing.is_empty(), "no such tests: {missing:#?}");
}
