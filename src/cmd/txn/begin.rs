//! `nomad txn begin`: starts a transaction that spans several commands.

use nodenomad_client::{Client, Draft};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::AsText;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::time_arg::TimeArg;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::txn::state::{StoredTxn, TxnStore};

/// Options that select a transaction's snapshot and whether it can write.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct SnapshotOptions {
    /// Reject all writes
    #[arg(long)]
    read_only: bool,

    /// Read from a past snapshot (implies --read-only): a timestamp as shown in `ts_text`, a time such as
    /// 2026-01-31T12:00:00Z, or -3m for three minutes ago
    #[arg(long, value_name = "TS", allow_hyphen_values = true, value_parser = TimeArg::parse)]
    at: Option<TimeArg>,

    /// Validate the reads even if nothing is written, so that the transaction is strictly serializable. It can then
    /// conflict
    #[arg(long, conflicts_with = "at")]
    pub strict: bool,
}

/// The argument that names a transaction.
#[derive(Clone, Debug, clap::Args)]
pub struct TxnArg {
    /// Transaction name, as printed by `nomad txn begin`
    #[arg(value_name = "TXN")]
    pub txn: String,
}

impl SnapshotOptions {
    pub fn is_read_only(&self) -> bool {
        self.read_only || self.at.is_some()
    }

    /// Resolves `--at` to a timestamp, if it was given.
    pub async fn at(&self, client: &Client) -> Result<Option<Timestamp>, Failure> {
        TimeArg::resolve(self.at, client).await
    }
}

/// Start a multi-command transaction and print its name
///
///   T=$(nomad txn begin)
///   trap 'nomad txn rollback $T' EXIT
///   stock=$(nomad txn get $T /stock/7)
///   nomad txn put $T /stock/7 $((stock-1))
///   nomad txn put $T /order/99 open
///   nomad txn commit $T
///
/// The transaction reads from a snapshot taken now. It is optimistic: it holds no
/// locks or server state, so it blocks no other client while it is open. Its reads
/// and buffered writes are stored in a local file. If another client changes data
/// that it has read, the commit fails with a conflict and nothing is written.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Begin {
    #[command(flatten)]
    snapshot: SnapshotOptions,
}

/// A transaction with its snapshot or commit timestamp, as JSON.
#[derive(Serialize)]
pub(super) struct TxnOutput {
    pub transaction: String,
    pub ts: Timestamp,
    pub ts_text: AsText<Timestamp>,
}

impl Begin {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = session::connect(global).await?;
        let ts = match self.snapshot.at(&client).await? {
            Some(at) => at,
            None => {
                let fresh = client.fresh_snapshot().await;
                fresh.or_fail(|| "cannot begin a transaction".to_owned())?.at()
            }
        };
        let cluster_id = client.map().cluster_id.clone();
        let mut stored = StoredTxn::open(cluster_id, self.snapshot.is_read_only(), &Draft::at(ts));
        stored.strict = self.snapshot.strict;
        let transaction = TxnStore::for_user()?.begin(&stored)?;
        let name = || transaction.clone();
        global.ui().show(&TxnOutput { transaction: name(), ts, ts_text: AsText(ts) }, name, name)?;
        Ok(Exit::Done)
    }
}
