//! Checks the committed files that are generated from the command tree: shell completions, man pages, the
//! full help text and the settings page.
//!
//! Any change to the command line therefore shows up in review as a diff of these files.

use std::collections::BTreeMap;
use std::path::Path;

use clap_complete::Shell;
use nodenomad_cmd as cmd;
use nodenomad_model::metadata::config::{self, Allowed, Setting};

const REFRESH: &str = "cargo run -- man man; for f in nomad.bash:bash _nomad:zsh nomad.fish:fish _nomad.ps1:powershell nomad.elv:elvish; do \
                       cargo run -- completions ${f#*:} > completions/${f%:*}; done";

const SHELLS: [(Shell, &str); 5] = [
    (Shell::Bash, "nomad.bash"),
    (Shell::Zsh, "_nomad"),
    (Shell::Fish, "nomad.fish"),
    (Shell::PowerShell, "_nomad.ps1"),
    (Shell::Elvish, "nomad.elv"),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn files(dir: &Path) -> BTreeMap<String, String> {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let read = |entry: std::io::Result<std::fs::DirEntry>| {
        let entry = entry.expect("a readable folder");
        let text = std::fs::read_to_string(entry.path()).expect("text");
        (entry.file_name().into_string().expect("a plain name"), text)
    };
    entries.map(read).collect()
}

#[test]
fn manual_pages_are_up_to_date() {
    let fresh = tempfile::tempdir().expect("a temporary directory");
    cmd::man::write(fresh.path(), cmd::help::for_manual(cmd::command()))
        .expect("the temporary directory is writable");
    let (fresh, committed) = (files(fresh.path()), files(&root().join("man")));
    assert!(fresh.keys().eq(committed.keys()), "man pages are missing or obsolete; refresh with:\n{REFRESH}");
    for (name, page) in &fresh {
        assert!(page == &committed[name], "man/{name} is not up to date; refresh with:\n{REFRESH}");
    }
}

#[test]
fn completions_are_up_to_date() {
    for (shell, name) in SHELLS {
        let fresh = cmd::completions::script(shell);
        let committed = std::fs::read(root().join("completions").join(name)).unwrap_or_default();
        assert!(fresh == committed, "completions/{name} is not up to date; refresh with:\n{REFRESH}");
    }
}

#[test]
fn the_whole_help() {
    let mut text = String::new();
    let tree = cmd::help::for_terminal(cmd::command().term_width(100));
    help(&tree, &mut text);
    insta::assert_snapshot!(text);
}

/// Appends the long help of a command and of all its subcommands.
fn help(command: &clap::Command, text: &mut String) {
    let path = command.get_bin_name().unwrap_or_else(|| command.get_name()).to_owned();
    let page = command.clone().render_long_help().to_string();
    *text += &format!("## {path}\n\n{}\n\n", page.trim_end());
    for subcommand in command.get_subcommands() {
        help(subcommand, text);
    }
}

#[test]
fn every_command_is_in_exactly_one_group() {
    let tree = cmd::command();
    let mut commands: Vec<&str> = tree.get_subcommands().map(clap::Command::get_name).collect();
    let mut grouped: Vec<&str> = cmd::help::GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    commands.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, commands, "update GROUPS in src/cmd/help.rs");
}

/// Each summary must be short enough for one line.
#[test]
fn the_top_level_help_fits_80_columns() {
    let mut tree = cmd::help::for_terminal(cmd::command().term_width(80));
    for help in [tree.render_help().to_string(), tree.render_long_help().to_string()] {
        let long: Vec<&str> = help.lines().filter(|line| line.chars().count() > 80).collect();
        assert!(long.is_empty(), "{long:#?}");
    }
    let help = tree.render_long_help().to_string();
    assert!(help.contains("\nBackup:\n  backup       Create and manage backups"), "{help}");
    for command in tree.get_subcommands() {
        let line = format!("\n  {:11}  {}\n", command.get_name(), command.get_about().unwrap());
        assert!(help.contains(&line), "{line:?} is missing or wrapped:\n{help}");
    }
}

