//! `GEOSEARCH`, `GEOSEARCHSTORE` and the older `GEORADIUS` commands. A search reads only the score ranges of at most
//! nine cells around its center.

use bytes::Bytes;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_resp::number::parse_score;
use nodenomad_resp::reply::Reply;

use super::grid::{LATITUDE_MAX, LONGITUDE_MAX, Position};
use super::shape::Shape;
use crate::collections::arguments::{float_arg, integer_arg, syntax_error};
use crate::collections::sorted_sets::ranges;
use crate::collections::view::{CommandError, WriteBuffer, collect_all};
use crate::command_table::Command;

/// With `ANY`, the number of members that are read first. Each further read is twice as large.
const FIRST_READ_MEMBERS: u64 = 128;

/// The options of a search, other than its center and shape.
#[derive(Default)]
struct Options<'a> {
    meters_per_unit: f64,
    with_distance: bool,
    with_score: bool,
    with_position: bool,
    is_descending: Option<bool>,
    count: Option<usize>,
    /// `ANY`: the search stops at `count` results, which need not be the nearest.
    takes_any: bool,
    destination: Option<&'a Bytes>,
    stores_distance: bool,
}

struct Found {
    member: Bytes,
    score: f64,
    meters: f64,
}

pub fn parse_position(longitude: &[u8], latitude: &[u8]) -> Result<Position, CommandError> {
    let (longitude, latitude) = (float_arg(longitude)?, float_arg(latitude)?);
    if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
        return Err(CommandError::reject(format!(
            "ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
        )));
    }
    Ok(Position { longitude, latitude })
}

