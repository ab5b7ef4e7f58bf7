//! Marks in the definition of a command that say whether it changes data or the cluster.
//!
//! A read-only `top` runs only the commands that change nothing. An unmarked command counts as a change, unless its verb
//! is `ls`, `get` or `show`. Subcommands do not inherit a mark.

use clap::builder::{ArgExt, CommandExt};
use clap::{Arg, Command};

/// Marks a command that only reads, or an option with which a command only reads.
#[derive(Clone, Debug)]
pub struct ReadOnly;

/// Marks an option with which a read-only command makes a change.
#[derive(Clone, Debug)]
pub struct Mutating;

impl CommandExt for ReadOnly {}
impl ArgExt for ReadOnly {}
impl ArgExt for Mutating {}

/// Whether `command` can make a change if it gets the arguments that `is_given` selects.
pub fn is_change(command: &Command, is_given: impl Fn(&str) -> bool) -> bool {
    let given: Vec<&Arg> = command.get_arguments().filter(|arg| is_given(arg.get_id().as_str())).collect();
    if given.iter().any(|arg| arg.get_id() == "dry_run" || arg.get::<ReadOnly>().is_some()) {
        return false;
    }
    let reads = matches!(command.get_name(), "ls" | "get" | "show") || command.get::<ReadOnly>().is_some();
    !reads || given.iter().any(|arg| arg.get::<Mutating>().is_some())
}
