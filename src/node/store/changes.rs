//! What happened to keys, read from what is kept of late or, where that does not reach back far enough, from
//! all versions there are.
//!
//! Promises: all changes of a range between two timestamps, or the earliest of them. Does not know what is
//! settled: the caller does.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;

use nodenomad_model::feed::{
    Change, ChangeKind, ChangePage, Earliest, FirstVersions, VersionPage, VersionQuery, changes_of,
};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_net::fault::{Knob, knob};

use super::engine::{EngineError, Picture};
use super::error::StoreError;
use super::feed::{Kept, Listener, is_key};
use super::frame::{Frame, has_ends, has_newer};
use super::handle::{ReadView, Store};
use super::memtable::Memtable;

/// Bytes of one page that is read from what is kept.
const PAGE_BYTES: usize = 1 << 20;
/// Of one for which all versions are looked at.
const SCANNED_BYTES: usize = 4 << 20;
/// Bytes of ends of times to live that are remembered of one look at all versions.
const ENDS_BYTES: usize = 4 << 20;

/// Which changes.
#[derive(Clone, Debug)]
pub struct ChangeQuery {
    pub range: KeyRange,
    /// What happened later than this.
    pub after: Timestamp,
    /// What happened up to here. It must be settled.
    pub upto: Timestamp,
    /// No entry before this changed any of the keys after `after`; 0: nobody knows.
    pub from: Timestamp,
}

/// What may soon be told of some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// The first stamp of what is written and not settled.
    pub written: Option<Timestamp>,
    /// When a time to live may end.
    pub ends: Option<Timestamp>,
}

/// What is kept says of a question.
enum Answer {
    /// What was written, and when times to live ended.
    Told(Earliest, Vec<(Timestamp, Key)>),
    /// It is not known when times to live end.
    EndsUnknown,
    /// More is asked for than is kept.
    NotKept,
}

impl Store {
    /// Changes of some keys, the earliest first.
    ///
    /// # Errors
    /// `Forgotten` if history does not reach back so far; those of [`Store::get`].
    pub async fn changes(&self, query: &ChangeQuery) -> Result<ChangePage, StoreError> {
        if matches!(self.kept(query), Answer::EndsUnknown) {
            self.look_for_ends(query).await?;
        }
        match self.kept(query) {
            Answer::Told(mut earliest, ends) => {
                for (end, key) in ends {
                    // Something may have replaced it before its end.
                    if self.get(&key, Some(end))?.is_some_and(|version| version.expires_at == Some(end)) {
                        earliest.add(Change::expired(&key, end));
                    }
                }
                Ok(earliest.page())
            }
            Answer::EndsUnknown | Answer::NotKept => self.scan_changes(query).await,
        }
    }

    /// The first versions that a query asks for, whose end must be settled.
    ///
    /// # Errors
    /// As of [`Store::changes`].
    pub async fn versions_between(&self, query: VersionQuery) -> Result<VersionPage, StoreError> {
        self.shared.check_usable()?;
        let mut first = FirstVersions::new(query.clone(), knob(Knob::ChangePageBytes, SCANNED_BYTES));
        let Some(file) = self.versions_in_memory(&query, &mut first)? else { return Ok(first.page()) };
        let page = self.shared.exec.blocking(move || {
            first.walk(file.scan(&query.range, false)?)?;
            for run in file.history(&query.range)? {
                first.walk(run.map(|row| row.map(|(key, version, _)| (key, version))))?;
            }
            Ok(first.page())
        });
        page.await.map_err(|error| self.shared.sort(error))
    }

    /// Gathers those that are in memory; returns the file if that may have more.
    fn versions_in_memory(
        &self,
        VersionQuery { range, after, upto, .. }: &VersionQuery,
        first: &mut FirstVersions,
    ) -> Result<Option<Arc<dyn Picture>>, StoreError> {
        let seen = self.shared.seen.read();
        let copy = |kept: &mut Kept| {
            let asked_for =
                kept.versions(range, *after, Timestamp::ZERO).filter(|(_, version)| version.stamp <= *upto);
            let copies = asked_for.map(|(key, version)| (key.clone(), version.clone()));
            (*after >= kept.since).then(|| copies.collect::<Vec<_>>())
        };
        if let Some(kept) = self.shared.feed.look(|| seen.feed_begin(), copy) {
            // Writes need not wait while it is sorted.
            drop(seen);
            kept.iter().for_each(|(key, version)| first.add(key, version));
            return Ok(None);
        }
        if *after < seen.state.watermark {
            return Err(StoreError::Forgotten { watermark: seen.state.watermark });
        }
        for table in seen.memory.tables() {
            let rows =
                table.range(range).flat_map(|(key, versions)| versions.iter().map(move |one| (key, one)));
            let Ok(()) = first.walk(rows.map(Ok::<_, Infallible>));
        }
        Ok(has_newer(&*seen.picture, *after).then(|| seen.picture.clone()))
    }

