//! Runs the examples of the manual.
//!
//! Each page with a plan in `documentation/` is one test, with its own cluster; [`plan`] describes the format. The README,
//! the benchmarks and the page on moving shards share four nodes, because their examples must be adapted to the cluster.

mod page;
pub mod plan;
mod shell;

use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use crate::support::Cluster;
use crate::support::commands::{run, succeeds};
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;

/// Defines a test for each of these pages of `docs/`.
macro_rules! planned_pages {
    ($($(#[$attribute:meta])* $test:ident $page:literal,)*) => {
        const PLANNED_PAGES: &[&str] = &[$($page),*];
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
            $(#[$attribute])*
            async fn $test() {
                plan::run($page).await;
            }
        )*
    };
}

planned_pages! {
    backup "backup",
    classes "classes",
    clients "clients",
    consistency "consistency",
    console "console",
    deploy_monitoring "deploy/monitoring",
    diagnosis "diagnosis",
    graphs "graphs",
    install "install",
    jobs "jobs",
    keys "keys",
    locks "locks",
    placement "placement",
    queries "queries",
    redis "redis",
    redis_import "redis-import",
    reference_files "reference/files",
    reference_operations "reference/operations",
    reference_releases "reference/releases",
    reference_security "reference/security",
    schemas "schemas",
    security "security",
    troubleshooting "troubleshooting",
    tuning "tuning",
    tutorial "tutorial",
    upgrading "upgrading",
    watching "watching",
}

const SHARED_CLUSTER_PAGES: [&str; 3] = ["README.md", "docs/reference/terminal.md", "docs/moving-shards.md"];

/// The pages with commands that this module does not run, and why.
const OTHER_PAGES: [(&str, &str); 9] = [
    ("docs/transactions.md", "cli_txn.rs runs it"),
    ("docs/http.md", "tests/tools/test_manual.py runs it"),
    ("docs/tables.md", "tests/tools/test_tables.py runs it, with PostgreSQL and SQLite"),
    ("docs/performance.md", "its command runs a benchmark"),
    ("docs/running.md", "it needs several machines"),
    ("docs/deploy/compose.md", "it needs a container runtime"),
    ("docs/deploy/debian.md", "it installs a package and a service"),
    ("docs/deploy/kubernetes.md", "it needs a Kubernetes cluster"),
    ("docs/reference/deployment.md", "it needs a Kubernetes cluster"),
];

/// Commands that start nodes are skipped. The `support` module starts nodes in the same way.
const SERVE_COMMAND: &str = "nomad serve";

/// The commands that may exit with a code other than 0 here, and that code.
const ALLOWED_EXIT_CODES: [(&str, i32); 2] = [
    // The command asks for confirmation, and there is no terminal.
    ("nomad node remove n4", 2),
    // Node reports can be a second old, so a cluster that has just become healthy may still be reported as
    // unhealthy.
    ("nomad status", 1),
];

/// How long a migration or split may have to wait for the previous one.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn every_page_with_commands_is_run_or_listed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = vec![root.join("README.md"), root.join("docs")];
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(root).unwrap().to_str().unwrap();
        if path.is_dir() {
            paths.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".md") && page::blocks(name).iter().any(page::Block::has_commands) {
            found.push(name.to_owned());
        }
    }
    for (name, reason) in OTHER_PAGES {
        assert!(
            found.iter().any(|page| page == name),
            "{name} has no commands, but is listed because {reason}"
        );
    }
    found.retain(|page| {
        !PLANNED_PAGES.iter().any(|name| *page == format!("docs/{name}.md"))
            && !SHARED_CLUSTER_PAGES.contains(&page.as_str())
            && !OTHER_PAGES.iter().any(|(name, _)| page == name)
    });
    assert!(found.is_empty(), "add a plan for each of {found:?}, or list it in OTHER_PAGES with a reason");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_commands_succeed() {
    let mut cluster = Cluster::new(4);
    // Create s1 to s3, as in the documentation, and disable automatic migrations and merges.
    cluster.start_all_with_settings("v,w", &[("rebalance", "0"), ("merge_after_ms", "0")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    refusals(&cluster);
    // These keys hold most of the data, so that the midpoint of s1 is after `user/m`.
    for n in 0..200 {
        client.put(format!("user/n{n:03}").as_bytes(), vec![b'v'; 10_000]).await.unwrap();
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut executed = 0;
    for page in SHARED_CLUSTER_PAGES {
        let text = std::fs::read_to_string(root.join(page)).unwrap();
        for line in text.split("```sh\n").skip(1).flat_map(|rest| rest.split("```").next().unwrap().lines()) {
            for command in commands(line) {
                run_example(&cluster, &client, command).await;
                executed += 1;
            }
        }
        // Each page assumes that no node is draining.
        succeeds(&cluster, "node undrain n4");
    }
    assert!(executed > 30, "only {executed} commands were found");
    assert_eq!(succeeds(&cluster, "kv get /greeting").out, b"good-bye");
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
}

/// A snapshot of the error messages for refused requests.
fn refusals(cluster: &Cluster) {
    let refused = "\
kv put _/x y
shard show 99
shard split 99
shard split 0
shard split 1 --at z
shard split 2
shard merge 99
shard merge 3
shard lead 99 --to 1
shard lead 1 --to 99
migrate --shard 99 --to 1
migrate --shard 1 --to 99
migrate --shard 0 --from 4 --to 4
migrate show m99
migrate undo m99
migrate stop p99
migrate plan --join n99
migrate plan
node show n99
node drain n99
node remove n1 --yes
why shard 99
why node 99
why migration 99
config get nothing
config set replicas 2
config set replicas many
migrate apply /nowhere
migrate apply /dev/null
kv batch /nowhere
kv put k --file /nowhere
range --prefix _/
range b a
bench a --check
bench get --check --consistency stale
bench put --prefix _/
token rm nothing
meta get k";
    let mut transcript = String::new();
    for line in refused.lines() {
        let output = run(cluster, line);
        let parts = output.err.lines().filter_map(|text| text.split_once(": ")).map(|(part, _)| part);
        let parts: Vec<&str> = parts.collect();
        assert!(parts.first() == Some(&"error") && parts.last() == Some(&"try"), "{line}: {output:?}");
        // Any node can be the meta shard's leader, so remove its name.
        let text = (1..=4)
            .fold(output.err.clone(), |text, n| text.replace(&format!("n{n} reported"), "a node reported"));
        transcript += &format!("$ nomad {line}\n{text}= {}\n\n", output.code);
    }
    insta::assert_snapshot!(transcript);
}

/// Returns the commands on one line. Two spaces separate commands, and a comment ends the line.
fn commands(line: &str) -> impl Iterator<Item = &str> {
    let line = line.split(" #").next().unwrap();
    line.split("  ").map(str::trim).filter(|one| one.starts_with("nomad ") && !one.starts_with(SERVE_COMMAND))
}

/// Runs the command in a shell, and retries while the cluster is busy.
async fn run_example(cluster: &Cluster, client: &Client, command: &str) {
    let code = ALLOWED_EXIT_CODES.iter().find(|(one, _)| *one == command).map(|(_, code)| *code);
    let begin = Instant::now();
    loop {
        let adapted = adapt(cluster, client, command).await;
        let Output { status, stdout, stderr } = run_in_shell(cluster, &adapted);
        if status.success() || status.code() == code {
            return;
        }
        let text = format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        assert!(matches!(status.code(), Some(3 | 5)), "{command} ({adapted}): {status}: {text}");
        assert!(begin.elapsed() < BUSY_TIMEOUT, "{command} ({adapted}): {status}: {text}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn run_in_shell(cluster: &Cluster, line: &str) -> Output {
    let folder = Path::new(env!("CARGO_BIN_EXE_nomad")).parent().unwrap();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let line = line.replacen("nomad ", &format!("nomad -c {} ", cluster.context().display()), 1);
    let mut shell = Command::new("sh");
    shell.args(["-c", &line]).env("PATH", path).current_dir(cluster.dir()).output().unwrap()
}

/// Adapts a command to this cluster, whose replica placement and migration IDs differ from the
/// documentation's. Also shortens benchmarks, and runs the monitor without a terminal.
async fn adapt(cluster: &Cluster, client: &Client, command: &str) -> String {
    let mut args: Vec<String> = command.split(' ').map(str::to_owned).collect();
    if command.starts_with("nomad bench") {
        set_option(&mut args, "--keys", "1000");
        set_option(&mut args, "--seconds", "1");
    } else if command == "nomad top" {
        args.push("--once".to_owned());
    } else if command.starts_with("nomad migrate undo") {
        let all = succeeds(cluster, "migrate ls -o raw");
        args[3] = all.text().lines().last().unwrap().to_owned();
    } else if let Some(shard) = command.strip_prefix("nomad migrate --shard ") {
        let (source, target) = pick_nodes(client, shard).await;
        set_option(&mut args, "--from", &source);
        set_option(&mut args, "--to", &target);
    } else if let Some(shard) = command.strip_prefix("nomad shard lead ") {
        set_option(&mut args, "--to", &pick_nodes(client, shard).await.0);
    }
    args.join(" ")
}

/// Sets an option to this value, and adds the option if it is missing.
fn set_option(args: &mut Vec<String>, name: &str, value: &str) {
    match args.iter().position(|word| word == name) {
        Some(at) => args[at + 1] = value.to_owned(),
        None => args.extend([name.to_owned(), value.to_owned()]),
    }
}

/// Returns a node with a voter of the shard whose ID starts `args`, and a node without a replica of that
/// shard.
async fn pick_nodes(client: &Client, args: &str) -> (String, String) {
    let shard = ShardId(args.split(' ').next().unwrap().parse().unwrap());
    let map = client.refresh().await.unwrap();
    let route = map.shard(shard).unwrap();
    let source = route.replicas.iter().find(|replica| replica.voter).unwrap().node.0;
    // While a migration can still be undone, every node has a replica. Any target is then refused until the
    // undo window ends.
    let is_free = |node: &u64| route.replicas.iter().all(|replica| replica.node.0 != *node);
    let target = (1..=4).find(is_free).unwrap_or(4);
    (source.to_string(), target.to_string())
}
