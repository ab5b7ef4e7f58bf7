//! `nomad shard split`: asks for it, and waits until both halves are served.

use std::ffi::OsString;

use serde::Serialize;
use tokio::time::Instant;

use crate::exit::Exit;
use crate::fail::{Answer, Failure};
use crate::ui::Ui;
use crate::{session, spell};
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::Key;
use nodenomad_net::wire::{ShardSplit, SplitReply, admin_request::Body};
use nodenomad_tui::escape;

use super::missing::MissingReplicas;
use super::{LONG, LOOK_EVERY, job};

/// What came of it.
#[derive(Serialize)]
struct SplitView {
    shard: u64,
    child: u64,
    /// The child's first key.
    #[serde(flatten)]
    at: escape::JsonKey,
    /// How long it took until both were in the map.
    took_ms: u64,
}

pub async fn split(ui: &Ui, client: &Client, shard: ShardId, at: Option<OsString>) -> Answer {
    let at = match &at {
        Some(typed) => {
            let name = spell::user_key(typed)?;
            Key::from_name(&name).expect("it was checked").to_bytes()
        }
        None => Default::default(),
    };
    let begin = Instant::now();
    let begun = until_begun(ui, client, &ShardSplit { shard: shard.0, at }).await?;
    let child = ShardId(begun.child);
    let at = Key::from_internal(begun.at).map(|key| key.to_name()).unwrap_or_default();
    until_split(ui, client, (shard, child), &at).await?;
    let took_ms = begin.elapsed().as_millis() as u64;
    let view = SplitView { shard: shard.0, child: child.0, at: escape::JsonKey::new(&at), took_ms };
    let text = || {
        let (key, took) = (escape::short(&at, 60), spell::span(took_ms));
        format!("{shard} ends before {key} now, where {child} begins; that took {took}")
    };
    ui.show(&view, text, || child.to_string())?;
    Ok(Exit::Done)
}

/// Asks until it begins: without a key its middle is looked for first, and that reads the whole shard.
async fn until_begun(ui: &Ui, client: &Client, asked: &ShardSplit) -> Result<SplitReply, Failure> {
    let shard = ShardId(asked.shard);
    let mut told = false;
    loop {
        let body = Body::ShardSplit(asked.clone());
        let answer = session::admin(client, body, || format!("cannot split {shard}")).await;
        let answer = answer.map_err(|failure| {
            failure.cure_or("nomad shard ls", format!("nomad shard show {shard}; nomad why shard {shard}"))
        })?;
        let begun = answer.split.unwrap_or_default();
        if !begun.later {
            return Ok(begun);
        }
        if !std::mem::replace(&mut told, true) {
            ui.note(&format!(
                "looking for the middle of {shard}, which reads all of it; --at KEY needs none"
            ));
        }
        // Each answer took its time already.
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Returns once the map has both, and the new one answers for its first key.
async fn until_split(
    ui: &Ui,
    client: &Client,
    (shard, child): (ShardId, ShardId),
    at: &[u8],
) -> Result<(), Failure> {
    let begin = Instant::now();
    let (mut told, mut missing) = (false, MissingReplicas::of(&[shard]));
    loop {
        let map = session::map(client).await.map_err(Failure::after_changes)?;
        if map.shards.iter().any(|known| known.shard == child.0) {
            if client.get(at).await.is_ok() {
                return Ok(());
            }
        } else if job(client, shard).await?.is_none() {
            let map = session::map(client).await.map_err(Failure::after_changes)?;
            if map.shards.iter().all(|known| known.shard != child.0) {
                return Err(Failure::new(Exit::No, format!("{shard} was not split"))
                    .because("one of its replicas did not respond, was lost or was moved meanwhile")
                    .cure(format!("nomad shard split {shard}")));
            }
        }
        missing.warn(ui, client).await;
        if !told && begin.elapsed() > LONG {
            told = true;
            ui.note(&format!(
                "it takes its time: nomad why shard {shard} says what it waits for; ctrl-C leaves it going"
            ));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
