//! The change feed, compared with a simple model that keeps every version.

use std::time::Duration;

use nodenomad_model::data::feed::{Change, ChangeKind};
use proptest::prelude::*;

use super::versions::{Model, NAMES, extend, run_step, runtime, step};
use super::*;
use crate::tracking::feed::EXPIRIES_MAX;

/// Compares the changes in `range`, up to the highest timestamp, with the model. Returns the timestamp that
/// the feed reached.
async fn check_changes(
    store: &Store,
    model: &Model,
    range: &KeyRange,
    after: Timestamp,
) -> Result<Timestamp, TestCaseError> {
    let (low, upto) = store.state(|state| (state.watermark, state.highest_stamp));
    let query = ChangeQuery { range: range.clone(), after, upto, from: Timestamp::ZERO };
    match store.changes(&query).await {
        Ok(page) => {
            let mut expected = model.changes(after, page.settled);
            expected.retain(|change| range.contains(&change.key));
            prop_assert_eq!(page.changes, expected, "after {} up to {}", after, page.settled);
            Ok(after.max(page.settled))
        }
        Err(StoreError::BelowWatermark { watermark }) => {
            prop_assert!(
                after < low && watermark == low,
                "{} was rejected, but the watermark is {}",
                after,
                low
            );
            Ok(upto)
        }
        Err(error) => panic!("{error}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn change_feed_matches_the_model(steps in prop::collection::vec((step(), 0.0..1.0f64), 1..60)) {
        runtime().block_on(async {
            let disk = RamDisk::default();
            let (mut store, mut log, mut model) = (open(&disk, "s"), Log::new(), Model::default());
            let one = KeyRange::new(key(NAMES[0]), Some(key(NAMES[0]).successor()));
            let ranges = [KeyRange::user(), one];
            // Two listeners follow continuously, and a third query starts at an earlier timestamp.
            let mut cursor = [Timestamp::ZERO; 2];
            for (step, share) in &steps {
                extend(&mut log, &mut model, step);
                store = run_step(&disk, store, &log, step).await;
                for (range, cursor) in ranges.iter().zip(&mut cursor) {
                    *cursor = check_changes(&store, &model, range, *cursor).await?;
                }
                let (low, high) = store.state(|state| (state.watermark, state.highest_stamp));
                let between = Timestamp(low.0 + ((high.0.saturating_sub(low.0)) as f64 * share) as u64);
                check_changes(&store, &model, &ranges[0], between).await?;
            }
            Ok::<(), TestCaseError>(())
        })?;
    }
}

#[tokio::test(start_paused = true)]
async fn listener_is_woken_only_by_changes_to_its_keys() {
    let (store, mut log) = (open(&RamDisk::default(), "s"), Log::new());
    log.write(vec![put("a", "1", 0)]);
    log.replay(&store);
    let query =
        ChangeQuery { range: KeyRange::user(), after: log.stamp, upto: log.stamp, from: Timestamp::ZERO };
    assert!(store.changes(&query).await.unwrap().changes.is_empty(), "this query starts the change cache");
    let one = |name| KeyRange::new(key(name), Some(key(name).successor()));
    let (of_a, of_b) = (store.listen(&one("a")), store.listen(&one("b")));
    let of_all = store.listen(&KeyRange::user());
    let stamp = log.write(vec![put("b", "2", 0)]);
    log.replay(&store);
    assert_eq!((of_b.woken().await, of_all.woken().await), (stamp, stamp));
    let nothing = tokio::time::timeout(Duration::from_secs(1), of_a.woken()).await;
    assert!(nothing.is_err(), "the key has not changed");
    store.close().await;
    assert_eq!(of_a.woken().await, Timestamp::ZERO, "closing the store wakes the listener");
}

#[tokio::test]
async fn listener_behind_the_cache_misses_no_change() {
    let (store, mut log) = (open_large(&RamDisk::default(), "s"), Log::new());
    let mut cursor = log.stamp;
    let mut received = Vec::new();
    let read_page = async |cursor: Timestamp, upto| {
        let query = ChangeQuery { range: KeyRange::user(), after: cursor, upto, from: Timestamp::ZERO };
        store.changes(&query).await.unwrap()
    };
    let mut written = Vec::new();
    for n in 0..40u32 {
        // In total, write more than the cache holds.
        written.push(log.write(vec![put(format!("k{}", n % 7), &"v".repeat(1 << 20), 0)]));
        log.replay(&store);
        flush(&store).await.unwrap();
        if n == 0 {
            cursor = read_page(cursor, log.stamp).await.settled;
        }
    }
    while cursor < log.stamp {
        let page = read_page(cursor, log.stamp).await;
        assert!(page.settled > cursor, "the feed makes progress");
        assert!(page.changes.iter().all(|change| matches!(change.kind, ChangeKind::Put { .. })));
        received.extend(page.changes.iter().map(|change: &Change| change.stamp));
        cursor = page.settled;
    }
    assert_eq!(received, written[1..]);
}

/// More keys expire than the expiry index holds, and there are no writes while they expire.
#[tokio::test]
async fn all_expirations_are_delivered_beyond_the_index_limit() {
    const COUNT: usize = 76_000;
    const _: () = assert!(COUNT > EXPIRIES_MAX);
    let (store, mut log) = (open_large(&RamDisk::default(), "s"), Log::new());
    for first in (0..COUNT).step_by(1000) {
        log.write((first..first + 1000).map(|n| put(format!("k{n:06}"), "", 1_000 + n as u64)).collect());
        log.replay(&store);
        flush(&store).await.unwrap();
    }
    let (mut cursor, mut received, mut pages) = (log.stamp, 0, 0);
    let end = Timestamp::from_ms(log.stamp.ms() + 2_000 + COUNT as u64);
    while cursor < end {
        let upto = Timestamp::from_ms(cursor.ms() + 1_500).min(end);
        let query = ChangeQuery { range: KeyRange::user(), after: cursor, upto, from: Timestamp::ZERO };
        let page = store.changes(&query).await.unwrap();
        assert!(page.settled > cursor, "the feed makes progress");
        assert!(page.changes.iter().all(|change| change.kind == ChangeKind::Expired));
        (cursor, received, pages) = (page.settled, received + page.changes.len(), pages + 1);
    }
    assert_eq!(received, COUNT);
    assert!(pages < 200, "{pages}");
}
