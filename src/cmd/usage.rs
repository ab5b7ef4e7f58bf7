//! Converts an error of the argument parser into the standard format, for the command line and the prompts.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};

use crate::output::failure::Failure;

/// Explains why `tree` rejected `args`, which start with the program's name.
pub fn failure(tree: &clap::Command, error: &clap::Error, args: &[OsString]) -> Failure {
    let path = command_path(tree, args);
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return Failure::usage(format!("`{path}` needs a subcommand or an argument"))
            .hint(format!("{path} -h"));
    }
    let text = error.render().to_string();
    let mut parts = text.split("\n\n");
    let first = parts.next().unwrap_or_default().trim().trim_start_matches("error: ");
    let what = first.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut failure = Failure::usage(what).hint(format!("{path} --help"));
    if let Some(usage) = error.get(ContextKind::Usage) {
        let usage = usage.to_string();
        let forms = usage.trim_start_matches("Usage:").lines();
        let forms = forms.map(|form| form.split_whitespace().collect::<Vec<_>>().join(" "));
        let forms: Vec<String> = forms.filter(|form| !form.is_empty()).collect();
        if !forms.is_empty() {
            failure = failure.because(format!("usage: {}", forms.join(", or ")));
        }
    }
    let unknown = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
    if let Some(hint) = unknown.and_then(|name| intended_command(&path, &name)) {
        failure = failure.hint(hint);
    } else if let Some(tip) = parts.find_map(|part| part.trim().strip_prefix("tip: ")) {
        let tip = tip.split_whitespace().collect::<Vec<_>>().join(" ");
        failure = failure.because(tip);
    }
    failure
}

/// Returns the command that does what `name` does in other databases. The parser would suggest one with a similar
/// spelling instead, such as `set` for `get`.
fn intended_command(path: &str, name: &str) -> Option<&'static str> {
    match (path, name) {
        ("nomad", "get") => Some("nomad kv get KEY"),
        ("nomad", "put") | ("nomad kv", "set") => Some("nomad kv put KEY VALUE"),
        ("nomad", "del" | "delete") | ("nomad kv", "delete") => Some("nomad kv del KEY"),
        ("nomad", "watch") => Some("nomad kv watch KEY"),
        ("nomad", "ls" | "keys") | ("nomad kv", "list" | "keys") => Some("nomad kv ls PREFIX"),
        ("nomad", "scan") | ("nomad kv", "scan" | "range") => Some("nomad range --prefix PREFIX"),
        ("nomad", "start") => Some("nomad up for a local cluster, or nomad serve for one node"),
        ("nomad", "down" | "stop") => Some("press Ctrl-C in the terminal of nomad up or nomad serve"),
        _ => None,
    }
}

/// Returns the subcommand path in `args`, for the hint `... --help`.
fn command_path(tree: &clap::Command, args: &[OsString]) -> String {
    let mut path = vec!["nomad".to_owned()];
    let mut at = tree;
    for arg in args.iter().skip(1).filter_map(|arg| arg.to_str()) {
        if let Some(found) = at.find_subcommand(arg) {
            path.push(arg.to_owned());
            at = found;
        }
    }
    path.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn commands_of_other_databases_lead_to_their_equivalents() {
        let hint = |line: &str| {
            let error = crate::command().try_get_matches_from(args(line)).unwrap_err();
            let name = error.get(ContextKind::InvalidSubcommand).expect("an unknown subcommand").to_string();
            intended_command(&command_path(&crate::command(), &args(line)), &name)
        };
        assert_eq!(hint("nomad get k"), Some("nomad kv get KEY"));
        assert_eq!(hint("nomad -q kv set k v"), Some("nomad kv put KEY VALUE"));
        assert_eq!(hint("nomad kv scan"), Some("nomad range --prefix PREFIX"));
        assert_eq!(hint("nomad kv keys"), Some("nomad kv ls PREFIX"));
        assert_eq!(hint("nomad node get n1"), None);
    }

    #[test]
    fn help_hint_names_the_subcommand() {
        assert_eq!(command_path(&crate::command(), &args("nomad -q kv put k --nope")), "nomad kv put");
        assert_eq!(command_path(&crate::command(), &args("nomad nope")), "nomad");
    }
}
