//! The keys that a command can access besides those that its arguments name in the selected database: the ranges of
//! key patterns, and a destination in another database.
//!
//! They follow from the arguments alone, so they are authorized before the command runs, whatever keys exist.

use bytes::Bytes;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::requests::glob;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::is_keyword;
use crate::command_table::Command;
use crate::error_replies::{NOT_AN_INTEGER, SYNTAX};
use crate::values::sort;

/// Where `MOVE` or `COPY` writes.
pub struct Destination<'a> {
    pub database: Database,
    pub name: &'a Bytes,
    pub replaces: bool,
}

impl Destination<'_> {
    /// Parses `MOVE key db` or `COPY source destination [DB db] [REPLACE]`.
    pub fn parse(command: Command, args: &[Bytes], selected: Database) -> Result<Destination<'_>, Reply> {
        if command == Command::Move {
            return Ok(Destination { database: parse_database(&args[2])?, name: &args[1], replaces: false });
        }
        let mut destination = Destination { database: selected, name: &args[2], replaces: false };
        let mut options = args[3..].iter();
        while let Some(option) = options.next() {
            match &option.to_ascii_uppercase()[..] {
                b"REPLACE" => destination.replaces = true,
                b"DB" => {
                    destination.database =
                        parse_database(options.next().ok_or_else(|| Reply::error(SYNTAX))?)?
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        Ok(destination)
    }
}

fn parse_database(text: &[u8]) -> Result<Database, Reply> {
    let number = parse_integer(text).ok_or_else(|| Reply::error(NOT_AN_INTEGER))?;
    if i32::try_from(number).is_err() {
        let (min, max) = (i32::MIN, i32::MAX);
        return Err(Reply::error(format!("ERR value is out of range, value must between {min} and {max}")));
    }
    u8::try_from(number)
        .ok()
        .and_then(Database::new)
        .ok_or_else(|| Reply::error("ERR DB index is out of range"))
}

/// The ranges of a command of valid arity, each with a permission that the command needs on it. For most commands
/// there are none.
pub fn ranges(command: Command, args: &[Bytes], database: Database) -> Vec<(Verb, KeyRange)> {
    match command {
        Command::Dbsize | Command::Randomkey => vec![(Verb::Read, database.range())],
        Command::Keys => vec![(Verb::Read, glob::range(database, &args[1]))],
        Command::Scan => {
            let option = args[2..].as_chunks::<2>().0.iter().rfind(|option| is_keyword(&option[0], "MATCH"));
            vec![(Verb::Read, glob::range(database, option.map_or(&b"*"[..], |option| &option[1])))]
        }
        Command::Sort | Command::SortRo => {
            // No key has a prefix that is too long or reserved.
            let ranges =
                sort::prefixes(command, args).into_iter().filter_map(|it| database.with_prefix(it).ok());
            let ranges = ranges.map(|range| range.intersection(&database.range()));
            ranges.filter(|range| !range.is_empty()).map(|range| (Verb::Read, range)).collect()
        }
        Command::Move | Command::Copy => {
            let destination = Destination::parse(command, args, database).ok();
            let key =
                destination.filter(|to| to.database != database).and_then(|to| to.database.key(to.name).ok());
            let keys = key.iter().filter(|key| !key.is_system());
            keys.flat_map(|key| [Verb::Read, Verb::Write].map(|verb| (verb, KeyRange::of(key)))).collect()
        }
        _ => Vec::new(),
    }
}
