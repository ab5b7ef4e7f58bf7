//! Behavior on a full disk, tested with a small file system as one node's data directory.
//!
//! The tests that leave no free byte prefer XFS or ext4 in an image file, where the log uses direct I/O and metadata
//! needs space too. The tests that write hundreds of megabytes use tmpfs, which is faster.
//!
//! Mounting requires root. Without it, the tests print a notice and pass. `cluster/node.rs` covers full disks
//! in the simulation.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nodenomad_client::{Client, Error};
use nodenomad_wal::BALLAST_PIECES;
use rustix::fs::{FallocateFlags, fallocate};

use crate::support::commands::{eventually, run, succeeds};
use crate::support::{Cluster, LOAD_LOCK, incompressible};

/// Enough space for the log segments and the same amount of data.
const SIZE_BYTES: u64 = 768 << 20;
const VALUE_BYTES: usize = 1 << 20;
/// More puts than fit on the file system.
const PUTS_MAX: usize = 2000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A mounted file system, which is unmounted when dropped.
struct SmallFs(PathBuf);

impl SmallFs {
    /// Mounts the first of XFS, ext4 and tmpfs that this machine provides.
    fn mount_image(at: &Path) -> Option<SmallFs> {
        std::fs::create_dir_all(at).unwrap();
        let has_succeeded =
            |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        // Without `-m0`, ext4 has free blocks that only root can use.
        for (mkfs, option) in [("mkfs.xfs", "-q"), ("mkfs.ext4", "-m0")] {
            // The loop device keeps the image open after its name is removed.
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(SIZE_BYTES).unwrap();
            if has_succeeded(Command::new(mkfs).arg(option).arg(image.path()))
                && has_succeeded(Command::new("mount").args(["-o", "loop"]).arg(image.path()).arg(at))
            {
                return Some(SmallFs(at.to_owned()));
            }
        }
        SmallFs::mount_tmpfs(at)
    }

    /// Prints a notice and returns `None` if mounting is not allowed.
    fn mount_tmpfs(at: &Path) -> Option<SmallFs> {
        std::fs::create_dir_all(at).unwrap();
        let size = format!("size={SIZE_BYTES}");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", size.as_str(), "tmpfs"]).arg(at).output();
        match mounted {
            Ok(output) if output.status.success() => Some(SmallFs(at.to_owned())),
            other => {
                crate::support::skip("mount", &format!("a file system cannot be mounted: {other:?}"));
                None
            }
        }
    }
}

impl Drop for SmallFs {
    fn drop(&mut self) {
        // Unmount lazily, because the node's process may still be exiting.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn key(n: usize) -> String {
    format!("fill/{n:05}")
}

/// Writes keys until a put fails because the disk is full. Returns the number of acknowledged puts.
async fn fill(client: &Client) -> usize {
    for n in 0..PUTS_MAX {
        match client.put(key(n).as_bytes(), incompressible(n, VALUE_BYTES)).await {
            Ok(_) => {}
            Err(Error::Full(_)) => return n,
            Err(error) => panic!("put {n} failed: {error:?}"),
        }
    }
    panic!("the disk is not full after {PUTS_MAX} MiB");
}

/// Another program's file, which takes all free space down to the last byte.
struct FillerFile(PathBuf);

impl FillerFile {
    fn fill_disk(&self) {
        use std::io::Write;
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(&self.0).unwrap();
        // Allocating spares an image file hundreds of megabytes of writes.
        for piece in [16 << 20, 1 << 20, 4 << 10] {
            while fallocate(&file, FallocateFlags::empty(), file.metadata().unwrap().len(), piece).is_ok() {}
        }
        for piece in [4 << 10, 1] {
            while file.write_all(&vec![b'f'; piece]).is_ok() {}
        }
    }
}

/// Returns the number of ballast files in a directory.
fn ballast_pieces(dir: &Path) -> u64 {
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().starts_with("ballast-")).count() as u64
}

/// Asserts that all acknowledged keys exist, except the first `deleted` ones.
async fn verify(client: &Client, count: usize, deleted: usize) {
    for n in deleted..count {
        let found =
            client.get(key(n).as_bytes()).await.unwrap().unwrap_or_else(|| panic!("key {n} is missing"));
        assert!(found.value == incompressible(n, VALUE_BYTES), "{n}");
    }
    for n in (0..deleted).chain([count]) {
        assert!(client.get(key(n).as_bytes()).await.unwrap().is_none(), "key {n} should not exist");
    }
}

async fn assert_write_refused(cluster: &Cluster, client: &Client, count: usize) {
    let (code, out, err) = cluster.nomad_with(&["kv", "put", &key(count), "-"], &vec![b'x'; VALUE_BYTES]);
    assert_eq!((code, out.is_empty()), (Some(3), true), "{err}");
    for part in ["error: ", "its disk is full", "try: "] {
        assert!(err.contains(part), "{part} in\n{err}");
    }
    assert!(
        client.get(key(count).as_bytes()).await.unwrap().is_none(),
        "the refused write must not be applied"
    );
}

