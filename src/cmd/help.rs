//! The grouped command list of `nomad --help`, and `nomad help`, which also has topics that are not commands.

use crate::cluster::global::Global;
use crate::output::exit::{DESCRIPTIONS, Exit};
use crate::output::failure::{CommandResult, Failure};
use crate::output::table;

/// The only help topic that is not a command.
const EXIT_CODES: &str = "exit-codes";

/// The headings of `nomad --help`, and the commands under each.
pub const GROUPS: [(&str, &str); 6] = [
    ("Getting started", "demo up shell console completions man version help"),
    ("Data", "kv range query set map list txn lock graph view schema class job outbox redis"),
    ("Cluster", "serve status node token shard migrate ring config upgrade"),
    ("Access", "login context user role access cert encryption audit"),
    ("Backup", "backup restore recover"),
    ("Diagnostics", "top doctor health why debug meta bench"),
];

/// Lists the commands of `tree` under [`GROUPS`]. This takes a template, because clap has no headings for commands.
pub fn with_groups(tree: clap::Command) -> clap::Command {
    let header = tree.get_styles().get_header();
    let literal = tree.get_styles().get_literal();
    let width = tree.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names.split(' ') {
            let about =
                tree.find_subcommand(name).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    tree.help_template(template)
}

/// Show help for a command, or list the exit codes
///
/// Examples: nomad help kv put, nomad help exit-codes
#[derive(Debug, clap::Args)]
pub struct Help {
    /// A command, or exit-codes
    #[arg(value_name = "COMMAND")]
    topic: Vec<String>,
}

impl Help {
    pub fn run(self, global: &Global, tree: clap::Command) -> CommandResult {
        let ui = global.ui();
        if self.topic == [EXIT_CODES] {
            let rows = DESCRIPTIONS
                .iter()
                .map(|(exit, meaning)| vec![exit.code().to_string(), (*meaning).to_owned()]);
            ui.bytes(table::render(ui.columns(), &[">CODE", "MEANING"], rows.collect()).as_bytes())?;
            return Ok(Exit::Done);
        }
        let mut tree = tree;
        tree.build();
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
