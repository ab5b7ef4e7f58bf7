//! `nomad class advise`: lists the key ranges that have not been used for a long time, as candidates for the cold tier.

use std::time::Duration;

use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_admin::classes::{self, IdleView};
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;

const HEADER: [&str; 6] = ["SHARD", "START", "END", ">SIZE", ">IDLE", "TIER"];

#[derive(Debug, clap::Args)]
pub struct Advise {
    /// List the ranges that have received no request for this long [default: the setting cold_after_ms]
    #[arg(long, value_name = "DURATION", value_parser = format::parse_duration)]
    idle: Option<Duration>,
}

impl Advise {
    pub async fn run(self, ui: &Ui, client: &Client) -> CommandResult {
        let idle_ms = self.idle.map_or(0, |idle| u64::try_from(idle.as_millis()).unwrap_or(u64::MAX).max(1));
        let advice = classes::advise(client, idle_ms).await?;
        if !advice.result.is_empty() || ui.is_json() {
            ui.list(&advice.result, &HEADER, row, |idle| idle.shard.id.to_string())?;
        }
        ui.report(advice);
        Ok(Exit::Done)
    }
}

fn row(idle: &IdleView) -> Vec<String> {
    vec![
        ShardId(idle.shard.id).to_string(),
        idle.shard.display_start(),
        idle.shard.display_end(),
        format::size(idle.shard.bytes),
        nodenomad_view::humanize::short_duration(idle.idle_ms),
        idle.tier.to_owned(),
    ]
}