/// The other nodes have free space, so one of them soon becomes the leader and accepts writes.
async fn assert_other_node_takes_over(cluster: &Cluster, client: &Client) {
    let begin = Instant::now();
    while client.put(b"elsewhere", "1").await.is_err() {
        assert!(begin.elapsed() < TIMEOUT, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_ne!(cluster.leader_of(client, 1).await, 0, "the full node must not stay the leader");
}

async fn run_full_node_scenario(count: usize) {
    let mut cluster = Cluster::new(count);
    let Some(_small_fs) = SmallFs::mount_tmpfs(&cluster.nodes[0].dir) else { return };
    // Disable splits, so that one shard holds all keys.
    cluster.start_all_with_settings("", &[("split_bytes", "0"), ("split_per_s", "0")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, count).await;
    for (name, value) in [("memtable_bytes", "16MiB"), ("log_keep_bytes", "1MiB"), ("retention_ms", "1000")] {
        cluster.nomad(&["config", "set", name, value]);
    }
    assert_eq!(cluster.leader_of(&client, 1).await, 0, "the first node leads the shard that it created");
    let acknowledged = fill(&client).await;
    assert!(acknowledged > 100, "only {acknowledged} MiB");
    // The log frees flushed segments shortly afterwards. The slower the flushes were, the more space that returns, so
    // only a reserve of the whole disk keeps the node full.
    cluster.nomad(&["config", "set", "disk_reserve_bytes", &SIZE_BYTES.to_string()]);
    match count {
        1 => assert_write_refused(&cluster, &client, acknowledged).await,
        _ => assert_other_node_takes_over(&cluster, &client).await,
    }
    eventually(|| run(&cluster, "node ls").text().contains("full"));
    let status = run(&cluster, "status");
    assert!(status.code == 1 && status.text().contains("n1: disk full"), "{status:?}");
    verify(&client, acknowledged, 0).await;
    for n in 0..10 {
        assert!(client.delete(key(n).as_bytes()).await.unwrap());
    }
    assert_eq!(cluster.nodes[0].terminate(), Some(0), "{}", cluster.logs());
    cluster.nodes[0].restart();
    verify(&client, acknowledged, 10).await;
    for _ in 0..4 {
        cluster.nodes[0].kill();
        cluster.nodes[0].restart();
    }
    verify(&client, acknowledged, 10).await;
    client.delete(key(10).as_bytes()).await.unwrap();
    // Each digest reads hundreds of megabytes.
    cluster.wait_for_equal_digests(&client.with_timeout(TIMEOUT), TIMEOUT).await;
    println!("{acknowledged} MiB were acknowledged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_full_node_reads_deletes_and_restarts() {
    let _load_guard = LOAD_LOCK.lock().await;
    run_full_node_scenario(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_full_node_in_a_cluster_reads_deletes_and_restarts() {
    let _load_guard = LOAD_LOCK.lock().await;
    run_full_node_scenario(3).await;
}

/// The disk has no free byte when the node starts, nor after the node has taken the space that it needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_with_no_free_space() {
    let _load_guard = LOAD_LOCK.lock().await;
    let mut cluster = Cluster::new(1);
    let dir = cluster.nodes[0].dir.clone();
    let log = dir.join("wal");
    let Some(_small_fs) = SmallFs::mount_image(&dir) else { return };
    // Disable splits, so that one shard holds all keys.
    cluster.start_all_with_settings("", &[("split_bytes", "0"), ("split_per_s", "0")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 1).await;
    for n in 0..20 {
        client.put(key(n).as_bytes(), incompressible(n, VALUE_BYTES)).await.unwrap();
    }
    let begin = Instant::now();
    while ballast_pieces(&log) < BALLAST_PIECES {
        assert!(begin.elapsed() < TIMEOUT, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let filler = FillerFile(dir.join("foreign"));
    for round in 0..2 {
        filler.fill_disk();
        cluster.nodes[0].kill();
        filler.fill_disk();
        cluster.nodes[0].restart();
        // The first restart finds space in the log's preallocated segments.
        assert!(round == 0 || ballast_pieces(&log) < BALLAST_PIECES, "the restart must release some ballast");
        verify(&client, 20, round).await;
        assert_write_refused(&cluster, &client, 20).await;
        assert!(client.delete(key(round).as_bytes()).await.unwrap());
        verify(&client, 20, round + 1).await;
    }
    assert_eq!(cluster.nodes[0].terminate(), Some(0), "{}", cluster.logs());
    filler.fill_disk();
    cluster.nodes[0].restart();
    verify(&client, 20, 2).await;
    std::fs::remove_file(&filler.0).unwrap();
    let begin = Instant::now();
    while client.put(key(20).as_bytes(), "1").await.is_err() || ballast_pieces(&log) < BALLAST_PIECES {
        assert!(begin.elapsed() < TIMEOUT, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.wait_for_equal_digests(&client, TIMEOUT).await;
}

#[tokio::test]
async fn a_node_with_a_separate_log_starts_on_a_full_data_disk() {
    let _load_guard = LOAD_LOCK.lock().await;
    let mut cluster = Cluster::new(1);
    let dir = cluster.nodes[0].dir.clone();
    let Some(_small_fs) = SmallFs::mount_image(&dir) else { return };
    cluster.nodes[0].env = vec![("NODENOMAD_WAL_DIR", cluster.dir().join("log").display().to_string())];
    cluster.restart_all_with(&["--bootstrap"]);
    succeeds(&cluster, "kv put kept 1");
    eventually(|| ballast_pieces(&dir) == BALLAST_PIECES);
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    for _ in 0..2 {
        FillerFile(dir.join("foreign")).fill_disk();
        cluster.nodes[0].restart();
        assert_eq!(succeeds(&cluster, "kv get kept").text(), "1");
        cluster.nodes[0].kill();
    }
}
