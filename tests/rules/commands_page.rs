//! Generates the manual's list of commands from the command tree, and checks the committed page.

use std::path::Path;

use nodenomad_cmd as cmd;

const FILE: &str = "docs/reference/commands.md";

const HEADER: &str = "\
# Commands

`nomad COMMAND --help` describes the options of a command, and `nomad man DIR` writes the same text as
[man pages](../install.md#completion-and-man-pages). `nomad --help` lists the global options and the exit codes.
";

fn page() -> String {
    let tree = cmd::command();
    let mut page = HEADER.to_owned();
    for (heading, names) in cmd::help::GROUPS {
        page += &format!("\n## {heading}\n\n| Command | Summary | Subcommands |\n|---|---|---|\n");
        for name in names.split(' ') {
            let command = tree.find_subcommand(name).expect("a group lists only commands");
            let summary = command.get_about().expect("every command has a summary");
            let subcommands: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
            page += &format!("| `{name}` | {summary} | {} |\n", subcommands.join(", "));
        }
    }
    page
}

#[test]
fn commands_page_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(FILE);
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
        std::fs::write(&file, page()).expect("the page is writable");
    }
    let committed = std::fs::read_to_string(&file).unwrap_or_default();
    let how = "refresh with NODENOMAD_TEST_WRITE=1 cargo test --test rules commands_page";
    assert!(committed == page(), "{FILE} differs; {how}");
}
