//! What a restore must know to resolve a history cut ([`nodenomad_model::jobs::history_cut`]).
//!
//! Such a restore is a three-way merge. The backup has the lost writes, and the cluster's history since the cut shows
//! the keys that clients have written or deleted since ([`nodenomad_model::shard::delete_record`]). Those keys stay. After a
//! recovery, every other key becomes as it is in the backup, which removes it if the backup lacks it.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::data_job::range_arguments;
use nodenomad_model::jobs::history_cut::{CutRange, subtract};
use nodenomad_model::shard::delete_record::{KeyWrites, parse_revert_marker};

use super::{RestoreJob, Source};
use crate::row_writes::all_pages;

/// The keys in which a restore resolves cuts. Empty for any other restore.
#[derive(Clone, Debug, Default)]
pub(super) struct LostWrites {
    /// Disjoint ranges, each with the start of its history.
    histories: Vec<(KeyRange, Timestamp)>,
    /// The keys that a recovery has reset to an earlier state of the backup's own history.
    recovered: Vec<KeyRange>,
    /// The time that the restore returns to.
    at: Timestamp,
    /// The keys that jobs have deleted since, which are not restored.
    pub deleted: Vec<KeyRange>,
}

impl RestoreJob {
    /// Fails if the cluster has discarded the history of some of the meta leader's `ranges`.
    pub(super) async fn plan_lost_writes(
        &self,
        Source { manifest, changes }: Source<'_>,
        ranges: &[CutRange],
        warnings: &mut Vec<String>,
    ) -> Result<LostWrites, Error> {
        let mut lost = LostWrites { at: manifest.at.max(changes.upto), ..LostWrites::default() };
        let is_own = manifest.cluster == self.client.map().cluster_id && !manifest.recovered;
        for range in ranges {
            let Some(keys) = range.keys() else { continue };
            if range.deleted_by != 0 {
                let (arguments, job) = (range_arguments(std::slice::from_ref(&keys)), range.deleted_by);
                warnings.push(format!("{arguments} is not restored, because job {job} has deleted it since"));
                lost.deleted.push(keys);
                continue;
            }
            let known: Vec<KeyRange> = lost.histories.iter().map(|(keys, _)| keys.clone()).collect();
            for keys in subtract(vec![keys], &known) {
                self.check_history(&keys, range).await?;
                lost.recovered.extend((range.is_recovered && is_own).then(|| keys.clone()));
                lost.histories.push((keys, Timestamp(range.since)));
            }
        }
        Ok(lost)
    }

    async fn check_history(&self, keys: &KeyRange, range: &CutRange) -> Result<(), Error> {
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(keys)).await?.at();
        let map = self.client.map();
        let parts: Vec<KeyRange> = map.shards().map(|shard| shard.range.intersection(keys)).collect();
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let then = self.client.snapshot(Timestamp(range.since).min(now));
            match then.first_rows(KeyRange::of(&part.start), 1, Timestamp::MAX).try_next().await {
                Err(Error::TooOld(_)) => {
                    return Err(self.client.refusal(format!(
                        "the history of {} since cut {id} is gone, so keys that were deleted since would return; \
                         restore the other ranges first, and to restore this one too, repeat the command after \
                         nomad recover accept {id}",
                        range_arguments(&[part]),
                        id = range.cut
                    )));
                }
                read => drop(read?),
            }
        }
        Ok(())
    }
}

impl LostWrites {
    /// The parts of `span` in which a key that the backup lacks was deleted by a lost write.
    pub fn replayed(&self, Source { manifest, .. }: Source<'_>, span: &KeyRange) -> Vec<KeyRange> {
        let complete =
            manifest.parts.iter().filter(|part| manifest.reliable_scan && !manifest.excludes(part));
        let unsaved = subtract(vec![span.clone()], &complete.map(|part| part.range()).collect::<Vec<_>>());
        let inside =
            self.recovered.iter().map(|keys| keys.intersection(span)).filter(|keys| !keys.is_empty());
        subtract(inside.collect(), &unsaved)
    }

    /// Reads the versions up to `now` of the keys in `range` that are `wanted`.
    pub async fn writes_since(
        &self,
        client: &Client,
        (range, now): (&KeyRange, Timestamp),
        wanted: impl Fn(&Key) -> bool,
    ) -> Result<BTreeMap<Key, KeyWrites>, Error> {
        let mut writes = BTreeMap::<Key, KeyWrites>::new();
        for (keys, since) in self.histories.iter().filter(|(_, since)| *since < now) {
            let mut pages = client.versions(keys.intersection(range), *since, now);
            while let Some(page) = pages.try_next().await? {
                for (key, version) in page {
                    if wanted(&key) {
                        // A clone would keep the whole response in memory.
                        writes.entry(key.sibling(key.name())).or_default().add(version.stamp);
                    } else if let Some((key, reverted)) = parse_revert_marker(&key)
                        && let Some(own) = writes.get_mut(&key)
                    {
                        own.revert(reverted, version.stamp);
                    }
                }
            }
        }
        Ok(writes)
    }

    /// Whether restoring a key would discard a write or a delete after `changed_after`. `stamp` is that of its row.
    pub fn is_changed(
        &self,
        (key, stamp): (&Key, Option<Timestamp>),
        writes: Option<&KeyWrites>,
        changed_after: Timestamp,
    ) -> bool {
        // A recovery can begin in the pages of a collection.
        let has_rows = |keys: &KeyRange| !keys.intersection(&all_pages(key)).is_empty() || keys.contains(key);
        let outdated_until = match self.recovered.iter().any(has_rows) {
            true => self.at.max(writes.map_or(Timestamp::ZERO, |it| it.undone_at)),
            false => Timestamp::ZERO,
        };
        writes.is_some_and(|it| it.has_any_after(changed_after))
            || stamp.is_some_and(|stamp| stamp > changed_after.max(outdated_until))
    }
}
