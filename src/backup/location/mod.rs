//! Storage abstraction for backup files: a folder, or a bucket of an S3-compatible object store.
//!
//! Writes are atomic, and durable once [`Location::put`] returns. A partly written file is never listed.
//! Every operation times out after [`OPERATION_TIMEOUT`]. No error message contains a credential.
//!
//! Callers must use unique file names: if two writers store the same name concurrently, one of them wins and
//! neither gets an error. This module does not interpret the files.

mod error;
mod address;
mod folder;
mod bucket;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::error::{FailureReason, LocationError};

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::real::RealDisk;
use nodenomad_net::containment::OnPanic;
use nodenomad_net::exec::Exec;

use self::address::Address;
use self::bucket::credentials::Environment;
use self::bucket::{Bucket, DEFAULT_TIMEOUTS, Timeouts, invalid_text};
use self::error::BackendError;
use self::folder::Folder;

/// The maximum size of a file. Each file is read and written in one piece.
pub const FILE_MAX_BYTES: usize = 96 << 20;
/// The maximum length of a file name, including its folders.
pub const NAME_MAX_BYTES: usize = 256;
/// The maximum number of files in one listing.
pub const FILES_MAX: usize = 1_000_000;
/// The time limit of every operation. A network file system may never respond.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// A folder or bucket that stores backup files. Cheap to clone.
#[derive(Clone)]
pub struct Location {
    name: Arc<str>,
    /// The address that is valid in every working directory.
    pub(crate) absolute: Arc<str>,
    backend: Backend,
}

#[derive(Clone)]
enum Backend {
    Folder(Folder),
    Bucket(Bucket),
}

/// An entry of a file listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileInfo {
    pub name: String,
    pub bytes: u64,
    /// The modification time in milliseconds since 1970, by the storage's clock.
    pub changed_at_ms: u64,
}

impl Location {
    /// Opens the location with this address: `/some/folder`, `relative/folder`, `file:///some/folder` or
    /// `s3://bucket/prefix`. The storage is not created or accessed before the first operation.
    ///
    /// A bucket is configured through the environment: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and
    /// `AWS_SESSION_TOKEN`, or the `AWS_PROFILE` section of `~/.aws/credentials`; `AWS_REGION`; and
    /// `AWS_ENDPOINT_URL` for a server other than Amazon's. `NODENOMAD_S3_CREDENTIALS` selects a role instead of keys.
    pub fn open(address: &str, exec: Exec) -> Result<Location, LocationError> {
        let env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Location::open_with(address, exec, &env, DEFAULT_TIMEOUTS)
    }

    fn open_with(
        address: &str,
        exec: Exec,
        env: Environment,
        timeouts: Timeouts,
    ) -> Result<Location, LocationError> {
        let backend = match Address::parse(address)? {
            Address::Folder(root) => Backend::Folder(Folder::new(Arc::new(RealDisk::shared(root)), exec)),
            Address::Bucket { name, prefix } => {
                let bucket = OnPanic::RejectInput.catch(|| Bucket::open(&name, &prefix, env, timeouts));
                let bucket = bucket.unwrap_or_else(|_| Err(invalid_text()));
                Backend::Bucket(bucket.map_err(|failure| failure.with_context(address, ""))?)
            }
        };
        let absolute: Arc<str> = match std::path::absolute(address) {
            Ok(path) if !address.contains("://") => path.display().to_string().into(),
            _ => address.into(),
        };
        Ok(Location { name: address.into(), absolute, backend })
    }

    /// A location at the root of a disk.
    pub fn on_disk(disk: Arc<dyn Disk>, exec: Exec) -> Location {
        let name: Arc<str> = "the disk".into();
        Location { absolute: name.clone(), name, backend: Backend::Folder(Folder::new(disk, exec)) }
    }

