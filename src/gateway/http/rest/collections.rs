//! `/v1/collections`: updates of sets, maps and lists, and the elements of any collection in JSON.

use std::num::NonZeroU64;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use nodenomad_api::data::{collections, convert};
use nodenomad_api::extract::{NoParameters, parse_json, read_body};
use nodenomad_api::json::{Base64, Text, either, integer, required, text_or_base64};
use nodenomad_api::{Call, Json, Problem, Query, Ts, proto};
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::elements::{Element, Selection};
use nodenomad_model::data::key::KeyRange;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::headers::IDEMPOTENCY_KEY;
use super::kv::{AcceptedResult, BODY_MAX_BYTES};
use super::range::{LIMIT_DEFAULT, invalid_page};
use super::row::with_fresh_timestamp;
use super::txn::bounded;

/// What a key holds. A Redis hash is a `map`. `unknown` is a collection that a later release has written.
#[derive(Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeyType {
    Value,
    Set,
    Map,
    List,
    SortedSet,
    Stream,
    Unknown,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReadParameters {
    /// The key. Either `key` or `key_b64` is required.
    #[param(example = "/tags")]
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
    /// Reads only this member of a set.
    member: Option<Text>,
    /// The member, in base64.
    member_b64: Option<Base64>,
    /// Reads only this field of a map.
    field: Option<Text>,
    /// The field, in base64.
    field_b64: Option<Base64>,
    /// Reads a list from this position on, counted from 0.
    start: Option<u64>,
    /// The maximum number of elements. A page has 100 by default, and at most 1,000 or about 1 MiB.
    #[param(value_type = Option<u64>, minimum = 1)]
    limit: Option<NonZeroU64>,
    /// The `next` of the previous page. Repeat the other parameters unchanged.
    page: Option<Base64>,
    /// Reads the state at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
    /// Reads one node's replica and its undelivered writes, which needs no quorum and may be out of date.
    local: Option<bool>,
}

#[derive(Serialize, ToSchema)]
pub struct CollectionPage {
    /// Null if the key does not exist.
    #[serde(rename = "type")]
    #[schema(required)]
    kind: Option<KeyType>,
    /// The number of elements in the whole collection.
    length: u64,
    elements: Vec<CollectionElement>,
    /// The value of `page` for the next page, or null after the last page.
    #[schema(required)]
    next: Option<Base64>,
    /// The read saw everything that was committed until this timestamp.
    at: Ts,
    /// For a local read: the number of undelivered writes that it includes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pending_writes: Option<u64>,
}

/// An element of a set (`member`), a map (`field`, `value`), a list (`position`, `value`), a sorted set (`position`,
/// `member`, `score`) or a stream (`position`, `id`, `fields`). Data that is not UTF-8 is in a member that ends
/// with `_b64`.
#[derive(Default, Serialize, ToSchema)]
pub struct CollectionElement {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    position: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    member: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    member_b64: Option<Base64>,
    #[serde(flatten)]
    content: FieldValue,
    /// A decimal number, `inf` or `-inf`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    score: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    fields: Option<Vec<FieldValue>>,
}

/// A value, and the name of its field if it has one.
#[derive(Default, Serialize, ToSchema)]
pub struct FieldValue {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    field: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    field_b64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value_b64: Option<Base64>,
}

/// An update of one collection. Either `key` or `key_b64` is required.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"key": "/tags", "operation": "set_add", "elements": [{"member": "red"}]}))]
pub struct CollectionUpdate {
    key: Option<Text>,
    key_b64: Option<Base64>,
    operation: CollectionOperation,
    /// 1 to 1,000 elements. `map_incr` takes exactly one.
    #[serde(deserialize_with = "bounded")]
    elements: Vec<NewElement>,
    /// For `map_incr`: the amount to add, which may be negative. The default is 1.
    #[serde(default, deserialize_with = "integer")]
    by: Option<i64>,
    /// The time to live in milliseconds, if this update creates the collection.
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
    /// Only with `writes=available`: the `at` of the read on which this update is based.
    seen: Option<Ts>,
}

/// `map_turn_on` sets fields to `1`, and `map_turn_off` deletes them unless they are turned on concurrently.
#[derive(Clone, Copy, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum CollectionOperation {
    SetAdd,
    SetRemove,
    MapPut,
    MapRemove,
    MapIncr,
    MapTurnOn,
    MapTurnOff,
    ListPush,
    ListPushFront,
}

