//! `nomad node label`: changes the labels of a node, after showing or confirming the moves that follow.

use serde::Serialize;

use crate::cluster::session;
use crate::migrate::plan;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::label;
use nodenomad_net::wire::NodeLabel;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_view::plan::PlanView;

#[derive(Debug, clap::Args)]
pub struct Label {
    /// Node ID, as shown by `node ls`
    id: NodeId,
    /// Labels to add or replace, such as disk=ssd, disk=hdd or storage=cold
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

/// The result of a change.
#[derive(Serialize)]
struct LabelsView {
    node: u64,
    labels: Vec<String>,
    plan: PlanView,
}

impl Label {
    pub async fn run(self, ui: &Ui, client: &Client) -> CommandResult {
        let node = self.id;
        label::normalized(&self.labels).map_err(|error| {
            Failure::usage("invalid label")
                .caused_by(&error)
                .hint(format!("nomad node label {node} disk=ssd"))
        })?;
        let (predicted, warnings) = self.send(client, true).await?;
        warnings.iter().for_each(|warning| ui.warn(warning));
        if self.dry_run {
            plan::show(&predicted.plan, ui)?;
            return Ok(Exit::Done);
        }
        if !plan::confirm_if_large(&predicted.plan, ui)? {
            return Ok(Exit::No);
        }
        let (view, _) = self.send(client, false).await?;
        let labels = if view.labels.is_empty() { "no labels".to_owned() } else { view.labels.join(" ") };
        ui.show(&view, || format!("{node}: {labels}"), || view.labels.join("\n"))?;
        plan::announce(&view.plan, ui);
        Ok(Exit::Done)
    }

    async fn send(&self, client: &Client, dry_run: bool) -> Result<(LabelsView, Vec<String>), Failure> {
        let (node, set, remove) = (self.id, self.labels.clone(), self.remove.clone());
        let body = Body::NodeLabel(NodeLabel { node: node.0, set, remove, force: self.force, dry_run });
        let reply = session::admin(client, body, || format!("cannot change the labels of {node}")).await;
        let reply = reply.map_err(|failure| {
            match failure.because.iter().any(|cause| cause.contains("the class of")) {
                true => failure.hint("label another node first, or rerun with --force"),
                false if matches!(failure.exit, Exit::No | Exit::Usage) => failure.hint("nomad node ls"),
                false => failure,
            }
        })?;
        let (plan, report) =
            (PlanView::new(&reply.plan.unwrap_or_default()), *reply.placement.unwrap_or_default());
        let warnings = report.warnings.into_iter().map(|warning| warning.text).collect();
        Ok((LabelsView { node: node.0, labels: report.labels, plan }, warnings))
    }
}
