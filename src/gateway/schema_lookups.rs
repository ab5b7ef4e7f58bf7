//! Request coalescing for the schema that a gateway reads from the meta leader before each operation on a graph.
//!
//! The node's own copy of the metadata can lag, and reads have no fence, so that copy could serve a dropped graph.
//! Concurrent lookups instead share one request, which starts after all of them have arrived ([`Rounds`]). They have the
//! same user, credential, key and time limit, so each gets the schema or the error that its own request would get.
//! Nothing is kept after the last caller has its result.
//!
//! ## Invariants and what guards each
//!
//! - A lookup sees every change that finished before it, and only the schemas that its user can see: guarded by
//!   `cluster::graph::sharing::concurrent_calls_of_one_user_share_a_schema_lookup`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;

use super::caller::Caller;
use nodenomad_client::Error;
use nodenomad_client::schema::StoredSchema;
use nodenomad_net::rounds::Rounds;
use nodenomad_node::serve::{GatewayCredential, ReadPurpose};

/// Time limits are rounded up to a multiple of this, because those of gRPC calls all differ slightly.
const TIMEOUT_STEP_MS: u64 = 100;

type Found = Result<Option<Arc<StoredSchema>>, Error>;

/// The lookups that are in progress on one node.
#[derive(Default)]
pub struct SchemaLookups(Mutex<BTreeMap<Lookup, Weak<Rounds<Found>>>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lookup {
    user: Option<(String, GatewayCredential)>,
    key: Bytes,
    timeout: Duration,
}

impl SchemaLookups {
    /// Like [`nodenomad_client::Client::schema_of`] with the caller's client and this time limit.
    pub async fn schema_of(&self, caller: &Caller, key: &[u8], timeout: Duration) -> Found {
        let timeout = Duration::from_millis((timeout.as_millis() as u64).next_multiple_of(TIMEOUT_STEP_MS));
        let key = Bytes::copy_from_slice(key);
        let rounds =
            self.rounds_of(Lookup { user: caller.identity().user.clone(), key: key.clone(), timeout });
        let round = rounds.join(|| {
            let client = caller.client(ReadPurpose::ForCaller).with_timeout(timeout);
            async move { client.schema_of(&key).await.map(|found| found.map(Arc::new)) }.boxed()
        });
        round.await
    }

    fn rounds_of(&self, lookup: Lookup) -> Arc<Rounds<Found>> {
        let mut in_progress = self.0.lock();
        if let Some(rounds) = in_progress.get(&lookup).and_then(Weak::upgrade) {
            return rounds;
        }
        let rounds = Arc::new(Rounds::default());
        in_progress.retain(|_, other| other.strong_count() > 0);
        in_progress.insert(lookup, Arc::downgrade(&rounds));
        rounds
    }
}
