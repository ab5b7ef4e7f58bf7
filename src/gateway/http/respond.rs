//! The last step of every response: renders a problem, adds the common headers, and compresses on request.

use axum::body::Body;
use axum::http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    ETAG, REFERRER_POLICY, RETRY_AFTER, VARY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use hyper::body::Body as _;

use nodenomad_api::etag::EntityTag;
use nodenomad_api::{Code, Problem, grpc, gzip};

/// The policy of everything but the console's pages. A browser runs nothing in such a response.
const SANDBOX: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Replaces the body of a response with a problem's JSON object.
pub(super) fn rest_problem(mut response: Response, problem: &Problem, request_id: &str) -> Response {
    *response.status_mut() = problem.code.info().status;
    *response.body_mut() = Body::from(format!("{}\n", problem.to_json(request_id)));
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    if let Some(ms) = problem.retry_after_ms {
        headers.insert(RETRY_AFTER, ms.div_ceil(1000).into());
    }
    if problem.code == Code::Unauthenticated {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

/// A gRPC response that consists only of trailers.
pub(super) fn grpc_problem(problem: &Problem, request_id: &str, seen: u64) -> Response {
    let mut response = grpc::response(Body::empty());
    response.headers_mut().extend(grpc::failure(problem, request_id, seen));
    response
}

/// Takes the problem that a response stands for. The router's own refusals become problems too.
pub(super) fn take_problem(response: &mut Response) -> Option<Problem> {
    response.extensions_mut().remove::<Problem>().or_else(|| match response.status() {
        StatusCode::NOT_FOUND => Some(Problem::new(Code::NoEndpoint, "there is no endpoint at this path")),
        StatusCode::METHOD_NOT_ALLOWED => {
            Some(Problem::new(Code::MethodNotAllowed, "the endpoint has no such method"))
        }
        _ => None,
    })
}

/// Only an internal error is logged by default.
pub(super) fn log_problem(problem: &Problem, request_id: &str) {
    let code = problem.code.name();
    let error = &problem.error;
    let because = &problem.because;
    match problem.code {
        Code::Internal => tracing::warn!(request_id, code, ?error, ?because, "request failed"),
        _ => tracing::debug!(request_id, code, ?error, ?because, "request failed"),
    }
}

/// Adds the headers that an endpoint has not set itself. A cache must revalidate, or it would serve stale reads.
pub(super) fn add_common_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        (CACHE_CONTROL, "private, no-cache"),
        (CONTENT_SECURITY_POLICY, SANDBOX),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).any(|entry| {
        let (name, weight) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(0.0)
    })
}

/// Compresses a complete response. Streams are not compressed, because each would need its own compressor.
pub(super) async fn compress(mut response: Response, accepts_gzip: bool) -> Response {
    let length = response.body().size_hint().exact().and_then(|length| usize::try_from(length).ok());
    if response.status() != StatusCode::OK || !length.is_some_and(gzip::is_worthwhile) {
        return response;
    }
    // Programs read the timestamp from a plain tag, and resume downloads with it. So it must name only one encoding.
    let tag = response.headers().get(ETAG).and_then(|tag| EntityTag::parse(tag.to_str().ok()?));
    if tag.is_some_and(|tag| !tag.is_json) {
        return response;
    }
    response.headers_mut().append(VARY, HeaderValue::from_static("accept-encoding"));
    if !accepts_gzip {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.expect("a body of known length is in memory");
    parts.headers.remove(CONTENT_LENGTH);
    if let Some(tag) = tag {
        parts.headers.insert(ETAG, EntityTag { is_gzip: true, ..tag }.to_header());
    }
    parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Response::from_parts(parts, Body::from(gzip::compress(&body)))
}
