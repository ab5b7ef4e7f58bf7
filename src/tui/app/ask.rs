//! Orders to moves, each after a question.

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_net::wire::MigrationOrderKind;

use super::App;

/// What is about to be ordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub migration: u64,
    pub order: MigrationOrderKind,
    pub text: String,
}

impl App {
    /// Asks whether the selected move is to go another way.
    pub(super) fn ask(&mut self, order: MigrationOrderKind) {
        let Some(one) = self.selected_migration() else { return };
        let (id, shard, source) = (MigrationId(one.id), ShardId(one.shard), NodeId(one.source));
        let target = NodeId(one.target);
        let text = match order {
            MigrationOrderKind::OrderPause => format!("Pause {id}, which moves {shard} to {target}?"),
            MigrationOrderKind::OrderResume => format!("Go on with {id}, which moves {shard} to {target}?"),
            MigrationOrderKind::OrderCancel => format!("Give {id} up, so that {shard} stays on {source}?"),
            MigrationOrderKind::OrderUndo => format!("Undo {id}, so that {shard} is on {source} again?"),
            MigrationOrderKind::OrderUnspecified => return,
        };
        self.question = Some(Question { migration: one.id, order, text });
    }
}
