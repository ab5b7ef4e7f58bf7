//! Tests of startup and admission on a completely full disk.

use super::*;

const LARGE: u64 = 4 << 20;
/// Size of a segment that is created on demand, and of a ballast file.
const SMALL: u64 = LARGE / 16;

fn open_large(disk: &SimDisk) -> Result<Wal, WalError> {
    let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
    let options = WalOptions { segment_bytes: LARGE, ..options() };
    Wal::open(encrypted::mount(disk), Path::new("wal"), exec, options)
}

fn names(disk: &SimDisk, prefix: &str) -> Vec<String> {
    let mut names = disk.list(Path::new("wal")).unwrap();
    names.retain(|name| name.starts_with(prefix));
    names
}

fn fill_ballast(wal: &Wal) -> usize {
    std::iter::repeat_with(|| wal.replenish_ballast().unwrap()).take_while(|made| *made).count()
}

fn is_full<T>(result: Result<T, WalError>) -> bool {
    matches!(result, Err(WalError::Disk(error)) if error.kind() == io::ErrorKind::StorageFull)
}

/// Opens a log with an entry that pins the oldest segment, so that the next startup needs another file.
async fn open_with_pinned_segment(disk: &SimDisk) -> Wal {
    let wal = open_large(disk).unwrap();
    let log = wal.group(GroupId(1));
    append(&log, vec![record(1, 0, 200 << 10)]).await;
    log.save_vote(vote(1)).await.unwrap();
    wal
}

#[test]
fn log_opens_with_no_free_space() {
    open_until_the_ballast_is_used_up(SimDisk::new());
}

#[test]
fn renames_that_need_space_do_not_reduce_the_number_of_starts() {
    open_until_the_ballast_is_used_up(disk_whose_renames_need_space());
}

fn disk_whose_renames_need_space() -> SimDisk {
    let disk = SimDisk::new();
    disk.require_space_for_renames();
    disk
}

fn open_until_the_ballast_is_used_up(disk: SimDisk) {
    simulate(async {
        let mut wal = open_with_pinned_segment(&disk).await;
        assert_eq!(fill_ballast(&wal), 6);
        for n in 0..3 {
            disk.leave_free(0);
            drop(wal);
            let before = disk.used_bytes();
            wal = open_large(&disk).unwrap();
            assert_eq!(
                names(&disk, "ballast-").len(),
                4 - 2 * n,
                "one file became a segment, and one was removed"
            );
            assert_eq!(
                disk.used_bytes(),
                before - SMALL,
                "space was freed for the other files written at startup"
            );
            let log = wal.group(GroupId(1));
            assert_eq!((read_all(&log).len(), log.state().vote), (1 + n, Some(vote(1))));
            append(&log, vec![record(1, n as u64 + 1, 100)]).await;
        }
        disk.leave_free(0);
        drop(wal);
        assert!(is_full(open_large(&disk).map(|_| ())), "the ballast is used up");
        assert!(is_full(open_large(&disk).map(|_| ())), "every further attempt fails the same way");
        disk.set_capacity(1 << 40);
        let wal = open_large(&disk).unwrap();
        assert_eq!(read_all(&wal.group(GroupId(1))).len(), 4, "no entries were lost");
        assert_eq!(fill_ballast(&wal), 6, "the ballast is recreated");
    });
}

#[test]
fn ballast_provides_the_space_to_rename_a_segment() {
    // At startup, the new segment takes the last free byte.
    simulate(async {
        let disk = disk_whose_renames_need_space();
        let wal = open_with_pinned_segment(&disk).await;
        fill_ballast(&wal);
        drop(wal);
        disk.leave_free(SMALL);
        let wal = open_large(&disk).unwrap();
        assert_eq!(read_all(&wal.group(GroupId(1))).len(), 1);
        assert_eq!(names(&disk, "ballast-").len(), 5);
    });
    // A running log rolls over to its preallocated segment.
    simulate(async {
        let disk = disk_whose_renames_need_space();
        let wal = open_with_pinned_segment(&disk).await;
        fill_ballast(&wal);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(names(&disk, "spare-"), ["spare-ahead"]);
        disk.leave_free(0);
        let log = wal.group(GroupId(1));
        append(&log, vec![record(1, 1, 100 << 10)]).await;
        assert_eq!(read_all(&log).len(), 2);
        assert_eq!((names(&disk, "spare-").len(), names(&disk, "ballast-").len()), (0, 5));
    });
}

#[test]
fn separate_data_disk_has_its_own_ballast() {
    simulate(async {
        let log = SimDisk::new();
        let data = SimDisk::new();
        let start = || {
            let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
            let data_disk = Some(encrypted::mount(&data));
            let options = WalOptions { segment_bytes: LARGE, data_disk, ..options() };
            Wal::open(encrypted::mount(&log), Path::new("wal"), exec, options).unwrap()
        };
        let foreign = Path::new("ballast-1GiB");
        drop(data.open(foreign, true).unwrap());
        assert_eq!(fill_ballast(&start()), 12);
        assert!(data.exists(foreign).unwrap());
        for _ in 0..STARTS_WITHOUT_SPACE {
            data.leave_free(0);
            assert_eq!(fill_ballast(&start()), 0, "the ballast must not take the space back");
            assert_eq!(data.free_bytes().unwrap(), SMALL);
        }
        data.set_capacity(1 << 40);
        assert_eq!(fill_ballast(&start()) as u64, STARTS_WITHOUT_SPACE);
    });
}

