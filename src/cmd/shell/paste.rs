//! Divides one input of the prompt, such as a paste, into its commands.
//!
//! A command ends with its line, unless it is unfinished. A query could be complete after almost any line, so it
//! continues until a semicolon or the next command.

use nodenomad_model::requests::script::COMMANDS;
use nodenomad_query::{Dialect, Parser};
use nodenomad_sql::{Parameters, Query};

use super::statement::implied_words;
use super::{SHELL_COMMANDS, is_query, is_unfinished, query_text, shell_command};

/// Returns the commands, which together are the whole input.
pub fn commands<'i>(tree: &clap::Command, input: &'i str) -> Vec<&'i str> {
    let mut commands = Vec::new();
    let mut start = 0;
    let mut end = 0;
    for line in input.split_inclusive('\n') {
        end += line.len();
        if end == input.len() || is_complete(tree, &input[start..end], &input[end..]) {
            commands.push(&input[start..end]);
            start = end;
        }
    }
    commands
}

fn is_complete(tree: &clap::Command, text: &str, rest: &str) -> bool {
    !is_unfinished(text.as_bytes())
        && (!is_query(text.as_bytes()) || ends_query(tree, &query_text(text), rest))
}

fn ends_query(tree: &clap::Command, text: &str, rest: &str) -> bool {
    // A quote or a comment is still open.
    let Ok(mut parser) = Parser::new(text, Dialect::Sql) else { return false };
    while !parser.is_at_end() && !parser.is_at(";") {
        parser.advance();
    }
    let next = rest.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    // A field can have the name of a command, but cannot follow a valid query.
    parser.is_at(";")
        || next.is_none_or(|line| starts_command(tree, line))
            && Query::parse(text, &Parameters::new()).is_ok()
}

fn starts_command(tree: &clap::Command, line: &str) -> bool {
    let word = line.split([' ', '\t', ';']).next().unwrap_or_default();
    let mut names = COMMANDS.iter().map(|(name, ..)| *name).chain(SHELL_COMMANDS.map(|(name, _)| name));
    names.any(|name| name.eq_ignore_ascii_case(word))
        || implied_words(tree, word).is_some()
        || is_query(line.as_bytes())
        || shell_command(line.as_bytes()).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paste_is_divided_into_whole_commands() {
        let cases: &[&[&str]] = &[
            &["begin\n", "if exists a then\n\tput a 'x\ny'\nend\n", "\n", "commit"],
            &["SELECT a FROM 'p'\n\nWHERE a = ';\nget'\n-- why;\nLIMIT 1; -- end\n", "pit\n"],
            &["SELECT a,\nrange\nFROM 'p'\n", "# next\n", "get a\n", "select a \\\nFROM 'p'\n", "quit"],
            &["SELECT a FROM 'p'\n# note\nWHERE a\n"],
            &["SELECT a FROM 'p'\nWHER a\ndel a\n"],
            &["SELECT a,\nstatus FROM 'p'\n", "status\n"],
        ];
        for case in cases {
            assert_eq!(commands(&crate::command(), &case.concat()), *case);
        }
    }
}
