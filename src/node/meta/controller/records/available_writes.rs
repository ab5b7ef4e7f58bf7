//! The controller's part in available writes: it reserves their prefixes for the outbox, and does not remove a node
//! whose outbox has writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::{Classes, Writes};
use nodenomad_model::shard::fence::Fences;
use nodenomad_model::wire::Owner;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::MetadataBatch;

/// The guards that these classes need. A class with ordered writes inside an available prefix needs a hole.
fn wanted_guards(classes: &Classes) -> BTreeMap<Bytes, Owner> {
    let available = || classes.iter().filter(|it| it.class.writes == Writes::Available);
    let inside = classes.iter().filter(|it| available().any(|outer| it.prefix.starts_with(&outer.prefix)));
    let owner = |writes| if writes == Writes::Available { Owner::Outbox } else { Owner::Anyone };
    inside.map(|it| (it.prefix.clone(), owner(it.class.writes))).collect()
}

/// The changes that bring the guards into line with the classes. `None` removes a guard.
fn guard_changes(fences: &Fences, classes: &Classes) -> Vec<(Bytes, Option<Owner>)> {
    let (mut wanted, mut changes) = (wanted_guards(classes), Vec::new());
    for guard in fences.guards().filter(|guard| matches!(guard.owner(), Owner::Outbox | Owner::Anyone)) {
        match wanted.remove(&guard.prefix) {
            Some(owner) if owner == guard.owner() => {}
            owner => changes.push((guard.prefix.clone(), owner)),
        }
    }
    changes.extend(wanted.into_iter().map(|(prefix, owner)| (prefix, Some(owner))));
    changes
}

impl Controller {
    /// Extends the write that stores `classes`, so that only the outbox can write their available prefixes.
    pub(crate) fn guard_available_prefixes(
        &self,
        batch: MetadataBatch,
        classes: &Classes,
    ) -> Result<MetadataBatch, AdminError> {
        if guard_changes(&self.metadata.fences()?.0, classes).is_empty() {
            return Ok(batch);
        }
        let edit = |fences: &Fences| {
            let mut changes = guard_changes(fences, classes).into_iter();
            changes.try_fold(fences.clone(), |fences, (prefix, owner)| fences.changed(&prefix, owner))
        };
        Ok(self.edit_fences(batch, edit)?.0)
    }

    /// Fails if a node's last report shows accepted writes that it has not delivered.
    pub(crate) fn check_outbox_is_empty(&self, node: NodeId) -> Result<(), AdminError> {
        let reports = self.metadata.leader_term().map(|term| self.reports.last(term)).unwrap_or_default();
        match reports.iter().find(|status| status.node == node.0).and_then(|status| status.outbox.as_deref())
        {
            None => Ok(()),
            Some(outbox) => Err(AdminError::Forbidden(format!(
                "the outbox of {node} still has undelivered writes ({})",
                outbox.pending + outbox.copies
            ))),
        }
    }
}
