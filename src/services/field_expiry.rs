//! Removes the expired fields of hashes, following the schedule in [`nodenomad_store::ExpiringHashes`].
//!
//! Readers hide an expired field whether it is stored or not. Its removal frees the space, and is the write from which
//! watchers, `WATCH` and client-side caches learn of the expiry. The shard's leader makes that write in an ordinary
//! transaction, and then publishes `hexpired`. A follower keeps the hash in its schedule until it applies the write, so that
//! it can take over. Without such hashes, the task never wakes up.
//!
//! ## Invariants and what guards each
//!
//! - Expired fields are removed although no client touches their key, also after the leader fails: guarded by
//!   `cluster::field_expiry::expired_fields_are_reclaimed_by_the_next_leader`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use nodenomad_client::types::{LoadedKey, ReadSource};
use nodenomad_client::{Client, Error, Txn};
use nodenomad_gateway::keyspace_events::publish_field_expiry;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::{Changes, Collection, CollectionError, Pages, field_expiry};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::wire::Owner;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use tokio::time::timeout;

use crate::context::{Context, request_failed};

/// The hashes of one step, and the fields that it removes from each.
const STEP_HASHES: usize = 64;
const STEP_FIELDS: u64 = 512;
const STEP_PAUSE: Duration = Duration::from_millis(10);
/// How long a follower waits before it checks a hash again, and a leader after a failure or during a freeze.
const RETRY_MS: u64 = 5_000;
/// The longest sleep while a hash is scheduled, because the clock can be corrected during the sleep.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// A hash that has expired with its last field is announced only within this time. A read at an old snapshot can schedule
/// it again, and must not repeat the event.
const ANNOUNCED_WITHIN_MS: u64 = 5_000;

pub struct FieldExpiry(pub Context);

/// What the local replica shows about a hash that is due.
enum Finding {
    Nothing,
    ExpiredFields,
    /// The hash has expired at this time, and a field no later.
    Ended(u64),
}

impl Worker for FieldExpiry {
    const NAME: &'static str = "field expiry";
    /// The hashes whose end was announced recently, with its time.
    type State = BTreeSet<(u64, Key)>;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<Self::State>>, WorkerError> {
        Ok(vec![Task::on_every_node(BTreeSet::new())])
    }

    async fn ready(&self, _: &mut Self::State) {
        let hashes = &self.0.node.expiring_hashes;
        loop {
            match hashes.first_due_ms().map(|due_ms| due_ms.saturating_sub(self.now_ms())) {
                None => hashes.first_changed().await,
                Some(0) => return,
                Some(ms) => {
                    _ = timeout(Duration::from_millis(ms).min(SLEEP_MAX), hashes.first_changed()).await
                }
            }
        }
    }

    async fn step(&self, announced: &mut Self::State) -> Result<Step, WorkerError> {
        let now_ms = self.now_ms();
        let is_recent = |end_ms: u64| end_ms + ANNOUNCED_WITHIN_MS > now_ms;
        while announced.first().is_some_and(|(end_ms, _)| !is_recent(*end_ms)) {
            announced.pop_first();
        }
        let mut stale = Vec::new();
        let mut expired = Vec::new();
        for key in self.0.node.expiring_hashes.take_due(now_ms, STEP_HASHES) {
            match self.inspect(&key, now_ms) {
                Finding::ExpiredFields => stale.push(key),
                Finding::Ended(end_ms) if is_recent(end_ms) && announced.insert((end_ms, key.clone())) => {
                    expired.push(key);
                }
                _ => {}
            }
        }
        let removals: Vec<_> = stale.iter().map(|key| self.reclaim(key)).collect();
        let results: Vec<_> = stream::iter(removals).buffered(STEP_HASHES).collect().await;
        let mut failure = None;
        for (key, result) in stale.iter().zip(results) {
            match result {
                Ok(true) => expired.push(key.clone()),
                // The whole hash may just have expired, which is yet to be announced.
                Ok(false) => self.0.node.expiring_hashes.set(key, self.now_ms()),
                Err(error) => {
                    self.0.node.expiring_hashes.set(key, self.now_ms() + RETRY_MS);
                    // The writers of a busy hash remove its expired fields themselves.
                    if !matches!(error, Error::Conflict(_)) {
                        failure = Some(request_failed(error));
                    }
                }
            }
        }
        publish_field_expiry(&self.0.node.requests, &expired).await;
        failure.map_or(Ok(Step::pause(STEP_PAUSE)), Err)
    }
}