#[test]
fn the_short_help_fits_one_screen_and_names_every_command() {
    let mut tree = cmd::help::for_terminal(cmd::command().term_width(80));
    let help = tree.render_help().to_string();
    // The prompts before and after it take two of the 24 lines.
    assert!(help.lines().count() <= 22, "{help}");
    let listed = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    assert_eq!(listed.take(4).collect::<Vec<_>>(), ["serve", "kv", "top", "migrate"]);
    let mut names: Vec<String> = tree.get_subcommands().map(|it| it.get_name().to_owned()).collect();
    for option in tree.get_arguments().filter(|it| it.is_global_set() && !it.is_hide_set()) {
        let long = format!("--{}", option.get_long().unwrap());
        names.push(option.get_short().map_or(long, |short| format!("-{short}")));
    }
    for name in names {
        assert!(help.split_whitespace().any(|word| word == name), "{name} is missing:\n{help}");
    }
}

#[test]
fn every_way_to_request_help_prints_the_same_layout() {
    for line in ["nomad", "nomad -h", "nomad kv", "nomad kv put -h", "nomad -q kv rm k --help"] {
        let args: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
        let help = cmd::cli::parse(&args).unwrap_err().to_string();
        assert!(help.contains("Global options: -e") && !help.contains("--endpoint"), "{line}: {help}");
    }
}

#[test]
fn every_help_starts_with_an_example_of_its_command_and_all_examples_parse() {
    let mut parser = cmd::command();
    let tree = cmd::help::for_terminal(cmd::command().term_width(0));
    let mut pending: Vec<&clap::Command> = tree.get_subcommands().collect();
    while let Some(command) = pending.pop() {
        pending.extend(command.get_subcommands());
        let path = command.get_bin_name().unwrap();
        let start = format!("{}\n\n  {path}", command.get_about().unwrap());
        for help in [command.clone().render_help(), command.clone().render_long_help()] {
            let help = help.to_string().replace("\\\n    ", "");
            assert!(help.starts_with(&start), "add `{path}` to src/cmd/help/examples.list:\n{help}");
            assert!(help.contains("\nGlobal options: -e") && !help.contains("NODENOMAD_COLOR"), "{help}");
            for line in help.lines().filter(|line| line.starts_with("  nomad ")) {
                let args = commands(line.split(" <").next().unwrap()).remove(0);
                let parsed = parser.try_get_matches_from_mut(args);
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
            }
        }
    }
}

#[test]
fn every_removal_command_accepts_rm() {
    const REMOVALS: [&str; 8] = ["rm", "del", "delete", "rem", "remove", "drop", "erase", "destroy"];
    let tree = cmd::command();
    let mut parents = vec![&tree];
    let mut count = 0;
    while let Some(parent) = parents.pop() {
        parents.extend(parent.get_subcommands());
        for name in
            parent.get_subcommands().map(clap::Command::get_name).filter(|name| REMOVALS.contains(name))
        {
            let found = parent.find_subcommand("rm").map(clap::Command::get_name);
            assert_eq!(found, Some(name), "`{} rm`", parent.get_name());
            count += 1;
        }
    }
    assert!(count >= 15, "only {count} removal commands were found");
    // The derived parser knows only the commands' own names.
    let matches = tree.try_get_matches_from(["nomad", "kv", "rm", "k"]).expect("a valid command");
    <cmd::cli::Cli as clap::FromArgMatches>::from_arg_matches(&matches).expect("the alias selects `del`");
}

const NODE_SETTINGS_HEADER: &str = "\
# Settings

## Node settings

A node reads these settings when it starts. In order of precedence, a value comes from the command-line flag, the environment
variable, the `--config` file, or the default. The file is in TOML format and uses the flag names as keys, as in
`data = '/var/lib/nodenomad'` or `no-context = true`.

| flag | environment variable | description |
|---|---|---|
";

const CLUSTER_SETTINGS_HEADER: &str = "
## Cluster settings

`nomad config ls` lists these settings. `nomad config set NAME VALUE` changes a setting on all nodes, with immediate effect.
`nomad config reset NAME` restores its default.

