//! `nomad shard split`: requests a split and waits until both halves are served.

use std::ffi::OsString;

use nodenomad_admin::shards::{self, SplitOptions};
use nodenomad_client::{Client, ReadOptions};
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_view::escape;
use serde::Serialize;
use tokio::time::Instant;

use super::job;
use super::waiting::Waiting;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Ui;

/// The result of a split.
#[derive(Serialize)]
struct SplitView {
    shard: u64,
    child: u64,
    /// The child's first key.
    #[serde(flatten)]
    at: escape::JsonKey,
    /// The time until both shards were in the shard map.
    took_ms: u64,
}

/// Parses the value of `--at`.
pub fn parse_key(at: Option<OsString>) -> Result<Option<Key>, Failure> {
    let at = at.as_deref().map(format::parse_user_key).transpose()?;
    Ok(at.map(|name| Key::from_name(&name).expect("the key was validated above")))
}

pub async fn split(ui: &Ui, client: &Client, shard: ShardId, at: Option<OsString>) -> CommandResult {
    let at = parse_key(at)?;
    let begin = Instant::now();
    let on_scan =
        || ui.note(&format!("scanning all of {shard} to find its midpoint; --at KEY skips this scan"));
    let options = SplitOptions { at, scan_timeout: None, on_scan: Some(&on_scan) };
    let (child, at) = ui.warned(shards::split(client, shard, options).await?);
    wait_for_split(ui, client, (shard, child), &at).await?;
    let took_ms = begin.elapsed().as_millis() as u64;
    let view = SplitView { shard: shard.0, child: child.0, at: escape::JsonKey::new(&at), took_ms };
    let text = || {
        let (key, took) = (escape::short(&at, 60), format::format_duration(took_ms));
        format!("split {shard} at {key} in {took}; the new shard is {child}")
    };
    ui.show(&view, text, || child.to_string())?;
    Ok(Exit::Done)
}

/// Waits until the map contains both shards and the new shard serves a read of its first key.
async fn wait_for_split(
    ui: &Ui,
    client: &Client,
    (shard, child): (ShardId, ShardId),
    at: &[u8],
) -> Result<(), Failure> {
    let mut waiting = Waiting::new("split", &[shard], Instant::now());
    let first_key = Key::from_name(at).ok();
    loop {
        let map = session::map(client).await.map_err(Failure::after_changes)?;
        if map.shards.iter().any(|known| known.shard == child.0) {
            // Unlike `get`, this read also succeeds if the key holds a collection.
            if client.get_many(first_key.as_slice(), &ReadOptions::default()).await.is_ok() {
                return Ok(());
            }
        } else if job(client, shard).await?.is_none() {
            let map = session::map(client).await.map_err(Failure::after_changes)?;
            if map.shards.iter().all(|known| known.shard != child.0) {
                return Err(Failure::new(Exit::No, format!("{shard} was not split"))
                    .because("one of its replicas did not respond, was lost, or was moved during the split")
                    .hint(format!("nomad shard split {shard}")));
            }
        }
        waiting.pause(ui, client).await;
    }
}
