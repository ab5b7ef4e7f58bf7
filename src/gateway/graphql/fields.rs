//! The fields of the generated types, each with its arguments and its resolver.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use async_graphql::Value;
use async_graphql::dynamic::{Field, FieldFuture, FieldValue, InputValue, ResolverContext, TypeRef};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::Value as Json;

use crate::document::{PAGE_DEFAULT, PAGE_MAX, VERTEX};
use crate::failure::Failure;
use crate::source::{Condition, EdgeList, Link, Node, Page, Source, Window};
use nodenomad_graph::Direction;
use nodenomad_model::reason::Reason;
use nodenomad_query::Parameters;
use nodenomad_query::json::parse_text;
use nodenomad_schema::{JsonType, Shape};

pub const JSON: &str = "JSON";
pub const LONG: &str = "Long";
pub const OTHER_VERTEX: &str = "OtherVertex";
pub const PAGE_INFO: &str = "PageInfo";

/// The type of a field that returns vertices or rows.
#[derive(Clone)]
pub enum NodeType {
    Object(String),
    /// The interface of all vertices, with the object type of each label.
    Vertex(Arc<BTreeMap<String, String>>),
}

impl NodeType {
    pub fn name(&self) -> &str {
        match self {
            NodeType::Object(name) => name,
            NodeType::Vertex(_) => VERTEX,
        }
    }

    fn borrowed<'a>(&self, node: &'a Node) -> FieldValue<'a> {
        self.tagged(node.label.as_deref(), FieldValue::borrowed_any(node))
    }

    fn tagged<'a>(&self, label: Option<&str>, value: FieldValue<'a>) -> FieldValue<'a> {
        let NodeType::Vertex(types) = self else { return value };
        value.with_type(
            label.and_then(|label| types.get(label)).map_or(OTHER_VERTEX, String::as_str).to_owned(),
        )
    }
}

fn parent<'a, T: Any>(context: &ResolverContext<'a>) -> &'a T {
    context.parent_value.downcast_ref().expect("the type of a field determines the value that it returns")
}

fn source<'a>(context: &ResolverContext<'a>) -> &'a Source {
    context.ctx.data_unchecked()
}

/// Returns an argument, unless it is absent or null.
fn argument<'c>(context: &'c ResolverContext<'_>, name: &str) -> Option<&'c Value> {
    context.args.get(name).map(|value| value.as_value()).filter(|value| **value != Value::Null)
}

/// Returns an argument of type `String` or `ID`. An `ID` can be written as an integer.
fn text(context: &ResolverContext<'_>, name: &str) -> Option<String> {
    argument(context, name).map(|value| match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    })
}

fn from_json(json: Json) -> Value {
    Value::from_json(json).expect("GraphQL can represent every JSON value")
}

/// A field whose value is computed from its parent.
fn computed<T: Any>(name: &str, declared: TypeRef, description: &str, get: fn(&T) -> Value) -> Field {
    Field::new(name, declared, move |context| FieldFuture::from_value(Some(get(parent(&context)))))
        .description(description)
}

fn name_of(node: &Node) -> Value {
    std::str::from_utf8(&node.name).ok().into()
}

pub fn of_vertex() -> [Field; 3] {
    [
        computed("id", TypeRef::named_nn(TypeRef::ID), "The ID of the vertex.", name_of),
        computed("label", TypeRef::named(TypeRef::STRING), "The label of the vertex.", |node: &Node| {
            node.label.clone().into()
        }),
        computed("properties", TypeRef::named_nn(JSON), "All properties.", |node: &Node| {
            from_json(node.value.clone())
        }),
    ]
}

pub fn of_row() -> [Field; 3] {
    [
        computed("key", TypeRef::named(TypeRef::STRING), "The key, or null if it is not UTF-8.", name_of),
        computed("keyBase64", TypeRef::named_nn(TypeRef::STRING), "The key in base64.", |node: &Node| {
            BASE64_STANDARD.encode(&node.name).into()
        }),
        computed("value", TypeRef::named(JSON), "The whole value.", |node: &Node| {
            from_json(node.value.clone())
        }),
    ]
}

