//! The scalar functions: Cypher's own, and those of SQL queries. An argument of the wrong type is an error.

use std::sync::Arc;

use super::failures::{COMPUTED_MAX_BYTES, finite, overflow, too_much_memory};
use super::value::Value;
use crate::element::Vertex;
use crate::error::GraphError;
use nodenomad_query as shared;
use nodenomad_query::{Builtin, Callable, bind_now};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Function {
    Abs,
    Coalesce,
    /// The ID of the vertex at which an edge ends. The parser adds the lookup of that vertex, as for `StartNode`.
    EndNode,
    Head,
    Id,
    IsEmpty,
    Keys,
    Labels,
    Last,
    Left,
    Length,
    LTrim,
    Nodes,
    Properties,
    Range,
    Relationships,
    Reverse,
    Right,
    RTrim,
    Sign,
    Size,
    /// `list[from..to]`.
    Slice,
    Split,
    Sqrt,
    StartNode,
    Substring,
    Tail,
    ToFloat,
    ToInteger,
    ToLower,
    ToString,
    ToUpper,
    Type,
}

pub(super) const FUNCTIONS: [(&str, Function); 32] = [
    ("abs", Function::Abs),
    ("coalesce", Function::Coalesce),
    ("endNode", Function::EndNode),
    ("head", Function::Head),
    ("id", Function::Id),
    ("isEmpty", Function::IsEmpty),
    ("keys", Function::Keys),
    ("labels", Function::Labels),
    ("last", Function::Last),
    ("left", Function::Left),
    ("length", Function::Length),
    ("lTrim", Function::LTrim),
    ("nodes", Function::Nodes),
    ("properties", Function::Properties),
    ("range", Function::Range),
    ("relationships", Function::Relationships),
    ("reverse", Function::Reverse),
    ("right", Function::Right),
    ("rTrim", Function::RTrim),
    ("sign", Function::Sign),
    ("size", Function::Size),
    ("split", Function::Split),
    ("sqrt", Function::Sqrt),
    ("startNode", Function::StartNode),
    ("substring", Function::Substring),
    ("tail", Function::Tail),
    ("toFloat", Function::ToFloat),
    ("toInteger", Function::ToInteger),
    ("toLower", Function::ToLower),
    ("toString", Function::ToString),
    ("toUpper", Function::ToUpper),
    ("type", Function::Type),
];

/// A call of one of SQL's functions, which SQL's evaluator computes.
#[derive(Clone, Debug)]
pub(super) struct SqlFunction {
    /// The name in lower case.
    name: String,
    /// The call, with argument `n` in slot `n` unless it is a constant.
    template: Arc<shared::Expr>,
}

impl Function {
    pub fn name(self) -> &'static str {
        FUNCTIONS.iter().find(|(_, function)| *function == self).map_or("[..]", |(name, _)| *name)
    }

    /// The smallest and the largest number of arguments.
    pub fn arity(self) -> (usize, usize) {
        match self {
            Function::Coalesce => (1, usize::MAX),
            Function::Left | Function::Right | Function::Split => (2, 2),
            Function::Range | Function::Substring => (2, 3),
            _ => (1, 1),
        }
    }
}

/// The constants in the template are also among the arguments, which are compared separately.
impl PartialEq for SqlFunction {
    fn eq(&self, other: &SqlFunction) -> bool {
        self.name == other.name
    }
}

impl SqlFunction {
    /// `constants` has an entry for each argument.
    pub fn new(
        name: &str,
        callable: Callable,
        constants: Vec<Option<shared::Value>>,
    ) -> Result<SqlFunction, String> {
        let name = name.to_ascii_lowercase();
        let arguments = constants.into_iter().enumerate();
        let arguments: Vec<_> = arguments
            .map(|(slot, value)| value.map_or(shared::Expr::Slot(slot), shared::Expr::Literal))
            .collect();
        let template = match name == "timestamp" && arguments.is_empty() {
            true => Builtin::EpochMs.call(vec![Builtin::Now.call(Vec::new())]),
            false => callable.call(arguments)?,
        };
        Ok(SqlFunction { name, template: Arc::new(template) })
    }

