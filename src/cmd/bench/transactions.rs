//! The transaction workloads. Each transaction is attempted once, without retries, to measure the conflict
//! rate.
//!
//! An aborted transaction is counted as an abort, not as an error. Transfers preserve the sum of the balances
//! in the two account groups.

use bytes::Bytes;
use futures_util::StreamExt;
use nodenomad_client::{BranchOperation, BranchResult, Branches, Cas, Client, Error, Expected, RangeQuery};
use nodenomad_model::clock::time::Timestamp;

use crate::bench::keys::{KeyFamily, KeySpace};
use crate::bench::tally::OpOutcome;
use crate::bench::worker::Worker;
use crate::output::failure::{Failure, OrFail};

impl Worker {
    /// Writes a key if it is unchanged since it was last seen or, if it was never seen, if it exists.
    pub(super) async fn transact(&mut self, key: u64) -> Result<(), OpOutcome> {
        let (value, origin) = self.next_value(key);
        let name = Bytes::copy_from_slice(&self.name);
        let expected = match self.shared.ledger.as_ref().map(|ledger| ledger.seen(key)) {
            None | Some(Timestamp::ZERO) => Expected::Present,
            Some(seen) => Expected::Stamp(seen),
        };
        let branches = Branches {
            conditions: vec![(name.clone(), expected)],
            then: vec![BranchOperation::Put { key: name.clone(), value, ttl: None }],
            otherwise: vec![BranchOperation::Get { key: name }],
        };
        match self.client.if_then_else_once(&branches).await {
            Ok(done) if done.held => self.finish_write(key, origin, Ok(Cas::Done { stamp: done.stamp })),
            Ok(done) => match done.results.and_then(|mut results| results.pop()) {
                Some(BranchResult::Found(found)) => self.finish_write(key, origin, Ok(Cas::Failed { found })),
                _ => Err(OpOutcome::ConditionFailed),
            },
            Err(Error::Conflict(_)) => Err(OpOutcome::ConditionFailed),
            Err(error) => self.finish_write(key, origin, Err(error)),
        }
    }

    /// Transfers 1 from an account in one group to an account in the other group.
    pub(super) async fn transfer(&mut self, one: u64, other: u64) -> Result<(), OpOutcome> {
        let keys = &self.shared.keys;
        let mut sides = [keys.key(KeyFamily::Accounts, one), keys.key(KeyFamily::OtherAccounts, other)];
        if self.rng.between(0, 2) == 0 {
            sides.reverse();
        }
        let [from, to] = sides;
        let then =
            vec![BranchOperation::Incr { key: from, by: -1 }, BranchOperation::Incr { key: to, by: 1 }];
        match self.client.if_then_else_once(&Branches { then, ..Branches::default() }).await {
            Ok(_) => Ok(()),
            Err(Error::Conflict(_)) => Err(OpOutcome::ConditionFailed),
            Err(error) => Err(OpOutcome::from_error(&error)),
        }
    }
}

/// Returns the sum of all balances in one snapshot. The sum is 0 if no money was lost or created.
pub async fn total_balance(client: &Client, keys: &KeySpace) -> Result<i64, Failure> {
    let what = || "cannot sum the account balances".to_owned();
    let snapshot = client.fresh_snapshot().await.or_fail(what)?;
    let mut sum = 0;
    for family in [KeyFamily::Accounts, KeyFamily::OtherAccounts] {
        let mut rows = snapshot.range(RangeQuery::new(keys.range(family)));
        while let Some(row) = rows.next().await {
            let row = row.or_fail(what)?;
            let text = std::str::from_utf8(&row.value).ok().and_then(|text| text.parse::<i64>().ok());
            sum += text.unwrap_or(0);
        }
    }
    Ok(sum)
}
