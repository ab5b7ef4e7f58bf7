//! The binary encoding of values, expressions and partial aggregates.
//!
//! An item is a tag byte followed by its parts. Lengths and integers are LEB128 varints, and signed integers are
//! zigzag-encoded first. Protobuf is not used here because it skips what it does not know, and a shard that skipped
//! part of a filter would return wrong rows. An unknown tag is an error.
//!
//! Materialized views store values and accumulators in this encoding, so tags are never reused.

use std::collections::{BTreeMap, BTreeSet};

use prost::encoding::{decode_varint, encode_varint};

use super::aggregate::{Accumulator, State};
use super::error::DecodeError;
use super::expr::{Aggregate, AggregateKind, BinaryOp, Builtin, Case, Expr, Function, NESTING_MAX, UnaryOp};
use super::json::{DEPTH_MAX, OBJECT_WEIGHT, parse};
use super::sum::ExactSum;
use super::value::Value;

/// Planners wrap parsed expressions in a few more levels.
const EXPR_DEPTH_MAX: usize = NESTING_MAX + 8;
/// An expression can wrap a document in one list for each of its levels.
const VALUE_DEPTH_MAX: usize = DEPTH_MAX + EXPR_DEPTH_MAX;
const TRUNCATED: DecodeError = DecodeError("the input ends too early");
const UNKNOWN_TAG: DecodeError = DecodeError("unknown tag");

/// Appends items to a buffer.
#[derive(Debug, Default)]
pub struct Encoder(pub Vec<u8>);

/// Reads items from the front of a slice.
#[derive(Debug)]
pub struct Decoder<'a> {
    rest: &'a [u8],
    /// The number of values and expressions that can still be built. An item of 1 byte takes 32 or more in memory.
    items_left: usize,
}

impl Encoder {
    /// Appends an unsigned integer.
    pub fn number(&mut self, number: u64) -> &mut Encoder {
        encode_varint(number, &mut self.0);
        self
    }

    pub(super) fn tag(&mut self, tag: u8) -> &mut Encoder {
        self.0.push(tag);
        self
    }

    fn signed(&mut self, number: i64) -> &mut Encoder {
        self.number(((number << 1) ^ (number >> 63)) as u64)
    }

    fn fixed(&mut self, bytes: &[u8]) -> &mut Encoder {
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends bytes and their length.
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Encoder {
        self.number(bytes.len() as u64).fixed(bytes)
    }

    /// Appends the number of items, and then each item.
    pub fn list<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        encode: impl Fn(&mut Encoder, T) -> &mut Encoder,
    ) -> &mut Encoder {
        let items = items.into_iter();
        self.number(items.len() as u64);
        items.fold(self, encode)
    }

    /// Appends a value.
    pub fn value(&mut self, value: &Value) -> &mut Encoder {
        match value {
            Value::Null => self.tag(0),
            Value::Bool(value) => self.tag(1 + u8::from(*value)),
            Value::Int(int) => self.tag(3).signed(*int),
            Value::BigInt(digits) => self.tag(9).bytes(digits.as_bytes()),
            Value::Float(float) => self.tag(4).fixed(&float.to_le_bytes()),
            Value::Text(text) => self.tag(5).bytes(text.as_bytes()),
            Value::Bytes(bytes) => self.tag(6).bytes(bytes),
            Value::List(items) => self.tag(7).list(items, Encoder::value),
            Value::Object(fields) => {
                self.tag(8).list(fields, |out, (name, value)| out.bytes(name.as_bytes()).value(value))
            }
        }
    }

    /// Appends a partial aggregate.
    pub fn accumulator(&mut self, accumulator: &Accumulator) -> &mut Encoder {
        match &accumulator.0 {
            State::Count(count) => self.tag(0).signed(*count),
            State::Sum(sum) => {
                self.tag(1).signed(sum.terms).signed(sum.fractions).fixed(&sum.integers.to_le_bytes());
                self.list(&sum.partials, |out, partial| out.fixed(&partial.to_le_bytes()))
            }
            State::Min(value) => self.tag(2).value(value),
            State::Max(value) => self.tag(3).value(value),
            State::Collect(values) => self.tag(4).list(values, Encoder::value),
            State::Distinct(values) => self.tag(5).list(values, Encoder::value),
        }
    }

    pub(super) fn optional(&mut self, expr: Option<&Expr>) -> &mut Encoder {
        self.list(expr, Encoder::expr)
    }

