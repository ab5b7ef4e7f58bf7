//! Renders a frame: the header, the tabs, the current screen, the bottom line and any popup.
//!
//! Every terminal size gets some output, and the smallest gets a single word. Rendering is pure: the same
//! state and size always produce the same frame.

use nodenomad_view::escape;
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Flex, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, Widget};

use super::app::{App, Freshness};
use super::component::Hint;
use super::dialog::Dialog;
use super::header::{self, Outage};
use super::keys::{self, Binding, Change, KeyAction};
use super::screen;
use super::tabs::{ClickableAreas, Screen};
use super::theme::{MUTED, SELECTED, STRONG, SUPERSCRIPTS, Severity, SeverityStyle, TerminalCapabilities};
use super::timeline;
use super::widgets::{LineWriter, dock, key_line, pane};

/// A terminal smaller than `COMPACT_MIN_SIZE` shows one word. One smaller than `FULL_MIN_SIZE` shows a few
/// lines without tabs.
const COMPACT_MIN_SIZE: (u16, u16) = (20, 3);
const FULL_MIN_SIZE: (u16, u16) = (50, 10);
/// Minimum terminal width for the names of all tabs.
const FULL_TABS_WIDTH: u16 = 76;
/// Minimum terminal width for spaces around each tab's number and name.
const PADDED_TABS_WIDTH: u16 = 96;
const NOTE_LINES_MAX: usize = 6;

/// The areas of a frame.
struct FrameLayout {
    head: Rect,
    tabs: Rect,
    /// The next step in an outage.
    alarm: Rect,
    body: Rect,
    bottom: Rect,
}

impl FrameLayout {
    fn new(app: &App, area: Rect) -> FrameLayout {
        let (line, alarm) = (Constraint::Length(1), Constraint::Length(Outage::of(app).is_some().into()));
        let [head, alarm, tabs, body, bottom] =
            Layout::vertical([line, alarm, line, Constraint::Min(0), line]).areas(area);
        FrameLayout { head, tabs, alarm, body, bottom }
    }
}

fn is_smaller(area: Rect, than: (u16, u16)) -> bool {
    area.width < than.0 || area.height < than.1
}

/// Renders the whole frame.
pub fn draw(app: &App, buffer: &mut Buffer) {
    let area = buffer.area;
    if area.is_empty() {
        return;
    }
    let model = app.view_model();
    if is_smaller(area, FULL_MIN_SIZE) {
        if let Some(question) = app.dialog.as_ref().and_then(Dialog::question) {
            return LineWriter::new(buffer, area).text(&format!("y/n on {}: {question}", cluster(app)), 0);
        }
        if app.dialog.is_some() || app.command_line.is_open {
            return overlay(app, buffer, area);
        }
    }
    if is_smaller(area, COMPACT_MIN_SIZE) {
        let (text, style) = health_word(app, model.map(|model| &**model));
        return LineWriter::new(buffer, area).line(Span::styled(text, style));
    }
    if is_smaller(area, FULL_MIN_SIZE) {
        let mut writer = LineWriter::new(buffer, area);
        writer.line(header::line(app, area.width));
        let rest = writer.rest();
        if app.screen == Screen::Keys {
            app.key_tree.draw(buffer, rest);
        } else if let Some(model) = model {
            screen::overview::draw(app, model, buffer, rest);
        }
        return;
    }
    let frame = FrameLayout::new(app, area);
    LineWriter::new(buffer, frame.head).line(header::line(app, area.width));
    for (tab, screen) in tabs(app, frame.tabs) {
        LineWriter::new(buffer, tab).line(tab_label(app, screen, area.width));
    }
    body(app, buffer, frame.body);
    if let Some(outage) = Outage::of(app) {
        LineWriter::new(buffer, frame.alarm).line(outage.next_step(area.width));
        for border in buffer.content.iter_mut().filter(|cell| "─│╭╮╰╯".contains(cell.symbol())) {
            border.set_fg(Color::Red);
        }
    }
    overlay(app, buffer, frame.body);
    LineWriter::new(buffer, frame.bottom).line(bottom(app, area.width));
    if app.shows_help {
        help(app, buffer, area);
    }
}

fn cluster(app: &App) -> String {
    escape::cell(app.options.name.as_bytes())
}

fn body(app: &App, buffer: &mut Buffer, area: Rect) {
    match app.view_model() {
        Some(model) => screen::draw(app, model, buffer, area),
        None if app.screen == Screen::Keys => app.key_tree.draw(buffer, area),
        None => waiting(app, buffer, area),
    }
}

