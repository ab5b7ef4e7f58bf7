//! The selected cell of the grid. Until the user moves it, it follows the hottest shard and that shard's leader.

use nodenomad_view::view_model::NodeRow;

use crate::list::Cursor;

#[derive(Default)]
pub struct GridCursor {
    pub(super) shard: Cursor,
    node: Cursor,
}

impl GridCursor {
    /// The index of the selected node in `nodes`, given the leader of the selected shard.
    pub fn column(&self, nodes: &[NodeRow], leader: Option<u64>) -> Option<usize> {
        self.node.or(leader).row(&node_ids(nodes))
    }

    pub(super) fn step_column(&mut self, nodes: &[NodeRow], leader: Option<u64>, by: isize) {
        self.node = self.node.or(leader);
        self.node.step(&node_ids(nodes), by);
    }
}

fn node_ids(nodes: &[NodeRow]) -> Vec<u64> {
    nodes.iter().map(|node| node.view.id).collect()
}
