//! What the shards notice about the rows of a query, from which the client derives warnings.
//!
//! If a client sends [`OBSERVE`] before its program, each page starts with its [`Observations`]. Once
//! every field has occurred, a row is checked only for type mismatches and hidden fields.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::codec::{Decoder, Encoder};
use super::error::DecodeError;
use super::expr::Expr;
use super::json;
use super::refusal::Refusal;
use super::value::Value;
use super::warning::{NAME_MAX_BYTES, WARNINGS_MAX};

/// The byte before an encoded program that requests observations. A program starts with 0 or 1.
pub const OBSERVE: u8 = 2;
/// Maximum number of a program's fields that are watched, and of the names that are kept for suggestions.
const PATHS_MAX: usize = 256;
/// While a field is missing, names are taken from this many rows of a page, and otherwise only from the first.
const SAMPLE_ROWS: u64 = 8;
/// No names are taken from a larger value, in bytes.
const SAMPLE_MAX_BYTES: usize = 64 << 10;

/// The names that lead to a field, as `address` and `city` do in `address.city`.
pub type Path = Vec<String>;

/// The observations of one or more pages of one program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observations {
    /// The number of rows that were observed.
    pub rows: u64,
    /// The program's fields that none of them had.
    pub missing: BTreeSet<Path>,
    /// Some fields that they had, including all that the program's `key` or `value` could hide.
    pub present: BTreeSet<Path>,
    /// For the message and the hint of each type mismatch, the number of rows in which it was the first.
    pub mismatches: BTreeMap<(String, String), u64>,
}

/// Collects the observations of one page.
#[derive(Debug)]
pub(super) struct Observer {
    found: Observations,
    /// What each slot of the program stands for.
    columns: Vec<Expr>,
    /// The fields that have not occurred yet, each with the slot of its first name.
    missing: Vec<(usize, Path)>,
    refusals: Vec<(Refusal, (String, &'static str), u64)>,
}

/// Returns the path of an expression that is a field or a nested field.
pub fn path_of(expr: &Expr) -> Option<Path> {
    match expr {
        Expr::Field(name) => Some(vec![name.clone()]),
        Expr::Member(object, name) => {
            let mut path = path_of(object)?;
            path.push(name.clone());
            Some(path)
        }
        _ => None,
    }
}

/// Returns the first fields that the expressions read, including those that contain a nested one.
pub fn paths_in(mut exprs: Vec<&Expr>) -> BTreeSet<Path> {
    let mut paths = BTreeSet::new();
    while paths.len() < PATHS_MAX
        && let Some(expr) = exprs.pop()
    {
        paths.extend(path_of(expr).filter(|path| path.iter().all(|name| name.len() <= NAME_MAX_BYTES)));
        exprs.extend(expr.children());
    }
    paths
}

/// Explains that `key` or `value`, in any case, could also mean the field with this name.
pub fn describe_hidden(field: &str) -> String {
    let column = field.to_ascii_lowercase();
    format!(
        "{column} is ambiguous: write \"{field}\" for the field, or {column}() for the row's whole {column}"
    )
}

fn is_column_word(name: &str) -> bool {
    name.eq_ignore_ascii_case("key") || name.eq_ignore_ascii_case("value")
}

fn follow<'a>(value: &'a Value, names: &[String]) -> Option<&'a Value> {
    names.iter().try_fold(value, |value, name| value.get(name))
}

impl Observations {
    /// Adds the observations of other rows.
    pub fn merge(&mut self, other: Observations) {
        if self.rows == 0 {
            *self = other;
        } else if other.rows > 0 {
            self.rows += other.rows;
            self.missing.retain(|path| other.missing.contains(path));
            for path in other.present {
                if self.present.len() < PATHS_MAX || matches!(&path[..], [name] if is_column_word(name)) {
                    self.present.insert(path);
                }
            }
            for (words, rows) in other.mismatches {
                if self.mismatches.len() < WARNINGS_MAX || self.mismatches.contains_key(&words) {
                    *self.mismatches.entry(words).or_default() += rows;
                }
            }
        }
    }

    /// Splits a page into its observations and the rest, which is for `Program::decode_page`.
    pub fn split_page(page: &Bytes) -> Result<(Observations, Bytes), DecodeError> {
        let mut input = Decoder::new(page);
        let observations = Observations {
            rows: input.number()?,
            missing: input.list(|input| input.list::<_, Path>(Decoder::text))?,
            present: input.list(|input| input.list::<_, Path>(Decoder::text))?,
            mismatches: input.list(|input| Ok(((input.text()?, input.text()?), input.number()?)))?,
        };
        Ok((observations, page.slice(page.len() - input.remaining()..)))
    }

    fn encode(&self) -> Encoder {
        let mut out = Encoder::default();
        out.number(self.rows);
        for paths in [&self.missing, &self.present] {
            out.list(paths, |out, path| out.list(path, |out, name| out.bytes(name.as_bytes())));
        }
        out.list(&self.mismatches, |out, ((message, hint), rows)| {
            out.bytes(message.as_bytes()).bytes(hint.as_bytes()).number(*rows)
        });
        out
    }

    fn add_present(&mut self, parent: &[String], name: &str) {
        if self.present.len() < PATHS_MAX && name.len() <= NAME_MAX_BYTES {
            self.present.insert(parent.iter().cloned().chain([name.to_owned()]).collect());
        }
    }
}

impl Observer {
    pub(super) fn new(columns: Vec<Expr>, missing: Vec<(usize, Path)>) -> Observer {
        Observer { found: Observations::default(), columns, missing, refusals: Vec::new() }
    }

    /// Notes a field that `key` or `value` hides, because the sampled rows can lack it.
    pub(super) fn add_name(&mut self, name: &str) {
        if is_column_word(name) {
            self.found.present.insert(vec![name.to_owned()]);
        }
    }

    /// Observes a row. `has_occurred` records for each slot whether a row had its field, even if that was null.
    pub(super) fn add_row(&mut self, value: &[u8], slots: &[Value], has_occurred: &[bool]) {
        self.found.rows += 1;
        self.missing
            .retain(|(slot, path)| !has_occurred[*slot] || follow(&slots[*slot], &path[1..]).is_none());
        let sample_rows = if self.missing.is_empty() { 1 } else { SAMPLE_ROWS };
        if self.found.rows > sample_rows || value.len() > SAMPLE_MAX_BYTES {
            return;
        }
        json::for_each_field(value, |name, _| self.found.add_present(&[], name));
        for (slot, path) in &self.missing {
            let parent = &path[..path.len() - 1];
            if let Some(Value::Object(fields)) =
                parent.get(1..).and_then(|names| follow(&slots[*slot], names))
            {
                fields.keys().for_each(|name| self.found.add_present(parent, name));
            }
        }
    }

    /// Counts a refusal in one of the trees that `roots` returns.
    pub(super) fn add_refusal<'a>(&mut self, refusal: Refusal, roots: impl FnOnce() -> Vec<&'a Expr>) {
        if let Some((_, _, rows)) = self.refusals.iter_mut().find(|(known, ..)| *known == refusal) {
            *rows += 1;
        } else if self.refusals.len() < WARNINGS_MAX {
            self.refusals.extend(refusal.describe(&roots(), &self.columns).map(|words| (refusal, words, 1)));
        }
    }

    /// Returns the start of the page.
    pub(super) fn finish(mut self) -> Encoder {
        self.found.missing = self.missing.into_iter().map(|(_, path)| path).collect();
        for (_, (message, hint), rows) in self.refusals {
            *self.found.mismatches.entry((message, hint.to_owned())).or_default() += rows;
        }
        self.found.encode()
    }
}
