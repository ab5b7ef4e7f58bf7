use super::*;
use crate::disk::conformance;

fn read(disk: &SimDisk, path: &str) -> Option<Vec<u8>> {
    let file = disk.open(Path::new(path), false).ok()?;
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    Some(bytes)
}

#[test]
fn only_synced_data_is_guaranteed_to_survive() {
    let mut lost_writes = 0;
    let mut lost_names = 0;
    for seed in 0..64 {
        let (disk, rng) = (SimDisk::new(), Rng::from_seed(seed));
        let file = disk.open(Path::new("d/a"), true).unwrap();
        file.write_at(0, b"synced").unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("d")).unwrap();
        file.write_at(0, b"SYNCED").unwrap();
        disk.open(Path::new("d/b"), true).unwrap();
        let after = disk.power_cut(&rng);
        assert!(file.sync_data().is_err(), "a stale handle must fail");
        assert!(disk.exists(Path::new("d/a")).is_err());
        match read(&after, "d/a").unwrap().as_slice() {
            b"synced" => lost_writes += 1,
            other => assert_eq!(other, b"SYNCED"),
        }
        lost_names += usize::from(read(&after, "d/b").is_none());
    }
    assert!((8..56).contains(&lost_writes) && (8..56).contains(&lost_names), "{lost_writes} {lost_names}");
}

#[test]
fn power_cut_applies_the_selected_loss_mode() {
    for seed in 0..16 {
        let after = |loss| {
            let (disk, rng) = (SimDisk::new(), Rng::from_seed(seed));
            let file = disk.open(Path::new("d/a"), true).unwrap();
            file.sync_data().unwrap();
            disk.sync_dir(Path::new("d")).unwrap();
            file.write_at(0, &[1; SECTOR]).unwrap();
            file.write_at(SECTOR as u64, &[2; 4 * SECTOR]).unwrap();
            read(&disk.power_cut_with(loss, &rng), "d/a").unwrap()
        };
        assert!(after(PowerLoss::All).is_empty());
        let torn = after(PowerLoss::Torn);
        assert!(
            torn.len() >= SECTOR && torn[..SECTOR] == [1; SECTOR],
            "writes before the last one are intact"
        );
        assert!(torn[SECTOR..].iter().all(|byte| *byte == 2));
        let holed = after(PowerLoss::MissingSector);
        assert_eq!(holed[..SECTOR], [1; SECTOR], "writes before the last one are intact");
        let kept = holed[SECTOR..].chunks(SECTOR).filter(|sector| **sector == [2; SECTOR]);
        assert_eq!(kept.count(), 3, "one sector is lost");
    }
}

#[test]
fn deep_copy_is_independent() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("a"), true).unwrap();
    file.write_at(0, b"before").unwrap();
    let copy = disk.deep_copy();
    file.write_at(0, b"AFTER!").unwrap();
    disk.crash_process();
    assert_eq!(read(&copy, "a").unwrap(), b"before");
}

#[test]
fn disk_stops_after_n_operations_and_exposes_its_durable_state() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("d/a"), true).unwrap();
    file.write_at(0, b"synced").unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(Path::new("d")).unwrap();
    disk.stop_after(1);
    file.write_at(0, b"SYNCED").unwrap();
    assert!(file.sync_data().is_err() && file.write_at(0, b"XXXXXX").is_err());
    disk.open(Path::new("d/b"), true).unwrap();
    let durable = disk.durable_copy(Path::new("d"));
    assert_eq!((read(&durable, "d/a").unwrap().as_slice(), read(&durable, "d/b")), (&b"synced"[..], None));
    durable.open(Path::new("d/a"), false).unwrap().write_at(0, b"other").unwrap();
    assert_eq!(
        read(&disk, "d/a").unwrap(),
        b"XXXCED",
        "half of the failed write is applied, and the copy is independent"
    );
    assert!(disk.durable_copy(Path::new("e")).list(Path::new("d")).unwrap().is_empty());
    let after = disk.power_cut(&Rng::from_seed(1));
    let file = after.open(Path::new("d/a"), false).unwrap();
    assert!(file.write_at(0, b"again").is_ok() && file.sync_data().is_ok());
    after.stop_at_sync(0);
    assert!(file.write_at(0, b"whole").is_ok() && file.write_at(5, b"!").is_ok());
    assert!(file.sync_data().is_err() && file.write_at(0, b"late").is_err());
}

