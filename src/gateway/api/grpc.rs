//! gRPC over HTTP/2: adapters that turn a function into a route, and the encoding of errors.
//!
//! The adapters frame messages themselves instead of using tonic's generated servers. A request is then charged to the
//! memory budget before it is buffered, and a stream keeps no buffer of the size of its largest message.
//!
//! A request can be compressed with gzip; the limits and the budget then apply to its decompressed size. Responses are
//! compressed only in a call that itself has `grpc-encoding: gzip`. Most libraries send `grpc-accept-encoding: gzip` on
//! their own, and on a fast network compression would only slow their reads.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::{BufMut, Bytes};
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use nodenomad_client::TRANSACTION_KEYS_MAX;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::metadata::{MetadataMap, MetadataValue};

use super::call::Call;
use super::etag::elements;
use super::extract::{BODY_DEFAULT_MAX_BYTES, receive, reserve, too_large};
use super::gzip;
use super::problem::{Code, Problem};
use nodenomad_gateway::memory::FREE_BYTES;

/// The content type of gRPC requests and responses.
pub const CONTENT_TYPE_GRPC: &str = "application/grpc";
/// The header in which a client or server lists the compression formats that it can read.
pub const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
/// The metadata with which a client asks for leader hints.
pub const LEADER_HINTS: HeaderName = HeaderName::from_static("nomad-leader-hints");
const LEADER: HeaderName = HeaderName::from_static("nomad-leader-bin");
const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
/// A message starts with a compression flag and its length.
pub(super) const PREFIX_BYTES: usize = 5;
/// The maximum number of fields in a request. The largest transaction fits.
const FIELDS_MAX: usize = TRANSACTION_KEYS_MAX + 16;
/// The memory that a decoded field takes, although it may have only two bytes on the wire.
const FIELD_BYTES: usize = 128;
/// The fields of a message up to this size need no reservation, because it has fewer fields than bytes.
pub(super) const SHORT_MAX_BYTES: usize = FREE_BYTES / FIELD_BYTES;

/// For each level of nesting, the numbers of the fields whose own fields count toward `FIELDS_MAX` and the budget.
pub type NestedLists = &'static [&'static [u32]];

/// The messages of a streaming response. An error ends the stream.
pub type Messages<R> = BoxStream<'static, Result<R, Problem>>;

/// `google.rpc.Status`, in which gRPC libraries expect the details of an error.
#[derive(Clone, PartialEq, Message)]
struct RichStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// The compression of a call's messages in one direction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    pub(super) fn of_request(headers: &HeaderMap) -> Encoding {
        if headers.get(GRPC_ENCODING).is_some_and(|name| name == "gzip") {
            Encoding::Gzip
        } else {
            Encoding::Identity
        }
    }

    pub(super) fn of_responses(headers: &HeaderMap) -> Encoding {
        let excludes_gzip = || {
            headers.contains_key(GRPC_ACCEPT_ENCODING)
                && elements(headers, GRPC_ACCEPT_ENCODING).all(|name| name != "gzip")
        };
        match Encoding::of_request(headers) {
            Encoding::Gzip if excludes_gzip() => Encoding::Identity,
            encoding => encoding,
        }
    }

    /// Compresses a framed message, if that is worth the time and makes it smaller.
    pub(super) fn apply(self, framed: Bytes) -> Bytes {
        let message = &framed[PREFIX_BYTES..];
        if self == Encoding::Identity || !gzip::is_worthwhile(message.len()) {
            return framed;
        }
        let compressed = gzip::compress(message);
        if compressed.len() >= message.len() {
            return framed;
        }
        [&[1][..], &(compressed.len() as u32).to_be_bytes()[..], &compressed[..]].concat().into()
    }

    pub(super) fn response(self, body: Body) -> Response {
        let mut response = response(body);
        if self == Encoding::Gzip {
            response.headers_mut().insert(GRPC_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }
}

/// The route of a unary method. Mount it at `/nomad.v1.SERVICE/METHOD`.
pub fn unary<Q, R, F>(method: fn(Call, Q) -> F) -> MethodRouter
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Result<R, Problem>> + Send + 'static,
{
    unary_with_limit(BODY_DEFAULT_MAX_BYTES, method)
}

/// Like [`unary`], for requests of up to `max_bytes`.
pub fn unary_with_limit<Q, R, F>(max_bytes: usize, method: fn(Call, Q) -> F) -> MethodRouter
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Result<R, Problem>> + Send + 'static,
{
    post(move |call: Call, request: Request| serve_unary(call, request, max_bytes, method))
}

/// Serves a unary method whose request has at most `max_bytes`.
pub async fn serve_unary<Q, R, F>(
    call: Call,
    request: Request,
    max_bytes: usize,
    method: fn(Call, Q) -> F,
) -> Result<Response, Problem>
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Result<R, Problem>> + Send + 'static,
{
    let encoding = Encoding::of_responses(request.headers());
    let message = read_message(&call, request, max_bytes).await?;
    let framed = encode(&method(call.clone(), message).await?);
    let mut trailers = success();
    if let Some(hint) = call.leader_hint() {
        let text = BASE64_STANDARD_NO_PAD.encode(hint.encode_to_vec());
        trailers.insert(LEADER, HeaderValue::try_from(text).expect("base64 is a valid header value"));
    }
    let frames = [Frame::data(encoding.apply(framed)), Frame::trailers(trailers)];
    Ok(encoding.response(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>))))))
}

