//! Applies the data classes ([`nodenomad_model::class`]) to client requests.

use nodenomad_model::wire::Operation;
use nodenomad_net::wire::{Failure, FailureCode, request};

use super::NodeRequestHandler;
use super::failures::failure;

impl NodeRequestHandler {
    /// Fills in the default TTLs of operations that are about to be proposed.
    pub(super) fn apply_classes(&self, operations: &mut [Operation]) -> Result<(), Failure> {
        let classes = self.view.classes();
        operations.iter_mut().for_each(|operation| classes.fill_default_ttl(operation));
        Ok(())
    }

    /// Redirects a read, write or watch whose client has not seen the last change of a class, so that it fetches the shard
    /// map. `map_version` is 0 if the sender does not route with a map.
    pub(super) fn check_classes_known(&self, map_version: u64, body: &request::Body) -> Result<(), Failure> {
        let is_routed = matches!(
            body,
            request::Body::Get(_)
                | request::Body::Range(_)
                | request::Body::Write(_)
                | request::Body::Memory(_)
                | request::Body::Changes(_)
        );
        if !is_routed || map_version == 0 || map_version >= self.view.classes().version().0 {
            return Ok(());
        }
        let redirect = failure(FailureCode::FailureWrongShard, "a data class has changed");
        Err(Failure { map_version: self.map_version(), ..redirect })
    }
}
