//! The model's calls through REST.

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use bytes::Bytes;
use nodenomad_api::proto::{self, condition::Test, operation::Kind, read::What};
use serde_json::{Map, Value, json};

use super::Outcome;
use super::reference::{Listing, Scan};
use crate::support::client::Request;
use crate::support::reply::Streaming;
use crate::support::{Http, Reply, escape, ts};

/// A query parameter, as text if possible.
fn parameter(name: &str, bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => format!("{name}={}", escape(text)),
        Err(_) => format!("{name}_b64={}", BASE64_URL_SAFE_NO_PAD.encode(bytes)),
    }
}

/// An object with these members, each as text if possible.
fn object(members: &[(&str, &Bytes)]) -> Value {
    let member = |(name, bytes): &(&str, &Bytes)| match std::str::from_utf8(bytes) {
        Ok(text) => ((*name).to_owned(), json!(text)),
        Err(_) => (format!("{name}_b64"), json!(BASE64_STANDARD.encode(bytes))),
    };
    members.iter().map(member).collect::<Map<_, _>>().into()
}

fn with(mut object: Value, name: &str, value: impl Into<Value>) -> Value {
    object[name] = value.into();
    object
}

/// Reads a member, and asserts that it is in base64 only if it is not text.
fn member(object: &Value, name: &str) -> Option<Bytes> {
    match (object[name].as_str(), object[format!("{name}_b64")].as_str()) {
        (text, None) => text.map(|text| text.to_owned().into()),
        (text, Some(base64)) => {
            let bytes = BASE64_STANDARD.decode(base64).unwrap();
            assert!(text.is_none() && std::str::from_utf8(&bytes).is_err(), "{object}");
            Some(bytes.into())
        }
    }
}

fn row(object: &Value) -> Option<proto::Row> {
    Some(proto::Row {
        key: member(object, "key")?,
        value: member(object, "value").unwrap_or_default(),
        ts: ts(&object["ts"]),
        expires_at_ms: object["expires_at_ms"].as_u64().unwrap_or(0),
        collection: object["collection"] == true,
    })
}

fn bounds(range: &proto::KeyRange) -> Vec<(&'static str, &Bytes)> {
    match range.prefix.is_empty() {
        true => vec![("start", &range.start), ("end", &range.end)],
        false => vec![("prefix", &range.prefix)],
    }
}

fn range_query(range: &proto::KeyRange) -> String {
    bounds(range).iter().map(|(name, bytes)| parameter(name, bytes)).collect::<Vec<_>>().join("&")
}

fn optional(name: &str, number: u64) -> String {
    if number == 0 { String::new() } else { format!("&{name}={number}") }
}

pub async fn snapshot(http: &Http) -> u64 {
    ts(&http.get("/v1/snapshot").await.ok()["at"])
}

async fn get(http: &Http, key: &Bytes, at: u64) -> Option<Reply> {
    let reply = http.get(&format!("/v1/kv?{}{}", parameter("key", key), optional("at", at))).await;
    if reply.status == 200 {
        return Some(reply);
    }
    reply.problem(404, "not_found");
    None
}

pub async fn get_raw(http: &Http, key: &Bytes, at: u64) -> Option<proto::Row> {
    let reply = get(http, key, at).await?;
    let number = |name| reply.headers.get(name).map_or(0, |value| value.to_str().unwrap().parse().unwrap());
    let (ts, expires_at_ms) = (number("nomad-ts"), number("nomad-expires-at-ms"));
    Some(proto::Row { key: key.clone(), value: reply.body, ts, expires_at_ms, collection: false })
}

pub async fn get_json(http: &Http, key: &Bytes, at: u64) -> Option<proto::Row> {
    row(&get(&http.with_header("accept", "application/json"), key, at).await?.json())
}

/// Sends a write. With an idempotency key, it sends a duplicate too, which must get the same response.
async fn send(request: Request, idempotency_key: Option<u64>) -> Result<(u16, Value), String> {
    let reply = match idempotency_key.map(|key| key.to_string()) {
        None => request.await,
        Some(key) => {
            let request = request.header("idempotency-key", &key).header("x-request-id", &key);
            let (first, second) = (request.clone().await, request.await);
            // A conflict is not recorded, and can name any of several keys.
            if first.json()["code"] != "conflict" {
                assert_eq!((first.status, first.json()), (second.status, second.json()));
            }
            second
        }
    };
    match reply.status {
        200 | 412 => Ok((reply.status, reply.json())),
        _ => Err(reply.expect(409).json()["code"].as_str().unwrap().to_owned()),
    }
}

