//! `SORT` and `SORT_RO`: sorts the elements of a list, set or sorted set, optionally by the values of other keys.
//!
//! A pattern such as `user:*->name` denotes a key, or a field of a hash, for each element. All those keys start with
//! the pattern's prefix, so permissions are checked on the prefix before the command runs ([`prefixes`]).

use std::ops::Range;

use bytes::Bytes;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::{Collection, End, Kind};
use nodenomad_resp::number::parse_score;
use nodenomad_resp::reply::Reply;

use super::budget::Budget;
use crate::collections::arguments::{integer_arg, syntax_error};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer, collect_all};
use crate::command_table::Command;

/// The argument of `BY` or `GET`.
enum Pattern<'a> {
    /// `#`: the element itself.
    Element,
    /// Without a `*`, a pattern denotes nothing.
    Constant,
    Key {
        prefix: &'a [u8],
        suffix: &'a [u8],
        field: Option<Bytes>,
    },
}

#[derive(Default)]
struct Options<'a> {
    by: Option<Pattern<'a>>,
    /// `BY` has a constant pattern, so the elements keep their order.
    keeps_order: bool,
    get: Vec<Pattern<'a>>,
    /// The offset and count of `LIMIT`. A negative count means all.
    limit: Option<(i64, i64)>,
    is_descending: bool,
    is_alphabetic: bool,
    destination: Option<&'a Bytes>,
}

