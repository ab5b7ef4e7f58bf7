//! A heat map of the key space over time. Each row is a key range, and each column is a period. While the
//! cluster is nearly idle, the rows show their data instead.
//!
//! The rates of shards come with every poll. The load within a busy shard is estimated from the quantiles that its
//! leader samples for splits. The history stores keys and not rows, so after a split the past appears in the new rows.
//!
//! Guarantees: memory does not grow with time, and a key is displayed only if the last response permits it.

mod samples;
mod rows;
mod labels;
mod data;
mod render;

use std::cmp::Reverse;

use nodenomad_client::StatusDetails;
use nodenomad_model::wire::Span;
use nodenomad_net::wire::{KeySpace, MapReply};
use nodenomad_view::view_model::ViewModel;

use rows::{Prefixes, RowLoad};
use samples::{Bound, History, ShardHeat};

pub use samples::BUSY_MIN_PER_S;

/// The lines that are not rows: the border, the time axis, the busiest leader, the legend and the selection.
const FIXED_LINES: u16 = 7;
/// The height on a terminal with 24 lines.
const HEIGHT_DEFAULT: u16 = 21;

#[derive(Default)]
pub struct HeatMap {
    /// All user shards of the last response, in key order.
    shards: Vec<ShardHeat>,
    history: History,
    prefixes: Prefixes,
    readable: Vec<Span>,
    height: Option<u16>,
    /// The first key of each row.
    starts: Vec<Bound>,
    /// The current load of each row.
    loads: Vec<RowLoad>,
    /// A key in the selected row. Without one, the hottest row is selected.
    chosen: Option<Bound>,
}

impl HeatMap {
    /// Adds the response to one poll.
    pub fn record(&mut self, map: &MapReply, model: &ViewModel, details: &StatusDetails) {
        let KeySpace { readable, busiest } = details.key_space.as_deref().cloned().unwrap_or_default();
        self.readable = readable;
        self.shards = samples::measure(map, model, &busiest, &self.shards);
        self.history.record(model.now_ms, &self.shards);
        self.prefixes.record(model.now_ms, &self.shards);
        self.choose_rows();
    }

    /// Sets the height of the area in which the map is drawn.
    pub fn resize(&mut self, height: u16) {
        self.height = Some(height);
        self.choose_rows();
    }

    fn choose_rows(&mut self) {
        let count = self.height.unwrap_or(HEIGHT_DEFAULT).saturating_sub(FIXED_LINES).max(1);
        self.starts = rows::choose(&self.shards, &self.prefixes, count.into());
        self.loads = rows::loads(&self.starts, &self.shards);
    }

    /// Moves the selection down by `by` rows, or up if `by` is negative.
    pub fn step(&mut self, by: isize) {
        if let Some(row) = self.selected_row().filter(|_| by != 0) {
            self.chosen = self.starts.get(row.saturating_add_signed(by)).or(self.starts.last()).cloned();
        }
    }

    /// Selects the hottest row until the next step.
    pub fn follow_hottest(&mut self) {
        self.chosen = None;
    }

    /// The busiest shard of the selected row.
    pub fn selected_shard(&self) -> Option<u64> {
        self.selected_row().map(|row| self.loads[row].shard)
    }

    fn selected_row(&self) -> Option<usize> {
        let hottest = (0..self.loads.len()).min_by_key(|row| Reverse(self.loads[*row].per_s))?;
        let row = self.chosen.as_ref().map_or(hottest, |key| rows::row_of(&self.starts, key));
        (self.loads[row].shards > 0).then_some(row)
    }
}