pub fn of_edge(node_type: NodeType) -> [Field; 7] {
    let id = || TypeRef::named_nn(TypeRef::ID);
    let node = Field::new("node", TypeRef::named_nn(node_type.name()), move |context| {
        FieldFuture::Value(parent::<Link>(&context).node.as_ref().map(|node| node_type.borrowed(node)))
    });
    [
        node.description("The vertex at the other end."),
        computed("from", id(), "The vertex at which the edge starts.", |link: &Link| {
            (&link.edge.id.from).into()
        }),
        computed("to", id(), "The vertex at which the edge ends.", |link: &Link| (&link.edge.id.to).into()),
        computed("type", TypeRef::named_nn(TypeRef::STRING), "The type of the edge.", |link: &Link| {
            (&link.edge.id.edge_type).into()
        }),
        computed("rank", TypeRef::named_nn(LONG), "Distinguishes parallel edges.", |link: &Link| {
            link.edge.id.rank.into()
        }),
        computed(
            "expiresAtMs",
            TypeRef::named(LONG),
            "The expiry time, in milliseconds since 1970.",
            |link: &Link| link.edge.expires_at_ms.into(),
        ),
        computed("properties", TypeRef::named_nn(JSON), "All properties.", |link: &Link| {
            from_json(link.edge.properties.clone().into())
        }),
    ]
}

pub fn of_page_info() -> [Field; 2] {
    [
        computed(
            "hasNextPage",
            TypeRef::named_nn(TypeRef::BOOLEAN),
            "Whether more items follow.",
            |page: &Page| page.has_more.into(),
        ),
        computed(
            "endCursor",
            TypeRef::named(TypeRef::STRING),
            "The `after` of the next page.",
            |page: &Page| page.end.as_ref().map(|position| BASE64_URL_SAFE_NO_PAD.encode(position)).into(),
        ),
    ]
}

pub fn of_page(node_type: NodeType) -> [Field; 2] {
    [
        Field::new("nodes", TypeRef::named_nn_list_nn(node_type.name()), move |context| {
            let nodes = parent::<Page>(&context).nodes.iter();
            FieldFuture::Value(Some(FieldValue::list(nodes.map(|node| node_type.borrowed(node)))))
        }),
        Field::new("pageInfo", TypeRef::named_nn(PAGE_INFO), |context| {
            FieldFuture::Value(Some(FieldValue::borrowed_any(parent::<Page>(&context))))
        }),
    ]
}

/// The fields that a page of edges has in addition to [`of_page`].
pub fn of_edge_page(edge_type: &str) -> [Field; 2] {
    let count = Field::new("totalCount", TypeRef::named_nn(LONG), |context| {
        FieldFuture::new(async move {
            let list = parent::<Page>(&context).list.as_ref().expect("a page of edges has its list");
            Ok(Some(Value::from(source(&context).count(list).await?)))
        })
    });
    [
        Field::new("edges", TypeRef::named_nn_list_nn(edge_type), |context| {
            let links = parent::<Page>(&context).links.iter();
            FieldFuture::Value(Some(FieldValue::list(links.map(|link| FieldValue::borrowed_any(link)))))
        }),
        count.description("The number of edges in all pages."),
    ]
}

/// Returns the scalar type that holds all values of a shape.
fn scalar_of(shape: &Shape) -> &'static str {
    let fits_int = |bound: &Option<nodenomad_query::Value>| {
        bound.as_ref().and_then(|bound| bound.as_int()).is_some_and(|bound| i32::try_from(bound).is_ok())
    };
    let types: Vec<_> = shape.types.iter().copied().filter(|kind| *kind != JsonType::Null).collect();
    match types[..] {
        [JsonType::String] => TypeRef::STRING,
        [JsonType::Boolean] => TypeRef::BOOLEAN,
        [JsonType::Integer] if fits_int(&shape.number.0) && fits_int(&shape.number.1) => TypeRef::INT,
        [JsonType::Integer] => LONG,
        [JsonType::Number] | [JsonType::Integer, JsonType::Number] => TypeRef::FLOAT,
        _ => JSON,
    }
}

