//! The grid screen: a row for each shard in key order, and a column for each node. Both directions scroll.

use std::ops::Range;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_view::humanize;
use nodenomad_view::view_model::{NodeRow, ShardRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Span;

use super::shards::replica_list;
use super::summaries::{hottest_text, migration_line};
use super::{load_text, muted, plain, state, styled};
use crate::app::App;
use crate::list::first_visible_row;
use crate::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle, node_style};
use crate::widgets::{LineWriter, bar, fitted, pane};

const ID_WIDTH: usize = 8;
const RANGE_WIDTH: Range<usize> = 12..36;
const BAR_CELLS: usize = 6;
/// The rate, its bar, and a space before each.
const LOAD_WIDTH: usize = 7 + BAR_CELLS;
const CELL_WIDTH: usize = 6;
const HEADER_LINES: u16 = 3;
/// CPU use from which a node is highlighted, in percent.
const CPU_WARNING_PERCENT: u64 = 80;
const LEGEND: &str = "◆ leader  ○ follower  ◌ learner  ○→ source  →◌ target  ✖ unavailable";

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, table: Rect, below: Rect) {
    let shards = app.shard_rows();
    let row = app.selected().unwrap_or(0);
    let leader = shards.get(row).and_then(|shard| shard.view.leader);
    let column = app.grid.column(&model.nodes, leader).unwrap_or(0);
    let free = usize::from(table.width).saturating_sub(ID_WIDTH + LOAD_WIDTH);
    let columns = window(column, model.nodes.len(), free.saturating_sub(RANGE_WIDTH.start) / CELL_WIDTH);
    let rows = window(row, shards.len(), usize::from(table.height.saturating_sub(HEADER_LINES)));
    let grid = Grid {
        model,
        nodes: &model.nodes[columns.clone()],
        selected_node: model.nodes.get(column).map(|node| node.view.id),
        range_width: (free - columns.len() * CELL_WIDTH).min(RANGE_WIDTH.end),
        peak: model.hottest_shard().map_or(0, |shard| shard.operations_per_s),
    };
    let mut writer = LineWriter::new(buffer, table);
    let idle = if model.unknown().is_some() { "the load is unknown" } else { "no load" };
    writer.line(vec![
        styled(hottest_text(model).map_or(idle.to_owned(), |text| text + " (H)"), STRONG),
        position("rows", &rows, shards.len()),
        position("nodes", &columns, model.nodes.len()),
    ]);
    grid.write_header(&mut writer);
    for at in rows {
        writer.line(grid.row(shards[at], at == row));
    }
    if let Some((shard, node)) = shards.get(row).zip(model.nodes.get(column)) {
        details(model, shard, node, buffer, below);
    }
}

/// The visible ones of `count` rows or columns.
fn window(selected: usize, count: usize, capacity: usize) -> Range<usize> {
    let first = first_visible_row(selected, count, capacity);
    first..count.min(first + capacity)
}

fn position(what: &str, visible: &Range<usize>, count: usize) -> Span<'static> {
    match visible.len() < count {
        true => muted(format!("  {what} {}–{}/{count}", visible.start + 1, visible.end)),
        false => plain(""),
    }
}

/// What all visible rows share.
struct Grid<'a> {
    model: &'a ViewModel,
    nodes: &'a [NodeRow],
    selected_node: Option<u64>,
    range_width: usize,
    /// The load of the hottest shard.
    peak: u64,
}

