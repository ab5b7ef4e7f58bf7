//! A bucket of S3, or of what speaks it, as a place for backups.
//!
//! Each file is one object, written by one plain upload with a checksum (CRC-64/NVME) that the server compares
//! if it knows it. After that it is asked how long the object is: some servers accept whatever comes.
//!
//! Whatever may pass (no connection, no answer, a cut one, 5xx, "slow down") is tried again with growing pauses,
//! for [`Patience::retry_within`]; an address at which nobody was ever reached, for seconds only. Nothing here hangs on
//! conditional writes: there are servers that accept the condition and ignore it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt, RetryConfig};

use self::credentials::{Credentials, Environment};
use self::http::{Failed, Http};
use super::error::{Reason, Trouble, causes};
use super::{Listed, add, is_name};

pub mod credentials;
mod http;

/// How long is waited for a server.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// How long it may be silent.
    pub silence_max: Duration,
    /// After this nothing is tried again.
    pub retry_within: Duration,
    /// The same, as long as the server has never answered.
    pub reach_within: Duration,
    /// Before the second try; later ones are longer.
    pub first_pause: Duration,
}

/// With anybody but a test.
pub const PATIENCE: Patience = Patience {
    silence_max: Duration::from_secs(30),
    retry_within: Duration::from_secs(120),
    reach_within: Duration::from_secs(3),
    first_pause: Duration::from_millis(200),
};

const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct Bucket {
    store: AmazonS3,
    /// What the names of all objects begin with: empty, or it ends in `/`.
    prefix: String,
}

impl Bucket {
    /// The files of a bucket whose names begin with this prefix. Credentials, region and endpoint are those of
    /// the environment.
    pub fn open(
        name: &str,
        prefix: &str,
        variable: Environment,
        patience: Patience,
    ) -> Result<Bucket, Trouble> {
        let found = Credentials::find(variable).map_err(|why| Trouble::Refused(Reason(why)))?;
        let endpoint = variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
        let plain = endpoint.as_deref().map_or(Ok(false), is_plain)?;
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let pauses = BackoffConfig { init_backoff: patience.first_pause, max_backoff: PAUSE_MAX, base: 2.0 };
        let retries =
            RetryConfig { backoff: pauses, max_retries: usize::MAX, retry_timeout: patience.retry_within };
        let http = Http::new(plain, patience.silence_max, patience.reach_within)
            .map_err(|error| Trouble::Refused(Reason::of(&error)))?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_region(region.unwrap_or_else(|| "us-east-1".to_owned()))
            // Always given: without any the library asks the machine's surroundings for some.
            .with_access_key_id(found.key_id)
            .with_secret_access_key(found.secret_key)
            // A signature over the content takes a hash of it, made where others want the processor: the checksum
            // costs little.
            .with_unsigned_payload(true)
            .with_checksum_algorithm(Checksum::CRC64NVME)
            .with_disable_bulk_delete(true)
            .with_retry(retries)
            .with_http_connector(http);
        if let Some(token) = found.session_token {
            builder = builder.with_token(token);
        }
        if let Some(endpoint) = endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        let store = builder.build().map_err(|error| Trouble::Refused(Reason::of(&error)))?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Bucket { store, prefix })
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), Trouble> {
        let (path, bytes) = (self.path(name), content.len() as u64);
        self.store.put(&path, content.into()).await?;
        match self.store.head(&path).await.map_err(Trouble::from) {
            Ok(there) if there.size == bytes => Ok(()),
            Ok(there) => {
                let why = format!("it has kept {} bytes of {bytes}, and said that all was well", there.size);
                Err(Trouble::Unreachable(Reason(why)))
            }
            Err(Trouble::Absent) => {
                Err(Trouble::Unreachable(Reason("it has taken the file and does not have it".to_owned())))
            }
            Err(trouble) => Err(trouble),
        }
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, Trouble> {
        Ok(self.store.get(&self.path(name)).await?.bytes().await?)
    }

    pub async fn list(&self, folder: &str) -> Result<Vec<Listed>, Trouble> {
        let below = self.path(folder);
        let mut objects = self.store.list(Some(&below).filter(|below| !below.as_ref().is_empty()));
        let mut found = Vec::new();
        while let Some(object) = objects.try_next().await.map_err(of_the_bucket)? {
            let name = object.location.as_ref().strip_prefix(&*self.prefix).unwrap_or_default();
            if is_name(name) {
                let changed_at_ms = object.last_modified.timestamp_millis().max(0) as u64;
                add(&mut found, Listed { name: name.to_owned(), bytes: object.size, changed_at_ms })?;
            }
        }
        Ok(found)
    }

    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, Trouble> {
        let below = Some(self.path(folder)).filter(|below| !below.as_ref().is_empty());
        let found = self.store.list_with_delimiter(below.as_ref()).await.map_err(of_the_bucket)?;
        Ok(found.common_prefixes.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    pub async fn remove(&self, name: &str) -> Result<(), Trouble> {
        match self.store.delete(&self.path(name)).await.map_err(Trouble::from) {
            Err(Trouble::Absent) => Ok(()),
            removed => removed,
        }
    }

    /// The object of a name; of a folder, what the names in it begin with.
    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}{name}", self.prefix))
    }
}

