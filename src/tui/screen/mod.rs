//! The layout and content of the screens, one file each.
//!
//! Each screen draws into an area of any size, and omits the least important content first.

pub mod charts;
mod trends;
pub mod shards;
mod clients;
mod summaries;
pub mod overview;
mod ring_picture;
pub mod ring;
pub mod migrations;
mod links;
pub mod nodes;
mod placement;

use nodenomad_model::id::NodeId;
use nodenomad_view::humanize;
use nodenomad_view::view_model::{NodeRow, ShardRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::app::App;
use super::tabs::Screen;
use super::theme::{MUTED, Severity, SeverityStyle, node_style};
use super::widgets::{Ramp, meter};

/// The details below a list get this many lines, or a third of a larger screen.
const DETAIL_LINES_MAX: u16 = 9;
/// Charts fill the space that a list leaves, if it has at least this many lines.
const CHART_LINES: u16 = 6;

/// Draws the current screen.
pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let [list, details, spare] = split(app, model, area);
    match app.screen {
        Screen::Overview => return overview::draw(app, model, buffer, area),
        Screen::Ring => return ring::draw(app, model, buffer, area),
        Screen::Charts => return charts::draw(app, model, buffer, area),
        Screen::Heat => return app.heat_map.draw(app.window_ms().min(3_600_000), buffer, area),
        Screen::Keys => return app.key_tree.draw(buffer, area),
        Screen::Shards => shards::draw(app, model, buffer, list, details),
        Screen::Migrations => migrations::draw(app, model, buffer, list, details),
        Screen::Nodes => nodes::draw(app, model, buffer, list, details),
        Screen::Grid => placement::draw(app, model, buffer, list, details),
        Screen::Clients => clients::draw(app, buffer, list, details),
    }
    trends::draw_both(app, model, buffer, spare);
}

/// The area of the clickable list, including its header line.
pub fn list(app: &App, area: Rect) -> Option<Rect> {
    let is_table =
        matches!(app.screen, Screen::Shards | Screen::Migrations | Screen::Nodes | Screen::Clients);
    let [list, ..] = split(app, app.view_model().filter(|_| is_table)?, area);
    Some(list).filter(|list| !list.is_empty())
}

/// Divides a screen into its list, the details below it, and the space that neither needs.
fn split(app: &App, model: &ViewModel, area: Rect) -> [Rect; 3] {
    let nothing = Rect { height: 0, ..area };
    // The lines of the list's header, and of the details with their border.
    let (header, details) = match app.screen {
        Screen::Shards => {
            (1, 6 + model.shards.iter().map(|shard| shard.view.replicas.len()).max().unwrap_or(0))
        }
        Screen::Migrations if app.selected_activity().is_some_and(|row| row.migration.is_some()) => (1, 8),
        Screen::Migrations => (1, 6),
        Screen::Nodes => {
            (1, 3 + model.nodes.len() + model.links.links.iter().filter(|it| it.is_faulty()).count())
        }
        Screen::Grid => (3, 5),
        Screen::Clients => (1, 4),
        _ => return [area, nothing, nothing],
    };
    let details = details.min(DETAIL_LINES_MAX.max(area.height / 3).into()) as u16;
    match app.pane {
        2 => return [nothing, area, nothing],
        pane if pane == 1 || area.height < 2 * details => return [area, nothing, nothing],
        _ => {}
    }
    let free = area.height - details;
    let spare = match usize::from(free).saturating_sub(header + app.rows()) as u16 {
        // The charts show the effect of a limit.
        spare if app.screen == Screen::Clients && free >= 2 * CHART_LINES => {
            spare.max(CHART_LINES).max(free / 3)
        }
        spare if spare < CHART_LINES => 0,
        spare => spare,
    };
    Layout::vertical([free - spare, details, spare].map(Constraint::Length)).areas(area)
}

/// A status text with the symbol and colour of its severity.
fn state(state: Severity, text: &str) -> Span<'static> {
    Span::styled(format!("{} {text}", state.symbol()), state.style())
}

/// A node's ID in its colour.
fn node_id(node: u64) -> Span<'static> {
    styled(NodeId(node).to_string(), node_style(node))
}

/// A node's ID, and its name if it has one.
fn node_name(node: &NodeRow) -> Span<'static> {
    let (id, name) = (NodeId(node.view.id).to_string(), &node.view.name);
    styled(if *name == id { id } else { format!("{id} {name}") }, node_style(node.view.id))
}

/// The last report of a silent node is not shown.
fn cpu_gauge(node: &NodeRow, model: &ViewModel) -> Line<'static> {
    gauge((node.view.is_up() && model.unknown().is_none()).then(|| node.cpu_percent()))
}

fn disk_gauge(node: &NodeRow) -> Line<'static> {
    gauge(node.disk_used)
}

fn gauge(percent: Option<u64>) -> Line<'static> {
    percent.map_or_else(|| muted("   ?      ").into(), |percent| meter(percent, 5, Ramp::USAGE))
}

/// A shard's requests per second, weighted by their size.
fn load_text(shard: &ShardRow, model: &ViewModel) -> String {
    if model.unknown().is_some() { "?".to_owned() } else { humanize::short_count(shard.operations_per_s) }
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
