//! `nomad ring`: shows the positions of shards on the placement ring, and how evenly replicas are spread over
//! the nodes.

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::meta;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::table;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_view::ring::RingView;

/// Show the placement ring: node shares and shard positions
#[derive(Debug, clap::Args)]
pub struct Ring {}

impl Ring {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        let (status, map) = (session::status(&client).await?, session::map(&client).await?);
        let ring = RingView::new(&map, &status, &meta::rows(&client, b"_/shards/").await?);
        let text = || render(&ring, ui.columns());
        ui.show(&ring, text, text)?;
        Ok(Exit::Done)
    }
}

fn render(ring: &RingView, columns: Option<u16>) -> String {
    let header = ["NODE", "ZONE", ">WEIGHT", ">REPLICAS", ">LEADERS", ">SHARE", ">TARGET"];
    let shares = ring.nodes.iter().map(|share| {
        vec![
            NodeId(share.node).to_string(),
            if share.zone.is_empty() { "-".to_owned() } else { share.zone.clone() },
            share.weight.to_string(),
            share.replicas.to_string(),
            share.leaders.to_string(),
            format!("{:.1}%", share.share_percent),
            format!("{:.1}%", share.want_percent),
        ]
    });
    let nodes = table::render(columns, &header, shares.collect());
    let positions = ring.shards.iter().map(|at| {
        let nodes: Vec<String> = at.nodes.iter().map(|node| NodeId(*node).to_string()).collect();
        vec![at.position.clone(), ShardId(at.shard).to_string(), nodes.join(" ")]
    });
    let shards = table::render(columns, &["POSITION", "SHARD", "NODES"], positions.collect());
    format!("{nodes}\n{shards}")
}
