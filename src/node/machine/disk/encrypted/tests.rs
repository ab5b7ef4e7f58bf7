//! Tests of the encrypted disk against plain byte vectors, with power cuts, threads and damage.

use super::header::COPIES;
use super::*;
use crate::disk::conformance;
use crate::disk::real::RealDisk;
use crate::disk::sim::{DiskOp, SimDisk};
use nodenomad_net::rng::Rng;

pub(super) fn node_key(seed: u64) -> WrappingKey {
    WrappingKey::generate(&Secrets::Simulated(Rng::from_seed(seed)))
}

fn encrypted(sim: &SimDisk, rng: &Rng) -> EncryptedDisk {
    let keyring = Arc::new(Keyring::new(vec![node_key(1)]));
    EncryptedDisk::new(Arc::new(sim.clone()), keyring, Secrets::Simulated(rng.fork()))
}

pub(super) fn contents(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let file = disk.open(Path::new(name), false)?;
    let mut bytes = vec![0xAA; file.len()? as usize];
    file.read_at(0, &mut bytes).map(|()| bytes)
}

/// An offset or a length, often at or next to a sector boundary.
fn position(rng: &Rng) -> usize {
    let boundary = 512 * rng.between(0, 7);
    match rng.between(0, 3) {
        0 => boundary as usize,
        1 => (boundary + rng.between(0, 35)).saturating_sub(17) as usize,
        _ => rng.between(0, 3000) as usize,
    }
}

/// Applies a random change to the model and then to the file. Returns the bytes that the change concerns.
fn change(file: &dyn DiskFile, model: &mut Vec<u8>, rng: &Rng) -> (std::ops::Range<usize>, io::Result<()>) {
    let (at, old_len) = (position(rng), model.len());
    match rng.between(0, 8) {
        0 | 1 => {
            model.resize(at, 0);
            (at.min(old_len)..usize::MAX, file.set_len(at as u64))
        }
        2 => {
            model.resize(at.max(old_len), 0);
            (0..0, file.reserve(at as u64).map(|is_supported| assert!(is_supported)))
        }
        kind => {
            let at = if kind == 3 { old_len } else { at };
            let (first, step) = (rng.number() as u8, rng.between(0, 3) as u8);
            let bytes: Vec<u8> =
                (0..=position(rng)).map(|n| first.wrapping_add(n as u8).wrapping_mul(step)).collect();
            let bytes = &bytes[..(bytes.len() - 1).max(1)];
            model.resize(old_len.max(at + bytes.len()), 0);
            model[at..][..bytes.len()].copy_from_slice(bytes);
            (at..at + bytes.len(), file.write_at(at as u64, bytes))
        }
    }
}

#[test]
fn files_match_a_plain_model() {
    for seed in 0..100 {
        let (rng, sim) = (Rng::from_seed(seed), SimDisk::new());
        let (disk, mut model) = (encrypted(&sim, &rng), Vec::new());
        let open = || disk.open(Path::new("a"), true).unwrap();
        let mut handles = [open(), open()];
        for step in 0..60 {
            let file = &handles[rng.between(0, 2) as usize];
            change(&**file, &mut model, &rng).1.unwrap();
            let (at, mut read) = (position(&rng), vec![0xAA; position(&rng).max(1)]);
            let result = handles[rng.between(0, 2) as usize].read_at(at as u64, &mut read);
            match model.get(at..at + read.len()) {
                Some(expected) => assert!(result.is_ok() && read == expected, "seed {seed}, step {step}"),
                None => assert_eq!(result.unwrap_err().kind(), io::ErrorKind::UnexpectedEof),
            }
            assert_eq!(contents(&encrypted(&sim, &rng), "a").unwrap(), model, "seed {seed}, step {step}");
            if rng.between(0, 10) == 0 {
                disk.copy(Path::new("a"), Path::new("b")).unwrap();
                disk.rename(Path::new("b"), Path::new("a")).unwrap();
                handles = [open(), open()];
            }
        }
        let expected = EntryMetadata::File { bytes: model.len() as u64, modified_at_ms: 0 };
        assert_eq!(disk.metadata(Path::new("a")).unwrap(), expected);
    }
}

#[test]
fn large_unaligned_write_is_stored_without_its_plaintext() {
    let (rng, sim) = (Rng::from_seed(1), SimDisk::new());
    let (disk, text) = (encrypted(&sim, &rng), b"sixteen byte run".repeat(40_000));
    for name in ["a", "b"] {
        disk.open(Path::new(name), true).unwrap().write_at(1000, &text).unwrap();
        assert_eq!(contents(&disk, name).unwrap(), [&[0; 1000][..], &text].concat());
    }
    let stored = [contents(&sim, "a").unwrap(), contents(&sim, "b").unwrap()];
    assert!(!stored[0].windows(7).any(|window| window == b"sixteen"));
    let blocks = stored.iter().flat_map(|file| file[16_384..600_000].chunks(16));
    let distinct: std::collections::BTreeSet<&[u8]> = blocks.clone().collect();
    assert_eq!(distinct.len(), blocks.count(), "equal plaintext differs by position and by file");
}

