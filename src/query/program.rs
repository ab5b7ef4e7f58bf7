//! The program that a shard runs over the rows of a scan, and the page of results that it returns.
//!
//! Before the first row, each column that the program uses is assigned a slot. For each row, one pass over the JSON
//! text finds the fields of those slots, and only these fields are parsed. A program that uses no column does
//! not look at the values at all.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::aggregate::{Grouping, Groups, evaluate_all};
use super::budget::WorkBudget;
use super::codec::{Decoder, Encoder};
use super::error::{DecodeError, EvalError};
use super::expr::{Builtin, Expr, Function};
use super::json;
use super::observations::{Observer, paths_in};
use super::value::Value;
use super::verbatim::VerbatimColumns;

const KEY_SLOT: usize = 0;
const DOCUMENT_SLOT: usize = 1;
const TAG_SLOT: usize = 2;
const FIRST_FIELD_SLOT: usize = 3;
/// Maximum number of expressions and values in a program. The longest text with the largest parameters has fewer.
const PROGRAM_ITEMS_MAX: usize = 1 << 18;

/// A filter, and what to compute from the rows that pass it. Its expressions cannot contain slots or aggregates.
#[derive(Clone, Debug)]
pub struct Program {
    /// Rows for which this is not true are skipped.
    pub filter: Option<Expr>,
    /// What is returned.
    pub output: Output,
}

/// What a scan returns.
#[derive(Clone, Debug)]
pub enum Output {
    /// For each row, its key and the values of these expressions.
    Rows(Vec<Expr>),
    /// Partial groups.
    Groups(Grouping),
}

/// A row that passed the filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedRow {
    /// The tag of the range that contains the row.
    pub tag: u64,
    /// The key as the user wrote it. It shares the buffer of its page.
    pub key: Bytes,
    /// When the key expires, in milliseconds since 1970, or `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
    /// The values of the program's expressions.
    pub values: Vec<Value>,
}

/// The results in one page: rows or groups, depending on the program.
#[derive(Clone, Debug, Default)]
pub struct PageData {
    /// The rows, in scan order.
    pub rows: Vec<ScannedRow>,
    /// The partial groups.
    pub groups: Groups,
}

/// Runs a program over rows, and collects one page of results.
#[derive(Debug)]
pub struct PageBuilder {
    /// The program, with slots in place of columns.
    program: Program,
    /// The slot of each field.
    fields: BTreeMap<String, usize>,
    verbatim: VerbatimColumns,
    uses_key: bool,
    uses_document: bool,
    slots: Vec<Value>,
    /// For each slot of a field, whether any row had the field.
    has_occurred: Vec<bool>,
    observer: Option<Observer>,
    rows: Encoder,
    /// The memory that the values of the rows take once they are decoded.
    rows_memory: usize,
    work: usize,
    groups: Groups,
    not_json: u64,
}