    pub(super) fn aggregate(&mut self, aggregate: &Aggregate) -> &mut Encoder {
        self.tag(aggregate.kind as u8).tag(aggregate.distinct.into()).optional(aggregate.argument.as_ref())
    }

    pub(super) fn expr(&mut self, expr: &Expr) -> &mut Encoder {
        match expr {
            Expr::Literal(value) => self.tag(0).value(value),
            Expr::Field(name) => self.tag(1).bytes(name.as_bytes()),
            Expr::Key => self.tag(2),
            Expr::Document => self.tag(3),
            Expr::Tag => self.tag(4),
            Expr::Member(object, name) => self.tag(5).expr(object).bytes(name.as_bytes()),
            Expr::List(items) => self.tag(6).list(items, Encoder::expr),
            Expr::Object(fields) => {
                self.tag(7).list(fields, |out, (name, value)| out.bytes(name.as_bytes()).expr(value))
            }
            Expr::And(terms) => self.tag(8).list(terms, Encoder::expr),
            Expr::Or(terms) => self.tag(9).list(terms, Encoder::expr),
            Expr::Unary(op, operand) => self.tag(10).tag(*op as u8).expr(operand),
            Expr::Binary(op, left, right) => self.tag(11).tag(*op as u8).expr(left).expr(right),
            Expr::Call(function, arguments) => {
                self.tag(12).tag(*function as u8).list(arguments, Encoder::expr)
            }
            Expr::Case(case) => {
                self.tag(13).optional(case.operand.as_ref());
                self.list(&case.branches, |out, (when, then)| out.expr(when).expr(then)).expr(&case.otherwise)
            }
            Expr::Builtin(builtin, arguments) => {
                self.tag(14).tag(*builtin as u8).list(arguments, Encoder::expr)
            }
            // A shard cannot evaluate these on a stored row, and the decoder refuses the tag.
            Expr::Slot(_) | Expr::Aggregate(_) => self.tag(u8::MAX),
        }
    }
}

