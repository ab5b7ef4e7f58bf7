//! `nomad why txn`: explains what a transaction is waiting for, or why it did not commit.
//!
//! The command changes nothing, and does not wait for another command that is using the transaction.

use futures_util::future::join_all;
use nodenomad_client::{Client, Draft, TransactionName};
use nodenomad_model::wording::counted;
use nodenomad_view::escape;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::failure::{Failure, OrFail};
use crate::txn::state::{TxnStage, TxnStore};

/// Maximum number of keys in an open transaction's read set that are checked for changes.
const CHECKED_KEYS_MAX: usize = 64;
/// Maximum number of changed keys that are named.
const NAMED_MAX: usize = 3;

/// Returns an explanation of a transaction, given a name from `nomad txn begin` or an ID from an error
/// message.
pub async fn why(global: &Global, shown: &str) -> Result<Vec<String>, Failure> {
    if let Ok(name) = shown.parse::<TransactionName>() {
        return explain_from_cluster(&session::connect(global).await?, &name).await;
    }
    let stored = TxnStore::for_user()?.peek(shown)?;
    let client = session::connect(global).await?;
    stored.check_cluster(&client)?;
    match stored.stage {
        TxnStage::Open => explain_open(&client, &stored.draft()?).await,
        TxnStage::Committing => explain_from_cluster(&client, &stored.sealed()?.name()).await,
    }
}

async fn explain_from_cluster(client: &Client, name: &TransactionName) -> Result<Vec<String>, Failure> {
    client.why_transaction(name).await.or_fail(|| "cannot get the transaction's outcome".to_owned())
}

/// Explains an open transaction, which the cluster does not know about yet.
async fn explain_open(client: &Client, draft: &Draft) -> Result<Vec<String>, Failure> {
    let (reads, writes) = (draft.reads() as u64, draft.changes().count() as u64);
    let mut lines = vec![format!(
        "The transaction is open. It has read {}, and has {}. It has no \
         state on the servers and blocks no other client.",
        counted(reads, "key or range", "keys and ranges"),
        counted(writes, "pending write", "pending writes")
    )];
    let Some(at) = draft.snapshot() else { return Ok(lines) };
    let snapshot = client.snapshot(at);
    let checks = draft.keys_read().take(CHECKED_KEYS_MAX).map(|key| {
        let snapshot = &snapshot;
        async move {
            let (then, now) = (snapshot.get(&key).await?, client.get_with(&key, &Default::default()).await?);
            let stamp = |found: Option<nodenomad_client::Value>| found.map(|found| found.stamp);
            Ok::<_, nodenomad_client::Error>((stamp(then) != stamp(now)).then_some(key))
        }
    });
    let checks: Result<Vec<_>, _> = join_all(checks).await.into_iter().collect();
    let checks = match checks {
        Err(nodenomad_client::Error::TooOld(_)) => {
            lines.push(
                "Its snapshot has been garbage-collected, so it cannot be committed. Start a new transaction.".to_owned(),
            );
            return Ok(lines);
        }
        checks => checks.or_fail(|| "cannot check the keys that the transaction read".to_owned())?,
    };
    let changed: Vec<_> = checks.into_iter().flatten().collect();
    if changed.is_empty() {
        lines.push("None of the keys that it read has changed since.".to_owned());
        return Ok(lines);
    }
    let mut names: Vec<String> = changed.iter().take(NAMED_MAX).map(|key| escape::short(key, 60)).collect();
    if changed.len() > NAMED_MAX {
        names.push(format!("{} more", changed.len() - NAMED_MAX));
    }
    let has = if changed.len() == 1 { "has" } else { "have" };
    lines.push(format!(
        "It cannot be committed because {} {has} changed. Start a new transaction.",
        names.join(" and ")
    ));
    Ok(lines)
}