A switch accepts `on` and `off` for 1 and 0, and `off` is also accepted where 0 disables a feature or a limit. All size
units are powers of 1024, as in PostgreSQL: `1GB`, `1G` and `1GiB` are equal.

| name | default | allowed values | description |
|---|---|---|---|
";

fn settings_page() -> String {
    let tree = cmd::command();
    let serve = tree.find_subcommand("serve").expect("the `serve` command exists");
    let mut page = NODE_SETTINGS_HEADER.to_owned();
    for flag in serve.get_arguments().filter(|flag| flag.get_env().is_some() && !flag.is_global_set()) {
        let name = flag.get_long().expect("every node flag has a long name");
        let variable = flag.get_env().and_then(|name| name.to_str()).expect("a plain name");
        let help = flag.get_help().map(|help| help.to_string().replace('\n', " ")).unwrap_or_default();
        page += &format!("| `--{name}` | `{variable}` | {help} |\n");
    }
    page += CLUSTER_SETTINGS_HEADER;
    for setting in config::TABLE {
        let default = setting.show_default();
        page += &format!("| `{}` | {default} | {} | {} |\n", setting.name, allowed(setting), setting.doc);
    }
    page
}

fn allowed(setting: &Setting) -> String {
    match setting.allowed {
        Allowed::OneOf(values) => {
            values.iter().map(|value| setting.show(*value)).collect::<Vec<_>>().join(", ")
        }
        Allowed::Between(low, high) => format!("{} to {}", setting.show(low), setting.show(high)),
        Allowed::ZeroOrBetween(low, high) => format!("0, {} to {}", setting.show(low), setting.show(high)),
    }
}

#[test]
fn settings_page_is_up_to_date() {
    let file = root().join("docs/reference/settings.md");
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
        std::fs::write(&file, settings_page()).expect("the settings page is writable");
    }
    let committed = std::fs::read_to_string(&file).unwrap_or_default();
    let how = "refresh with NODENOMAD_TEST_WRITE=1 cargo test --test rules cli_reference";
    assert!(committed == settings_page(), "docs/reference/settings.md differs; {how}");
}

/// Readers copy examples, so every `nomad …` command in the documentation's shell blocks must parse.
#[test]
fn commands_in_the_documentation_parse() {
    let docs = ["docs", "docs/reference"]
        .into_iter()
        .flat_map(|folder| std::fs::read_dir(root().join(folder)).expect("a readable folder"))
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.is_file());
    let mut count = 0;
    for page in docs.chain([root().join("README.md")]) {
        let text = std::fs::read_to_string(&page).expect("text");
        let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap_or_default());
        for line in blocks.flat_map(str::lines) {
            for args in commands(line) {
                let parsed = cmd::command().try_get_matches_from(&args);
                assert!(parsed.is_ok(), "{}: {}: {}", page.display(), args.join(" "), parsed.unwrap_err());
                count += 1;
            }
        }
    }
    assert!(count > 30, "only {count} commands were found");
}

/// Extracts the commands on one line. Two spaces separate commands, and a comment, pipe or redirection ends a
/// command. Quotes keep an argument together.
fn commands(line: &str) -> Vec<Vec<String>> {
    let line = mask_quoted_spaces(line);
    let unmask = |argument: &str| argument.replace('\0', " ").replace('\x01', "");
    let line = line.split(" #").next().unwrap_or_default();
    let commands = line.split("  ").map(|command| command.split(" > ").next().unwrap_or_default());
    let commands = commands.map(|command| command.split(" |").next().unwrap_or_default().trim());
    commands
        .filter(|command| command.starts_with("nomad "))
        .map(|command| command.split_whitespace().map(unmask).collect())
        .collect()
}

/// Replaces each space between quotes with the byte 0, and the quotes themselves with the byte 1.
fn mask_quoted_spaces(line: &str) -> String {
    let mut open = None;
    let mask = |character: char| match (open, character) {
        (None, '"' | '\'') => {
            open = Some(character);
            '\x01'
        }
        (Some(quote), _) if quote == character => {
            open = None;
            '\x01'
        }
        (Some(_), ' ') => '\0',
        _ => character,
    };
    line.chars().map(mask).collect()
}
