//! Adapts the completer of the command line to the short forms and the scripts of a prompt.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use nodenomad_client::Client;
use nodenomad_model::requests::script::{self, COMMANDS};
use nodenomad_tui::host::Completions;

use super::SHELL_COMMANDS;
use super::statement::{UNAVAILABLE, implied_words};
use crate::tab_completion::words::{PartialLine, escaped};
use crate::tab_completion::{self, names};

/// Completes the last word of `line`.
pub async fn complete(tree: &clap::Command, client: &Client, line: &str) -> Completions {
    let partial = PartialLine::new(line);
    let candidates = match arguments(tree, &partial.words) {
        Some(args) if args.is_empty() => first_words(tree, &partial.last.to_string_lossy()),
        Some(args) => {
            tab_completion::complete(tree, args, &partial.last, |request| names::list(client, request)).await
        }
        None => Vec::new(),
    };
    let quote = |word: &OsString| {
        let text = escaped(word).unwrap_or_else(|| script::quoted(word.as_bytes()));
        if word.as_bytes().ends_with(b"/") { text } else { text + " " }
    };
    Completions { start: partial.start, candidates: candidates.iter().map(quote).collect() }
}

fn first_words(tree: &clap::Command, typed: &str) -> Vec<OsString> {
    let mut words = vec!["ls"];
    words.extend(COMMANDS.map(|(name, ..)| name));
    words.extend(SHELL_COMMANDS.map(|(name, _)| name));
    words.extend(tree.get_subcommands().map(clap::Command::get_name));
    words.retain(|word| word.starts_with(typed) && !UNAVAILABLE.contains(word));
    words.sort_unstable();
    words.dedup();
    words.into_iter().map(OsString::from).collect()
}

/// Returns the command line that continues as `words` do. It is empty where a command starts.
fn arguments(tree: &clap::Command, words: &[OsString]) -> Option<Vec<OsString>> {
    let start = words.iter().rposition(|word| word == "then" || word == "else").map_or(0, |at| at + 1);
    let Some((first, rest)) = words[start..].split_first() else { return Some(Vec::new()) };
    let first = first.to_str()?.to_ascii_lowercase();
    let mut leading: Vec<&str> = vec!["nomad"];
    match first.as_str() {
        "if" => return Some(["nomad", "kv", "get"].map(OsString::from).to_vec()),
        "help" => {}
        option if option.starts_with('-') => leading.push(option),
        command => {
            leading = implied_words(tree, command)?.to_vec();
            leading.push(command);
        }
    }
    Some(leading.into_iter().map(OsString::from).chain(rest.iter().cloned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_kind_depends_on_position() {
        let tree = crate::command();
        for (text, start, command) in [
            ("", 0, Some("")),
            ("ge", 0, Some("")),
            ("get /a", 4, Some("nomad kv get")),
            ("put /a b", 7, Some("nomad kv put /a")),
            ("get /a; pu", 8, Some("")),
            ("range a b", 8, Some("nomad range a")),
            ("if /a == 1 then in", 16, Some("")),
            ("if exists /a then del /b", 22, Some("nomad kv del")),
            ("get 'a", 4, Some("nomad kv get")),
            ("nomad job undo ", 15, Some("nomad job undo")),
            ("select a", 7, None),
        ] {
            let partial = PartialLine::new(text);
            let found = arguments(&tree, &partial.words).map(|args| args.join(std::ffi::OsStr::new(" ")));
            assert_eq!((partial.start, found), (start, command.map(OsString::from)), "{text}");
        }
    }
}
