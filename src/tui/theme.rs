//! Styles and symbols. Each severity has both a colour and a symbol, so either is enough to recognize it.
//!
//! Colours indicate only severity, and come from the terminal's 16-colour palette.
//! [`TerminalCapabilities::apply`] adapts a frame to terminals without colour or Unicode, so no other code
//! needs to handle them.

use ratatui::buffer::Buffer;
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

/// The ASCII replacement for a character.
fn to_ascii(c: char) -> char {
    match c {
        '●' | '◆' => '*',
        '○' => 'o',
        '◌' => '~',
        '▲' => '!',
        '✖' => 'x',
        '▶' | '→' | '▸' | '►' => '>',
        '←' | '◂' => '<',
        '↑' => '^',
        '↓' => 'v',
        '✓' => '+',
        '‖' => '=',
        '·' | '…' | '░' => '.',
        '│' | '┆' | '┃' | '┤' | '├' => '|',
        '─' | '━' | '–' => '-',
        '┌' | '┐' | '└' | '┘' | '┼' | '┴' | '┬' => '+',
        '▒' => ':',
        '▓' => '*',
        '▁' | '▂' => '_',
        '▃' | '▄' => 'o',
        '▅'..='█' => '#',
        '▉'..='▏' => '#',
        // Braille patterns, by their number of dots.
        '\u{2801}'..='\u{28ff}' => match (c as u32 - 0x2800).count_ones() {
            0..=2 => '.',
            3..=5 => ':',
            _ => '#',
        },
        '\u{2800}' => ' ',
        _ => '?',
    }
}

#[cfg(test)]
mod tests {
    use ratatui::layout::Rect;

    use super::*;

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
