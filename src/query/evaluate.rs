//! A tree-walking evaluator. It borrows fields and constants, so a comparison allocates nothing.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::budget::WorkBudget;
use super::error::EvalError;
use super::expr::{BinaryOp, Builtin, Case, Expr, Function, UnaryOp};
use super::functions;
use super::operators;
use super::refusal::{Fault, type_in_words};
use super::value::Value;

/// The budget of [`Expr::constant`], in bytes. It is small, because a planner keeps the constants of many conditions.
const CONSTANT_WORK_BYTES: usize = 16 << 10;

/// The row on which an expression is evaluated. Whatever a scope does not have is null.
pub trait Scope {
    /// The value of [`Expr::Field`].
    fn field(&self, name: &str) -> Option<&Value> {
        self.document()?.get(name)
    }

    /// The value of [`Expr::Slot`].
    fn slot(&self, _slot: usize) -> Option<&Value> {
        None
    }

    /// The value of [`Expr::Key`].
    fn key(&self) -> Option<&Value> {
        None
    }

    /// The value of [`Expr::Document`].
    fn document(&self) -> Option<&Value> {
        None
    }
}

/// A key with its parsed value, as a scope.
#[derive(Clone, Debug)]
pub struct StoredValue {
    /// The key.
    pub key: Value,
    /// The value.
    pub document: Value,
}

impl StoredValue {
    /// Parses a row.
    pub fn parse(key: &[u8], value: &[u8]) -> Result<StoredValue, EvalError> {
        Ok(StoredValue { key: Value::from_bytes(key), document: Value::from_stored(value)? })
    }
}

impl Scope for StoredValue {
    fn key(&self) -> Option<&Value> {
        Some(&self.key)
    }

    fn document(&self) -> Option<&Value> {
        Some(&self.document)
    }
}

/// A document without a key.
impl Scope for Value {
    fn document(&self) -> Option<&Value> {
        Some(self)
    }
}

/// Variables by name.
impl Scope for BTreeMap<String, Value> {
    fn field(&self, name: &str) -> Option<&Value> {
        self.get(name)
    }
}

/// A row of slots.
impl Scope for Vec<Value> {
    fn slot(&self, slot: usize) -> Option<&Value> {
        self.get(slot)
    }
}

impl Expr {
    /// Evaluates the expression on a row.
    pub fn evaluate<'a>(&'a self, scope: &'a dyn Scope) -> Result<Cow<'a, Value>, EvalError> {
        self.evaluate_within(scope, &mut WorkBudget::default())
    }

    /// Evaluates one of several expressions that share the budget of a row.
    pub fn evaluate_within<'a>(
        &'a self,
        scope: &'a dyn Scope,
        budget: &mut WorkBudget,
    ) -> Result<Cow<'a, Value>, EvalError> {
        Evaluator { scope, budget }.evaluate(self)
    }

    /// Returns whether the expression is true for a row. Null and values of other types are not true.
    pub fn is_true(&self, scope: &dyn Scope) -> Result<bool, EvalError> {
        Ok(self.evaluate(scope)?.as_bool() == Some(true))
    }

    /// Evaluates a condition. A value that is not a boolean is unknown, like null.
    pub(super) fn condition(
        &self,
        scope: &dyn Scope,
        budget: &mut WorkBudget,
    ) -> Result<Option<bool>, EvalError> {
        Evaluator { scope, budget }.condition(self)
    }

    /// Returns the value of an expression that does not depend on a row, unless its evaluation fails or is expensive.
    pub fn constant(&self) -> Option<Value> {
        let is_unbound = self.find(&|expr| matches!(expr, Expr::Slot(_)) || Builtin::Now.is(expr)).is_some();
        if is_unbound || self.first_column().is_some() {
            return None;
        }
        let mut budget = WorkBudget::new(CONSTANT_WORK_BYTES, CONSTANT_WORK_BYTES);
        self.evaluate_within(&Value::Null, &mut budget).ok().map(Cow::into_owned)
    }
}

struct Evaluator<'a, 'b> {
    scope: &'a dyn Scope,
    budget: &'b mut WorkBudget,
}

fn or_null(value: Option<&Value>) -> Cow<'_, Value> {
    value.map_or(Cow::Owned(Value::Null), Cow::Borrowed)
}