fn result(object: &Value) -> proto::OperationResult {
    let (existed, value) = (object["existed"] == true, object["value"].as_i64().unwrap_or(0));
    proto::OperationResult { row: row(&object["row"]).or(row(&object["current"])), existed, value }
}

pub async fn write(
    http: &Http,
    operation: &proto::Operation,
    condition: Option<proto::Condition>,
    idempotency_key: Option<u64>,
) -> Outcome {
    let path = format!("/v1/kv?{}", parameter("key", &operation.key));
    let request = match operation.kind.clone().unwrap() {
        Kind::Put(put) => http.put(&(path + &optional("ttl_ms", put.ttl_ms))).body(put.value),
        Kind::Delete(_) => http.delete(&path),
        _ => http.post("/v1/kv/incr").json(operation_json(operation)["incr"].take()),
    };
    let request = match condition.and_then(|condition| condition.test) {
        None => request,
        Some(Test::Exists(true)) => request.header("if-match", "*"),
        Some(Test::Exists(false)) => request.header("if-none-match", "*"),
        Some(Test::Ts(ts)) => request.header("if-match", &format!("\"{ts}\"")),
        Some(Test::Value(_)) => unreachable!("no header tests a value"),
    };
    let (status, body) = send(request, idempotency_key).await?;
    let ts = if status == 200 { ts(&body["ts"]) } else { 0 };
    Ok(proto::TxnResponse { done: status == 200, ts, results: vec![result(&body)], results_missing: false })
}

fn operation_json(operation: &proto::Operation) -> Value {
    let key = ("key", &operation.key);
    match operation.kind.as_ref().unwrap() {
        Kind::Get(_) => json!({ "get": object(&[key]) }),
        Kind::Put(put) if put.ttl_ms == 0 => json!({ "put": object(&[key, ("value", &put.value)]) }),
        Kind::Put(put) => json!({ "put": with(object(&[key, ("value", &put.value)]), "ttl_ms", put.ttl_ms) }),
        Kind::Delete(_) => json!({ "del": object(&[key]) }),
        Kind::Incr(incr) => json!({ "incr": with(object(&[key]), "by", incr.by) }),
        other => unreachable!("the model does not generate {other:?}"),
    }
}

pub async fn txn(http: &Http, request: &proto::TxnRequest, idempotency_key: Option<u64>) -> Outcome {
    let condition = |check: &proto::TxnCondition| match check.condition.clone().unwrap().test.unwrap() {
        Test::Exists(exists) => with(object(&[("key", &check.key)]), "exists", exists),
        Test::Value(value) => object(&[("key", &check.key), ("value", &value)]),
        Test::Ts(ts) => with(object(&[("key", &check.key)]), "ts", ts.to_string()),
    };
    let read = |read: &proto::Read| match read.what.as_ref().unwrap() {
        What::Key(key) => object(&[("key", key)]),
        What::Range(range) => object(&bounds(range)),
    };
    let [then, otherwise]: [Value; 2] =
        [&request.then, &request.otherwise].map(|branch| branch.iter().map(operation_json).collect());
    let conditions: Value = request.conditions.iter().map(condition).collect();
    let reads: Value = request.reads.iter().map(read).collect();
    let body = match request.at {
        0 => json!({ "if": conditions, "then": then, "else": otherwise }),
        at => json!({ "at": at.to_string(), "reads": reads, "then": then }),
    };
    let (_, body) = send(http.post("/v1/txn").json(body), idempotency_key).await?;
    let results = body["results"].as_array().unwrap().iter().map(result).collect();
    Ok(proto::TxnResponse {
        done: body["done"] == true,
        ts: ts(&body["ts"]),
        results,
        results_missing: false,
    })
}

