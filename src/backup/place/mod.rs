//! Where files of backups lie: a folder, or a bucket of S3 and of what speaks it.
//!
//! Promises: a file is there whole or not at all, and for good once [`Place::put`] returns; what was begun and
//! not finished is never listed. Every wait ends, after [`WAIT_MAX`] at the latest. No error has a credential in
//! its text.
//!
//! Relies on names that are not given twice: of two who write the same one at once, one wins, and nobody is told.
//! Does not: know what is in the files.

mod error;
mod address;
mod folder;
mod bucket;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::error::{PlaceError, Reason};

use self::address::Address;
use self::bucket::credentials::Environment;
use self::bucket::{Bucket, PATIENCE, Patience};
use self::error::Trouble;
use self::folder::Folder;
use nodenomad_net::exec::Exec;
use nodenomad_node::disk::Disk;
use nodenomad_node::disk::real::RealDisk;

/// The longest file. Each is read and written in one piece.
pub const FILE_MAX_BYTES: usize = 96 << 20;
/// The longest name of a file, with its folders.
pub const NAME_MAX_BYTES: usize = 256;
/// Files that are listed at once.
pub const FILES_MAX: usize = 1_000_000;
/// The longest that anything takes. A disk behind a network may never answer.
pub const WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// Where files of backups lie. Cheap to clone.
#[derive(Clone)]
pub struct Place {
    name: Arc<str>,
    files: Files,
}

#[derive(Clone)]
enum Files {
    Folder(Folder),
    Bucket(Bucket),
}

/// A file that is there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub name: String,
    pub bytes: u64,
    /// Milliseconds since 1970, by the clock of whoever keeps the file.
    pub changed_at_ms: u64,
}

impl Place {
    /// The place with this address: `/some/folder`, `relative/folder`, `file:///some/folder` or
    /// `s3://bucket/prefix`. Nothing is made, or looked at, before it is used.
    ///
    /// What a bucket needs besides comes from the environment: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and
    /// `AWS_SESSION_TOKEN`, or the `AWS_PROFILE` of `~/.aws/credentials`; `AWS_REGION`; and for another server than
    /// Amazon's `AWS_ENDPOINT_URL`.
    pub fn open(address: &str, exec: Exec) -> Result<Place, PlaceError> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Place::open_with(address, exec, &variable, PATIENCE)
    }

    fn open_with(
        address: &str,
        exec: Exec,
        variable: Environment,
        patience: Patience,
    ) -> Result<Place, PlaceError> {
        let files = match Address::parse(address)? {
            Address::Folder(root) => Files::Folder(Folder::new(Arc::new(RealDisk::shared(root)), exec)),
            Address::Bucket { name, prefix } => {
                let bucket = Bucket::open(&name, &prefix, variable, patience);
                Files::Bucket(bucket.map_err(|trouble| trouble.at(address, ""))?)
            }
        };
        Ok(Place { name: address.into(), files })
    }

    /// All of a disk.
    pub fn on_disk(disk: Arc<dyn Disk>, exec: Exec) -> Place {
        Place { name: "the disk".into(), files: Files::Folder(Folder::new(disk, exec)) }
    }

    /// As people call it, for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Writes a file, in the place of what had its name. Whole or not at all, and there for good once this
    /// returns. After an error it may be there, or not. Names are relative, their parts parted by `/`.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), PlaceError> {
        self.check_name(name)?;
        if content.len() > FILE_MAX_BYTES {
            return Err(Trouble::TooLong.at(&self.name, name));
        }
        match &self.files {
            Files::Folder(folder) => self.within(name, folder.put(name, content)).await,
            Files::Bucket(bucket) => self.within(name, bucket.put(name, content)).await,
        }
    }

    /// All of a file. A folder's name is not to be asked for: SeaweedFS has an empty file there.
    pub async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        self.check_name(name)?;
        match &self.files {
            Files::Folder(folder) => self.within(name, folder.get(name)).await,
            Files::Bucket(bucket) => self.within(name, bucket.get(name)).await,
        }
    }

    /// All files below a folder (`""`: all), by name; none if there is no such folder. Files whose names nobody
    /// can [`Place::put`] are others', and left out.
    pub async fn list(&self, folder: &str) -> Result<Vec<Listed>, PlaceError> {
        if !folder.is_empty() {
            self.check_name(folder)?;
        }
        let mut listed = match &self.files {
            Files::Folder(files) => self.within(folder, files.list(folder)).await,
            Files::Bucket(files) => self.within(folder, files.list(folder)).await,
        }?;
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }

    /// The names of the folders right below one (`""`: the top), in order. Some may be empty.
    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, PlaceError> {
        if !folder.is_empty() {
            self.check_name(folder)?;
        }
        let mut names = match &self.files {
            Files::Folder(files) => self.within(folder, files.folders(folder)).await,
            Files::Bucket(files) => self.within(folder, files.folders(folder)).await,
        }?;
        names.retain(|name| is_name(name));
        names.sort();
        Ok(names)
    }

    /// Removes a file, for good once this returns. Harmless if it is not there.
    pub async fn remove(&self, name: &str) -> Result<(), PlaceError> {
        self.check_name(name)?;
        match &self.files {
            Files::Folder(folder) => self.within(name, folder.remove(name)).await,
            Files::Bucket(bucket) => self.within(name, bucket.remove(name)).await,
        }
    }

    /// Removes a folder if nothing is in it. Nobody may be about to write there. Those of buckets go by themselves.
    pub async fn remove_empty(&self, folder: &str) -> Result<(), PlaceError> {
        self.check_name(folder)?;
        match &self.files {
            Files::Folder(files) => self.within(folder, files.remove_empty(folder)).await,
            Files::Bucket(_) => Ok(()),
        }
    }

    /// What comes of it, if that comes in time.
    async fn within<R>(
        &self,
        name: &str,
        work: impl Future<Output = Result<R, Trouble>>,
    ) -> Result<R, PlaceError> {
        let late =
            |_| Trouble::Unreachable(Reason(format!("not done within {} minutes", WAIT_MAX.as_secs() / 60)));
        let done = tokio::time::timeout(WAIT_MAX, work).await.map_err(late);
        done.flatten().map_err(|trouble| trouble.at(&self.name, name))
    }

    fn check_name(&self, name: &str) -> Result<(), PlaceError> {
        if is_name(name) { Ok(()) } else { Err(PlaceError::no_name(&self.name, name)) }
    }
}

/// True for names that mean the same in every file system and bucket: letters, digits, `-`, `_` and `.`, which
/// does not begin a part.
fn is_name(name: &str) -> bool {
    let is_part = |part: &str| {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        !part.is_empty() && !part.starts_with('.') && part.bytes().all(plain)
    };
    name.len() <= NAME_MAX_BYTES && name.split('/').all(is_part)
}

/// Adds a file to a list, up to [`FILES_MAX`].
fn add(found: &mut Vec<Listed>, file: Listed) -> Result<(), Trouble> {
    if found.len() >= FILES_MAX {
        return Err(Trouble::Invalid(format!("more than {FILES_MAX} files are not listed at once")));
    }
    found.push(file);
    Ok(())
}

#[cfg(test)]
mod tests;
