//! Stream trimming, which removes the oldest entries.

use bytes::Bytes;
use nodenomad_model::data::collection::stream::{Id, Stream};

use super::{NODE_ENTRIES, parse_id};
use crate::collections::arguments::{integer_arg, is_keyword};
use crate::collections::view::CommandError;

/// The default maximum number of entries that an approximate trim removes.
const DEFAULT_TRIM_LIMIT: u64 = 100 * NODE_ENTRIES;

/// Which entries a trim keeps.
enum TrimStrategy {
    /// `MAXLEN`: this many of the latest entries.
    MaxLen(u64),
    /// `MINID`: the entries from this ID on.
    MinId(Id),
}

/// `MAXLEN|MINID [=|~] threshold [LIMIT count]`
pub struct Trim {
    strategy: TrimStrategy,
    /// `Some` for an approximate trim (`~`), which may keep extra entries. The inner value limits the entries
    /// removed, and `None` there means no limit.
    approximate: Option<Option<u64>>,
}

/// The options of `XADD` and `XTRIM`.
pub struct TrimOptions {
    strategy: Option<TrimStrategy>,
    is_approximate: bool,
    limit: Option<u64>,
    /// Create the stream if it does not exist.
    pub creates_stream: bool,
}

impl TrimOptions {
    /// Parses the options, and also returns the remaining arguments.
    pub fn parse(args: &[Bytes]) -> Result<(TrimOptions, &[Bytes]), CommandError> {
        let mut options =
            TrimOptions { strategy: None, is_approximate: false, limit: None, creates_stream: true };
        let mut rest = args;
        loop {
            match rest {
                [name, value, ..] if is_keyword(name, "MAXLEN") || is_keyword(name, "MINID") => {
                    if options.strategy.is_some() {
                        return Err(CommandError::reject(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let has_operator = rest.len() > 2 && (value == "~" || value == "=");
                    options.is_approximate = has_operator && value == "~";
                    let value = &rest[1 + usize::from(has_operator)];
                    options.strategy = Some(match is_keyword(name, "MINID") {
                        true => TrimStrategy::MinId(parse_id(value, 0)?),
                        false => TrimStrategy::MaxLen(non_negative_arg(value, "MAXLEN")?),
                    });
                    rest = &rest[2 + usize::from(has_operator)..];
                }
                [name, value, ..] if is_keyword(name, "LIMIT") => {
                    options.limit = Some(non_negative_arg(value, "LIMIT")?);
                    rest = &rest[2..];
                }
                [name, ..] if is_keyword(name, "NOMKSTREAM") => {
                    options.creates_stream = false;
                    rest = &rest[1..];
                }
                _ => return Ok((options, rest)),
            }
        }
    }

    /// The requested trim, if any. Call this after parsing the entry ID, because an invalid ID must be
    /// reported first.
    pub fn trim(self) -> Result<Option<Trim>, CommandError> {
        let reason = match (&self.strategy, self.limit) {
            (None, Some(1..)) => "without specifying a trimming strategy",
            (Some(_), Some(_)) if !self.is_approximate => "without the special ~ option",
            _ => {
                let approximate = self.is_approximate.then_some(match self.limit {
                    None => Some(DEFAULT_TRIM_LIMIT),
                    Some(0) => None,
                    limit => limit,
                });
                return Ok(self.strategy.map(|strategy| Trim { strategy, approximate }));
            }
        };
        Err(CommandError::reject(format!("ERR syntax error, LIMIT cannot be used {reason}")))
    }
}

impl Trim {
    /// The number of oldest entries to remove from the stream.
    pub fn count(&self, stream: &mut Stream) -> Result<u64, CommandError> {
        let length = stream.len();
        let excess = match self.strategy {
            TrimStrategy::MaxLen(count) => length.saturating_sub(count),
            TrimStrategy::MinId(id) => stream.below(id)?,
        };
        Ok(match self.approximate {
            None => excess,
            Some(max) => {
                // Like Redis, remove only whole nodes. The stream's last node may be smaller than the others.
                let whole_nodes =
                    |count: u64| if count == length { count } else { count - count % NODE_ENTRIES };
                let max = max.unwrap_or(u64::MAX);
                if excess <= max { whole_nodes(excess) } else { max - max % NODE_ENTRIES }
            }
        })
    }
}

fn non_negative_arg(arg: &Bytes, name: &str) -> Result<u64, CommandError> {
    let number = u64::try_from(integer_arg(arg)?);
    number.map_err(|_| CommandError::reject(format!("ERR The {name} argument must be >= 0.")))
}
