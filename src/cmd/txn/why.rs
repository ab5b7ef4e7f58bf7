//! `nomad why txn`: what a transaction waits for, or why nothing came of it.
//!
//! Promises: it changes nothing, and does not wait for a command that is at work on the transaction.

use futures_util::future::join_all;

use crate::fail::{Failure, OrFail};
use crate::global::Global;
use crate::txn::kept::{Stage, Transactions};
use crate::{session, spell};
use nodenomad_client::{Client, Draft, TransactionName};
use nodenomad_tui::escape;

/// Keys that are looked at again, of those that an open transaction has read.
const LOOKED_AT_MAX: usize = 64;
/// Of these, so many are named.
const NAMED_MAX: usize = 3;

/// Sentences about a transaction: one that `nomad txn begin` has begun, or that an error has named.
pub async fn why(global: &Global, shown: &str) -> Result<Vec<String>, Failure> {
    if let Ok(name) = shown.parse::<TransactionName>() {
        return of_cluster(&session::connect(global).await?, &name).await;
    }
    let stored = Transactions::of_user()?.look(shown)?;
    let client = session::connect(global).await?;
    stored.check_cluster(&client)?;
    match stored.stage {
        Stage::Open => of_open(&client, &stored.draft()?).await,
        Stage::Committing => of_cluster(&client, &stored.sealed()?.name()).await,
    }
}

async fn of_cluster(client: &Client, name: &TransactionName) -> Result<Vec<String>, Failure> {
    client.why_transaction(name).await.or_fail(|| "cannot learn what became of it".to_owned())
}

/// Of one that only its user knows of.
async fn of_open(client: &Client, draft: &Draft) -> Result<Vec<String>, Failure> {
    let (reads, writes) = (draft.reads() as u64, draft.changes().count() as u64);
    let mut told = vec![format!(
        "It is open: it has read {} keys and ranges and is to write {}. No server knows of it, and nobody waits for it.",
        spell::count(reads),
        spell::count(writes)
    )];
    let Some(at) = draft.snapshot() else { return Ok(told) };
    let snapshot = client.snapshot(at);
    let looked = draft.keys_read().take(LOOKED_AT_MAX).map(|key| {
        let snapshot = &snapshot;
        async move {
            let (then, now) = (snapshot.get(&key).await?, client.get(&key).await?);
            let stamp = |found: Option<nodenomad_client::Value>| found.map(|found| found.stamp);
            Ok::<_, nodenomad_client::Error>((stamp(then) != stamp(now)).then_some(key))
        }
    });
    let looked: Result<Vec<_>, _> = join_all(looked).await.into_iter().collect();
    let looked = match looked {
        Err(nodenomad_client::Error::TooOld(_)) => {
            told.push(
                "What it has read is forgotten by now, so it cannot be committed: begin it anew.".to_owned(),
            );
            return Ok(told);
        }
        looked => looked.or_fail(|| "cannot look at what it has read".to_owned())?,
    };
    let changed: Vec<_> = looked.into_iter().flatten().collect();
    if changed.is_empty() {
        told.push("Of the keys that it has read none has changed since.".to_owned());
        return Ok(told);
    }
    let mut names: Vec<String> = changed.iter().take(NAMED_MAX).map(|key| escape::short(key, 60)).collect();
    if changed.len() > NAMED_MAX {
        names.push(format!("{} more", changed.len() - NAMED_MAX));
    }
    let has = if changed.len() == 1 { "has" } else { "have" };
    told.push(format!("It cannot be committed, since {} {has} changed: begin it anew.", names.join(" and ")));
    Ok(told)
}
