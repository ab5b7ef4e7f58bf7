//! Responses, whole or as streams, and assertions about them.

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::Incoming;
use serde_json::Value;

use super::TIMEOUT;

/// A whole response.
pub struct Reply {
    /// The method and path of the request.
    what: String,
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// A response whose body is read on demand.
pub struct Streaming {
    /// The status and the headers, to which the trailers are added when they arrive.
    pub head: Reply,
    body: Incoming,
    pub(super) buffer: BytesMut,
}

/// A server-sent event.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    pub name: String,
    pub id: Option<String>,
    pub data: Value,
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let body = String::from_utf8_lossy(&self.body);
        write!(f, "{} -> {} {body:.1000} {:?}", self.what, self.status, self.headers)
    }
}

impl Reply {
    /// Asserts the status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Reply {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    /// Asserts status 200, and returns the JSON body.
    #[track_caller]
    pub fn ok(self) -> Value {
        self.expect(200).json()
    }

    /// Asserts that the response is a complete error object with this status and code, and returns the object.
    #[track_caller]
    pub fn problem(&self, status: u16, code: &str) -> Value {
        assert_eq!(
            (self.status, self.header("content-type")),
            (status, "application/problem+json"),
            "{self:?}"
        );
        let problem = self.json();
        let outcome = if status == 504 { "unknown" } else { "nothing_changed" };
        assert!(
            problem["code"] == code && problem["status"] == status && problem["outcome"] == outcome,
            "{self:?}"
        );
        let is_text = |name: &str| problem[name].as_str().is_some_and(|text| !text.is_empty());
        assert!(["type", "error", "try"].into_iter().all(is_text), "{self:?}");
        let title = hyper::StatusCode::from_u16(status).unwrap().canonical_reason().unwrap();
        let detail = problem["detail"].as_str().unwrap_or_default();
        assert!(
            problem["title"] == title && detail.starts_with(problem["error"].as_str().unwrap()),
            "{self:?}"
        );
        assert!(problem["because"].is_array() && problem["exit_code"].is_u64(), "{self:?}");
        assert_eq!(problem["request_id"], self.header("x-request-id"), "{self:?}");
        problem
    }

    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        let Some(value) = self.headers.get(name) else { panic!("no header {name}: {self:?}") };
        value.to_str().unwrap()
    }

    #[track_caller]
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        let Ok(value) = serde_json::from_slice(&self.body) else { panic!("not JSON: {self:?}") };
        value
    }
}

impl Streaming {
    pub(super) fn new(what: String, response: hyper::Response<Incoming>) -> Streaming {
        let (parts, body) = response.into_parts();
        let head = Reply { what, status: parts.status.as_u16(), headers: parts.headers, body: Bytes::new() };
        Streaming { head, body, buffer: BytesMut::new() }
    }

    /// Reads more of the body into the buffer. Returns false at the end.
    pub(super) async fn fill(&mut self) -> std::io::Result<bool> {
        let frame = tokio::time::timeout(TIMEOUT, self.body.frame()).await;
        let frame = frame.unwrap_or_else(|_| panic!("the body has stalled: {:?}", self.head));
        let Some(frame) = frame.transpose().map_err(std::io::Error::other)? else { return Ok(false) };
        match frame.into_data() {
            Ok(data) => self.buffer.extend_from_slice(&data),
            Err(frame) => self.head.headers.extend(frame.into_trailers().unwrap()),
        }
        Ok(true)
    }

    /// Reads the rest of the body.
    pub async fn finish(mut self) -> std::io::Result<Reply> {
        while self.fill().await? {}
        Ok(Reply { body: self.buffer.freeze(), ..self.head })
    }

    /// Returns the next line, or `None` if the body has ended or the connection has failed.
    pub async fn line(&mut self) -> Option<String> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer[searched..].iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(searched + end + 1);
                return Some(std::str::from_utf8(&line[..line.len() - 1]).unwrap().to_owned());
            }
            searched = self.buffer.len();
            if !self.fill().await.ok()? {
                return None;
            }
        }
    }

    /// Returns the next complete server-sent event, or `None` if the stream has ended.
    pub async fn event(&mut self) -> Option<Event> {
        assert_eq!(self.head.status, 200, "{:?}", self.head);
        let (mut name, mut id, mut data) = ("message".to_owned(), None, String::new());
        loop {
            let line = self.line().await?;
            if line.is_empty() && !data.is_empty() {
                return Some(Event { name, id, data: serde_json::from_str(&data).unwrap() });
            }
            match line.split_once(':').map(|(field, value)| (field, value.trim_start())) {
                Some(("event", value)) => name = value.to_owned(),
                Some(("id", value)) => id = Some(value.to_owned()),
                Some(("data", value)) => data.push_str(value),
                _ => {}
            }
        }
    }
}
