//! Turns a plain write of indexed keys into a transaction, to which the coordinator adds the index entries.
//!
//! The transaction starts under the identity of the write. If an earlier attempt of the write is in doubt, the first
//! request therefore only queries its outcome. That outcome is final, because the node asks for a transaction only after
//! the shard's fence refuses all plain writes from before the index existed.

use nodenomad_model::wire::{self, Identity, Operation, Transaction, operation};

use super::txn::Committed;
use crate::error::{Cause, Error};
use crate::request::cluster::Cluster;
use crate::request::retry::Retry;
use crate::request::session::Ticket;
use crate::request::write::WriteOutcome;

impl Cluster {
    /// Commits all `operations`, and retries after conflicts, which a plain write would not have had.
    pub(crate) async fn write_as_transaction(
        &self,
        retry: &mut Retry,
        first: (Identity, Option<Ticket>),
        operations: &[Operation],
    ) -> Result<WriteOutcome, Error> {
        let transaction = match operations {
            [only @ Operation { condition: Some(_), .. }] => Transaction {
                conditions: vec![Operation {
                    change: Some(operation::Change::Check(wire::Check {})),
                    ..only.clone()
                }],
                then: vec![Operation { condition: None, ..only.clone() }],
                otherwise: vec![Operation {
                    key: only.key.clone(),
                    condition: None,
                    change: Some(operation::Change::Get(wire::Get {})),
                }],
                ..Transaction::default()
            },
            _ => Transaction { then: operations.to_vec(), ..Transaction::default() },
        };
        let (committed, is_earlier_write) = self.commit_until_decided(retry, first, transaction).await?;
        let unknown =
            || Error::Unknown(Cause::Senseless { what: "the result of the write is no longer available" });
        let Committed { stamp, otherwise, results } = committed;
        let results = match (results, operations) {
            (Some(results), _) if !results.is_empty() => results,
            // A put has no result, and a batch needs only the number of operations. That number is unknown for an
            // earlier plain write, which had only the keys of one shard.
            (_, [Operation { change: Some(operation::Change::Put(_)), .. }]) if !otherwise => {
                vec![Default::default()]
            }
            (_, [_, _, ..]) if !is_earlier_write => vec![Default::default(); operations.len()],
            _ => return Err(unknown()),
        };
        if !otherwise {
            return Ok(WriteOutcome::Applied { stamp, results });
        }
        let (present, found) = (results[0].existed, results[0].found.clone());
        if present && found.is_none() {
            return Err(unknown());
        }
        let found = *found.unwrap_or_default();
        let (stamp, value) = (found.stamp, found.value);
        Ok(WriteOutcome::ConditionFailed(wire::ConditionFailed {
            present,
            stamp,
            value,
            ..Default::default()
        }))
    }
}