    pub fn call(&self, arguments: &[Value], now_ms: Option<u64>) -> Result<Value, GraphError> {
        let name = &self.name;
        let convert = |value: &Value| match value {
            Value::Map(_) | Value::Vertex(_) | Value::Edge(_) | Value::Path(_) => {
                Err(GraphError::Evaluation(format!("`{name}` of {} is not supported", value.type_name())))
            }
            _ => Ok(value.to_shared()),
        };
        let slots = arguments.iter().map(convert).collect::<Result<Vec<_>, _>>()?;
        let mut template = self.template.clone();
        if Builtin::Now.is_in(&template) {
            let missing = || GraphError::Evaluation("the current time is not supported here".to_owned());
            bind_now(Arc::make_mut(&mut template), now_ms.ok_or_else(missing)?);
        }
        let result = template.evaluate(&slots).map_err(|error| GraphError::Evaluation(error.to_string()))?;
        // SQL yields null for arguments that it does not accept.
        let can_be_null =
            matches!((name.as_str(), arguments), ("nullif", _) | ("toboolean", [Value::Text(_)]));
        match result.is_null() && !can_be_null && !arguments.iter().any(Value::is_null) {
            true => Err(inapplicable(name, arguments)),
            false => Ok(result.into_owned().into()),
        }
    }
}

fn inapplicable(name: &str, arguments: &[Value]) -> GraphError {
    let types: Vec<&str> = arguments.iter().map(Value::type_name).collect();
    GraphError::Evaluation(format!("`{name}` cannot be applied to {}", types.join(" and ")))
}

/// A string, a number or a boolean as text.
pub(super) fn text_of(value: &Value) -> Option<Arc<str>> {
    match value {
        Value::Text(text) => Some(text.clone()),
        Value::Bool(truth) => Some(truth.to_string().into()),
        Value::Integer(integer) => Some(integer.to_string().into()),
        Value::Float(float) => Some(format!("{float:?}").into()),
        _ => None,
    }
}

pub(super) fn call(function: Function, arguments: Vec<Value>) -> Result<Value, GraphError> {
    use Value::{Bool, Edge, Float, Integer, List, Map, Path, Text};
    if function == Function::Coalesce {
        return Ok(arguments.into_iter().find(|argument| !argument.is_null()).unwrap_or_default());
    }
    if arguments.iter().any(Value::is_null) {
        return Ok(Value::Null);
    }
    let count = |count: usize| Integer(count as i64);
    let parse = |text: &str| text.trim().parse::<f64>().ok().filter(|float| float.is_finite());
    let vertex = |vertex: &Vertex| Value::Vertex(Arc::new(vertex.clone()));
    Ok(match (function, &arguments[..]) {
        (Function::Properties, [same @ Map(_)]) | (Function::ToInteger, [same @ Integer(_)]) => same.clone(),
        (Function::Abs, [Integer(integer)]) => Integer(integer.checked_abs().ok_or_else(overflow)?),
        (Function::Abs, [Float(float)]) => Float(float.abs()),
        (Function::Sign, [number @ (Integer(_) | Float(_))]) => Integer(number.cmp(&Integer(0)) as i64),
        (Function::Sqrt, [Integer(integer)]) => finite((*integer as f64).sqrt())?,
        (Function::Sqrt, [Float(float)]) => finite(float.sqrt())?,
        (Function::Id, [Value::Vertex(vertex)]) => vertex.id.as_str().into(),
        (Function::Labels, [Value::Vertex(vertex)]) => texts(&vertex.label),
        (Function::Type, [Edge(edge)]) => edge.id.edge_type.as_str().into(),
        (Function::StartNode, [Edge(edge)]) => edge.id.from.as_str().into(),
        (Function::EndNode, [Edge(edge)]) => edge.id.to.as_str().into(),
        (Function::Properties, [Value::Vertex(vertex)]) => Value::from_properties(&vertex.properties),
        (Function::Properties, [Edge(edge)]) => Value::from_properties(&edge.properties),
        (Function::Keys, [Value::Vertex(vertex)]) => texts(vertex.properties.keys()),
        (Function::Keys, [Edge(edge)]) => texts(edge.properties.keys()),
        (Function::Keys, [Map(map)]) => texts(map.keys()),
        (Function::Length, [Path(path)]) => count(path.edges.len()),
        (Function::Nodes, [Path(path)]) => List(path.vertices.iter().map(vertex).collect()),
        (Function::Relationships, [Path(path)]) => {
            List(path.edges.iter().cloned().map(Arc::new).map(Edge).collect())
        }
        (Function::Size | Function::Length, [List(items)]) => count(items.len()),
        (Function::Size | Function::Length, [Text(text)]) => count(text.chars().count()),
        (Function::IsEmpty, [List(items)]) => Bool(items.is_empty()),
        (Function::IsEmpty, [Text(text)]) => Bool(text.is_empty()),
        (Function::IsEmpty, [Map(map)]) => Bool(map.is_empty()),
        (Function::Head, [List(items)]) => items.first().cloned().unwrap_or_default(),
        (Function::Last, [List(items)]) => items.last().cloned().unwrap_or_default(),
        (Function::Tail, [List(items)]) => slice(items, 1, i64::MAX),
        (Function::Slice, [List(items), Integer(from), Integer(to)]) => slice(items, *from, *to),
        (Function::Reverse, [List(items)]) => List(items.iter().rev().cloned().collect()),
        (Function::Reverse, [Text(text)]) => Text(String::from_iter(text.chars().rev()).into()),
        (Function::Range, [Integer(first), Integer(last)]) => range(*first, *last, 1)?,
        (Function::Range, [Integer(first), Integer(last), Integer(step)]) => range(*first, *last, *step)?,
        (Function::Substring, [Text(text), Integer(start)]) => substring(text, *start, i64::MAX)?,
        (Function::Substring, [Text(text), Integer(start), Integer(length)]) => {
            substring(text, *start, *length)?
        }
        (Function::Left, [Text(text), Integer(length)]) => substring(text, 0, *length)?,
        (Function::Right, [Text(text), Integer(length)]) => {
            substring(text, (text.chars().count() as i64).saturating_sub(*length).max(0), *length)?
        }
        (Function::Split, [Text(text), Text(separator)]) => split(text, separator)?,
        (Function::LTrim, [Text(text)]) => text.trim_start().into(),
        (Function::RTrim, [Text(text)]) => text.trim_end().into(),
        (Function::ToLower, [Text(text)]) => Text(text.to_lowercase().into()),
        (Function::ToUpper, [Text(text)]) => Text(text.to_uppercase().into()),
        (Function::ToInteger, [Bool(truth)]) => Integer(i64::from(*truth)),
        (Function::ToInteger, [Float(float)]) => truncate(*float)?,
        (Function::ToInteger, [Text(text)]) => match text.trim().parse() {
            Ok(integer) => Integer(integer),
            Err(_) => parse(text).map(truncate).transpose()?.unwrap_or_default(),
        },
        (Function::ToFloat, [number @ (Integer(_) | Float(_))]) => {
            number.as_float().map(Float).unwrap_or_default()
        }
        (Function::ToFloat, [Text(text)]) => parse(text).map(Float).unwrap_or_default(),
        (Function::ToString, [value @ (Text(_) | Bool(_) | Integer(_) | Float(_))]) => {
            text_of(value).map(Text).unwrap_or_default()
        }
        _ => return Err(inapplicable(function.name(), &arguments)),
    })
}

