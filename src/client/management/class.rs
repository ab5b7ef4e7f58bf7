//! Reads and changes the data classes of key prefixes. [`nodenomad_model::metadata::class`] defines them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_model::data::collection::stream::Stream;
use nodenomad_model::data::collection::{Collection, Kind, PageNumber, Pages};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::{Classes, Reads, Writes};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{
    AdminReply, ClassChange, ClassProgress, MapRequest, RequestContext, admin_request, reply, request,
};
use tokio::time::{Instant, sleep};

use super::tier_change::Affected;
use crate::data::range::{ListedKey, RangeQuery};
use crate::error::{Cause, Error};
use crate::kv::{Client, Consistency, ReadOptions};

/// Interval between the checks of a client that waits for a class.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client waits for one node to learn of a change.
const NODE_WAIT: Duration = Duration::from_secs(2);
/// How long [`Client::set_class`] waits for the shards.
const SHARDS_WAIT: Duration = Duration::from_secs(600);

const NOT_CHECKED: &str = "consumer groups and updates of sorted sets do not work with writes=available, and this user \
                           may not read the keys to check for them";

/// The first keys that would lose some of their commands under `writes=available`.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct UnfitKeys {
    /// A stream with consumer groups, whose consumers could no longer read it.
    pub stream: Option<Bytes>,
    pub sorted_set: Option<Bytes>,
}

/// For reading only the head of a collection.
struct NoPages;

impl Pages for NoPages {
    fn page(&self, _: PageNumber) -> Option<Bytes> {
        None
    }
}

impl Client {
    /// Returns the data classes that this client knows, without a request. After a class changes, nodes make the client
    /// fetch the classes again during its next read or write.
    pub fn classes(&self) -> Classes {
        self.0.classes()
    }

    /// Returns the consistency level that the class of a range asks for. It is linearizable if the range has keys of
    /// several classes. [`Client::get`] applies this level by itself; other reads use the level in their options.
    pub fn default_consistency(&self, range: &KeyRange) -> Consistency {
        self.classes().covering(range).map_or(Consistency::Linearizable, |owner| owner.class.reads.into())
    }

    /// Returns a clone of this client whose reads do not count as use, so that they renew no TTL.
    pub fn peeking(&self) -> Client {
        Client(Arc::new(self.0.with_context(RequestContext { peek: true, ..self.0.context })), self.1)
    }

    /// Gives a prefix a class, such as `session` with the options `["ttl=1h"]`, and waits until it is in force. Needs
    /// the permission `config`.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the reason if the class is refused. [`Error::Unknown`] if the class was stored but is
    /// not in force after ten minutes; the cluster then continues by itself.
    pub async fn set_class(&self, prefix: &[u8], class: &str, options: &[&str]) -> Result<(), Error> {
        let change = ClassChange {
            prefix: Bytes::copy_from_slice(prefix),
            class: class.to_owned(),
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            ..ClassChange::default()
        };
        self.change_class_and_wait(change).await.map(drop)
    }

    /// Removes the class of a prefix, so that its keys have the class of the next shorter prefix.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the prefix has no class. Otherwise as for [`Client::set_class`].
    pub async fn unset_class(&self, prefix: &[u8]) -> Result<(), Error> {
        self.set_class(prefix, "", &[]).await
    }

    /// Sends a change, and waits until it is in force unless it is a dry run.
    #[doc(hidden)]
    #[compile_once]
    pub async fn change_class_and_wait(&self, change: ClassChange) -> Result<AdminReply, Error> {
        let before = self.newest_map().await?.classes().clone();
        let involves_memory = self.check_tier_change(&change, &before).await?;
        let warning = match self.check_available_change(&change, &before).await {
            Ok(UnfitKeys { stream: Some(name), .. }) => {
                return Err(self.0.refusal(format!(
                    "the stream `{}` has consumer groups, which do not work with writes=available; give the stream its \
                     own class, or remove its groups with XGROUP DESTROY",
                    name.escape_ascii()
                )));
            }
            Ok(UnfitKeys { sorted_set, .. }) => sorted_set.map(|name| {
                format!(
                    "with writes=available, sorted sets such as `{}` cannot be updated",
                    name.escape_ascii()
                )
            }),
            Err(Error::Forbidden(_)) => Some(NOT_CHECKED.to_owned()),
            Err(error) => return Err(error),
        };
        let mut reply = self.admin(admin_request::Body::ClassChange(change.clone())).await?;
        if let Some(class) = &mut reply.class {
            class.warnings.extend(warning);
        }
        if !change.dry_run {
            let version = reply.class.as_ref().map_or(0, |class| class.map_version);
            self.wait_for_class(&change, version).await?;
            if let Some(stored) = reply.class.as_ref().filter(|_| involves_memory) {
                self.finish_tier_change(&change, stored).await?;
            }
        }
        Ok(reply)
    }

