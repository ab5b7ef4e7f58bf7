//! `nomad node`: lists, labels, drains and removes the cluster's nodes.

mod can_stop;
pub mod drain;
mod label;
mod links;

use clap::Subcommand;

use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session::{self, Layout};
use crate::input::watch_args::WatchArgs;
use crate::migrate::plan;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use crate::output::{format, log, table};
use nodenomad_admin::nodes::{self, Options};
use nodenomad_admin::plans;
use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::wording::counted;
use nodenomad_view::cluster::NodeView;
use nodenomad_view::escape;
use nodenomad_view::humanize::short_size;

/// List, label, drain and remove nodes
#[derive(Debug, Subcommand)]
pub enum Node {
    /// List all nodes
    Ls(WatchArgs),
    /// Show the details of one node
    Show {
        /// Node ID, name or address, as shown by `node ls`
        id: NodeArg,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show the round trips and losses between all nodes
    ///
    /// Asks each node directly, so it works without a quorum. Exits with code 1 unless all links are up. With more than
    /// ten nodes, each node's links are summarized; -o json lists all of them.
    #[command(add = crate::input::effect::ReadOnly)]
    Links(WatchArgs),
    /// Check whether nodes can stop without making a shard unavailable
    ///
    /// Asks every member for new evidence. Each shard on the nodes must keep a majority of voters that work, have
    /// caught up and reach each other. Otherwise the command names the shards and exits with code 1. The result
    /// reserves nothing, so stop the nodes right away.
    #[command(add = crate::input::effect::ReadOnly)]
    CanStop(can_stop::CanStop),
    /// Change the labels by which classes select nodes
    ///
    /// placement=performance uses disk=ssd, placement=cost prefers disk=hdd, and storage=cold marks the nodes of the
    /// cold tier. Replicas move as their classes require.
    Label(label::Label),
    /// Move all replicas off a node, without downtime
    ///
    /// The node stays a member until it is removed, but receives no new replicas. Follow the migrations with
    /// nomad migrate ls.
    Drain {
        /// Node ID, name or address, as shown by `node ls`
        id: NodeArg,
        /// Show progress and wait until the node is empty
        #[arg(long)]
        wait: bool,
        /// Drain even if too few nodes remain for the configured number of replicas
        #[arg(long)]
        force: bool,
        /// Show the migration plan without moving anything
        #[arg(long, conflicts_with = "wait")]
        dry_run: bool,
    },
    /// Cancel a drain and return the node to service
    ///
    /// Replicas that have already moved stay where they are until the cluster is rebalanced.
    Undrain {
        /// Node ID, name or address, as shown by `node ls`
        id: NodeArg,
    },
    /// Remove a node from the cluster permanently
    ///
    /// Its ID is never reused. Drain the node first, unless it has failed. The replicas of a failed node are
    /// rebuilt from the other nodes.
    Remove {
        /// Node ID, name or address, as shown by `node ls`
        id: NodeArg,
        /// Remove the node even if it still holds replicas or undelivered writes
        #[arg(long)]
        force: bool,
        /// Only check whether the node can be removed
        #[arg(long)]
        dry_run: bool,
    },
}

impl Node {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        let client = session::connect(global).await?;
        match self {
            Node::Ls(watch) => watch.show(&ui, async |ui| list(ui, &client).await).await,
            Node::Show { id, watch } => {
                let id = id.id(&client).await?;
                watch.show(&ui, async |ui| show(ui, &client, id).await).await
            }
            Node::Links(watch) => watch.show(&ui, async |ui| links::show(ui, &client).await).await,
            Node::CanStop(can_stop) => can_stop.run(&ui, &client).await,
            Node::Label(label) => label.run(&ui, &client).await,
            Node::Drain { id, wait, force, dry_run } => {
                drain(&ui, &client, id.id(&client).await?, Options { force, dry_run }, wait).await
            }
            Node::Undrain { id } => {
                ui.report(nodes::undrain(&client, id.id(&client).await?, Options::default()).await?);
                Ok(Exit::Done)
            }
            Node::Remove { id, force, dry_run } => {
                remove(&ui, &client, id.id(&client).await?, Options { force, dry_run }).await
            }
        }
    }
}

