//! `nomad txn show` and `nomad txn ls`: what a transaction wants to write, and what became of it.

use std::time::UNIX_EPOCH;

use serde::Serialize;

use crate::exit::Exit;
use crate::fail::{Answer, OrFail};
use crate::global::Global;
use crate::txn::kept::{Kept, Stage, Transactions};
use crate::ui::Ui;
use crate::{session, spell, table};
use nodenomad_client::{Draft, Planned, TransactionName, TransactionOutcome};
use nodenomad_model::time::Timestamp;
use nodenomad_tui::escape::{self, AsText, JsonKey};

/// Show a transaction: what it wants to write, or what became of it
///
/// Also one that another command has named when nobody knew whether it was committed (exit code 6). The
/// cluster remembers that for ten minutes at least.
///
/// Exit code 0 if it is open or committed, 1 if it was aborted, 6 if nobody knows.
#[derive(Debug, clap::Args)]
pub struct Show {
    /// The transaction: a name that `nomad txn begin` has printed, or the long one of an error
    #[arg(value_name = "TXN")]
    txn: String,
}

#[derive(Serialize)]
struct View {
    transaction: String,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts_text: Option<AsText<Timestamp>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reads: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    writes: Option<Vec<Write>>,
}

#[derive(Serialize)]
struct Write {
    command: &'static str,
    #[serde(flatten)]
    key: JsonKey,
    #[serde(skip)]
    text: String,
}

impl Show {
    pub async fn run(self, global: &Global) -> Answer {
        let ui = global.ui();
        if let Ok(name) = self.txn.parse::<TransactionName>() {
            return told(&ui, global, self.txn, &name).await;
        }
        let all = Transactions::of_user()?;
        if let Some(at) = all.committed_at(&self.txn) {
            return show_committed(&ui, self.txn, at);
        }
        let kept = all.take(&self.txn, global.target()?.timeout).await?;
        match kept.stored.stage {
            Stage::Open => {
                let view = View::open(&kept, &kept.stored.draft()?);
                ui.show(&view, || view.text(ui.columns()), || view.state.to_owned())?;
                Ok(Exit::Done)
            }
            Stage::Committing => told(&ui, global, self.txn, &kept.stored.sealed()?.name()).await,
        }
    }
}

/// Asks the cluster what became of it.
async fn told(ui: &Ui, global: &Global, shown: String, name: &TransactionName) -> Answer {
    let client = session::connect(global).await?;
    let outcome = client.transaction_outcome(name).await;
    let (state, exit, text) = match outcome.or_fail(|| "cannot learn what became of it".to_owned())? {
        TransactionOutcome::Committed(at) => return show_committed(ui, shown, at),
        TransactionOutcome::Aborted => ("aborted", Exit::No, "aborted: nothing changed, and nothing will"),
        TransactionOutcome::Undecided => {
            ("undecided", Exit::Unknown, "nothing is decided yet, or it never arrived; ask again in a moment")
        }
        TransactionOutcome::Forgotten => (
            "forgotten",
            Exit::Unknown,
            "it is so old that nobody remembers; read what it would have written",
        ),
    };
    show(ui, View::ended(shown, state, None), text.to_owned(), exit)
}

fn show_committed(ui: &Ui, transaction: String, at: Timestamp) -> Answer {
    let text = format!("committed at {}", spell::moment(at.ms()));
    show(ui, View::ended(transaction, "committed", Some(at)), text, Exit::Done)
}

fn show(ui: &Ui, view: View, text: String, exit: Exit) -> Answer {
    ui.show(&view, || text, || view.state.to_owned())?;
    Ok(exit)
}

impl View {
    fn open(kept: &Kept, draft: &Draft) -> View {
        let at = draft.snapshot();
        View {
            transaction: kept.name().to_owned(),
            state: "open",
            ts: at,
            ts_text: at.map(AsText),
            reads: Some(draft.reads()),
            writes: Some(draft.changes().map(|change| Write::of(&change)).collect()),
        }
    }

    fn ended(transaction: String, state: &'static str, at: Option<Timestamp>) -> View {
        View { transaction, state, ts: at, ts_text: at.map(AsText), reads: None, writes: None }
    }

    fn text(&self, columns: Option<u16>) -> String {
        let writes = self.writes.as_deref().unwrap_or_default();
        let mut text = table::pairs(&[
            ("transaction", self.transaction.clone()),
            ("state", self.state.to_owned()),
            ("as of", self.ts.map_or(String::new(), |at| spell::moment(at.ms()))),
            ("has read", spell::count(self.reads.unwrap_or(0) as u64)),
            ("will write", spell::count(writes.len() as u64)),
        ]);
        let columns = columns.map_or(usize::MAX, usize::from);
        for write in writes {
            text +=
                &format!("  {}\n", write.text.chars().take(columns.saturating_sub(2)).collect::<String>());
        }
        text
    }
}

impl Write {
    fn of(change: &Planned) -> Write {
        let line = |command, key: &[u8], more: String| {
            let text = format!("{command} {}{more}", escape::cell(key));
            Write { command, key: JsonKey::new(key), text }
        };
        match change {
            Planned::Put { key, value } => line("put", key, format!(" {}", escape::short(value, 200))),
            Planned::Delete { key } => line("del", key, String::new()),
            Planned::Incr { key, by } => line("incr", key, format!(" {by}")),
        }
    }
}

#[derive(Serialize)]
struct Listed {
    transaction: String,
    stage: Stage,
    /// When a command has worked on it last.
    touched_at_ms: u64,
}

/// List the transactions that have begun and not ended
///
/// Yours on this machine: nobody else knows of them.
#[derive(Debug, clap::Args)]
pub struct Ls {}

impl Ls {
    pub fn run(self, global: &Global) -> Answer {
        let listed = Transactions::of_user()?.all()?;
        let listed = listed.into_iter().map(|(transaction, stage, touched)| {
            let touched_at_ms = touched.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
            Listed { transaction, stage, touched_at_ms }
        });
        let row = |one: &Listed| {
            let stage = match one.stage {
                Stage::Open => "open",
                Stage::Committing => "committing",
            };
            vec![one.transaction.clone(), stage.to_owned(), spell::moment(one.touched_at_ms)]
        };
        let header = ["TRANSACTION", "STAGE", "LAST TOUCHED"];
        global.ui().list(&listed.collect::<Vec<_>>(), &header, row, |one| one.transaction.clone())?;
        Ok(Exit::Done)
    }
}