/// The length of a unit in meters.
pub fn parse_unit(unit: &[u8]) -> Result<f64, CommandError> {
    match &unit.to_ascii_uppercase()[..] {
        b"M" => Ok(1.0),
        b"KM" => Ok(1000.0),
        b"FT" => Ok(0.3048),
        b"MI" => Ok(1609.34),
        _ => Err(CommandError::reject("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

pub fn position_reply(position: Position) -> Reply {
    Reply::Array(vec![Reply::Double(position.longitude), Reply::Double(position.latitude)])
}

pub fn distance_reply(distance: f64) -> Reply {
    Reply::bulk(format!("{distance:.4}"))
}

fn parse_length(text: &[u8], name: &str) -> Result<f64, CommandError> {
    parse_score(text).ok_or_else(|| CommandError::reject(format!("ERR need numeric {name}")))
}

/// Returns the shape and the length of its unit.
fn parse_circle(radius: &[u8], unit: &[u8]) -> Result<(Shape, f64), CommandError> {
    let radius = parse_length(radius, "radius")?;
    if radius < 0.0 {
        return Err(CommandError::reject("ERR radius cannot be negative"));
    }
    parse_unit(unit).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

fn parse_box(width: &[u8], height: &[u8], unit: &[u8]) -> Result<(Shape, f64), CommandError> {
    let (width, height) = (parse_length(width, "width")?, parse_length(height, "height")?);
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::reject("ERR height or width cannot be negative"));
    }
    parse_unit(unit).map(|unit| (Shape::Box { width: width * unit, height: height * unit }, unit))
}

/// A search in an empty set finds nothing, so any center will do.
fn position_of(member: &[u8], set: &mut SortedSet) -> Result<Position, CommandError> {
    match set.score(member)? {
        Some(score) => Ok(Position::from_score(score)),
        None if set.is_empty() => Ok(Position::default()),
        None => Err(CommandError::reject("ERR could not decode requested zset member")),
    }
}

/// Parses the arguments of any search command. A center that is given as a member is looked up in `set`.
fn parse<'a>(
    command: Command,
    args: &'a [Bytes],
    set: &mut SortedSet,
) -> Result<(Position, Shape, Options<'a>), CommandError> {
    use Command::*;
    let (mut options, mut from_position, mut from_member) = (Options::default(), None, None);
    let (mut circle, mut rectangle) = (None, None);
    let mut rest = match command {
        Georadius | GeoradiusRo => {
            from_position = Some(parse_position(&args[2], &args[3])?);
            circle = Some(parse_circle(&args[4], &args[5])?);
            &args[6..]
        }
        Georadiusbymember | GeoradiusbymemberRo => {
            from_member = Some(position_of(&args[2], set)?);
            // Redis does not validate the radius if the key is absent.
            circle = Some(if set.is_empty() {
                parse_circle(b"0", b"m")
            } else {
                parse_circle(&args[3], &args[4])
            }?);
            &args[5..]
        }
        Geosearchstore => {
            options.destination = Some(&args[1]);
            &args[3..]
        }
        _ => &args[2..],
    };
    let is_search = matches!(command, Geosearch | Geosearchstore);
    while let [option, values @ ..] = rest {
        rest = values;
        match (&option.to_ascii_uppercase()[..], values) {
            (b"WITHDIST", _) => options.with_distance = true,
            (b"WITHHASH", _) => options.with_score = true,
            (b"WITHCOORD", _) => options.with_position = true,
            (b"ANY", _) => options.takes_any = true,
            (b"ASC", _) => options.is_descending = Some(false),
            (b"DESC", _) => options.is_descending = Some(true),
            (b"COUNT", [count, after @ ..]) => {
                let count = usize::try_from(integer_arg(count)?).ok().filter(|count| *count > 0);
                options.count = Some(count.ok_or_else(|| CommandError::reject("ERR COUNT must be > 0"))?);
                rest = after;
            }
            (name @ (b"STORE" | b"STOREDIST"), [key, after @ ..])
                if matches!(command, Georadius | Georadiusbymember) =>
            {
                (options.destination, options.stores_distance, rest) =
                    (Some(key), name == b"STOREDIST", after);
            }
            (b"STOREDIST", _) if command == Geosearchstore => options.stores_distance = true,
            (b"FROMMEMBER", [member, after @ ..]) if is_search && from_position.is_none() => {
                (from_member, rest) = (Some(position_of(member, set)?), after);
            }
            (b"FROMLONLAT", [longitude, latitude, after @ ..]) if is_search && from_member.is_none() => {
                (from_position, rest) = (Some(parse_position(longitude, latitude)?), after);
            }
            (b"BYRADIUS", [radius, unit, after @ ..]) if is_search && rectangle.is_none() => {
                (circle, rest) = (Some(parse_circle(radius, unit)?), after);
            }
            (b"BYBOX", [width, height, unit, after @ ..]) if is_search && circle.is_none() => {
                (rectangle, rest) = (Some(parse_box(width, height, unit)?), after);
            }
            _ => return Err(syntax_error()),
        }
    }
    if options.destination.is_some() && options.has_details() {
        let subject = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
        return Err(CommandError::reject(format!(
            "ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        )));
    }
    let needs_one_of = |choice: &str| {
        let name = String::from_utf8_lossy(&args[0]);
        CommandError::reject(format!("ERR exactly one of {choice} can be specified for {name}"))
    };
    let center = from_position.or(from_member).ok_or_else(|| needs_one_of("FROMMEMBER or FROMLONLAT"))?;
    let (shape, meters_per_unit) = circle.or(rectangle).ok_or_else(|| needs_one_of("BYRADIUS and BYBOX"))?;
    if options.takes_any && options.count.is_none() {
        return Err(CommandError::reject("ERR the ANY argument requires COUNT argument"));
    }
    Ok((center, shape, Options { meters_per_unit, ..options }))
}

/// Finds the members in the shape, cell by cell. Stops reading when it has found `enough`.
fn find(
    set: &mut SortedSet,
    center: Position,
    shape: Shape,
    enough: Option<usize>,
) -> Result<Vec<Found>, CommandError> {
    let cells = shape.cells(center);
    let bounds = cells.iter().flat_map(|cell| [cell.scores().start, cell.scores().end]);
    let ranks = collect_all(bounds.map(|score| set.below(score, false)))?;
    let ranges = ranks.chunks(2).map(|pair| pair[0]..pair[1]);
    let within = |(member, score): (Bytes, f64)| {
        shape.distance_within(center, Position::from_score(score)).map(|meters| Found {
            member,
            score,
            meters,
        })
    };
    let Some(enough) = enough else {
        let candidates = collect_all(ranges.map(|range| set.range(range)))?;
        return Ok(candidates.into_iter().flatten().filter_map(within).collect());
    };
    let (mut found, mut read_members) = (Vec::new(), FIRST_READ_MEMBERS);
    for mut range in ranges {
        while !range.is_empty() && found.len() < enough {
            let end = range.end.min(range.start + read_members);
            found.extend(set.range(range.start..end)?.into_iter().filter_map(within));
            read_members += end - range.start;
            range.start = end;
        }
    }
    found.truncate(enough);
    Ok(found)
}

/// Executes a search command.
pub fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let (mut found, options) = {
        let mut set: SortedSet = keys.open(&args[if command == Command::Geosearchstore { 2 } else { 1 }])?;
        let (center, shape, options) = parse(command, args, &mut set)?;
        (find(&mut set, center, shape, options.count.filter(|_| options.takes_any))?, options)
    };
    match options.is_descending {
        Some(true) => found.sort_by(|a, b| b.meters.total_cmp(&a.meters)),
        None if options.count.is_none() || options.takes_any => {}
        _ => found.sort_by(|a, b| a.meters.total_cmp(&b.meters)),
    }
    found.truncate(options.count.unwrap_or(usize::MAX));
    let Some(destination) = options.destination else {
        return Ok(Reply::Array(found.into_iter().map(|found| options.reply(found)).collect()));
    };
    let scored = |Found { member, score, meters }| {
        (member, if options.stores_distance { meters / options.meters_per_unit } else { score })
    };
    ranges::store(destination, found.into_iter().map(scored).collect(), keys)
}

impl Options<'_> {
    fn has_details(&self) -> bool {
        self.with_distance || self.with_score || self.with_position
    }

    fn reply(&self, Found { member, score, meters }: Found) -> Reply {
        if !self.has_details() {
            return Reply::Bulk(member);
        }
        let parts = [
            Some(Reply::Bulk(member)),
            self.with_distance.then(|| distance_reply(meters / self.meters_per_unit)),
            self.with_score.then_some(Reply::Integer(score as i64)),
            self.with_position.then(|| position_reply(Position::from_score(score))),
        ];
        Reply::Array(parts.into_iter().flatten().collect())
    }
}
