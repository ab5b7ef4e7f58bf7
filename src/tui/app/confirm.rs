//! Confirmation prompts for admin requests on migrations.

use nodenomad_admin::migrations::Control;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};

use super::App;

/// An admin request that awaits the user's confirmation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmation {
    pub migration: u64,
    pub order: Control,
    pub text: String,
}

impl App {
    /// Asks the user to confirm an admin request for the selected migration.
    pub(super) fn confirm(&mut self, order: Control) {
        let Some(migration) = self.selected_migration() else { return };
        let (id, shard, source) =
            (MigrationId(migration.id), ShardId(migration.shard), NodeId(migration.source));
        let target = NodeId(migration.target);
        let text = match order {
            Control::Pause => format!("Pause {id}, which moves {shard} to {target}?"),
            Control::Resume => format!("Resume {id}, which moves {shard} to {target}?"),
            Control::Cancel => format!("Cancel {id} and keep {shard} on {source}?"),
            Control::Undo => format!("Undo {id} and move {shard} back to {source}?"),
        };
        self.confirmation = Some(Confirmation { migration: migration.id, order, text });
    }
}
