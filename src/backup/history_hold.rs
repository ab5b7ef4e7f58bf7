//! A lease that stops MVCC garbage collection while a backup or a long scan reads the cluster ([`nodenomad_model::metadata::backup`]).
//!
//! The hold is renewed until its guard is dropped. Normal garbage collection resumes within minutes after
//! that. The hold is best effort: if a shard prunes history anyway, the backup's read fails with an error.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{BackupRequest, HistoryHold, admin_request, backup_request};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// A hold expires after this time unless it is renewed.
const HOLD_TTL: Duration = Duration::from_secs(300);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Makes the cluster retain its history until this guard is dropped.
pub struct HistoryHoldGuard {
    held: oneshot::Sender<()>,
    released: oneshot::Receiver<()>,
}

impl HistoryHoldGuard {
    /// Returns once the cluster has recorded the hold. Shard leaders learn of it shortly afterwards.
    pub async fn acquire(client: &Client, exec: Exec, name: String) -> Result<HistoryHoldGuard, Error> {
        HistoryHoldGuard::acquire_since(client, exec, name, Timestamp::ZERO).await
    }

    /// Like [`HistoryHoldGuard::acquire`], but also keeps what is left of the history after `since`, unless that is 0.
    pub async fn acquire_since(
        client: &Client,
        exec: Exec,
        name: String,
        since: Timestamp,
    ) -> Result<HistoryHoldGuard, Error> {
        let name: Arc<str> = name.into();
        request_hold(client, &name, since, HOLD_TTL).await?;
        let (held, mut dropped) = oneshot::channel::<()>();
        let (releasing, released) = oneshot::channel::<()>();
        let client = client.clone();
        exec.spawn(async move {
            while timeout(RENEW_INTERVAL, &mut dropped).await.is_err() {
                while let Err(error) = request_hold(&client, &name, since, HOLD_TTL).await {
                    tracing::debug!(%error, "cannot renew the history hold; retrying");
                    sleep(RENEW_INTERVAL / 10).await;
                }
            }
            let _ = request_hold(&client, &name, since, Duration::ZERO).await; // if this fails, the hold expires
            drop(releasing);
        });
        Ok(HistoryHoldGuard { held, released })
    }

    /// Waits briefly until the hold is released, for a process that is about to exit.
    pub async fn release(self) {
        drop(self.held);
        let _ = timeout(RENEW_INTERVAL / 10, self.released).await;
    }
}

async fn request_hold(client: &Client, name: &str, since: Timestamp, ttl: Duration) -> Result<(), Error> {
    let hold = HistoryHold { name: name.to_owned(), for_ms: ttl.as_millis() as u64, since: since.0 };
    send_backup_request(client, backup_request::Body::Hold(hold)).await
}

/// Sends a backup admin request to the cluster, and discards the response.
pub async fn send_backup_request(client: &Client, body: backup_request::Body) -> Result<(), Error> {
    client.admin(admin_request::Body::Backup(BackupRequest { body: Some(body) })).await.map(drop)
}
