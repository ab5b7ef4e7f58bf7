//! Human-readable tables: aligned columns, no borders, uppercase headers.
//!
//! Guarantees: on a terminal, no line is wider than the terminal (80 columns if the width is unknown). On a
//! pipe, lines are never wrapped or truncated. The layout is not stable; programs should use `-o json`.

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, presets};

/// The width to assume if the terminal's width is unknown.
const COLUMNS_DEFAULT: u16 = 80;

/// Renders rows under a header. `columns` is the terminal's width, or `None` on a pipe. A header that starts
/// with `>` marks a right-aligned, numeric column.
pub fn render(columns: Option<u16>, header: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = borderless(columns);
    table.set_header(header.iter().map(|name| name.trim_start_matches('>')));
    for row in rows {
        assert_eq!(row.len(), header.len(), "a row has a cell for each column");
        table.add_row(row);
    }
    for (at, name) in header.iter().enumerate() {
        let column = table.column_mut(at).expect("there is a column for each name");
        column.set_padding((0, if at + 1 == header.len() { 0 } else { 2 }));
        // Users copy IDs into other commands.
        if *name == "ID" {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
        if name.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    text(&table)
}

/// Renders each part on its own line, with word wrapping at the terminal's width.
pub fn paragraphs(columns: Option<u16>, parts: &[String]) -> String {
    let mut table = borderless(columns);
    for part in parts {
        table.add_row([part]);
    }
    if let Some(column) = table.column_mut(0) {
        column.set_padding((0, 0));
    }
    text(&table)
}

/// Creates a table that wraps its cells only if the width is known.
fn borderless(columns: Option<u16>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if let Some(columns) = columns {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(columns);
    }
    table
}

fn text(table: &Table) -> String {
    let lines: Vec<String> = table.lines().map(|line| line.trim_end().to_owned()).collect();
    lines.join("\n") + "\n"
}

/// Renders aligned name-value pairs, one per line.
pub fn pairs(rows: &[(&str, String)]) -> String {
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    rows.iter().map(|(name, value)| format!("{name:width$}  {value}\n")).collect()
}

/// Returns the terminal width: `COLUMNS` if it is set to a plausible value, otherwise the default.
pub fn terminal_columns() -> u16 {
    let from_env = std::env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
    from_env.filter(|columns| (20..=1_000).contains(columns)).unwrap_or(COLUMNS_DEFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> Vec<Vec<String>> {
        let long = "/a/rather/long/key/that/goes/on/and/on/and/does/not/fit/a/line/of/eighty/columns/at/all";
        vec![vec!["1".into(), "n1".into(), "short".into()], vec!["20".into(), "n2".into(), long.into()]]
    }

    #[test]
    fn no_line_is_wider_than_the_terminal() {
        let text = render(Some(80), &[">ID", "NODE", "KEY"], rows());
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.starts_with("ID  NODE  KEY\n 1  n1    short\n"), "{text}");
    }

    #[test]
    fn a_pipe_gets_whole_lines() {
        let text = render(None, &[">ID", "NODE", "KEY"], rows());
        assert_eq!(text.lines().count(), 3);
    }

    #[test]
    fn paragraphs_break_between_words_on_a_terminal_only() {
        let parts = ["one two three four five six".to_owned(), "seven".to_owned()];
        assert_eq!(paragraphs(Some(20), &parts), "one two three four\nfive six\nseven\n");
        assert_eq!(paragraphs(None, &parts), "one two three four five six\nseven\n");
    }

    #[test]
    fn pairs_line_up() {
        assert_eq!(pairs(&[("a", "1".into()), ("bcd", "2".into())]), "a    1\nbcd  2\n");
    }
}
