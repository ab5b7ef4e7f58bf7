//! The S3 backend of a backup location, for Amazon S3 and compatible object stores.
//!
//! Each file is one object. It is written by a single upload with a CRC-64/NVME checksum, which the server
//! verifies if it supports that algorithm. The object's length is checked afterwards, because some servers
//! accept incomplete uploads.
//!
//! Transient errors (connection failures, timeouts, truncated responses, 5xx, "slow down") are retried with
//! exponential backoff for [`Timeouts::retry_for`]. An endpoint that has never responded is retried for only
//! a few seconds. Nothing here depends on conditional writes, because some servers accept the condition and
//! ignore it.
//!
//! `object_store` can panic on text that is invalid in a header or a URL. Variables are checked beforehand, but the
//! replies of a credential service cannot be, so the location contains such panics ([`invalid_text`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential, AwsCredentialProvider, Checksum};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt, RetryConfig, StaticCredentialProvider};

use self::credentials::{Credentials, Environment};
use self::http::{HttpTransport, RequestError};
use super::error::{BackendError, FailureReason};
use super::{FileInfo, is_valid_name, push_file};
use nodenomad_net::error_chain::causes;

pub mod credentials;
mod http;
mod role;

/// Timeouts and retry limits for requests to an S3 server.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long the server may send nothing.
    pub idle_timeout: Duration,
    /// How long a failing request is retried.
    pub retry_for: Duration,
    /// How long requests are retried while the server has never responded.
    pub first_contact_timeout: Duration,
    /// The delay before the first retry. Later delays are longer.
    pub initial_backoff: Duration,
}

/// The timeouts that are used outside tests.
pub const DEFAULT_TIMEOUTS: Timeouts = Timeouts {
    idle_timeout: Duration::from_secs(30),
    retry_for: Duration::from_secs(120),
    first_contact_timeout: Duration::from_secs(3),
    initial_backoff: Duration::from_millis(200),
};

const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The variables, other than endpoints, that become part of a header or a URL.
const HEADER_VARIABLES: [&str; 4] =
    ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"];
const NOT_A_WORD: &str = "must contain only printable ASCII characters, and no spaces";

#[derive(Clone)]
pub struct Bucket {
    store: AmazonS3,
    /// The prefix of all object names. It is empty or ends in `/`.
    prefix: String,
}

impl Bucket {
    /// Opens the objects with this prefix in a bucket. The credentials, region and endpoint come from the
    /// environment.
    pub fn open(
        name: &str,
        prefix: &str,
        env: Environment,
        timeouts: Timeouts,
    ) -> Result<Bucket, BackendError> {
        // A secret that was made with `echo` ends in a line break.
        let env: Environment = &|name| env(name).map(|value| value.trim().to_owned());
        if let Some(name) = HEADER_VARIABLES.iter().find(|name| env(name).is_some_and(|it| !is_word(&it))) {
            return Err(BackendError::Invalid(format!("{name} {NOT_A_WORD}")));
        }
        let endpoint = env("AWS_ENDPOINT_URL_S3").or_else(|| env("AWS_ENDPOINT_URL"));
        let plain = endpoint.as_deref().map_or(Ok(false), |url| is_plain_http("AWS_ENDPOINT_URL", url))?;
        let region = env("AWS_REGION").or_else(|| env("AWS_DEFAULT_REGION"));
        let backoff =
            BackoffConfig { init_backoff: timeouts.initial_backoff, max_backoff: BACKOFF_MAX, base: 2.0 };
        let retries = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: timeouts.retry_for };
        let http = HttpTransport::new(reqwest::Client::builder(), plain, timeouts).map_err(refused)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_region(region.unwrap_or_else(|| "us-east-1".to_owned()))
            // Signing the payload would hash it on a thread that other tasks need. The checksum is much
            // cheaper.
            .with_unsigned_payload(true)
            .with_checksum_algorithm(Checksum::CRC64NVME)
            .with_disable_bulk_delete(true)
            .with_retry(retries)
            .with_http_connector(http);
        let credentials: AwsCredentialProvider = match env(role::VARIABLE) {
            Some(source) => role::provider(&source, builder.clone(), env, timeouts)?,
            None => {
                let Credentials { key_id, secret_key, session_token: token } = Credentials::find(env)
                    .map_err(|why| {
                        BackendError::Refused(FailureReason(format!(
                            "{why}; to use a role, set {}",
                            role::VARIABLE
                        )))
                    })?;
                Arc::new(StaticCredentialProvider::new(AwsCredential { key_id, secret_key, token }))
            }
        };
        if let Some(endpoint) = endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        // Always set credentials. Otherwise the library queries the instance metadata service for them.
        let store = builder.with_credentials(credentials).build().map_err(refused)?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Bucket { store, prefix })
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), BackendError> {
        let (path, bytes) = (self.path(name), content.len() as u64);
        self.store.put(&path, content.into()).await?;
        match self.store.head(&path).await.map_err(BackendError::from) {
            Ok(stored) if stored.size == bytes => Ok(()),
            Ok(stored) => {
                let why =
                    format!("the server reported success, but stored only {} bytes of {bytes}", stored.size);
                Err(BackendError::Unreachable(FailureReason(why)))
            }
            Err(BackendError::NotFound) => Err(BackendError::Unreachable(FailureReason(
                "the server accepted the file, but did not store it".to_owned(),
            ))),
            Err(failure) => Err(failure),
        }
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, BackendError> {
        Ok(self.store.get(&self.path(name)).await?.bytes().await?)
    }

    pub async fn list(&self, folder: &str) -> Result<Vec<FileInfo>, BackendError> {
        let below = self.path(folder);
        let mut objects = self.store.list(Some(&below).filter(|below| !below.as_ref().is_empty()));
        let mut found = Vec::new();
        while let Some(object) = objects.try_next().await.map_err(listing_error)? {
            let name = object.location.as_ref().strip_prefix(&*self.prefix).unwrap_or_default();
            if is_valid_name(name) {
                let changed_at_ms = object.last_modified.timestamp_millis().max(0) as u64;
                push_file(&mut found, FileInfo { name: name.to_owned(), bytes: object.size, changed_at_ms })?;
            }
        }
        Ok(found)
    }

    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, BackendError> {
        let below = Some(self.path(folder)).filter(|below| !below.as_ref().is_empty());
        let found = self.store.list_with_delimiter(below.as_ref()).await.map_err(listing_error)?;
        Ok(found.common_prefixes.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    pub async fn remove(&self, name: &str) -> Result<(), BackendError> {
        match self.store.delete(&self.path(name)).await.map_err(BackendError::from) {
            Err(BackendError::NotFound) => Ok(()),
            removed => removed,
        }
    }

    /// The object path of a file, or the common prefix of the objects in a folder.
    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}{name}", self.prefix))
    }
}