    /// The location's address, for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Writes a file atomically, replacing any file of that name. The file is durable once this returns.
    /// After an error it may or may not exist. Names are relative paths with `/` as the separator.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), LocationError> {
        self.validate_name(name)?;
        if content.len() > FILE_MAX_BYTES {
            return Err(BackendError::TooLong.with_context(&self.name, name));
        }
        match &self.backend {
            Backend::Folder(folder) => self.with_timeout(name, folder.put(name, content)).await,
            Backend::Bucket(bucket) => self.with_timeout(name, contained(bucket.put(name, content))).await,
        }
    }

    /// Reads a whole file. Do not pass the name of a folder: SeaweedFS returns an empty file for it.
    pub async fn get(&self, name: &str) -> Result<Bytes, LocationError> {
        self.validate_name(name)?;
        match &self.backend {
            Backend::Folder(folder) => self.with_timeout(name, folder.get(name)).await,
            Backend::Bucket(bucket) => self.with_timeout(name, contained(bucket.get(name))).await,
        }
    }

    /// Lists all files below a folder recursively, sorted by name. `""` is the root, and a missing folder is
    /// empty. Files whose names [`Location::put`] would reject belong to other programs and are omitted.
    pub async fn list(&self, folder: &str) -> Result<Vec<FileInfo>, LocationError> {
        if !folder.is_empty() {
            self.validate_name(folder)?;
        }
        let mut listed = match &self.backend {
            Backend::Folder(backend) => self.with_timeout(folder, backend.list(folder)).await,
            Backend::Bucket(backend) => self.with_timeout(folder, contained(backend.list(folder))).await,
        }?;
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }

    /// Lists the direct subfolders of a folder, sorted by name. `""` is the root. Subfolders may be empty.
    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, LocationError> {
        if !folder.is_empty() {
            self.validate_name(folder)?;
        }
        let mut names = match &self.backend {
            Backend::Folder(backend) => self.with_timeout(folder, backend.folders(folder)).await,
            Backend::Bucket(backend) => self.with_timeout(folder, contained(backend.folders(folder))).await,
        }?;
        names.retain(|name| is_valid_name(name));
        names.sort();
        Ok(names)
    }

    /// Removes a file durably. Removing a missing file succeeds.
    pub async fn remove(&self, name: &str) -> Result<(), LocationError> {
        self.validate_name(name)?;
        match &self.backend {
            Backend::Folder(folder) => self.with_timeout(name, folder.remove(name)).await,
            Backend::Bucket(bucket) => self.with_timeout(name, contained(bucket.remove(name))).await,
        }
    }

    /// Removes a folder if it is empty. The caller must ensure that nothing is about to be written to it. In
    /// a bucket, empty folders do not exist.
    pub async fn remove_empty(&self, folder: &str) -> Result<(), LocationError> {
        self.validate_name(folder)?;
        match &self.backend {
            Backend::Folder(backend) => self.with_timeout(folder, backend.remove_empty(folder)).await,
            Backend::Bucket(_) => Ok(()),
        }
    }

    /// Runs an operation with a timeout, and adds the location and the file name to its error.
    async fn with_timeout<R>(
        &self,
        name: &str,
        work: impl Future<Output = Result<R, BackendError>>,
    ) -> Result<R, LocationError> {
        let timed_out = |_| {
            BackendError::Unreachable(FailureReason(format!(
                "the operation timed out after {} minutes",
                OPERATION_TIMEOUT.as_secs() / 60
            )))
        };
        let done = tokio::time::timeout(OPERATION_TIMEOUT, work).await.map_err(timed_out);
        done.flatten().map_err(|failure| failure.with_context(&self.name, name))
    }

    fn validate_name(&self, name: &str) -> Result<(), LocationError> {
        if is_valid_name(name) { Ok(()) } else { Err(LocationError::invalid_name(&self.name, name)) }
    }
}

/// Turns a panic of a bucket's operation into an error.
async fn contained<R>(work: impl Future<Output = Result<R, BackendError>>) -> Result<R, BackendError> {
    OnPanic::RejectInput.catch_async(pin!(work)).await.unwrap_or_else(|_| Err(invalid_text()))
}

/// Whether a name is valid in every file system and bucket. Its components consist of letters, digits, `-`,
/// `_` and `.`, and do not start with `.`.
fn is_valid_name(name: &str) -> bool {
    let is_part = |part: &str| {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        !part.is_empty() && !part.starts_with('.') && part.bytes().all(plain)
    };
    name.len() <= NAME_MAX_BYTES && name.split('/').all(is_part)
}

/// Adds a file to a listing. Fails if the listing would exceed [`FILES_MAX`].
fn push_file(found: &mut Vec<FileInfo>, file: FileInfo) -> Result<(), BackendError> {
    if found.len() >= FILES_MAX {
        return Err(BackendError::Invalid(format!("cannot list more than {FILES_MAX} files")));
    }
    found.push(file);
    Ok(())
}

#[cfg(test)]
mod tests;