/// A `member` for a set, a `value` for a list, and a `field` for a map, with its `value` for `map_put`. Each can be in
/// base64 instead.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewElement {
    member: Option<Text>,
    member_b64: Option<Base64>,
    field: Option<Text>,
    field_b64: Option<Base64>,
    value: Option<Text>,
    value_b64: Option<Base64>,
}

#[derive(Serialize, ToSchema)]
struct CollectionResult {
    /// The number of elements that were added or removed, the sum of an increment, or the length of a list.
    result: i64,
    /// The result as a string, for programs that round large numbers.
    result_text: String,
    /// The timestamp of the write.
    ts: Ts,
}

/// Where the next page of elements starts.
#[derive(Clone, Copy)]
pub struct Continuation {
    /// The timestamp of the snapshot, or 0 for the latest state.
    pub at: u64,
    pub cursor: u64,
}

/// Read a collection
///
/// Returns one page of a set, map, list, sorted set or stream, or the one element that `member` or `field` names. A key
/// that does not exist has no elements. All pages read the same snapshot; status 410 means that it has expired. The order
/// of a set or map is unspecified.
#[utoipa::path(
    get, path = "/v1/collections", tag = "Keys", operation_id = "read_collection",
    params(ReadParameters),
    responses((status = 200, description = "The elements.", body = CollectionPage)),
)]
pub async fn read(call: Call, Query(query): Query<ReadParameters>) -> Result<Json<CollectionPage>, Problem> {
    let key = required("key", query.key, query.key_b64)?;
    let member = either("member", query.member, query.member_b64)?;
    let field = either("field", query.field, query.field_b64)?;
    let is_paged = query.start.is_some() || query.limit.is_some() || query.page.is_some();
    let first = Continuation { at: query.at.map_or(0, |at| at.0), cursor: query.start.unwrap_or(0) };
    let from = query.page.map_or(Ok(first), Continuation::decode)?;
    let limit = query.limit.map_or(LIMIT_DEFAULT, NonZeroU64::get);
    let (wanted, selection) = match (member, field) {
        (None, None) => (query.start.map(|_| Kind::List), collections::page(from.cursor, limit)),
        (Some(member), None) if !is_paged => (Some(Kind::Set), Selection::Named(member)),
        (None, Some(field)) if !is_paged => (Some(Kind::Hash), Selection::Named(field)),
        _ => {
            return Err(Problem::invalid(
                "`member`, `field` and the parameters of a page exclude each other",
            ));
        }
    };
    let local = query.local.unwrap_or(false);
    let source = collections::source(from.at, local)?;
    let found = match Box::pin(collections::find_collection(&call, &key, wanted, source, &selection)).await {
        Ok(found) => found,
        Err(problem) => {
            return Err(with_fresh_timestamp(&call, KeyRange::of(&convert::key(&key)?), problem).await);
        }
    };
    let at = if local { 0 } else { found.at.0 };
    Ok(Json(CollectionPage {
        kind: found.kind.map(KeyType::from),
        length: found.elements.length,
        elements: found.elements.selected.into_iter().map(CollectionElement::from).collect(),
        next: found.elements.next.map(|cursor| Continuation { at, cursor }.encode()),
        at: Ts(found.at.0),
        pending_writes: found.pending,
    }))
}

/// Update a collection
///
/// Changes one set, map or list atomically. The first addition creates the collection, and the removal of its last
/// element deletes it. The status is 409 if the key holds another type.
#[utoipa::path(
    post, path = "/v1/collections", tag = "Keys", operation_id = "update_collection",
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~]{1,255}$", description = "Makes a retry safe for 24 hours: it gets the first response, and changes nothing."),),
    request_body = CollectionUpdate,
    responses(
        (status = 200, description = "The update is committed.", body = CollectionResult),
        (status = 202, description = "The update is accepted, but not committed yet.", body = AcceptedResult),
    ),
)]
pub async fn update(call: Call, _: Query<NoParameters>, request: Request) -> Result<Response, Problem> {
    let idempotency_key = request.headers().get(IDEMPOTENCY_KEY).map(|key| key.as_bytes().to_vec());
    let update = parse_json::<CollectionUpdate>(&read_body(request, BODY_MAX_BYTES).await?)?.into_proto()?;
    let proto::CollectionUpdateResponse { result, ts, accepted_copies } =
        collections::update(&call, update, idempotency_key.as_deref()).await?;
    Ok(match accepted_copies {
        0 => Json(CollectionResult { result, result_text: result.to_string(), ts: Ts(ts) }).into_response(),
        copies => (StatusCode::ACCEPTED, Json(AcceptedResult { state: "accepted", copies })).into_response(),
    })
}