impl<'a> Pattern<'a> {
    fn parse(text: &'a Bytes) -> Pattern<'a> {
        let Some(star) = text.iter().position(|byte| *byte == b'*') else {
            return if text == "#" { Pattern::Element } else { Pattern::Constant };
        };
        let (prefix, rest) = (&text[..star], &text[star + 1..]);
        match rest.windows(2).position(|pair| pair == b"->").filter(|arrow| arrow + 2 < rest.len()) {
            Some(arrow) => Pattern::Key {
                prefix,
                suffix: &rest[..arrow],
                field: Some(text.slice_ref(&rest[arrow + 2..])),
            },
            None => Pattern::Key { prefix, suffix: rest, field: None },
        }
    }

    /// The value for an element. A key of another type counts as missing.
    fn value(
        &self,
        element: &Bytes,
        keys: &WriteBuffer,
        budget: &mut Budget,
    ) -> Result<Option<Bytes>, CommandError> {
        let value = match self {
            Pattern::Element => Some(element.clone()),
            Pattern::Constant => None,
            Pattern::Key { prefix, suffix, field } => {
                budget.charge(
                    prefix.len() + element.len() + suffix.len() + field.as_ref().map_or(0, Bytes::len),
                )?;
                let key = Bytes::from([*prefix, &element[..], *suffix].concat());
                match (keys.row(&key)?.map(|row| row.content), field) {
                    (Some(KeyContent::String(value)), None) => Some(value),
                    (Some(KeyContent::Collection { kind: Kind::Hash, .. }), Some(field)) => {
                        keys.open::<Hash>(&key)?.get(std::slice::from_ref(field))?.pop().flatten()
                    }
                    _ => None,
                }
            }
        };
        budget.charge(value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }
}

impl<'a> Options<'a> {
    fn parse(command: Command, args: &'a [Bytes]) -> Result<Options<'a>, CommandError> {
        let (mut options, mut rest) = (Options::default(), &args[2..]);
        while let [option, values @ ..] = rest {
            rest = values;
            match (&option.to_ascii_uppercase()[..], values) {
                (b"ASC", _) => options.is_descending = false,
                (b"DESC", _) => options.is_descending = true,
                (b"ALPHA", _) => options.is_alphabetic = true,
                (b"LIMIT", [offset, count, after @ ..]) => {
                    (options.limit, rest) = (Some((integer_arg(offset)?, integer_arg(count)?)), after);
                }
                (b"STORE", [key, after @ ..]) if command == Command::Sort => {
                    (options.destination, rest) = (Some(key), after);
                }
                (b"BY", [pattern, after @ ..]) => {
                    options.keeps_order |= !pattern.contains(&b'*');
                    (options.by, rest) = (Some(Pattern::parse(pattern)), after);
                }
                (b"GET", [pattern, after @ ..]) => {
                    options.get.push(Pattern::parse(pattern));
                    rest = after;
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    /// The positions that `LIMIT` selects among `length` results.
    fn selected(&self, length: u64) -> Range<u64> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = (offset.max(0) as u64).min(length);
        start..start.saturating_add(count.try_into().unwrap_or(u64::MAX)).min(length)
    }

    /// The positions to read from a collection with this length. Without sorting, `LIMIT` applies at once.
    fn to_read(&self, length: u64) -> Range<u64> {
        match self.selected(length) {
            _ if !self.keeps_order => 0..length,
            Range { start, end } if self.is_descending => length - end..length - start,
            selected => selected,
        }
    }

    /// The elements of a list or sorted set in their order, and those of a set in byte order.
    fn read(&self, key: &Bytes, keys: &WriteBuffer) -> Result<Vec<Bytes>, CommandError> {
        Ok(match keys.row(key)?.map(|row| row.content) {
            Some(KeyContent::Collection { kind: Kind::Set, .. }) => {
                let mut members = keys.open::<Set>(key)?.names()?;
                members.sort_unstable();
                let Range { start, end } = self.to_read(members.len() as u64);
                members.drain(start as usize..end as usize).collect()
            }
            Some(KeyContent::Collection { kind: Kind::SortedSet, .. }) => {
                let mut set: SortedSet = keys.open(key)?;
                set.range(self.to_read(set.len()))?.into_iter().map(|(member, _)| member).collect()
            }
            _ => {
                let mut list: List = keys.open(key)?;
                list.range(self.to_read(list.len()))?
            }
        })
    }

    /// Sorts the elements by their weights, and applies `LIMIT`.
    fn sort(&self, elements: Vec<Bytes>, weights: Vec<Option<Bytes>>) -> Result<Vec<Bytes>, CommandError> {
        let mut order: Vec<usize> = (0..elements.len()).collect();
        let directed = |a: &usize, b: &usize| if self.is_descending { (*b, *a) } else { (*a, *b) };
        if self.is_alphabetic {
            order.sort_by(|a, b| {
                let (a, b) = directed(a, b);
                weights[a].cmp(&weights[b])
            });
        } else {
            let numbers: Option<Vec<f64>> =
                weights.iter().map(|weight| parse_weight(weight.as_deref())).collect();
            let numbers = numbers.ok_or_else(|| {
                CommandError::reject("ERR One or more scores can't be converted into double")
            })?;
            order.sort_by(|a, b| {
                let (a, b) = directed(a, b);
                numbers[a].total_cmp(&numbers[b]).then_with(|| elements[a].cmp(&elements[b]))
            });
        }
        Ok(self.selected(order.len() as u64).map(|at| elements[order[at as usize]].clone()).collect())
    }
}

/// A missing or empty weight is 0.
fn parse_weight(text: Option<&[u8]>) -> Option<f64> {
    match text {
        None | Some([]) => Some(0.0),
        // Adding 0 turns -0 into 0, which must compare as equal.
        Some(text) => parse_score(text.trim_ascii_start()).map(|number| number + 0.0),
    }
}

/// The prefixes of the keys that the command's patterns can read.
pub fn prefixes(command: Command, args: &[Bytes]) -> Vec<&[u8]> {
    let Ok(options) = Options::parse(command, args) else { return Vec::new() };
    let prefixes = options.by.into_iter().chain(options.get).filter_map(|pattern| match pattern {
        Pattern::Key { prefix, .. } => Some(prefix),
        Pattern::Element | Pattern::Constant => None,
    });
    prefixes.collect()
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA] [STORE destination]`
pub(super) fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let (options, mut budget) = (Options::parse(command, args)?, Budget::default());
    let mut elements = options.read(&args[1], keys)?;
    if !options.keeps_order {
        let weights = match &options.by {
            Some(by) => collect_all(elements.iter().map(|element| by.value(element, keys, &mut budget)))?,
            None => elements.iter().cloned().map(Some).collect(),
        };
        elements = options.sort(elements, weights)?;
    } else if options.is_descending {
        elements.reverse();
    }
    let values = if options.get.is_empty() {
        elements.into_iter().map(Some).collect()
    } else {
        let lookups = elements.iter().flat_map(|element| options.get.iter().map(move |get| (get, element)));
        collect_all(lookups.map(|(get, element)| get.value(element, keys, &mut budget)))?
    };
    let Some(destination) = options.destination else {
        return Ok(Reply::Array(values.into_iter().map(Reply::bulk_or_nil).collect()));
    };
    let (mut list, length) = (keys.create::<List>()?, values.len());
    for value in values {
        list.push(End::Last, value.unwrap_or_default())?;
    }
    keys.replace(destination, list.finish()?);
    Ok(Reply::Integer(length as i64))
}