/// Returns `None` if the scalar type cannot hold the value.
pub fn coerce(value: &Json, scalar: &str) -> Option<Value> {
    // In JSON Schema, `5.0` is an integer too.
    let is_whole = value.as_f64().is_some_and(|number| number.fract() == 0.0);
    let integer = || nodenomad_query::Value::from(value.clone()).as_int();
    // An integer of more than 64 bits has become a string.
    let is_long_integer = |text: &str| parse_text(text).is_ok_and(|it| it.is_some_and(|it| it.is_big_int()));
    match (scalar, value) {
        (_, Json::Null) => Some(Value::Null),
        (TypeRef::INT, _) if is_whole => {
            integer().filter(|integer| i32::try_from(*integer).is_ok()).map(Value::from)
        }
        (LONG, _) if is_whole => Some(integer().map_or_else(|| from_json(value.clone()), Value::from)),
        (LONG | TypeRef::FLOAT, Json::String(text)) if is_long_integer(text) => Some(text.as_str().into()),
        (TypeRef::STRING, Json::String(_))
        | (TypeRef::BOOLEAN, Json::Bool(_))
        | (TypeRef::FLOAT, Json::Number(_))
        | (JSON, _) => Some(from_json(value.clone())),
        _ => None,
    }
}

/// A property of a vertex or an edge, or a field of a row. It is nullable even if it is required, because the data can
/// be older than the schema.
pub fn property(name: &str, stored_name: &str, shape: &Shape) -> Field {
    let (scalar, stored) = (scalar_of(shape), stored_name.to_owned());
    let field = Field::new(name, TypeRef::named(scalar), move |context| {
        let value = match context.parent_value.downcast_ref::<Link>() {
            Some(link) => link.edge.properties.get(&stored),
            None => parent::<Node>(&context).value.get(&stored),
        };
        if let Some(value) = coerce(value.unwrap_or(&Json::Null), scalar) {
            return FieldFuture::from_value(Some(value));
        }
        let message =
            format!("a value of `{stored}` does not have the type {scalar}; run `nomad schema check`");
        let reason =
            Reason::SchemaViolation { schema: source(&context).schema.clone(), field: Some(stored.clone()) };
        FieldFuture::new(std::future::ready(Err::<Option<Value>, _>(
            Failure::Data(message, Some(reason)).into(),
        )))
    });
    if name == stored_name { field } else { field.description(format!("Stored as {stored_name:?}.")) }
}

/// The arguments of every field that returns a page.
pub fn window_arguments() -> [InputValue; 4] {
    [
        InputValue::new("first", TypeRef::named(TypeRef::INT))
            .default_value(PAGE_DEFAULT)
            .description(format!("The size of the page, from 1 to {PAGE_MAX}.")),
        InputValue::new("after", TypeRef::named(TypeRef::STRING))
            .description("The `endCursor` of the previous page."),
        InputValue::new("where", TypeRef::named(TypeRef::STRING))
            .description("A SQL condition, as in `age > $age`."),
        InputValue::new("parameters", TypeRef::named(JSON))
            .description("The value of each `$name` in `where`."),
    ]
}

async fn window(context: &ResolverContext<'_>) -> Result<Window, Failure> {
    let first = match argument(context, "first") {
        Some(Value::Number(first)) => first.as_u64().filter(|first| (1..=PAGE_MAX).contains(first)),
        other => other.is_none().then_some(PAGE_DEFAULT),
    };
    let first =
        first.ok_or_else(|| Failure::Invalid(format!("`first` must be from 1 to {PAGE_MAX}")))? as usize;
    let after = text(context, "after").map(|cursor| BASE64_URL_SAFE_NO_PAD.decode(cursor)).transpose();
    let after =
        after.map_err(|_| Failure::Invalid("`after` must be the `endCursor` of a page".to_owned()))?;
    let parameters = match argument(context, "parameters").map(|value| value.clone().into_json()) {
        None => Parameters::new(),
        Some(Ok(Json::Object(members))) => {
            members.into_iter().map(|(name, value)| (name, value.into())).collect()
        }
        Some(_) => return Err(Failure::Invalid("`parameters` must be an object".to_owned())),
    };
    // The GraphQL parser turns a longer integer into a float.
    let is_rounded = |it: &nodenomad_query::Value| matches!(it, nodenomad_query::Value::Float(float) if float.abs() >= i64::MAX as f64);
    if parameters.values().any(|value| value.any(is_rounded)) {
        return Err(Failure::Invalid("a number in `parameters` is too large".to_owned()));
    }
    let condition = text(context, "where").map(|text| Condition::parse(&text, parameters)).transpose()?;
    source(context).window(first, after, condition).await
}

fn paged(field: Field) -> Field {
    window_arguments().into_iter().fold(field, Field::argument)
}

pub fn type_argument() -> InputValue {
    InputValue::new("type", TypeRef::named(TypeRef::STRING))
        .description("The type of the edges. The default is all.")
}

