//! Small widgets: a titled pane, a line writer, progress bars, meters and sparklines.
//!
//! No widget draws outside its area, however small the area is.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Clear, Widget};

use super::theme::{MUTED, STRONG};

/// Writes lines into an area from top to bottom.
pub struct LineWriter<'a> {
    buffer: &'a mut Buffer,
    area: Rect,
    next: u16,
}

impl<'a> LineWriter<'a> {
    pub fn new(buffer: &'a mut Buffer, area: Rect) -> LineWriter<'a> {
        let area = area.intersection(buffer.area);
        LineWriter { buffer, area, next: 0 }
    }

    /// Writes a line, clipped to the area's width. Does nothing if the area is full.
    pub fn line<'l>(&mut self, line: impl Into<Line<'l>>) {
        if self.next < self.area.height {
            self.buffer.set_line(self.area.x, self.area.y + self.next, &line.into(), self.area.width);
            self.next += 1;
        }
    }

    /// Writes text with word wrapping. Continuation lines are indented by `indent`.
    pub fn text(&mut self, text: &str, indent: usize) {
        for line in self.wrap(text, indent) {
            self.line(line);
        }
    }

    /// Returns the lines that [`LineWriter::text`] would write.
    pub fn wrap(&self, text: &str, indent: usize) -> Vec<String> {
        wrap(text, self.area.width.into(), indent)
    }

    pub fn skip(&mut self) {
        self.next = self.next.saturating_add(1).min(self.area.height);
    }

    pub fn rows_left(&self) -> u16 {
        self.area.height - self.next
    }

    /// The unused part of the area.
    pub fn rest(&self) -> Rect {
        let Rect { x, y, width, height } = self.area;
        Rect { x, y: y + self.next, width, height: height - self.next }
    }
}

/// Breaks text between words. Continuation lines are indented by `indent`.
pub fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in text.split(' ') {
        if !line.trim().is_empty() && text_width(&line) + 1 + text_width(word) > width {
            lines.push(std::mem::replace(&mut line, " ".repeat(indent)));
        } else if !line.trim().is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines.push(line);
    lines
}

/// Draws a border with a title, and returns the inner area.
pub fn pane(buffer: &mut Buffer, area: Rect, title: &str) -> Rect {
    panel(buffer, area, Span::styled(title, STRONG), Span::default(), Color::DarkGray)
}

/// Like [`pane`], with a coloured border and a note in its bottom right corner.
pub fn panel<'a>(
    buffer: &mut Buffer,
    area: Rect,
    title: impl Into<Line<'a>>,
    note: Span<'a>,
    border: Color,
) -> Rect {
    let area = area.intersection(buffer.area);
    let padded =
        |line: Line<'a>| Line::from_iter([Span::raw(" ")].into_iter().chain(line).chain([Span::raw(" ")]));
    let mut block = Block::bordered().border_type(BorderType::Rounded).border_style(border);
    block = block.title_style(Color::Reset).title(padded(title.into()));
    if !note.content.is_empty() {
        block = block.title_bottom(padded(note.into()).right_aligned());
    }
    let inside = block.inner(area);
    if !area.is_empty() {
        block.render(area, buffer);
    }
    inside
}

/// Clears the last `lines` lines of `area`, and returns them.
pub fn dock(buffer: &mut Buffer, area: Rect, lines: usize) -> Rect {
    let height = lines.min(usize::from(area.height)) as u16;
    let docked = Rect { y: area.bottom() - height, height, ..area }.intersection(buffer.area);
    Clear.render(docked, buffer);
    docked
}

/// Draws an empty pane for `lines` lines over the bottom of `area`, and returns its inner area.
pub fn docked_pane(buffer: &mut Buffer, area: Rect, lines: usize, title: &str) -> Rect {
    let area = dock(buffer, area, lines + 2);
    pane(buffer, area, title)
}

/// A line of keys, each with its action.
pub fn key_line(keys: &[(&'static str, &'static str)]) -> Line<'static> {
    let spans = keys
        .iter()
        .flat_map(|(key, action)| [Span::styled(*key, STRONG), Span::styled(format!(" {action}  "), MUTED)]);
    Line::from(spans.collect::<Vec<_>>())
}

/// The number of cells that a printable character takes.
pub fn char_width(c: char) -> usize {
    if c.is_ascii() { 1 } else { Span::raw(c.to_string()).width() }
}

fn text_width(text: &str) -> usize {
    text.chars().map(char_width).sum()
}

/// Shortens a key to `width` cells at its start, because its end tells it from its neighbors.
pub fn tail(text: &str, width: usize) -> String {
    if text_width(text) <= width {
        return text.to_owned();
    }
    fitted(&text.chars().rev().collect::<String>(), width).trim_end().chars().rev().collect()
}

/// Pads `text` to `width` cells, or truncates it with an ellipsis.
pub fn fitted(text: &str, width: usize) -> String {
    let mut text = text.to_owned();
    let mut used = text_width(&text);
    if used > width {
        while used >= width
            && let Some(last) = text.pop()
        {
            used -= char_width(last);
        }
        text.push('…');
        used += 1;
    }
    text + &" ".repeat(width.saturating_sub(used))
}