fn refused(error: impl std::error::Error + 'static) -> BackendError {
    BackendError::Refused(FailureReason::from_root_cause(&error))
}

/// The error for text that `object_store` rejects or panics on. Its own message may quote a credential.
pub fn invalid_text() -> BackendError {
    let why =
        "a credential, a reply of the credential service or an AWS_* variable is not valid in a request";
    BackendError::Refused(FailureReason(why.to_owned()))
}

fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Whether the endpoint's URL selects HTTP without TLS.
fn is_plain_http(variable: &str, endpoint: &str) -> Result<bool, BackendError> {
    let invalid = |why: &str| Err(BackendError::Invalid(format!("{variable} {why}")));
    match endpoint.split_once("://") {
        _ if endpoint.contains(['@', '?']) => {
            invalid("must contain only the server's address, without credentials or a query")
        }
        _ if !is_word(endpoint) => invalid(NOT_A_WORD),
        Some(("http", _)) => Ok(true),
        Some(("https", _)) => Ok(false),
        _ => invalid("must start with https:// or http://"),
    }
}

/// Converts the error of a listing. For a listing, "not found" means that the bucket does not exist.
fn listing_error(error: object_store::Error) -> BackendError {
    // `object_store` rejects a whole page of a listing for one such name.
    if let object_store::Error::InvalidPath { source } = &error {
        return BackendError::Invalid(format!(
            "the bucket has an object that must be renamed or removed: {source}"
        ));
    }
    match BackendError::from(error) {
        BackendError::NotFound => {
            BackendError::Refused(FailureReason("the bucket does not exist".to_owned()))
        }
        failure => failure,
    }
}

impl From<object_store::Error> for BackendError {
    fn from(error: object_store::Error) -> BackendError {
        let Some(failed) = causes(&error).find_map(|cause| cause.downcast_ref::<RequestError>()) else {
            let mut http_errors = causes(&error).filter_map(|cause| cause.downcast_ref::<HttpError>());
            if http_errors.any(|it| it.kind() == HttpErrorKind::InvalidRequest) {
                return invalid_text();
            }
            return BackendError::Unreachable(FailureReason::from_root_cause(&error));
        };
        let reason = FailureReason(failed.to_string());
        match failed {
            RequestError::TooLong => BackendError::TooLong,
            RequestError::TimedOut(_) | RequestError::NeverReached(_) => BackendError::Unreachable(reason),
            RequestError::Certificate(_) | RequestError::Role(_) => BackendError::Refused(reason),
            RequestError::Truncated => BackendError::Unreachable(reason),
            RequestError::Status { status, code, region } => match (status, code.as_str()) {
                (_, "NoSuchBucket") => {
                    BackendError::Refused(FailureReason("the bucket does not exist".to_owned()))
                }
                (404, _) => BackendError::NotFound,
                (300..400, _) | (_, "AuthorizationHeaderMalformed") => {
                    let region = region.as_deref().unwrap_or("another region");
                    BackendError::Refused(FailureReason(format!(
                        "the bucket is in {region}, which does not match AWS_REGION"
                    )))
                }
                (507, _) => BackendError::Full(reason),
                (_, code) if code.contains("Quota") || code.contains("StorageFull") => {
                    BackendError::Full(reason)
                }
                (408 | 429 | 500.., _) | (_, "SlowDown" | "RequestTimeout") => {
                    BackendError::Unreachable(reason)
                }
                _ => BackendError::Refused(reason),
            },
        }
    }
}
