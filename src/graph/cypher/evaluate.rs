//! Evaluates expressions with Cypher's three-valued logic. An overflow or a wrong type is an error.

use std::cmp::Ordering;
use std::sync::Arc;

use super::failures::{COMPUTED_MAX_BYTES, finite, overflow, too_much_memory, wrong_type};
use super::functions::{call, text_of};
use super::syntax::{Binary, Expr, Loop, Unary};
use super::value::Value;
use crate::budget::Meter;
use crate::error::GraphError;
use nodenomad_query::pattern::Pattern as Regex;

/// The maximum size of a string or list that `+` produces. Without it, a short query could multiply a large value.
pub const CONCATENATION_MAX_BYTES: usize = 4 << 20;
/// The maximum number of steps that the loops and regular expressions of one row or condition take. A step is about one
/// comparison of two numbers.
pub const ROW_STEPS_MAX: usize = 100_000_000;
/// The maximum nesting of the lists and maps that a query builds. It bounds the recursion over values.
pub const VALUE_DEPTH_MAX: usize = 256;
/// The steps of one operator inside a loop.
const OPERATOR_STEPS: usize = 16;
/// The steps that compiling a regular expression takes, per unit of its size.
const COMPILATION_STEPS: usize = 256;
/// The time budget is checked after this many steps.
const TIME_CHECK_STEPS: usize = 1 << 16;

/// The values that an expression can refer to.
#[derive(Clone, Copy, Default)]
pub(super) struct Scope<'r> {
    pub slots: &'r [Value],
    pub aggregates: &'r [Value],
    pub columns: &'r [Value],
    pub meter: Option<&'r Meter>,
}

/// Evaluates the expressions of one row, which share their limits.
pub(super) struct Evaluator<'r> {
    scope: Scope<'r>,
    /// The variables of the enclosing loops.
    locals: Vec<Value>,
    bytes: usize,
    steps: usize,
}

impl<'r> Scope<'r> {
    pub fn of(slots: &'r [Value], meter: &'r Meter) -> Scope<'r> {
        Scope { slots, meter: Some(meter), ..Scope::default() }
    }

    pub fn evaluator(self) -> Evaluator<'r> {
        Evaluator { scope: self, locals: Vec::new(), bytes: 0, steps: 0 }
    }

    pub fn evaluate(self, expr: &Expr) -> Result<Value, GraphError> {
        self.evaluator().evaluate(expr)
    }

    /// Whether a condition is true, rather than false or null.
    pub fn holds(self, condition: &Expr) -> Result<bool, GraphError> {
        Ok(self.evaluator().test(condition)? == Some(true))
    }
}

