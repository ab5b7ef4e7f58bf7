//! `nomad shard merge`: requests a merge and waits until it has finished.

use prost::Message;
use serde::Serialize;
use tokio::time::Instant;

use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::JobRecord;

use super::job;
use super::waiting::Waiting;

/// The result of a merge.
#[derive(Serialize)]
struct MergeView {
    shard: u64,
    /// The shard that was absorbed.
    gone: u64,
    /// The time until the shard map showed the merge.
    took_ms: u64,
}

pub async fn merge(ui: &Ui, client: &Client, shard: ShardId) -> CommandResult {
    let begin = Instant::now();
    let absorbed = ui.warned(nodenomad_admin::shards::merge(client, shard).await?);
    let mut because = String::new();
    let mut waiting = Waiting::new("merge", &[shard, absorbed], begin);
    loop {
        let running_job = job(client, shard).await?.and_then(|row| JobRecord::decode(row.value).ok());
        let merge = running_job.and_then(|job| job.merge).filter(|merge| merge.right == absorbed.0);
        let map = session::map(client).await.map_err(Failure::after_changes)?;
        if map.shards.iter().all(|known| known.shard != absorbed.0) {
            break;
        }
        if merge.is_none() {
            if because.is_empty() {
                because.push_str("one of their replicas was unavailable, or the merge timed out");
            }
            let what = format!("{shard} and {absorbed} were not merged; both are unchanged");
            return Err(Failure::new(Exit::No, what)
                .because(because)
                .hint(format!("nomad why shard {shard}; then retry: nomad shard merge {shard}")));
        }
        because = merge.map(|merge| merge.because).filter(|why| !why.is_empty()).unwrap_or(because);
        waiting.pause(ui, client).await;
    }
    let took_ms = begin.elapsed().as_millis() as u64;
    let view = MergeView { shard: shard.0, gone: absorbed.0, took_ms };
    let text = || format!("merged {absorbed} into {shard} in {}", format::format_duration(took_ms));
    ui.show(&view, text, || shard.to_string())?;
    Ok(Exit::Done)
}
