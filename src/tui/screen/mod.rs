//! The layout and content of the screens, one file each.
//!
//! Each screen draws into an area of any size, and omits the least important content first.

pub mod charts;
pub mod overview;
pub mod shards;
pub mod ring;
pub mod migrations;
mod links;
pub mod nodes;
mod placement;

use nodenomad_view::view_model::{NodeRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::Span;

use super::app::App;
use super::tabs::Screen;
use super::theme::{MUTED, Severity, SeverityStyle};
use super::widgets::bar;

/// CPU use from which a node is highlighted, in percent.
const CPU_WARNING_PERCENT: u64 = 80;

/// Draws the current screen.
pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    match app.screen {
        Screen::Overview => overview::draw(app, model, buffer, area),
        Screen::Ring => ring::draw(app, model, buffer, area),
        Screen::Shards => shards::draw(app, model, buffer, area),
        Screen::Migrations => migrations::draw(app, model, buffer, area),
        Screen::Nodes => nodes::draw(app, model, buffer, area),
        Screen::Charts => charts::draw(app, model, buffer, area),
        Screen::Grid => placement::draw(app, model, buffer, area),
        Screen::Heat => app.heat_map.draw(app.window_ms(), buffer, area),
        Screen::Keys => app.key_tree.draw(buffer, area),
    }
}

/// The area of the clickable list, including its header line.
pub fn list(app: &App, area: Rect) -> Option<Rect> {
    let (list, _) = match app.screen {
        Screen::Shards | Screen::Migrations | Screen::Nodes => split(app, area),
        _ => return None,
    };
    Some(list).filter(|list| !list.is_empty())
}

/// Minimum height of the details pane below a list.
const DETAIL_LINES: u16 = 9;
/// A screen with fewer lines than this has no details pane.
const LIST_LINES: u16 = 18;

/// Splits the screen into a list and a details pane below it. Either can take the whole area.
fn split(app: &App, area: Rect) -> (Rect, Rect) {
    let nothing = Rect { height: 0, ..area };
    match app.pane {
        1 => (area, nothing),
        2 => (nothing, area),
        _ if area.height < LIST_LINES => (area, nothing),
        _ => {
            let detail = DETAIL_LINES.max(area.height / 3);
            let [list, detail] =
                Layout::vertical([Constraint::Min(3), Constraint::Length(detail)]).areas(area);
            (list, detail)
        }
    }
}

/// A status text with the symbol and colour of its severity.
fn state(state: Severity, text: &str) -> Span<'static> {
    Span::styled(format!("{} {text}", state.symbol()), state.style())
}

/// A node's CPU use as a bar of `cells` cells and a percentage. The last report of a silent node is not shown.
fn cpu_gauge(node: &NodeRow, cells: usize) -> Span<'static> {
    let percent = node.cpu_percent();
    match node.view.is_up() {
        true => styled(format!("{} {percent:>3}%", bar(percent, 100, cells)), cpu_style(node)),
        false => muted(format!("{:cells$}    -", "")),
    }
}

fn cpu_style(node: &NodeRow) -> Style {
    if node.cpu_percent() >= CPU_WARNING_PERCENT { Severity::Warning.style() } else { Style::new() }
}

fn plain(text: impl Into<String>) -> Span<'static> {
    Span::raw(text.into())
}

fn muted(text: impl Into<String>) -> Span<'static> {
    Span::styled(text.into(), MUTED)
}

fn styled(text: impl Into<String>, style: Style) -> Span<'static> {
    Span::styled(text.into(), style)
}
