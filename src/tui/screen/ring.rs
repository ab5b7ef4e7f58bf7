//! The ring screen: the consistent hash ring that determines replica placement, and the key space. The key
//! space shows the shards in key order, with their leaders, load and migrations.
//!
//! The labels around the ring show the first candidate node at their positions. The ring has a dot at each shard's
//! position, and a diamond for the selected shard. That shard's candidates follow clockwise from its position.

use std::cmp::Reverse;
use std::f64::consts::TAU;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::state::NodeCondition;
use nodenomad_model::schedule::ring::Ring;
use nodenomad_model::wording::counted;
use nodenomad_view::humanize;
use nodenomad_view::view_model::{NodeRow, ShardRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::symbols::Marker;
use ratatui::text::Line;
use ratatui::widgets::Widget;
use ratatui::widgets::canvas::{Canvas, Circle};

use super::shards::replica_list;
use super::{muted, plain, styled};
use crate::app::App;
use crate::list::first_visible_row;
use crate::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, pane, sparkline};

/// Minimum size for drawing the ring.
const RING_MIN_LINES: u16 = 11;
const RING_MIN_COLUMNS: u16 = 70;
/// Minimum width of one shard in the key space strip, in cells.
const CELL_MIN: usize = 5;
/// Height of the key space strip, including its border.
const STRIP_LINES: u16 = 6;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let shards = app.shard_rows();
    let selected = app.selected();
    let shard = selected.map(|at| shards[at]);
    let ring = ring(model);
    match app.pane {
        1 => return draw_ring(model, &ring, shard, buffer, area),
        2 => return strip(&shards, selected, buffer, area),
        _ => {}
    }
    let is_scrolling = shards.len() > strip_cells(&shards, area).0;
    let strip_lines = STRIP_LINES + u16::from(is_scrolling);
    let [above, below] = Layout::vertical([Constraint::Min(0), Constraint::Length(strip_lines)]).areas(area);
    strip(&shards, selected, buffer, below);
    if above.height < RING_MIN_LINES || above.width < RING_MIN_COLUMNS {
        return shares(model, &ring, shard, buffer, above);
    }
    let wide = (above.height * 2 + 4).min(above.width / 2);
    let [left, right] = Layout::horizontal([Constraint::Length(wide), Constraint::Min(0)]).areas(above);
    draw_ring(model, &ring, shard, buffer, left);
    shares(model, &ring, shard, buffer, right);
}

/// Draws each node's actual and target share of the replicas.
fn shares(model: &ViewModel, ring: &Ring, shard: Option<&ShardRow>, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Replica distribution");
    let mut writer = LineWriter::new(buffer, inside);
    if let Some(shard) = shard {
        let candidates = ring.candidates(shard.position).take(5);
        let candidates: Vec<String> = candidates.map(|node| node.to_string()).collect();
        let id = ShardId(shard.view.id);
        writer.line(Line::from(vec![
            styled(format!("{id} "), STRONG),
            plain(format!("on {}", replica_list(shard))),
        ]));
        writer.line(plain(shard.range.clone()));
        writer.line(plain(format!("ring order: {}", candidates.join(" "))));
    }
    writer.line(muted(format!("{:<6}{:<8}{:>7}{:>7}{:>7}", "node", "zone", "actual", "target", "diff")));
    let mut nodes: Vec<&NodeRow> = model.nodes.iter().collect();
    let lines = usize::from(writer.rows_left());
    if nodes.len() > lines {
        // The nodes of the selected shard come first, and then those that are farthest from their targets.
        nodes.sort_by_key(|node| {
            Reverse((holds(shard, node.view.id), node.share_permille.abs_diff(node.target_permille)))
        });
        nodes.truncate(lines.saturating_sub(1));
    }
    for node in &nodes {
        let off = node.share_permille as i64 - node.target_permille as i64;
        let suffix = if node.view.state == NodeCondition::Draining { " draining" } else { "" };
        let percent = |permille: u64| format!("{:.1}%", permille as f64 / 10.0);
        writer.line(Line::from(vec![
            styled(format!("{:<6}", NodeId(node.view.id).to_string()), STRONG),
            plain(format!("{:<8}", if node.view.zone.is_empty() { "-" } else { &node.view.zone })),
            plain(format!("{:>7}{:>7}", percent(node.share_permille), percent(node.target_permille))),
            plain(format!("{:>+7.1}{suffix}", off as f64 / 10.0)),
        ]));
    }
    if nodes.len() < model.nodes.len() {
        writer.line(muted(format!("and {} more nodes", model.nodes.len() - nodes.len())));
    }
}

fn holds(shard: Option<&ShardRow>, node: u64) -> bool {
    shard.is_some_and(|shard| shard.view.replicas.iter().any(|replica| replica.node == node))
}

/// The hash ring of the nodes that are not draining.
fn ring(model: &ViewModel) -> Ring {
    let staying = model.nodes.iter().filter(|node| node.view.state != NodeCondition::Draining);
    Ring::new(staying.map(|node| (NodeId(node.view.id), node.view.weight)))
}