/// Draws the dialog, the `:` prompt or a message over the bottom of the screen.
fn overlay(app: &App, buffer: &mut Buffer, area: Rect) {
    let (text, style) = match (&app.dialog, app.note(), &app.poll_error) {
        (Some(dialog), ..) => return dialog.draw(&cluster(app), buffer, area),
        _ if app.command_line.is_open => return app.command_line.draw(buffer, area),
        (_, Some(note), _) => (note, SELECTED),
        // The key tree shows its own errors there, its prompt, and the keys for an unsaved edit.
        _ if app.screen == Screen::Keys => return,
        (.., Some(error)) if app.view_model().is_some() => (error.as_str(), Severity::Bad.style()),
        _ => return,
    };
    let text = escape::value(text.as_bytes());
    let writer = LineWriter::new(buffer, area);
    let lines: Vec<String> = text.lines().flat_map(|line| writer.wrap(line, 2)).collect();
    // A command's result or error is at the end of its output.
    let lines = &lines[lines.len().saturating_sub(NOTE_LINES_MAX)..];
    let area = dock(buffer, area, lines.len());
    buffer.set_style(area, style);
    let mut writer = LineWriter::new(buffer, area);
    for line in lines {
        writer.line(line.as_str());
    }
}

/// The clickable areas of a frame at the current terminal size.
pub fn clickable_areas(app: &App) -> ClickableAreas {
    if is_smaller(app.size, FULL_MIN_SIZE) {
        return ClickableAreas::default();
    }
    let frame = FrameLayout::new(app, app.size);
    ClickableAreas { tabs: tabs(app, frame.tabs), list: screen::list(app, frame.body) }
}

/// The cluster's health in one word.
fn health_word(app: &App, model: Option<&ViewModel>) -> (&'static str, Style) {
    match model.map(ViewModel::state) {
        None => ("wait", MUTED),
        _ if matches!(app.age(), Freshness::Stale(_)) => ("old", Severity::Warning.style()),
        Some(Severity::Good | Severity::Busy) => ("ok", Severity::Good.style()),
        Some(Severity::Warning) => ("warn", Severity::Warning.style()),
        Some(Severity::Bad) => ("bad", Severity::Bad.style()),
    }
}

fn tab_label(app: &App, screen: Screen, width: u16) -> Line<'static> {
    let is_current = screen == app.screen;
    let (number, style) =
        if is_current { (SELECTED, SELECTED) } else { (Severity::Busy.style(), Style::new()) };
    let name = if width >= FULL_TABS_WIDTH || is_current { screen.name() } else { "" };
    let (key, name, gap) = match width {
        PADDED_TABS_WIDTH.. => (format!(" {} ", screen.key()), format!("{name} "), ""),
        // The line is too narrow for a space after each digit.
        FULL_TABS_WIDTH.. => (SUPERSCRIPTS[screen.key()].to_string(), name.to_owned(), " "),
        _ => (format!("{} ", screen.key()), name.to_owned(), if is_current { " " } else { "" }),
    };
    Line::from(vec![Span::styled(key, number.patch(STRONG)), Span::styled(name, style), Span::raw(gap)])
}

fn tabs(app: &App, area: Rect) -> Vec<(Rect, Screen)> {
    let mut x = area.x;
    let tab_area = |screen: &Screen| {
        let width = tab_label(app, *screen, area.width).width() as u16;
        let tab = Rect { x, width, ..area }.intersection(area);
        x = x.saturating_add(width);
        (tab, *screen)
    };
    Screen::ALL.iter().map(tab_area).collect()
}

/// The hints of the chosen bindings. A screen's own hints follow those of `?` and `:`.
fn hints(app: &App, is_chosen: impl Fn(&Binding) -> bool) -> Vec<Hint> {
    let mut hints = Vec::new();
    for binding in keys::ALL.iter().filter(|binding| is_chosen(binding)) {
        hints.push(binding.hint);
        match (binding.action, app.screen) {
            (KeyAction::Command, Screen::Keys) => hints.extend_from_slice(app.key_tree.hints()),
            (KeyAction::Command, Screen::Charts) => hints.extend_from_slice(timeline::HINTS),
            _ => {}
        }
    }
    hints.dedup();
    hints
}

