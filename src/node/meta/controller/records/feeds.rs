//! Stores the records of named feeds, and measures the history that they hold ([`nodenomad_model::jobs::named_feed`]).

use std::collections::BTreeSet;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::jobs::history_cut::HistoryCut;
use nodenomad_model::jobs::named_feed::{FEEDS_MAX, HeldHistory};
use nodenomad_model::metadata::system::{Counter, SystemKey};
use nodenomad_model::reason::{FEED_BROKEN, FEED_EXISTS, UNKNOWN_REQUEST, fill};
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::{FeedRecord, Span};
use nodenomad_net::wire::{AdminReply, FeedRequest, FeedStatus, ReplicaStatus, feed_request::Body};
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;

/// What the nodes have reported about the shards of a feed.
#[derive(Default)]
pub struct FeedUsage {
    /// The highest watermark of the shards.
    pub watermark: Timestamp,
    /// The history that the leaders keep for the feed.
    pub held_bytes: u64,
    pub nodes: Vec<HeldHistory>,
}

impl Controller {
    /// `user` is `None` for a member.
    pub(crate) async fn feed_request(
        &self,
        request: &FeedRequest,
        user: Option<&str>,
    ) -> Result<AdminReply, AdminError> {
        let cluster = self.view.current();
        let mut visible: Vec<FeedRecord> = cluster.feeds.values().cloned().collect();
        visible.retain(|feed| feed.is_visible_to(&cluster.access, user));
        let feeds: Vec<FeedRecord> = match &request.body {
            None => return Err(AdminError::Invalid(UNKNOWN_REQUEST.to_owned())),
            Some(Body::Create(new)) => vec![self.create_feed(new, user).await?],
            Some(Body::List(_)) => visible,
            Some(Body::Remove(name)) => {
                let Some(feed) = visible.into_iter().find(|feed| feed.name == *name) else {
                    return Ok(AdminReply::default());
                };
                feed.check_consumer(&cluster.access, user).map_err(AdminError::Forbidden)?;
                let (key, stamp) = self.stored_feed(&feed)?;
                self.metadata.commit(MetadataBatch::default().delete(&key, stamp)).await?;
                vec![feed]
            }
        };
        let status = |feed: FeedRecord| FeedStatus {
            lag_ms: self.clock.peek().ms().saturating_sub(Timestamp(feed.position).ms()),
            held_bytes: self.feed_usage(&feed).held_bytes,
            obstacle: feed.obstacle(&cluster.access).unwrap_or_default(),
            feed: Some(feed),
        };
        Ok(AdminReply { feeds: feeds.into_iter().map(status).collect(), ..AdminReply::default() })
    }

    async fn create_feed(&self, new: &FeedRecord, user: Option<&str>) -> Result<FeedRecord, AdminError> {
        // The counter is read first. Every creation changes it, so the commit fails if another one takes the slot.
        let (id, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1)?;
        self.sync_view().await?;
        let cluster = self.view.current();
        if !new.is_visible_to(&cluster.access, user) {
            let user = user.unwrap_or_default();
            return Err(AdminError::Forbidden(format!("{user} may not read all keys of the feed")));
        }
        new.check_definition(cluster.map.classes()).map_err(AdminError::Invalid)?;
        if let Some(old) = cluster.feeds.get(&new.name) {
            return match (&old.prefix, old.keep_ms) == (&new.prefix, new.keep_ms) {
                true if !old.broken.is_empty() => {
                    Err(AdminError::Invalid(fill(FEED_BROKEN, &[&old.name, &old.broken])))
                }
                true => Ok(old.clone()),
                false => Err(AdminError::Invalid(fill(FEED_EXISTS, &[&old.name]))),
            };
        }
        // Slots are reused as late as possible, because a consumer of a removed feed may still run.
        let mut slots = (0..FEEDS_MAX).map(|n| ((id + u64::from(n)) % u64::from(FEEDS_MAX)) as u32);
        let slot = slots.find(|slot| cluster.feeds.values().all(|feed| feed.slot != *slot));
        let slot =
            slot.ok_or_else(|| AdminError::Invalid(format!("a cluster can have at most {FEEDS_MAX} feeds, broken ones included; an administrator sees all with nomad feed ls")))?;
        let owner = self.owner_named(user.unwrap_or_default());
        let feed = FeedRecord { id, slot, owner, broken: String::new(), ..new.clone() };
        self.metadata
            .commit(change.put(&SystemKey::Feed(feed.name.clone()), feed.encode_to_vec(), None))
            .await?;
        Ok(feed)
    }