    /// Returns the steps that remain before the class of a prefix is in force.
    #[doc(hidden)]
    pub async fn class_progress(&self, prefix: &Bytes) -> Result<Vec<String>, Error> {
        let request = admin_request::Body::ClassProgress(ClassProgress { prefix: prefix.clone() });
        Ok(self.admin(request).await?.class.unwrap_or_default().pending)
    }

    /// Scans the keys to which a change gives `writes=available`, up to the first stream with consumer groups.
    #[doc(hidden)]
    pub async fn check_available_change(
        &self,
        change: &ClassChange,
        before: &Classes,
    ) -> Result<UnfitKeys, Error> {
        let mut found = UnfitKeys::default();
        for range in Affected::by(change, before, |class| class.writes == Writes::Available).entering {
            let mut keys = self.keys(RangeQuery::new(range.clone()));
            while let Some(ListedKey { key, collection }) = keys.try_next().await? {
                match collection.and_then(|tag| Kind::from_head(&[tag])) {
                    Some(Kind::Stream) if self.has_consumer_groups(range.start.sibling(&key)).await? => {
                        return Ok(UnfitKeys { stream: Some(key), ..found });
                    }
                    Some(Kind::SortedSet) if found.sorted_set.is_none() => found.sorted_set = Some(key),
                    _ => {}
                }
            }
        }
        Ok(found)
    }

    async fn has_consumer_groups(&self, key: Key) -> Result<bool, Error> {
        let found = self.peeking().get_many(&[key], &ReadOptions::default()).await?;
        Ok(found.into_values().flatten().any(|row| {
            // The head is followed by the collection's generation.
            let head = row.value.value.slice(..row.value.value.len().saturating_sub(size_of::<u64>()));
            Stream::open(Some(&head), Box::new(NoPages)).is_ok_and(|stream| stream.record_count() > 0)
        }))
    }

    async fn wait_for_class(&self, change: &ClassChange, version: u64) -> Result<(), Error> {
        // The record is stored, so no error may claim that nothing changed.
        let unknown = |error: Error| Error::Unknown(error.cause().clone());
        let start = Instant::now();
        while let Some(step) = self.class_progress(&change.prefix).await.map_err(unknown)?.pop() {
            if start.elapsed() > SHARDS_WAIT {
                let (who, waited_ms) = (format!("the cluster ({step})"), SHARDS_WAIT.as_millis() as u64);
                return Err(Error::Unknown(Cause::NoAnswer { who, waited_ms }));
            }
            sleep(POLL_INTERVAL).await;
        }
        let map = self.newest_map().await.map_err(unknown)?;
        // The meta leader has waited until the members have the class, but not its new shards.
        if map.version > version {
            join_all(map.members().map(|(node, _)| self.wait_for_node(node, map.version))).await;
        }
        Ok(())
    }

    /// Waits briefly until a node has this version of the shard map. A node that is down or cut off learns of the
    /// change when it returns.
    async fn wait_for_node(&self, node: NodeId, version: u64) {
        let end = Instant::now() + NODE_WAIT;
        let request = request::Body::Map(MapRequest { newest: false, databases: true, hidden_keys: true });
        while Instant::now() < end {
            match self.0.call(node, request.clone(), NODE_WAIT).await {
                Ok(reply::Body::Map(map)) if map.version < version => sleep(POLL_INTERVAL).await,
                _ => return,
            }
        }
    }
}

impl From<Reads> for Consistency {
    fn from(reads: Reads) -> Consistency {
        match reads {
            Reads::Linearizable => Consistency::Linearizable,
            Reads::Session => Consistency::Session,
            Reads::Stale => Consistency::Stale,
        }
    }
}
