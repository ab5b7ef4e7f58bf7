//! Has the cluster keep its history while it is copied ([`nodenomad_model::backup`]).
//!
//! Promises: as long as it lives it is renewed, and once it is dropped history goes as usual, within minutes. Does not:
//! make sure. If a shard forgets something all the same, a read says so.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use nodenomad_client::{Client, Error};
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{BackupRequest, HistoryHold, admin_request, backup_request};

/// How long it lasts if nobody renews it.
const FOR: Duration = Duration::from_secs(300);
const RENEWED_EVERY: Duration = Duration::from_secs(60);

/// History that is held as long as this lives.
pub struct Hold(#[expect(dead_code, reason = "it is dropped, and that is all")] oneshot::Sender<()>);

impl Hold {
    /// Returns once it is known to the cluster; the leaders of shards hear of it within a moment.
    pub async fn begin(client: &Client, exec: Exec, name: String) -> Result<Hold, Error> {
        let name: Arc<str> = name.into();
        ask(client, &name, FOR).await?;
        let (held, mut dropped) = oneshot::channel::<()>();
        let client = client.clone();
        exec.spawn(async move {
            while timeout(RENEWED_EVERY, &mut dropped).await.is_err() {
                while let Err(error) = ask(&client, &name, FOR).await {
                    tracing::debug!(%error, "history is not held for longer yet");
                    sleep(RENEWED_EVERY / 10).await;
                }
            }
            let _ = ask(&client, &name, Duration::ZERO).await; // it runs out by itself
        });
        Ok(Hold(held))
    }
}

async fn ask(client: &Client, name: &str, lasts: Duration) -> Result<(), Error> {
    let hold = HistoryHold { name: name.to_owned(), for_ms: lasts.as_millis() as u64 };
    tell(client, backup_request::Body::Hold(hold)).await
}

/// Tells the cluster something about its backups.
pub async fn tell(client: &Client, body: backup_request::Body) -> Result<(), Error> {
    client.admin(admin_request::Body::Backup(BackupRequest { body: Some(body) })).await.map(drop)
}