#[test]
fn process_crash_keeps_unsynced_writes() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("a"), true).unwrap();
    file.write_at(0, b"written").unwrap();
    let after = disk.crash_process();
    assert!(file.write_at(0, b"WRITTEN").is_err(), "a stale handle must fail");
    assert_eq!(read(&after, "a").unwrap(), b"written");
    after.leave_free(3);
    let file = after.open(Path::new("a"), false).unwrap();
    assert!(file.write_at(7, b"more").is_err() && file.write_at(7, b"mor").is_ok());
    after.sync_dir(Path::new("")).unwrap();
    after.remove(Path::new("a")).unwrap();
    assert_eq!(after.free_bytes().unwrap(), 0, "the removal is not durable yet");
    after.sync_dir(Path::new("")).unwrap();
    assert_eq!(after.free_bytes().unwrap(), 10);
}

#[test]
fn faults_can_be_injected() {
    let disk = SimDisk::new();
    let file = disk.open(Path::new("a"), true).unwrap();
    disk.fail(DiskOp::Sync, 1);
    assert!(file.sync_data().is_err() && file.sync_data().is_ok());
    disk.fail(DiskOp::Write, 1);
    assert_eq!(file.write_at(0, &[7; 10]).unwrap_err().raw_os_error(), Some(EIO));
    disk.fail(DiskOp::Read, 1);
    assert!(file.read_at(0, &mut [0; 5]).is_err());
    assert_eq!(read(&disk, "a").unwrap(), [7; 5]);
    disk.set_capacity(10);
    assert_eq!(file.write_at(0, &[1; 11]).unwrap_err().kind(), io::ErrorKind::StorageFull);
    file.write_at(0, &[1; 10]).unwrap();
    disk.flip_bit(Path::new("a"), 3, 7);
    assert_eq!(read(&disk, "a").unwrap()[3], 0x81);
}

#[test]
fn unlinked_file_without_handles_is_dropped() {
    let disk = SimDisk::new();
    let count = || disk.state.lock().files.len();
    let open = |path: &str| {
        let file = disk.open(Path::new(path), true).unwrap();
        file.write_at(0, b"something").unwrap();
        file
    };
    drop(open("d/never synced"));
    disk.remove(Path::new("d/never synced")).unwrap();
    assert_eq!(count(), 0);

    let file = open("d/open");
    disk.remove(Path::new("d/open")).unwrap();
    assert_eq!(file.len().unwrap(), 9, "an open handle can still read the file");
    drop(file);
    assert_eq!(count(), 0);

    drop((open("d/a"), open("d/b")));
    disk.sync_dir(Path::new("d")).unwrap();
    disk.rename(Path::new("d/a"), Path::new("d/b")).unwrap();
    assert_eq!(count(), 2, "the replaced file still has a durable directory entry");
    disk.sync_dir(Path::new("d")).unwrap();
    assert_eq!(count(), 1);
    disk.remove_dir(Path::new("d")).unwrap();
    disk.sync_dir(Path::new("")).unwrap();
    assert_eq!(count(), 0);
}

/// Returns a disk that durably holds `data` as `parent/run`.
fn disk_with_file(data: &[u8]) -> SimDisk {
    let disk = SimDisk::new();
    let file = disk.create_new(Path::new("parent/run")).unwrap();
    file.write_at(0, data).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(Path::new("parent")).unwrap();
    disk
}

fn link_into_child(disk: &SimDisk) -> io::Result<()> {
    disk.link(Path::new("parent/run"), Path::new("child/run"))
}