    /// Something that was written to these keys and is not settled, and when something of them may end next.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub fn pending(&self, range: &KeyRange, settled: Timestamp) -> Result<Pending, StoreError> {
        let look = |kept: &mut Kept| {
            let written = kept.written(range, settled, Timestamp::ZERO);
            let written = written.map(|change| change.stamp).min();
            // Of one key it is quicker to look at that.
            Pending { written, ends: if is_key(range) { None } else { kept.ends.next(range, settled) } }
        };
        let mut pending = self.shared.feed.look_again(look).unwrap_or_default();
        if is_key(range) {
            let newest = self.get(&range.start, None)?.and_then(|version| version.expires_at);
            pending.ends = newest.filter(|end| *end > settled);
        }
        Ok(pending)
    }

    /// Takes a place among those who wait for a change of these keys.
    pub fn listen(&self, range: &KeyRange) -> Listener {
        self.shared.feed.listen(range)
    }

    /// What is kept; from now on something is.
    fn kept(&self, query: &ChangeQuery) -> Answer {
        let ChangeQuery { range, after, upto, from } = query;
        let seen = self.shared.seen.read();
        let begin = || seen.feed_begin();
        self.shared.feed.look(begin, |kept| {
            if *after < kept.since {
                return Answer::NotKept;
            }
            if kept.ends.known <= *upto && kept.ends.known < Timestamp::MAX {
                return Answer::EndsUnknown;
            }
            let mut earliest = Earliest::new(*upto, knob(Knob::ChangePageBytes, PAGE_BYTES));
            kept.written(range, *after, *from).for_each(|change| earliest.add(change));
            Answer::Told(earliest, kept.ends.between(range, (*after, *upto)))
        })
    }

    /// Finds out when times to live end, beyond what is asked for.
    async fn look_for_ends(&self, query: &ChangeQuery) -> Result<(), StoreError> {
        let _one = self.shared.feed.looking.lock().await;
        let Some(known) = self.shared.feed.look_again(Kept::look_for_ends) else { return Ok(()) };
        if known > query.upto {
            return Ok(()); // somebody else has looked
        }
        // After what is written from now on is noted, so nothing is missed.
        let frame = self.frame()?;
        let after = known.max(Timestamp(frame.state.watermark));
        let found = self.shared.exec.blocking(move || frame.ends(after)).await;
        let found = found.map_err(|error| self.shared.sort(error))?;
        let ends = found.changes.into_iter().map(|change| (change.stamp, change.key));
        self.shared.feed.look_again(|kept| kept.learn_ends(ends, (after, found.settled), query.after));
        Ok(())
    }

    /// Looks at all versions of the keys.
    async fn scan_changes(&self, query: &ChangeQuery) -> Result<ChangePage, StoreError> {
        let frame = self.frame()?;
        if query.after < Timestamp(frame.state.watermark) {
            return Err(StoreError::Forgotten { watermark: Timestamp(frame.state.watermark) });
        }
        let query = query.clone();
        let page = self.shared.exec.blocking(move || frame.changes(&query));
        page.await.map_err(|error| self.shared.sort(error))
    }
}

impl Frame {
    /// The changes that a query asks for.
    fn changes(&self, query: &ChangeQuery) -> Result<ChangePage, EngineError> {
        let mut earliest = Earliest::new(query.upto, knob(Knob::ChangePageBytes, SCANNED_BYTES));
        self.each_change(&query.range, (query.after, query.upto), |change| earliest.add(change))?;
        Ok(earliest.page())
    }

    /// When times to live end after some time; the earliest of them.
    fn ends(&self, after: Timestamp) -> Result<ChangePage, EngineError> {
        let mut earliest = Earliest::new(Timestamp::MAX, knob(Knob::ExpiryPageBytes, ENDS_BYTES));
        let all = KeyRange::new(Key::FIRST, None);
        self.each_change(&all, (after, Timestamp::MAX), |change| {
            if change.kind == ChangeKind::Expired {
                earliest.add(change);
            }
        })?;
        Ok(earliest.page())
    }

    fn each_change(
        &self,
        range: &KeyRange,
        stamps: (Timestamp, Timestamp),
        mut tell: impl FnMut(Change),
    ) -> Result<(), EngineError> {
        let Some(own) = &self.range else { return Ok(()) };
        self.each_newer(&own.intersection(range), stamps.0, |key, versions| {
            let versions = versions.iter().map(|(version, until)| (&**version, *until));
            changes_of(key, versions, stamps, &mut tell);
            ControlFlow::Continue(())
        })
    }
}

impl ReadView {
    /// The highest stamp so far, and up to when all ends of times to live are known without looking.
    fn feed_begin(&self) -> (Timestamp, Timestamp) {
        let highest = self.state.highest_stamp;
        (highest, if self.has_ends() { highest } else { Timestamp::MAX })
    }

    /// True if a time to live may end some day.
    fn has_ends(&self) -> bool {
        has_ends(&*self.picture) || self.memory.tables().any(Memtable::has_ends)
    }
}