#[test]
fn power_cut_keeps_synced_bytes() {
    for seed in 0..400 {
        let (rng, mut sim) = (Rng::from_seed(seed), SimDisk::new());
        sim.open(Path::new("a"), true).unwrap();
        sim.sync_dir(Path::new("")).unwrap();
        let mut model = Vec::new();
        for round in 0..6 {
            let disk = encrypted(&sim, &rng);
            let file = disk.open(Path::new("a"), false).unwrap();
            for _ in 0..rng.between(0, 3) {
                change(&*file, &mut model, &rng).1.unwrap();
                file.sync_data().unwrap();
                assert_eq!(
                    contents(&disk, "a").unwrap(),
                    model,
                    "seed {seed}: an earlier cut left data behind"
                );
            }
            let (synced, mut unsynced) = (model.clone(), Vec::new());
            sim.stop_at_sync(rng.between(0, 4) as u32);
            for _ in 0..3 {
                let (range, result) = change(&*file, &mut model, &rng);
                unsynced.push(range);
                if result.is_err() {
                    break;
                }
            }
            sim = sim.power_cut(&rng);
            model = contents(&encrypted(&sim, &rng), "a").unwrap();
            for at in (0..synced.len()).filter(|at| !unsynced.iter().any(|range| range.contains(at))) {
                assert_eq!(model.get(at), Some(&synced[at]), "seed {seed}, round {round}, byte {at}");
            }
        }
    }
}

#[test]
fn threads_share_sectors_without_losing_writes() {
    const THREADS: usize = 4;
    const SLOT: usize = 7;
    let dir = tempfile::tempdir().unwrap();
    let keyring = Arc::new(Keyring::new(vec![node_key(1)]));
    let disk =
        EncryptedDisk::new(Arc::new(RealDisk::open(dir.path().into()).unwrap()), keyring, Secrets::System);
    let (slots, barrier) = (4000, std::sync::Barrier::new(THREADS));
    std::thread::scope(|threads| {
        for thread in 0..THREADS {
            let (disk, barrier) = (&disk, &barrier);
            threads.spawn(move || {
                // Each thread has its own handle, and all of them race to create the header.
                let file = disk.open(Path::new("a"), true).unwrap();
                barrier.wait();
                for slot in (thread..slots).step_by(THREADS) {
                    let mut read = [0; SLOT];
                    file.write_at((slot * SLOT) as u64, &[slot as u8; SLOT]).unwrap();
                    file.read_at((slot * SLOT) as u64, &mut read).unwrap();
                    assert_eq!(read, [slot as u8; SLOT]);
                }
            });
        }
    });
    assert!(contents(&disk, "a").unwrap().into_iter().eq((0..slots * SLOT).map(|at| (at / SLOT) as u8)));
}

#[test]
fn only_a_corrupt_header_counts_as_damage() {
    let (rng, sim, path) = (Rng::from_seed(1), SimDisk::new(), Path::new("a"));
    let disk = encrypted(&sim, &rng);
    disk.open(path, true).unwrap().write_at(0, b"data").unwrap();
    let stored = contents(&sim, "a").unwrap();

    let other = Arc::new(Keyring::new(vec![node_key(2)]));
    let error =
        contents(&EncryptedDisk::new(Arc::new(sim.clone()), other, Secrets::System), "a").unwrap_err();
    assert!(error.to_string().contains(&node_key(1).id().to_string()), "{error}");
    sim.fail(DiskOp::Read, 4);
    assert!(disk.open(path, false).unwrap().write_at(0, &[1; 512]).is_err());
    assert_eq!(contents(&sim, "a").unwrap(), stored);

    sim.flip_bit(path, COPIES[0] + 40, 0);
    assert_eq!(contents(&disk, "a").unwrap(), b"data");
    sim.flip_bit(path, COPIES[1] + 9, 0);
    assert_eq!(contents(&disk, "a").unwrap_err().raw_os_error(), Some(libc::EIO));
    disk.open(path, false).unwrap().write_at(0, b"anew").unwrap();
    assert_eq!(contents(&disk, "a").unwrap(), b"anew", "a damaged file can be recycled");
}

#[test]
fn encrypted_disk_conforms() {
    let (rng, sim) = (Rng::from_seed(1), SimDisk::new());
    sim.report_misses(rng.fork());
    conformance::check(&encrypted(&sim, &rng), Path::new("links")).unwrap();
    sim.disable_links();
    conformance::check(&encrypted(&sim, &rng), Path::new("copies")).unwrap();
}

#[test]
fn nonblocking_read_needs_the_key_and_the_cached_sectors() {
    let (rng, sim, data) = (Rng::from_seed(1), SimDisk::new(), [7; 2000]);
    let disk = encrypted(&sim, &rng);
    let file = disk.create_new(Path::new("a")).unwrap();
    disk.open(Path::new("a"), false).unwrap().write_at(0, &data).unwrap();
    let attempt = file.try_read_at(0, &mut [0]).unwrap_err();
    assert_eq!(attempt.kind(), io::ErrorKind::WouldBlock, "this handle has not read the header yet");
    file.read_at(0, &mut [0]).unwrap();
    let hits = || (0..20).map(|_| conformance::check_reads(&*file, &data).unwrap()).sum::<usize>();
    assert_eq!(hits(), 100);
    sim.report_misses(rng.fork());
    assert!((50..95).contains(&hits()));
}

#[test]
fn keys_are_parsed_from_hexadecimal_and_base64() {
    let id = |text: &str| WrappingKey::parse(text).map(|key| key.id());
    assert_eq!(id(&node_key(1).to_text()), Some(node_key(1).id()));
    let zeros = id(&"0".repeat(64));
    assert!(zeros.is_some() && zeros == id(&("A".repeat(43) + "=")));
    assert_eq!([id(""), id(&"0".repeat(62)), id(&"g".repeat(64))], [None; 3]);
}
