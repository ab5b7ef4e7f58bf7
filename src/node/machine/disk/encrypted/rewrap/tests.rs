//! Tests of key rotation while files are created, linked, copied and renamed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::super::rotation::QUEUE_MAX;
use super::super::tests::{contents, node_key};
use super::super::{EncryptedDisk, Keyring};
use super::*;
use crate::disk::sim::{DiskOp, SimDisk};
use nodenomad_net::identity::Secrets;
use nodenomad_net::planted_bug::plant;
use nodenomad_net::rng::Rng;

const DIRS: [&str; 3] = ["a", "m", "z"];

/// The disk as the scan sees it. Work that another thread could do runs before each step of the scan.
struct Interleaved<F> {
    sim: SimDisk,
    work: Mutex<F>,
}

impl<F: FnMut(&Path)> Interleaved<F> {
    fn step(&self, path: &Path) -> &SimDisk {
        (*self.work.lock())(path);
        &self.sim
    }
}

impl<F: FnMut(&Path) + Send + 'static> Disk for Interleaved<F> {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        self.step(path).open(path, create)
    }

    fn create_new(&self, _: &Path) -> io::Result<Arc<dyn DiskFile>> {
        unreachable!()
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.sim.list(dir)
    }

    fn exists(&self, _: &Path) -> io::Result<bool> {
        unreachable!()
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        self.step(path).metadata(path)
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn remove_dir(&self, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn copy(&self, _: &Path, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn link(&self, _: &Path, _: &Path) -> io::Result<()> {
        unreachable!()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.step(dir).sync_dir(dir)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        unreachable!()
    }

    fn size_bytes(&self) -> io::Result<u64> {
        unreachable!()
    }
}

/// An encrypted disk whose files were created under node key 0, after node key 1 has become current.
#[derive(Clone)]
struct Node {
    sim: SimDisk,
    disk: Arc<EncryptedDisk>,
}

impl Node {
    fn with_files(names: &[String]) -> Node {
        let node = Node::open(SimDisk::new(), &[0]);
        names.iter().for_each(|name| node.create(name));
        for dir in DIRS.map(Path::new) {
            node.disk.create_dir(dir).unwrap();
            node.disk.sync_dir(dir).unwrap();
        }
        node.use_keys(&[1, 0]);
        node
    }

    fn open(sim: SimDisk, keys: &[u64]) -> Node {
        let keyring = Arc::new(Keyring::new(keys.iter().copied().map(node_key).collect()));
        let secrets = Secrets::Simulated(Rng::from_seed(100));
        Node { disk: Arc::new(EncryptedDisk::new(Arc::new(sim.clone()), keyring, secrets)), sim }
    }

    fn use_keys(&self, keys: &[u64]) {
        self.disk.state.keyring.replace(keys.iter().copied().map(node_key).collect());
    }

    fn create(&self, name: &str) {
        let file = self.disk.create_new(Path::new(name)).unwrap();
        file.write_at(0, b"data").unwrap();
        file.sync_data().unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        self.disk.rename(Path::new(from), Path::new(to)).unwrap();
    }

    /// Rotates, and calls `work` with the path that the scan is about to examine, open or sync.
    fn rotate(&self, mut work: impl FnMut(&Node, &Path) + Send + 'static) -> io::Result<()> {
        let node = self.clone();
        let stored =
            Interleaved { sim: self.sim.clone(), work: Mutex::new(move |at: &Path| work(&node, at)) };
        Rewrapper { stored: &stored, state: &self.disk.state }.rewrap_all()
    }

    /// The files that are wrong or unreadable with only node key 1, or have a header under another key.
    fn lost_files(sim: SimDisk) -> Vec<String> {
        let node = Node::open(sim, &[1]);
        let is_intact = |name: &str| {
            let stored = node.sim.open(Path::new(name), false).unwrap();
            let mut headers = COPIES.into_iter().filter_map(|offset| Header::read(&*stored, offset).unwrap());
            headers.all(|copy| copy.node_key == node_key(1).id())
                && contents(&*node.disk, name).is_ok_and(|bytes| bytes == b"data")
        };
        let files =
            |dir| node.sim.list(Path::new(dir)).unwrap().into_iter().map(move |name| format!("{dir}/{name}"));
        DIRS.into_iter().flat_map(files).filter(|name| !is_intact(name)).collect()
    }
}

fn numbered(dir: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{dir}/{number}")).collect()
}

/// Rotates during random operations like those of flushes and splits, cuts the power, and returns the lost files.
fn rotate_under_load(seed: u64) -> Vec<String> {
    let mut names = DIRS.map(|dir| numbered(dir, 4)).concat();
    let (node, rng) = (Node::with_files(&names), Rng::from_seed(seed));
    if seed.is_multiple_of(3) {
        node.sim.disable_links();
    }
    let (power, mut number) = (rng.fork(), 100);
    let work = move |node: &Node, _: &Path| {
        for _ in 0..rng.between(0, 3) {
            number += 1;
            let to = format!("{}/{number}", DIRS[rng.between(0, 3) as usize]);
            let at = rng.between(0, names.len() as u64) as usize;
            let (from, target) = (Path::new(&names[at]), Path::new(&to));
            match rng.between(0, 6) {
                0 => node.create(&to),
                1 => node.disk.link(from, target).unwrap(),
                2 => {
                    node.disk.copy(from, target).unwrap();
                    node.disk.open(target, false).unwrap().sync_data().unwrap();
                }
                3 => {
                    node.disk.link(from, target).unwrap();
                    node.disk.remove(Path::new(&names.swap_remove(at))).unwrap();
                }
                _ => node.rename(&names.swap_remove(at), &to),
            }
            names.push(to);
        }
    };
    node.rotate(work).unwrap();
    [Node::lost_files(node.sim.clone()), Node::lost_files(node.sim.power_cut(&power))].concat()
}

/// Queues a file with an old header in the last step of the scan, and returns the lost files.
fn rotate_with_late_copy() -> Vec<String> {
    let node = Node::with_files(&numbered("z", 1));
    let work = |node: &Node, at: &Path| {
        // The copy is stored at once, but reported at the end, like a slow copy that has spanned the scan.
        if at == Path::new("m") && !node.sim.exists(Path::new("slow")).unwrap() {
            node.sim.copy(Path::new("z/0"), Path::new("slow")).unwrap();
        } else if at == Path::new("") {
            node.rename("slow", "a/copy");
        }
    };
    node.rotate(work).unwrap();
    Node::lost_files(node.sim)
}

#[test]
fn rotation_reaches_every_new_name() {
    for seed in 0..30 {
        assert_eq!(rotate_under_load(seed), [""; 0], "seed {seed}");
    }
    assert_eq!(rotate_with_late_copy(), [""; 0]);
}

#[test]
fn planted_bugs_lose_files() {
    plant(Some(Bug::NewNamesNotRewrapped));
    assert!((0..30).any(|seed| !rotate_under_load(seed).is_empty()));
    plant(Some(Bug::RewrapQueueNotDrained));
    assert_eq!(rotate_with_late_copy(), ["a/copy"]);
    plant(None);
}

#[test]
fn operations_rewrap_their_sources_while_the_queue_is_full() {
    let node = Node::with_files(&numbered("z", QUEUE_MAX + 3));
    let work = |node: &Node, at: &Path| {
        if at == Path::new("m") && node.sim.exists(Path::new("z/0")).unwrap() {
            for number in 0..QUEUE_MAX + 3 {
                node.rename(&format!("z/{number}"), &format!("a/{number}"));
            }
            assert_eq!(Node::lost_files(node.sim.clone()).len(), QUEUE_MAX, "only the queued files are old");
        }
    };
    node.rotate(work).unwrap();
    assert_eq!(node.sim.list(Path::new("a")).unwrap().len(), QUEUE_MAX + 3);
    assert_eq!(Node::lost_files(node.sim), [""; 0]);
}

#[test]
fn new_files_are_neither_queued_nor_scanned_again() {
    let node = Node::with_files(&numbered("m", 2));
    let (mut steps, mut number) = (BTreeSet::new(), 0);
    let work = move |node: &Node, at: &Path| {
        number += 1;
        if at.starts_with("m") && at != Path::new("m") {
            assert!(steps.insert((at.to_owned(), number % 2)), "{} is scanned again", at.display());
        }
        node.create("new");
        node.rename("new", &format!("a/{number}"));
        assert_eq!(node.disk.state.rotation.take_queued().count(), 0);
    };
    node.rotate(work).unwrap();
    assert_eq!(Node::lost_files(node.sim), [""; 0]);
}

#[test]
fn error_in_an_operations_duty_fails_only_the_rotation() {
    let node = Node::with_files(&numbered("z", 1));
    let work = |node: &Node, at: &Path| {
        if at == Path::new("m") && node.sim.exists(Path::new("z/0")).unwrap() {
            node.sim.fail(DiskOp::Read, 1);
            node.rename("z/0", "a/0");
        }
    };
    assert!(node.rotate(work).unwrap_err().to_string().starts_with("a/0: "));
    node.disk.rewrap_all().unwrap();
    assert_eq!(Node::lost_files(node.sim), [""; 0]);
}

#[test]
fn resumed_rotation_does_not_trust_new_headers() {
    for is_restarted in [false, true] {
        let node = Node::with_files(&numbered("z", 1));
        // Two directory syncs and the first copy of the header succeed. The second copy is not synced.
        node.sim.stop_at_sync(5);
        assert!(node.disk.rewrap_all().is_err());
        node.sim.stop_after(u32::MAX);
        assert_eq!(Node::lost_files(node.sim.clone()), [""; 0]);
        assert_eq!(Node::lost_files(node.sim.durable_copy(Path::new(""))), ["z/0"]);
        let node = if is_restarted { Node::open(node.sim.crash_process(), &[1, 0]) } else { node };
        let work = |node: &Node, at: &Path| {
            if at == Path::new("m") && node.sim.exists(Path::new("z/0")).unwrap() {
                node.rename("z/0", "a/0");
                node.disk.sync_dir(Path::new("a")).unwrap();
            }
        };
        node.rotate(work).unwrap();
        assert_eq!(Node::lost_files(node.sim.durable_copy(Path::new(""))), [""; 0]);
    }
}

#[test]
fn rotation_finishes_while_a_thread_moves_files() {
    let node = Node::with_files(&[numbered("a", 1), numbered("m", 3)].concat());
    for key in 1..=30 {
        node.use_keys(&[key, key - 1]);
        let (is_moving, is_done) = (AtomicBool::new(false), AtomicBool::new(false));
        let result = std::thread::scope(|threads| {
            let mover = threads.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    node.disk.link(Path::new("a/0"), Path::new("z/link")).unwrap();
                    node.disk.remove(Path::new("a/0")).unwrap();
                    is_moving.store(true, Ordering::Relaxed);
                    node.disk.copy(Path::new("z/link"), Path::new("z/copy")).unwrap();
                    node.disk.remove(Path::new("z/link")).unwrap();
                    node.rename("z/copy", "a/0");
                    std::thread::yield_now();
                }
            });
            while !is_moving.load(Ordering::Relaxed) && !mover.is_finished() {
                std::thread::yield_now();
            }
            let result = node.disk.rewrap_all();
            is_done.store(true, Ordering::Relaxed);
            result
        });
        result.unwrap();
        node.use_keys(&[key]);
        assert_eq!(contents(&*node.disk, "a/0").unwrap(), b"data", "key {key}");
    }
}
