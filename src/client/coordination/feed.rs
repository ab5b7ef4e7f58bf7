//! Named feeds: watches whose position the cluster stores ([`nodenomad_model::jobs::named_feed`]).

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::Change;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::NodeId;
use nodenomad_model::jobs::named_feed::{
    BATCH_BYTES, BATCH_CHANGES, FeedCursor, HISTORY_DISCARDED, KEEP_DEFAULT_MS,
};
use nodenomad_model::reason::{FEED_BROKEN, FEED_GONE, FEED_MOVED, fill};
use nodenomad_model::wire::FeedRecord;
use nodenomad_net::compile_once;
use nodenomad_net::wire::{FailureCode, FeedList, FeedRequest, FeedStatus, admin_request, feed_request};

use super::watch::Watch;
use crate::data::txn::Txn;
use crate::error::{Cause, Error};
use crate::kv::{Client, ReadOptions};

/// Maximum number of concurrent reads of previous values.
const PREVIOUS_READS_MAX: usize = 16;

/// The definition and the state of a feed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeedInfo {
    /// The feed's name.
    pub name: String,
    /// The feed has the keys with this prefix.
    pub prefix: Bytes,
    /// How long a change waits for the consumer before the feed breaks.
    pub keep: Duration,
    /// The user who may consume the feed. Empty if there is none.
    pub owner: String,
    /// All changes up to this timestamp have been consumed. It is updated every 10 s.
    pub position: Timestamp,
    /// The age of `position`.
    pub lag: Duration,
    /// The size of the history that one replica of each shard keeps only for this feed.
    pub held_bytes: u64,
    /// Why the feed cannot be consumed.
    pub error: Option<String>,
    /// Whether that error is permanent.
    pub is_broken: bool,
}

/// The changes of one or more whole writes and transactions, in timestamp order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeedBatch {
    /// The changes. Never empty.
    pub changes: Vec<Change>,
    /// Marks the batch as consumed in [`Txn::advance`] or [`Client::advance`].
    pub cursor: FeedCursor,
}

/// A consumer of a feed. It must advance the feed over each batch before the next one.
///
/// ```no_run
/// # use nodenomad_client::{Client, Error};
/// async fn count_orders(client: &Client) -> Result<(), Error> {
///     let mut feed = client.follow("orders").await?;
///     loop {
///         let batch = &feed.next().await?;
///         client
///             .txn(|t| async move {
///                 t.advance(&batch.cursor).await?;
///                 t.incr(b"changes", batch.changes.len() as i64).await
///             })
///             .await?;
///     }
/// }
/// ```
pub struct Feed {
    client: Client,
    name: String,
    range: KeyRange,
    watch: Watch,
    cursor: FeedCursor,
}

