//! Extractors that refuse ambiguous input, bound what they buffer, and fail with a [`Problem`].

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::call::Authentication;
use super::problem::{Code, Problem};
use super::upload_queue::UploadQueue;
use nodenomad_gateway::memory::{Exhausted, FREE_BYTES, Reservation, WAIT_MAX};
use nodenomad_net::compile_once;

/// The maximum size of a body, unless the endpoint has a higher limit.
pub const BODY_DEFAULT_MAX_BYTES: usize = 1 << 20;
/// The time for receiving a body, in addition to the time that it takes at [`BODY_MIN_BYTES_PER_S`].
pub const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The lowest average rate at which a body must arrive.
pub const BODY_MIN_BYTES_PER_S: usize = 64 << 10;
/// The header capacity of a JSON response, including the headers that the server adds.
const RESPONSE_HEADERS: usize = 12;

/// The parameters of the query string.
pub struct Query<T>(pub T);

/// The query of an endpoint without parameters. It refuses a parameter that belongs into the body.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoParameters {}

/// The parameters of the path.
pub struct Path<T>(pub T);

/// A JSON body of at most [`BODY_DEFAULT_MAX_BYTES`], or a JSON response. An empty body counts as `{}`. The content
/// type is not checked, because `curl -d` sends a wrong one.
pub struct Json<T>(pub T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Query<T>, Problem> {
        parse_query(parts.uri.query().unwrap_or_default()).map(Query)
    }
}

/// Parses a query string. The usual parsers replace what they cannot decode, which would address another key.
pub fn parse_query<T: DeserializeOwned>(query: &str) -> Result<T, Problem> {
    let invalid = |cause: &str| Problem::invalid("invalid query string").because(cause);
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit));
    if !query.split('%').skip(1).all(is_escape) {
        return Err(
            invalid("a `%` is not followed by two hexadecimal digits").hint("write a percent sign as %25")
        );
    }
    if percent_encoding::percent_decode_str(query).decode_utf8().is_err() {
        return Err(
            invalid("a parameter is not UTF-8").hint("send binary data as base64, for example in key_b64")
        );
    }
    let pairs = serde_urlencoded::Deserializer::new(form_urlencoded::parse(query.as_bytes()));
    serde_path_to_error::deserialize(pairs).map_err(|error| invalid(&describe(&error)))
}

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Path<T>, Problem> {
        match axum::extract::Path::from_request_parts(parts, state).await {
            Ok(axum::extract::Path(parameters)) => Ok(Path(parameters)),
            Err(rejection) => Err(Problem::invalid("invalid path").because(rejection.body_text())),
        }
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _state: &S) -> Result<Json<T>, Problem> {
        parse_json(&read_body(request, BODY_DEFAULT_MAX_BYTES).await?).map(Json)
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        json_response(serde_json::to_vec(&self.0))
    }
}

/// The part of a [`Json`] response that all types share, so that it is compiled once.
fn json_response(encoded: serde_json::Result<Vec<u8>>) -> Response {
    match encoded {
        Ok(mut body) => {
            // The newline keeps the shell's prompt off the output of curl.
            body.push(b'\n');
            let mut response = Response::new(Body::from(body));
            response.headers_mut().reserve(RESPONSE_HEADERS);
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        }
        Err(error) => {
            Problem::new(Code::Internal, "cannot encode the response").because(error).into_response()
        }
    }
}

/// Parses a JSON object. An error names the member that is wrong.
pub fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    let invalid = |cause: String| Problem::invalid("invalid JSON body").because(cause);
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii();
    // serde would read an array as the members of a struct, in order.
    if body.first().is_some_and(|first| *first != b'{') {
        return Err(invalid("the body must be a JSON object".to_owned()));
    }
    let mut parser = serde_json::Deserializer::from_slice(if body.is_empty() { b"{}" } else { body });
    let value = serde_path_to_error::deserialize(&mut parser).map_err(|error| invalid(describe(&error)))?;
    parser.end().map_err(|error| invalid(error.to_string()))?;
    Ok(value)
}

fn describe<E: std::fmt::Display>(error: &serde_path_to_error::Error<E>) -> String {
    match error.path().iter().len() {
        0 => error.inner().to_string(),
        _ => format!("{}: {}", error.path(), error.inner()),
    }
}

/// Receives a body of at most `max_bytes`. An unauthenticated client can send only a small one.
pub async fn read_body(mut request: Request, max_bytes: usize) -> Result<Bytes, Problem> {
    take_body(&mut request, max_bytes).await
}

/// Like [`read_body`], for an endpoint that needs the headers afterwards.
#[compile_once]
pub async fn take_body(request: &mut Request, max_bytes: usize) -> Result<Bytes, Problem> {
    if request.headers().get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Problem::new(Code::UnsupportedMediaType, "a request body cannot be compressed")
            .hint("send the body without Content-Encoding"));
    }
    let call = Authentication::of(request.extensions()).ok();
    let max_bytes = if call.is_some() { max_bytes } else { max_bytes.min(FREE_BYTES) };
    let declared =
        request.body().size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    receive(request, max_bytes, call.as_ref().map(|call| call.body_memory()), &|_| declared).await
}

