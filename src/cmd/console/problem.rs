//! The proxy's own error responses, in the format of the REST API so that the console can display them.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::{HeaderMap, Response, StatusCode};
use serde::Serialize;

use crate::output::exit::Exit;
use crate::output::failure::Failure;

#[derive(Serialize)]
struct Problem<'a> {
    #[serde(flatten)]
    failure: &'a Failure,
    status: u16,
    code: &'static str,
    outcome: &'static str,
}

/// Whether the request is a navigation, whose response the browser displays as it is.
pub fn is_for_reader(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"))
}

pub fn response(failure: &Failure, is_for_reader: bool) -> Response<Full<Bytes>> {
    let (status, code, outcome) = match failure.exit {
        Exit::Forbidden => (StatusCode::FORBIDDEN, "forbidden", "nothing_changed"),
        Exit::Unknown => (StatusCode::GATEWAY_TIMEOUT, "unknown_outcome", "unknown"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "unavailable", "nothing_changed"),
    };
    let (content_type, body) = match is_for_reader {
        true => ("text/plain; charset=utf-8", failure.render(str::to_owned)),
        false => {
            let problem = Problem { failure, status: status.as_u16(), code, outcome };
            (
                "application/problem+json",
                serde_json::to_string(&problem).expect("plain fields always serialize"),
            )
        }
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    for (name, value) in
        [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")]
    {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
