//! `/v1/browse`: a read-only view of every kind of key in every database, for the console's key browser.
//!
//! No request here counts as a use of a key. Scans never do, a key in memory is read by a scan, and a key on disk by a
//! peeking client.

use std::num::NonZeroU64;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::future::join_all;
use nodenomad_api::data::collections;
use nodenomad_api::data::convert;
use nodenomad_api::data::read::{Folders, Page, Scan};
use nodenomad_api::extract::NoParameters;
use nodenomad_api::json::{Base64, Text, either, memory_for, required};
use nodenomad_api::{Call, Code, Json, OrProblem, Problem, Query, Ts};
use nodenomad_client::{FoundRow, Value};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::elements::Elements;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::Class;
use nodenomad_view::browse::content::{self, Found, preview};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::collections::{CollectionElement, Continuation, KeyType};
use super::headers;
use super::range::{Folder, LIMIT_DEFAULT, invalid_page};
use super::row::{Entry, with_fresh_timestamp};

/// How long the list of databases waits for a shard.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const CANNOT_READ: &str = "cannot read the key";

#[derive(Serialize, ToSchema)]
pub struct KeyOverview {
    /// Database 0, and each other database that the caller can read and that holds keys or does not respond.
    #[schema(value_type = Vec<u32>)]
    databases: Vec<u8>,
    /// The prefixes that the caller is allowed to read, in order. The empty prefix covers all databases.
    readable: Vec<Folder>,
    /// The same for writing.
    writable: Vec<Folder>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ListParameters {
    /// The database, as Redis clients select it. The default is 0.
    #[param(maximum = 15)]
    db: Option<u8>,
    /// Selects the keys that start with this prefix.
    #[param(example = "/")]
    prefix: Option<Text>,
    /// The prefix, in base64.
    prefix_b64: Option<Base64>,
    /// Groups the keys that contain this text after the prefix into `folders`.
    delimiter: Option<Text>,
    /// The maximum number of rows and folders. A page has 100 by default, and at most 4,096 or about 1 MiB.
    #[param(value_type = Option<u64>, minimum = 1)]
    limit: Option<NonZeroU64>,
    /// The `next` of the previous page. Repeat the other parameters unchanged.
    page: Option<Base64>,
    /// Reads the state at this timestamp. By default, each page has the latest keys.
    at: Option<Ts>,
}

#[derive(Serialize, ToSchema)]
pub struct KeyListing {
    rows: Vec<KeySummary>,
    folders: Vec<KeyFolder>,
    /// The node's time, in milliseconds since 1970.
    now_ms: u64,
    /// The value of `page` for the next page, or null after the last page.
    #[schema(required)]
    next: Option<Base64>,
}

/// A key of any kind.
#[derive(Serialize, ToSchema)]
struct KeySummary {
    #[serde(flatten)]
    entry: Entry,
    #[serde(rename = "type")]
    kind: KeyType,
    /// The timestamp of the last write.
    ts: Ts,
    #[serde(flatten)]
    class: KeyClass,
}

/// A group of keys, with the class of their common prefix.
#[derive(Serialize, ToSchema)]
struct KeyFolder {
    #[serde(flatten)]
    folder: Folder,
    #[serde(flatten)]
    class: KeyClass,
}

#[derive(Serialize, ToSchema)]
struct KeyClass {
    /// `ephemeral`, `computational`, `session` or `persistent`.
    class: &'static str,
    /// `memory`, `disk` or `cold`.
    storage: &'static str,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KeyParameters {
    /// The database, as Redis clients select it. The default is 0.
    #[param(maximum = 15)]
    db: Option<u8>,
    /// The key. Either `key` or `key_b64` is required.
    #[param(example = "/greeting")]
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
    /// The maximum number of elements. A page has 100 by default, and at most 1,000 or about 1 MiB.
    #[param(value_type = Option<u64>, minimum = 1)]
    limit: Option<NonZeroU64>,
    /// The `next` of the previous page. Repeat the other parameters unchanged.
    page: Option<Base64>,
    /// Reads the state at this timestamp. The default is the latest state.
    at: Option<Ts>,
}

/// A key with the first 64 KiB of its value, or with one page of its elements.
#[derive(Serialize, ToSchema)]
pub struct KeyDetails {
    #[serde(flatten)]
    summary: KeySummary,
    /// The node's time, in milliseconds since 1970.
    now_ms: u64,
    /// For a plain value: its whole size.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value_bytes: Option<usize>,
    /// For a collection: the number of all its elements.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    length: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    elements: Option<Vec<CollectionElement>>,
    /// The value of `page` for the next page of elements, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    next: Option<Base64>,
}

/// List the caller's databases and prefixes
///
/// Needs no permission.
#[utoipa::path(
    get, path = "/v1/browse", tag = "Keys", operation_id = "browse",
    responses((status = 200, description = "Where the caller can find keys.", body = KeyOverview)),
)]
pub async fn overview(call: Call, _: Query<NoParameters>) -> Json<KeyOverview> {
    let mut probes = Vec::new();
    for number in 0..Database::COUNT {
        probes.push(listed_database(&call, number));
    }
    let databases = join_all(probes).await.into_iter().flatten().collect();
    let prefixes = |verb| call.caller().prefixes(verb).into_iter().map(Folder::new).collect();
    Json(KeyOverview { databases, readable: prefixes(Verb::Read), writable: prefixes(Verb::Write) })
}

