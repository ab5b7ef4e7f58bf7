//! Renders a frame: the header, the tabs, the current screen, the bottom line and any popup.
//!
//! Every terminal size gets some output, and the smallest gets a single word. Rendering is pure: the same
//! state and size always produce the same frame.

use std::time::Duration;

use ratatui::buffer::Buffer;
use ratatui::layout::{Alignment, Constraint, Flex, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, Paragraph, Widget};

use super::app::{App, Freshness};
use super::keys::{self, Binding, KeyAction};
use super::tabs::{ClickableAreas, Screen};
use super::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle, TerminalCapabilities};
use super::view_model::ViewModel;
use super::widgets::{LineWriter, pane};
use super::{humanize, screen};
use nodenomad_model::wording::counted;

/// A terminal smaller than `COMPACT_MIN_SIZE` shows one word. One smaller than `FULL_MIN_SIZE` shows a few
/// lines without tabs.
const COMPACT_MIN_SIZE: (u16, u16) = (20, 3);
const FULL_MIN_SIZE: (u16, u16) = (50, 10);
/// Minimum terminal width for unabbreviated tab names.
const FULL_TABS_WIDTH: u16 = 70;

/// The areas of a frame.
struct FrameLayout {
    head: Rect,
    tabs: Rect,
    body: Rect,
    bottom: Rect,
}

impl FrameLayout {
    fn new(area: Rect) -> FrameLayout {
        let lines = [Constraint::Length(1), Constraint::Length(1), Constraint::Min(0), Constraint::Length(1)];
        let [head, tabs, body, bottom] = Layout::vertical(lines).areas(area);
        FrameLayout { head, tabs, body, bottom }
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
    if let Some(confirmation) = app.confirmation.as_ref().filter(|_| is_smaller(area, FULL_MIN_SIZE)) {
        return LineWriter::new(buffer, area).text(&format!("y/n: {}", confirmation.text), 0);
    }
    if is_smaller(area, COMPACT_MIN_SIZE) {
        let (text, style) = health_word(app, model.map(|model| &**model));
        return LineWriter::new(buffer, area).line(Span::styled(text, style));
    }
    if is_smaller(area, FULL_MIN_SIZE) {
        let mut writer = LineWriter::new(buffer, area);
        writer.line(header(app, area.width));
        let rest = writer.rest();
        if let Some(model) = model {
            screen::overview::draw(app, model, buffer, rest);
        }
        return;
    }
    let frame = FrameLayout::new(area);
    LineWriter::new(buffer, frame.head).line(header(app, area.width));
    for (tab, screen) in tabs(frame.tabs) {
        let style = if screen == app.screen { SELECTED } else { Style::new() };
        LineWriter::new(buffer, tab).line(Span::styled(tab_name(screen, area.width), style));
    }
    match model {
        Some(model) => screen::draw(app, model, buffer, frame.body),
        None => waiting(app, buffer, frame.body),
    }
    LineWriter::new(buffer, frame.bottom).line(bottom(app, area.width));
    if app.shows_help {
        help(app, buffer, area);
    }
    if let Some(confirmation) = &app.confirmation {
        draw_confirmation(&confirmation.text, buffer, area);
    }
}

/// The clickable areas of a frame at the current terminal size.
pub fn clickable_areas(app: &App) -> ClickableAreas {
    if is_smaller(app.size, FULL_MIN_SIZE) {
        return ClickableAreas::default();
    }
    let frame = FrameLayout::new(app.size);
    ClickableAreas { tabs: tabs(frame.tabs), list: screen::list(app, frame.body) }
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

fn header(app: &App, width: u16) -> Line<'static> {
    let seconds = |age: Duration| humanize::short_duration(age.as_millis() as u64);
    let (freshness, style) = match app.age() {
        Freshness::Waiting => ("connecting".to_owned(), MUTED),
        Freshness::Live => ("live".to_owned(), Severity::Good.style()),
        Freshness::Frozen => (" frozen: space resumes ".to_owned(), SELECTED),
        Freshness::Stale(age) => (format!(" {} old ", seconds(age)), Severity::Bad.style().patch(SELECTED)),
    };
    let mut left = format!("nomad top  {}", app.options.name);
    if let Some(model) = app.view_model() {
        let health = &model.health;
        left += &format!("  {} of {} up", health.nodes_up, counted(health.nodes, "node", "nodes"));
        left += &format!("  {}", counted(health.shards, "shard", "shards"));
        left += &format!("  {}", counted(model.replicas, "replica", "replicas"));
    }
    let available = usize::from(width).saturating_sub(freshness.chars().count() + 1);
    let left: String = left.chars().take(available).collect();
    let gap = " ".repeat(available - left.chars().count() + 1);
    Line::from(vec![Span::styled(left, STRONG), Span::raw(gap), Span::styled(freshness, style)])
}

fn tab_name(screen: Screen, width: u16) -> String {
    let number = Screen::ALL.iter().position(|other| *other == screen).map_or(0, |at| at + 1);
    let name =
        if width < FULL_TABS_WIDTH { &screen.name()[..5.min(screen.name().len())] } else { screen.name() };
    format!(" {number} {name} ")
}

fn tabs(area: Rect) -> Vec<(Rect, Screen)> {
    let mut x = area.x;
    let tab_area = |screen: &Screen| {
        let width = tab_name(*screen, area.width).len() as u16;
        let tab = Rect { x, width, ..area }.intersection(area);
        x = x.saturating_add(width);
        (tab, *screen)
    };
    Screen::ALL.iter().map(tab_area).collect()
}

/// The bottom line: the keys that apply to the current screen, or a message.
fn bottom(app: &App, width: u16) -> Line<'static> {
    match (app.filter(), app.note()) {
        ((text, true), _) => {
            let keys = "  enter: apply, esc: clear";
            return Line::from(vec![Span::styled(format!("/{text}▏"), STRONG), Span::styled(keys, MUTED)]);
        }
        (_, Some(note)) => return Line::styled(note.to_owned(), STRONG),
        _ => {}
    }
    let mut spans = Vec::new();
    if let Some(error) = &app.poll_error {
        spans.push(Span::styled(format!("{error}  "), Severity::Bad.style()));
    }
    if !app.filter().0.is_empty() {
        spans.push(Span::styled(format!("/{}  ", app.filter().0), Severity::Warning.style()));
    }
    let mut used: usize = spans.iter().map(Span::width).sum();
    for binding in keys::ALL.iter().filter(|binding| !binding.short.is_empty()) {
        let long = binding.label.chars().count() + binding.short.len() + 3;
        if binding.applies(app.screen, app.options.allows_changes) && used + long <= usize::from(width) {
            used += long;
            spans.push(Span::styled(binding.label, STRONG));
            spans.push(Span::styled(format!(" {}  ", binding.short), MUTED));
        }
    }
    Line::from(spans)
}

