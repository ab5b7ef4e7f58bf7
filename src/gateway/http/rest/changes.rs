//! `/v1/changes`: the change feed, as server-sent events.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::IntoParams;

use super::row::{Entry, key_range, with_fresh_timestamp};
use nodenomad_api::data::{changes as feed, convert};
use nodenomad_api::grpc::Messages;
use nodenomad_api::json::{Base64, Text, either, text_or_base64};
use nodenomad_api::proto::{self, ChangeKind};
use nodenomad_api::{Call, Problem, Query, Ts};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ChangesParameters {
    /// Selects exactly this key, which need not exist. It cannot be combined with a prefix or bounds.
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
    /// Selects the keys that start with this prefix. Without a prefix or bounds, all keys are selected.
    #[param(example = "/")]
    prefix: Option<Text>,
    /// The prefix, in base64.
    prefix_b64: Option<Base64>,
    /// The first key, inclusive.
    start: Option<Text>,
    /// The first key, in base64.
    start_b64: Option<Base64>,
    /// The end, exclusive.
    end: Option<Text>,
    /// The end, in base64.
    end_b64: Option<Base64>,
    /// Streams the changes after this timestamp. The default is now.
    from: Option<Ts>,
    /// With `false`, the stream ends after the changes that were acknowledged before the request.
    #[param(example = false)]
    follow: Option<bool>,
    /// Adds `previous` or `previous_b64` to each change: the key's value before it, or null.
    previous: Option<bool>,
}

#[derive(Serialize)]
pub(super) struct ChangeSet {
    ts: Ts,
    changes: Vec<Change>,
}

#[derive(Serialize)]
struct Change {
    change: &'static str,
    #[serde(flatten)]
    entry: Entry,
    #[serde(flatten)]
    previous: Option<Previous>,
}

#[derive(Serialize)]
enum Previous {
    #[serde(rename = "previous")]
    Text(Option<Text>),
    #[serde(rename = "previous_b64")]
    Base64(Base64),
}

/// Watch a key or a range of keys
///
/// Streams server-sent events in timestamp order, without gaps or duplicates. A `changes` event holds one whole write or
/// transaction: `{"ts":TS,"changes":[{"change":"put","key":K,"value":V}]}`. The other kinds of change are `deleted`,
/// `expired` and `collection`. A `settled` event comes first and then at least every 15 s; all changes up to its `ts` have been
/// delivered. The `id` of both is the timestamp from which to resume. The stream ends with an `error` event, or without
/// `follow`, with an `end` event. Status 410 means that the history after `from` has expired. Keys of the memory tier
/// are skipped, and the header `Nomad-Skipped` lists their prefixes.
#[utoipa::path(
    get, path = "/v1/changes", tag = "Keys", operation_id = "watch_keys",
    params(
        ChangesParameters,
        ("Last-Event-ID" = Option<Ts>, Header, nullable = false, description = "Resumes a stream. It overrides `from`."),
    ),
    responses((status = 200, description = "The events.", content_type = "text/event-stream")),
)]
pub async fn changes(
    call: Call,
    Query(query): Query<ChangesParameters>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let range = key_range([
        (query.prefix, query.prefix_b64),
        (query.start, query.start_b64),
        (query.end, query.end_b64),
    ])?;
    let range = match either("key", query.key, query.key_b64)? {
        None => range,
        Some(key) if range == proto::KeyRange::default() => {
            let end = convert::key(&key)?.successor().to_name();
            proto::KeyRange { start: key, end, ..range }
        }
        Some(_) => return Err(Problem::invalid("`key` cannot be combined with `prefix`, `start` or `end`")),
    };
    let resumed = headers.get("last-event-id").map(|id| {
        id.to_str()
            .ok()
            .and_then(Ts::parse)
            .ok_or_else(|| Problem::invalid("Last-Event-ID is not a timestamp"))
    });
    let (keys, after) =
        (convert::range(Some(&range))?, resumed.transpose()?.or(query.from).map_or(0, |ts| ts.0));
    let (once, previous) = (query.follow == Some(false), query.previous == Some(true));
    let request = proto::ChangesRequest { range: Some(range), after, once, previous };
    let skipped = super::headers::skipped(&call, &keys);
    let messages = match feed::open(call.clone(), request).await {
        Ok(messages) => messages,
        Err(problem) => return Err(with_fresh_timestamp(&call, keys, problem).await),
    };
    Ok((skipped, event_stream(call, messages, message_event)).into_response())
}

/// Sends each message as an event, and then an `error` or an `end` event.
pub(super) fn event_stream<M: Send + 'static>(
    call: Call,
    messages: Messages<M>,
    to_event: fn(M) -> Vec<u8>,
) -> Response {
    let events = stream::unfold(Some((messages, call)), move |state| async move {
        let (mut messages, call) = state?;
        Some(match messages.next().await {
            Some(Ok(message)) => (to_event(message), Some((messages, call))),
            Some(Err(problem)) => (event("error", None, &problem.to_json(call.request_id())), None),
            None => (event("end", None, &json!({})), None),
        })
    });
    // Without the second header, nginx buffers the events.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    (headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response()
}

fn message_event(message: proto::ChangesResponse) -> Vec<u8> {
    let ts = Ts(message.ts);
    match message.changes.is_empty() {
        true => event("settled", Some(ts), &json!({ "ts": ts })),
        false => event("changes", Some(ts), &ChangeSet::from(message)),
    }
}

impl From<proto::ChangesResponse> for ChangeSet {
    fn from(message: proto::ChangesResponse) -> ChangeSet {
        let change = |change: proto::Change| {
            let (name, value) = match change.kind() {
                ChangeKind::Put => ("put", Some(change.value)),
                ChangeKind::Deleted => ("deleted", None),
                ChangeKind::Expired => ("expired", None),
                ChangeKind::Collection | ChangeKind::Unspecified => ("collection", None),
            };
            let previous = change.previous.map(|it| match it.value.map(text_or_base64).unwrap_or_default() {
                (_, Some(base64)) => Previous::Base64(base64),
                (text, None) => Previous::Text(text),
            });
            Change { change: name, entry: Entry::new(change.key, value, change.expires_at_ms), previous }
        };
        ChangeSet { ts: Ts(message.ts), changes: message.changes.into_iter().map(change).collect() }
    }
}

/// JSON escapes line breaks, so a value cannot end the event or forge another.
pub(super) fn event(name: &str, id: Option<Ts>, data: &impl Serialize) -> Vec<u8> {
    let id = id.map(|id| format!("id: {}\n", id.0)).unwrap_or_default();
    let mut text = format!("event: {name}\n{id}data: ").into_bytes();
    serde_json::to_writer(&mut text, data).expect("events are serializable");
    text.extend_from_slice(b"\n\n");
    text
}