async fn listed_database(call: &Call, number: u8) -> Option<u8> {
    if number == 0 {
        return Some(number);
    }
    let range = Database::new(number)?.range();
    if !call.caller().is_allowed_on_range(Verb::Read, &range) {
        return None;
    }
    let client = call.client().with_timeout(call.timeout().min(PROBE_TIMEOUT));
    match client.first_key(range).await {
        Ok(first) => first.map(|_| number),
        Err(_) => Some(number),
    }
}

/// List keys of every kind
///
/// Returns one page of plain values, collections and keys of the memory tier, each with its type, class and expiry time.
/// With `at`, the memory tier is skipped, and the header `Nomad-Skipped` names its prefixes.
#[utoipa::path(
    get, path = "/v1/browse/keys", tag = "Keys", operation_id = "browse_keys",
    params(ListParameters),
    responses((status = 200, description = "The keys and folders.", body = KeyListing)),
)]
pub async fn keys(
    call: Call,
    Query(query): Query<ListParameters>,
) -> Result<(HeaderMap, Json<KeyListing>), Problem> {
    let database = database(query.db)?;
    let prefix = either("prefix", query.prefix, query.prefix_b64)?.unwrap_or_default();
    if !prefix.is_empty() {
        key_in(database, &prefix)?;
    }
    let whole = database.with_prefix(&prefix)?;
    let mut range = whole.clone();
    if let Some(Base64(name)) = query.page {
        let start = Key::from_internal(whole.start.sibling(&name).to_bytes());
        range.start = start.ok().filter(|start| whole.contains(start)).ok_or_else(invalid_page)?;
    }
    let delimiter = either("delimiter", query.delimiter, None)?.filter(|delimiter| !delimiter.is_empty());
    let folders = delimiter.map(|delimiter| Folders { prefix_bytes: prefix.len(), delimiter });
    let at = Timestamp(query.at.map_or(0, |at| at.0));
    let scan = Scan { range, at, reverse: false, keys_only: true, folders };
    let limit = query.limit.map_or(LIMIT_DEFAULT, NonZeroU64::get);
    let Page { rows, folders, rest } = match scan.page_of_all_kinds(&call, limit).await {
        Ok(page) => page,
        Err(problem) => return Err(with_fresh_timestamp(&call, whole, problem).await),
    };
    let classes = call.client().classes();
    let class = |name: &[u8]| KeyClass::new(classes.of(&whole.start.sibling(name)));
    let rows = rows.into_iter().map(|row| KeySummary {
        class: class(&row.key),
        kind: if row.value.is_empty() { KeyType::Value } else { collection_type(&row.value) },
        ts: Ts(row.ts),
        entry: Entry::new(row.key, None, row.expires_at_ms),
    });
    let folders =
        folders.into_iter().map(|name| KeyFolder { class: class(&name), folder: Folder::new(name) });
    let listing = KeyListing {
        rows: rows.collect(),
        folders: folders.collect(),
        now_ms: call.host().now_ms(),
        next: rest.map(|rest| Base64(rest.start.to_name())),
    };
    let skipped = query.at.map(|_| headers::skipped(&call, &whole)).unwrap_or_default();
    Ok((skipped, Json(listing)))
}

