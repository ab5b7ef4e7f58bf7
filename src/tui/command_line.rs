//! The `:` prompt: its input, completion menu, running command and output.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use nodenomad_view::{escape, humanize};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span};
use tokio::sync::oneshot;

use super::effect::Effect;
use super::host::{Completions, Output};
use super::line_editor::{INPUT_MAX_BYTES, LineEditor};
use super::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle};
use super::transcript::Transcript;
use super::widgets::{LineWriter, key_line};

const INTRODUCTION: &str = "Type a nomad command or a SQL query, for example:\n  \
                            kv ls /      SELECT * FROM '/' LIMIT 5      status      help";

#[derive(Default)]
pub struct CommandLine {
    pub is_open: bool,
    pub transcript: Transcript,
    editor: LineEditor,
    menu: Option<Menu>,
    is_running: bool,
    /// Takes the answer to the running command's question.
    answer: Option<oneshot::Sender<bool>>,
}

/// Two or more candidates, through which Tab cycles.
struct Menu {
    completions: Completions,
    selected: Option<usize>,
}

impl CommandLine {
    pub fn open(&mut self) {
        self.is_open = true;
        if self.transcript.is_empty() {
            self.transcript.push(INTRODUCTION, MUTED);
        }
    }

    pub fn handle_key(&mut self, key: KeyEvent) -> Option<Effect> {
        let menu = self.menu.take();
        let code = match (key.code, key.modifiers) {
            (KeyCode::Char('c'), KeyModifiers::CONTROL) => KeyCode::Esc,
            (KeyCode::Char('j'), KeyModifiers::CONTROL) => KeyCode::Enter,
            (code, _) => code,
        };
        match code {
            KeyCode::PageUp => self.transcript.scroll(-self.transcript.page()),
            KeyCode::PageDown => self.transcript.scroll(self.transcript.page()),
            KeyCode::Esc if menu.is_some() => {}
            KeyCode::Esc if self.is_running => {
                self.end();
                self.transcript
                    .push("interrupted; a change that was already sent can still take effect", MUTED);
                return Some(Effect::Cancel);
            }
            KeyCode::Esc => {
                self.editor.take();
                self.is_open = false;
            }
            _ if self.answer.is_some() => {
                let is_yes = matches!(code, KeyCode::Char('y' | 'Y'));
                self.transcript.push(if is_yes { "yes" } else { "no" }, MUTED);
                // The command may have ended already.
                let _ = self.answer.take()?.send(is_yes);
            }
            KeyCode::Enter if !self.is_running => return self.submit(),
            KeyCode::Tab | KeyCode::BackTab => match menu {
                Some(menu) => self.cycle(menu, code == KeyCode::Tab),
                None => return Some(Effect::Complete(self.editor.before_cursor().to_owned())),
            },
            _ => self.editor.handle_key(key),
        }
        None
    }

    fn submit(&mut self) -> Option<Effect> {
        let line = self.editor.take();
        match line.trim() {
            "" | "exit" => self.is_open = false,
            "q" | "quit" => return Some(Effect::Quit),
            _ => {
                self.editor.remember(&line);
                self.transcript.scroll(isize::MAX);
                self.transcript.push(&format!(":{line}"), STRONG);
                self.is_running = true;
                return Some(Effect::Run(line));
            }
        }
        None
    }

    /// Inserts pasted text. Its line breaks do not submit it.
    pub fn paste(&mut self, text: &str) {
        self.menu = None;
        if !self.editor.insert(text.replace("\r\n", "\n").replace('\r', "\n").trim_end_matches('\n')) {
            let limit = humanize::size(INPUT_MAX_BYTES as u64);
            self.receive(Output::Error(format!(
                "error: nothing was pasted, because the input would exceed {limit}"
            )));
        }
    }

    /// Offers the completions of `line`, unless the user has changed the input since. The list can be partial, so
    /// the common prefix of its candidates is not inserted.
    pub fn complete(&mut self, line: &str, completions: Completions) {
        match completions.candidates.len() {
            _ if !self.is_open || line != self.editor.before_cursor() => {}
            0 => {}
            1 => self.editor.replace_from(completions.start, &completions.candidates[0]),
            _ => self.menu = Some(Menu { completions, selected: None }),
        }
    }

    fn cycle(&mut self, menu: Menu, is_forward: bool) {
        let count = menu.completions.candidates.len();
        let at = match is_forward {
            true => menu.selected.map_or(0, |at| (at + 1) % count),
            false => (menu.selected.unwrap_or(0) + count - 1) % count,
        };
        self.editor.replace_from(menu.completions.start, &menu.completions.candidates[at]);
        self.menu = Some(Menu { selected: Some(at), ..menu });
    }

    pub fn receive(&mut self, output: Output) {
        match output {
            Output::Text(text) => self.transcript.push(&text, Style::new()),
            Output::Error(text) => self.transcript.push(&text, Severity::Bad.style()),
            Output::Confirm(question, answer) => {
                self.transcript.scroll(isize::MAX);
                self.transcript.push(&question, STRONG);
                self.answer = Some(answer);
                self.menu = None;
            }
        }
    }

    /// Records that the command has ended.
    pub fn end(&mut self) {
        self.is_running = false;
        self.answer = None;
    }

    pub fn draw(&self, buffer: &mut Buffer, area: Rect) {
        let prompt = self.transcript.draw(if self.is_running { "Running" } else { "Command" }, buffer, area);
        let mut spans = self.editor.spans(usize::from(prompt.width).saturating_sub(1));
        spans.insert(0, Span::styled(":", STRONG));
        if self.answer.is_some() {
            spans = vec![Span::styled("[y/N]", SELECTED)];
        }
        LineWriter::new(buffer, prompt).line(spans);
    }

    pub fn bottom_line(&self, width: u16) -> Line<'static> {
        match &self.menu {
            Some(menu) => menu.line(usize::from(width)),
            None if self.answer.is_some() => key_line(&[("y", "yes"), ("n", "no")]),
            None if self.is_running => key_line(&[("esc", "interrupt")]),
            None => key_line(&[("enter", "run"), ("tab", "complete"), ("↑ ↓", "history"), ("esc", "close")]),
        }
    }
}

impl Menu {
    /// The page of candidates that contains the selected one.
    fn line(&self, width: usize) -> Line<'static> {
        let candidates = &self.completions.candidates;
        let position = format!("tab {}/{}", self.selected.map_or(0, |at| at + 1), candidates.len());
        let mut line = Line::from(Span::styled(position, MUTED));
        for (at, candidate) in candidates.iter().enumerate() {
            let style = if self.selected == Some(at) { SELECTED } else { Style::new() };
            let span = Span::styled(escape::value(candidate.trim_end().as_bytes()), style);
            if line.width() + 2 + span.width() > width {
                if at > self.selected.unwrap_or(0) {
                    break;
                }
                line.spans.truncate(1);
            }
            line.spans.extend([Span::raw("  "), span]);
        }
        line
    }
}
