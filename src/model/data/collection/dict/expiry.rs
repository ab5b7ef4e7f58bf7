//! The methods of a hash that set expiry times, hide expired fields and remove them.

use bytes::Bytes;

use super::super::CollectionError;
use super::super::entry::Entry;
use super::super::field_expiry::{EXPIRY_MAX_MS, ExpiryIndex};
use super::super::rng::Rng;
use super::{Dict, Hash};

/// Each write of a large hash removes this many expired fields, and one more for each expiry time that it sets. So
/// writes remove fields faster than they make them expire.
const RECLAIMED_PER_WRITE: u64 = 4;
/// The extra samples that make up for those that have expired.
const SPARE_SAMPLES: u64 = 16;

impl Hash<'_> {
    /// Whether a stored field has an expiry time.
    pub fn has_expiry_times(&self) -> bool {
        self.expiries.as_ref().is_some_and(|expiries| expiries.count() > 0)
    }

    /// Returns the expiry time of each field, or `None` if the field has none or is absent.
    pub fn expiry_times(&mut self, names: &[Bytes]) -> Result<Vec<Option<u64>>, CollectionError> {
        let Some(expiries) = &mut self.expiries else { return Ok(vec![None; names.len()]) };
        let times = expiries.times(names, &mut self.pager)?;
        Ok(times.into_iter().map(|time| time.filter(|at_ms| !expiries.has_passed(*at_ms))).collect())
    }

    /// Sets or clears the expiry time of a field, and returns whether the field existed. A time that has passed removes
    /// the field. A time after [`EXPIRY_MAX_MS`] is lowered to it.
    pub fn set_expiry(&mut self, name: &[u8], at_ms: Option<u64>) -> Result<bool, CollectionError> {
        if !self.contains(name)? {
            return Ok(false);
        }
        self.remove_expiry(name)?;
        let Some(at_ms) = at_ms.map(|at_ms| at_ms.min(EXPIRY_MAX_MS)) else { return Ok(true) };
        let now_ms = self.pager.now_ms().unwrap_or(0);
        if at_ms <= now_ms {
            return self.remove_entry(name);
        }
        let expiries = self.expiries.get_or_insert_with(|| Box::new(ExpiryIndex::new(now_ms)));
        expiries.insert(name, at_ms, &mut self.pager)?;
        self.times_set += 1;
        Ok(true)
    }

    /// Like [`Dict::put`], but an existing field keeps its expiry time.
    pub fn update(&mut self, name: &Bytes, value: Bytes) -> Result<bool, CollectionError> {
        if self.has_expired(name)? { self.put(name, value) } else { self.put_entry(name, value) }
    }
}

impl<const HAS_VALUES: bool> Dict<'_, HAS_VALUES> {
    /// Returns the number of fields that have expired, and are still stored.
    pub fn expired_count(&self) -> u64 {
        self.expiries.as_ref().map_or(0, |expiries| expiries.expired_count())
    }

    /// Removes up to `count` expired fields from storage.
    pub fn reclaim(&mut self, count: u64) -> Result<(), CollectionError> {
        let Some(expiries) = &mut self.expiries else { return Ok(()) };
        let names = expiries.expired_names(count, &mut self.pager)?;
        self.prefetch(&names)?;
        names.iter().try_for_each(|name| self.remove(name).map(drop))
    }

    /// Removes the expired fields that are a write's share.
    pub(super) fn reclaim_some(&mut self) -> Result<(), CollectionError> {
        self.reclaim(if self.is_inline() { u64::MAX } else { RECLAIMED_PER_WRITE + self.times_set })
    }

    /// Removes the expiry time of a name, and returns whether it had passed.
    pub(super) fn remove_expiry(&mut self, name: &[u8]) -> Result<bool, CollectionError> {
        self.expiries.as_mut().map_or(Ok(false), |expiries| expiries.remove(name, &mut self.pager))
    }

    /// Whether each of these names has expired, or `None` if no field has.
    fn expired_among(
        &mut self,
        names: impl FnOnce() -> Vec<Bytes>,
    ) -> Result<Option<Vec<bool>>, CollectionError> {
        let Some(expiries) = self.expiries.as_mut().filter(|expiries| expiries.expired_count() > 0) else {
            return Ok(None);
        };
        let times = expiries.times(&names(), &mut self.pager)?;
        Ok(Some(times.into_iter().map(|time| time.is_some_and(|at_ms| expiries.has_passed(at_ms))).collect()))
    }

    pub(super) fn prefetch_if_any_expired(&mut self, names: &[Bytes]) -> Result<(), CollectionError> {
        self.expired_among(|| names.to_vec()).map(drop)
    }

    pub(super) fn has_expired(&mut self, name: &[u8]) -> Result<bool, CollectionError> {
        Ok(self.expired_among(|| vec![Bytes::copy_from_slice(name)])?.is_some_and(|expired| expired[0]))
    }

    pub(super) fn without_expired(&mut self, entries: Vec<Entry>) -> Result<Vec<Entry>, CollectionError> {
        let expired = self.expired_among(|| entries.iter().map(|entry| entry.key.clone()).collect())?;
        let Some(expired) = expired else { return Ok(entries) };
        Ok(entries.into_iter().zip(expired).filter(|(_, expired)| !expired).map(|(entry, _)| entry).collect())
    }

    /// Samples the tree with replacement. Expired fields can leave more or fewer than `times` entries.
    pub(super) fn sample_tree(&mut self, times: u64, rng: &mut Rng) -> Result<Vec<Entry>, CollectionError> {
        let times = if self.expired_count() > 0 { 2 * times + SPARE_SAMPLES } else { times };
        let sampled = self.index.sample(times, rng, &mut self.pager)?;
        self.without_expired(sampled)
    }
}