    /// Replaces a record, unless it has changed.
    pub async fn update_feed(&self, old: &FeedRecord, new: &FeedRecord) -> Result<(), MetaError> {
        let (key, stamp) = self.stored_feed(old)?;
        self.metadata.write(&key, new, Some(stamp)).await
    }

    /// Extends a batch, so that it breaks the feeds whose changes or position the cuts may have lost.
    pub(crate) fn break_feeds(
        &self,
        mut batch: MetadataBatch,
        cluster: &ClusterMetadata,
        cuts: &[HistoryCut],
    ) -> Result<MetadataBatch, MetaError> {
        for feed in cluster.feeds.values().filter(|feed| feed.broken.is_empty()) {
            if feed.range().is_ok_and(|keys| cuts.iter().any(|cut| cut.affects(&keys))) {
                let broken = "a recovery may have lost some of its changes, or its position".to_owned();
                let (key, stamp) = self.stored_feed(feed)?;
                batch = batch.put(&key, FeedRecord { broken, ..feed.clone() }.encode_to_vec(), Some(stamp));
            }
        }
        Ok(batch)
    }

    /// Summarizes the latest reports. The held history of a shard counts only for the oldest of its holds.
    pub fn feed_usage(&self, feed: &FeedRecord) -> FeedUsage {
        let (mut usage, cluster) = (FeedUsage::default(), self.view.current());
        let (Some(hold), Some(term)) = (feed.hold(), self.metadata.leader_term()) else { return usage };
        let shards = hold.ranges.iter().flat_map(|keys| cluster.map.shards_in(keys));
        let shards: BTreeSet<u64> = shards.map(|shard| shard.id.0).collect();
        // The parent of a split gives up its keys, and with them the hold, before the map says so.
        let has_keys = |replica: &&ReplicaStatus| {
            range_of(Span { start: replica.start.clone(), end: replica.end.clone() })
                .is_ok_and(|range| hold.ranges.iter().any(|keys| !keys.intersection(&range).is_empty()))
        };
        for node in self.reports.statuses(term) {
            let own = || node.replicas.iter().filter(|it| shards.contains(&it.shard)).filter(has_keys);
            let is_oldest = |replica: &&ReplicaStatus| Timestamp(replica.watermark) >= hold.since.previous();
            usage.watermark = own().map(|it| Timestamp(it.watermark)).fold(usage.watermark, Timestamp::max);
            usage.held_bytes +=
                own().filter(is_oldest).filter(|it| it.is_leader()).map(|it| it.held_bytes).sum::<u64>();
            usage.nodes.push(HeldHistory {
                replicas: own().filter(is_oldest).map(|it| (it.held_bytes, it.bytes)).collect(),
                free_bytes: node.free_bytes.saturating_sub(node.reserve_bytes),
            });
        }
        usage
    }

    /// The key and the timestamp of a record, which must not have changed.
    fn stored_feed(&self, feed: &FeedRecord) -> Result<(SystemKey, Timestamp), MetaError> {
        let key = SystemKey::Feed(feed.name.clone());
        let stored = self.metadata.read(&key)?.filter(|(stored, _)| *stored == feed.encode_to_vec());
        Ok((key, stored.ok_or(MetaError::Conflict)?.1))
    }
}
