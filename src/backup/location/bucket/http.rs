//! The HTTP transport for S3: sends one request and buffers the whole response.
//!
//! Every wait has a timeout. The result is a complete response, or an error that says whether a retry can
//! help. An error contains nothing from the request, and only the error code from the response body.

use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use tokio::time::Instant;

use super::Timeouts;
use crate::location::FILE_MAX_BYTES;
use crate::location::error::FailureReason;
use nodenomad_net::error_chain::causes;

/// The minimum upload rate in bytes per second. A slower upload times out.
const RATE_MIN_BYTES: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// An S3 error code is a single word. Longer text is discarded.
const CODE_MAX_BYTES: usize = 64;

/// An HTTP client with timeouts and error classification.
#[derive(Clone, Debug)]
pub struct HttpTransport {
    client: reqwest::Client,
    /// How long the server may send nothing.
    idle_timeout: Duration,
    /// How long to retry a server that has never responded. A wrong address is more likely than an outage.
    first_contact_timeout: Duration,
    contact: Arc<ContactState>,
}

#[derive(Debug, Default)]
struct ContactState {
    first_tried: OnceLock<Instant>,
    has_responded: AtomicBool,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("the server returned {}", format!("{status} {code}").trim_end())]
    Status { status: u16, code: String, region: Option<String> },
    #[error("the server's certificate is not trusted: {0}")]
    Certificate(String),
    #[error("cannot connect to the endpoint given by AWS_ENDPOINT_URL or AWS_REGION: {0}")]
    NeverReached(FailureReason),
    #[error("no response within {} s", .0.as_secs_f64().ceil())]
    TimedOut(Duration),
    #[error("the response exceeds the maximum size of a backup file")]
    TooLong,
    #[error("the server truncated a listing and returned no continuation token")]
    Truncated,
    #[error("cannot get the credentials of the role: {0}")]
    Role(FailureReason),
}

impl HttpTransport {
    /// Requires TLS unless `plain` is set.
    pub fn new(
        client: reqwest::ClientBuilder,
        plain: bool,
        timeouts: Timeouts,
    ) -> Result<HttpTransport, reqwest::Error> {
        let Timeouts { idle_timeout, first_contact_timeout, .. } = timeouts;
        nodenomad_net::tls::install_provider();
        let client = client
            .user_agent(concat!("nomad/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .https_only(!plain);
        // Plain HTTP needs no root certificates, so it must work on a machine that has none.
        let client = if plain { client.tls_certs_only([]) } else { client };
        Ok(HttpTransport {
            client: client.build()?,
            idle_timeout,
            first_contact_timeout,
            contact: Arc::default(),
        })
    }

    /// Classifies the error of a request that got no response. Certificate errors are not retried.
    fn classify_transport_error(&self, error: HttpError, first_tried: Instant) -> HttpError {
        let certificate = causes(&error)
            .find_map(|cause| tls_error(cause.downcast_ref()?))
            .filter(|cause| matches!(cause, rustls::Error::InvalidCertificate(_)));
        let never_reached = !self.contact.has_responded.load(Ordering::Relaxed)
            && first_tried.elapsed() >= self.first_contact_timeout;
        match certificate {
            Some(why) => HttpError::new(HttpErrorKind::Unknown, RequestError::Certificate(why.to_string())),
            None if never_reached => HttpError::new(
                HttpErrorKind::Unknown,
                RequestError::NeverReached(FailureReason::from_root_cause(&error)),
            ),
            None => retryable(error),
        }
    }

    /// Reads a whole response body.
    async fn read(&self, body: HttpResponseBody) -> Result<Bytes, HttpError> {
        let (mut pieces, mut content) = (body.bytes_stream(), Vec::new());
        loop {
            let piece = tokio::time::timeout(self.idle_timeout, pieces.next()).await;
            let Some(piece) = piece.map_err(|_| retryable(RequestError::TimedOut(self.idle_timeout)))? else {
                break;
            };
            let piece = piece.map_err(retryable)?;
            if content.len() + piece.len() > FILE_MAX_BYTES {
                return Err(HttpError::new(HttpErrorKind::Decode, RequestError::TooLong));
            }
            content.extend_from_slice(&piece);
        }
        Ok(content.into())
    }
}

impl HttpConnector for HttpTransport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for HttpTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let seconds = request.body().content_length() / RATE_MIN_BYTES;
        let time_limit = self.idle_timeout + Duration::from_secs(seconds as u64);
        let first_tried = *self.contact.first_tried.get_or_init(Instant::now);
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let response = tokio::time::timeout(time_limit, self.client.call(request)).await;
        let response = response.map_err(|_| retryable(RequestError::TimedOut(time_limit)))?;
        let response = response.map_err(|error| self.classify_transport_error(error, first_tried))?;
        self.contact.has_responded.store(true, Ordering::Relaxed);
        let (head, body) = response.into_parts();
        let content = self.read(body).await?;
        if head.status.is_success() {
            if is_listing && lacks_continuation(&content) {
                return Err(HttpError::new(HttpErrorKind::Decode, RequestError::Truncated));
            }
            return Ok(HttpResponse::from_parts(head, content.into()));
        }
        let region = head.headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let (status, code) = (head.status.as_u16(), parse_error_code(&content));
        let is_transient =
            matches!(status, 408 | 429 | 500..) || ["SlowDown", "RequestTimeout"].contains(&&*code);
        let failed = RequestError::Status { status, code, region: region.map(str::to_owned) };
        Err(if is_transient { retryable(failed) } else { HttpError::new(HttpErrorKind::Unknown, failed) })
    }
}

/// Marks an error as retryable. All requests that this crate sends to a bucket are idempotent.
fn retryable(error: impl Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Request, error)
}

/// The TLS error inside an I/O error, if there is one.
fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    let wrapped = error.get_ref()?;
    wrapped.downcast_ref().or_else(|| tls_error(wrapped.downcast_ref()?))
}

/// `object_store` treats a listing without a continuation token as complete, even if the server says otherwise.
fn lacks_continuation(listing: &[u8]) -> bool {
    let text = String::from_utf8_lossy(listing);
    let token = text.split_once("<NextContinuationToken>").map(|(_, rest)| rest);
    text.contains("<IsTruncated>true<") && token.is_none_or(|rest| rest.starts_with('<'))
}

/// Extracts the S3 error code from `<Code>..</Code>` in a response body.
fn parse_error_code(content: &[u8]) -> String {
    let text = String::from_utf8_lossy(content);
    let code =
        text.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
    let is_code =
        |code: &&str| code.len() <= CODE_MAX_BYTES && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    code.filter(is_code).unwrap_or_default().to_owned()
}
