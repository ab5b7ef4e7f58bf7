//! Changes the write fence together with a record that affects which writes are valid. [`nodenomad_model::shard::fence`]
//! describes the protocol.

use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::fence::{FenceError, Fences};
use nodenomad_model::wire::Owner;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::MetadataBatch;

impl Controller {
    /// Extends `change` so that it also changes the rules of `prefix`, and guards the prefix for `owner`. `None` removes
    /// the guard on exactly this prefix.
    pub fn change_fence(
        &self,
        change: MetadataBatch,
        prefix: &[u8],
        owner: Option<Owner>,
    ) -> Result<MetadataBatch, AdminError> {
        Ok(self.edit_fences(change, |fences| fences.changed(prefix, owner))?.0)
    }

    /// Like [`Controller::change_fence`], for any edit. Also returns the new number.
    pub fn edit_fences(
        &self,
        change: MetadataBatch,
        edit: impl FnOnce(&Fences) -> Result<Fences, FenceError>,
    ) -> Result<(MetadataBatch, u64), AdminError> {
        let (fences, stamp) = self.metadata.fences()?;
        let next = edit(&fences).map_err(|error| match error {
            FenceError::TooManyPending => AdminError::Busy(error.to_string()),
            _ => AdminError::Invalid(error.to_string()),
        })?;
        Ok((change.put(&SystemKey::Fence, next.encode(), stamp), next.number()))
    }
}
