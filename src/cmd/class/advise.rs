//! `nomad class advise`: lists the key ranges that have not been used for a long time, as candidates for the cold tier.

use std::time::Duration;

use serde::Serialize;

use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{IdleShard, PlacementGet, PlacementReport};
use nodenomad_tui::view::{Cluster, ShardView};

const HEADER: [&str; 6] = ["SHARD", "START", "END", ">SIZE", ">IDLE", "TIER"];

#[derive(Debug, clap::Args)]
pub struct Advise {
    /// List the ranges that have received no request for this long [default: the setting cold_after_ms]
    #[arg(long, value_name = "DURATION", value_parser = format::parse_duration)]
    idle: Option<Duration>,
}

/// An idle shard that holds data.
#[derive(Serialize)]
struct IdleView {
    #[serde(flatten)]
    shard: ShardView,
    idle_ms: u64,
    /// `auto` or `fixed`.
    tier: &'static str,
}

impl Advise {
    pub async fn run(self, ui: &Ui, client: &Client) -> CommandResult {
        let idle_ms = self.idle.map_or(0, |idle| u64::try_from(idle.as_millis()).unwrap_or(u64::MAX).max(1));
        let body = Body::PlacementGet(PlacementGet { idle_ms });
        let reply = session::admin(client, body, || "cannot list the idle ranges".to_owned()).await?;
        let report = reply.placement.unwrap_or_default();
        let (status, map) = (session::status(client).await?, session::map(client).await?);
        let shards = Cluster::new(&map, &status).shards();
        let view = |idle: &IdleShard| {
            let shard = shards[shards.binary_search_by_key(&idle.shard, |shard| shard.id).ok()?].clone();
            let tier = if idle.automatic { "auto" } else { "fixed" };
            (shard.bytes > 0).then_some(IdleView { shard, idle_ms: idle.idle_ms, tier })
        };
        let idle: Vec<IdleView> = report.idle.iter().filter_map(view).collect();
        if !idle.is_empty() || ui.is_json() {
            ui.list(&idle, &HEADER, row, |idle| idle.shard.id.to_string())?;
        }
        notes(&report, &idle).iter().for_each(|note| ui.note(note));
        Ok(Exit::Done)
    }
}

fn row(idle: &IdleView) -> Vec<String> {
    vec![
        ShardId(idle.shard.id).to_string(),
        idle.shard.display_start(),
        idle.shard.display_end(),
        format::size(idle.shard.bytes),
        nodenomad_tui::humanize::short_duration(idle.idle_ms),
        idle.tier.to_owned(),
    ]
}

fn notes(report: &PlacementReport, idle: &[IdleView]) -> Vec<String> {
    let period = nodenomad_tui::humanize::short_duration(report.idle_ms);
    let bytes = format::size(idle.iter().map(|idle| idle.shard.bytes).sum());
    let mut notes = vec![match idle {
        [] => format!("no data outside the cold tier is known to be unused for {period}"),
        _ => format!("{bytes} unused for {period}; to move it: nomad class set PREFIX persistent tier=auto"),
    }];
    notes.extend(report.observed_ms.filter(|observed_ms| *observed_ms < report.idle_ms).map(|observed_ms| {
        format!(
            "use has been observed for only {}, since the last election of the meta leader; it is stored once a node \
             has the label storage=cold",
            format::format_duration(observed_ms / 1000 * 1000)
        )
    }));
    notes
}
