//! `DIR/node.json`: the addresses and process ID of a running node.
//!
//! Guarantees: the file is written atomically once the node is ready, and its field names are stable. It can
//! outlive the process, so its presence does not prove that the node is running; check `pid`.

use std::path::{Path, PathBuf};

use nodenomad_client::private_file;
use serde::{Deserialize, Serialize};

use crate::output::failure::{Failure, OrFail};

/// The contents of `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    pub node_id: u64,
    pub pid: u32,
    /// HOST:PORT for nodes and clients.
    pub quic: String,
    /// HOST:PORT for health and metrics.
    pub http: String,
    pub cluster_id: String,
    /// The local UDP port. Releases up to 0.3.0 did not record it.
    pub listen_port: Option<u16>,
}

impl NodeFile {
    /// Returns the path of the file in a data directory.
    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("node.json")
    }

    pub fn read(data_dir: &Path) -> Option<NodeFile> {
        serde_json::from_str(&private_file::read(&NodeFile::path(data_dir)).ok()?).ok()
    }

    pub fn write(&self, data_dir: &Path) -> Result<(), Failure> {
        let text = serde_json::to_string_pretty(self).expect("plain fields always serialize") + "\n";
        let path = NodeFile::path(data_dir);
        private_file::write(&path, text.as_bytes()).or_fail(|| format!("cannot write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_with_ids_as_json_numbers() {
        let folder = tempfile::tempdir().unwrap();
        let (quic, http) = ("127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned());
        let file = NodeFile { node_id: 3, pid: 7, quic, http, cluster_id: "c".into(), listen_port: Some(1) };
        file.write(folder.path()).unwrap();
        assert_eq!(NodeFile::read(folder.path()), Some(file));
        let text = std::fs::read_to_string(NodeFile::path(folder.path())).unwrap();
        assert!(text.contains("\"node_id\": 3"), "{text}");
    }
}