fn texts<'t>(all: impl IntoIterator<Item = &'t String>) -> Value {
    Value::List(all.into_iter().map(|text| Value::from(text.as_str())).collect())
}

fn truncate(float: f64) -> Result<Value, GraphError> {
    i64::try_from(float as i128).map(Value::Integer).map_err(|_| overflow())
}

/// A negative bound counts from the end.
fn slice(items: &[Value], from: i64, to: i64) -> Value {
    let count = items.len() as i64;
    let position = |bound: i64| (if bound < 0 { bound + count } else { bound }).clamp(0, count) as usize;
    Value::List(items.get(position(from)..position(to)).unwrap_or_default().into())
}

/// Refuses a list that is too long before it is built.
fn check_length(items: i128) -> Result<(), GraphError> {
    if items > (COMPUTED_MAX_BYTES / size_of::<Value>()) as i128 { Err(too_much_memory()) } else { Ok(()) }
}

fn range(first: i64, last: i64, step: i64) -> Result<Value, GraphError> {
    if step == 0 {
        return Err(GraphError::Evaluation("the step of `range` cannot be 0".to_owned()));
    }
    let [first, last, step] = [first, last, step].map(i128::from);
    let count = (last - first + step) / step;
    check_length(count)?;
    Ok(Value::List((0..count).map(|index| Value::Integer((first + index * step) as i64)).collect()))
}

fn split(text: &str, separator: &str) -> Result<Value, GraphError> {
    // An empty separator also matches before the first character and after the last.
    let parts = || text.split(separator).filter(|part| !separator.is_empty() || !part.is_empty());
    check_length(parts().count() as i128)?;
    Ok(Value::List(parts().map(Value::from).collect()))
}

fn substring(text: &str, start: i64, length: i64) -> Result<Value, GraphError> {
    match (usize::try_from(start), usize::try_from(length)) {
        (Ok(start), Ok(length)) => {
            Ok(Value::Text(String::from_iter(text.chars().skip(start).take(length)).into()))
        }
        _ => Err(GraphError::Evaluation("a position or a length in a string cannot be negative".to_owned())),
    }
}
