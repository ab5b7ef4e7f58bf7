//! Reads several keys by name: those on disk from one snapshot, and those in the memory tier as they are now.

use std::collections::BTreeMap;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

use crate::error::Error;
use crate::kv::{Client, FoundRow, Meter, ReadOptions, Value};

impl Client {
    /// Returns the value of each key, in the order of `keys`. The keys on disk are read from one fresh snapshot. The
    /// memory tier has no snapshots, so each of its keys is read on its own, linearizably.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a key holds a collection.
    pub async fn multi_get(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Value>>, Error> {
        let keys = keys.iter().map(|key| self.1.key(key.as_ref())).collect::<Result<Vec<Key>, _>>()?;
        let (_, rows) = self.get_latest_rows(&keys, &|_| Ok(())).await?;
        keys.iter().map(|key| self.plain_value(&rows, key)).collect()
    }

    /// Returns the value that `rows` has for a key, and refuses a collection.
    pub(crate) fn plain_value(
        &self,
        rows: &BTreeMap<Key, Option<FoundRow>>,
        key: &Key,
    ) -> Result<Option<Value>, Error> {
        match rows.get(key).and_then(Option::as_ref) {
            Some(FoundRow { kind: RowKind::Value, value }) => Ok(Some(value.clone())),
            Some(FoundRow { kind: RowKind::Collection, .. }) => {
                Err(self.refusal(format!("the key {} holds a collection", key.name().escape_ascii())))
            }
            _ => Ok(None),
        }
    }

    /// Like [`Client::multi_get`], with the rows and the `meter` of [`Client::get_rows`]. Also returns the timestamp of
    /// the snapshot, which is zero if no key is on disk.
    #[doc(hidden)]
    pub async fn get_latest_rows(
        &self,
        keys: &[Key],
        meter: &Meter<'_>,
    ) -> Result<(Timestamp, BTreeMap<Key, Option<FoundRow>>), Error> {
        let tiers = || -> Vec<bool> { keys.iter().map(|key| self.is_in_memory(key)).collect() };
        loop {
            let before = tiers();
            let read = self.read_both_tiers(keys, meter).await;
            // During the read, the client may have learned that a key is in the other tier.
            if tiers() == before {
                return read;
            }
        }
    }

    async fn read_both_tiers(
        &self,
        keys: &[Key],
        meter: &Meter<'_>,
    ) -> Result<(Timestamp, BTreeMap<Key, Option<FoundRow>>), Error> {
        let (in_memory, on_disk): (Vec<Key>, Vec<Key>) =
            keys.iter().cloned().partition(|key| self.is_in_memory(key));
        let mut rows = self.get_rows(&in_memory, &ReadOptions::default(), meter).await?;
        if on_disk.is_empty() {
            return Ok((Timestamp::ZERO, rows));
        }
        let ranges: Vec<KeyRange> = on_disk.iter().map(KeyRange::of).collect();
        let at = self.fresh_snapshot_of(&ranges).await?.at();
        let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
        rows.append(&mut self.get_rows(&on_disk, &options, meter).await?);
        Ok((at, rows))
    }
}
