//! Tests a power cut at each step of a segment rollover.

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
