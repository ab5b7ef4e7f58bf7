//! Sliding expiration: rewrites a key with a fresh TTL after it has been used.
//!
//! The node that serves a read queues the key once a tenth of its TTL has passed, so a busy key is rewritten at most
//! ten times per TTL. The read does not wait. The queue is lost with the node, and the next read then queues the key
//! again.
//!
//! ## Invariants and what guards each
//!
//! - A key that is used lives on, and a key that is not used expires: guarded by
//!   `cluster::classes::sessions_live_while_they_are_used`.
//! - A renewal never restores an overwritten or deleted value: guarded by
//!   `cluster::classes::a_renewal_never_undoes_a_write`.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::time::sleep;

use super::{CONCURRENT_WRITES, ClassUpkeep, apply_all, if_unchanged};
use nodenomad_client::forward::WriteOutcome;
use nodenomad_client::{Client, Error, FoundRow, ReadOptions};
use nodenomad_model::key::Key;
use nodenomad_model::row::RowKind;
use nodenomad_model::wire::{Put, operation};

/// How long a renewal waits, so that it does not abort the transaction or compare-and-set that read the key.
const DELAY: Duration = Duration::from_millis(50);

impl ClassUpkeep<'_> {
    pub(super) async fn renew_used_keys(&self) {
        loop {
            self.activity().wait_for_renewals().await;
            sleep(DELAY).await;
            let client = (self.client)().await.peeking();
            let renewals: Vec<_> =
                self.activity().take_renewals().into_iter().map(|key| self.renew(&client, key)).collect();
            stream::iter(renewals).buffer_unordered(CONCURRENT_WRITES).count().await;
        }
    }

    async fn renew(&self, client: &Client, key: Key) {
        if let Err(error) = self.try_renew(client, &key).await {
            tracing::debug!(%error, "cannot renew a key; its next read will try again");
        }
    }

    async fn try_renew(&self, client: &Client, key: &Key) -> Result<(), Error> {
        let classes = client.classes();
        let Some(owner) = classes.find(key) else { return Ok(()) };
        // The read that queued the key may have been stale, and the key may have been written since.
        let found = client.get_many(std::slice::from_ref(key), &ReadOptions::default()).await?;
        let Some(FoundRow { value: row, kind }) = found.into_values().flatten().next() else { return Ok(()) };
        let is_due = owner.class.is_renewal_due(row.expires_at_ms.unwrap_or(0), self.node.clock.peek().ms());
        let Some(ttl_ms) = owner.class.ttl_ms.filter(|_| is_due) else { return Ok(()) };
        let put = Put { value: row.value, ttl_ms, kind: kind.number(), ..Put::default() };
        let renewal = if_unchanged(key, row.stamp, operation::Change::Put(put));
        let is_renewed = match kind {
            RowKind::Value => matches!(client.forward_write(renewal).await?, WriteOutcome::Applied { .. }),
            // Only a transaction can write the head of a collection.
            RowKind::Collection | RowKind::Page => apply_all(client, vec![renewal]).await?,
        };
        if is_renewed {
            self.activity().count(&owner.prefix, |counts| counts.renewed += 1);
        }
        Ok(())
    }
}