fn scan_path(scan: &Scan) -> String {
    let Scan { at, reverse, keys_only, limit, delimiter, .. } = *scan;
    let delimiter = delimiter.map(|text| format!("&delimiter={}", escape(text))).unwrap_or_default();
    let (range, at, limit) =
        (range_query(&scan.range), optional("at", at), optional("limit", limit.unwrap_or(0)));
    format!("/v1/range?{range}&reverse={reverse}&keys_only={keys_only}{at}{limit}{delimiter}")
}

fn add(listing: &mut Listing, scan: &Scan, entry: &Value) {
    assert_eq!(member(entry, "value").is_some(), !scan.keys_only && row(entry).is_some(), "{entry}");
    match row(entry) {
        Some(row) => listing.rows.push(row),
        None => listing.folders.push(member(entry, "prefix").unwrap()),
    }
}

/// Reads all pages, and asserts that each is as large as the limits allow.
pub async fn pages(http: &Http, scan: &Scan) -> Listing {
    let (mut listing, mut next, mut at) = (Listing::default(), String::new(), None);
    let limit = scan.limit.unwrap_or(100).min(4096) as usize;
    loop {
        let page = http.get(&(scan_path(scan) + &next)).await.ok();
        assert_eq!(*at.get_or_insert(ts(&page["at"])), ts(&page["at"]));
        let first = listing.rows.len();
        let entries: Vec<&Value> =
            ["rows", "folders"].iter().flat_map(|name| page[name].as_array().unwrap()).collect();
        entries.iter().for_each(|entry| add(&mut listing, scan, entry));
        let sizes: Vec<usize> =
            listing.rows[first..].iter().map(|row| row.key.len() + row.value.len()).collect();
        let bytes: usize = sizes.iter().sum();
        assert!(entries.len() <= limit && bytes - sizes.last().unwrap_or(&0) < 1 << 20, "{scan:?}");
        assert!(next.is_empty() || !entries.is_empty(), "an empty page was announced: {scan:?}");
        let Some(token) = page["next"].as_str() else { return listing };
        assert!(entries.len() == limit || bytes >= 1 << 20, "a page is not full: {scan:?}");
        next = format!("&page={token}");
    }
}

pub async fn lines(http: &Http, scan: &Scan) -> Listing {
    let reply = http.get(&scan_path(scan)).header("accept", "application/x-ndjson").await.expect(200);
    assert_eq!(reply.header("content-type"), "application/x-ndjson");
    let mut lines: Vec<Value> =
        reply.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (end, mut listing) = (lines.pop().unwrap(), Listing::default());
    lines.iter().for_each(|line| add(&mut listing, scan, line));
    assert!(end["end"] == true && end["rows"] == listing.rows.len(), "{end}");
    listing
}

/// Returns the next change set, or `None` after the `end` event.
pub async fn next_changes(stream: &mut Streaming) -> Option<proto::ChangesResponse> {
    let change = |object: &Value| proto::Change {
        previous: None,
        key: member(object, "key").unwrap(),
        kind: match object["change"].as_str() {
            Some("put") => proto::ChangeKind::Put.into(),
            Some("deleted") => proto::ChangeKind::Deleted.into(),
            _ => panic!("{object}"),
        },
        value: member(object, "value").unwrap_or_default(),
        expires_at_ms: object["expires_at_ms"].as_u64().unwrap_or(0),
    };
    loop {
        let event = stream.event().await.unwrap();
        assert_eq!(event.id.as_deref(), event.data["ts"].as_str());
        match event.name.as_str() {
            "settled" => {}
            "end" => return None,
            name => {
                assert_eq!(name, "changes", "{event:?}");
                let changes = event.data["changes"].as_array().unwrap().iter().map(change).collect();
                return Some(proto::ChangesResponse { ts: ts(&event.data["ts"]), changes });
            }
        }
    }
}

pub async fn changes(http: &Http, range: &proto::KeyRange, after: u64) -> Vec<proto::ChangesResponse> {
    let path = format!("/v1/changes?{}&from={after}&follow=false", range_query(range));
    let (mut stream, mut sets) = (http.get(&path).stream().await, Vec::new());
    while let Some(set) = next_changes(&mut stream).await {
        sets.push(set);
    }
    sets
}