impl Evaluator<'_> {
    pub fn evaluate(&mut self, expr: &Expr) -> Result<Value, GraphError> {
        let value = match expr {
            // These values share their memory.
            Expr::Literal(value) => return Ok(value.clone()),
            Expr::Slot(slot) => return Ok(self.scope.slots[*slot].clone()),
            Expr::Local(index) => return Ok(self.locals[self.locals.len() - 1 - index].clone()),
            Expr::Aggregate(index) => return Ok(self.scope.aggregates[*index].clone()),
            Expr::Column(index) => return Ok(self.scope.columns[*index].clone()),
            Expr::Case(parts) => return self.case(parts),
            Expr::List(items) => shallow(Value::List(self.all(items)?.into()))?,
            Expr::Map(members) => {
                let members = members.iter().map(|(name, member)| Ok((name.clone(), self.evaluate(member)?)));
                shallow(Value::Map(Arc::new(members.collect::<Result<_, GraphError>>()?)))?
            }
            Expr::Property(of, name) => property(&self.evaluate(of)?, name)?,
            Expr::HasLabel(of, labels) => has_label(&self.evaluate(of)?, labels)?,
            Expr::Matches(text, regex) => {
                let text = self.evaluate(text)?;
                self.is_match(&text, regex)?
            }
            Expr::Unary(operator, operand) => unary(*operator, self.evaluate(operand)?)?,
            Expr::Binary(operator, left, right) => {
                let operands = [self.evaluate(left)?, self.evaluate(right)?];
                self.binary(*operator, operands)?
            }
            Expr::Call(function, arguments) => {
                let arguments = self.all(arguments)?;
                self.read(&arguments)?;
                call(*function, arguments)?
            }
            Expr::Sql(function, arguments) => {
                let arguments = self.all(arguments)?;
                self.read(&arguments)?;
                function.call(&arguments, self.scope.meter.map(|meter| meter.snapshot_ms))?
            }
            Expr::Loop(kind, parts) => shallow(self.repeat(*kind, parts)?)?,
        };
        self.keep(&value)?;
        Ok(value)
    }

    fn all(&mut self, items: &[Expr]) -> Result<Vec<Value>, GraphError> {
        items.iter().map(|item| self.evaluate(item)).collect()
    }

    fn test(&mut self, condition: &Expr) -> Result<Option<bool>, GraphError> {
        truth(&self.evaluate(condition)?)
    }

    /// Counts the memory of a new value, and inside a loop also the work of building it.
    fn keep(&mut self, value: &Value) -> Result<(), GraphError> {
        let bytes = value.bytes();
        self.bytes += bytes;
        match self.bytes > COMPUTED_MAX_BYTES {
            true => Err(too_much_memory()),
            false if self.locals.is_empty() => Ok(()),
            false => self.charge(OPERATOR_STEPS + bytes / 16),
        }
    }

    /// Counts the work of reading operands. Outside of loops, the length of the query bounds it.
    fn read(&mut self, operands: &[Value]) -> Result<(), GraphError> {
        if self.locals.is_empty() { Ok(()) } else { self.charge(operands.iter().map(Value::steps).sum()) }
    }

    fn charge(&mut self, steps: usize) -> Result<(), GraphError> {
        let checks = self.steps / TIME_CHECK_STEPS;
        self.steps = self.steps.saturating_add(steps);
        match self.scope.meter {
            _ if self.steps > ROW_STEPS_MAX => Err(GraphError::Evaluation(format!(
                "the loops and regular expressions of one row take more than {ROW_STEPS_MAX} steps"
            ))),
            Some(meter) if self.steps / TIME_CHECK_STEPS > checks => Ok(meter.check_time()?),
            _ => Ok(()),
        }
    }

    fn is_match(&mut self, text: &Value, regex: &Regex) -> Result<Value, GraphError> {
        let Value::Text(text) = text else { return Ok(Value::Null) };
        self.charge(regex.cost(text))?;
        Ok(Value::Bool(regex.is_match(text)))
    }

    fn binary(&mut self, operator: Binary, operands: [Value; 2]) -> Result<Value, GraphError> {
        self.read(&operands[usize::from(operator == Binary::Index)..])?;
        match (operator, operands) {
            (Binary::Matches, [text, Value::Text(source)]) => {
                let regex = compile(&source).map_err(GraphError::Evaluation)?;
                self.charge(source.len() + regex.size() * COMPILATION_STEPS)?;
                self.is_match(&text, &regex)
            }
            (_, [left, right]) => binary(operator, left, right),
        }
    }

    fn case(&mut self, parts: &[Expr]) -> Result<Value, GraphError> {
        let operand = parts.len().is_multiple_of(2).then(|| self.evaluate(&parts[0])).transpose()?;
        for branch in parts[usize::from(operand.is_some())..].as_chunks::<2>().0 {
            let when = self.evaluate(&branch[0])?;
            self.read(std::slice::from_ref(&when))?;
            if operand.as_ref().map_or_else(|| truth(&when), |operand| Ok(operand.equals(&when)))?
                == Some(true)
            {
                return self.evaluate(&branch[1]);
            }
        }
        self.evaluate(&parts[parts.len() - 1])
    }

    /// Evaluates an expression for one item of a loop. Only the result outlives the iteration.
    fn iterate(&mut self, expr: &Expr, item: &Value) -> Result<Value, GraphError> {
        let bytes = self.bytes;
        self.charge(OPERATOR_STEPS)?;
        self.locals.push(item.clone());
        let value = self.evaluate(expr);
        self.locals.pop();
        self.bytes = bytes;
        value
    }

    fn repeat(&mut self, kind: Loop, parts: &[Expr]) -> Result<Value, GraphError> {
        let items = match self.evaluate(&parts[0])? {
            Value::Null => return Ok(Value::Null),
            Value::List(items) => items,
            other => return Err(wrong_type("`IN`", "a list", &other)),
        };
        if kind == Loop::Reduce {
            let mut total = self.evaluate(&parts[1])?;
            for item in items.iter() {
                self.locals.push(total);
                total = self.iterate(&parts[2], item)?;
                self.locals.pop();
            }
            return Ok(total);
        }
        let bytes = self.bytes;
        let mut results = Vec::new();
        let mut hits = 0;
        let mut is_unknown = false;
        for item in items.iter() {
            match (kind, truth(&self.iterate(&parts[1], item)?)?) {
                (Loop::Comprehension, Some(true)) => {
                    let result = self.iterate(&parts[2], item)?;
                    self.keep(&result)?;
                    results.push(result);
                }
                (_, None) => is_unknown = true,
                (Loop::Any, Some(true)) => return Ok(Value::Bool(true)),
                (Loop::All, Some(false)) | (Loop::None, Some(true)) => return Ok(Value::Bool(false)),
                (Loop::Single, Some(true)) if hits == 1 => return Ok(Value::Bool(false)),
                (_, Some(holds)) => hits += usize::from(holds),
            }
        }
        // The caller counts the list as a whole.
        self.bytes = bytes;
        Ok(match kind {
            Loop::Comprehension => Value::List(results.into()),
            _ if is_unknown => Value::Null,
            Loop::Single => Value::Bool(hits == 1),
            _ => Value::Bool(kind != Loop::Any),
        })
    }
}