#[test]
fn simulated_disk_conforms() {
    let disk = SimDisk::new();
    conformance::check(&disk, Path::new("links")).unwrap();
    disk.disable_links();
    disk.report_misses(Rng::from_seed(1));
    conformance::check(&disk, Path::new("copies")).unwrap();
}

#[test]
fn nonblocking_reads_miss_only_on_request() {
    let disk = disk_with_file(&[7; 2000]);
    let file = disk.open(Path::new("parent/run"), false).unwrap();
    let hits = || (0..20).map(|_| conformance::check_reads(&*file, &[7; 2000]).unwrap()).sum::<usize>();
    assert_eq!(hits(), 100);
    disk.report_misses(Rng::from_seed(1));
    assert!((50..95).contains(&hits()));
}

#[test]
fn links_share_contents_and_space() {
    let disk = disk_with_file(b"data");
    disk.leave_free(0);
    link_into_child(&disk).unwrap();
    disk.sync_dir(Path::new("child")).unwrap();
    assert_eq!(disk.used_bytes(), 4);
    for disk in [disk.deep_copy(), disk.durable_copy(Path::new("")), disk.power_cut(&Rng::from_seed(1))] {
        disk.flip_bit(Path::new("parent/run"), 0, 5);
        assert_eq!(read(&disk, "child/run").unwrap(), b"Data");
        for (dir, used_bytes) in [("parent", 4), ("child", 0)] {
            disk.remove(&Path::new(dir).join("run")).unwrap();
            disk.sync_dir(Path::new(dir)).unwrap();
            assert_eq!(disk.used_bytes(), used_bytes);
        }
        assert!(disk.state.lock().files.is_empty());
    }
}

#[test]
fn each_name_is_durable_with_its_own_directory() {
    for (synced, survivors) in [("", [true, false]), ("parent", [false, false]), ("child", [true, true])] {
        let disk = disk_with_file(b"data");
        link_into_child(&disk).unwrap();
        disk.remove(Path::new("parent/run")).unwrap();
        disk.create_dir(Path::new("parent")).unwrap();
        disk.sync_dir(Path::new(synced)).unwrap();
        let after = disk.power_cut_with(PowerLoss::All, &Rng::from_seed(1));
        let expected = survivors.map(|survives| survives.then(|| b"data".to_vec()));
        assert_eq!([read(&after, "parent/run"), read(&after, "child/run")], expected, "{synced}");
    }
}

#[test]
fn link_is_complete_or_missing_after_a_power_cut() {
    let data = [7; 4 * SECTOR];
    let mut outcomes = BTreeSet::new();
    for (steps, seed) in (0..4).flat_map(|steps| (0..32).map(move |seed| (steps, seed))) {
        let (disk, is_copy) = (disk_with_file(&data), seed % 2 == 0);
        if is_copy {
            disk.disable_links();
        }
        disk.stop_after(steps);
        let is_durable = link_into_child(&disk).and_then(|()| disk.sync_dir(Path::new("child"))).is_ok();
        let after = disk.power_cut(&Rng::from_seed(seed));
        let exists = read(&after, "child/run").is_some();
        assert!(exists || !is_durable, "step {steps}, seed {seed}");
        if !exists {
            link_into_child(&after).unwrap();
        }
        for name in ["parent/run", "child/run"] {
            assert_eq!(read(&after, name).unwrap(), data, "step {steps}, seed {seed}");
        }
        outcomes.insert((is_copy, exists));
    }
    assert_eq!(outcomes.len(), 4);
}

#[test]
fn failed_link_or_creation_leaves_no_name() {
    let disk = disk_with_file(b"data");
    disk.fail(DiskOp::Write, 2);
    assert!(link_into_child(&disk).is_err() && disk.create_new(Path::new("child/new")).is_err());
    disk.disable_links();
    disk.fail(DiskOp::Sync, 1);
    assert_eq!(link_into_child(&disk).unwrap_err().raw_os_error(), Some(EIO));
    disk.leave_free(3);
    assert_eq!(link_into_child(&disk).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(disk.list(Path::new("child")).unwrap().is_empty());
}
