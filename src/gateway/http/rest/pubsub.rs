//! `/v1/publish` and `/v1/subscribe`: publish/subscribe, with server-sent events.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoParams, ToSchema};

use super::changes::event;
use super::kv::{BODY_MAX_BYTES, RawValue};
use nodenomad_api::data::pubsub as channels;
use nodenomad_api::extract::{parse_query, read_body};
use nodenomad_api::grpc::Messages;
use nodenomad_api::json::{Base64, Text, required, text_or_base64};
use nodenomad_api::{Call, Json, Problem, Query, proto};

/// A comment, which clients of event streams ignore.
const KEEPALIVE: &[u8] = b": keepalive\n\n";

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PublishParameters {
    /// The name of the channel.
    #[param(example = "news")]
    channel: Option<Text>,
    /// The name of the channel, in base64.
    channel_b64: Option<Base64>,
}

#[derive(Serialize, ToSchema)]
pub struct PublishResult {
    /// The number of subscriptions for which the message was queued.
    receivers: u64,
}

/// The data of a `message` event.
#[derive(Serialize)]
struct MessageEvent {
    #[serde(skip_serializing_if = "Option::is_none")]
    channel: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    channel_b64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pattern: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pattern_b64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_b64: Option<Base64>,
}

struct EventStream {
    call: Call,
    responses: Messages<proto::SubscribeResponse>,
    /// The number of messages after which the stream ends.
    remaining: usize,
}

/// Publish a message
///
/// The body is the message, whatever its content type. It reaches the current subscribers of the channel on all nodes and
/// in all protocols, and is not stored. The user needs the permission to write the key with the name of the channel.
/// Each request publishes again, so repeat one only after an error whose `outcome` is `nothing_changed`.
#[utoipa::path(
    post, path = "/v1/publish", tag = "Messages", operation_id = "publish_message",
    params(PublishParameters),
    request_body(content = RawValue, content_type = "application/octet-stream", example = "hello"),
    responses((status = 200, description = "The message is published.", body = PublishResult)),
)]
pub async fn publish(
    call: Call,
    Query(query): Query<PublishParameters>,
    request: Request,
) -> Result<Json<PublishResult>, Problem> {
    let channel = required("channel", query.channel, query.channel_b64)?;
    let message = read_body(request, BODY_MAX_BYTES).await?;
    let response = channels::publish(call, proto::PublishRequest { channel, message }).await?;
    Ok(Json(PublishResult { receivers: response.receivers }))
}

/// Subscribe to channels
///
/// Streams server-sent events. `subscribed` comes first, and means that the subscription is active. A `message` event
/// holds `{"channel":C,"message":M}`, and also `pattern` if a pattern has matched. The stream ends with an `error` event,
/// or after `limit` messages with an `end` event. It cannot be resumed: after a reconnection, which starts with
/// `subscribed` again, messages may have been lost. The user needs the permission to read the keys with these names.
#[utoipa::path(
    get, path = "/v1/subscribe", tag = "Messages", operation_id = "subscribe_to_channels",
    params(
        ("channel" = Option<Vec<Text>>, Query, description = "The name of a channel. At least one channel or pattern is required, and each parameter can be repeated."),
        ("channel_b64" = Option<Vec<Base64>>, Query, description = "The name of a channel, in base64."),
        ("pattern" = Option<Vec<Text>>, Query, description = "A glob pattern as in Redis, such as `news.*`."),
        ("pattern_b64" = Option<Vec<Base64>>, Query, description = "A pattern, in base64."),
        ("limit" = Option<u32>, Query, description = "Ends the stream after this many messages. With 0, it ends after `subscribed`."),
    ),
    responses((status = 200, description = "The events.", content_type = "text/event-stream")),
)]
pub async fn subscribe(call: Call, uri: Uri) -> Result<Response, Problem> {
    let (request, limit) = parse_subscription(uri.query().unwrap_or_default())?;
    let responses = channels::subscribe(call.clone(), request).await?;
    let first = EventStream { call, responses, remaining: limit.map_or(usize::MAX, |limit| limit as usize) };
    let events = stream::unfold(Some(first), |state| async move { Some(state?.next().await) });
    // Without the second header, nginx buffers the events.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response())
}

/// Returns the request and its `limit`. A derived parser would refuse a repeated parameter.
fn parse_subscription(query: &str) -> Result<(proto::SubscribeRequest, Option<u32>), Problem> {
    let mut request = proto::SubscribeRequest::default();
    let mut limit = None;
    for (name, value) in parse_query::<Vec<(String, String)>>(query)? {
        let invalid =
            |cause: String| Problem::invalid("invalid query string").because(format!("{name}: {cause}"));
        let decode = |text: String| match serde_json::from_value::<Base64>(text.into()) {
            Ok(Base64(bytes)) => Ok(bytes),
            Err(error) => Err(invalid(error.to_string())),
        };
        match name.as_str() {
            "channel" => request.channels.push(value.into()),
            "channel_b64" => request.channels.push(decode(value)?),
            "pattern" => request.patterns.push(value.into()),
            "pattern_b64" => request.patterns.push(decode(value)?),
            "limit" if limit.is_none() => {
                limit = Some(value.parse::<u32>().map_err(|error| invalid(error.to_string()))?);
            }
            _ => return Err(invalid("the parameter is unknown, or cannot be repeated".to_owned())),
        }
    }
    Ok((request, limit))
}

impl EventStream {
    /// Returns the next events, and the stream unless they are the last.
    async fn next(mut self) -> (Vec<u8>, Option<EventStream>) {
        let response = match self.responses.next().await.expect("a subscription ends only after an error") {
            Ok(response) => response,
            Err(problem) => return (event("error", None, &problem.to_json(self.call.request_id())), None),
        };
        let mut text = match (response.subscribed, response.messages.is_empty()) {
            (true, _) => event("subscribed", None, &json!({})),
            (false, true) => KEEPALIVE.to_vec(),
            (false, false) => Vec::new(),
        };
        for message in response.messages.into_iter().take(self.remaining) {
            text.append(&mut message_event(message));
            self.remaining -= 1;
        }
        if self.remaining == 0 {
            text.append(&mut event("end", None, &json!({})));
            return (text, None);
        }
        (text, Some(self))
    }
}

fn message_event(delivered: proto::ChannelMessage) -> Vec<u8> {
    let (channel, channel_b64) = text_or_base64(delivered.channel);
    let (message, message_b64) = text_or_base64(delivered.message);
    let (pattern, pattern_b64) = match delivered.pattern.is_empty() {
        true => (None, None),
        false => text_or_base64(delivered.pattern),
    };
    event("message", None, &MessageEvent { channel, channel_b64, pattern, pattern_b64, message, message_b64 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_can_be_repeated_and_other_parameters_are_refused() {
        let (request, limit) = parse_subscription("channel=a&pattern=b*&channel_b64=_w&limit=2").unwrap();
        assert_eq!(request.channels, [&b"a"[..], &[0xff][..]]);
        assert_eq!(request.patterns, ["b*"]);
        assert_eq!(limit, Some(2));
        for wrong in ["chanel=a", "channel=%FF", "pattern_b64=a", "limit=1&limit=2", "limit=-1"] {
            assert!(parse_subscription(wrong).is_err(), "{wrong}");
        }
    }
}
