//! The error for a subcommand that matched none of its command's forms.

use bytes::Bytes;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::is_keyword;
use crate::error_replies::wrong_arity;

/// The error for a subcommand that is unknown, or is among `known` and has the wrong number of arguments.
pub fn wrong_subcommand(command: &str, known: &[&str], subcommand: &Bytes) -> Reply {
    match known.iter().find(|name| is_keyword(subcommand, name)) {
        Some(name) => wrong_arity(&format!("{command}|{name}")),
        None => Reply::unknown_subcommand(&command.to_uppercase(), subcommand),
    }
}
