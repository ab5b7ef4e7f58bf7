//! Moves a prefix between the disk tier and the memory tier when its class changes. Keys are never converted, so a
//! prefix that has keys on disk enters the memory tier only if the caller asks to discard them.

use std::time::Duration;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Class, Classes, PrefixClass, Storage};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{ClassChange, ClassReply, TierRequest, admin_request, reply, request};
use tokio::time::{Instant, sleep};

use crate::error::{Cause, Error};
use crate::kv::{Client, unexpected_response};
use crate::map::Route;
use crate::request::retry::{Retry, RetryKind};
use crate::request::routing::ReplicaChoice;

/// How long the client waits for a shard that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two requests to a shard that is waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How a change of class concerns one option.
#[derive(Default)]
pub(crate) struct Affected {
    /// The ranges that get the option, in key order.
    pub entering: Vec<KeyRange>,
    /// Whether any key of the prefix has the option before or after the change.
    pub is_any: bool,
}

impl Client {
    /// Waits until every shard of a bounded range is in the tier of its class. With `discard`, deletes the keys on disk
    /// that prevent this, and returns the number of deleted rows.
    ///
    /// # Errors
    /// [`Error::Conflict`] if a shard stays on disk because it has keys.
    #[doc(hidden)]
    #[compile_once]
    pub async fn apply_tier(&self, range: &KeyRange, discard: bool) -> Result<u64, Error> {
        let (mut rest, mut deleted, mut progress_at) = (range.clone().within_keyspace(), 0, Instant::now());
        while !rest.is_empty() {
            let (start, end) =
                (rest.start.to_bytes(), rest.end.as_ref().map(Key::to_bytes).unwrap_or_default());
            let make_request = |route: &Route| {
                let (shard, start, end) = (route.shard.0, start.clone(), end.clone());
                request::Body::Tier(TierRequest { shard, start, end, discard })
            };
            // The request is idempotent, and the leader's next step does not depend on earlier requests.
            let mut retry = Retry::new(RetryKind::Read, STALL_TIMEOUT);
            let response = self
                .0
                .call_shard(
                    &mut retry,
                    ReplicaChoice::Leader,
                    |map| map.route(&rest.start).cloned(),
                    make_request,
                )
                .await?;
            let reply::Body::Tier(step) = response.body else {
                return Err(unexpected_response(response.node));
            };
            deleted += step.deleted;
            if step.done && step.end.is_empty() {
                break;
            } else if step.done {
                (rest.start, progress_at) = (Key::from_internal(step.end)?, Instant::now());
            } else if step.deleted > 0 {
                progress_at = Instant::now();
            } else if progress_at.elapsed() < STALL_TIMEOUT {
                sleep(POLL_INTERVAL).await;
            } else {
                let who = format!("shard {}, which is changing its storage tier,", response.route.shard);
                return Err(Error::Unknown(Cause::NoAnswer {
                    who,
                    waited_ms: STALL_TIMEOUT.as_millis() as u64,
                }));
            }
        }
        Ok(deleted)
    }

    /// Refuses a change of class that would move existing keys to the memory tier. Returns true if the change involves
    /// that tier. The meta leader refuses changes that are invalid for other reasons.
    pub(crate) async fn check_tier_change(
        &self,
        change: &ClassChange,
        before: &Classes,
    ) -> Result<bool, Error> {
        let affected = Affected::by(change, before, |class| class.storage == Storage::Memory);
        for entering in affected.entering.into_iter().filter(|_| !change.discard) {
            match self.first_key(entering.clone()).await {
                Ok(Some(_)) => return Err(self.has_keys(change)),
                // If the shards find keys, the previous class is set again, which then needs this permission.
                Err(Error::Forbidden(_)) if before.of(&entering.start).evicts_from_disk() => {
                    self.require_permissions(&[Verb::Write], &entering).await?;
                }
                // The shards check for keys too, which needs no permission to read them.
                Ok(None) | Err(Error::Forbidden(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(affected.is_any)
    }

    /// Switches the shards after a class was stored. Restores the previous class if a shard has keys after all.
    pub(crate) async fn finish_tier_change(
        &self,
        change: &ClassChange,
        stored: &ClassReply,
    ) -> Result<(), Error> {
        let Ok(range) = PrefixClass::range_of(&change.prefix) else { return Ok(()) };
        // The record is stored, so no error may claim that nothing changed.
        let unknown = |error: Error| Error::Unknown(error.cause().clone());
        match self.apply_tier(&range, change.discard).await {
            Err(Error::Conflict(_)) => {}
            switched => return switched.map(drop).map_err(unknown),
        }
        let before = stored.before.clone().unwrap_or_default();
        let (prefix, class, options) = (change.prefix.clone(), before.class, before.options);
        let restore = ClassChange { prefix, class, options, ..ClassChange::default() };
        self.admin(admin_request::Body::ClassChange(restore)).await.map_err(unknown)?;
        match self.apply_tier(&range, false).await {
            // A conflict means that the previous class was not in force either.
            Ok(_) | Err(Error::Conflict(_)) => Err(self.has_keys(change)),
            Err(error) => Err(unknown(error)),
        }
    }

    fn has_keys(&self, change: &ClassChange) -> Error {
        self.0.refusal(format!(
            "the prefix `{}` has keys on disk, which cannot move to the memory tier; delete them, or pass --discard",
            change.prefix.escape_ascii()
        ))
    }
}

impl Affected {
    /// Compares the classes before and after a change. An invalid change affects nothing.
    pub fn by(change: &ClassChange, before: &Classes, has_option: fn(&Class) -> bool) -> Affected {
        let Ok(range) = PrefixClass::range_of(&change.prefix) else { return Affected::default() };
        let mut after = before.clone();
        match Class::parse(&change.class, &change.options).and_then(|it| PrefixClass::new(&change.prefix, it))
        {
            Ok(class) => after.insert(class),
            Err(_) if change.class.is_empty() => after.remove(&change.prefix),
            Err(_) => return Affected::default(),
        }
        let [old, new] = [before, &after].map(|classes| {
            let spans = classes.spans_in(&range).filter(|span| has_option(&span.owner.class));
            Vec::from_iter(spans.map(|span| span.range.intersection(&range)))
        });
        let entering = new.iter().flat_map(|range| without(range, &old)).collect();
        Affected { entering, is_any: !old.is_empty() || !new.is_empty() }
    }
}

/// The parts of `range` that are in none of the bounded and sorted `holes`.
fn without(range: &KeyRange, holes: &[KeyRange]) -> Vec<KeyRange> {
    let starts = std::iter::once(&range.start).chain(holes.iter().filter_map(|hole| hole.end.as_ref()));
    let ends = holes.iter().map(|hole| Some(hole.start.clone())).chain([None]);
    let gaps = starts.zip(ends).map(|(start, end)| KeyRange::new(start.clone(), end).intersection(range));
    gaps.filter(|gap| !gap.is_empty()).collect()
}
