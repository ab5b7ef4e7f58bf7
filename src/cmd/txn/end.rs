//! `nomad txn commit` and `nomad txn rollback`: how a transaction over several calls ends.

use serde::Serialize;

use crate::exit::Exit;
use crate::fail::{Answer, Failure, OrFail};
use crate::global::{Global, TIMEOUT_DEFAULT};
use crate::txn::begin::Which;
use crate::txn::kept::{ANEW, Kept, Stage, Transactions};
use crate::txn::steps::{Stopped, not_committed};
use crate::{session, spell};
use nodenomad_client::{Client, Sealed};
use nodenomad_model::time::Timestamp;
use nodenomad_tui::escape::{self, AsText};

/// Commit a transaction: all that it has written, or nothing
///
/// Exit code 5: somebody else has changed what it had read. Nothing is written; begin anew. Exit code 6, or no
/// answer at all: commit it again, as often as it takes. It is committed once, and the outcome is remembered
/// for a day. If a put, del or incr failed, the commit is refused until that key is written successfully.
#[derive(Debug, clap::Args)]
pub struct Commit {
    #[command(flatten)]
    which: Which,
}

/// Forget a transaction: nothing is written
///
/// One that has ended already stays as it is, so this may stand in a `trap`.
#[derive(Debug, clap::Args)]
pub struct Rollback {
    #[command(flatten)]
    which: Which,
}

#[derive(Serialize)]
struct Committed {
    transaction: String,
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
}

impl Commit {
    pub async fn run(self, global: &Global) -> Answer {
        let ui = global.ui();
        let (all, transaction) = (Transactions::of_user()?, self.which.txn);
        let ts = match all.take(&transaction, global.target()?.timeout).await {
            Err(absent) => all.committed_at(&transaction).ok_or(absent)?,
            Ok(mut kept) => match commit(global, &mut kept).await {
                Ok(ts) => kept.committed(ts).map(|()| ts)?,
                Err(failure) if failure.exit == Exit::Conflict => return kept.end().and(Err(failure)),
                Err(failure) => return Err(failure),
            },
        };
        match ui.is_json() {
            true => {
                let committed = Committed { transaction, ts, ts_text: AsText(ts) };
                ui.after_write().show(&committed, String::new, String::new)?;
            }
            false => ui.note(&format!("committed at {}", spell::moment(ts.ms()))),
        }
        Ok(Exit::Done)
    }
}

async fn commit(global: &Global, kept: &mut Kept) -> Result<Timestamp, Failure> {
    if let Some(key) = kept.stored.failed_writes.first() {
        let name = kept.name();
        return Err(Failure::usage(format!("cannot commit {name}"))
            .because(format!("a write to {} failed", escape::short(key.as_bytes(), 60)))
            .cure(format!("write that key again, or nomad txn rollback {name}")));
    }
    let client = session::connect(global).await?;
    kept.stored.check_cluster(&client)?;
    let draft = match kept.stored.stage {
        Stage::Open => kept.stored.draft()?,
        Stage::Committing => {
            let sealed = kept.stored.sealed()?;
            if let Some(at) = settle(&client, &sealed, kept.name()).await? {
                return Ok(at);
            }
            // Nothing came of it, so it may go on.
            sealed.draft().or_fail(|| "cannot go on with the transaction".to_owned())?
        }
    };
    if draft.is_read_only() {
        // What was read is as of one moment: there is nothing to decide.
        return Ok(draft.snapshot().unwrap_or_default());
    }
    let committed = client.commit(&draft, |sealed| kept.commits(sealed).map_err(Stopped)).await;
    match committed {
        Ok(at) => Ok(at),
        Err(Stopped(failure)) if failure.exit == Exit::Conflict => Err(failure.cure(ANEW)),
        Err(Stopped(failure)) if failure.exit == Exit::Unknown => Err(unheard(failure, kept.name())),
        Err(Stopped(failure)) => {
            // Nothing came of it, so it is as open as before.
            kept.keep(&draft)?;
            Err(failure)
        }
    }
}

async fn settle(client: &Client, sealed: &Sealed, name: &str) -> Result<Option<Timestamp>, Failure> {
    client.settle(sealed).await.map_err(|error| unheard(not_committed(error), name))
}

fn unheard(failure: Failure, name: &str) -> Failure {
    failure.cure(format!("nomad txn commit {name}, again: it is committed once"))
}

impl Rollback {
    pub async fn run(self, global: &Global) -> Answer {
        let (ui, name) = (global.ui(), &self.which.txn);
        // It may only have to wait for another command, not for a cluster.
        let limit = global.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let Some(kept) = Transactions::of_user()?.find(name, limit).await? else {
            ui.note(&format!("{name} has ended already"));
            return Ok(Exit::Done);
        };
        if kept.stored.stage == Stage::Committing {
            let client = session::connect(global).await?;
            kept.stored.check_cluster(&client)?;
            if let Some(at) = settle(&client, &kept.stored.sealed()?, name).await? {
                kept.committed(at)?;
                return Err(Failure::new(Exit::No, format!("{name} is committed, and stays so"))
                    .because(format!("that was at {}", spell::moment(at.ms())))
                    .cure("another transaction, which writes what was there before"));
            }
        }
        kept.end()?;
        Ok(Exit::Done)
    }
}
