//! Temporary refusals of server-sent event streams.
//!
//! The HTML standard makes a browser's `EventSource` give up permanently on any status but 200, and reconnect when a
//! stream ends. A refusal that is only temporary is therefore sent as a stream that ends after an `error` event.

use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Response};

const MEDIA_TYPE: &str = "text/event-stream";

/// A request from an `EventSource`.
pub struct EventSource {
    last_event_id: Option<String>,
}

impl EventSource {
    /// Recognizes such a request by its `Accept` header.
    pub fn of(method: &Method, headers: &HeaderMap) -> Option<EventSource> {
        if *method != Method::GET || headers.get(ACCEPT)? != MEDIA_TYPE {
            return None;
        }
        let last_event_id = headers.get("last-event-id").and_then(|id| id.to_str().ok());
        Some(EventSource { last_event_id: last_event_id.map(str::to_owned) })
    }

    /// Makes the client reconnect after `delay_ms`. `problem` is one line of JSON.
    pub fn retry_later(&self, delay_ms: u64, problem: &str) -> Response {
        // An event without an ID at the start of a stream can reset the client's position.
        let id = self.last_event_id.as_ref().map(|id| format!("id: {id}\n")).unwrap_or_default();
        let body = format!("retry: {delay_ms}\nevent: error\n{id}data: {problem}\n\n");
        ([(CONTENT_TYPE, MEDIA_TYPE), (CACHE_CONTROL, "no-store")], body).into_response()
    }
}
