//! The dry runs of `nomad shard split` and `nomad shard lead`.

use std::ffi::OsString;

use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use nodenomad_admin::{Outcome, shards};
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_view::observation;
use nodenomad_view::view_model::ViewModel;

use super::split::parse_key;

pub async fn split(ui: &Ui, client: &Client, shard: ShardId, at: Option<OsString>) -> CommandResult {
    let at = parse_key(at)?;
    show(ui, shard, &shards::preview_split(client, &observe(client).await?, shard, at).await?)
}

pub async fn lead(ui: &Ui, client: &Client, shard: ShardId, to: NodeId) -> CommandResult {
    show(ui, shard, &shards::preview_lead(&observe(client).await?, shard, to)?)
}

async fn observe(client: &Client) -> Result<ViewModel, Failure> {
    observation::from_leader(client).await.or_fail(|| "cannot get the cluster's status".to_owned())
}

fn show(ui: &Ui, shard: ShardId, outcome: &Outcome) -> CommandResult {
    let json = serde_json::json!({ "shard": shard.0, "dry_run": true, "summary": outcome.summary });
    ui.summarize(outcome, &json, shard.to_string())?;
    Ok(Exit::Done)
}
