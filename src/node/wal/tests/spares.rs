//! Tests of segment preallocation and recycling.

use super::*;

const LARGE: u64 = 4 << 20;
/// Size of a segment that is created on demand.
const SMALL: u64 = LARGE / 16;

fn open_large(disk: &SimDisk) -> Wal {
    let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
    let options = WalOptions { segment_bytes: LARGE, spare_segments: 5, ..options() };
    Wal::open(Arc::new(disk.clone()), Path::new("wal"), exec, options).unwrap()
}

fn size(disk: &SimDisk, number: u64) -> Option<u64> {
    disk.open(Path::new(&format!("wal/{}", segment_name(number))), false).ok()?.len().ok()
}

/// Appends `bytes` of entries, pausing so that background work can finish.
async fn append_bytes(log: &GroupLog, first: u64, bytes: u64) -> u64 {
    const ENTRY: u64 = 32 << 10;
    for n in 0..bytes / ENTRY {
        append(log, vec![record(1, first + n, ENTRY as usize)]).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    first + bytes / ENTRY
}

#[test]
fn full_size_segments_are_preallocated_in_the_background() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open_large(&disk);
        let log = wal.group(GroupId(1));
        assert_eq!(size(&disk, 1), Some(SMALL), "created on demand at startup");
        let next = append_bytes(&log, 0, SMALL).await;
        assert_eq!(size(&disk, 2), Some(LARGE), "preallocated");
        append_bytes(&log, next, LARGE).await;
        assert_eq!(size(&disk, 3), Some(LARGE));
        wal.close().await;
        let wal = open_large(&disk);
        assert_eq!(read_all(&wal.group(GroupId(1))).len() as u64, (SMALL + LARGE) / (32 << 10));
    });
}

#[test]
fn writers_do_not_wait_for_unfinished_preallocation() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open_large(&disk);
        let log = wal.group(GroupId(1));
        // Two writes take less time than preallocating the five chunks of a segment.
        append(&log, (0..8).map(|index| record(1, index, 28 << 10)).collect()).await;
        append(&log, (8..12).map(|index| record(1, index, 28 << 10)).collect()).await;
        assert_eq!((size(&disk, 2), size(&disk, 3)), (Some(SMALL), None));
    });
}

#[test]
fn bulk_writes_use_segments_without_zero_fill() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open_large(&disk);
        let log = wal.group(GroupId(1));
        for index in 0..6 {
            append(&log, vec![record(1, index, 1 << 20)]).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
            assert!(!disk.exists(Path::new("wal/spare-ahead")).unwrap(), "{index}");
        }
        // The second segment is just large enough for the entry that found no spare ready. The third has the
        // normal size.
        let sizes = [2, 3].map(|number| size(&disk, number).unwrap());
        assert!(sizes[0] < 2 << 20 && sizes[1] == LARGE, "{sizes:?}");
        wal.close().await;
        assert_eq!(read_all(&open_large(&disk).group(GroupId(1))).len(), 6);
    });
}

#[test]
fn nothing_is_preallocated_when_disk_space_is_low() {
    simulate(async {
        let disk = SimDisk::new();
        disk.set_capacity(5 * LARGE);
        let wal = open_large(&disk);
        append_bytes(&wal.group(GroupId(1)), 0, SMALL).await;
        assert_eq!(size(&disk, 2), Some(SMALL));
    });
}

/// Counts the segment files after ten segments were filled, and after each of ten further rounds that purge
/// all entries and fill another segment. During those rounds the disk's capacity is `capacity_bytes`.
async fn segments_after_purge(capacity_bytes: u64) -> Vec<usize> {
    let disk = SimDisk::new();
    let wal = open_large(&disk);
    let log = wal.group(GroupId(1));
    let segments =
        || disk.list(Path::new("wal")).unwrap().iter().filter(|name| name.ends_with(".seg")).count();
    let mut next = append_bytes(&log, 0, 10 * LARGE).await;
    let mut counts = vec![segments()];
    disk.set_capacity(capacity_bytes);
    for _ in 0..10 {
        log.purge(LogPoint { term: 1, index: next - 1 }).await.unwrap();
        next = append_bytes(&log, next, LARGE).await;
        counts.push(segments());
    }
    wal.close().await;
    counts
}

/// All writers wait for each removal.
#[test]
fn empty_segments_are_recycled_or_removed_gradually() {
    simulate(async {
        let counts = segments_after_purge(100 * LARGE).await;
        assert!(counts.windows(2).all(|pair| pair[1] + 2 >= pair[0]), "{counts:?}");
        assert_eq!((counts[0], counts[10]), (12, 6), "{counts:?}");
        // When disk space is low, the surplus segments are removed immediately.
        assert_eq!(segments_after_purge(14 * LARGE).await[1], 3);
    });
}

#[test]
fn trimming_leaves_one_segment_and_one_spare() {
    simulate(async {
        let disk = SimDisk::new();
        let wal = open_large(&disk);
        let (idle, busy) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
        let segments =
            || disk.list(Path::new("wal")).unwrap().iter().filter(|name| name.ends_with(".seg")).count();
        append(&idle, vec![record(1, 0, 100)]).await;
        let next = append_bytes(&busy, 0, 6 * LARGE).await;
        wal.trim().await;
        assert_eq!(read_all(&busy).len() as u64, next);
        assert!(segments() > 6, "segments with many live entries stay");
        busy.purge(LogPoint { term: 1, index: next - 2 }).await.unwrap();
        // A background task releases the purged entries.
        tokio::time::sleep(Duration::from_secs(1)).await;
        wal.trim().await;
        assert!(segments() <= 2, "{} segments", segments());
        let wal = open_large(&disk.power_cut(&Rng::from_seed(1)));
        assert_eq!(read_all(&wal.group(GroupId(1))), [record(1, 0, 100)]);
        assert_eq!(read_all(&wal.group(GroupId(2))), [record(1, next - 1, 32 << 10)]);
    });
}

#[test]
fn trimming_frees_old_segments_however_full_the_current_one_is() {
    for steps in 1..=5 {
        simulate(async move {
            let disk = SimDisk::new();
            let wal = open_large(&disk);
            let (idle, busy) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
            append(&idle, vec![record(1, 0, 100 << 10)]).await;
            let next = append_bytes(&busy, 0, 2 * LARGE - (steps << 16)).await;
            busy.purge(LogPoint { term: 1, index: next - 2 }).await.unwrap();
            // A background task releases the purged entries.
            tokio::time::sleep(Duration::from_secs(1)).await;
            wal.trim().await;
            assert_eq!(wal.stats().segments, 1, "{steps}");
            let wal = open_large(&disk.power_cut(&Rng::from_seed(1)));
            assert_eq!(read_all(&wal.group(GroupId(1))), [record(1, 0, 100 << 10)]);
        });
    }
}
