//! `nomad shard`: inspects, splits and merges shards, and transfers their leadership.

use std::ffi::OsString;
use std::time::Duration;

use clap::Subcommand;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_net::wire::Row as MetaRow;
use nodenomad_view::cluster::{ReplicaView, ShardView};
use nodenomad_view::metadata;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::poll;
use crate::cluster::session::{self, Layout, shards};
use crate::input::watch_args::WatchArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table};

mod waiting;
mod merge;
mod recover;
mod split;
mod preview;
mod scrub;

/// How often a waiting command polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for `shard ls` to show a new leader. Nodes report their leaderships once per second.
const LEADER_VISIBLE_TIMEOUT: Duration = Duration::from_secs(5);

/// List, split and merge shards, and transfer leadership
#[derive(Debug, Subcommand)]
pub enum Shard {
    /// List all shards, the meta shard first
    ///
    /// Key counts and sizes are estimates. They converge within about a minute of the last write.
    Ls(WatchArgs),
    /// Show one shard and the progress of each replica
    Show {
        /// Shard ID, as shown by `shard ls`
        id: ShardId,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Transfer a shard's leadership to another replica
    ///
    /// The leader serves the shard's writes and linearizable reads. No data is copied, and writes pause for a
    /// few milliseconds. The cluster balances leaders automatically, but leaves this one in place for a
    /// minute. To keep it there while the node is healthy, run `nomad config set balance_leaders 0`.
    Lead {
        /// Shard ID, as shown by `shard ls`
        id: ShardId,
        /// Node that should lead the shard, as shown by `node ls`
        #[arg(long, value_name = "NODE")]
        to: NodeArg,
        /// Check and describe the transfer without making it
        #[arg(long)]
        dry_run: bool,
    },
    /// Split a shard in two
    ///
    /// The upper part of the key range becomes a new shard on the same nodes. No data is sent over the
    /// network: each node links the shard's files. Without hard links, it copies them locally, which takes
    /// seconds or longer. Requests for the upper part then wait for the new shard to start, which is brief if
    /// all nodes are up. Clients notice nothing else. Ctrl-C stops waiting, but the split continues.
    Split {
        /// Shard ID, as shown by `shard ls`
        id: ShardId,
        /// First key of the new shard [default: the key that divides the data in half by size]
        #[arg(long, value_name = "KEY")]
        at: Option<OsString>,
        /// Check and describe the split without starting it
        #[arg(long)]
        dry_run: bool,
    },
    /// Merge the next shard in key order into this one
    ///
    /// Shards on the same nodes can have any size, because the merge links their files. Otherwise the next
    /// shard is copied, and can hold at most 16 MiB, including old versions. Requests for its keys wait
    /// during the merge, which is brief if all nodes are up. Ctrl-C stops waiting, but the merge continues.
    Merge {
        /// ID of the shard with the lower keys, as shown by `shard ls`
        id: ShardId,
    },
    /// Verify the files of shards, and compare their replicas
    ///
    /// Each replica rereads its files from disk, at up to 16 MiB/s per node. The cluster replaces damaged
    /// replicas one at a time. It also scrubs every shard by itself, as often as the setting
    /// `scrub_interval_ms` says. Exits with code 7 if damage is found, and otherwise with 1 if a replica could
    /// not be checked. Ctrl-C stops waiting, but the scrub continues.
    Scrub {
        /// Shard IDs, as shown by `shard ls` [default: all shards]
        #[arg(value_name = "SHARD")]
        ids: Vec<ShardId>,
    },
    #[command(add = crate::input::effect::ReadOnly)]
    Recover(recover::Recover),
}

/// The result of a leadership transfer.
#[derive(Serialize)]
struct LeadView {
    shard: u64,
    before: u64,
    leader: u64,
    /// The longest time that a write waited for the transfer.
    write_pause_us: u64,
}

impl Shard {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        match self {
            Shard::Lead { id, to, dry_run: true } => {
                preview::lead(&ui, &client, id, to.id(&client).await?).await
            }
            Shard::Lead { id, to, .. } => lead(&ui, &client, id, to.id(&client).await?).await,
            Shard::Split { id, at, dry_run: true } => preview::split(&ui, &client, id, at).await,
            Shard::Split { id, at, .. } => split::split(&ui, &client, id, at).await,
            Shard::Merge { id } => merge::merge(&ui, &client, id).await,
            Shard::Scrub { ids } => scrub::scrub(&ui, &client, &ids).await,
            Shard::Recover(recover) => recover.run(&ui, &client).await,
            Shard::Ls(watch) => watch.show(&ui, async |ui| list(ui, &client).await).await,
            Shard::Show { id, watch } => watch.show(&ui, async |ui| show(ui, &client, id).await).await,
        }
    }
}

