//! Detects that files of a running node were deleted, or that their file system was unmounted.
//!
//! Open files stay usable without their names, so such a node keeps acknowledging writes that a restart would lose. The
//! node then reports the file, is no longer ready, and transfers its leaderships ([`crate::liveness::handover`]). It keeps running,
//! because its open files may be the last copy of a shard.
//!
//! The finding lasts until the node restarts: a file that is restored from a copy is not the one that the node writes.
//! The check reads only names, and skips run files, which [`super::scrubber`] verifies.
//!
//! ## Invariants and what guards each
//!
//! - A node without its files is not ready, leads no shard, and makes the cluster unhealthy: guarded by
//!   `cluster::checks::node_without_its_files_is_reported_and_stops_leading`.
//! - Nodes without their files do not pass leadership to each other: guarded by
//!   `cluster::checks::nodes_without_files_keep_their_leaderships_and_serve`.
//! - A replica that the node removes itself is no finding: guarded by `tests::only_a_needed_file_counts_as_missing`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::storage;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::NodeCheck;
use nodenomad_replication::replica::directory;
use nodenomad_replication::shards::Shards;
use nodenomad_store::FILE_NAME;
use nodenomad_wal::Wal;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::joining::enrollment::IDENTITY_FILE;
use crate::meta::reports::NodeReports;
use crate::space::disk_space::DiskSpace;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const WAL_DIR: &str = "wal";

/// A file that a node never removes, and its disk.
type FixedFile = (Arc<dyn Disk>, &'static str);

/// The dependencies of the check.
pub struct FileCheck {
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
    pub shards: Shards,
    pub disk_space: Arc<DiskSpace>,
    pub reports: NodeReports,
}

impl FileCheck {
    /// Runs until a file is missing or the node stops.
    pub async fn run(self, mut stop: watch::Receiver<bool>) {
        let text = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            text = self.wait_for_loss() => text,
        };
        tracing::error!("this node would not survive a restart, because {text}");
        self.disk_space.mark_files_lost();
        self.reports.set_findings(NodeCheck::Files, [text]);
    }

    async fn wait_for_loss(&self) -> String {
        let disk = self.disk.clone();
        let fixed = self.exec.blocking(move || existing_fixed_files(&disk)).await;
        loop {
            sleep(CHECK_INTERVAL).await;
            let disk = self.disk.clone();
            let fixed = fixed.clone();
            let shards = self.shards.clone();
            let check = move || find_missing(&*disk, &fixed, || shard_files(&shards));
            if let Some(text) = self.exec.blocking(check).await {
                return text;
            }
        }
    }
}

/// Which files a node has depends on its options, and a node that has started has all that it needs.
fn existing_fixed_files(disk: &Arc<dyn Disk>) -> Vec<FixedFile> {
    let mut files = storage::fixed_files(disk);
    files.push((disk.clone(), IDENTITY_FILE));
    files.retain(|(disk, name)| disk.exists(Path::new(name)).unwrap_or(false));
    files
}

/// The child of a split is open before it has a file.
fn shard_files(shards: &Shards) -> Vec<PathBuf> {
    let replicas = shards.all();
    let complete = replicas.iter().filter(|replica| replica.store.is_file_complete());
    complete.map(|replica| directory(replica.shard, replica.id).join(FILE_NAME)).collect()
}

/// Describes the first missing file. An I/O error, such as a lack of descriptors, proves nothing. Blocks.
fn find_missing(
    disk: &dyn Disk,
    fixed: &[FixedFile],
    shard_files: impl Fn() -> Vec<PathBuf>,
) -> Option<String> {
    let is_gone = |disk: &dyn Disk, path: &Path| matches!(disk.exists(path), Ok(false));
    if is_gone(disk, Path::new(WAL_DIR)) || matches!(Wal::exists_in(disk, Path::new(WAL_DIR)), Ok(false)) {
        return Some("its write-ahead log is gone".to_owned());
    }
    if let Some((_, name)) = fixed.iter().find(|(disk, name)| is_gone(&**disk, Path::new(name))) {
        return Some(format!("its file {name} is gone"));
    }
    // The node closes a replica before it removes the files.
    let lost = shard_files().into_iter().find(|path| is_gone(disk, path) && shard_files().contains(path))?;
    Some(format!("its file {} is gone", lost.display()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use nodenomad_machine::disk::sim::SimDisk;
    use nodenomad_wal::segment_name;

    use super::*;

    #[test]
    fn only_a_needed_file_counts_as_missing() {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let segment = format!("wal/{}", segment_name(1));
        let shard_file = "replicas/s1-r2/shard.redb";
        disk.create_dir(Path::new(WAL_DIR)).unwrap();
        for name in [segment.as_str(), "member.json", "keys.json", IDENTITY_FILE, shard_file] {
            disk.open(Path::new(name), true).unwrap();
        }
        let fixed = existing_fixed_files(&disk);
        let missing = || find_missing(&*disk, &fixed, || vec![PathBuf::from(shard_file)]);
        assert_eq!(missing(), None);

        let closing = RefCell::new(vec![PathBuf::from("replicas/s2-r3/shard.redb")]);
        assert_eq!(find_missing(&*disk, &fixed, || closing.take()), None, "the replica was closed meanwhile");

        for name in [shard_file, IDENTITY_FILE, "keys.json", "member.json"] {
            disk.remove(Path::new(name)).unwrap();
            assert_eq!(missing(), Some(format!("its file {name} is gone")));
        }
        disk.remove(Path::new(&segment)).unwrap();
        assert_eq!(missing().as_deref(), Some("its write-ahead log is gone"));
    }
}
