//! The largest folders and keys below the open folder, as `nomad kv du` lists them.

use nodenomad_admin::sizes::{Entry, Kind, Sizes, figures, holders};
use nodenomad_view::escape;
use nodenomad_view::humanize::short_size;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::Span;

use crate::columns::Column;
use crate::grid;
use crate::list::Sorting;
use crate::theme::{MUTED, STRONG};
use crate::widgets::{LineWriter, bar, pane, tail};

const BAR_COLUMNS: u16 = 10;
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
        let mut notes = Vec::new();
        if let Some(fullest @ (node, disk)) = sizes.disks.iter().min_by_key(|(_, disk)| disk.free_bytes) {
            let parts =
                [disk.data_bytes, disk.history_bytes, disk.garbage_bytes, disk.log_bytes, disk.other_bytes];
            let ([data, history, garbage, log, other], free) =
                (parts.map(short_size), short_size(disk.free_bytes));
            notes.push(format!("{node}: {data} data, {history} history, {garbage} garbage, {log} log, {other} other, {free} free"));
            notes.extend(holders(fullest));
        }
        let writer = LineWriter::new(buffer, inside);
        let notes = Vec::from_iter(notes.iter().flat_map(|note| writer.wrap(note, 2)));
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
    }
}
