//! Generates the table of missing commands in `docs/reference/redis.md`, by comparing the gateway's commands with those
//! of Redis 7.4 in `redis_commands.txt`.
//!
//! Run `NODENOMAD_TEST_WRITE=1 cargo test --test rules redis_commands` to regenerate the table.

use std::path::Path;

use nodenomad_redis::commands::catalog;

const FILE: &str = "docs/reference/redis.md";
const TABLE_HEAD: &str = "| group | missing commands |\n|---|---|\n";
const REDIS_COMMANDS: &str = include_str!("redis_commands.txt");
/// The command table has no subcommands, but the source of `COMMAND DOCS` has a line for each.
const DOCUMENTED: &str = include_str!("../../src/gateway/redis/commands/commands.txt");

/// What the gateway lacks of a command: its name, its name with some subcommands, or nothing.
fn missing_part(line: &str) -> Option<String> {
    let (name, subcommands) = line.split_once(' ').unwrap_or((line, ""));
    if catalog::find(name.as_bytes()).is_none() {
        return Some(format!("`{}`", name.to_uppercase()));
    }
    let is_missing = |subcommand: &&str| !DOCUMENTED.contains(&format!("\n{name} {subcommand} |"));
    let missing: Vec<&str> = subcommands.split_whitespace().filter(is_missing).collect();
    (!missing.is_empty()).then(|| format!("`{name} {}`", missing.join("/")).to_uppercase())
}

fn rows() -> String {
    let rows = REDIS_COMMANDS.split("\n@").skip(1).filter_map(|section| {
        let (group, commands) = section.split_once('\n').unwrap();
        let missing: Vec<String> = commands.lines().filter_map(missing_part).collect();
        (!missing.is_empty()).then(|| format!("| {group} | {} |\n", missing.join(", ")))
    });
    rows.collect()
}

#[test]
fn the_table_of_missing_redis_commands_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(FILE);
    let committed = std::fs::read_to_string(&file).unwrap();
    let (before, table) = committed.split_once(TABLE_HEAD).expect("the page has the table");
    let after: String = table.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    let page = format!("{before}{TABLE_HEAD}{}{after}", rows());
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
        return std::fs::write(&file, page).unwrap();
    }
    assert!(
        committed == page,
        "{FILE} differs; refresh with NODENOMAD_TEST_WRITE=1 cargo test --test rules redis_commands"
    );
}