/// The bottom line: the keys that apply now. A key that needs `--allow-changes` is dimmed without it.
fn bottom(app: &App, width: u16) -> Line<'static> {
    let mut line = match (&app.dialog, app.filter()) {
        (Some(dialog), _) => return dialog.bottom_line(),
        _ if app.command_line.is_open => return app.command_line.bottom_line(width),
        (_, (text, true)) => {
            let keys = "  enter: apply, esc: clear";
            return Line::from(vec![Span::styled(format!("/{text}▏"), STRONG), Span::styled(keys, MUTED)]);
        }
        (_, ("", _)) => Line::default(),
        (_, (text, _)) => Line::from(Span::styled(format!("/{text}  "), Severity::Warning.style())),
    };
    let is_up = app.is_local && app.selected_node().is_some_and(|node| node.view.is_up());
    let is_useful = |binding: &Binding| match binding.action {
        _ if !binding.applies(app.screen) => false,
        KeyAction::AddNode => matches!(app.screen, Screen::Overview | Screen::Nodes | Screen::Grid),
        KeyAction::Operate(Change::Drain) => is_up || !app.is_local,
        KeyAction::Operate(Change::Kill) => is_up,
        KeyAction::Operate(Change::LiftLimit) => {
            app.selected_client().is_some_and(|it| it.limit_per_s.is_some())
        }
        KeyAction::Operate(Change::Restart) => app.is_local && !is_up,
        _ => true,
    };
    // The key tree needs the whole line, and takes `q` as text in its prompt.
    let quit = if app.screen == Screen::Keys { Line::default() } else { key_line(&[("q", "quit")]) };
    for hint in hints(app, is_useful).into_iter().filter(|hint| !hint.short.is_empty()) {
        let mut key = key_line(&[(hint.label, hint.short)]);
        if hint.is_change && !app.options.allows_changes {
            key.spans[0].style = MUTED;
        }
        // The two spaces after the last key need not fit.
        if line.width() + key.width() + quit.width() <= usize::from(width) + 2 {
            line.spans.extend(key.spans);
        }
    }
    line.spans.extend(quit.spans);
    line
}

fn waiting(app: &App, buffer: &mut Buffer, area: Rect) {
    let mut writer = LineWriter::new(buffer, area);
    writer.skip();
    match &app.poll_error {
        None => writer.line(Span::styled("waiting for the first response", MUTED)),
        Some(_) if app.age() == Freshness::Forbidden => {
            writer.text("Permission denied: this screen needs the monitor permission.", 0);
            writer.text("Press 9 to browse your keys, or : to run a command.", 0);
        }
        Some(error) => {
            writer.text(&format!("No response yet: {error}"), 2);
            writer.line(Span::styled(
                "Retrying every second. To diagnose the problem, run: nomad doctor",
                MUTED,
            ));
        }
    }
}

/// Draws the help popup, which lists every key and its action. If the terminal is too low, it omits the keys that do
/// nothing on this screen, and then its own key and those that the tabs show.
fn help(app: &App, buffer: &mut Buffer, area: Rect) {
    let rows = usize::from(area.height).saturating_sub(2);
    let applicable = hints(app, |binding| binding.applies(app.screen));
    let mut listed = hints(app, |_| true);
    if listed.len() > rows {
        listed.clone_from(&applicable);
    }
    if listed.len() > rows {
        listed = hints(app, |binding| {
            binding.applies(app.screen) && !matches!(binding.action, KeyAction::Show(_) | KeyAction::Help)
        });
    }
    let inside = popup(buffer, area, 80, listed.len() as u16 + 2, "Keys");
    let mut writer = LineWriter::new(buffer, inside);
    for hint in listed {
        let (label, text) = if applicable.contains(&hint) { (STRONG, Style::new()) } else { (MUTED, MUTED) };
        let is_disabled = hint.is_change && !app.options.allows_changes;
        writer.line(Line::from(vec![
            Span::styled(format!(" {:<10}", hint.label), label),
            Span::styled(hint.description, text),
            Span::styled(if is_disabled { " (needs --allow-changes)" } else { "" }, MUTED),
        ]));
    }
}

/// Draws a centered popup and returns its inner area.
fn popup(buffer: &mut Buffer, area: Rect, width: u16, height: u16, title: &str) -> Rect {
    let [area] = Layout::vertical([Constraint::Max(height)]).flex(Flex::Center).areas(area);
    let [area] = Layout::horizontal([Constraint::Max(width)]).flex(Flex::Center).areas(area);
    Clear.render(area.intersection(buffer.area), buffer);
    pane(buffer, area, title)
}

/// The height of the screen in [`as_text`], without the header.
pub fn text_height(app: &App) -> u16 {
    let nodes = app.view_model().map_or(0, |model| model.nodes.len());
    24 + app.rows().max(nodes).min(50) as u16
}

/// Renders the current screen as plain text, for bug reports and pipes.
pub fn as_text(app: &App, width: u16, capabilities: TerminalCapabilities) -> String {
    let height = text_height(app) + 1;
    let area = Rect::new(0, 0, width, height);
    let mut buffer = Buffer::empty(area);
    LineWriter::new(&mut buffer, area).line(header::line(app, width));
    body(app, &mut buffer, Rect { y: 1, height: height - 1, ..area });
    capabilities.apply(&mut buffer);
    lines(&buffer)
}

/// Returns the text of a buffer, without trailing spaces on each line.
pub fn lines(buffer: &Buffer) -> String {
    let width = usize::from(buffer.area.width).max(1);
    let row = |cells: &[ratatui::buffer::Cell]| {
        let mut text = String::new();
        let mut at = 0;
        while let Some(cell) = cells.get(at) {
            text.push_str(cell.symbol());
            // A wide character covers the next cell.
            at += Span::raw(cell.symbol()).width().max(1);
        }
        text.trim_end().to_owned() + "\n"
    };
    buffer.content.chunks(width).map(row).collect()
}
