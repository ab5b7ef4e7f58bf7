//! Styles and symbols. Each severity has both a colour and a symbol, so either is enough to recognize it.
//!
//! The terminal's own 16 colours indicate severity. Each node has a colour from the fixed 256-colour palette.
//! [`TerminalCapabilities::apply`] adapts a frame to terminals without colour or Unicode, so no other code
//! needs to handle them.

use ratatui::buffer::{Buffer, Cell};
use ratatui::style::{Color, Modifier, Style};

pub use nodenomad_view::severity::Severity;

/// What the terminal can display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TerminalCapabilities {
    pub coloured: bool,
    pub ascii: bool,
}

/// The style of secondary text.
pub const MUTED: Style = Style::new().fg(Color::DarkGray);
/// The style of headings.
pub const STRONG: Style = Style::new().add_modifier(Modifier::BOLD);
/// The style of the selection.
pub const SELECTED: Style = Style::new().add_modifier(Modifier::REVERSED);

pub const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];

/// Colours of medium brightness, which are readable on dark and on light backgrounds. Red is left to failures.
const NODE_COLORS: [u8; 10] = [33, 172, 35, 170, 99, 37, 100, 168, 67, 137];

/// A node's colour. It depends only on the ID, so that it stays when other nodes join or leave.
pub fn node_color(node: u64) -> Color {
    Color::Indexed(NODE_COLORS[(node.saturating_sub(1) % NODE_COLORS.len() as u64) as usize])
}

pub fn node_style(node: u64) -> Style {
    Style::new().fg(node_color(node))
}

/// The style of braille dots that stand for a node. Bold tells them from those of a chart in the same colour.
pub fn track_style(node: u64) -> Style {
    STRONG.patch(node_style(node))
}

/// Gives a severity its colour.
pub trait SeverityStyle {
    fn style(self) -> Style;
}

impl SeverityStyle for Severity {
    fn style(self) -> Style {
        match self {
            Severity::Good => Style::new().fg(Color::Green),
            Severity::Busy => Style::new().fg(Color::Cyan),
            Severity::Warning => Style::new().fg(Color::Yellow),
            Severity::Bad => Style::new().fg(Color::Red).add_modifier(Modifier::BOLD),
        }
    }
}

impl TerminalCapabilities {
    /// Removes colours and replaces characters that the terminal cannot display.
    pub fn apply(self, buffer: &mut Buffer) {
        if self.coloured && !self.ascii {
            return;
        }
        for cell in &mut buffer.content {
            if let Some(digit) = node_digit(cell) {
                cell.set_char(digit);
            }
            if !self.coloured {
                (cell.fg, cell.bg) = (Color::Reset, Color::Reset);
            }
            if self.ascii && !cell.symbol().is_ascii() {
                let plain = cell.symbol().chars().next().map_or(' ', to_ascii);
                cell.set_char(plain);
            }
        }
    }
}

/// The replacement for braille dots in [`track_style`]: the last digit of the node's ID, if they fill half of the cell.
fn node_digit(cell: &Cell) -> Option<char> {
    let dots = cell.symbol().chars().next().filter(|c| ('\u{2800}'..='\u{28ff}').contains(c))?;
    let is_track = cell.modifier.contains(Modifier::BOLD);
    let digit = (1..=10).find(|node| is_track && node_color(*node) == cell.fg)? % 10;
    Some(if (dots as u8).count_ones() >= 4 { char::from(b'0' + digit as u8) } else { ' ' })
}

/// The ASCII replacement for a character.
fn to_ascii(c: char) -> char {
    match c {
        '●' | '◆' => '*',
        '○' => 'o',
        '◌' => '~',
        '▲' => '!',
        '✖' => 'x',
        '▶' | '→' | '▸' | '►' | '›' => '>',
        '←' | '◂' => '<',
        '↑' => '^',
        '↓' => 'v',
        '✓' => '+',
        '‖' => '=',
        '·' | '…' | '░' => '.',
        '│' | '┆' | '┃' | '┤' | '├' => '|',
        '─' | '━' | '–' => '-',
        '┌' | '┐' | '└' | '┘' | '┼' | '┴' | '┬' | '╭'..='╰' => '+',
        '▒' => ':',
        '▓' => '*',
        '▁' | '▂' => '_',
        '▃' | '▄' => 'o',
        '▅'..='█' => '#',
        '▉'..='▐' | '▖'..='▟' | '▀' | '■' => '#',
        // Braille patterns, by their number of dots.
        '\u{2801}'..='\u{28ff}' => match (c as u32 - 0x2800).count_ones() {
            0..=2 => '.',
            3..=5 => ':',
            _ => '#',
        },
        '\u{2800}' => ' ',
        _ => SUPERSCRIPTS
            .iter()
            .position(|digit| *digit == c)
            .map_or('?', |digit| char::from(b'0' + digit as u8)),
    }
}

#[cfg(test)]
mod tests {
    use ratatui::layout::Rect;

    use super::*;

    #[test]
    fn only_the_dots_of_tracks_become_digits() {
        let mut buffer = Buffer::empty(Rect::new(0, 0, 2, 1));
        buffer.set_string(0, 0, "⣿", track_style(13));
        buffer.set_string(1, 0, "⣿", node_style(13));
        TerminalCapabilities { coloured: false, ascii: false }.apply(&mut buffer);
        assert_eq!([buffer[(0, 0)].symbol(), buffer[(1, 0)].symbol()], ["3", "⣿"]);
    }

    #[test]
    fn ascii_terminal_gets_distinct_symbols_without_colour() {
        let states = [Severity::Good, Severity::Busy, Severity::Warning, Severity::Bad];
        let mut buffer = Buffer::empty(Rect::new(0, 0, 4, 1));
        for (x, state) in states.into_iter().enumerate() {
            buffer.set_string(x as u16, 0, state.symbol(), state.style());
        }
        TerminalCapabilities { coloured: false, ascii: true }.apply(&mut buffer);
        let signs: Vec<&str> = buffer.content.iter().map(|cell| cell.symbol()).collect();
        assert_eq!(signs, ["*", ">", "!", "x"]);
        assert!(buffer.content.iter().all(|cell| cell.fg == Color::Reset));
    }
}