impl Client {
    /// Creates a feed of the changes to the keys of database 0 with this prefix, from now on. A change waits for the
    /// consumer for `keep`, by default a day. Succeeds if the same feed exists, and keeps its position.
    ///
    /// The caller must be allowed to read the prefix, and becomes the feed's owner.
    #[compile_once]
    pub async fn create_feed(
        &self,
        name: &str,
        prefix: &[u8],
        keep: Option<Duration>,
    ) -> Result<FeedInfo, Error> {
        let keep_ms =
            keep.map_or(KEEP_DEFAULT_MS, |keep| u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
        let (name, prefix) = (name.to_owned(), Bytes::copy_from_slice(prefix));
        let mut feed = FeedRecord { name, prefix, keep_ms, ..FeedRecord::default() };
        feed.check_definition(&self.classes()).map_err(|mistake| self.0.refusal(mistake))?;
        // Every shard gives later writes a higher timestamp than the start of a watch.
        feed.position = self.watch(feed.range()?, None).await?.progress().0;
        let created = self.feed_request(feed_request::Body::Create(feed)).await?.pop();
        created.map(FeedInfo::new).ok_or(Error::Unknown(Cause::Senseless { what: "it has no feed" }))
    }

    /// Lists the feeds whose keys the caller is allowed to read.
    pub async fn feeds(&self) -> Result<Vec<FeedInfo>, Error> {
        let all = self.feed_request(feed_request::Body::List(FeedList {})).await?;
        Ok(all.into_iter().map(FeedInfo::new).collect())
    }

    /// Removes a feed, and releases its history. Returns whether it existed.
    pub async fn delete_feed(&self, name: &str) -> Result<bool, Error> {
        Ok(!self.feed_request(feed_request::Body::Remove(name.to_owned())).await?.is_empty())
    }

    /// Starts to consume a feed at its stored position. The caller must own the feed, or have the permission `config`.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such feed, and [`Reason::FeedBroken`](crate::Reason) if it has lost changes.
    pub async fn follow(&self, name: &str) -> Result<Feed, Error> {
        let (range, cursor) = self.open_feed(name).await?;
        let watch = self.watch(range.clone(), Some(cursor.position())).await?;
        Ok(Feed { client: self.clone(), name: name.to_owned(), range, watch, cursor })
    }

    /// Marks a batch as consumed, after its effects outside the cluster. A crash in between delivers the batch again.
    ///
    /// # Errors
    /// Those of [`Txn::advance`].
    pub async fn advance(&self, cursor: &FeedCursor) -> Result<(), Error> {
        self.txn(|t| async move { t.advance(cursor).await }).await
    }

    /// Returns the value that each key had before a change of a watch or a feed, or `None` if it was absent or held a
    /// collection. Call it soon after the delivery, and before the feed advances.
    ///
    /// The result has no size limit, so pass a large batch in slices.
    pub async fn previous_values(&self, changes: &[Change]) -> Result<Vec<Option<Bytes>>, Error> {
        let read = |set: &[Change]| {
            let snapshot = self.peeking().snapshot(set[0].stamp.previous());
            let keys: Vec<Key> = set.iter().map(|change| change.key.clone()).collect();
            async move {
                let rows = snapshot.get_many(&keys).await?;
                let plain = |key: &Key| rows.get(key)?.clone().filter(|row| row.kind == RowKind::Value);
                Ok::<Vec<_>, Error>(keys.iter().map(|key| plain(key).map(|row| row.value.value)).collect())
            }
        };
        let reads: Vec<_> = changes.chunk_by(|one, next| one.stamp == next.stamp).map(read).collect();
        stream::iter(reads).buffered(PREVIOUS_READS_MAX).try_concat().await
    }

    /// Returns the keys of a feed, and the cursor at its stored position.
    #[doc(hidden)]
    #[compile_once]
    pub async fn open_feed(&self, name: &str) -> Result<(KeyRange, FeedCursor), Error> {
        let all = self.feed_request(feed_request::Body::List(FeedList {})).await?;
        let Some(feed) = all.into_iter().filter_map(|status| status.feed).find(|feed| feed.name == name)
        else {
            let (node, code) = (self.0.nearest_member().unwrap_or(NodeId(0)), FailureCode::FailureNotFound);
            let message = format!("there is no feed {}", name.escape_debug());
            return Err(Error::NotFound(Cause::Failure { node, code, message }));
        };
        if !feed.broken.is_empty() {
            return Err(self.0.refusal(fill(FEED_BROKEN, &[&name, &feed.broken])));
        }
        Ok((feed.range()?, self.feed_cursor(&feed).await?))
    }

    /// Reads the position row of a feed.
    #[doc(hidden)]
    pub async fn feed_cursor(&self, feed: &FeedRecord) -> Result<FeedCursor, Error> {
        let rows = self.get_many(&[feed.position_key()], &ReadOptions::default()).await?;
        Ok(FeedCursor::new(feed, rows.into_values().flatten().next().map(|row| row.value.value)))
    }

    /// Returns the position at which a consumer continues when the history after `delivered` is gone. That is harmless
    /// if the feed has passed `delivered`, because no change was pending there or another consumer has taken it.
    #[doc(hidden)]
    pub async fn resume_feed(
        &self,
        name: &str,
        cursor: &FeedCursor,
        delivered: Timestamp,
    ) -> Result<Timestamp, Error> {
        let (_, stored) = self.open_feed(name).await?;
        let refusal = match stored.position() {
            _ if stored.feed_id() != cursor.feed_id() => FEED_GONE.to_owned(),
            position if position > delivered => return Ok(position),
            _ => fill(FEED_BROKEN, &[&name, &HISTORY_DISCARDED]),
        };
        Err(self.0.refusal(refusal))
    }

    #[compile_once]
    async fn feed_request(&self, body: feed_request::Body) -> Result<Vec<FeedStatus>, Error> {
        Ok(self.admin(admin_request::Body::Feed(FeedRequest { body: Some(body) })).await?.feeds)
    }
}

impl Txn {
    /// Marks a batch of a feed as consumed when the transaction commits, so that the batch takes effect exactly once.
    ///
    /// # Errors
    /// [`Reason::FeedMoved`](crate::Reason) if the feed is not at the start of the batch, because another consumer has
    /// advanced it or the previous batch was not committed. Return the error, and call [`Client::follow`] again.
    pub async fn advance(&self, cursor: &FeedCursor) -> Result<(), Error> {
        let row = self.get_many(&[cursor.key()]).await?.into_values().flatten().next();
        if row.as_ref().map(|row| &row.value.value) != cursor.before() {
            // A function that ignores the error must not commit the effects of the batch.
            self.roll_back();
            return Err(self.client().0.refusal(FEED_MOVED.to_owned()));
        }
        self.write(cursor.key(), cursor.after(), RowKind::Value, None)
    }
}

impl Feed {
    /// Waits for a change, and returns it with those that are ready too. It is safe to cancel, and to call again after a
    /// [retryable](Error::retryable) error.
    pub async fn next(&mut self) -> Result<FeedBatch, Error> {
        self.next_up_to(BATCH_CHANGES).await
    }