impl FieldExpiry {
    fn now_ms(&self) -> u64 {
        self.0.node.clock.agreed().ms()
    }

    /// Returns the work of this node. A hash that needs work later, or on another node, is scheduled again.
    fn inspect(&self, key: &Key, now_ms: u64) -> Finding {
        let node = &self.0.node;
        let shard = node.view.current().map.shard_of(key).map(|shard| shard.id);
        let Some(replica) = shard.and_then(|shard| node.requests.shards.get(shard)) else {
            return Finding::Nothing;
        };
        let Ok(Some(row)) = replica.store.get(key, None) else { return Finding::Nothing };
        let head = row.value.as_ref().filter(|_| row.kind == RowKind::Collection);
        let Some(first_ms) = head.and_then(field_expiry::first_expiry_ms) else { return Finding::Nothing };
        let is_leader = replica.group.leadership().here;
        // A write of a frozen key waits until it times out, and would delay the other hashes.
        let is_frozen = node.view.current().data_jobs.check_frozen(key.as_bytes(), None).is_err();
        match row.expires_at.map(Timestamp::ms).filter(|end_ms| *end_ms <= now_ms) {
            Some(end_ms) if is_leader && first_ms <= end_ms => return Finding::Ended(end_ms),
            Some(_) => {}
            None if first_ms > now_ms => _ = node.expiring_hashes.note(key, &row),
            None if is_leader && !is_frozen => return Finding::ExpiredFields,
            None => node.expiring_hashes.set(key, now_ms + RETRY_MS),
        }
        Finding::Nothing
    }

    /// Returns whether it has removed a field. Its read and its write schedule the hash again.
    async fn reclaim(&self, key: &Key) -> Result<bool, Error> {
        // The claim admits the write under a prefix with available writes, and has no effect elsewhere.
        let client = self.0.client().await.peeking().in_background().with_claim(Owner::Outbox, 0);
        Box::pin(client.txn(|txn| remove_expired(&client, txn, key))).await
    }
}

async fn remove_expired(client: &Client, txn: Txn, key: &Key) -> Result<bool, Error> {
    let at = txn.snapshot_of(&[KeyRange::of(key)]).await?.at();
    let mut loaded = LoadedKey::load(client, key.clone(), ReadSource::Snapshot(at), &|_| Ok(())).await?;
    let is_hash =
        |kind: RowKind, head: &Bytes| kind == RowKind::Collection && field_expiry::has_expiring_fields(head);
    let Some(row) = loaded.row().filter(|row| is_hash(row.kind, &row.value.value)).cloned() else {
        return Ok(false);
    };
    let Some(&generation) = row.value.value.last_chunk::<8>() else { return Ok(false) };
    let Some(changes) = loaded.read(&|_| Ok(()), without_expired).await? else { return Ok(false) };
    // Every write of a page also writes the head, so the pages need not be in the read set.
    txn.add_read_dependency(key.clone(), row.value.expires_at_ms)?;
    txn.declare_growth([(key, false)].into_iter())?;
    for (number, page) in changes.pages {
        let page_key = key.page(u64::from_be_bytes(generation), number);
        match page {
            Some(page) => txn.write(page_key, page, RowKind::Page, None)?,
            None => txn.remove(page_key)?,
        }
    }
    let key_ms = field_expiry::key_expiry_ms(&row.value.value, row.value.expires_at_ms);
    match changes.head.map(|head| field_expiry::to_row([&head[..], &generation[..]].concat().into(), key_ms))
    {
        None => txn.remove(key.clone())?,
        Some((value, None)) => txn.update_permanent(key.clone(), value, RowKind::Collection)?,
        Some((value, Some(end_ms))) => {
            txn.write_until(key.clone(), value, RowKind::Collection, end_ms).await?
        }
    }
    Ok(true)
}

/// The writes that remove some expired fields, if there are any.
fn without_expired(
    head: Option<&Bytes>,
    pages: Box<dyn Pages + '_>,
) -> Result<Option<Changes>, CollectionError> {
    let mut hash = Hash::open(head, pages)?;
    if hash.expired_count() == 0 {
        return Ok(None);
    }
    hash.reclaim(STEP_FIELDS)?;
    hash.finish().map(Some)
}
