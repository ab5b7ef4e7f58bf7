//! `storage.json`, which records whether a data directory is encrypted and where its log is. A directory
//! without this file is unencrypted and contains its log.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::record;
use crate::disk::Disk;
use crate::member::STORAGE_FILE;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub encrypted: bool,
    pub log: Option<LogLink>,
}

/// The reference to a separate log directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLink {
    /// A random ID, which the log directory stores too.
    pub id: String,
    /// Where the directory was at the last start. Only the ID identifies it.
    pub path: PathBuf,
    pub stage: MoveStage,
}

/// The progress of moving the log out of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MoveStage {
    /// The log is still the one in the data directory.
    Copying,
    /// The log is in the log directory, and the data directory may still hold the original.
    Copied,
    Done,
}

impl Layout {
    pub fn load(data: &dyn Disk) -> io::Result<Layout> {
        Ok(record::load(data, STORAGE_FILE)?.unwrap_or_default())
    }

    pub fn save(&self, data: &dyn Disk) -> io::Result<()> {
        record::save(data, STORAGE_FILE, self)
    }

    /// The log directory, if it holds the authoritative log.
    pub fn separate_log(&self) -> Option<&LogLink> {
        self.log.as_ref().filter(|link| link.stage != MoveStage::Copying)
    }
}
