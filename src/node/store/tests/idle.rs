//! Closing and reopening the redb file of an idle store. [`super::versions`] compares the reads after reopening
//! with a model.

use super::*;

async fn is_closed(store: &Store) -> bool {
    !store.shared.writer.lock().await.engine.as_ref().unwrap().is_open()
}

/// A store with flushed rows, and none in memory.
async fn flushed(disk: &RamDisk) -> (Store, Log) {
    let (store, mut log) = (open(disk, "s"), Log::new());
    engines::put_rows(&mut log, 0..30, "1");
    log.flush_into(&store).await;
    (store, log)
}

#[tokio::test]
async fn a_flush_reopens_the_file_but_reads_do_not() {
    let disk = RamDisk::default();
    let (store, mut log) = flushed(&disk).await;
    let durable = store.durable_state();
    store.close_if_idle(|| false).await.unwrap();
    assert!(!is_closed(&store).await, "the store is in use");
    store.close_if_idle(|| true).await.unwrap();
    assert_eq!((store.durable_state(), store.flushed_rows(), names(&store).len()), (durable, 30, 30));
    assert!(is_closed(&store).await);

    engines::put_rows(&mut log, 20..40, "2");
    log.flush_into(&store).await;
    assert!(!is_closed(&store).await);
    assert_eq!(open(&disk.cut_power(1), "s").digest().await.unwrap(), log.digest().await);
}

#[tokio::test]
async fn disk_error_while_reopening_fails_the_store() {
    let disk = RamDisk::default();
    let (store, mut log) = flushed(&disk).await;
    store.close_if_idle(|| true).await.unwrap();
    // Without rows, the first disk operation of a flush is the opening of the file.
    log.members(&[1, 2]);
    log.replay(&store);
    disk.fail_once_after(0, libc::EIO);
    assert!(matches!(flush(&store).await, Err(StoreError::Failed(_))), "the node must stop");
    assert!(matches!(store.apply(Vec::new()), Err(StoreError::Failed(_))));
    store.close().await;

    let store = open(&disk, "s");
    log.replay(&store);
    assert_eq!(store.digest().await.unwrap(), log.digest().await);
}