impl Grid<'_> {
    fn write_header(&self, writer: &mut LineWriter<'_>) {
        let range = fitted("RANGE", self.range_width);
        let mut names = vec![muted(format!("{:ID_WIDTH$}{range}{:LOAD_WIDTH$}", " SHARD", "  LOAD"))];
        let width = ID_WIDTH + self.range_width + LOAD_WIDTH;
        let mut usage = vec![muted(format!("{:>width$}", "CPU"))];
        for node in self.nodes {
            let id = NodeId(node.view.id);
            let style =
                node_style(id.0).patch(if self.selected_node == Some(id.0) { SELECTED } else { STRONG });
            names.push(match node.state {
                Severity::Good => cell(&id.to_string(), style),
                other => cell(&format!("{}{id}", other.symbol()), style.patch(other.style())),
            });
            usage.push(match node.cpu_percent() {
                _ if !node.view.is_up() => cell("down", Severity::Bad.style()),
                _ if self.model.unknown().is_some() => cell("?", MUTED),
                percent @ CPU_WARNING_PERCENT.. => cell(&format!("{percent}%"), Severity::Warning.style()),
                percent => cell(&format!("{percent}%"), Style::new()),
            });
        }
        writer.line(names);
        writer.line(usage);
    }

    fn row(&self, shard: &ShardRow, is_selected: bool) -> Vec<Span<'static>> {
        let (marker, style) = if is_selected { ('▸', SELECTED) } else { (' ', Style::new()) };
        let rate = shard.operations_per_s;
        let heat = if rate == self.peak { Severity::Warning } else { Severity::Busy };
        let mut spans = vec![
            styled(fitted(&format!("{marker}{}", ShardId(shard.view.id)), ID_WIDTH), style),
            styled(fitted(&shard.range, self.range_width), style),
            plain(format!(" {:>5} ", load_text(shard, self.model))),
            styled(bar(rate, self.peak, BAR_CELLS).replace('░', " "), heat.style()),
        ];
        for node in self.nodes {
            let (symbol, colour) = replica_symbol(shard, node.view.id);
            let is_cursor = is_selected && self.selected_node == Some(node.view.id);
            spans.push(cell(symbol, if is_cursor { SELECTED } else { colour }));
        }
        spans
    }
}

fn cell(text: &str, style: Style) -> Span<'static> {
    styled(format!("{text:^CELL_WIDTH$}"), style)
}

fn replica_symbol(shard: &ShardRow, node: u64) -> (&'static str, Style) {
    let is_leader = shard.view.leader == Some(node);
    match (shard.view.replicas.iter().find(|replica| replica.node == node), shard.moving) {
        (_, Some((_, to))) if to == node => (if is_leader { "→◆ " } else { "→◌ " }, Severity::Busy.style()),
        (None, _) => ("·", MUTED),
        (Some(replica), _) if !replica.state.is_healthy() => ("✖", Severity::Bad.style()),
        (_, Some((from, _))) if from == node => (if is_leader { "◆→" } else { "○→" }, Severity::Busy.style()),
        _ if is_leader => ("◆", node_style(node)),
        (Some(replica), _) if replica.role == "learner" => ("◌", Style::new()),
        _ => ("○", node_style(node)),
    }
}

fn details(model: &ViewModel, shard: &ShardRow, node: &NodeRow, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, &format!("{}: {}", ShardId(shard.view.id), shard.range));
    let mut writer = LineWriter::new(buffer, inside);
    let size = humanize::size(shard.view.bytes);
    let text = format!("  {size}, p99 {} ms, on {}", humanize::short_ms(shard.p99_us), replica_list(shard));
    match model.in_progress().find(|migration| migration.shard == shard.view.id) {
        Some(migration) => writer.line(migration_line(migration, inside.width)),
        None => writer.line(vec![state(shard.state, &shard.status), plain(text)]),
    }
    let led = model.shards.iter().filter(|shard| shard.view.leader == Some(node.view.id));
    let rate = humanize::short_count(led.map(|shard| shard.operations_per_s).sum::<u64>());
    let load = if model.unknown().is_some() { "?" } else { &rate };
    writer.line(vec![
        state(node.state, &format!("{} {}", NodeId(node.view.id), node.view.state)),
        plain(format!(
            "  leads {} with load {load}",
            humanize::counted(node.view.leaders, "shard", "shards")
        )),
        muted("  (arrow keys select)"),
    ]);
    writer.line(muted(LEGEND));
}