#[test]
fn free_space_is_used_before_the_ballast() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open_with_pinned_segment(&disk).await;
        fill_ballast(&wal);
        drop(wal);
        disk.leave_free(2 * SMALL);
        drop(open_large(&disk).unwrap());
        assert_eq!(names(&disk, "ballast-").len(), 6);
        // A reusable old segment is also preferred to the ballast.
        let wal = open_with_spare_segment(&disk).await;
        drop(wal);
        disk.leave_free(SMALL / 4);
        drop(open_large(&disk).unwrap());
        assert_eq!(names(&disk, "ballast-").len(), 6);
    });
}

/// Leaves behind a full-size segment without live entries.
async fn open_with_spare_segment(disk: &SimDisk) -> Wal {
    disk.set_capacity(1 << 40);
    let wal = open_large(disk).unwrap();
    let log = wal.group(GroupId(1));
    for index in 1..=60 {
        append(&log, vec![record(1, index, 100 << 10)]).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    log.purge(LogPoint { term: 1, index: 60 }).await.unwrap();
    wal.close().await;
    wal
}

#[test]
fn ballast_needs_free_space_and_ignores_incomplete_files() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open_with_pinned_segment(&disk).await;
        disk.leave_free(SMALL + SMALL / 4 - 1);
        assert_eq!(fill_ballast(&wal), 0);
        disk.leave_free(2 * SMALL + SMALL / 4);
        assert_eq!(fill_ballast(&wal), 2);
        disk.set_capacity(1 << 40);
        disk.fail(DiskOp::Sync, 1);
        assert!(wal.replenish_ballast().is_err());
        assert_eq!(names(&disk, "ballast-").len(), 2, "the incomplete file was removed");
        disk.fail(DiskOp::Sync, 0);
        disk.open(Path::new("wal/ballast-new"), true).unwrap().write_at(0, &[0; 100]).unwrap();
        disk.open(Path::new("wal/ballast-5"), true).unwrap().write_at(0, &[0; 100]).unwrap();
        drop(wal);
        let wal = open_large(&disk).unwrap();
        assert_eq!(names(&disk, "ballast-"), ["ballast-0", "ballast-1"]);
        assert_eq!((fill_ballast(&wal), fill_ballast(&wal)), (4, 0));
    });
}

/// After a power cut at any point while ballast is created or used, the log opens with all its data.
#[test]
pub(super) fn log_survives_a_power_cut_while_ballast_is_created_or_used() {
    for seed in 0..64 {
        simulate(async move {
            let rng = Rng::from_seed(seed);
            let disk = SimDisk::new();
            let wal = open_with_pinned_segment(&disk).await;
            fill_ballast(&wal);
            drop(wal);
            disk.leave_free(0);
            let disk = disk.power_cut(&rng);
            disk.stop_after(rng.between(0, 30) as u32);
            // Opening may complete before the disk stops.
            drop(open_large(&disk));
            let disk = disk.power_cut(&rng);
            disk.leave_free(0);
            let wal = open_large(&disk).unwrap();
            let log = wal.group(GroupId(1));
            assert_eq!((read_all(&log).len(), log.state().vote), (1, Some(vote(1))), "seed {seed}");
            assert_eq!(wal.damage(), []);
            disk.set_capacity(1 << 40);
            fill_ballast(&wal);
            assert_eq!(names(&disk, "ballast-").len(), 6);
        });
    }
}

/// A power cut during the rename that starts a segment can keep the file's old name too.
#[test]
fn second_name_of_a_segment_is_not_reused() {
    let dir = Path::new("wal");
    for old_name in [dir.join("ballast-5"), segment::path(dir, 0)] {
        simulate(async move {
            let disk = SimDisk::new();
            let wal = open_with_pinned_segment(&disk).await;
            fill_ballast(&wal);
            drop(wal);
            drop(open_large(&disk).unwrap());
            disk.remove(&dir.join("ballast-5")).unwrap();
            disk.link(&dir.join(names(&disk, "wal-").pop().unwrap()), &old_name).unwrap();
            assert!(recover::recover(&disk, dir, &options()).unwrap().spares.is_empty());
            assert!(!disk.exists(&old_name).unwrap());
            assert_eq!(names(&disk, "ballast-").len(), 5, "the other ballast files are kept");
            let wal = open_large(&disk).unwrap();
            assert_eq!(wal.damage(), []);
            assert_eq!(read_all(&wal.group(GroupId(1))).len(), 1);
        });
    }
}

/// With any amount of free space, entries are admitted until the headroom runs out, and votes still fit after
/// that.
#[test]
fn admitted_entries_always_fit() {
    for seed in 0..32 {
        simulate(async move {
            let rng = Rng::from_seed(seed);
            let disk = SimDisk::new();
            let wal = open_with_pinned_segment(&disk).await;
            disk.leave_free(rng.between(0, 2 * LARGE));
            let log = wal.group(GroupId(1));
            for index in 1.. {
                wal.set_free_bytes(disk.free_bytes().unwrap());
                let len = rng.between(1, 100 << 10) as usize;
                let Ok(_admitted) = log.admit(len as u64) else { break };
                append(&log, vec![record(1, index, len)]).await;
                assert!(index < 100_000, "admission must eventually fail");
            }
            assert!(wal.metrics().rejected.get() > 0);
            for term in 2..34 {
                log.save_vote(vote(term)).await.unwrap();
            }
            disk.set_capacity(1 << 40);
            wal.set_free_bytes(disk.free_bytes().unwrap());
            assert!(log.admit(100 << 10).is_ok(), "there is space again");
        });
    }
}
