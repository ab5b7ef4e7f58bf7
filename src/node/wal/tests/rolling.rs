//! Tests what a segment rollover copies, and a power cut at each of its steps.

use super::*;

/// Number of entries in the group that is purged.
const OLD: u64 = 40;

/// Until the purge record is durable, a crash restores the purged entries, so their segment must not have
/// been overwritten.
#[test]
pub(super) fn purge_frees_no_segment_until_it_is_durable() {
    let (mut purged, mut intact) = (0, 0);
    for ops in 0..30 {
        let disk = SimDisk::new();
        simulate(async {
            let wal = open(&disk).unwrap();
            let (old, new) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
            for index in 0..OLD {
                append(&old, vec![record(1, index, 300)]).await;
            }
            disk.stop_after(ops);
            // Append more than one segment of data. All of it is queued before the purge, but is written
            // after the purge has taken effect in memory.
            for index in 0..8 {
                new.append(vec![record(1, index, 3000)], Box::new(|_| ())).await.unwrap();
            }
            old.purge(LogPoint { term: 1, index: OLD - 1 }).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        });
        let disk = disk.power_cut(&Rng::from_seed(u64::from(ops)));
        simulate(async {
            let wal = open(&disk).unwrap();
            assert_eq!(wal.damage(), [], "after {ops} steps");
            let old = wal.group(GroupId(1));
            match old.state().purged {
                Some(_) => purged += 1,
                None => {
                    let expected: Vec<_> = (0..OLD).map(|index| record(1, index, 300)).collect();
                    assert_eq!(read_all(&old), expected, "after {ops} steps");
                    intact += 1;
                }
            }
        });
    }
    assert!(
        purged >= 5 && intact >= 3,
        "power cuts must occur both before and after the purge: {purged}, {intact}"
    );
}

#[test]
fn densely_retained_entries_are_rewritten_only_if_disk_space_is_scarce() {
    const SEGMENT_BYTES: u64 = 16 * SEGMENT;
    for (free_segments, is_rewritten) in [(100, false), (6, true)] {
        simulate(async {
            let disk = SimDisk::new();
            let exec = Exec::Inline { delay: Duration::from_micros(100), gate: None };
            let options = WalOptions { segment_bytes: SEGMENT_BYTES, ..options() };
            let wal = Wal::open(encrypted::mount(&disk), Path::new("wal"), exec, options).unwrap();
            let retained = wal.group(GroupId(1));
            let purged = wal.group(GroupId(2));
            for index in 0..300 {
                disk.leave_free(free_segments * SEGMENT_BYTES);
                append(&retained, vec![record(1, index, 5000)]).await;
                append(&purged, vec![record(1, index, 6000)]).await;
                purged.purge(LogPoint { term: 1, index }).await.unwrap();
            }
            assert_eq!(wal.metrics().rewritten_bytes.get() > 0, is_rewritten);
            assert_eq!(read_all(&retained).len(), 300);
        });
    }
}
