//! Geospatial commands. A location is a member of a sorted set whose score is the geohash of its position, as in
//! Redis, so the sorted set commands work on the same keys.

mod grid;
mod shape;
mod search;

use bytes::Bytes;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{is_keyword, syntax_error};
use crate::collections::sorted_sets;
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::Command;
use grid::Position;
use search::{distance_reply, parse_position, parse_unit, position_reply};

/// Executes a geospatial command.
pub fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let (key, rest) = (&args[1], &args[2..]);
    let for_each = |found: Vec<Option<Position>>, missing: Reply, reply: fn(Position) -> Reply| {
        Reply::Array(found.into_iter().map(|position| position.map_or(missing.clone(), reply)).collect())
    };
    match command {
        Command::Geoadd => add(args, keys),
        Command::Geopos => Ok(for_each(positions(key, rest, keys)?, Reply::NilArray, position_reply)),
        Command::Geohash => {
            Ok(for_each(positions(key, rest, keys)?, Reply::Nil, |at| Reply::bulk(at.text())))
        }
        Command::Geodist => {
            let unit = match &rest[2..] {
                [] => 1.0,
                [unit] => parse_unit(unit)?,
                _ => return Err(syntax_error()),
            };
            Ok(match positions(key, &rest[..2], keys)?[..] {
                [Some(from), Some(to)] => distance_reply(shape::distance(from, to) / unit),
                _ => Reply::Nil,
            })
        }
        _ => search::run(command, args, keys),
    }
}

fn positions(
    key: &Bytes,
    members: &[Bytes],
    keys: &WriteBuffer,
) -> Result<Vec<Option<Position>>, CommandError> {
    let mut set: SortedSet = keys.open(key)?;
    set.prefetch(members)?;
    members.iter().map(|member| Ok(set.score(member)?.map(Position::from_score))).collect()
}

/// `GEOADD key [NX|XX] [CH] longitude latitude member ...`, which is translated to `ZADD`.
fn add(args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let is_option = |arg: &&Bytes| ["NX", "XX", "CH"].iter().any(|option| is_keyword(arg, option));
    let (start, locations) = args.split_at(2 + args[2..].iter().take_while(is_option).count());
    let has_option = |option| start[2..].iter().any(|arg| is_keyword(arg, option));
    if !locations.len().is_multiple_of(3) || has_option("NX") && has_option("XX") {
        return Err(syntax_error());
    }
    let mut translated = start.to_vec();
    for location in locations.chunks(3) {
        let score = parse_position(&location[0], &location[1])?.score();
        translated.extend([score.to_string().into(), location[2].clone()]);
    }
    // `ZADD` makes no random choice.
    sorted_sets::run(Command::Zadd, &translated, keys, &mut Rng::new(0))
}