/// Inspect a key of any kind
///
/// Unlike other reads, this one neither renews the key nor protects it from eviction. All pages of a collection read the
/// same snapshot; status 410 means that it has expired.
#[utoipa::path(
    get, path = "/v1/browse/key", tag = "Keys", operation_id = "browse_key",
    params(KeyParameters),
    responses((status = 200, description = "The key and its content.", body = KeyDetails)),
)]
pub async fn key(call: Call, Query(query): Query<KeyParameters>) -> Result<Json<KeyDetails>, Problem> {
    let key = key_in(database(query.db)?, &required("key", query.key, query.key_b64)?)?;
    let first = Continuation { at: query.at.map_or(0, |at| at.0), cursor: 0 };
    let from = query.page.map_or(Ok(first), Continuation::decode)?;
    let limit = query.limit.map_or(LIMIT_DEFAULT, NonZeroU64::get);
    let Found { row, kind, elements, at, .. } = match Box::pin(peek(&call, &key, from, limit)).await {
        Ok(found) => found,
        Err(problem) => return Err(with_fresh_timestamp(&call, KeyRange::of(&key), problem).await),
    };
    let FoundRow { value: Value { value, stamp, expires_at_ms }, kind: row_kind } =
        row.filter(|row| row.kind != RowKind::Page).ok_or_else(|| {
            Problem::new(Code::NotFound, "the key does not exist").hint("GET /v1/browse/keys lists the keys")
        })?;
    let is_plain = row_kind == RowKind::Value;
    let summary = KeySummary {
        entry: Entry::new(key.to_name(), is_plain.then(|| preview(&value)), expires_at_ms.unwrap_or(0)),
        kind: if is_plain { KeyType::Value } else { collection_type(&value) },
        ts: Ts(stamp.0),
        class: KeyClass::new(call.client().classes().of(&key)),
    };
    let Elements { length, selected, next } = elements;
    Ok(Json(KeyDetails {
        summary,
        now_ms: call.host().now_ms(),
        value_bytes: is_plain.then_some(value.len()),
        length: kind.map(|_| length),
        elements: kind.map(|_| selected.into_iter().map(CollectionElement::from).collect()),
        next: next.map(|cursor| Continuation { at: at.0, cursor }.encode()),
    }))
}

pub(super) async fn peek(call: &Call, key: &Key, from: Continuation, limit: u64) -> Result<Found, Problem> {
    let client = call.client().peeking();
    if from.at != 0 || !client.is_in_memory(key) {
        let source = collections::source(from.at, false)?;
        let page = collections::page(from.cursor, limit);
        return collections::find(call, &client, key, source, &page).await.or_problem(CANNOT_READ);
    }
    let found = content::peek_in_memory(&client, key).await.or_problem(CANNOT_READ)?;
    call.reserve(found.row.as_ref().map_or(0, |row| memory_for(&row.value.value))).await?;
    Ok(found)
}

fn database(number: Option<u8>) -> Result<Database, Problem> {
    Database::new(number.unwrap_or(0))
        .ok_or_else(|| Problem::invalid(format!("`db` must be below {}", Database::COUNT)))
}

/// Only database 0 has reserved names.
fn key_in(database: Database, name: &[u8]) -> Result<Key, Problem> {
    if database.number() == 0 { convert::key(name) } else { Ok(database.key(name)?) }
}

fn collection_type(head: &[u8]) -> KeyType {
    Kind::from_head(head).map_or(KeyType::Unknown, KeyType::from)
}

impl KeyClass {
    fn new(class: &Class) -> KeyClass {
        KeyClass { class: class.preset.name(), storage: class.storage.name() }
    }
}
