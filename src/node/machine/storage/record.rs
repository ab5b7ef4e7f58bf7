//! Small JSON files with a format version, which are stored unencrypted and replaced atomically.

use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::disk::{Disk, newer_format_error};
use crate::member::{read_file, write_file};

const FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    form: u32,
    #[serde(flatten)]
    record: T,
}

#[derive(Deserialize)]
struct AnyFields {}

/// The error for a file that is missing or corrupt.
pub fn damaged(name: &str, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{name} is damaged: {why}"))
}

pub fn load<T: DeserializeOwned>(disk: &dyn Disk, name: &str) -> io::Result<Option<T>> {
    let Some(bytes) = read_file(disk, Path::new(name))? else { return Ok(None) };
    let invalid = |error: serde_json::Error| damaged(name, error);
    if serde_json::from_slice::<Versioned<AnyFields>>(&bytes).map_err(invalid)?.form > FORMAT_VERSION {
        return Err(newer_format_error());
    }
    Ok(Some(serde_json::from_slice::<Versioned<T>>(&bytes).map_err(invalid)?.record))
}

pub fn save(disk: &dyn Disk, name: &str, record: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec_pretty(&Versioned { form: FORMAT_VERSION, record })?;
    write_file(disk, Path::new(name), &bytes)
}
