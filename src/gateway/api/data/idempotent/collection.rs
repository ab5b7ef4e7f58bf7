//! Updates of collections that take effect at most once, by the records of the parent module.
//!
//! An update reads pages and then writes them, and is evaluated again after each conflict. The shards' deduplication
//! tables allow one attempt for each `WriteId`, and keep no result that a gateway has computed. A `WriteId` therefore
//! names a record too, which is kept for a shorter time. The node's outbox evaluates the update, as it does for every
//! other client; the gateway adds the record and commits with the caller's permissions.
//!
//! ## Invariants and what guards each
//!
//! - An update takes effect at most once, and each retry gets the first result or refusal, at any node: guarded by
//!   `collections::a_retry_at_another_node_gets_the_first_response`.
//! - The snapshot of a first attempt can be old, but its result is current: guarded by
//!   `collections::a_first_attempt_on_an_old_snapshot_has_the_current_result`.
//! - A `WriteId` is not executed once its record could have expired: guarded by
//!   `collections::refusals_change_nothing_and_name_their_cause`.

use std::time::Duration;

use nodenomad_client::{Client, Error, TxnAttempts};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wire::{self, operation::Change};
use nodenomad_net::wire::{AcceptResult, AvailableWrite};
use prost::Message;

use super::{RECORD_TTL, Record, check_key_length, find_record};
use crate::call::Call;
use crate::data::read;
use crate::data::write::key_dependency;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto;

/// How long after its `first_seen` a `WriteId` can be executed. Its record is kept for twice as long.
pub const WRITE_ID_LIFETIME: Duration = Duration::from_secs(300);
pub(crate) const CANNOT_UPDATE: &str = "cannot update the collection";

/// Identifies an update across its retries.
pub(crate) struct UpdateIdentity {
    record_key: Key,
    request_hash: Vec<u8>,
    write_id: Option<proto::WriteId>,
}

impl UpdateIdentity {
    /// Returns `None` for a request with neither an idempotency key nor a `WriteId`.
    pub fn of(
        call: &Call,
        request: &proto::CollectionUpdateRequest,
        idempotency_key: Option<&[u8]>,
    ) -> Result<Option<UpdateIdentity>, Problem> {
        let digest = match (idempotency_key, request.id) {
            (None, None) => return Ok(None),
            (Some(key), _) => {
                check_key_length(key)?;
                *blake3::hash(key).as_bytes()
            }
            (None, Some(id)) if id.client == 0 || id.sequence == 0 => {
                return Err(
                    Problem::invalid("invalid write ID").because("`client` and `sequence` must not be 0")
                );
            }
            (None, Some(id)) => {
                let name = [id.client.to_be_bytes(), id.sequence.to_be_bytes()].concat();
                blake3::derive_key("nodenomad collection write ID", &name)
            }
        };
        let content = proto::CollectionUpdateRequest { id: None, ..request.clone() }.encode_to_vec();
        Ok(Some(UpdateIdentity {
            record_key: Key::idempotency(call.caller().name().unwrap_or_default(), &digest),
            request_hash: blake3::derive_key("nodenomad collection update", &content).to_vec(),
            write_id: request.id,
        }))
    }