pub(super) fn compile(source: &str) -> Result<Regex, String> {
    Regex::whole(source).map_err(|error| format!("invalid regular expression: {error}"))
}

fn shallow(value: Value) -> Result<Value, GraphError> {
    match value.depth() > VALUE_DEPTH_MAX {
        true => Err(GraphError::Evaluation(format!("a value has more than {VALUE_DEPTH_MAX} levels"))),
        false => Ok(value),
    }
}

fn has_label(of: &Value, labels: &[String]) -> Result<Value, GraphError> {
    match of {
        Value::Null => Ok(Value::Null),
        Value::Vertex(vertex) => {
            Ok(Value::Bool(vertex.label.as_ref().is_some_and(|own| labels.contains(own))))
        }
        Value::Edge(edge) => Ok(Value::Bool(labels.contains(&edge.id.edge_type))),
        other => Err(wrong_type("a label test", "a vertex or an edge", other)),
    }
}

fn truth(value: &Value) -> Result<Option<bool>, GraphError> {
    match value {
        Value::Null => Ok(None),
        Value::Bool(truth) => Ok(Some(*truth)),
        other => Err(wrong_type("a condition", "a boolean", other)),
    }
}

pub(super) fn property(of: &Value, name: &str) -> Result<Value, GraphError> {
    let found = match (of, name) {
        (Value::Null, _) => None,
        (Value::Vertex(vertex), "id") => Some(vertex.id.as_str().into()),
        (Value::Vertex(vertex), "label") => vertex.label.as_deref().map(Value::from),
        (Value::Vertex(vertex), _) => vertex.properties.get(name).map(Value::from),
        (Value::Edge(edge), _) => edge.properties.get(name).map(Value::from),
        (Value::Map(map), _) => map.get(name).cloned(),
        _ => return Err(wrong_type(&format!("`.{name}`"), "a vertex, an edge or a map", of)),
    };
    Ok(found.unwrap_or_default())
}

fn unary(operator: Unary, operand: Value) -> Result<Value, GraphError> {
    match (operator, operand) {
        (Unary::IsNull, operand) => Ok(Value::Bool(operand.is_null())),
        (Unary::Not, operand) => Ok(truth(&operand)?.map(|truth| !truth).into()),
        (Unary::Negate | Unary::IsVertex, Value::Null) => Ok(Value::Null),
        (Unary::IsVertex, Value::Vertex(_)) => Ok(Value::Bool(true)),
        (Unary::IsVertex, other) => Err(wrong_type("a pattern", "a vertex", &other)),
        (Unary::Negate, Value::Integer(n)) => n.checked_neg().map(Value::Integer).ok_or_else(overflow),
        (Unary::Negate, Value::Float(float)) => Ok(Value::Float(-float)),
        (Unary::Negate, other) => Err(wrong_type("`-`", "a number", &other)),
    }
}

