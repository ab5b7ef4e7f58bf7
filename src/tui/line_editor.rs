//! A one-line editor with the usual Readline keys, and a history in memory.

use std::collections::VecDeque;

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use nodenomad_view::escape;
use ratatui::text::Span;

use super::theme::SELECTED;

pub const INPUT_MAX_BYTES: usize = 64 << 10;
const HISTORY_MAX: usize = 200;

#[derive(Default)]
pub struct LineEditor {
    /// The text on each side of the cursor.
    before: String,
    after: String,
    /// Earlier inputs, newest first.
    history: VecDeque<String>,
    /// How many inputs the user has gone back. At 0, the editor shows the draft.
    recalled: usize,
    draft: String,
}

impl LineEditor {
    pub fn before_cursor(&self) -> &str {
        &self.before
    }

    /// Inserts all of `text` or nothing, because a truncated command could do something else.
    pub fn insert(&mut self, text: &str) -> bool {
        let fits = self.before.len() + self.after.len() + text.len() <= INPUT_MAX_BYTES;
        if fits {
            self.before.push_str(text);
        }
        fits
    }

    /// Replaces the text between the byte offset `start` and the cursor.
    pub fn replace_from(&mut self, start: usize, text: &str) {
        if self.before.is_char_boundary(start) {
            self.before.replace_range(start.., text);
        }
    }

    /// Empties the editor, and returns its text.
    pub fn take(&mut self) -> String {
        self.recalled = 0;
        std::mem::take(&mut self.before) + &std::mem::take(&mut self.after)
    }

    pub fn remember(&mut self, line: &str) {
        self.history.retain(|earlier| earlier != line);
        self.history.push_front(line.to_owned());
        self.history.truncate(HISTORY_MAX);
    }

    pub fn handle_key(&mut self, key: KeyEvent) {
        use KeyCode::*;
        const NONE: KeyModifiers = KeyModifiers::NONE;
        const CONTROL: KeyModifiers = KeyModifiers::CONTROL;
        const ALT: KeyModifiers = KeyModifiers::ALT;
        let previous = self.before.char_indices().next_back().map_or(0, |(at, _)| at);
        let next = self.after.chars().next().map_or(0, char::len_utf8);
        let word_start = self.before.trim_end().rfind(' ').map_or(0, |at| at + 1);
        let word_end =
            self.after.len() - self.after.trim_start().trim_start_matches(|c: char| c != ' ').len();
        match (key.code, key.modifiers.difference(KeyModifiers::SHIFT)) {
            (Left, NONE) | (Char('b'), CONTROL) => self.move_left(previous),
            (Left, _) | (Char('b'), ALT) => self.move_left(word_start),
            (Home, _) | (Char('a'), CONTROL) => self.move_left(0),
            (Right, NONE) | (Char('f'), CONTROL) => self.before.extend(self.after.drain(..next)),
            (Right, _) | (Char('f'), ALT) => self.before.extend(self.after.drain(..word_end)),
            (End, _) | (Char('e'), CONTROL) => self.before.push_str(&std::mem::take(&mut self.after)),
            (Backspace, NONE) | (Char('h'), CONTROL) => self.before.truncate(previous),
            (Backspace, _) | (Char('w'), CONTROL) => self.before.truncate(word_start),
            (Delete, _) | (Char('d'), CONTROL) => self.after.replace_range(..next, ""),
            (Char('u'), CONTROL) => self.before.clear(),
            (Char('k'), CONTROL) => self.after.clear(),
            (Up, _) | (Char('p'), CONTROL) => self.recall((self.recalled + 1).min(self.history.len())),
            (Down, _) | (Char('n'), CONTROL) => self.recall(self.recalled.saturating_sub(1)),
            (Char(c), NONE) => {
                self.insert(c.encode_utf8(&mut [0; 4]));
            }
            _ => {}
        }
    }

    fn move_left(&mut self, to: usize) {
        self.after.insert_str(0, &self.before.split_off(to));
    }

    fn recall(&mut self, steps: usize) {
        if self.recalled == 0 {
            self.draft = self.take();
        }
        self.before = steps.checked_sub(1).map_or(&self.draft, |at| &self.history[at]).clone();
        self.after.clear();
        self.recalled = steps;
    }

    /// The text, scrolled so that the cursor is within `width` cells.
    pub fn spans(&self, width: usize) -> Vec<Span<'static>> {
        let shown = |c: char| match c {
            '\\' => Span::raw("\\"),
            _ => Span::raw(escape::cell(c.encode_utf8(&mut [0; 4]).as_bytes())),
        };
        let mut after = self.after.chars().map(shown);
        let cursor = after.next().unwrap_or_else(|| Span::raw(" ")).style(SELECTED);
        let mut used = cursor.width();
        let visible = self.before.chars().rev().map(shown).take_while(|span| {
            used += span.width();
            used <= width
        });
        let mut spans: Vec<Span<'static>> = visible.collect();
        spans.reverse();
        spans.push(cursor);
        spans.extend(after.take(width));
        spans
    }
}
