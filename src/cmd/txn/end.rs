//! `nomad txn commit` and `nomad txn rollback`: end a transaction that spans several commands.

use nodenomad_client::{Client, FinalizedTxn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::{self, AsText};

use crate::cluster::global::{Global, TIMEOUT_DEFAULT};
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::txn::begin::{TxnArg, TxnOutput};
use crate::txn::state::{LockedTxn, RESTART_HINT, TxnStage, TxnStore};
use crate::txn::steps::{CommitFailure, commit_failure};

/// Commit a transaction atomically
///
/// Exit code 5 means a conflict: another client changed data that the transaction had read. Nothing was
/// written; start a new transaction. After exit code 6, or if there is no response, repeat the commit until
/// it reports an outcome. Committing is idempotent, and the outcome is kept for a day. If a put, del or incr
/// failed, the commit is refused until that key is written successfully.
#[derive(Debug, clap::Args)]
pub struct Commit {
    #[command(flatten)]
    which: TxnArg,
}

/// Discard a transaction without writing anything
///
/// A transaction that has already ended is not affected, so this command is safe to use in a `trap`.
#[derive(Debug, clap::Args)]
pub struct Rollback {
    #[command(flatten)]
    which: TxnArg,
}

impl Commit {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let (store, transaction) = (TxnStore::for_user()?, self.which.txn);
        let ts = match store.acquire(&transaction, global.target()?.timeout).await {
            Err(absent) => store.committed_at(&transaction).ok_or(absent)?,
            Ok(mut txn) => match commit(global, &mut txn).await {
                Ok(ts) => txn.mark_committed(ts).map(|()| ts)?,
                Err(failure) if failure.exit == Exit::Conflict => return txn.remove().and(Err(failure)),
                Err(failure) => return Err(failure),
            },
        };
        match ui.is_json() {
            true => ui.after_write().show_json(&TxnOutput { transaction, ts, ts_text: AsText(ts) })?,
            false => ui.note(&format!("committed at {}", format::datetime(ts.ms()))),
        }
        Ok(Exit::Done)
    }
}

async fn commit(global: &Global, txn: &mut LockedTxn) -> Result<Timestamp, Failure> {
    if let Some(key) = txn.stored.failed_writes.first() {
        let name = txn.name();
        return Err(Failure::usage(format!("cannot commit {name}"))
            .because(format!("a write to {} failed", escape::short(key.as_bytes(), 60)))
            .hint(format!("write that key again, or nomad txn rollback {name}")));
    }
    let client = session::connect(global).await?;
    txn.stored.check_cluster(&client)?;
    let draft = match txn.stored.stage {
        TxnStage::Open => txn.stored.draft()?,
        TxnStage::Committing => {
            let sealed = txn.stored.sealed()?;
            if let Some(at) = resolve_outcome(&client, &sealed, txn.name()).await? {
                return Ok(at);
            }
            // The earlier attempt did not commit, so the transaction can continue.
            sealed.draft().or_fail(|| "cannot continue the transaction".to_owned())?
        }
    };
    if draft.is_read_only() {
        let reader = client.resume(draft);
        if txn.stored.strict {
            reader.strict();
        }
        return reader.commit().await.map_err(commit_failure).map_err(|failure| match failure.exit {
            Exit::Conflict => failure.hint(RESTART_HINT),
            _ => failure,
        });
    }
    let committed = client.commit(&draft, |sealed| txn.save_committing(sealed).map_err(CommitFailure)).await;
    match committed {
        Ok(at) => Ok(at),
        Err(CommitFailure(failure)) if failure.exit == Exit::Conflict => Err(failure.hint(RESTART_HINT)),
        Err(CommitFailure(failure)) if failure.exit == Exit::Unknown => {
            Err(with_retry_hint(failure, txn.name()))
        }
        Err(CommitFailure(failure)) => {
            // The attempt did not commit, so the transaction is open again.
            txn.save(&draft)?;
            Err(failure)
        }
    }
}

async fn resolve_outcome(
    client: &Client,
    sealed: &FinalizedTxn,
    name: &str,
) -> Result<Option<Timestamp>, Failure> {
    client.resolve_commit(sealed).await.map_err(|error| with_retry_hint(commit_failure(error), name))
}

fn with_retry_hint(failure: Failure, name: &str) -> Failure {
    failure.hint(format!("nomad txn commit {name} (safe to repeat: it commits at most once)"))
}

impl Rollback {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, name) = (global.ui(), &self.which.txn);
        // This timeout covers only waiting for another local command, not for the cluster.
        let timeout = global.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let Some(txn) = TxnStore::for_user()?.find(name, timeout).await? else {
            ui.note(&format!("{name} has already ended"));
            return Ok(Exit::Done);
        };
        if txn.stored.stage == TxnStage::Committing {
            let client = session::connect(global).await?;
            txn.stored.check_cluster(&client)?;
            if let Some(at) = resolve_outcome(&client, &txn.stored.sealed()?, name).await? {
                txn.mark_committed(at)?;
                return Err(Failure::new(
                    Exit::No,
                    format!("{name} is already committed and cannot be rolled back"),
                )
                .because(format!("it was committed at {}", format::datetime(at.ms())))
                .hint("write the previous values in a new transaction"));
            }
        }
        txn.remove()?;
        Ok(Exit::Done)
    }
}
