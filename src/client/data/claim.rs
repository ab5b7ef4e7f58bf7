//! Writes to prefixes that are reserved for one component, such as a graph. [`nodenomad_model::shard::fence`] describes the
//! protocol.

use std::sync::Arc;

use nodenomad_model::shard::fence::claim;
use nodenomad_model::wire::Owner;

use crate::error::{Error, Reason};
use crate::kv::Client;

impl Client {
    /// Returns a clone of this client whose writes and commits may change the keys of `owner`. If `since` is not 0, they
    /// fail once the guard with this number has changed ([`Error::is_stale_claim`]).
    #[doc(hidden)]
    pub fn with_claim(&self, owner: Owner, since: u64) -> Client {
        let mut cluster = self.0.with_context(self.0.context);
        cluster.claim = claim(owner, since);
        Client(Arc::new(cluster), self.1)
    }
}

impl Error {
    /// Whether a write was refused because the schema that it relies on has changed. Read the schema again, then retry.
    pub fn is_stale_claim(&self) -> bool {
        matches!(self, Error::Invalid(_)) && self.reason() == Some(Reason::SchemaChanged)
    }
}