async fn list(ui: &Ui, client: &Client) -> CommandResult {
    let header = [">ID", "START", "END", ">EPOCH", "LEADER", "REPLICAS", ">~KEYS", ">~SIZE"];
    let Layout { shards, outage, .. } = session::layout(client).await?;
    ui.list(&shards, &header, row, |shard| shard.id.to_string())?;
    session::require_quorum(outage.as_ref()).map(|()| Exit::Done)
}

async fn show(ui: &Ui, client: &Client, id: ShardId) -> CommandResult {
    let Layout { shards, outage, .. } = session::layout(client).await?;
    let none = || Failure::new(Exit::No, format!("shard {id} does not exist")).hint("nomad shard ls");
    let shard = shards.iter().find(|shard| shard.id == id.0).ok_or_else(none)?;
    ui.show(shard, || page(shard, ui.columns()), || shard.id.to_string())?;
    session::require_quorum(outage.as_ref()).map(|()| Exit::Done)
}

/// Fetches the record of the shard's running job, if there is one.
async fn job(client: &Client, shard: ShardId) -> Result<Option<MetaRow>, Failure> {
    let key = SystemKey::Job(shard).key();
    let rows = metadata::rows(client, &key.to_name())
        .await
        .or_fail(|| format!("cannot read the job status of {shard}"))?;
    Ok(rows.into_iter().find(|row| row.key == key.to_bytes()))
}

async fn lead(ui: &Ui, client: &Client, shard: ShardId, to: NodeId) -> CommandResult {
    let outcome = nodenomad_admin::shards::lead(client, shard, to).await?;
    let reply = &outcome.result;
    // Wait so that the next `shard ls` shows the new leader. The transfer has succeeded even if this fails or times
    // out.
    let is_listed = |known: &ShardView| known.id == shard.0 && known.leader == Some(to.0);
    let ended =
        || async { shards(client).await.ok().is_none_or(|all| all.iter().any(is_listed)).then_some(()) };
    poll::until(LEADER_VISIBLE_TIMEOUT, POLL_INTERVAL, ended).await;
    let view =
        LeadView { shard: shard.0, before: reply.before, leader: to.0, write_pause_us: reply.write_pause_us };
    ui.summarize(&outcome, &view, to.to_string())?;
    Ok(Exit::Done)
}

fn row(shard: &ShardView) -> Vec<String> {
    // A learner is shown in parentheses, and an unhealthy replica with `!`.
    let replica = |replica: &ReplicaView| {
        let sign = if replica.state.is_healthy() { "" } else { "!" };
        let node = NodeId(replica.node);
        if replica.role == "learner" { format!("({node}{sign})") } else { format!("{node}{sign}") }
    };
    vec![
        shard.id.to_string(),
        shard.display_start(),
        shard.display_end(),
        shard.epoch.to_string(),
        leader(shard),
        shard.replicas.iter().map(replica).collect::<Vec<_>>().join(" "),
        format::count(shard.keys),
        format::size(shard.bytes),
    ]
}

fn page(shard: &ShardView, columns: Option<u16>) -> String {
    let summary = table::pairs(&[
        ("shard", shard.id.to_string()),
        ("start", shard.display_start()),
        ("end", shard.display_end()),
        ("epoch", shard.epoch.to_string()),
        ("leader", leader(shard)),
        ("keys", format!("{} (estimated)", format::count(shard.keys))),
        ("size", format!("{} (estimated)", format::size(shard.bytes))),
    ]);
    let header = ["NODE", ">REPLICA", "ROLE", "STATE", ">TERM", ">APPLIED", ">LAST", ">FLUSHED"];
    let rows = shard.replicas.iter().map(|replica| {
        vec![
            NodeId(replica.node).to_string(),
            replica.replica.to_string(),
            replica.role.to_owned(),
            replica.state.to_string(),
            replica.term.to_string(),
            replica.applied_index.to_string(),
            replica.last_index.to_string(),
            replica.flushed_index.to_string(),
        ]
    });
    format!("{summary}\n{}", table::render(columns, &header, rows.collect()))
}

fn leader(shard: &ShardView) -> String {
    shard.leader.map_or("none".to_owned(), |node| NodeId(node).to_string())
}
