//! `nomad why`: prints the cluster's explanation of the state of a shard, node, migration or transaction.

use clap::Subcommand;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::table;
use crate::txn;
use nodenomad_admin::why::{self, Subject};
use nodenomad_model::id::{MigrationId, ShardId};

/// Explain the state of a shard, node, migration or transaction
///
/// Shows why it is placed where it is, why it is moving, waiting or stuck, and what would help.
#[derive(Debug, Subcommand)]
pub enum Why {
    /// Explain a shard's replica placement and pending changes
    #[command(add = crate::input::effect::ReadOnly)]
    Shard {
        /// Shard ID, as shown by `shard ls`
        id: ShardId,
    },
    /// Explain why a node holds its current replicas
    #[command(add = crate::input::effect::ReadOnly)]
    Node {
        /// Node ID, name or address, as shown by `node ls`
        id: NodeArg,
    },
    /// Explain a migration's current state or its outcome
    #[command(add = crate::input::effect::ReadOnly)]
    Migration {
        /// Migration ID, as shown by `migrate ls`
        id: MigrationId,
    },
    /// Explain what blocks a transaction, or why it was aborted
    #[command(add = crate::input::effect::ReadOnly)]
    Txn {
        /// Transaction name, as printed by `nomad txn begin`, or the long name from an error message
        txn: String,
    },
}

/// The explanation.
#[derive(Serialize)]
struct WhyView {
    sentences: Vec<String>,
}

impl Why {
    pub async fn run(self, global: &Global) -> CommandResult {
        if let Why::Txn { txn: name } = &self {
            return show(global, WhyView { sentences: txn::why::why(global, name).await? });
        }
        let client = session::connect(global).await?;
        let subject = match self {
            Why::Txn { .. } => unreachable!("handled above"),
            Why::Shard { id } => Subject::Shard(id.0),
            Why::Node { id } => Subject::Node(id.id(&client).await?.0),
            Why::Migration { id } => Subject::Migration(id.0),
        };
        show(global, WhyView { sentences: why::explain(&client, subject).await? })
    }
}

fn show(global: &Global, view: WhyView) -> CommandResult {
    let ui = global.ui();
    let raw = || view.sentences.join("\n");
    ui.show(&view, || table::paragraphs(ui.columns(), &view.sentences), raw)?;
    Ok(Exit::Done)
}