/// Partial blocks, in eighths of a cell from left to right.
const EIGHTHS: [char; 8] = [' ', '▏', '▎', '▍', '▌', '▋', '▊', '▉'];

/// A progress bar of `width` cells that shows the fraction `part / whole`.
pub fn bar(part: u64, whole: u64, width: usize) -> String {
    let whole = u128::from(whole.max(1));
    let eighths = (u128::from(part).min(whole) * 8 * width as u128 / whole) as usize;
    let mut bar = "█".repeat(eighths / 8);
    if !eighths.is_multiple_of(8) {
        bar.push(EIGHTHS[eighths % 8]);
    }
    let left = width - bar.chars().count();
    bar + &"░".repeat(left)
}

/// Like [`bar`], in segments that stay apart from those of the next line.
pub fn segments(part: u64, whole: u64, width: usize) -> String {
    let lit = ((part as f64 / whole.max(1) as f64 * width as f64).round() as usize).min(width);
    "■".repeat(lit) + &"·".repeat(width - lit)
}

/// A gradient of colours from the 256-colour palette, which are visible on dark and on light backgrounds.
#[derive(Clone, Copy)]
pub struct Ramp(pub &'static [u8]);

impl Ramp {
    /// From green to red, for a resource that can run out.
    pub const USAGE: Ramp = Ramp(&[35, 71, 142, 172, 167]);
    /// From blue to pink, for a part of a whole.
    pub const SHARE: Ramp = Ramp(&[32, 68, 104, 140, 134, 170]);

    /// The colour of this step out of `steps`, counted from 0.
    pub fn at(self, step: usize, steps: usize) -> Color {
        Color::Indexed(self.0[step * self.0.len() / steps])
    }
}

/// The percentage in five cells, followed by a row of `cells` segments.
pub fn meter(percent: u64, cells: usize, ramp: Ramp) -> Line<'static> {
    let lit = (percent.min(100) as usize * cells + 50) / 100;
    let segment = |at: usize| match at < lit {
        true => Span::styled("■", Style::new().fg(ramp.at(at, cells))),
        false => Span::styled("·", MUTED),
    };
    [Span::raw(format!("{percent:>3}% "))].into_iter().chain((0..cells).map(segment)).collect()
}

/// The braille character with these dots, which are numbered from 0 to 7, row by row.
pub fn braille(is_set: impl Fn(usize) -> bool) -> char {
    let bits = [0x01, 0x08, 0x02, 0x10, 0x04, 0x20, 0x40, 0x80].into_iter().enumerate();
    char::from_u32(bits.filter(|(n, _)| is_set(*n)).fold(0x2800, |all, (_, bit)| all | bit)).unwrap_or(' ')
}

/// The levels of a sparkline, lowest first.
const SPARKS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A sparkline, scaled so that the maximum has full height. Unknown values are blank.
pub fn sparkline(numbers: &[Option<u64>]) -> String {
    let max = numbers.iter().flatten().copied().max().unwrap_or(0).max(1);
    let spark = |number: &Option<u64>| match number {
        None => ' ',
        Some(number) => SPARKS[(u128::from(*number) * 7 / u128::from(max)) as usize],
    };
    numbers.iter().map(spark).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_characters_take_two_cells() {
        assert_eq!([7, 6, 5].map(|width| tail("/東京/1", width)), ["/東京/1", "…京/1", "…京/1"]);
        let area = Rect::new(0, 0, 6, 2);
        let mut buffer = Buffer::empty(area);
        LineWriter::new(&mut buffer, area).text("東京 大阪", 0);
        assert_eq!(crate::draw::lines(&buffer), "東京\n大阪\n");
    }

    #[test]
    fn bars_and_sparklines_have_the_requested_width() {
        assert_eq!(bar(1, 2, 5), "██▌░░");
        assert_eq!((bar(0, 0, 3), bar(9, 3, 3)), ("░░░".to_owned(), "███".to_owned()));
        assert_eq!(sparkline(&[Some(0), None, Some(7), Some(14)]), "▁ ▄█");
        for part in 0..100 {
            assert_eq!(bar(part, 99, 7).chars().count(), 7);
        }
        assert_eq!(bar(u64::MAX, u64::MAX, 2), "██");
    }

    #[test]
    fn text_wraps_between_words_and_stays_in_its_area() {
        let mut buffer = Buffer::empty(Rect::new(0, 0, 10, 4));
        let mut writer = LineWriter::new(&mut buffer, Rect::new(1, 1, 8, 9));
        writer.text("one two three four five six seven", 1);
        assert_eq!(writer.rows_left(), 0);
        let text: Vec<String> =
            (0..4).map(|y| (0..10).map(|x| buffer[(x, y)].symbol().to_owned()).collect::<String>()).collect();
        assert_eq!(text, ["          ", " one two  ", "  three   ", "  four    "]);
        LineWriter::new(&mut buffer, Rect::new(50, 50, 3, 3)).line("x");
    }
}
