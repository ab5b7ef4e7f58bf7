//! Generates `docs/reference/limits.md`, the table of the limits of a node and of the command line. The values
//! come from the constants themselves. Each section of the page has its own module, where each row also names the
//! test that reaches the limit, if there is one.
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
mod feeds;
mod graphs;
mod command_line;

use std::path::Path;
use std::time::Duration;

const FILE: &str = "docs/reference/limits.md";
const BACKLOG_FILE: &str = "src/node/store/tracking/backlog.rs";

const HEAD: &str = "\
# Limits

Limits are constants, unless a row names a [setting](settings.md) or an option. Where a row lists several limits
separated by semicolons, the values are in the same order. This page is generated from
[`tests/rules/limits`](../../tests/rules/limits), which also lists the bounds of internal queues, caches and protocols.
";

/// What is limited, the limit, what happens when it is exceeded, and the test that reaches it.
type Row = (&'static str, String, &'static str, &'static str);

/// Replaces the name of the test in a row whose limit no test reaches.
const NO_TEST: &str = "no test";

/// Starts the description of a bound that applications need not plan for. The page omits such a row.
const INTERNAL: &str = "internal: ";

/// Reads a constant that its crate does not export. Its value has one decimal number, or the form `N << M`.
fn private_constant(file: &str, name: &str) -> u64 {
    let source = std::fs::read_to_string(root().join(file)).unwrap();
    let line = source.lines().find(|line| line.starts_with(&format!("const {name}:"))).expect(name);
    let value = line.split_once(" = ").unwrap().1.trim_start_matches("Duration::from_secs(");
    let numbers =
        value.trim_end_matches([')', ';']).split(" << ").map(|text| text.parse::<u64>().expect(line));
    numbers.reduce(|number, shift| number << shift).unwrap()
}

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
        ("Feeds", feeds::rows()),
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
    for (title, mut rows) in table() {
        rows.retain(|(what, ..)| !what.starts_with(INTERNAL));
        if !rows.is_empty() {
            page += &format!("\n## {title}\n\n| limit | maximum | when exceeded |\n|---|---|---|\n");
        }
        for (what, bound, when_exceeded, _) in rows {
            page += &format!("| {what} | {bound} | {when_exceeded} |\n");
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