/// The route of a method with a stream of responses.
pub fn streaming<Q, R, F>(method: fn(Call, Q) -> F) -> MethodRouter
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Result<Messages<R>, Problem>> + Send + 'static,
{
    post(move |call: Call, request: Request| async move {
        let encoding = Encoding::of_responses(request.headers());
        let message = read_message(&call, request, BODY_DEFAULT_MAX_BYTES).await?;
        let messages = method(call.clone(), message).await?;
        let frames = frames(call, messages.map_ok(move |message| encoding.apply(encode(&message))).boxed());
        Ok::<_, Problem>(encoding.response(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))))
    })
}

/// Ends a stream of framed messages with the trailers of its status.
pub(super) fn frames(call: Call, messages: Messages<Bytes>) -> impl Stream<Item = Frame<Bytes>> {
    stream::unfold(Some((messages, call)), |state| async move {
        let (mut messages, call) = state?;
        let trailers = match messages.next().await {
            Some(Ok(framed)) => return Some((Frame::data(framed), Some((messages, call)))),
            Some(Err(problem)) => failure(&problem, call.request_id(), call.client().seen().0),
            None => success(),
        };
        Some((Frame::trailers(trailers), None))
    })
}

/// The trailers of a failed call.
pub fn failure(problem: &Problem, request_id: &str, seen: u64) -> HeaderMap {
    let (code, error) = (problem.code.info().grpc, problem.to_proto(request_id, seen).encode_to_vec());
    let message =
        problem.because.last().map_or(problem.error.clone(), |cause| format!("{}: {cause}", problem.error));
    let mut metadata = MetadataMap::new();
    metadata.insert_bin("nomad-error-bin", MetadataValue::from_bytes(&error));
    let details =
        vec![prost_types::Any { type_url: "type.googleapis.com/nomad.v1.Error".to_owned(), value: error }];
    let details = RichStatus { code: code.into(), message: message.clone(), details }.encode_to_vec();
    let mut trailers = HeaderMap::new();
    let status = tonic::Status::with_details_and_metadata(code, message, details.into(), metadata);
    status.add_header(&mut trailers).expect("an encoded status is a valid header value");
    trailers
}

/// A response with gRPC's content type.
pub fn response(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE_GRPC));
    response
}

fn success() -> HeaderMap {
    HeaderMap::from_iter([(tonic::Status::GRPC_STATUS, HeaderValue::from_static("0"))])
}

pub(super) fn encode<M: Message>(message: &M) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("a response is smaller than 4 GiB"));
    message.encode(&mut frame).expect("a vector has room for any message");
    frame.into()
}

async fn read_message<Q: Message + Default>(
    call: &Call,
    mut request: Request,
    max_bytes: usize,
) -> Result<Q, Problem> {
    check_content_type(request.headers())?;
    let encoding = Encoding::of_request(request.headers());
    let body = receive(&mut request, max_bytes, Some(call.body_memory()), &framed_length).await?;
    decode(call, body, encoding, max_bytes, &[]).await
}

pub(super) fn check_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(CONTENT_TYPE) {
        Some(name) if name == CONTENT_TYPE_GRPC || name == "application/grpc+proto" => Ok(()),
        _ => Err(Problem::new(Code::UnsupportedMediaType, "this endpoint serves only gRPC with protobuf")),
    }
}

/// Decodes one framed message, and charges its memory to `call`.
pub(super) async fn decode<Q: Message + Default>(
    call: &Call,
    framed: Bytes,
    encoding: Encoding,
    max_bytes: usize,
    nested: NestedLists,
) -> Result<Q, Problem> {
    let (message, is_compressed) = unframe(framed, encoding)?;
    let message = if is_compressed { Box::pin(decompress(call, message, max_bytes)).await? } else { message };
    if message.len() > SHORT_MAX_BYTES {
        reserve(call.decompression_memory(), count_fields(&message, nested)? * FIELD_BYTES).await?;
    }
    Q::decode(message).map_err(malformed)
}

