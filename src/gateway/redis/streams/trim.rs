//! Trims of streams: what goes at the beginning.

use bytes::Bytes;

use super::super::arguments::{is, whole};
use super::super::view::Halt;
use super::{NODE_ENTRIES, parse_id};
use nodenomad_model::collection::stream::{Id, Stream};

/// Entries that one trim removes at most, where it need not be exact and is not told how many.
const REMOVED_USUAL: u64 = 100 * NODE_ENTRIES;

/// What is to stay of a stream.
enum Kept {
    /// So many of the latest entries.
    Latest(u64),
    /// Those from this id on.
    From(Id),
}

/// `MAXLEN|MINID [=|~] threshold [LIMIT count]`
pub struct Trim {
    kept: Kept,
    /// It may leave some more than it was told. Then it removes this many at most; `None`: all.
    about: Option<Option<u64>>,
}

/// The options of `XADD` and `XTRIM`.
pub struct Options {
    kept: Option<Kept>,
    is_about: bool,
    limit: Option<u64>,
    /// A stream that is not there is made.
    pub makes_stream: bool,
}

impl Options {
    /// Reads them, and tells what follows.
    pub fn parse(words: &[Bytes]) -> Result<(Options, &[Bytes]), Halt> {
        let mut options = Options { kept: None, is_about: false, limit: None, makes_stream: true };
        let mut rest = words;
        loop {
            match rest {
                [name, value, ..] if is(name, "MAXLEN") || is(name, "MINID") => {
                    if options.kept.is_some() {
                        return Err(Halt::refuse(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let has_mark = rest.len() > 2 && (value == "~" || value == "=");
                    options.is_about = has_mark && value == "~";
                    let value = &rest[1 + usize::from(has_mark)];
                    options.kept = Some(match is(name, "MINID") {
                        true => Kept::From(parse_id(value, 0)?),
                        false => Kept::Latest(not_negative(value, "MAXLEN")?),
                    });
                    rest = &rest[2 + usize::from(has_mark)..];
                }
                [name, value, ..] if is(name, "LIMIT") => {
                    options.limit = Some(not_negative(value, "LIMIT")?);
                    rest = &rest[2..];
                }
                [name, ..] if is(name, "NOMKSTREAM") => {
                    options.makes_stream = false;
                    rest = &rest[1..];
                }
                _ => return Ok((options, rest)),
            }
        }
    }

    /// The trim that they ask for, if any. To be asked once the id has been looked at, which comes first.
    pub fn trim(self) -> Result<Option<Trim>, Halt> {
        let because = match (&self.kept, self.limit) {
            (None, Some(1..)) => "without specifying a trimming strategy",
            (Some(_), Some(_)) if !self.is_about => "without the special ~ option",
            _ => {
                let about = self.is_about.then_some(match self.limit {
                    None => Some(REMOVED_USUAL),
                    Some(0) => None,
                    limit => limit,
                });
                return Ok(self.kept.map(|kept| Trim { kept, about }));
            }
        };
        Err(Halt::refuse(format!("ERR syntax error, LIMIT cannot be used {because}")))
    }
}

impl Trim {
    /// Tells how many entries went.
    pub fn run(&self, stream: &mut Stream) -> Result<u64, Halt> {
        let length = stream.len();
        let over = match self.kept {
            Kept::Latest(count) => length.saturating_sub(count),
            Kept::From(id) => stream.below(id)?,
        };
        let gone = match self.about {
            None => over,
            Some(most) => {
                // Only what Redis keeps together goes together; the last such part may be smaller.
                let whole = |count: u64| if count == length { count } else { count - count % NODE_ENTRIES };
                let most = most.unwrap_or(u64::MAX);
                if over <= most { whole(over) } else { most - most % NODE_ENTRIES }
            }
        };
        if gone > 0 {
            stream.remove(0..gone)?;
        }
        Ok(gone)
    }
}

fn not_negative(word: &Bytes, name: &str) -> Result<u64, Halt> {
    let number = u64::try_from(whole(word)?);
    number.map_err(|_| Halt::refuse(format!("ERR The {name} argument must be >= 0.")))
}