impl Program {
    /// Returns the binary form.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Encoder::default();
        out.optional(self.filter.as_ref());
        match &self.output {
            Output::Rows(columns) => out.tag(0).list(columns, Encoder::expr),
            Output::Groups(grouping) => {
                out.tag(1).list(&grouping.by, Encoder::expr).list(&grouping.aggregates, Encoder::aggregate)
            }
        };
        out.0
    }

    /// Parses the binary form.
    pub fn decode(bytes: &[u8]) -> Result<Program, DecodeError> {
        let mut input = Decoder::bounded(bytes, PROGRAM_ITEMS_MAX);
        let filter = input.optional()?;
        let output = match input.tag()? {
            0 => Output::Rows(input.list(Decoder::expr)?),
            1 => Output::Groups(Grouping {
                by: input.list(Decoder::expr)?,
                aggregates: input.list(Decoder::aggregate)?,
            }),
            _ => return Err(DecodeError("unknown output")),
        };
        input.finish().map(|()| Program { filter, output })
    }

    /// Parses a page that a [`PageBuilder`] built with this program.
    pub fn decode_page(&self, page: &Bytes) -> Result<PageData, DecodeError> {
        let (mut input, mut data) = (Decoder::new(page), PageData::default());
        let values = |input: &mut Decoder<'_>, count: usize| -> Result<Vec<Value>, DecodeError> {
            (0..count).map(|_| input.value()).collect()
        };
        while !input.is_at_end() {
            match &self.output {
                Output::Rows(columns) => {
                    let (tag, key) = (input.number()?, page.slice_ref(input.bytes()?));
                    let expires_at_ms = Some(input.number()?).filter(|ms| *ms != 0);
                    let values = values(&mut input, columns.len())?;
                    data.rows.push(ScannedRow { tag, key, expires_at_ms, values });
                }
                Output::Groups(grouping) => {
                    let keys = values(&mut input, grouping.by.len())?;
                    let group = grouping.aggregates.iter().map(|_| input.accumulator());
                    let group = group.collect::<Result<_, _>>()?;
                    data.groups.insert(keys, group).map_err(|_| DecodeError("inconsistent groups"))?;
                }
            }
        }
        Ok(data)
    }

    /// Estimates the bytes of memory that the program occupies.
    pub fn size(&self) -> usize {
        self.exprs().into_iter().map(Expr::size).sum()
    }

    /// Returns false if even a short form of this program can take long on a small row.
    pub fn has_linear_cost(&self) -> bool {
        let multiplies = |expr: &Expr| {
            matches!(
                expr,
                Expr::Call(Function::Like | Function::Replace | Function::ToString, _)
                    | Expr::Builtin(Builtin::ConcatWs | Builtin::GroupConcat | Builtin::ToChar, _)
            )
        };
        self.exprs().into_iter().all(|expr| expr.find(&multiplies).is_none())
    }

    /// Whether the program calls a [`Builtin`].
    pub fn has_builtins(&self) -> bool {
        self.exprs().into_iter().any(|expr| expr.find(&|part| matches!(part, Expr::Builtin(..))).is_some())
    }

    /// Returns all expressions.
    #[doc(hidden)]
    pub fn exprs(&self) -> Vec<&Expr> {
        let outputs: Vec<&Expr> = match &self.output {
            Output::Rows(columns) => columns.iter().collect(),
            Output::Groups(Grouping { by, aggregates }) => {
                by.iter().chain(aggregates.iter().filter_map(|a| a.argument.as_ref())).collect()
            }
        };
        self.filter.iter().chain(outputs).collect()
    }

    /// Returns all expressions, for modification.
    #[doc(hidden)]
    pub fn exprs_mut(&mut self) -> Vec<&mut Expr> {
        let outputs: Vec<&mut Expr> = match &mut self.output {
            Output::Rows(columns) => columns.iter_mut().collect(),
            Output::Groups(Grouping { by, aggregates }) => {
                by.iter_mut().chain(aggregates.iter_mut().filter_map(|a| a.argument.as_mut())).collect()
            }
        };
        self.filter.iter_mut().chain(outputs).collect()
    }
}

impl PageBuilder {
    /// Starts an empty page.
    pub fn new(mut program: Program) -> PageBuilder {
        let verbatim = match &mut program.output {
            Output::Rows(columns) => VerbatimColumns::take(columns),
            Output::Groups(_) => VerbatimColumns::default(),
        };
        let (mut fields, mut is_used) = (BTreeMap::new(), [false; FIRST_FIELD_SLOT]);
        for expr in program.exprs_mut() {
            expr.rewrite(&mut |expr| {
                let slot = match expr {
                    Expr::Key => KEY_SLOT,
                    Expr::Document => DOCUMENT_SLOT,
                    Expr::Tag => TAG_SLOT,
                    Expr::Field(name) => {
                        let next = FIRST_FIELD_SLOT + fields.len();
                        return Some(Expr::Slot(*fields.entry(name.clone()).or_insert(next)));
                    }
                    _ => return None,
                };
                is_used[slot] = true;
                Some(Expr::Slot(slot))
            });
        }
        PageBuilder {
            program,
            slots: vec![Value::Null; FIRST_FIELD_SLOT + fields.len()],
            has_occurred: vec![false; FIRST_FIELD_SLOT + fields.len()],
            observer: None,
            fields,
            verbatim,
            uses_key: is_used[KEY_SLOT],
            uses_document: is_used[DOCUMENT_SLOT],
            rows: Encoder::default(),
            rows_memory: 0,
            work: 0,
            groups: Groups::default(),
            not_json: 0,
        }
    }

