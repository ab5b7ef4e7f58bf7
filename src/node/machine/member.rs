//! The membership file, `member.json`, which ties a data directory to a cluster. It is created when the node
//! bootstraps or joins the cluster.
//!
//! `member.json` is written last, and atomically. A directory without it is uninitialized regardless of its
//! other contents, so initialization can be retried.
//!
//! If the directory is encrypted or has a separate log ([`super::storage`]), `member.json` holds only the format
//! version 2, which releases without these options refuse. The membership is then in the file `membership`,
//! which can be encrypted.
//!
//! ## Invariants and what guards each
//!
//! - A saved membership is intact after a power cut: guarded by
//!   `tests::saved_membership_survives_a_power_cut`.
//! - A file written by a newer version is left unchanged and is not reported as corrupt: guarded by
//!   `tests::newer_format_is_not_reported_as_corruption`.
//! - A member that has served requests never starts again without its log: guarded by
//!   `cluster::node::a_node_whose_data_is_gone_does_not_start`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use nodenomad_model::id::{NodeId, ReplicaId};

use super::disk::{Disk, newer_format_error};
use super::versions::UnsupportedVersion;

/// Name of the membership file in a data directory.
pub const FILE: &str = "member.json";
/// The file's format version, which is stored in the file only from version 2 on. A program that does not
/// support the version leaves the file unchanged.
const FORMAT_VERSION: u32 = 2;
/// The file that holds the membership in format version 2.
pub(crate) const INDIRECT_FILE: &str = "membership";
/// The file whose presence selects format version 2.
pub(crate) const STORAGE_FILE: &str = "storage.json";
/// The file with the state of a node that is waiting to join or found a cluster.
pub const FORMATION_FILE: &str = "formation.json";
/// Maximum size of a file that [`read_file`] reads, in bytes.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// A node's membership, as stored in `member.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub cluster_id: String,
    pub node: NodeId,
    /// This node's replica of the meta shard.
    pub meta_replica: ReplicaId,
    /// Whether the cluster runs without authentication, which is allowed only on loopback addresses.
    pub insecure: bool,
    /// The last known members. The node contacts them to find the cluster before it has a shard map, or after
    /// it has lost its map.
    pub seeds: Vec<Seed>,
    /// True once the node has served requests. From then on its write-ahead log must exist; see
    /// `node::run::running`.
    #[serde(default)]
    pub opened: bool,
    /// True if the directory skipped cluster versions. The node then excludes members that run an earlier release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// The initial shard boundaries. Set only on the first node, while the cluster is being bootstrapped.
    pub bootstrap: Option<Bootstrap>,
}

/// A seed node: a member whose address is known at startup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    pub node: NodeId,
    pub quic: String,
}

/// The parameters for bootstrapping a new cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    pub split_at: Vec<Vec<u8>>,
    /// Set if a list of founders has agreed to create the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founding: Option<FoundingTerms>,
}

/// What the founders of a cluster have agreed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingTerms {
    /// The initial cluster version.
    pub version: u32,
    /// The number of founders.
    pub founders: u32,
    /// The public key of the shared secret.
    pub secret_key: Vec<u8>,
    /// The stable name of the first node.
    pub name: String,
}

impl Member {
    /// Loads the directory's membership, if it has one.
    pub fn load(disk: &Arc<dyn Disk>) -> io::Result<Option<Member>> {
        let Some(is_indirect) = is_indirect(&**disk)? else { return Ok(None) };
        let name = if is_indirect { INDIRECT_FILE } else { FILE };
        let bytes = read_file(&**disk, Path::new(name))?;
        let bytes = bytes.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, name))?;
        serde_json::from_slice(&bytes).map(Some).map_err(invalid)
    }

    /// Durably writes the membership to the directory.
    pub fn save(&self, disk: &Arc<dyn Disk>) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(self).expect("a membership can be serialized as JSON");
        if !disk.exists(Path::new(STORAGE_FILE))? {
            return write_file(&**disk, Path::new(FILE), &bytes);
        }
        write_file(&**disk, Path::new(INDIRECT_FILE), &bytes)?;
        match is_indirect(&**disk)? {
            Some(true) => Ok(()),
            _ => write_file(&**disk, Path::new(FILE), b"{\"form\": 2}\n"),
        }
    }
}