/// The title of a column, whether it is shown, and its cell.
type Column = (&'static str, bool, fn(&NodeView) -> String);

async fn list(ui: &Ui, client: &Client) -> CommandResult {
    let Layout { nodes, outage, .. } = session::layout(client).await?;
    let any = |test: fn(&NodeView) -> bool| nodes.iter().any(test);
    // In a narrow terminal, the columns in which the nodes do not differ give their width to the names.
    let is_wide = ui.columns().is_none_or(|columns| columns >= 100);
    let mut versions = nodes.iter().filter(|it| it.has_report()).map(|it| &it.version);
    let is_mixed = versions.next().is_some_and(|first| versions.any(|it| it != first));
    let columns: [Column; 12] = [
        ("ID", true, |it| NodeId(it.id).to_string()),
        ("ADDR", true, |it| it.addr.clone()),
        ("REGION", any(|it| it.region.is_some()), |it| it.region.clone().unwrap_or_else(|| "-".to_owned())),
        ("ZONE", is_wide || any(|it| !it.zone.is_empty()), zone),
        // No longer than "draining", so that the list fits into 80 columns.
        ("STATE", true, |it| it.address_failure.as_ref().map_or(it.state.to_string(), |_| "bad addr".into())),
        (">LEADERS", true, |it| it.leaders.to_string()),
        (">REPLICAS", true, |it| it.shown_replicas().to_string()),
        (">SIZE", true, |it| reported(it, format::size(it.bytes))),
        (">FREE", true, free_space),
        ("VERSION", is_mixed || is_wide, |it| reported(it, it.version.clone())),
        ("NAME", true, |it| it.name.clone()),
        ("LABELS", any(|it| !it.labels.is_empty()), labels),
    ];
    let shown = || columns.iter().filter(|(_, is_shown, _)| *is_shown);
    let header: Vec<&str> = shown().map(|(title, ..)| *title).collect();
    let row = |node: &NodeView| shown().map(|(.., cell)| cell(node)).collect();
    ui.list(&nodes, &header, row, |node| node.id.to_string())?;
    session::require_quorum(outage.as_ref()).map(|()| Exit::Done)
}

async fn show(ui: &Ui, client: &Client, id: NodeId) -> CommandResult {
    let Layout { nodes, outage, .. } = session::layout(client).await?;
    let none = || Failure::new(Exit::No, format!("node {id} does not exist")).hint("nomad node ls");
    let node = nodes.iter().find(|node| node.id == id.0).ok_or_else(none)?;
    ui.show(node, || page(node), || node.id.to_string())?;
    session::require_quorum(outage.as_ref()).map(|()| Exit::Done)
}

async fn drain(ui: &Ui, client: &Client, node: NodeId, options: Options, wait: bool) -> CommandResult {
    if options.dry_run {
        let checked = nodes::drain(client, node, options).await;
        // The plan helps to understand a refusal, and needs only the `monitor` permission.
        if checked.is_err()
            && let Ok(plan) = plans::compute(client, plans::Event::Drain(node)).await
        {
            plan::show(&ui.warned(plan), ui)?;
        }
        plan::show(&ui.warned(checked?), ui)?;
        return Ok(Exit::Done);
    }
    let mut seen = Vec::new();
    if options.force {
        seen = nodes::drain(client, node, Options { dry_run: true, ..options }).await?.warnings;
        ui.warn_all(&seen);
        if !ui.confirm(&format!("Drain {node}, even if that leaves its shards with fewer replicas?"))? {
            return Ok(Exit::No);
        }
    }
    ui.report(nodes::drain(client, node, options).await?.except(&seen));
    if !wait {
        ui.note(&format!(
            "to follow it: nomad node drain {node} --wait; to cancel it: nomad node undrain {node}"
        ));
        return Ok(Exit::Done);
    }
    let exit = drain::watch(ui, client, node).await?;
    if exit == Exit::Done {
        ui.note(&format!("{node} holds no more shards; to remove it: nomad node remove {node}"));
    }
    Ok(exit)
}

async fn remove(ui: &Ui, client: &Client, node: NodeId, options: Options) -> CommandResult {
    let preview = nodes::remove(client, node, Options { dry_run: true, ..options }).await?;
    ui.warn_all(&preview.warnings);
    if options.dry_run {
        ui.note(&preview.summary);
        return Ok(Exit::Done);
    }
    if !ui.confirm(&format!("Remove {node} from the cluster permanently?"))? {
        return Ok(Exit::No);
    }
    ui.report(nodes::remove(client, node, options).await?.except(&preview.warnings));
    Ok(Exit::Done)
}

/// Marks a figure as unknown if there is no report of the node.
fn reported(node: &NodeView, figure: String) -> String {
    if node.has_report() { figure } else { "?".to_owned() }
}

fn page(node: &NodeView) -> String {
    let redis = node.redis.as_ref().map(|redis| {
        let connections = counted(redis.connections, "connection", "connections");
        let (commands, errors) =
            (counted(redis.commands, "command", "commands"), counted(redis.errors, "error", "errors"));
        format!("{}, {connections}; {commands}, {errors}", redis.addr)
    });
    let [free, reserved] = [node.free_bytes, node.reserve_bytes].map(format::size);
    let mut rows = vec![("node", NodeId(node.id).to_string()), ("name", node.name.clone())];
    rows.extend([("addr", node.addr.clone()), ("http", node.http.clone())]);
    rows.extend(node.region.clone().map(|region| ("region", region)));
    rows.push(("zone", zone(node)));
    rows.extend((!node.labels.is_empty()).then(|| ("labels", labels(node))));
    rows.extend([
        ("weight", node.weight.to_string()),
        ("state", node.state.to_string()),
        (
            "last seen",
            node.silent_ms.map_or("?".to_owned(), |ms| format!("{} ago", format::format_duration(ms))),
        ),
        ("uptime", reported(node, format::format_duration(node.uptime_ms))),
        ("version", reported(node, node.version.clone())),
        ("leaders", node.leaders.to_string()),
        ("replicas", node.shown_replicas().to_string()),
        ("size", reported(node, format::size(node.bytes))),
        ("log", reported(node, format::size(node.wal_bytes))),
        ("memtable", reported(node, format::size(node.memtable_bytes))),
        ("disk", reported(node, format!("{free} free, {reserved} reserved"))),
    ]);
    if let Some(failure) = &node.address_failure {
        rows.push(("problem", format!("no peer reaches its address: {}", escape::cell(failure.as_bytes()))));
    }
    rows.extend(redis.map(|redis| ("redis", redis)));
    table::pairs(&rows)
}

/// At most four characters, so that the list fits into 80 columns.
fn free_space(node: &NodeView) -> String {
    match (node.is_up(), node.is_full()) {
        (false, _) => "-".to_owned(),
        (true, false) => short_size(node.free_bytes),
        (true, true) => "full".to_owned(),
    }
}

fn zone(node: &NodeView) -> String {
    if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() }
}

fn labels(node: &NodeView) -> String {
    if node.labels.is_empty() { "-".to_owned() } else { node.labels.join(" ") }
}
