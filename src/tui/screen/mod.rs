//! The layout and content of the screens, one file each.
//!
//! Each screen draws into an area of any size, and omits the least important content first.

mod trends;
pub mod charts;
pub mod shards;
mod clients;
mod ring_picture;
mod summaries;
pub mod overview;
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

use self::summaries::Summary;
use super::app::App;
use super::tabs::Screen;
use super::theme::{MUTED, Severity, SeverityStyle, node_style};
use super::widgets::{Ramp, meter};

/// The details below a list get this many lines, or a third of a larger screen.
const DETAIL_LINES_MAX: u16 = 9;
/// Charts fill the space that a list leaves, if it has at least this many lines.
const CHART_LINES: u16 = 6;
/// A terminal of this width shows a column of summaries beside its charts, and beside a narrow list.
const SIDE_COLUMN_WIDTH: u16 = 150;
/// The grid needs the whole width for more nodes than this.
const NARROW_GRID_NODES: usize = 7;

/// Draws the current screen.
pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let [list, details, side, spare] = split(app, model, area);
    match app.screen {
        Screen::Overview => overview::draw(app, model, buffer, area),
        Screen::Ring => ring::draw(app, model, buffer, area),
        Screen::Charts => charts::draw(app, model, buffer, area),
        Screen::Heat => app.heat_map.draw(app.window_ms(), buffer, list),
        Screen::Keys => app.key_tree.draw(buffer, list),
        Screen::Shards => shards::draw(app, model, buffer, list, details),
        Screen::Migrations => migrations::draw(app, model, buffer, list, details),
        Screen::Nodes => nodes::draw(app, model, buffer, list, details),
        Screen::Grid => placement::draw(app, model, buffer, list, details),
        Screen::Clients => clients::draw(app, buffer, list, details),
    }
    if side.is_empty() && spare.is_empty() {
        return;
    }
    let mut charts = trends::useful(app, model);
    if !side.is_empty() {
        let panes = [
            summaries::prefixes(app),
            summaries::moves(model, side.width),
            summaries::nodes(model),
            summaries::events(model),
            summaries::busiest_shards(model),
        ];
        // Only the prefixes are not a part of the screen that they name.
        let is_new = |pane: &Summary| pane.screen != app.screen || pane.screen == Screen::Clients;
        let panes = Vec::from_iter(panes.into_iter().filter(is_new));
        let rest = summaries::stack(app, &panes, side.height, buffer, side);
        match charts {
            _ if rest.height <= 3 => {}
            // An idle cluster has only two charts with content, so each column gets one.
            [_, last] => {
                last.draw(app, model, buffer, rest);
                charts = &charts[..1];
            }
            _ => trends::P50.draw(app, model, buffer, rest),
        }
    }
    if !spare.is_empty() {
        trends::fill(charts, app, model, buffer, spare);
    }
}

/// The area of the clickable list, including its header line.
pub fn list(app: &App, area: Rect) -> Option<Rect> {
    let is_table =
        matches!(app.screen, Screen::Shards | Screen::Migrations | Screen::Nodes | Screen::Clients);
    let [list, ..] = split(app, app.view_model().filter(|_| is_table)?, area);
    Some(list).filter(|list| !list.is_empty())
}

/// Divides a screen into its list, the details below it, a column of summaries, and the space for charts.
fn split(app: &App, model: &ViewModel, area: Rect) -> [Rect; 4] {
    let nothing = Rect { height: 0, ..area };
    // The lines of the list with its header, and of the details with their border.
    let (list, details) = match app.screen {
        Screen::Shards => (
            1 + app.rows(),
            6 + model.shards.iter().map(|shard| shard.view.replicas.len()).max().unwrap_or(0),
        ),
        Screen::Migrations => {
            let details = |row| migrations::details(row, model, area.width.saturating_sub(2)).len();
            (1 + app.rows(), 2 + app.selected_activity().map_or(1, details))
        }
        Screen::Nodes => (
            1 + app.rows(),
            3 + model.nodes.len() + model.links.links.iter().filter(|it| it.is_faulty()).count(),
        ),
        Screen::Grid => (3 + app.rows(), 5),
        Screen::Clients => (1 + app.rows(), if app.rows() == 0 { 3 } else { 4 }),
        Screen::Heat => (app.heat_map.lines(app.window_ms(), area.height), 0),
        Screen::Keys => (app.key_tree.lines(area.width), 0),
        Screen::Overview | Screen::Ring | Screen::Charts => return [area, nothing, nothing, nothing],
    };
    let details = details.min(DETAIL_LINES_MAX.max(area.height / 3).into()) as u16;
    match app.pane {
        2 => return [nothing, area, nothing, nothing],
        pane if pane == 1 || area.height < 2 * details => return [area, nothing, nothing, nothing],
        _ => {}
    }
    let free = area.height - details;
    let spare = match usize::from(free).saturating_sub(list) as u16 {
        // The charts show the effect of a limit.
        spare if app.screen == Screen::Clients && free >= 2 * CHART_LINES => {
            spare.max(CHART_LINES).max(free / 3)
        }
        spare if spare < CHART_LINES => 0,
        spare => spare,
    };
    let is_narrow = matches!(app.screen, Screen::Shards | Screen::Clients)
        || (app.screen == Screen::Grid && model.nodes.len() <= NARROW_GRID_NODES);
    let side = if area.width >= SIDE_COLUMN_WIDTH { area.width / 3 } else { 0 };
    let with_side = |area| -> [Rect; 2] {
        Layout::horizontal([Constraint::Fill(1), Constraint::Length(side)]).areas(area)
    };
    let rows = Layout::vertical([free - spare, details, spare].map(Constraint::Length));
    if is_narrow {
        let [left, side] = with_side(area);
        let [list, details, spare] = rows.areas(left);
        return [list, details, side, spare];
    }
    let [list, details, below] = rows.areas(area);
    let [spare, side] = with_side(below);
    [list, details, side, spare]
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
