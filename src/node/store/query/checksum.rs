//! The checksum of a key range at a timestamp, with which backups verify their scans.
//!
//! The rows come from a [`StoreSnapshot`], which merges all versions of all layers in a heap. [`Store::range`] instead gathers
//! a bounded number of memtable keys and looks old versions up by key. The two share only the iterators over a single
//! layer, so a fault in merging, paging or choosing a version makes them disagree.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::checksum::Checksum;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::scheduler::WorkClass;

use super::store_snapshot::StoreSnapshot;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::Store;

/// Keys that one call visits, dead ones included.
pub const KEYS_MAX: usize = 65_536;
/// Bytes of keys and visible values after which a call ends.
pub const BYTES_MAX: usize = 16 << 20;

/// The checksum of the first rows of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChecksumPage {
    pub checksum: Checksum,
    /// The start of the remaining range, if there is one.
    pub next: Option<Key>,
}

impl Store {
    /// The checksum of the first rows that are live at `at` in this shard's part of `range`. It omits the values
    /// that were written at or before `known`.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn checksum(
        &self,
        range: &KeyRange,
        at: Timestamp,
        known: Timestamp,
    ) -> Result<ChecksumPage, StoreError> {
        let snapshot = self.snapshot()?;
        let watermark = Timestamp(snapshot.state.watermark);
        if at < watermark {
            return Err(StoreError::BelowWatermark { watermark });
        }
        let own = snapshot.range.as_ref().map(|own| own.intersection(range));
        let Some(range) = own.filter(|range| !range.is_empty()) else { return Ok(ChecksumPage::default()) };
        // A backup waits for the checksum of each chunk, so this paces the whole backup.
        let lane = self.lane(WorkClass::Maintenance);
        lane.step(move || snapshot.checksum(&range, at, known))
            .await
            .map_err(|error| self.shared.classify_error(error))
    }
}

impl StoreSnapshot {
    fn checksum(
        &self,
        range: &KeyRange,
        at: Timestamp,
        known: Timestamp,
    ) -> Result<ChecksumPage, EngineError> {
        let (mut page, mut keys_left, mut bytes) =
            (ChecksumPage::default(), knob(Knob::ChecksumKeys, KEYS_MAX), 0);
        let mut rows = self.cursor(range, at)?;
        while let Some(key) = rows.next_key()? {
            if keys_left == 0 || bytes >= BYTES_MAX {
                page.next = Some(key.into_owned());
                break;
            }
            keys_left -= 1;
            bytes += key.as_bytes().len();
            while let Some((version, _)) = rows.next_version()? {
                let Version { stamp, expires_at, kind, .. } = *version.head();
                if stamp <= at && version.head().live_at(at).is_some() {
                    bytes += version.value_bytes();
                    let loaded = (stamp > known).then(|| version.load()).transpose()?;
                    let value = loaded.as_ref().and_then(|version| version.value.as_deref());
                    page.checksum +=
                        Checksum::of_row(&key, stamp, expires_at.map(Timestamp::ms), kind, value);
                }
            }
        }
        Ok(page)
    }
}