    /// Commits a write to a key without `writes=available`, unless a record has its result already.
    pub async fn commit(
        &self,
        call: &Call,
        key: &Key,
        write: AvailableWrite,
    ) -> Result<AcceptResult, Problem> {
        // Every user can read its own records, so the lookup does not check the permissions that the write needs.
        call.caller().authorize_write(write.clone()).or_problem(CANNOT_UPDATE)?;
        let client = call.client_for_update();
        let mut attempts = TxnAttempts::within(&client, call.timeout());
        // The commit validates all that was read, so a first attempt saves the round for a fresh snapshot.
        let recent = call.host().highest_applied();
        if self.write_id.is_some_and(|id| !id.retry)
            && let Ok(None) = self.recorded(call, &client, recent).await
            && let Ok((transaction, result)) = self.prepare(call, &write, recent).await
        {
            match attempts.commit(&transaction).await {
                Ok(committed) => return Ok(AcceptResult { stamp: committed.stamp.0, ..result }),
                Err(Error::Conflict(_) | Error::TooOld(_) | Error::Invalid(_)) => {}
                Err(error) => return Err(error).or_problem(CANNOT_UPDATE),
            }
        }
        let (ranges, mut last_conflict) = ([KeyRange::of(key), KeyRange::of(&self.record_key)], None);
        loop {
            let at = read::snapshot(call, &ranges).await?;
            if let Some(result) = self.recorded(call, &client, at).await? {
                return Ok(result);
            }
            // A duplicate may have caused the conflict, so the record is checked once more before it is reported.
            if let Some(conflict) = last_conflict {
                return Err(conflict).or_problem(CANNOT_UPDATE);
            }
            let (transaction, result) = self.prepare(call, &write, at).await?;
            match attempts.commit(&transaction).await {
                Ok(committed) => return Ok(AcceptResult { stamp: committed.stamp.0, ..result }),
                Err(conflict @ Error::Conflict(_)) => {
                    last_conflict = attempts.back_off_or_fail(conflict).await.err();
                }
                Err(error) => return Err(error).or_problem(CANNOT_UPDATE),
            }
        }
    }

    /// The result of an attempt that has committed by `at`.
    async fn recorded(
        &self,
        call: &Call,
        client: &Client,
        at: Timestamp,
    ) -> Result<Option<AcceptResult>, Problem> {
        let created_at_ms = call.host().user_created_at_ms(call.caller());
        let found = find_record(client, &self.record_key, at, &self.request_hash, created_at_ms).await?;
        Ok(found.map(|(record, stamp)| AcceptResult { stamp: stamp.0, ..record.update.unwrap_or_default() }))
    }

    /// Evaluates the write as of `at`, when it had no record. The transaction also writes the record of the result.
    async fn prepare(
        &self,
        call: &Call,
        write: &AvailableWrite,
        at: Timestamp,
    ) -> Result<(wire::Transaction, AcceptResult), Problem> {
        self.check_age(at)?;
        let created_at_ms = call.host().user_created_at_ms(call.caller());
        let prepared = call.caller().prepare_write(write.clone(), at, call.timeout()).await;
        let (mut transaction, result) = prepared.or_problem(CANNOT_UPDATE)?;
        transaction.relies_on.push(key_dependency(&self.record_key, None));
        transaction.then.push(self.record_of(result.clone(), created_at_ms));
        Ok((transaction, result))
    }

    /// The absence of a record proves nothing about a `WriteId` whose record could have expired by `at`.
    fn check_age(&self, at: Timestamp) -> Result<(), Problem> {
        let Some(id) = self.write_id else { return Ok(()) };
        if at.ms() <= Timestamp(id.first_seen).ms() + WRITE_ID_LIFETIME.as_millis() as u64 {
            return Ok(());
        }
        let code = if id.retry { Code::UnknownOutcome } else { Code::Unavailable };
        let mut problem =
            Problem::new(code, CANNOT_UPDATE).because("the `first_seen` of its write ID is too old");
        problem.is_final = id.retry;
        Err(problem)
    }

    fn record_of(&self, result: AcceptResult, user_created_at_ms: u64) -> wire::Operation {
        let record = Record {
            request_hash: self.request_hash.clone(),
            user_created_at_ms: Some(user_created_at_ms),
            update: Some(result),
            ..Record::default()
        };
        let ttl = if self.write_id.is_some() { 2 * WRITE_ID_LIFETIME } else { RECORD_TTL };
        let value = record.encode_to_vec().into();
        let put = wire::Put { value, ttl_ms: ttl.as_millis() as u64, ..Default::default() };
        wire::Operation { key: self.record_key.to_bytes(), condition: None, change: Some(Change::Put(put)) }
    }
}