impl<'a> Decoder<'a> {
    /// Starts to read bytes that a node has encoded.
    pub fn new(bytes: &'a [u8]) -> Decoder<'a> {
        Decoder::bounded(bytes, usize::MAX)
    }

    /// Starts to read bytes that a client has sent.
    pub(super) fn bounded(bytes: &'a [u8], items_max: usize) -> Decoder<'a> {
        Decoder { rest: bytes, items_left: items_max }
    }

    fn count_items(&mut self, items: usize) -> Result<(), DecodeError> {
        let left = self.items_left.checked_sub(items);
        self.items_left = left.ok_or(DecodeError("the query and its parameters have too many parts"))?;
        Ok(())
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Fails unless all input has been read.
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.is_at_end() { Ok(()) } else { Err(DecodeError("trailing bytes")) }
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (first, rest) = self.rest.split_first_chunk().ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(*first)
    }

    pub(super) fn tag(&mut self) -> Result<u8, DecodeError> {
        self.fixed::<1>().map(|[tag]| tag)
    }

    fn choice<T: Copy>(&mut self, all: &[T]) -> Result<T, DecodeError> {
        all.get(usize::from(self.tag()?)).copied().ok_or(UNKNOWN_TAG)
    }

    /// Reads an unsigned integer.
    pub fn number(&mut self) -> Result<u64, DecodeError> {
        decode_varint(&mut self.rest).map_err(|_| DecodeError("a number is truncated or too long"))
    }

    fn signed(&mut self) -> Result<i64, DecodeError> {
        self.number().map(|number| (number >> 1) as i64 ^ -((number & 1) as i64))
    }

    fn float(&mut self) -> Result<f64, DecodeError> {
        let float = f64::from_le_bytes(self.fixed()?);
        if float.is_finite() { Ok(float) } else { Err(DecodeError("a number is not finite")) }
    }

    /// Reads bytes.
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = usize::try_from(self.number()?).map_err(|_| TRUNCATED)?;
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(bytes)
    }

    pub(super) fn text(&mut self) -> Result<String, DecodeError> {
        str::from_utf8(self.bytes()?).map(str::to_owned).map_err(|_| DecodeError("text is not UTF-8"))
    }

    /// Reads a list. No memory is reserved for the length that the input claims.
    pub fn list<T, C: FromIterator<T>>(
        &mut self,
        mut decode: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<C, DecodeError> {
        (0..self.number()?).map(|_| decode(self)).collect()
    }

    /// Reads a value.
    pub fn value(&mut self) -> Result<Value, DecodeError> {
        self.nested_value(VALUE_DEPTH_MAX)
    }

    fn nested_value(&mut self, levels: usize) -> Result<Value, DecodeError> {
        let levels = levels.checked_sub(1).ok_or(DecodeError("a value is nested too deeply"))?;
        let tag = self.tag()?;
        self.count_items(if tag == 8 { OBJECT_WEIGHT } else { 1 })?;
        Ok(match tag {
            0 => Value::Null,
            1 | 2 => Value::Bool(tag == 2),
            3 => Value::Int(self.signed()?),
            4 => Value::Float(self.float()?),
            5 => Value::Text(self.text()?),
            6 => Value::Bytes(self.bytes()?.to_vec()),
            7 => Value::List(self.list(|input| input.nested_value(levels))?),
            8 => Value::Object(
                self.list::<_, BTreeMap<_, _>>(|input| Ok((input.text()?, input.nested_value(levels)?)))?,
            ),
            9 => {
                let number = parse(self.bytes()?).ok().flatten().filter(Value::is_big_int);
                number.ok_or(DecodeError("a long integer is malformed"))?
            }
            _ => return Err(UNKNOWN_TAG),
        })
    }

    /// Reads a partial aggregate.
    pub fn accumulator(&mut self) -> Result<Accumulator, DecodeError> {
        Ok(Accumulator(match self.tag()? {
            0 => State::Count(self.signed()?),
            1 => State::Sum(ExactSum {
                terms: self.signed()?,
                fractions: self.signed()?,
                integers: i128::from_le_bytes(self.fixed()?),
                partials: self.list(Decoder::float)?,
            }),
            2 => State::Min(self.value()?),
            3 => State::Max(self.value()?),
            4 => State::Collect(self.list(Decoder::value)?),
            5 => State::Distinct(self.list::<_, BTreeSet<_>>(Decoder::value)?),
            _ => return Err(UNKNOWN_TAG),
        }))
    }

    pub(super) fn optional(&mut self) -> Result<Option<Expr>, DecodeError> {
        self.nested_optional(EXPR_DEPTH_MAX)
    }

    fn nested_optional(&mut self, levels: usize) -> Result<Option<Expr>, DecodeError> {
        self.choice(&[false, true])?.then(|| self.nested_expr(levels)).transpose()
    }

    pub(super) fn aggregate(&mut self) -> Result<Aggregate, DecodeError> {
        self.count_items(1)?;
        let (kind, distinct) = (self.choice(AggregateKind::ALL)?, self.choice(&[false, true])?);
        Ok(Aggregate { kind, distinct, argument: self.optional()? })
    }

    pub(super) fn expr(&mut self) -> Result<Expr, DecodeError> {
        self.nested_expr(EXPR_DEPTH_MAX)
    }

    fn nested_expr(&mut self, levels: usize) -> Result<Expr, DecodeError> {
        let levels = levels.checked_sub(1).ok_or(DecodeError("an expression is nested too deeply"))?;
        self.count_items(1)?;
        let operand = |input: &mut Self| input.nested_expr(levels);
        Ok(match self.tag()? {
            0 => Expr::Literal(self.value()?),
            1 => Expr::Field(self.text()?),
            2 => Expr::Key,
            3 => Expr::Document,
            4 => Expr::Tag,
            5 => Expr::Member(Box::new(operand(self)?), self.text()?),
            6 => Expr::List(self.list(operand)?),
            7 => Expr::Object(self.list(|input| Ok((input.text()?, operand(input)?)))?),
            8 => Expr::And(self.list(operand)?),
            9 => Expr::Or(self.list(operand)?),
            10 => Expr::unary(self.choice(UnaryOp::ALL)?, operand(self)?),
            11 => Expr::binary(self.choice(BinaryOp::ALL)?, operand(self)?, operand(self)?),
            12 => Expr::Call(self.choice(Function::ALL)?, self.list(operand)?),
            13 => Expr::Case(Box::new(Case {
                operand: self.nested_optional(levels)?,
                branches: self.list(|input| Ok((operand(input)?, operand(input)?)))?,
                otherwise: operand(self)?,
            })),
            14 => Expr::Builtin(self.choice(Builtin::ALL)?, self.list(operand)?),
            _ => return Err(UNKNOWN_TAG),
        })
    }
}