impl CollectionUpdate {
    fn into_proto(self) -> Result<proto::CollectionUpdateRequest, Problem> {
        use proto::CollectionOperation as Wire;
        let (operation, members) = match self.operation {
            CollectionOperation::SetAdd => (Wire::SetAdd, &["member"][..]),
            CollectionOperation::SetRemove => (Wire::SetRemove, &["member"][..]),
            CollectionOperation::MapPut => (Wire::MapPut, &["field", "value"][..]),
            CollectionOperation::MapRemove => (Wire::MapRemove, &["field"][..]),
            CollectionOperation::MapIncr => (Wire::MapIncr, &["field"][..]),
            CollectionOperation::MapTurnOn => (Wire::MapTurnOn, &["field"][..]),
            CollectionOperation::MapTurnOff => (Wire::MapTurnOff, &["field"][..]),
            CollectionOperation::ListPush => (Wire::ListPush, &["value"][..]),
            CollectionOperation::ListPushFront => (Wire::ListPushFront, &["value"][..]),
        };
        Ok(proto::CollectionUpdateRequest {
            key: required("key", self.key, self.key_b64)?,
            operation: operation.into(),
            elements: self.elements.into_iter().map(|it| it.into_proto(members)).collect::<Result<_, _>>()?,
            by: self.by.unwrap_or(i64::from(self.operation == CollectionOperation::MapIncr)),
            ttl_ms: self.ttl_ms.map_or(0, NonZeroU64::get),
            seen: self.seen.map_or(0, |seen| seen.0),
            id: None,
        })
    }
}

impl NewElement {
    /// The element must have exactly these members.
    fn into_proto(self, members: &[&str]) -> Result<proto::CollectionElement, Problem> {
        let take = |name: &str, text, base64| match either(name, text, base64)? {
            found if found.is_some() == members.contains(&name) => Ok(found),
            _ => Err(Problem::invalid(format!(
                "each element of this operation needs `{}`, and nothing else",
                members.join("` and `")
            ))),
        };
        let member = take("member", self.member, self.member_b64)?;
        let field = take("field", self.field, self.field_b64)?;
        let value = take("value", self.value, self.value_b64)?;
        Ok(proto::CollectionElement {
            name: member.or(field).unwrap_or_default(),
            value: value.unwrap_or_default(),
        })
    }
}

impl Continuation {
    pub fn encode(self) -> Base64 {
        Base64([self.at.to_be_bytes(), self.cursor.to_be_bytes()].concat().into())
    }

    pub fn decode(page: Base64) -> Result<Continuation, Problem> {
        match page.0.as_chunks::<8>() {
            ([at, cursor], []) => {
                Ok(Continuation { at: u64::from_be_bytes(*at), cursor: u64::from_be_bytes(*cursor) })
            }
            _ => Err(invalid_page()),
        }
    }
}

impl From<Kind> for KeyType {
    fn from(kind: Kind) -> KeyType {
        match kind {
            Kind::Set => KeyType::Set,
            Kind::Hash => KeyType::Map,
            Kind::List => KeyType::List,
            Kind::SortedSet => KeyType::SortedSet,
            Kind::Stream => KeyType::Stream,
        }
    }
}

impl FieldValue {
    fn new(field: Option<Bytes>, value: Bytes) -> FieldValue {
        let (field, field_b64) = field.map(text_or_base64).unwrap_or_default();
        let (value, value_b64) = text_or_base64(value);
        FieldValue { field, field_b64, value, value_b64 }
    }
}

impl From<Element> for CollectionElement {
    fn from(element: Element) -> CollectionElement {
        let mut json = CollectionElement::default();
        match element {
            Element::Member(member) => (json.member, json.member_b64) = text_or_base64(member),
            Element::Field(field, value) => json.content = FieldValue::new(Some(field), value),
            Element::Item(position, value) => {
                json.position = Some(position);
                json.content = FieldValue::new(None, value);
            }
            Element::Scored(position, member, score) => {
                json.position = Some(position);
                (json.member, json.member_b64) = text_or_base64(member);
                json.score = Some(score.to_string());
            }
            Element::Entry(position, id, fields) => {
                let pair = |[field, value]: &[Bytes; 2]| FieldValue::new(Some(field.clone()), value.clone());
                json.position = Some(position);
                json.id = Some(id.to_string());
                json.fields = Some(fields.as_chunks::<2>().0.iter().map(pair).collect());
            }
        }
        json
    }
}
