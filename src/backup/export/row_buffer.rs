//! Writes rows verbatim, in their order and in transactions of bounded size.

use bytes::Bytes;
use nodenomad_client::{Client, Effects, Error, TRIES_MAX};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rng::Rng;
use tokio::time::sleep;

use crate::row_writes::RowWrites;

/// A transaction ends once it has this many rows, or this many bytes.
const BATCH_ROWS: usize = 4_096;
const BATCH_BYTES: usize = 4 << 20;
/// The delays before a conflicting transaction is retried.
const BACKOFF: Backoff = Backoff::from_ms(40, 200);

pub struct RowBuffer {
    client: Client,
    rng: Rng,
    /// Counts keys. Pages are invisible without their head.
    pub effects: Effects,
    rows: Vec<BufferedRow>,
    bytes: usize,
    /// Pages have been committed whose head has not.
    has_orphans: bool,
}

pub struct BufferedRow {
    pub key: Key,
    /// `None` deletes the row.
    pub value: Option<Bytes>,
    pub kind: RowKind,
    pub expires_at_ms: Option<u64>,
}

impl BufferedRow {
    /// The user's key to which the row belongs.
    fn owner(&self) -> Key {
        let owner = self.key.owner_of_page().filter(|_| self.kind == RowKind::Page);
        owner.map_or_else(|| self.key.clone(), |(owner, _)| owner)
    }
}

impl RowBuffer {
    pub fn new(client: &Client, rng: Rng) -> RowBuffer {
        let client = client.with_graph_claim();
        RowBuffer { client, rng, effects: Effects::default(), rows: Vec::new(), bytes: 0, has_orphans: false }
    }

    /// Adds a row. Keys must ascend, and the pages of a collection must precede its head.
    pub async fn push(&mut self, row: BufferedRow) -> Result<(), Error> {
        // If the input stalled, the garbage collector could remove the pages of a head that waits here.
        let is_urgent = self.has_orphans && row.kind == RowKind::Collection;
        self.bytes += row.key.as_bytes().len() + row.value.as_ref().map_or(0, Bytes::len);
        self.rows.push(row);
        if is_urgent || self.rows.len() >= knob(Knob::RestoreRows, BATCH_ROWS) || self.bytes >= BATCH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    pub async fn flush(&mut self) -> Result<(), Error> {
        let rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        let Some((first, last)) = rows.first().zip(rows.last()) else { return Ok(()) };
        self.has_orphans = last.kind == RowKind::Page;
        let range = [KeyRange::new(first.owner(), Some(last.owner().successor()))];
        let keys = rows.iter().filter(|row| row.kind != RowKind::Page).count() as u64;
        let mut tries = 0;
        let mut backoff = BACKOFF;
        loop {
            // The coordinator reads the old values of indexed keys at this snapshot.
            let mut writes = RowWrites::new(self.client.fresh_snapshot_of(&range).await?.at());
            for row in &rows {
                match &row.value {
                    Some(value) => writes.put(&row.key, value.clone(), row.kind, row.expires_at_ms),
                    None => writes.delete(row.key.clone()),
                }
            }
            match self.effects.record(keys, self.client.forward_commit(writes.transaction).await) {
                Err(Error::Conflict(_)) if tries < TRIES_MAX => tries += 1,
                committed => return committed.map(drop),
            }
            sleep(backoff.half_jitter(&self.rng)).await;
        }
    }
}