/// Receives a body. `declared` returns its length from its first bytes, if they state it. The whole length is reserved
/// at once, so that concurrent uploads do not each hold a part of the budget and wait for the rest.
pub(super) async fn receive(
    request: &mut Request,
    max_bytes: usize,
    memory: Option<&Reservation>,
    declared: &(dyn Fn(&[u8]) -> Option<usize> + Sync),
) -> Result<Bytes, Problem> {
    let queue = request.extensions().get::<Arc<UploadQueue>>().cloned();
    let mut body = std::mem::take(request.body_mut());
    let (mut received, began) = (BytesMut::new(), Instant::now());
    let mut data = Bytes::new();
    loop {
        let start: &[u8] = if received.is_empty() { &data } else { &received };
        let bytes = declared(start).unwrap_or(0).max(received.len() + data.len());
        if bytes > max_bytes {
            return Err(too_large(max_bytes));
        }
        if let Some(memory) = memory {
            reserve_upload(memory, queue.as_deref(), bytes).await?;
        }
        received.reserve(bytes - received.len());
        received.extend_from_slice(&data);
        if body.is_end_stream() {
            return Ok(received.freeze());
        }
        let Some(chunk) = next_chunk(&mut body, began, received.len()).await? else {
            return Ok(received.freeze());
        };
        data = chunk;
    }
}

/// Continues an upload of which `received` bytes have arrived since `began`. Returns `None` at the end of the body.
pub(super) async fn next_chunk(
    body: &mut Body,
    began: Instant,
    received: usize,
) -> Result<Option<Bytes>, Problem> {
    let allowed = BODY_TIMEOUT + Duration::from_secs((received / BODY_MIN_BYTES_PER_S) as u64);
    let frame = timeout_at(began + allowed, body.frame()).await.map_err(|_| {
        Problem::new(Code::RequestTimeout, "the request body arrives too slowly")
            .because(format!("{received} bytes arrived in {} s", allowed.as_secs()))
    })?;
    Ok(frame.transpose().map_err(incomplete)?.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Like [`reserve`], for a body that has not been received yet.
pub(super) async fn reserve_upload(
    memory: &Reservation,
    queue: Option<&UploadQueue>,
    bytes: usize,
) -> Result<(), Problem> {
    let Err(exhausted) = memory.try_grow(bytes) else { return Ok(()) };
    let _permits = queue.map(|queue| queue.enter().ok_or_else(|| no_memory(bytes, exhausted))).transpose()?;
    reserve(memory, bytes).await
}

pub(super) fn incomplete(error: axum::Error) -> Problem {
    Problem::invalid("the request body is incomplete").because(error)
}

pub(super) fn too_large(max_bytes: usize) -> Problem {
    Problem::new(Code::TooLarge, "the request is too large")
        .because(format!("this endpoint accepts at most {max_bytes} bytes"))
}

/// Waits until `memory` covers a body of `bytes`.
pub(super) async fn reserve(memory: &Reservation, bytes: usize) -> Result<(), Problem> {
    memory.grow(bytes, Instant::now() + WAIT_MAX).await.map_err(|exhausted| no_memory(bytes, exhausted))
}

fn no_memory(bytes: usize, exhausted: Exhausted) -> Problem {
    let mut problem = Problem::from(exhausted);
    if bytes > exhausted.budget_bytes {
        (problem.code, problem.retry_after_ms) = (Code::TooLarge, None);
    }
    problem
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Example {
        key: Option<String>,
        limit: Option<u32>,
    }

    #[test]
    fn a_query_is_decoded_exactly_or_refused() {
        let key = |query| parse_query::<Example>(query).map(|parsed| parsed.key.unwrap());
        assert_eq!(key("key=%2Fa//b%25%23+c%2B%00").unwrap(), "/a//b%# c+\0");
        for wrong in ["key=%FF", "key=100%", "key=%zz", "key=a&key=b", "kye=a", "key=a&limit=-1"] {
            assert_eq!(key(wrong).unwrap_err().code, Code::Invalid, "{wrong}");
        }
        assert!(key("key=a&limit=x").unwrap_err().because[0].starts_with("limit: "));
    }

    #[test]
    fn a_body_is_one_json_object() {
        assert_eq!(parse_json::<Example>(b" ").unwrap(), Example { key: None, limit: None });
        assert_eq!(parse_json::<Example>("\u{feff}{\"limit\":1}\r\n".as_bytes()).unwrap().limit, Some(1));
        for wrong in [r#"["a",1]"#, "{}{}", r#"{"limit":1,"limit":2}"#, r#"{"ttl":1}"#, "null"] {
            assert!(parse_json::<Example>(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_or_large_body_is_refused() {
        let chunks = |count: usize| {
            futures_util::stream::repeat(Ok::<_, std::fmt::Error>(vec![0_u8; 100])).take(count)
        };
        let receive = async |body: Body| receive(&mut Request::new(body), 1000, None, &|_| None).await;
        assert_eq!(receive(Body::from_stream(chunks(10))).await.unwrap().len(), 1000);
        assert_eq!(receive(Body::from_stream(chunks(11))).await.unwrap_err().code, Code::TooLarge);
        let stalled = chunks(1).chain(futures_util::stream::pending());
        assert_eq!(receive(Body::from_stream(stalled)).await.unwrap_err().code, Code::RequestTimeout);
    }
}
