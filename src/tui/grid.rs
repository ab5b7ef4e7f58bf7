//! A table widget with sorting, selection and mouse support, which drops columns that do not fit.
//!
//! The most important columns are kept, and some columns share the remaining width. The caller supplies the
//! content of the rows.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Color;
use ratatui::text::{Line, Span};

use super::columns::Column;
use super::list::{Sorting, first_visible_row};
use super::theme::{MUTED, SELECTED, STRONG};

/// Space between two columns, in cells.
const GAP: u16 = 1;

/// Returns the index and width of each column that fits.
fn fit(columns: &[Column], width: u16) -> Vec<(usize, u16)> {
    let mut kept: Vec<usize> = (0..columns.len()).collect();
    let needs =
        |kept: &[usize]| kept.iter().map(|at| columns[*at].width + GAP).sum::<u16>().saturating_sub(GAP);
    while needs(&kept) > width {
        let last = kept.iter().copied().filter(|at| columns[*at].rank > 0).max_by_key(|at| columns[*at].rank);
        let Some(last) = last else { break };
        kept.retain(|at| *at != last);
    }
    let spare = width.saturating_sub(needs(&kept));
    let extra = spare / kept.iter().filter(|at| columns[**at].grows).count().max(1) as u16;
    kept.iter().map(|at| (*at, columns[*at].width + if columns[*at].grows { extra } else { 0 })).collect()
}

/// The column at screen position `x` of a table that is drawn in `area`.
pub fn column_at(columns: &[Column], area: Rect, x: u16) -> Option<usize> {
    let mut begin = area.x;
    for (at, width) in fit(columns, area.width) {
        if (begin..begin + width).contains(&x) {
            return Some(at);
        }
        begin += width + GAP;
    }
    None
}

/// A table whose first column has no title has no header.
pub fn header_lines(columns: &[Column]) -> u16 {
    columns.first().is_some_and(|first| !first.title.is_empty()).into()
}

/// Draws the column headers and as many of the `count` rows as fit, including the selected row.
pub fn draw<Cell: Into<Line<'static>>>(
    buffer: &mut Buffer,
    area: Rect,
    columns: &[Column],
    sorting: Sorting,
    selected: Option<usize>,
    count: usize,
    row: impl Fn(usize) -> Vec<Cell>,
) {
    let area = area.intersection(buffer.area);
    if area.is_empty() {
        return;
    }
    let fitted = fit(columns, area.width);
    let mut x = area.x;
    for (at, width) in &fitted {
        let is_sorted = sorting.column == *at;
        let sign = if sorting.descending { "↓" } else { "↑" };
        let title =
            if is_sorted { format!("{}{sign}", columns[*at].title) } else { columns[*at].title.to_owned() };
        let style = if is_sorted { STRONG } else { MUTED };
        cell(buffer, area, (x, area.y), *width, columns[*at].is_number, &Span::styled(title, style).into());
        x += width + GAP;
    }
    let header = header_lines(columns);
    let height = usize::from(area.height - header);
    let first = first_visible_row(selected.unwrap_or(0), count, height);
    for (line, at) in (first..count.min(first + height)).enumerate() {
        let y = area.y + header + line as u16;
        let cells: Vec<Line<'static>> = row(at).into_iter().map(Into::into).collect();
        debug_assert_eq!(cells.len(), columns.len(), "a row has a cell for each column");
        let mut x = area.x;
        for (column, width) in &fitted {
            cell(buffer, area, (x, y), *width, columns[*column].is_number, &cells[*column]);
            x += width + GAP;
        }
        if selected == Some(at) {
            for position in (Rect { y, height: 1, ..area }).intersection(buffer.area).positions() {
                // In reverse video, the filled part of a bar would look empty.
                if !buffer[position].symbol().starts_with(|symbol| ('▀'..='▟').contains(&symbol)) {
                    buffer[position].set_style(SELECTED).set_fg(Color::Reset);
                } else if buffer[position].fg == Color::Reset {
                    buffer[position].set_fg(Color::Cyan);
                }
            }
        }
    }
}

/// Writes one cell, right-aligned if requested, and truncated with an ellipsis if necessary.
fn cell(buffer: &mut Buffer, area: Rect, (x, y): (u16, u16), width: u16, to_right: bool, line: &Line<'_>) {
    let width = width.min(area.right().saturating_sub(x));
    let long = line.width();
    let padding = if to_right { usize::from(width).saturating_sub(long) as u16 } else { 0 };
    if long <= usize::from(width) {
        buffer.set_line(x + padding, y, line, width - padding);
    } else if width > 0 {
        let (end, _) = buffer.set_line(x, y, line, width - 1);
        buffer[(end, y)].set_char('…');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] = &[
        Column::text("ID", 4, 0),
        Column::text("RANGE", 6, 1).growing(),
        Column::number("SIZE", 5, 2),
        Column::number("P99", 4, 3),
    ];

    #[test]
    fn least_important_columns_are_dropped_and_one_column_grows() {
        assert_eq!(fit(COLUMNS, 30), [(0, 4), (1, 14), (2, 5), (3, 4)]);
        assert_eq!(fit(COLUMNS, 20), [(0, 4), (1, 9), (2, 5)]);
        assert_eq!(fit(COLUMNS, 5), [(0, 4)]);
        assert_eq!(fit(COLUMNS, 0), [(0, 4)]);
    }

    #[test]
    fn a_click_finds_its_column() {
        let area = Rect::new(10, 5, 30, 4);
        assert_eq!(
            [9, 10, 14, 15, 30, 39].map(|x| column_at(COLUMNS, area, x)),
            [None, Some(0), None, Some(1), Some(2), Some(3)]
        );
    }

    #[test]
    fn rows_are_clipped_to_the_area() {
        let mut buffer = Buffer::empty(Rect::new(0, 0, 20, 3));
        let row = |at: usize| {
            ["s1".to_owned(), "a very long range".to_owned(), at.to_string(), "1".to_owned()]
                .map(Span::raw)
                .to_vec()
        };
        let area = buffer.area;
        draw(&mut buffer, area, COLUMNS, Sorting::by(0), Some(8), 10, row);
        let line = |y: u16| (0..20).map(|x| buffer[(x, y)].symbol().to_owned()).collect::<String>();
        assert_eq!(
            [line(0), line(1), line(2)],
            ["ID↑  RANGE      SIZE", "s1   a very l…     7", "s1   a very l…     8"]
        );
        for (width, height) in [(0, 0), (1, 1), (3, 9), (200, 1)] {
            draw(&mut buffer, Rect::new(0, 0, width, height), COLUMNS, Sorting::by(0), None, 10, row);
        }
    }
}
