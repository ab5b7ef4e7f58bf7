//! Garbage collection of progress rows.
//!
//! A progress row cannot simply be deleted: a second node that returns with a copy would read it as zero and deliver the
//! lane again. The same transaction therefore raises the node's floor above the lane. The marker of the newest finished
//! lane stays on disk, so that lane numbers keep increasing after a restart even if the clock has gone back.

use std::time::Duration;

use nodenomad_client::Error;
use nodenomad_model::data::row::RowKind;
use nodenomad_node::run::worker::WorkerError;
use tokio::time::sleep;

use crate::state::Outbox;
use crate::{keys, lane_file};

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of progress rows that one transaction deletes.
const ROWS_MAX: usize = 1000;

impl Outbox {
    pub async fn raise_floors(&self) {
        let workers = &self.node.requests.counts.workers;
        let task = ("outbox cleanup", String::new(), 0);
        loop {
            self.finished.notified().await;
            while let Err(error) = self.raise_floor().await {
                workers.record_failure(&task, WorkerError::new("cannot raise the floor", error.cause()));
                sleep(RETRY_DELAY).await;
            }
            workers.remove(&task);
        }
    }

    async fn raise_floor(&self) -> Result<(), Error> {
        let node = self.id();
        let numbers: Vec<u64> = {
            let lanes = self.lanes.lock();
            let unfinished = lanes.of(node).next().map_or(u64::MAX, |lane| lane.name.number);
            lanes.finished.range(..unfinished).copied().take(ROWS_MAX).collect()
        };
        let Some((&newest, older)) = numbers.split_last() else { return Ok(()) };

        let (txn, key) = (self.client().await.begin(), keys::floor(node));
        txn.snapshot_of(&[keys::all()]).await?;
        let stored = txn.get_many(std::slice::from_ref(&key)).await?.into_values().flatten().next();
        let floor = stored.map_or(0, |row| keys::decode_number(&row.value.value, 0)).max(newest + 1);
        txn.write(key, keys::encode_numbers(&[floor]), RowKind::Value, None)?;
        numbers.iter().try_for_each(|number| txn.remove(keys::progress(node, *number)))?;
        txn.commit().await?;

        self.lanes.lock().finished.retain(|number| *number >= newest);
        let (disk, older) = (self.node.requests.disk.clone(), older.to_vec());
        // A marker that stays is handled again after the next start.
        let remove =
            move || older.into_iter().for_each(|number| drop(lane_file::remove_marker(&*disk, number)));
        self.node.exec.blocking(remove).await;
        if numbers.len() == ROWS_MAX {
            self.finished.notify_one();
        }
        Ok(())
    }
}
