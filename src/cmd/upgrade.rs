//! `nomad upgrade`: shows the cluster version and controls rolling upgrades.

use clap::Subcommand;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::table;
use nodenomad_admin::upgrade;
use nodenomad_model::id::format_nodes;
use nodenomad_view::humanize;
use nodenomad_view::upgrade::{NodeView, UpgradeView};

/// Show the cluster version, and hold or finish an upgrade
///
/// Nodes of two releases can run in the same cluster. The cluster version determines the formats that they
/// store and exchange. It is raised automatically once all nodes have supported the next version for
/// upgrade_settle_ms. Until then, any node can be rolled back to its previous release.
#[derive(Debug, clap::Args)]
pub struct Upgrade {
    #[command(subcommand)]
    order: Option<UpgradeAction>,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum UpgradeAction {
    /// Keep the current cluster version until `upgrade finish`
    Hold,
    /// Raise the cluster version now; this prevents rollback
    ///
    /// All nodes must support the new version.
    Finish,
}

impl Upgrade {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        let question = "Raise the cluster version? Nodes cannot go back to an older release afterwards.";
        let view = match self.order {
            None => upgrade::status(&client).await?,
            Some(UpgradeAction::Hold) => ui.warned(upgrade::hold(&client).await?),
            Some(UpgradeAction::Finish) if !ui.confirm_on_terminal(question)? => return Ok(Exit::No),
            Some(UpgradeAction::Finish) => ui.warned(upgrade::finish(&client).await?),
        };
        ui.show(&view, || render(&view), || view.version.to_string())?;
        Ok(Exit::Done)
    }
}

fn render(view: &UpgradeView) -> String {
    let next = view.next.unwrap_or_default();
    let state = match view.state {
        "lacking" => format!("version {next}, once it is also supported on {}", format_nodes(&view.lacking)),
        "held" => format!("held: version {next} when you run nomad upgrade finish"),
        "ready" => {
            format!(
                "version {next} within {}, or when you run nomad upgrade finish",
                humanize::format_duration(view.settle_ms)
            )
        }
        _ if view.held => "no newer version; upgrades are held until nomad upgrade finish".to_owned(),
        _ => "no newer version".to_owned(),
    };
    let pairs = table::pairs(&[("cluster version", view.version.to_string()), ("next", state)]);
    let row = |node: &NodeView| {
        let supports = match node.lowest == node.highest {
            true => node.lowest.to_string(),
            false => format!("{} to {}", node.lowest, node.highest),
        };
        vec![node.node.to_string(), node.program.clone(), supports]
    };
    let rows = view.nodes.iter().map(row).collect();
    format!("{pairs}\n{}", table::render(None, &["NODE", "RELEASE", "SUPPORTS VERSION"], rows))
}
