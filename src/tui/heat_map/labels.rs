//! The names of a row's bounds and of its leader.

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_view::{escape, key_bounds};

use super::HeatMap;
use crate::widgets::tail;

impl HeatMap {
    /// Formats a bound. A long one loses its beginning, which its neighbors usually share.
    pub(super) fn label(&self, bound: &[u8], width: usize) -> String {
        let key = Key::from_internal(Bytes::copy_from_slice(bound)).ok();
        let Some(key) = key.filter(|_| key_bounds::is_visible(&self.readable, bound)) else {
            return key_bounds::HIDDEN.to_owned();
        };
        let name = escape::cell(&key.display_name());
        let text = match key.database().map_or(0, |database| database.number()) {
            0 if name.is_empty() => "(first key)".to_owned(),
            0 => name,
            number => format!("(db {number}) {name}"),
        };
        tail(&text, width)
    }
}

pub(super) fn node_name(node: Option<u64>) -> String {
    node.map_or("none".to_owned(), |node| NodeId(node).to_string())
}
