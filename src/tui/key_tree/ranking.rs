//! The largest folders and keys below the open folder, as `nomad kv du` lists them. A treemap of their
//! sizes takes the lines that the list leaves.

use nodenomad_admin::sizes::{Entry, Kind, Sizes, figures, holders};
use nodenomad_view::escape;
use nodenomad_view::humanize::short_size;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Span;

use crate::columns::Column;
use crate::grid;
use crate::list::Sorting;
use crate::theme::{MUTED, STRONG};
use crate::widgets::{LineWriter, Ramp, bar, pane, tail, wrap};

const BAR_COLUMNS: u16 = 10;
/// The height that the treemap asks for while the list is open, and the height that it needs.
const MAP_LINES: usize = 14;
const MAP_LINES_MIN: u16 = 3;
const COLUMNS: &[Column] = &[
    Column::text("NAME", 20, 0).growing(),
    Column::number("SIZE", 10, 0),
    Column::number("KEYS", 6, 1),
    Column::text("SHARE", BAR_COLUMNS, 2),
];

#[derive(Clone, Debug, Default)]
pub(super) struct Ranking {
    pub sizes: Option<Result<Sizes, String>>,
    /// Whether the list fills the screen and gets the arrow keys.
    pub is_open: bool,
    pub row: usize,
}

impl Ranking {
    pub fn entries(&self) -> &[Entry] {
        if let Some(Ok(sizes)) = &self.sizes { &sizes.entries } else { &[] }
    }

    pub fn step(&mut self, rows: isize) {
        self.row = self.row.saturating_add_signed(rows).min(self.entries().len().saturating_sub(1));
    }

    /// How many lines a pane of this width can fill.
    pub fn lines(&self, width: u16) -> usize {
        let (rows, columns) = (self.entries().len(), usize::from(width).saturating_sub(2));
        let map = if self.is_open && rows > 1 { MAP_LINES } else { 0 };
        match &self.sizes {
            None => 3,
            Some(Err(message)) => 2 + wrap(message, columns, 0).len(),
            Some(Ok(sizes)) => 3 + rows + map + disk_notes(sizes, columns).len(),
        }
    }

    pub fn draw(&self, buffer: &mut Buffer, area: Rect, prefix: &[u8]) {
        let Some(Ok(sizes)) = &self.sizes else {
            let inside = pane(buffer, area, "Largest");
            let error = self.sizes.as_ref().and_then(|sizes| sizes.as_ref().err());
            return LineWriter::new(buffer, inside).text(error.map_or("Measuring…", String::as_str), 0);
        };
        let [bytes, keys] = figures(sizes.total);
        let mut title = format!("Largest of {bytes}, {keys} keys");
        if self.is_open && !prefix.is_empty() {
            let columns = usize::from(area.width).saturating_sub(title.len() + 8);
            title += &format!(" in {}", tail(&escape::cell(prefix), columns));
        }
        let inside = pane(buffer, area, if sizes.entries.is_empty() { "Largest" } else { &title });
        let mut notes = disk_notes(sizes, inside.width.into());
        // The header and the first two rows matter more than the notes.
        notes.truncate(usize::from(inside.height).saturating_sub(1 + sizes.entries.len().min(2)));
        let list = Rect { height: inside.height.saturating_sub(notes.len() as u16), ..inside };
        let mut writer =
            LineWriter::new(buffer, Rect { y: list.bottom(), height: inside.height - list.height, ..inside });
        notes.into_iter().for_each(|note| writer.line(Span::styled(note, MUTED)));
        // All names start with the open folder, so a long one keeps its end.
        let name_columns = usize::from(inside.width).saturating_sub(29).max(20);
        let row = |at: usize| {
            let Entry { kind, size, .. } = sizes.entries[at];
            let ([bytes, keys], name) = (figures(size), tail(&sizes.entries[at].label(), name_columns));
            let name = if kind == Kind::Folder { Span::styled(name, STRONG) } else { Span::raw(name) };
            vec![
                name,
                bytes.into(),
                keys.into(),
                bar(size.bytes, sizes.total.bytes, BAR_COLUMNS.into()).into(),
            ]
        };
        let (sorting, selected) = (Sorting { column: 1, descending: true }, self.is_open.then_some(self.row));
        grid::draw(buffer, list, COLUMNS, sorting, selected, sizes.entries.len(), row);
        let free = usize::from(list.height).saturating_sub(sizes.entries.len() + 1) as u16;
        if free >= MAP_LINES_MIN {
            treemap(&sizes.entries, 0, buffer, Rect { y: list.bottom() - free, height: free, ..list });
        }
    }
}

/// The lines that say what else fills the fullest disk.
fn disk_notes(sizes: &Sizes, columns: usize) -> Vec<String> {
    let Some(fullest @ (node, disk)) = sizes.disks.iter().min_by_key(|(_, disk)| disk.free_bytes) else {
        return Vec::new();
    };
    let parts = [disk.data_bytes, disk.history_bytes, disk.garbage_bytes, disk.log_bytes, disk.other_bytes];
    let ([data, history, garbage, log, other], free) = (parts.map(short_size), short_size(disk.free_bytes));
    let usage = format!(
        "{node}: {data} data, {history} history, {garbage} garbage, {log} log, {other} other, {free} free"
    );
    [usage].into_iter().chain(holders(fullest)).flat_map(|note| wrap(&note, columns, 2)).collect()
}

/// Gives each entry a tile whose area is proportional to its bytes. `rank` is the first entry's position in the list.
fn treemap(entries: &[Entry], rank: usize, buffer: &mut Buffer, area: Rect) {
    let Some(first) = entries.first().filter(|_| !area.is_empty()) else { return };
    if entries.len() == 1 {
        // The name and an empty column separate the tiles where there are no colours.
        let (columns, colours) = (usize::from(area.width - 1).max(1), Ramp::SHARE.0.len());
        let style = Style::new().fg(Ramp::SHARE.at(rank % colours, colours));
        let mut writer = LineWriter::new(buffer, area);
        let name = if columns < 4 { String::new() } else { tail(&first.label(), columns) };
        let name = Span::styled(name, STRONG);
        let edge = Span::styled("▄".repeat(columns.saturating_sub(name.width())), style);
        writer.line(vec![name, edge]);
        return (1..area.height).for_each(|_| writer.line(Span::styled("█".repeat(columns), style)));
    }
    let total: u64 = entries.iter().map(|entry| entry.size.bytes).sum();
    let (mut count, mut bytes) = (1, first.size.bytes);
    while count + 1 < entries.len() && bytes + entries[count].size.bytes <= total / 2 {
        (count, bytes) = (count + 1, bytes + entries[count].size.bytes);
    }
    let part = |cells: u16| (f64::from(cells) * bytes as f64 / total.max(1) as f64).round() as u16;
    // Names need wide tiles, and a cell is twice as high as it is wide.
    let (one, other) = if area.width > 4 * area.height {
        let width = part(area.width);
        (Rect { width, ..area }, Rect { x: area.x + width, width: area.width - width, ..area })
    } else {
        let height = part(area.height);
        (Rect { height, ..area }, Rect { y: area.y + height, height: area.height - height, ..area })
    };
    treemap(&entries[..count], rank, buffer, one);
    treemap(&entries[count..], rank + count, buffer, other);
}
