//! `nomad node label`: changes the labels of a node, after showing or confirming the moves that follow.

use crate::cluster::node_arg::NodeArg;
use crate::migrate::plan;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::ui::Ui;
use nodenomad_admin::nodes::{self, LabelChange, Options};
use nodenomad_client::Client;

#[derive(Debug, clap::Args)]
pub struct Label {
    /// Node ID, name or address, as shown by `node ls`
    id: NodeArg,
    /// Labels to add or replace, such as disk=ssd, storage=cold or name=db1
    #[arg(value_name = "KEY=VALUE", required_unless_present = "remove")]
    labels: Vec<String>,
    /// Remove the label with this key; can be repeated
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
    /// Change the labels even if a class then has too few nodes
    #[arg(long)]
    force: bool,
    /// Show the moves that would follow, without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Label {
    pub async fn run(self, ui: &Ui, client: &Client) -> CommandResult {
        let id = self.id.id(client).await?;
        let change = LabelChange { set: self.labels, remove: self.remove };
        let send = |dry_run| nodes::label(client, id, change.clone(), Options { force: self.force, dry_run });
        let preview = send(true).await?;
        ui.warn_all(&preview.warnings);
        if self.dry_run {
            plan::show(&preview.result.plan, ui)?;
            return Ok(Exit::Done);
        }
        if !plan::confirm_if_large(&preview.result.plan, ui)? {
            return Ok(Exit::No);
        }
        let changed = send(false).await?.except(&preview.warnings);
        ui.summarize(&changed, &changed.result, changed.result.labels.join("\n"))?;
        plan::announce(&changed.result.plan, ui);
        Ok(Exit::Done)
    }
}
