//! The scrollable output of commands. It keeps only the newest lines, and shows control characters as text.

use std::collections::VecDeque;

use nodenomad_view::escape;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Span;

use super::widgets::{LineWriter, char_width, docked_pane};

const LINES_MAX: usize = 5_000;
const COLUMNS_MIN: u16 = 20;
/// The lines of a terminal that never show output: the header, the tabs, two borders, the prompt and the hints.
const RESERVED_LINES: u16 = 6;

#[derive(Default)]
pub struct Transcript {
    /// The terminal's size. A line is wrapped when it is added.
    pub size: Rect,
    lines: VecDeque<Span<'static>>,
    dropped: usize,
    /// The number of lines below the visible ones. At 0, the view follows new output.
    below: usize,
}

/// The width of a command's output on a terminal of this size.
pub fn columns(size: Rect) -> u16 {
    size.width.saturating_sub(2).max(COLUMNS_MIN)
}

impl Transcript {
    pub fn new(size: Rect) -> Transcript {
        Transcript { size, ..Transcript::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub fn push(&mut self, text: &str, style: Style) {
        let text = escape::value(text.strip_suffix('\n').unwrap_or(text).as_bytes()).replace('\t', "  ");
        for mut rest in text.split('\n') {
            while let Some(at) = wrap_point(rest, usize::from(columns(self.size))) {
                self.push_line(&rest[..at], style);
                rest = &rest[at..];
            }
            self.push_line(rest, style);
        }
    }

    fn push_line(&mut self, line: &str, style: Style) {
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
            self.dropped += 1;
        }
        self.lines.push_back(Span::styled(line.to_owned(), style));
        if self.below > 0 {
            self.scroll(-1);
        }
    }

    /// The number of lines that fit on the screen.
    pub fn page(&self) -> isize {
        self.size.height.saturating_sub(RESERVED_LINES).max(1) as isize
    }

    /// Scrolls down by `by` lines, or up if `by` is negative.
    pub fn scroll(&mut self, by: isize) {
        let hidden = self.lines.len().saturating_add_signed(-self.page());
        self.below = self.below.saturating_add_signed(-by).min(hidden);
    }

    /// Draws a pane at the bottom of `area`, and returns its last line, which stays free for a prompt.
    pub fn draw(&self, title: &str, buffer: &mut Buffer, area: Rect) -> Rect {
        let height = self.lines.len().min(usize::from(area.height.saturating_sub(3)));
        let first = (self.lines.len() - height).saturating_sub(self.below);
        let mut title = title.to_owned();
        if height < self.lines.len() {
            let start = self.dropped + first;
            let total = self.dropped + self.lines.len();
            title += &format!(": lines {}–{} of {total}; pgup and pgdn scroll", start + 1, start + height);
        }
        let inside = docked_pane(buffer, area, height + 1, &title);
        let mut writer = LineWriter::new(buffer, inside);
        for line in self.lines.range(first..first + height) {
            writer.line(line.clone());
        }
        writer.rest()
    }
}

/// The byte offset at which a line that is wider than `columns` continues, if possible after a space.
fn wrap_point(line: &str, columns: usize) -> Option<usize> {
    let mut used = 0;
    let (end, _) = line.char_indices().find(|(_, c)| {
        used += char_width(*c);
        used > columns
    })?;
    Some(line[..end].rfind(' ').filter(|space| *space > end / 2).map_or(end, |space| space + 1))
}