/// True for an endpoint that speaks no TLS, which is asked for by its address.
fn is_plain(endpoint: &str) -> Result<bool, Trouble> {
    let refused = |why: &str| Err(Trouble::Invalid(format!("AWS_ENDPOINT_URL {why}")));
    match endpoint.split_once("://") {
        _ if endpoint.contains(['@', '?']) => refused("has more in it than a server's address"),
        Some(("http", _)) => Ok(true),
        Some(("https", _)) => Ok(false),
        _ => refused("begins with neither https:// nor http://"),
    }
}

/// Where no single file was asked for, it is the bucket that is not there.
fn of_the_bucket(error: object_store::Error) -> Trouble {
    // `object_store` rejects a whole page of a listing for one such name.
    if let object_store::Error::InvalidPath { source } = &error {
        return Trouble::Invalid(format!(
            "the bucket has an object that must be renamed or removed: {source}"
        ));
    }
    match Trouble::from(error) {
        Trouble::Absent => Trouble::Refused(Reason("there is no such bucket".to_owned())),
        trouble => trouble,
    }
}

impl From<object_store::Error> for Trouble {
    fn from(error: object_store::Error) -> Trouble {
        let Some(failed) = causes(&error).find_map(|cause| cause.downcast_ref::<Failed>()) else {
            return Trouble::Unreachable(Reason::of(&error));
        };
        let reason = Reason(failed.to_string());
        match failed {
            Failed::TooLong => Trouble::TooLong,
            Failed::Silent(_) | Failed::NobodyThere(_) => Trouble::Unreachable(reason),
            Failed::Certificate(_) => Trouble::Refused(reason),
            Failed::Truncated => Trouble::Unreachable(reason),
            Failed::Answer { status, code, region } => match (status, code.as_str()) {
                (_, "NoSuchBucket") => Trouble::Refused(Reason("there is no such bucket".to_owned())),
                (404, _) => Trouble::Absent,
                (300..400, _) | (_, "AuthorizationHeaderMalformed") => {
                    let region = region.as_deref().unwrap_or("another region");
                    Trouble::Refused(Reason(format!(
                        "the bucket lies in {region}, and AWS_REGION says otherwise"
                    )))
                }
                (507, _) => Trouble::Full(reason),
                (_, code) if code.contains("Quota") || code.contains("StorageFull") => Trouble::Full(reason),
                (408 | 429 | 500.., _) | (_, "SlowDown" | "RequestTimeout") => Trouble::Unreachable(reason),
                _ => Trouble::Refused(reason),
            },
        }
    }
}