    /// Like [`Feed::next`], but the batch takes no further write or transaction once it has `limit` changes.
    #[compile_once]
    pub async fn next_up_to(&mut self, limit: usize) -> Result<FeedBatch, Error> {
        // Nothing waits once there is a change, so a cancellation loses none.
        let (mut changes, mut bytes) = (Vec::new(), 0);
        while changes.len() < limit.max(1) && bytes < BATCH_BYTES {
            let next = match changes.is_empty() {
                true => self.watch.next().await,
                false => self.watch.next().now_or_never().flatten(),
            };
            match next {
                Some(Ok(set)) => {
                    bytes += set.changes.iter().map(Change::bytes).sum::<usize>();
                    changes.extend(set.changes);
                }
                // The next call meets a lasting error again.
                _ if !changes.is_empty() => break,
                Some(Err(Error::TooOld(_))) => {
                    let after =
                        self.client.resume_feed(&self.name, &self.cursor, self.watch.progress()).await?;
                    self.watch = self.client.watch(self.range.clone(), Some(after)).await?;
                }
                Some(Err(error)) => return Err(error),
                None => {
                    self.watch = self.client.watch(self.range.clone(), Some(self.watch.progress())).await?
                }
            }
        }
        let cursor = self.cursor.end_batch(self.watch.progress());
        Ok(FeedBatch { changes, cursor })
    }
}

impl FeedInfo {
    fn new(FeedStatus { feed, lag_ms, held_bytes, obstacle }: FeedStatus) -> FeedInfo {
        let FeedRecord { name, prefix, keep_ms, position, owner, broken, .. } = feed.unwrap_or_default();
        FeedInfo {
            name,
            prefix,
            keep: Duration::from_millis(keep_ms),
            owner: owner.unwrap_or_default().user,
            position: Timestamp(position),
            lag: Duration::from_millis(lag_ms),
            held_bytes,
            is_broken: !broken.is_empty(),
            error: [broken, obstacle].into_iter().find(|error| !error.is_empty()),
        }
    }

    /// Summarizes the state as `ready`, `paused` or `broken`.
    pub fn state(&self) -> &'static str {
        match self.error {
            None => "ready",
            Some(_) if self.is_broken => "broken",
            Some(_) => "paused",
        }
    }
}