    /// Starts an empty page that begins with its [`Observations`](crate::Observations).
    #[doc(hidden)]
    pub fn observing(program: Program) -> PageBuilder {
        let paths = paths_in(program.exprs());
        let builder = PageBuilder::new(program);
        let mut columns = vec![Expr::Tag; builder.slots.len()];
        columns[KEY_SLOT] = Expr::Key;
        columns[DOCUMENT_SLOT] = Expr::Document;
        builder.fields.iter().for_each(|(name, slot)| columns[*slot] = Expr::Field(name.clone()));
        let missing = paths.into_iter().map(|path| (builder.fields[&path[0]], path)).collect();
        PageBuilder { observer: Some(Observer::new(columns, missing)), ..builder }
    }

    /// Runs the program on one row. Returns whether the row passed the filter.
    pub fn add(
        &mut self,
        tag: u64,
        key: &[u8],
        value: &[u8],
        expires_at_ms: Option<u64>,
    ) -> Result<bool, EvalError> {
        self.slots[TAG_SLOT] = Value::Int(tag as i64);
        if self.uses_key {
            self.slots[KEY_SLOT] = Value::from_bytes(key);
        }
        if self.uses_document {
            self.slots[DOCUMENT_SLOT] = Value::from_stored(value)?;
        }
        if !self.fields.is_empty() {
            self.extract_fields(value)?;
        } else if let Some(observer) = self.observer.as_mut().filter(|_| self.uses_key || self.uses_document)
        {
            json::for_each_field(value, |name, _| observer.add_name(name));
        }
        let mut budget = WorkBudget::default();
        let passes = match &self.program.filter {
            Some(filter) => filter.condition(&self.slots, &mut budget)? == Some(true),
            None => true,
        };
        match &self.program.output {
            _ if !passes => {}
            Output::Rows(columns) => {
                let mut values = evaluate_all(columns, &self.slots, &mut budget)?;
                self.rows_memory += values.iter().map(Value::size).sum::<usize>();
                self.verbatim.apply(value, &mut values, &mut budget)?;
                self.rows.number(tag).bytes(key).number(expires_at_ms.unwrap_or(0));
                values.iter().fold(&mut self.rows, Encoder::value);
            }
            Output::Groups(grouping) => self.groups.add(grouping, &self.slots, &mut budget)?,
        }
        if let Some(observer) = &mut self.observer {
            observer.add_row(value, &self.slots, &self.has_occurred);
            if let Some(refusal) = budget.refusal {
                observer.add_refusal(refusal, || self.program.exprs());
            }
        }
        self.work += budget.spent();
        Ok(passes)
    }

    fn extract_fields(&mut self, value: &[u8]) -> Result<(), EvalError> {
        self.slots[FIRST_FIELD_SLOT..].fill(Value::Null);
        let (mut result, mut values) = (Ok(()), 0);
        let is_json = json::for_each_field(value, |name, text| {
            if let Some(observer) = &mut self.observer {
                observer.add_name(name);
            }
            if let Some(slot) = self.fields.get(name) {
                self.has_occurred[*slot] = true;
                match json::parse_part(text, &mut values) {
                    Ok(value) => self.slots[*slot] = value.unwrap_or_default(),
                    Err(error) => result = Err(error),
                }
            }
        });
        if !is_json {
            self.slots[FIRST_FIELD_SLOT..].fill(Value::Null);
            self.not_json += 1;
        }
        result
    }

    /// The approximate size of the results so far, in bytes.
    pub fn size(&self) -> usize {
        self.rows.0.len() + self.groups.size()
    }

    /// The approximate memory that the results so far take once they are decoded, in bytes.
    pub fn decoded_size(&self) -> usize {
        self.rows_memory + self.groups.size()
    }

    /// Returns the bytes that expressions have built or read since the last call.
    pub fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    /// The number of groups so far.
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// The number of rows whose fields were needed but whose value was not JSON.
    pub fn not_json(&self) -> u64 {
        self.not_json
    }

    /// Returns the page, for [`Program::decode_page`].
    pub fn finish(self) -> Bytes {
        let mut out = self.rows;
        if let Some(observer) = self.observer {
            out.0.splice(..0, observer.finish().0);
        }
        for (keys, group) in self.groups.iter() {
            group.iter().fold(keys.iter().fold(&mut out, Encoder::value), Encoder::accumulator);
        }
        out.0.into()
    }
}
