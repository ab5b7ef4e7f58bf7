//! `nomad txn show` and `nomad txn ls`: display the buffered writes and the outcome of transactions.

use std::time::UNIX_EPOCH;

use nodenomad_client::{Draft, PlannedWrite, TransactionName, TransactionOutcome};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::{self, AsText, JsonKey};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table};
use crate::txn::state::{LockedTxn, TxnStage, TxnStore};

/// Show a transaction's pending writes or its outcome
///
/// Also accepts the transaction ID that another command printed when the outcome of its commit was unknown
/// (exit code 6). The cluster keeps outcomes for at least ten minutes.
///
/// The exit code is 0 if the transaction is open or committed, 1 if it was aborted, and 6 if its outcome is
/// unknown.
#[derive(Debug, clap::Args)]
pub struct Show {
    /// Transaction name printed by `nomad txn begin`, or the long ID from an error message
    #[arg(value_name = "TXN")]
    txn: String,
}

#[derive(Serialize)]
struct TxnView {
    transaction: String,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts_text: Option<AsText<Timestamp>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reads: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    writes: Option<Vec<PendingWrite>>,
}

#[derive(Serialize)]
struct PendingWrite {
    command: &'static str,
    #[serde(flatten)]
    key: JsonKey,
    #[serde(skip)]
    text: String,
}

impl Show {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        if let Ok(name) = self.txn.parse::<TransactionName>() {
            return show_outcome(&ui, global, self.txn, &name).await;
        }
        let store = TxnStore::for_user()?;
        if let Some(at) = store.committed_at(&self.txn) {
            return show_committed(&ui, self.txn, at);
        }
        let locked = store.acquire(&self.txn, global.target()?.timeout).await?;
        match locked.stored.stage {
            TxnStage::Open => {
                let view = TxnView::open(&locked, &locked.stored.draft()?);
                ui.show(&view, || view.text(ui.columns()), || view.state.to_owned())?;
                Ok(Exit::Done)
            }
            TxnStage::Committing => {
                show_outcome(&ui, global, self.txn, &locked.stored.sealed()?.name()).await
            }
        }
    }
}

/// Queries the cluster for the transaction's outcome and prints it.
async fn show_outcome(ui: &Ui, global: &Global, shown: String, name: &TransactionName) -> CommandResult {
    let client = session::connect(global).await?;
    let outcome = client.transaction_outcome(name).await;
    let (state, exit, text) = match outcome.or_fail(|| "cannot get the transaction's outcome".to_owned())? {
        TransactionOutcome::Committed(at) => return show_committed(ui, shown, at),
        TransactionOutcome::Aborted => {
            ("aborted", Exit::No, "aborted: the transaction changed nothing and can never commit")
        }
        TransactionOutcome::Undecided => (
            "undecided",
            Exit::Unknown,
            "undecided: the commit is in progress or never arrived; try again in a moment",
        ),
        TransactionOutcome::Forgotten => (
            "forgotten",
            Exit::Unknown,
            "the outcome has expired; read the keys to see whether they were written",
        ),
    };
    show(ui, TxnView::ended(shown, state, None), text.to_owned(), exit)
}

fn show_committed(ui: &Ui, transaction: String, at: Timestamp) -> CommandResult {
    let text = format!("committed at {}", format::datetime(at.ms()));
    show(ui, TxnView::ended(transaction, "committed", Some(at)), text, Exit::Done)
}

fn show(ui: &Ui, view: TxnView, text: String, exit: Exit) -> CommandResult {
    ui.show(&view, || text, || view.state.to_owned())?;
    Ok(exit)
}

impl TxnView {
    fn open(locked: &LockedTxn, draft: &Draft) -> TxnView {
        let at = draft.snapshot();
        TxnView {
            transaction: locked.name().to_owned(),
            state: "open",
            ts: at,
            ts_text: at.map(AsText),
            reads: Some(draft.reads()),
            writes: Some(draft.changes().map(|change| PendingWrite::from_change(&change)).collect()),
        }
    }

    fn ended(transaction: String, state: &'static str, at: Option<Timestamp>) -> TxnView {
        TxnView { transaction, state, ts: at, ts_text: at.map(AsText), reads: None, writes: None }
    }

    fn text(&self, columns: Option<u16>) -> String {
        let writes = self.writes.as_deref().unwrap_or_default();
        let mut text = table::pairs(&[
            ("transaction", self.transaction.clone()),
            ("state", self.state.to_owned()),
            ("snapshot", self.ts.map_or(String::new(), |at| format::datetime(at.ms()))),
            ("reads", format::count(self.reads.unwrap_or(0) as u64)),
            ("writes", format::count(writes.len() as u64)),
        ]);
        let columns = columns.map_or(usize::MAX, usize::from);
        for write in writes {
            text +=
                &format!("  {}\n", write.text.chars().take(columns.saturating_sub(2)).collect::<String>());
        }
        text
    }
}

impl PendingWrite {
    fn from_change(change: &PlannedWrite) -> PendingWrite {
        let line = |command, key: &[u8], more: String| {
            let text = format!("{command} {}{more}", escape::cell(key));
            PendingWrite { command, key: JsonKey::new(key), text }
        };
        match change {
            PlannedWrite::Put { key, value } => line("put", key, format!(" {}", escape::short(value, 200))),
            PlannedWrite::Delete { key } => line("del", key, String::new()),
            PlannedWrite::Incr { key, by } => line("incr", key, format!(" {by}")),
        }
    }
}

#[derive(Serialize)]
struct TxnListEntry {
    transaction: String,
    stage: TxnStage,
    /// The time at which a command last used the transaction.
    touched_at_ms: u64,
}

/// List open transactions
///
/// Lists only your own transactions on this machine. The cluster does not know about a transaction until it
/// commits.
#[derive(Debug, clap::Args)]
pub struct Ls {}

impl Ls {
    pub fn run(self, global: &Global) -> CommandResult {
        let listed = TxnStore::for_user()?.list()?;
        let listed = listed.into_iter().map(|(transaction, stage, touched)| {
            let touched_at_ms = touched.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
            TxnListEntry { transaction, stage, touched_at_ms }
        });
        let row = |entry: &TxnListEntry| {
            let stage = match entry.stage {
                TxnStage::Open => "open",
                TxnStage::Committing => "committing",
            };
            vec![entry.transaction.clone(), stage.to_owned(), format::datetime(entry.touched_at_ms)]
        };
        let header = ["TRANSACTION", "STAGE", "LAST USED"];
        global.ui().list(&listed.collect::<Vec<_>>(), &header, row, |entry| entry.transaction.clone())?;
        Ok(Exit::Done)
    }
}
