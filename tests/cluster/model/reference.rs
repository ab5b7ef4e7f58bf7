//! The reference model: an ordered map that keeps every version of every key.

use std::collections::BTreeMap;
use std::ops::Range;

use nodenomad_client::ChangeKind;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;

use super::{is_hash, key};

#[derive(Clone, Debug, PartialEq)]
pub enum Content {
    String(String),
    Hash(BTreeMap<String, String>),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub content: Content,
    pub expires_at_ms: Option<u64>,
}

/// The timestamps above the first, up to and including the second.
pub type Window = (Timestamp, Timestamp);

struct Version {
    /// When it was written. Some operations do not report their exact timestamp.
    window: Window,
    /// `None` for a deletion.
    entry: Option<Entry>,
}

pub struct Reference {
    created_at: Timestamp,
    /// The versions of each key, oldest first.
    keys: BTreeMap<String, Vec<Version>>,
}

impl Entry {
    pub fn string(value: String, written_ms: u64, ttl_ms: Option<u64>) -> Entry {
        Entry { content: Content::String(value), expires_at_ms: ttl_ms.map(|ttl_ms| written_ms + ttl_ms) }
    }

    pub fn as_string(&self) -> Option<&String> {
        match &self.content {
            Content::String(value) => Some(value),
            Content::Hash(_) => None,
        }
    }

    pub fn is_live(&self, at: Timestamp) -> bool {
        self.expires_at_ms.is_none_or(|end_ms| at.ms() < end_ms)
    }
}

fn exactly(stamp: Timestamp) -> Window {
    (stamp.previous(), stamp)
}

impl Reference {
    pub fn new(created_at: Timestamp) -> Reference {
        Reference { created_at, keys: BTreeMap::new() }
    }

    pub fn write(&mut self, stamp: Timestamp, name: &str, entry: Option<Entry>) {
        self.write_within(exactly(stamp), name, entry);
    }

    /// Deleting a key that does not exist writes nothing.
    pub fn write_within(&mut self, window: Window, name: &str, entry: Option<Entry>) {
        if entry.is_some() || self.get(name, window.1).is_some() {
            let versions = self.keys.entry(name.to_owned()).or_default();
            assert!(
                versions.last().is_none_or(|last| last.window.1 < window.1),
                "model: {name} goes back in time"
            );
            versions.push(Version { window, entry });
        }
    }

    /// The live entry of a key at a timestamp, and when it was written.
    pub fn get(&self, name: &str, at: Timestamp) -> Option<(Timestamp, &Entry)> {
        let version = self.keys.get(name)?.iter().rfind(|version| version.window.1 <= at)?;
        Some((version.window.1, version.entry.as_ref().filter(|entry| entry.is_live(at))?))
    }

    /// The live entries of a range at a timestamp.
    pub fn entries(&self, range: &KeyRange, at: Timestamp) -> BTreeMap<String, Entry> {
        let names = self.keys.keys().filter(|name| range.contains(&key(name)));
        names.filter_map(|name| Some((name.clone(), self.get(name, at)?.1.clone()))).collect()
    }

    /// The timestamp of the last write.
    pub fn latest(&self) -> Timestamp {
        self.versions().map(|version| version.window.1).max().unwrap_or(self.created_at)
    }

    /// The last expiry time in a period. Overwritten versions count, because a restore can bring them back.
    pub fn last_expiry_in(&self, period_ms: Range<u64>) -> Option<u64> {
        self.expiries_ms().filter(|at_ms| period_ms.contains(at_ms)).max()
    }

    /// Whether the newest version of a key expires in a period.
    pub fn expires_in(&self, name: &str, period_ms: Range<u64>) -> bool {
        let newest = self.keys.get(name).and_then(|versions| versions.last()?.entry.as_ref()?.expires_at_ms);
        newest.is_some_and(|at_ms| period_ms.contains(&at_ms))
    }

    /// The timestamps at and just before each past write and expiry, if the model knows the state at them.
    pub fn past_times(&self, present: Timestamp) -> Vec<Timestamp> {
        let expiries = self.expiries_ms().map(|at_ms| exactly(Timestamp::from_ms(at_ms)));
        let windows = self.versions().map(|version| version.window).chain(expiries);
        let mut times: Vec<_> =
            windows.flat_map(|(low, high)| [low, high]).chain([self.created_at]).collect();
        times.sort();
        times.dedup();
        let is_known = |at: Timestamp| self.versions().all(|one| at <= one.window.0 || one.window.1 <= at);
        times.retain(|at| *at <= present && is_known(*at));
        times
    }

    /// What a watch must report of the string keys in `range`, ordered by key and then by time.
    pub fn changes(&self, range: &KeyRange, (after, upto): Window) -> Vec<(String, ChangeKind, Window)> {
        let mut changes = Vec::new();
        for (name, versions) in
            self.keys.iter().filter(|(name, _)| !is_hash(name) && range.contains(&key(name)))
        {
            for (n, Version { window, entry }) in versions.iter().enumerate() {
                let Some(entry) = entry else {
                    changes.push((name.clone(), ChangeKind::Deleted, *window));
                    continue;
                };
                let (value, expires_at_ms) = (entry.as_string().unwrap().clone().into(), entry.expires_at_ms);
                changes.push((name.clone(), ChangeKind::Put { value, expires_at_ms }, *window));
                if let Some(end) = expires_at_ms.map(Timestamp::from_ms)
                    && versions.get(n + 1).is_none_or(|next| end < next.window.1)
                {
                    changes.push((name.clone(), ChangeKind::Expired, exactly(end)));
                }
            }
        }
        changes.retain(|(_, _, window)| after < window.1 && window.1 <= upto);
        changes
    }

    fn versions(&self) -> impl Iterator<Item = &Version> {
        self.keys.values().flatten()
    }

    fn expiries_ms(&self) -> impl Iterator<Item = u64> {
        self.versions().filter_map(|version| version.entry.as_ref()?.expires_at_ms)
    }
}