fn draw_ring(model: &ViewModel, ring: &Ring, shard: Option<&ShardRow>, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Ring");
    // The radius is in lines, and leaves space for the labels. A cell is twice as high as it is wide.
    let lines = (inside.height.saturating_sub(3) / 2).min(inside.width.saturating_sub(12) / 4);
    if lines < 2 {
        return;
    }
    let radius = f64::from(lines);
    let center_x = inside.x + inside.width / 2;
    let center_y = inside.y + inside.height / 2;
    // With these margins, the circle passes through the centers of the outermost cells.
    Canvas::default()
        .x_bounds([-radius - 0.125, radius + 0.125])
        .y_bounds([-radius - 0.375, radius + 0.375])
        .marker(Marker::Braille)
        .paint(|context| context.draw(&Circle { x: 0.0, y: 0.0, radius, color: Color::DarkGray }))
        .render(Rect::new(center_x - 2 * lines, center_y - lines, 4 * lines + 1, 2 * lines + 1), buffer);
    let mut print = |(x, y): (f64, f64), text: &str, style: Style| {
        let x = ((f64::from(center_x) + x).round() as u16).saturating_sub(text.chars().count() as u16 / 2);
        let y = (f64::from(center_y) + y).round() as u16;
        buffer.set_string(x.max(inside.x), y, text, Style::reset().patch(style));
    };
    let labels = u64::from(lines.div_ceil(2)) * 4;
    for position in (0..labels).map(|n| u64::MAX / labels * n) {
        let Some(node) = ring.candidates(position).next() else { break };
        let style = if holds(shard, node.0) { STRONG } else { MUTED };
        print(offset(position, radius + 2.0, radius + 1.0), &node.to_string(), style);
    }
    // Where shards share a cell, the worst state is drawn last.
    let mut others: Vec<&ShardRow> = model.shards.iter().filter(|other| other.view.id != 0).collect();
    others.sort_by_key(|other| other.state);
    for other in others {
        print(offset(other.position, radius, radius), other.state.symbol(), other.state.style());
    }
    if let Some(shard) = shard {
        let style = STRONG.patch(Severity::Busy.style());
        let leader =
            shard.view.leader.map_or("no leader".to_owned(), |node| format!("leader {}", NodeId(node)));
        print((0.0, -1.0), &format!("◆ {}", ShardId(shard.view.id)), style);
        print((0.0, 0.0), &leader, Style::new());
        print(offset(shard.position, radius, radius), "◆", style.patch(SELECTED));
    }
}

/// The columns and lines from the center to a ring position. Position 0 is at the top, and positions increase clockwise.
fn offset(position: u64, x_radius: f64, y_radius: f64) -> (f64, f64) {
    let angle = position as f64 / 2f64.powi(64) * TAU;
    (angle.sin() * x_radius * 2.0, -angle.cos() * y_radius)
}

/// The number of shards that fit into the strip, and the width of each.
fn strip_cells(shards: &[&ShardRow], area: Rect) -> (usize, usize) {
    let last = shards.iter().map(|shard| shard.view.id).max().unwrap_or(0);
    let width = (ShardId(last).to_string().len() + 1).max(CELL_MIN);
    ((usize::from(area.width).saturating_sub(8) / width).max(1), width)
}

/// Draws the key space from left to right.
fn strip(shards: &[&ShardRow], selected: Option<usize>, buffer: &mut Buffer, area: Rect) {
    let title = format!("Key space: {}", counted(shards.len(), "shard", "shards in key order"));
    let inside = pane(buffer, area, &title);
    let width = usize::from(inside.width).saturating_sub(6);
    let (cells, cell_width) = strip_cells(shards, area);
    let first = first_visible_row(selected.unwrap_or(0), shards.len(), cells);
    let shown = &shards[first..shards.len().min(first + cells)];
    let mut writer = LineWriter::new(buffer, inside);
    let mut line = |name: &str, cell: &dyn Fn(&ShardRow) -> String| {
        let mut spans = vec![muted(format!("{name:<6}"))];
        for (at, shard) in shown.iter().enumerate() {
            let text: String = cell(shard).chars().take(cell_width - 1).collect();
            let text = format!("{text:<width$}", width = cell_width - 1);
            let is_selected = selected == Some(first + at);
            spans.push(if is_selected { styled(text, SELECTED) } else { plain(text) });
            spans.push(plain(" "));
        }
        writer.line(Line::from(spans));
    };
    line("shard", &|shard| ShardId(shard.view.id).to_string());
    line("lead", &|shard| shard.view.leader.map_or("-".to_owned(), |node| NodeId(node).to_string()));
    line("ops/s", &|shard| humanize::short_count(shard.operations_per_s));
    line("state", &|shard| {
        let target = shard.moving.map_or(String::new(), |(_, to)| NodeId(to).to_string());
        format!("{}{target}", shard.state.symbol())
    });
    if shards.len() > cells {
        // A sparkline of all shards, with several shards per cell if necessary.
        let all: Vec<Option<u64>> = (0..width.min(shards.len()))
            .map(|n| {
                let (begin, end) = (
                    n * shards.len() / width.min(shards.len()),
                    (n + 1) * shards.len() / width.min(shards.len()),
                );
                shards[begin..end].iter().map(|shard| shard.operations_per_s).max()
            })
            .collect();
        writer.line(Line::from(vec![muted("all   "), plain(sparkline(&all))]));
    }
}