async fn decompress(call: &Call, compressed: Bytes, max_bytes: usize) -> Result<Bytes, Problem> {
    let length = gzip::stated_length(&compressed);
    if length > max_bytes - PREFIX_BYTES {
        return Err(too_large(max_bytes));
    }
    reserve(call.decompression_memory(), length).await?;
    let is_small = length.max(compressed.len()) <= FREE_BYTES;
    // The work keeps its memory reserved, even if the client cancels the call before the work ends.
    let owner = call.clone();
    let work = move || {
        let message = gzip::decompress(&compressed);
        drop(compressed);
        if owner.body_memory().try_grow(length).is_ok() {
            owner.decompression_memory().shrink(0);
        }
        message
    };
    let message = if is_small { work() } else { call.host().exec().blocking(work).await };
    message.map(Bytes::from).map_err(malformed)
}

/// The length of the first message with its prefix.
pub(super) fn framed_length(body: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *body.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES + u32::from_be_bytes(length) as usize)
}

/// Returns the only message of a body, and whether it is compressed.
fn unframe(mut body: Bytes, encoding: Encoding) -> Result<(Bytes, bool), Problem> {
    if framed_length(&body) != Some(body.len()) {
        return Err(malformed("the body is not exactly one message"));
    }
    match (body[0], encoding) {
        (0, _) => Ok((body.split_off(PREFIX_BYTES), false)),
        (1, Encoding::Gzip) => Ok((body.split_off(PREFIX_BYTES), true)),
        _ => Err(Problem::new(Code::UnsupportedMediaType, "a gRPC request can be compressed only with gzip")
            .hint("choose gzip in the client, or turn compression off")),
    }
}

fn malformed(cause: impl std::fmt::Display) -> Problem {
    Problem::invalid("malformed gRPC request").because(cause)
}

fn count_fields(mut rest: &[u8], nested: NestedLists) -> Result<usize, Problem> {
    let mut fields = 0;
    while !rest.is_empty() {
        let (tag, kind) = decode_key(&mut rest).map_err(malformed)?;
        let start = rest;
        skip_field(kind, tag, &mut rest, DecodeContext::default()).map_err(malformed)?;
        fields += 1;
        if let [tags, deeper @ ..] = nested
            && kind == WireType::LengthDelimited
            && tags.contains(&tag)
        {
            let mut inner = &start[..start.len() - rest.len()];
            decode_varint(&mut inner).map_err(malformed)?;
            fields += count_fields(inner, deeper)?;
        }
        if fields > FIELDS_MAX {
            return Err(Problem::new(
                Code::TooLarge,
                format!("a request can have at most {TRANSACTION_KEYS_MAX} elements"),
            ));
        }
    }
    Ok(fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{MultiplexRequest, Operation, SingleCall, TxnRequest, single_call};

    #[test]
    fn a_request_is_exactly_one_bounded_message() {
        let request =
            |operations| TxnRequest { then: vec![Operation::default(); operations], ..Default::default() };
        let framed = encode(&request(FIELDS_MAX));
        let read =
            |body: &[u8]| count_fields(&unframe(Bytes::copy_from_slice(body), Encoding::Identity)?.0, &[]);
        assert_eq!(read(&framed).unwrap(), FIELDS_MAX);
        let code = |body: &[u8]| read(body).unwrap_err().code;
        assert_eq!(code(&encode(&request(FIELDS_MAX + 1))), Code::TooLarge);
        assert_eq!(code(&framed[..framed.len() - 1]), Code::Invalid);
        assert_eq!(code(&[0; 10]), Code::Invalid);
        assert_eq!(code(&[]), Code::Invalid);
        assert_eq!(code(&[1, 0, 0, 0, 0]), Code::UnsupportedMediaType);
    }

    #[test]
    fn the_lists_of_nested_messages_count_too() {
        let txn = TxnRequest { then: vec![Operation::default(); 10], ..Default::default() };
        let call = SingleCall { request: Some(single_call::Request::Txn(txn)), timeout_ms: 1 };
        let request = MultiplexRequest { calls: vec![call; 3] }.encode_to_vec();
        assert_eq!(count_fields(&request, &[]).unwrap(), 3);
        assert_eq!(count_fields(&request, &[&[1], &[6]]).unwrap(), 3 * (1 + 2 + 10));
    }
}
