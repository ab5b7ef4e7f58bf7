//! Draws the data of each row as a bar in the colour of its leader. This replaces a heat map that would be blank.

use nodenomad_model::id::ShardId;
use nodenomad_view::humanize::{short_count, short_size, size};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Color;
use ratatui::text::Span;

use super::HeatMap;
use super::labels::node_name;
use super::samples::{BUSY_MIN_PER_S, ShardHeat};
use crate::columns::Column;
use crate::grid;
use crate::list::Sorting;
use crate::theme::{MUTED, STRONG, node_style};
use crate::widgets::{panel, segments};

/// The lines that are not rows: the border and the header.
pub const FIXED_LINES: usize = 3;
/// The width of a row's size, keys, shard and leader, and of the gaps between all columns.
const FIGURES_COLUMNS: u16 = 30;

impl HeatMap {
    pub(super) fn draw_data(&self, buffer: &mut Buffer, area: Rect) {
        let sum = |shards: &[ShardHeat]| {
            shards.iter().fold((0, 0), |(bytes, keys), it| (bytes + it.bytes, keys + it.keys))
        };
        let (bytes, keys): (u64, u64) = sum(&self.shards);
        let title =
            Span::styled(format!("Data by key range: {}, {} keys", size(bytes), short_count(keys)), STRONG);
        let remark = Span::styled(format!("load below {BUSY_MIN_PER_S} per shard"), MUTED);
        let inside = panel(buffer, area, title, remark, Color::DarkGray);
        let key_columns = inside.width / 4;
        let bar_columns = inside.width.saturating_sub(key_columns + FIGURES_COLUMNS);
        let columns = [
            Column::text("FROM KEY", key_columns, 0),
            Column::text("DATA", bar_columns, 0),
            Column::number("SIZE", 5, 0),
            Column::number("KEYS", 5, 0),
            Column::text("SHARD", 11, 0),
            Column::text("LEAD", 4, 0),
        ];
        let largest = (0..self.starts.len()).map(|row| sum(self.shards_of(row)).0).max().unwrap_or(0);
        grid::draw(buffer, inside, &columns, Sorting::NONE, self.selected_row(), self.starts.len(), |row| {
            let (load, (bytes, keys)) = (self.loads[row], sum(self.shards_of(row)));
            let more = if load.shards > 1 { format!(" +{}", load.shards - 1) } else { String::new() };
            let style = load.leader.map_or(MUTED, node_style);
            let mut cells = vec![
                Span::raw(self.label(&self.starts[row], key_columns.into())),
                Span::styled(segments(bytes, largest, bar_columns.into()), style),
                Span::raw(short_size(bytes)),
                Span::raw(short_count(keys)),
                Span::raw(format!("{}{more}", ShardId(load.shard))),
                Span::styled(node_name(load.leader), style),
            ];
            // A shard that was busy keeps several rows for a while, but only its whole size is known.
            if row > 0 && self.loads[row - 1].shard == load.shard {
                cells[2..].fill(Span::default());
            }
            cells
        });
    }

    /// The shards that overlap a row.
    fn shards_of(&self, row: usize) -> &[ShardHeat] {
        let first = self.shards.partition_point(|shard| shard.start <= self.starts[row]).saturating_sub(1);
        &self.shards[first..first + self.loads[row].shards]
    }
}
