//! Changes a key's time to live without the caller's knowing its value, and creates counters that expire.
//!
//! The expiry time is part of a row, so a change is a compare-and-set: it reads the row, and writes the same value on
//! the condition that the timestamp is unchanged. Under a prefix with `writes=available`, the outbox does that instead.
//!
//! ## Invariants and what guards each
//!
//! - A change of the TTL never undoes a concurrent write: guarded by
//!   `cluster::everyday_calls::a_change_of_the_ttl_loses_no_increment`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::cluster_time::{PendingStep, check_expiry};
use nodenomad_model::data::collection::field_expiry;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::reason;
use nodenomad_model::wire::{Check, Increment, Operation, Put, Transaction, operation};
use nodenomad_net::wire::{AvailableWrite, FailureCode, available_write};
use tokio::time::Instant;

use super::available::{WriteState, accepted_error};
use crate::error::{Cause, Error};
use crate::kv::{self, Cas, Client, Expected, FoundRow, ReadOptions, ttl_to_ms};
use crate::request::retry::{Retry, RetryKind};
use crate::request::write::WriteOutcome;

impl FoundRow {
    /// The key's own expiry time. The row of a hash expires earlier if all its fields do.
    #[doc(hidden)]
    pub fn key_expiry_ms(&self) -> Option<u64> {
        match self.kind {
            RowKind::Collection => field_expiry::key_expiry_ms(&self.value.value, self.value.expires_at_ms),
            _ => self.value.expires_at_ms,
        }
    }
}

impl Client {
    /// Sets the time to live of a value or a collection, counted from now. Returns whether the key exists.
    ///
    /// This rewrites the key, so it needs permission to read and write it, changes its timestamp, and is seen by watches.
    ///
    /// Under `writes=available`, a change that is only accepted has no effect if the key does not exist at its delivery,
    /// or if a write that the accepting node had not observed gave the key a longer time to live, or none.
    ///
    /// # Errors
    /// [`Error::Conflict`] if other clients kept changing the key until the timeout.
    pub async fn expire(&self, key: &[u8], ttl: Duration) -> Result<bool, Error> {
        self.change_ttl(key, ttl_to_ms(ttl)?).await
    }

    /// Like [`Client::expire`], but the key no longer expires, even if its class has a TTL.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the class has both a TTL and `writes=available`.
    pub async fn persist(&self, key: &[u8]) -> Result<bool, Error> {
        self.change_ttl(key, 0).await
    }

    /// Like [`Client::incr`], but a counter that this call creates expires after `ttl`. An existing counter keeps its
    /// expiry time, as a rate limiter with a fixed window requires.
    pub async fn incr_for(&self, key: &[u8], by: i64, ttl: Duration) -> Result<i64, Error> {
        let ttl_ms = ttl_to_ms(ttl)?;
        self.increment(key, Increment { by, ttl_ms, ..Default::default() }).await
    }

    /// How far the cluster time is ahead of the nodes' wall clocks, in milliseconds. Normally 0.
    #[doc(hidden)]
    pub fn time_lead_ms(&self) -> u64 {
        match &self.0.local_node {
            Some(local_node) => local_node.member.time_lead_ms(),
            None => self.0.session.time_lead_ms.load(Ordering::Relaxed),
        }
    }

    /// The step of the wall clocks that would consume a TTL that counts from the cluster time `from_ms`. Nodes extend the
    /// TTLs that they receive, so this is for code that computes an expiry time by itself.
    #[doc(hidden)]
    pub fn step_after(&self, from_ms: u64) -> PendingStep {
        match &self.0.local_node {
            Some(local_node) => local_node.member.step_after(from_ms),
            None => PendingStep { ms: self.0.session.time_step_ms.load(Ordering::Relaxed) },
        }
    }

    /// Fails if the cluster time `now_ms` has passed one of these expiry times only because of its lead. Nodes check the
    /// puts that they receive, so this is for code that drops expired data by itself.
    #[doc(hidden)]
    pub fn check_expiries(&self, times_ms: impl IntoIterator<Item = u64>, now_ms: u64) -> Result<(), Error> {
        let lead_ms @ 1.. = self.time_lead_ms() else { return Ok(()) };
        times_ms.into_iter().try_for_each(|at_ms| check_expiry(at_ms, now_ms, lead_ms)).map_err(|message| {
            let node = self.0.nearest_member().unwrap_or_default();
            Error::Invalid(Cause::Failure { node, code: FailureCode::FailureInvalid, message })
        })
    }

