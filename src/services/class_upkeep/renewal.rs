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
//! - A TTL that the writer has chosen is not extended: guarded by `cluster::classes::a_ttl_that_the_writer_chose_is_not_renewed`.
//! - A renewal never restores an overwritten or deleted value: guarded by
//!   `cluster::classes::a_renewal_never_undoes_a_write`.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_net::backoff::Backoff;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use tokio::time::sleep;

use super::{CONCURRENT_WRITES, RETRY};
use crate::context::{Context, request_failed};

/// How long a renewal waits, so that it does not abort the transaction or compare-and-set that read the key.
const DELAY: Duration = Duration::from_millis(50);

pub struct Renewal(pub Context);

impl Worker for Renewal {
    const NAME: &'static str = "renewal";
    const RETRY: Backoff = RETRY;
    type State = ();

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<()>>, WorkerError> {
        Ok(vec![Task::on_every_node(())])
    }

    async fn ready(&self, _: &mut ()) {
        self.0.activity().wait_for_renewals().await;
    }

    /// A key whose renewal fails is queued again by its next read.
    async fn step(&self, _: &mut ()) -> Result<Step, WorkerError> {
        sleep(DELAY).await;
        let client = self.0.client().await.peeking();
        let keys = self.0.activity().take_renewals();
        let renewals: Vec<_> = keys.iter().map(|key| self.renew(&client, key)).collect();
        let results: Vec<_> = stream::iter(renewals).buffer_unordered(CONCURRENT_WRITES).collect().await;
        results.into_iter().collect::<Result<(), _>>().map(|()| Step::default()).map_err(request_failed)
    }
}

impl Renewal {
    async fn renew(&self, client: &Client, key: &Key) -> Result<(), Error> {
        let classes = client.classes();
        let Some(owner) = classes.find(key) else { return Ok(()) };
        // The read that queued the key may have been stale, and the key may have been written since.
        let Some(row) = client.get_renewable(key).await? else { return Ok(()) };
        let is_due =
            owner.class.is_renewal_due(row.key_expiry_ms().unwrap_or(0), self.0.node.clock.peek().ms());
        let Some(ttl_ms) = owner.class.ttl_ms.filter(|_| is_due) else { return Ok(()) };
        if client.rewrite_with_ttl(key, row, ttl_ms, true).await? {
            self.0.activity().count(&owner.prefix, |counts| counts.renewed += 1);
        }
        Ok(())
    }
}
