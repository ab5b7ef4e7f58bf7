//! The layout of `-h` and `--help`, and `nomad help`, which also has topics that are not commands.
//!
//! The examples and the layout are added to the command tree only when help is printed, so parsing does not pay for them.

use clap::Command;

use crate::cluster::global::Global;
use crate::output::exit::{DESCRIPTIONS, Exit};
use crate::output::failure::{CommandResult, Failure};
use crate::output::table;

/// The only help topic that is not a command.
const EXIT_CODES: &str = "exit-codes";

/// The headings of `nomad --help`, and the commands under each.
pub const GROUPS: [(&str, &str); 6] = [
    ("Getting started", "demo up shell console completions man version help"),
    ("Data", "kv range query set map list txn lock feed graph view schema class job undo outbox redis"),
    ("Cluster", "serve status node token shard migrate ring config upgrade"),
    ("Access", "login context user role access cert encryption audit"),
    ("Backup", "backup restore recover"),
    ("Diagnostics", "top doctor health why clients events debug meta bench"),
];

/// The commands that `nomad -h` describes. It lists the others by name.
const MAIN_COMMANDS: &str = "serve kv top migrate";
const GLOBAL_OPTIONS: &str = "Global options: -e -c -o -y -q -v --timeout --trace --color (see nomad --help)";
/// The most names on one line of `nomad -h`, which must fit 80 columns.
const NAMES_PER_LINE: usize = 9;

const EXAMPLES: &str = include_str!("help/examples.list");
const EXAMPLES_SHOWN_MAX: usize = 3;

/// Returns the examples that succeed in this order on a new cluster.
pub fn runnable_examples() -> impl Iterator<Item = &'static str> {
    EXAMPLES.lines().take_while(|line| !line.is_empty()).filter(|line| !line.starts_with('#'))
}

/// Adds the examples and the exit codes. Every command still lists the global options, as a man page should.
pub fn for_manual(tree: Command) -> Command {
    let rows = DESCRIPTIONS.iter().map(|(exit, meaning)| format!("  {:>3}  {meaning}\n", exit.code()));
    let codes: String = rows.collect();
    tree.mut_subcommands(|command| with_examples(command, "nomad"))
        .after_long_help(format!("Exit codes:\n{codes}"))
}

/// Returns the tree that prints `-h` and `--help`.
pub fn for_terminal(tree: Command) -> Command {
    let mut tree = for_manual(tree);
    // Building copies the global options into each command, where they can then be hidden.
    tree.build();
    with_command_lists(tree).mut_subcommands(|command| with_layout(command, "nomad"))
}

/// Returns the summary and the examples of the command at `path`.
fn introduction(command: &Command, path: &str) -> String {
    let mut examples: Vec<&str> = EXAMPLES.lines().filter_map(|line| line.strip_prefix(path)).collect();
    examples.retain(|arguments| arguments.is_empty() || arguments.starts_with(' '));
    // The command's own examples precede those of its subcommands.
    examples.sort_by_key(|arguments| {
        arguments.split(' ').nth(1).is_some_and(|name| command.find_subcommand(name).is_some())
    });
    let mut text = format!("{}\n", command.get_about().cloned().unwrap_or_default());
    for arguments in examples.iter().take(EXAMPLES_SHOWN_MAX) {
        text += &format!("\n  {path}{arguments}");
    }
    text
}

/// Inserts the examples after the summary, unless the doc comment has its own examples there.
fn with_examples(mut command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().map(ToString::to_string).unwrap_or_default();
    let details = about.find("\n\n").map_or("", |end| &about[end..]);
    if !details.starts_with(&format!("\n\n  {path}")) {
        let text = introduction(&command, &path) + details;
        command = command.long_about(text);
    }
    command.mut_subcommands(|subcommand| with_examples(subcommand, &path))
}

/// Shows the examples in `-h` too, and folds the global options. The summary stays as it is, because the parent lists it.
fn with_layout(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let short = introduction(&command, &path);
    let long = command.get_long_about().cloned().unwrap_or_default();
    let template = ["{before-help}{usage-heading} {usage}\n\n{all-args}\n\n", GLOBAL_OPTIONS, "{after-help}"];
    command
        .before_help(short)
        .before_long_help(long)
        .help_template(template.concat())
        .mut_args(|arg| if arg.is_global_set() { arg.hide(true) } else { arg })
        .mut_subcommands(|subcommand| with_layout(subcommand, &path))
}

/// Lists the commands under [`GROUPS`]. The lists are part of the description, because clap has no headings for commands.
fn with_command_lists(mut tree: Command) -> Command {
    let usage = tree.render_usage().ansi().to_string();
    let header = *tree.get_styles().get_header();
    let summary = tree.get_about().cloned().unwrap_or_default();
    let description = tree.get_long_about().cloned().unwrap_or_default();
    let mut short = format!("{summary}\n\n{usage}\n\n{}\n", summaries(&tree, MAIN_COMMANDS));
    let mut long = format!("{description}\n\n{usage}\n");
    let width = GROUPS.iter().map(|(heading, _)| heading.len()).max().unwrap_or(0);
    for (heading, names) in GROUPS {
        long += &format!("\n{header}{heading}:{header:#}\n{}", summaries(&tree, names));
        let names: Vec<&str> = names.split(' ').collect();
        for (index, line) in names.chunks(NAMES_PER_LINE).enumerate() {
            let label = if index == 0 { heading } else { "" };
            short += &format!("{label:width$}  {}\n", line.join(" "));
        }
    }
    short += &format!(
        "\n{GLOBAL_OPTIONS}\n\nRun nomad demo for a tour, and nomad COMMAND -h for examples.\n\
         Run nomad --help for a description of every command."
    );
    long += &format!("\n{header}Options:{header:#}");
    tree.about(short)
        .long_about(long)
        .help_template("{about-with-newline}{options}{after-help}")
        .mut_args(|arg| arg.hide_short_help(true))
}

/// Returns a line with the name and the summary of each of these commands.
fn summaries(tree: &Command, names: &str) -> String {
    let literal = tree.get_styles().get_literal();
    let width = tree.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = String::new();
    for name in names.split(' ') {
        let about = tree.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
        text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
    }
    text
}

/// Show help for a command, or list the exit codes
#[derive(Debug, clap::Args)]
pub struct Help {
    /// A command, or exit-codes
    #[arg(value_name = "COMMAND")]
    topic: Vec<String>,
}

impl Help {
    pub fn run(self, global: &Global, tree: Command) -> CommandResult {
        let ui = global.ui();
        if self.topic == [EXIT_CODES] {
            let rows = DESCRIPTIONS
                .iter()
                .map(|(exit, meaning)| vec![exit.code().to_string(), (*meaning).to_owned()]);
            ui.bytes(table::render(ui.columns(), &[">CODE", "MEANING"], rows.collect()).as_bytes())?;
            return Ok(Exit::Done);
        }
        let mut tree = for_terminal(tree);
        let mut command = &mut tree;
        for word in &self.topic {
            let known = command.find_subcommand(word).is_some();
            if !known {
                return Err(Failure::usage(format!("there is no command `{}`", self.topic.join(" ")))
                    .hint("nomad --help, or nomad help exit-codes"));
            }
            command = command.find_subcommand_mut(word).expect("the subcommand was found above");
        }
        let text = command.render_long_help().to_string();
        ui.line(&text)?;
        Ok(Exit::Done)
    }
}