/// The edges of a vertex. Without `edge_type`, an argument selects the type.
pub fn edges(name: &str, page_type: &str, direction: Direction, edge_type: Option<&str>) -> Field {
    let fixed_type = edge_type.map(str::to_owned);
    let field = paged(Field::new(name, TypeRef::named_nn(page_type), move |context| {
        let edge_type = fixed_type.clone().or_else(|| text(&context, "type"));
        FieldFuture::new(async move {
            let window = window(&context).await?;
            let id = String::from_utf8_lossy(&parent::<Node>(&context).name).into_owned();
            let list = EdgeList { id, direction, edge_type, window };
            let (needs_nodes, needs_edges) = {
                let selected = context.look_ahead();
                let has = |name| selected.field(name).exists();
                (
                    has("nodes") || selected.field("edges").field("node").exists(),
                    has("edges") || has("pageInfo"),
                )
            };
            let mut page = Page::default();
            if needs_nodes || needs_edges {
                page = source(&context).edges(&list, needs_nodes).await?;
            }
            page.list = Some(list);
            Ok(Some(FieldValue::owned_any(page)))
        })
    }));
    let side = if direction == Direction::In { "incoming" } else { "outgoing" };
    match edge_type {
        Some(edge_type) => field.description(format!("The {side} edges of type {edge_type:?}.")),
        None => field.argument(type_argument()).description(format!("The {side} edges.")),
    }
}

/// The vertex with an ID. With `label`, a vertex that has another label counts as absent.
pub fn vertex(name: &str, node_type: NodeType, label: Option<&str>) -> Field {
    let label = label.map(str::to_owned);
    let field = Field::new(name, TypeRef::named(node_type.name()), move |context| {
        let (node_type, label) = (node_type.clone(), label.clone());
        FieldFuture::new(async move {
            let node = source(&context).vertex(&text(&context, "id").unwrap_or_default()).await?;
            let node = node.filter(|node| label.is_none() || node.label == label);
            Ok(node.map(|node| node_type.tagged(node.label.clone().as_deref(), FieldValue::owned_any(node))))
        })
    });
    field
        .argument(InputValue::new("id", TypeRef::named_nn(TypeRef::ID)))
        .description("The vertex with this ID.")
}

/// The vertices with a label. Without `label`, an argument selects it.
pub fn vertices(name: &str, page_type: &str, label: Option<&str>) -> Field {
    let fixed_label = label.map(str::to_owned);
    let field = paged(Field::new(name, TypeRef::named_nn(page_type), move |context| {
        let label = fixed_label.clone().or_else(|| text(&context, "label"));
        FieldFuture::new(async move {
            let window = window(&context).await?;
            Ok(Some(FieldValue::owned_any(source(&context).vertices(label.as_deref(), &window).await?)))
        })
    }));
    match label {
        Some(label) => {
            field.description(format!("The vertices with the label {label:?}, in the order of their IDs."))
        }
        None => field
            .argument(InputValue::new("label", TypeRef::named(TypeRef::STRING)))
            .description("The vertices, in the order of their IDs."),
    }
}

pub fn row(row_type: &str) -> Field {
    let field = Field::new("row", TypeRef::named(row_type), |context| {
        FieldFuture::new(async move {
            let node = source(&context).row(&text(&context, "key").unwrap_or_default()).await?;
            Ok(node.map(FieldValue::owned_any))
        })
    });
    field
        .argument(InputValue::new("key", TypeRef::named_nn(TypeRef::STRING)))
        .description("The row with this key.")
}

pub fn rows(page_type: &str) -> Field {
    let field = Field::new("rows", TypeRef::named_nn(page_type), |context| {
        FieldFuture::new(async move {
            let window = window(&context).await?;
            Ok(Some(FieldValue::owned_any(source(&context).rows(&window).await?)))
        })
    });
    paged(field).description("The rows, in the order of their keys.")
}

pub fn timestamp() -> Field {
    let field = Field::new("at", TypeRef::named_nn(TypeRef::STRING), |context| {
        FieldFuture::new(async move {
            let at = source(&context).at().await.map_err(Failure::from)?;
            Ok(Some(Value::from(at.0.to_string())))
        })
    });
    field.description(
        "The timestamp of the snapshot. Pass it in the URL to read further pages of the same snapshot.",
    )
}
