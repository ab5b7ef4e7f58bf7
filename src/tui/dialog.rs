//! The dialog of an operating key: the choice of a target, the cluster's plan, and the confirmation.
//!
//! An operation that has a dry run can be confirmed only after that dry run has succeeded.

use std::ops::ControlFlow;

use crossterm::event::KeyCode;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::effect::Effect;
use super::host::Output;
use super::list::first_visible_row;
use super::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle};
use super::transcript::Transcript;
use super::widgets::{LineWriter, docked_pane, key_line};

/// A change that needs the user's confirmation.
#[derive(Clone)]
pub struct Operation {
    pub question: String,
    /// The command that prints the plan.
    pub dry_run: Option<String>,
    pub effect: Effect,
    /// Whether the operation starts migrations, which the user will want to watch.
    pub migrates: bool,
}

/// One operation for each possible target, with the target's description. The list is not empty.
pub struct Targets {
    pub title: String,
    pub choices: Vec<(String, Operation)>,
}

pub struct Dialog {
    pub transcript: Transcript,
    step: Step,
}

enum Step {
    Choosing(Targets, usize),
    Planning(Operation),
    Confirming(Operation),
    Failed,
}

impl Dialog {
    pub fn choose(targets: Targets, size: Rect) -> Dialog {
        Dialog { transcript: Transcript::new(size), step: Step::Choosing(targets, 0) }
    }

    /// Also returns the effect that starts the dry run.
    pub fn propose(operation: Operation, size: Rect) -> (Dialog, Option<Effect>) {
        let effect = operation.dry_run.clone().map(Effect::Run);
        let mut dialog = Dialog { transcript: Transcript::new(size), step: Step::Planning(operation) };
        if effect.is_none() {
            dialog.end_plan();
        }
        (dialog, effect)
    }

    /// Breaks when the dialog closes, with the operation if the user has confirmed it.
    pub fn handle_key(&mut self, key: KeyCode) -> ControlFlow<Option<Operation>, Option<Effect>> {
        match (key, &self.step) {
            (KeyCode::Up | KeyCode::Char('k'), _) => self.scroll(-1),
            (KeyCode::Down | KeyCode::Char('j'), _) => self.scroll(1),
            (KeyCode::PageUp, _) => self.scroll(-self.transcript.page()),
            (KeyCode::PageDown, _) => self.scroll(self.transcript.page()),
            (KeyCode::Enter, Step::Choosing(targets, at)) => {
                let (dialog, effect) = Dialog::propose(targets.choices[*at].1.clone(), self.transcript.size);
                *self = dialog;
                return ControlFlow::Continue(effect);
            }
            // Enter also requests the plan, so a repeated Enter must not confirm it unread.
            (KeyCode::Enter, Step::Confirming(operation)) if operation.dry_run.is_some() => {}
            (KeyCode::Enter | KeyCode::Char('y' | 'Y'), Step::Confirming(operation)) => {
                return ControlFlow::Break(Some(operation.clone()));
            }
            (KeyCode::Enter | KeyCode::Char('y' | 'Y'), Step::Choosing(..) | Step::Planning(_)) => {}
            _ => return ControlFlow::Break(None),
        }
        ControlFlow::Continue(None)
    }

    pub fn scroll(&mut self, by: isize) {
        match &mut self.step {
            Step::Choosing(targets, at) => *at = at.saturating_add_signed(by).min(targets.choices.len() - 1),
            _ => self.transcript.scroll(by),
        }
    }

    pub fn is_planning(&self) -> bool {
        matches!(self.step, Step::Planning(_))
    }

    /// Adds output of the dry run.
    pub fn receive(&mut self, output: Output) {
        match output {
            Output::Text(text) => self.transcript.push(&text, Style::new()),
            Output::Error(text) | Output::Confirm(text, _) => {
                self.transcript.push(&text, Severity::Bad.style());
                self.step = Step::Failed;
            }
        }
    }

    /// Asks for confirmation, unless the dry run has failed.
    pub fn end_plan(&mut self) {
        let Step::Planning(operation) = &self.step else { return };
        if !self.transcript.is_empty() {
            self.transcript.push("", Style::new());
        }
        self.transcript.push(&operation.question, STRONG);
        if let Effect::Execute(command) = &operation.effect {
            self.transcript.push(&format!("$ {command}"), Style::new());
        }
        self.step = Step::Confirming(operation.clone());
    }

    /// The question that awaits an answer.
    pub fn question(&self) -> Option<&str> {
        if let Step::Confirming(operation) = &self.step { Some(&operation.question) } else { None }
    }

    pub fn draw(&self, cluster: &str, buffer: &mut Buffer, area: Rect) {
        let confirming = format!("Nothing changes on {cluster} until you press y.");
        let (title, status) = match &self.step {
            Step::Choosing(targets, selected) => return targets.draw(*selected, buffer, area),
            Step::Planning(_) => ("Plan", "Waiting for the cluster's plan."),
            Step::Confirming(_) => ("Confirm", confirming.as_str()),
            Step::Failed => ("Not possible", "Nothing was changed."),
        };
        let last = self.transcript.draw(&format!("{title} on {cluster}"), buffer, area);
        LineWriter::new(buffer, last).line(Span::styled(status, MUTED));
    }

    pub fn bottom_line(&self) -> Line<'static> {
        match self.step {
            Step::Choosing(..) => {
                key_line(&[("↑ ↓", "choose"), ("enter", "show the plan"), ("esc", "close")])
            }
            Step::Confirming(_) => key_line(&[("y", "yes"), ("n", "no")]),
            Step::Planning(_) | Step::Failed => key_line(&[("esc", "close")]),
        }
    }
}

impl Targets {
    fn draw(&self, selected: usize, buffer: &mut Buffer, area: Rect) {
        let inside = docked_pane(buffer, area, self.choices.len(), &self.title);
        let first = first_visible_row(selected, self.choices.len(), usize::from(inside.height));
        let mut writer = LineWriter::new(buffer, inside);
        for (at, (label, _)) in self.choices.iter().enumerate().skip(first) {
            writer.line(match at == selected {
                true => Span::styled(format!("▸ {label} "), SELECTED),
                false => Span::raw(format!("  {label}")),
            });
        }
    }
}