fn waiting(app: &App, buffer: &mut Buffer, area: Rect) {
    let mut writer = LineWriter::new(buffer, area);
    writer.skip();
    match &app.poll_error {
        None => writer.line(Span::styled("waiting for the first response", MUTED)),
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
    let mut bindings: Vec<&Binding> = keys::ALL.iter().collect();
    let rows = usize::from(area.height).saturating_sub(2);
    if bindings.len() > rows {
        bindings.retain(|binding| binding.applies(app.screen, app.options.allows_changes));
    }
    if bindings.len() > rows {
        bindings.retain(|binding| !matches!(binding.action, KeyAction::Show(_) | KeyAction::Help));
    }
    let inside = popup(buffer, area, 74, bindings.len() as u16 + 2, "Keys");
    let mut writer = LineWriter::new(buffer, inside);
    for binding in bindings {
        let applies = binding.applies(app.screen, app.options.allows_changes);
        let style = if applies { Style::new() } else { MUTED };
        writer.line(Line::from(vec![
            Span::styled(format!(" {:<10}", binding.label), if applies { STRONG } else { MUTED }),
            Span::styled(binding.description, style),
        ]));
    }
}

fn draw_confirmation(text: &str, buffer: &mut Buffer, area: Rect) {
    let width = (text.chars().count() as u16).saturating_add(6).max(30);
    let inside = popup(buffer, area, width, 5, "Confirm");
    let mut writer = LineWriter::new(buffer, inside);
    writer.skip();
    writer.text(&format!(" {text}"), 1);
    let answer = Paragraph::new(" y yes   n no ").alignment(Alignment::Center).style(STRONG);
    answer.render(writer.rest(), buffer);
}

/// Draws a centered popup and returns its inner area.
fn popup(buffer: &mut Buffer, area: Rect, width: u16, height: u16, title: &str) -> Rect {
    let [area] = Layout::vertical([Constraint::Max(height)]).flex(Flex::Center).areas(area);
    let [area] = Layout::horizontal([Constraint::Max(width)]).flex(Flex::Center).areas(area);
    Clear.render(area.intersection(buffer.area), buffer);
    pane(buffer, area, title)
}

/// Renders the current screen as plain text, for bug reports and pipes.
pub fn as_text(app: &App, width: u16, capabilities: TerminalCapabilities) -> String {
    let Some(model) = app.view_model() else { return String::new() };
    let rows = app.rows().max(model.nodes.len());
    let height = 20 + rows.min(50) as u16;
    let area = Rect::new(0, 0, width, height);
    let mut buffer = Buffer::empty(area);
    LineWriter::new(&mut buffer, area).line(header(app, width));
    screen::draw(app, model, &mut buffer, Rect { y: 1, height: height - 1, ..area });
    capabilities.apply(&mut buffer);
    lines(&buffer)
}

/// Returns the text of a buffer, without trailing spaces on each line.
pub fn lines(buffer: &Buffer) -> String {
    let width = usize::from(buffer.area.width).max(1);
    let row = |cells: &[ratatui::buffer::Cell]| {
        let text: String = cells.iter().map(|cell| cell.symbol()).collect();
        text.trim_end().to_owned() + "\n"
    };
    buffer.content.chunks(width).map(row).collect()
}
