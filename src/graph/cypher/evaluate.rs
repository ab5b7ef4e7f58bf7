//! Evaluates expressions with Cypher's three-valued logic. An overflow or a wrong type is an error.

use std::cmp::Ordering;
use std::sync::Arc;

use super::syntax::{Binary, Expr, Function, Unary};
use super::value::Value;
use crate::error::GraphError;

/// The values that an expression can refer to.
#[derive(Clone, Copy, Default)]
pub(super) struct Scope<'r> {
    pub slots: &'r [Value],
    pub aggregates: &'r [Value],
    pub columns: &'r [Value],
}

/// The maximum size of a string or list that `+` produces. Without it, a short query could multiply a large value.
pub const CONCATENATION_MAX_BYTES: usize = 4 << 20;
/// The maximum memory of the values that are computed for one row or condition. The budget of a read is checked only
/// between rows.
pub const COMPUTED_MAX_BYTES: usize = 16 << 20;

impl<'r> Scope<'r> {
    pub fn of(slots: &'r [Value]) -> Scope<'r> {
        Scope { slots, ..Scope::default() }
    }

    /// Whether a condition is true, rather than false or null.
    pub fn holds(&self, condition: &Expr) -> Result<bool, GraphError> {
        Ok(truth(&self.evaluate(condition)?)? == Some(true))
    }

    pub fn evaluate(&self, expr: &Expr) -> Result<Value, GraphError> {
        self.evaluate_in_row(expr, &mut 0)
    }

    /// Evaluates one of several expressions. `computed` is the memory of the values that they have computed so far.
    pub fn evaluate_in_row(&self, expr: &Expr, computed: &mut usize) -> Result<Value, GraphError> {
        let mut evaluate = |expr: &Expr| self.evaluate_in_row(expr, computed);
        let value = match expr {
            // These values share their memory.
            Expr::Literal(value) => return Ok(value.clone()),
            Expr::Slot(slot) => return Ok(self.slots[*slot].clone()),
            Expr::Aggregate(index) => return Ok(self.aggregates[*index].clone()),
            Expr::Column(index) => return Ok(self.columns[*index].clone()),
            Expr::List(items) => Value::List(items.iter().map(evaluate).collect::<Result<_, _>>()?),
            Expr::Map(members) => {
                let members = members.iter().map(|(name, member)| Ok((name.clone(), evaluate(member)?)));
                Value::Map(Arc::new(members.collect::<Result<_, GraphError>>()?))
            }
            Expr::Property(of, name) => property(&evaluate(of)?, name)?,
            Expr::HasLabel(of, labels) => match evaluate(of)? {
                Value::Null => Value::Null,
                Value::Vertex(vertex) => {
                    Value::Bool(vertex.label.as_ref().is_some_and(|l| labels.contains(l)))
                }
                Value::Edge(edge) => Value::Bool(labels.contains(&edge.id.edge_type)),
                other => return Err(wrong_type("a label test", "a vertex or an edge", &other)),
            },
            Expr::Unary(operator, operand) => unary(*operator, evaluate(operand)?)?,
            Expr::Binary(operator, left, right) => binary(*operator, evaluate(left)?, evaluate(right)?)?,
            Expr::Call(function, arguments) => {
                call(*function, arguments.iter().map(evaluate).collect::<Result<_, _>>()?)?
            }
        };
        *computed += value.bytes();
        if *computed > COMPUTED_MAX_BYTES {
            return Err(GraphError::Evaluation(format!(
                "the values that are computed for one row exceed {COMPUTED_MAX_BYTES} bytes"
            )));
        }
        Ok(value)
    }
}

pub(super) fn wrong_type(what: &str, expected: &str, found: &Value) -> GraphError {
    GraphError::Evaluation(format!("{what} needs {expected}, but got {}", found.type_name()))
}

pub(super) fn overflow() -> GraphError {
    GraphError::Evaluation("a number is out of range".to_owned())
}

pub(super) fn finite(float: f64) -> Result<Value, GraphError> {
    if float.is_finite() { Ok(Value::Float(float)) } else { Err(overflow()) }
}

fn truth(value: &Value) -> Result<Option<bool>, GraphError> {
    match value {
        Value::Null => Ok(None),
        Value::Bool(truth) => Ok(Some(*truth)),
        other => Err(wrong_type("a condition", "a boolean", other)),
    }
}

fn property(of: &Value, name: &str) -> Result<Value, GraphError> {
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
        (Unary::Negate, Value::Null) => Ok(Value::Null),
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
        Binary::In => match &right {
            Value::Null => None,
            Value::List(items) if items.iter().any(|item| left.equals(item) == Some(true)) => Some(true),
            Value::List(items) => items.iter().all(|item| left.equals(item).is_some()).then_some(false),
            other => return Err(wrong_type("`IN`", "a list", other)),
        },
        Binary::Index => return index(&left, &right),
        Binary::Add | Binary::Subtract | Binary::Multiply | Binary::Divide | Binary::Remainder => {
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
        (Value::Text(_), Value::Text(_)) | (Value::List(_), _) | (_, Value::List(_))
            if operator == Binary::Add =>
        {
            concatenate(left, right)
        }
        _ if is_division && right.as_float() == Some(0.0) => {
            let are_integers = matches!((&left, &right), (Value::Integer(_), Value::Integer(_)));
            let detail = if are_integers { "" } else { "; NaN and infinity are not supported" };
            Err(GraphError::Evaluation(format!("division by zero{detail}")))
        }
        (&Value::Integer(a), &Value::Integer(b)) => {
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
    Ok(match (left, right) {
        (Value::Text(a), Value::Text(b)) => Value::Text([a, b].concat().into()),
        (left, right) => Value::List([items(left), items(right)].concat().into()),
    })
}

fn call(function: Function, arguments: Vec<Value>) -> Result<Value, GraphError> {
    // Only `coalesce` has several arguments, and every function maps null to null.
    let Some(argument) = arguments.into_iter().find(|argument| !argument.is_null()) else {
        return Ok(Value::Null);
    };
    let count = |count: usize| Value::Integer(count as i64);
    let parse = |text: &str| text.trim().parse::<f64>().ok().filter(|float| float.is_finite());
    Ok(match (function, &argument) {
        (Function::Coalesce, _)
        | (Function::Properties, Value::Map(_))
        | (Function::ToInteger, Value::Integer(_))
        | (Function::ToFloat, Value::Float(_))
        | (Function::ToString, Value::Text(_)) => argument,
        (Function::Abs, Value::Integer(integer)) => {
            Value::Integer(integer.checked_abs().ok_or_else(overflow)?)
        }
        (Function::Abs, Value::Float(float)) => Value::Float(float.abs()),
        (Function::Id, Value::Vertex(vertex)) => vertex.id.as_str().into(),
        (Function::Labels, Value::Vertex(vertex)) => {
            Value::List(vertex.label.as_deref().map(Value::from).into_iter().collect())
        }
        (Function::Type, Value::Edge(edge)) => edge.id.edge_type.as_str().into(),
        (Function::Properties, Value::Vertex(vertex)) => Value::from_properties(&vertex.properties),
        (Function::Properties, Value::Edge(edge)) => Value::from_properties(&edge.properties),
        (Function::Length, Value::Path(path)) => count(path.edges.len()),
        (Function::Nodes, Value::Path(path)) => {
            Value::List(path.vertices.iter().map(|vertex| Value::Vertex(Arc::new(vertex.clone()))).collect())
        }
        (Function::Relationships, Value::Path(path)) => {
            Value::List(path.edges.iter().map(|edge| Value::Edge(Arc::new(edge.clone()))).collect())
        }
        (Function::Size, Value::List(items)) => count(items.len()),
        (Function::Size, Value::Text(text)) => count(text.chars().count()),
        (Function::ToInteger, Value::Bool(truth)) => Value::Integer(i64::from(*truth)),
        (Function::ToInteger, Value::Float(float)) => truncate(*float)?,
        (Function::ToInteger, Value::Text(text)) => match text.trim().parse() {
            Ok(integer) => Value::Integer(integer),
            Err(_) => parse(text).map(truncate).transpose()?.unwrap_or_default(),
        },
        (Function::ToFloat, Value::Integer(integer)) => Value::Float(*integer as f64),
        (Function::ToFloat, Value::Text(text)) => parse(text).map(Value::Float).unwrap_or_default(),
        (Function::ToString, Value::Bool(truth)) => Value::Text(truth.to_string().into()),
        (Function::ToString, Value::Integer(integer)) => Value::Text(integer.to_string().into()),
        (Function::ToString, Value::Float(float)) => Value::Text(format!("{float:?}").into()),
        (Function::ToLower, Value::Text(text)) => Value::Text(text.to_lowercase().into()),
        (Function::ToUpper, Value::Text(text)) => Value::Text(text.to_uppercase().into()),
        _ => {
            let (name, found) = (function.name(), argument.type_name());
            return Err(GraphError::Evaluation(format!("`{name}` cannot be applied to {found}")));
        }
    })
}

fn truncate(float: f64) -> Result<Value, GraphError> {
    i64::try_from(float as i128).map(Value::Integer).map_err(|_| overflow())
}