/// Whether `member.json` has format version 2. Returns `None` if the file does not exist.
pub(crate) fn is_indirect(disk: &dyn Disk) -> io::Result<Option<bool>> {
    #[derive(Deserialize)]
    struct FormatHeader {
        #[serde(default)]
        form: u32,
    }
    let Some(bytes) = read_file(disk, Path::new(FILE))? else { return Ok(None) };
    // Read only the format version, because a newer version may have different fields.
    let FormatHeader { form } = serde_json::from_slice(&bytes).map_err(invalid)?;
    if form > FORMAT_VERSION { Err(newer_format_error()) } else { Ok(Some(form == 2)) }
}

fn invalid(error: serde_json::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Why a running node stopped.
#[derive(Clone, Debug)]
pub enum StopReason {
    /// A disk operation failed.
    Disk(String),
    /// This program does not support the cluster version.
    UnsupportedVersion(UnsupportedVersion),
    /// A shutdown was requested.
    Requested,
    /// The node was removed from the cluster.
    Removed,
    /// The node's disk holds older state than other nodes have seen from it. The text says which node
    /// noticed, and which state is outdated.
    Outdated(String),
    /// The node's certificate was revoked.
    Revoked,
}

/// The persistent membership of a running node, which is updated as the node learns the addresses of other
/// members.
pub struct MembershipStore {
    disk: Arc<dyn Disk>,
    member: Mutex<Member>,
}

impl MembershipStore {
    pub fn new(disk: Arc<dyn Disk>, member: Member) -> MembershipStore {
        MembershipStore { disk, member: Mutex::new(member) }
    }

    pub fn current(&self) -> Member {
        self.member.lock().clone()
    }

    /// Durably updates the membership. Writes nothing if the membership is unchanged.
    pub fn update(&self, change: impl FnOnce(&mut Member)) -> io::Result<()> {
        let mut member = self.member.lock();
        let mut changed = member.clone();
        change(&mut changed);
        if changed != *member {
            changed.save(&self.disk)?;
            *member = changed;
        }
        Ok(())
    }
}

/// Reads a whole small file. Returns `None` if the file does not exist.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    let file = disk.open(path, false)?;
    let bytes = file.len()?;
    if bytes > FILE_MAX_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is too large", path.display())));
    }
    let mut buffer = vec![0; bytes as usize];
    file.read_at(0, &mut buffer)?;
    Ok(Some(buffer))
}

/// Writes a small file atomically and durably.
pub fn write_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    // After a power cut during the rename, this can be a second name of the file that is in use.
    if disk.exists(&temp_path)? {
        disk.remove(&temp_path)?;
    }
    let file = disk.open(&temp_path, true)?;
    file.set_len(0)?;
    file.write_at(0, bytes)?;
    file.sync_data()?;
    disk.rename(&temp_path, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new("")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::is_newer_format;
    use crate::disk::sim::SimDisk;
    use nodenomad_net::rng::Rng;

    #[test]
    fn newer_format_is_not_reported_as_corruption() {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        write_file(&*disk, Path::new(FILE), br#"{"form": 3, "cluster": {"id": "c"}}"#).unwrap();
        assert!(is_newer_format(&Member::load(&disk).unwrap_err()));
    }

    #[test]
    fn failed_write_keeps_a_file_that_also_has_the_temporary_name() {
        let (disk, path) = (SimDisk::new(), Path::new(FILE));
        write_file(&disk, path, b"old").unwrap();
        disk.link(path, &path.with_extension("new")).unwrap();
        disk.stop_after(0);
        assert!(write_file(&disk, path, b"new").is_err());
        assert_eq!(read_file(&disk, path).unwrap().unwrap(), b"old");
    }

    #[test]
    fn saved_membership_survives_a_power_cut() {
        for seed in 0..32 {
            let sim = SimDisk::new();
            let disk: Arc<dyn Disk> = Arc::new(sim.clone());
            assert_eq!(Member::load(&disk).unwrap(), None);
            let mut member = Member {
                cluster_id: "c".to_owned(),
                node: NodeId(1),
                meta_replica: ReplicaId(1),
                insecure: true,
                seeds: vec![Seed { node: NodeId(2), quic: "there:1".to_owned() }],
                opened: false,
                fenced: false,
                bootstrap: Some(Bootstrap::default()),
            };
            member.save(&disk).unwrap();
            (member.opened, member.bootstrap) = (true, None);
            member.save(&disk).unwrap();
            let after: Arc<dyn Disk> = Arc::new(sim.power_cut(&Rng::from_seed(seed)));
            assert_eq!(Member::load(&after).unwrap(), Some(member));
        }
    }
}