fn binary(operator: Binary, left: Value, right: Value) -> Result<Value, GraphError> {
    let ordered = |test: fn(Ordering) -> bool| left.compare(&right).map(test);
    let on_text = |test: fn(&str, &str) -> bool| match (&left, &right) {
        (Value::Text(text), Value::Text(part)) => Some(test(text, part)),
        _ => None,
    };
    let answer = match operator {
        Binary::And | Binary::Or => {
            let (decisive, sides) = (Some(operator == Binary::Or), [truth(&left)?, truth(&right)?]);
            if sides.contains(&decisive) { decisive } else { sides[0].and(sides[1]) }
        }
        Binary::Xor => truth(&left)?.zip(truth(&right)?).map(|(a, b)| a != b),
        Binary::Equal => left.equals(&right),
        Binary::Less => ordered(Ordering::is_lt),
        Binary::LessOrEqual => ordered(Ordering::is_le),
        Binary::Greater => ordered(Ordering::is_gt),
        Binary::GreaterOrEqual => ordered(Ordering::is_ge),
        Binary::StartsWith => on_text(|text, part| text.starts_with(part)),
        Binary::EndsWith => on_text(|text, part| text.ends_with(part)),
        Binary::Contains => on_text(|text, part| text.contains(part)),
        // The evaluator has dealt with a pattern that is a string.
        Binary::Matches => None,
        Binary::In => match &right {
            Value::Null => None,
            Value::List(items) if items.iter().any(|item| left.equals(item) == Some(true)) => Some(true),
            Value::List(items) => items.iter().all(|item| left.equals(item).is_some()).then_some(false),
            other => return Err(wrong_type("`IN`", "a list", other)),
        },
        Binary::Index => return index(&left, &right),
        Binary::Add
        | Binary::Subtract
        | Binary::Multiply
        | Binary::Divide
        | Binary::Remainder
        | Binary::Power => {
            return arithmetic(operator, left, right);
        }
    };
    Ok(answer.into())
}

fn index(of: &Value, index: &Value) -> Result<Value, GraphError> {
    match (of, index) {
        (Value::Null, _) | (_, Value::Null) => Ok(Value::Null),
        (Value::List(items), &Value::Integer(at)) => {
            let at = usize::try_from(if at < 0 { at + items.len() as i64 } else { at });
            Ok(at.ok().and_then(|at| items.get(at)).cloned().unwrap_or_default())
        }
        (Value::List(_), other) => Err(wrong_type("a list index", "an integer", other)),
        (_, Value::Text(name)) => property(of, name),
        (_, other) => Err(wrong_type("a property name", "a string", other)),
    }
}

fn arithmetic(operator: Binary, left: Value, right: Value) -> Result<Value, GraphError> {
    let is_division = matches!(operator, Binary::Divide | Binary::Remainder);
    match (&left, &right) {
        (Value::Null, _) | (_, Value::Null) => Ok(Value::Null),
        (Value::Text(_) | Value::List(_), _) | (_, Value::Text(_) | Value::List(_))
            if operator == Binary::Add =>
        {
            concatenate(left, right)
        }
        _ if is_division && right.as_float() == Some(0.0) => {
            let are_integers = matches!((&left, &right), (Value::Integer(_), Value::Integer(_)));
            let detail = if are_integers { "" } else { "; NaN and infinity are not supported" };
            Err(GraphError::Evaluation(format!("division by zero{detail}")))
        }
        (&Value::Integer(a), &Value::Integer(b)) if operator != Binary::Power => {
            let result = match operator {
                Binary::Add => a.checked_add(b),
                Binary::Subtract => a.checked_sub(b),
                Binary::Multiply => a.checked_mul(b),
                Binary::Divide => a.checked_div(b),
                _ => Some(a.wrapping_rem(b)),
            };
            result.map(Value::Integer).ok_or_else(overflow)
        }
        _ => {
            let number =
                |value: &Value| value.as_float().ok_or_else(|| wrong_type("arithmetic", "numbers", value));
            let (a, b) = (number(&left)?, number(&right)?);
            finite(match operator {
                Binary::Add => a + b,
                Binary::Subtract => a - b,
                Binary::Multiply => a * b,
                Binary::Divide => a / b,
                Binary::Power => a.powf(b),
                _ => a % b,
            })
        }
    }
}

fn concatenate(left: Value, right: Value) -> Result<Value, GraphError> {
    if left.bytes() + right.bytes() > CONCATENATION_MAX_BYTES {
        return Err(GraphError::Evaluation(format!(
            "the result of `+` exceeds {CONCATENATION_MAX_BYTES} bytes"
        )));
    }
    let items = |value: Value| match value {
        Value::List(items) => items.to_vec(),
        other => vec![other],
    };
    if matches!(left, Value::List(_)) || matches!(right, Value::List(_)) {
        return shallow(Value::List([items(left), items(right)].concat().into()));
    }
    let text =
        |value: &Value| text_of(value).ok_or_else(|| wrong_type("`+`", "strings, numbers or lists", value));
    Ok(Value::Text([text(&left)?, text(&right)?].concat().into()))
}