    /// Writes `row` again with a TTL, or with none if `ttl_ms` is 0. Returns `false` if the key has changed since then.
    /// If the write `renews` the row for its class, it leaves a TTL alone that the writer has chosen.
    #[doc(hidden)]
    pub async fn rewrite_with_ttl(
        &self,
        key: &Key,
        row: FoundRow,
        ttl_ms: u64,
        renews: bool,
    ) -> Result<bool, Error> {
        let mut put =
            Put { value: row.value.value, ttl_ms, renews, kind: row.kind.number(), ..Put::default() };
        if row.kind == RowKind::Collection && field_expiry::has_expiring_fields(&put.value) {
            let now_ms = Box::pin(self.fresh_snapshot_of(&[KeyRange::of(key)])).await?.at().ms();
            let key_ms = (ttl_ms > 0).then(|| now_ms.saturating_add(self.step_after(now_ms).extend(ttl_ms)));
            let (value, row_ms) = field_expiry::to_row(put.value.clone(), key_ms);
            put.value = value;
            put.ttl_ms = row_ms.map_or(0, |row_ms| row_ms.saturating_sub(now_ms).max(1));
            put.expires_at_ms = row_ms.unwrap_or(0);
        }
        let rewrite = Operation {
            key: key.to_bytes(),
            condition: Some(Expected::Stamp(row.value.stamp).into_wire()),
            change: Some(operation::Change::Put(if put.ttl_ms == 0 { put.stay_permanent() } else { put })),
        };
        if row.kind == RowKind::Value {
            return Ok(matches!(self.write(&[rewrite]).await?, WriteOutcome::Applied { .. }));
        }
        // Only a transaction can write the head of a collection, and only its `if` clause reports a false condition.
        let check = Operation { change: Some(operation::Change::Check(Check {})), ..rewrite.clone() };
        let transaction =
            Transaction { conditions: vec![check], then: vec![rewrite], ..Transaction::default() };
        Ok(!self.forward_commit(transaction).await?.otherwise)
    }

    /// A compare-and-set that keeps the key's expiry time. An `expected` of `None` requires the key to be absent.
    #[doc(hidden)]
    pub async fn replace_value(
        &self,
        key: &[u8],
        expected: Option<Bytes>,
        value: Bytes,
    ) -> Result<Cas, Error> {
        let mut write = kv::put(self.1, key, value, None)?;
        let reader = self.peeking();
        let found = reader.get_with(key, &ReadOptions::default()).await?;
        if found.as_ref().map(|found| &found.value) != expected.as_ref() {
            return Ok(Cas::Failed { found });
        }
        if let (Some(found), Some(operation::Change::Put(put))) = (&found, &mut write.change) {
            *put = match found.expires_at_ms {
                Some(expires_at_ms) => {
                    let ttl_ms = expires_at_ms.saturating_sub(self.seen().ms()).max(1);
                    Put { ttl_ms, expires_at_ms, ..put.clone() }
                }
                None => put.clone().stay_permanent(),
            };
        }
        write.condition =
            Some(found.map_or(Expected::Absent, |found| Expected::Stamp(found.stamp)).into_wire());
        match self.write(&[write]).await? {
            WriteOutcome::Applied { stamp, .. } => Ok(Cas::Done { stamp }),
            WriteOutcome::ConditionFailed(_) => {
                Ok(Cas::Failed { found: reader.get_with(key, &ReadOptions::default()).await? })
            }
        }
    }

    async fn change_ttl(&self, name: &[u8], ttl_ms: u64) -> Result<bool, Error> {
        let key = self.1.key(name)?;
        let reader = self.peeking();
        let mut retry = Retry::new(RetryKind::Write, self.0.timeout);
        while !self.has_available_writes(name) {
            let found = reader.get_many(std::slice::from_ref(&key), &ReadOptions::default()).await?;
            // During the read, the client may have learned of a new class.
            if self.has_available_writes(name) {
                break;
            }
            let found = found.into_values().flatten().find(|row| row.kind != RowKind::Page);
            let Some(row) = found else { return Ok(false) };
            if ttl_ms == 0 && row.key_expiry_ms().is_none() {
                return Ok(true);
            }
            match self.rewrite_with_ttl(&key, row, ttl_ms, false).await {
                Ok(true) => return Ok(true),
                Ok(false) | Err(Error::Conflict(Cause::Changed { .. } | Cause::Held { .. })) => {}
                Err(error) => return Err(error),
            }
            retry.back_off(&self.0.rng).await;
            if Instant::now() >= retry.deadline() {
                return Err(Error::Conflict(Cause::Changed { key: key.to_name() }));
            }
        }
        self.change_ttl_in_outbox(&key, ttl_ms).await
    }

    async fn change_ttl_in_outbox(&self, key: &Key, ttl_ms: u64) -> Result<bool, Error> {
        // An outbox reads 0 as the TTL of the class.
        let classes = self.classes();
        if let Some(owner) = classes.find(key).filter(|owner| ttl_ms == 0 && owner.class.ttl_ms.is_some()) {
            let prefix = owner.prefix.escape_ascii();
            return Err(
                self.refusal(reason::fill(reason::CLASS_FORBIDS, &[&prefix, &"writes=available and a ttl"]))
            );
        }
        let change = Some(available_write::Change::Expire(true));
        let write = AvailableWrite { key: key.to_bytes(), seen: 0, ttl_ms, change };
        let (node, results) = self.accept_at(vec![write]).await?;
        match WriteState::from_result(node, &results[0])? {
            WriteState::Committed { stamp, number } => {
                self.observe(stamp);
                Ok(number != 0)
            }
            WriteState::Accepted { copies } => Err(accepted_error(node, copies)),
        }
    }
}