impl<'a> Evaluator<'a, '_> {
    fn evaluate(&mut self, expr: &'a Expr) -> Result<Cow<'a, Value>, EvalError> {
        let computed = match expr {
            Expr::Literal(value) => return Ok(Cow::Borrowed(value)),
            Expr::Field(name) => return Ok(or_null(self.scope.field(name))),
            Expr::Slot(slot) => return Ok(or_null(self.scope.slot(*slot))),
            Expr::Key => return Ok(or_null(self.scope.key())),
            Expr::Document => return Ok(or_null(self.scope.document())),
            Expr::Case(case) => return self.case(case),
            Expr::Call(Function::Coalesce, arguments) => return self.coalesce(arguments),
            Expr::Aggregate(_) => return Err(EvalError::Aggregate),
            // A scan replaces the tag by a slot, and nothing else has one.
            Expr::Tag => Value::Null,
            Expr::Member(object, name) => match self.evaluate(object)? {
                Cow::Borrowed(object) => return Ok(or_null(object.get(name))),
                Cow::Owned(object) => object.get(name).cloned().unwrap_or_default(),
            },
            Expr::List(items) => Value::List(items.iter().map(|e| self.copy(e)).collect::<Result<_, _>>()?),
            Expr::Object(fields) => {
                let fields = fields.iter().map(|(name, e)| self.copy(e).map(|value| (name.clone(), value)));
                Value::Object(fields.collect::<Result<_, _>>()?)
            }
            Expr::And(terms) => self.connective(terms, false)?,
            Expr::Or(terms) => self.connective(terms, true)?,
            Expr::Unary(op, operand) => self.unary(expr, *op, operand)?,
            Expr::Binary(op, left, right) => self.binary(expr, *op, left, right)?,
            Expr::Call(function, arguments) => {
                self.call(expr, arguments, |values, budget| functions::call(*function, values, budget))?
            }
            Expr::Builtin(builtin, arguments) => {
                self.call(expr, arguments, |values, budget| builtin.apply(values, budget))?
            }
        };
        self.budget.build(computed.size())?;
        Ok(Cow::Owned(computed))
    }

    /// Evaluates a value that an operator or a function is about to read.
    fn operand(&mut self, expr: &'a Expr) -> Result<Cow<'a, Value>, EvalError> {
        let value = self.evaluate(expr)?;
        self.budget.read(value.size())?;
        Ok(value)
    }

    /// Evaluates an element of a list or an object, and pays for the copy before making it.
    fn copy(&mut self, expr: &'a Expr) -> Result<Value, EvalError> {
        let value = self.evaluate(expr)?;
        self.budget.build(value.size())?;
        Ok(value.into_owned())
    }

    fn condition(&mut self, expr: &'a Expr) -> Result<Option<bool>, EvalError> {
        let value = self.evaluate(expr)?;
        if !matches!(*value, Value::Null | Value::Bool(_)) {
            self.budget.refuse(expr, Fault::Condition(type_in_words(&value)));
        }
        Ok(value.as_bool())
    }

    /// Returns the result of an operation, and records whether it is null because of its operands' types.
    fn checked(&mut self, expr: &Expr, operands: &[&Value], result: Value) -> Value {
        if result.is_null()
            && let Some(fault) = Fault::of_operands(expr, operands)
        {
            self.budget.refuse(expr, fault);
        }
        result
    }

    fn unary(&mut self, expr: &Expr, op: UnaryOp, operand: &'a Expr) -> Result<Value, EvalError> {
        let earlier = self.budget.refusal;
        let operand = self.evaluate(operand)?;
        // `date(at) IS NULL` selects the values that the function does not accept.
        if matches!(op, UnaryOp::IsNull | UnaryOp::IsNotNull) {
            self.budget.refusal = earlier;
        }
        let result = operators::unary(op, &operand)?;
        Ok(self.checked(expr, &[&*operand], result))
    }

    fn binary(
        &mut self,
        expr: &Expr,
        op: BinaryOp,
        left: &'a Expr,
        right: &'a Expr,
    ) -> Result<Value, EvalError> {
        let left = self.operand(left)?;
        let right = self.operand(right)?;
        let result = operators::binary(op, &left, &right)?;
        Ok(self.checked(expr, &[&*left, &*right], result))
    }

    /// Evaluates AND or OR from left to right, up to the first term that equals `decisive`.
    fn connective(&mut self, terms: &'a [Expr], decisive: bool) -> Result<Value, EvalError> {
        let mut result = Value::Bool(!decisive);
        for term in terms {
            match self.condition(term)? {
                Some(value) if value == decisive => return Ok(Value::Bool(decisive)),
                Some(_) => {}
                None => result = Value::Null,
            }
        }
        Ok(result)
    }

    fn call(
        &mut self,
        expr: &'a Expr,
        arguments: &'a [Expr],
        function: impl FnOnce(&[&Value], &mut WorkBudget) -> Result<Value, EvalError>,
    ) -> Result<Value, EvalError> {
        let values = arguments.iter().map(|e| self.operand(e)).collect::<Result<Vec<_>, _>>()?;
        let values: Vec<&Value> = values.iter().map(|value| &**value).collect();
        let result = function(&values, self.budget)?;
        Ok(self.checked(expr, &values, result))
    }

    fn coalesce(&mut self, arguments: &'a [Expr]) -> Result<Cow<'a, Value>, EvalError> {
        for argument in arguments {
            let value = self.evaluate(argument)?;
            if !value.is_null() {
                return Ok(value);
            }
        }
        Ok(Cow::Owned(Value::Null))
    }

    fn case(&mut self, case: &'a Case) -> Result<Cow<'a, Value>, EvalError> {
        let operand = match &case.operand {
            Some(operand) => self.evaluate(operand)?,
            None => Cow::Owned(Value::Bool(true)),
        };
        for (when, then) in &case.branches {
            if !operand.is_null() && self.operand(when)? == operand {
                return self.evaluate(then);
            }
        }
        self.evaluate(&case.otherwise)
    }
}
