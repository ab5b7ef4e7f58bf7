//! The ring screen: the consistent hash ring that determines replica placement, and the key space. The key
//! space shows the shards in key order, with their leaders, load and migrations.
//!
//! The outer circle of the ring shows the first candidate node at each position. The inner circle has a dot
//! at each shard's position, and a larger marker for the selected shard. That shard's candidates follow
//! clockwise from its position.

use std::f64::consts::TAU;

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::symbols::Marker;
use ratatui::text::Line;
use ratatui::widgets::Widget;
use ratatui::widgets::canvas::{Canvas, Points};

use super::shards::replica_list;
use super::{muted, plain, state, styled};
use crate::app::App;
use crate::humanize;
use crate::list::first_visible_row;
use crate::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle};
use crate::view_model::{ShardRow, ViewModel};
use crate::widgets::{LineWriter, pane, sparkline};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::ring::Ring;
use nodenomad_model::state::NodeCondition;
use nodenomad_model::wording::counted;

/// Minimum size for drawing the ring.
const RING_MIN_LINES: u16 = 16;
const RING_MIN_COLUMNS: u16 = 90;
/// Width of one shard in the key space strip, in cells.
const CELL: usize = 5;
/// Height of the key space strip, including its border.
const STRIP_LINES: u16 = 8;
/// Radii of the circles for the node labels and the shards.
const OUTER: f64 = 0.95;
const INNER: f64 = 0.72;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let shards = app.shard_rows();
    let selected = app.selected();
    let shard = selected.map(|at| shards[at]);
    match app.pane {
        1 => return draw_ring(model, shard, buffer, area),
        2 => return strip(&shards, selected, buffer, area),
        _ => {}
    }
    let [above, below] = Layout::vertical([Constraint::Min(0), Constraint::Length(STRIP_LINES)]).areas(area);
    strip(&shards, selected, buffer, below);
    if above.height < RING_MIN_LINES || above.width < RING_MIN_COLUMNS {
        return shares(model, shard, buffer, above);
    }
    let wide = (above.height * 2 + 4).min(above.width / 2);
    let [left, right] = Layout::horizontal([Constraint::Length(wide), Constraint::Min(0)]).areas(above);
    draw_ring(model, shard, buffer, left);
    shares(model, shard, buffer, right);
}

/// Draws each node's actual and target share of the replicas.
fn shares(model: &ViewModel, shard: Option<&ShardRow>, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Replica distribution");
    let mut writer = LineWriter::new(buffer, inside);
    if let Some(shard) = shard {
        let ring = ring(model);
        let candidates = ring.candidates(shard.position).take(5);
        let candidates: Vec<String> = candidates.map(|node| node.to_string()).collect();
        let (id, where_to) = (ShardId(shard.view.id), candidates.join(" "));
        writer.line(Line::from(vec![
            styled(format!("{id} "), STRONG),
            plain(format!("on {}; ring order: {where_to}", replica_list(shard))),
        ]));
        writer.line(plain(shard.range.clone()));
    }
    writer.line(muted(format!("{:<6}{:<8}{:>7}{:>7}{:>8}", "node", "zone", "actual", "target", "diff")));
    for node in &model.nodes {
        let off = node.share_permille as i64 - node.target_permille as i64;
        let suffix = if node.view.state == NodeCondition::Draining { "  draining" } else { "" };
        let percent = |permille: u64| format!("{:.1}%", permille as f64 / 10.0);
        writer.line(Line::from(vec![
            styled(format!("{:<6}", NodeId(node.view.id).to_string()), STRONG),
            plain(format!("{:<8}", if node.view.zone.is_empty() { "-" } else { &node.view.zone })),
            plain(format!("{:>7}{:>7}", percent(node.share_permille), percent(node.target_permille))),
            plain(format!("{:>+7.1}{suffix}", off as f64 / 10.0)),
        ]));
    }
}

/// The hash ring of the nodes that are not draining.
fn ring(model: &ViewModel) -> Ring {
    let staying = model.nodes.iter().filter(|node| node.view.state != NodeCondition::Draining);
    Ring::new(staying.map(|node| (NodeId(node.view.id), node.view.weight)))
}

fn draw_ring(model: &ViewModel, shard: Option<&ShardRow>, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Ring");
    if inside.width < 10 || inside.height < 5 {
        return;
    }
    let ring = ring(model);
    let holders: Vec<u64> =
        shard.iter().flat_map(|shard| &shard.view.replicas).map(|replica| replica.node).collect();
    let others = model.shards.iter().filter(|other| other.view.id != 0);
    let points: Vec<(f64, f64)> = others.map(|other| coordinates(other.position, INNER)).collect();
    // The number of node labels that fit around the ring.
    let names = usize::from(inside.height).saturating_sub(1) * 2;
    Canvas::default()
        .x_bounds([-1.1, 1.1])
        .y_bounds([-1.1, 1.1])
        .marker(Marker::Braille)
        .paint(|context| {
            context.draw(&Points { coords: &points, color: Color::Reset });
            for n in 0..names {
                let at = (n as f64 / names as f64 * 2f64.powi(64)) as u64;
                let Some(node) = ring.candidates(at).next() else { break };
                let (x, y) = coordinates(at, OUTER);
                let style = if holders.contains(&node.0) { STRONG } else { MUTED };
                context.print(x, y, Line::styled(node.to_string(), style));
            }
            if let Some(shard) = shard {
                let (x, y) = coordinates(shard.position, INNER);
                let style = Style::new().add_modifier(Modifier::BOLD).patch(Severity::Busy.style());
                context.print(x, y, Line::styled("◆", style));
                context.print(-0.1, 0.0, Line::styled(ShardId(shard.view.id).to_string(), STRONG));
            }
        })
        .render(inside, buffer);
}

/// The coordinates of a ring position. Position 0 is at the top, and positions increase clockwise.
fn coordinates(position: u64, radius: f64) -> (f64, f64) {
    let angle = position as f64 / 2f64.powi(64) * TAU;
    (angle.sin() * radius, angle.cos() * radius)
}

/// Draws the key space from left to right.
fn strip(shards: &[&ShardRow], selected: Option<usize>, buffer: &mut Buffer, area: Rect) {
    let title = format!("Key space: {}", counted(shards.len(), "shard", "shards in key order"));
    let inside = pane(buffer, area, &title);
    let width = usize::from(inside.width).saturating_sub(6);
    let cells = (width / CELL).max(1);
    let first = first_visible_row(selected.unwrap_or(0), shards.len(), cells);
    let shown = &shards[first..shards.len().min(first + cells)];
    let mut writer = LineWriter::new(buffer, inside);
    let mut line = |name: &str, cell: &dyn Fn(&ShardRow) -> String| {
        let mut spans = vec![muted(format!("{name:<6}"))];
        for (at, shard) in shown.iter().enumerate() {
            let text: String = cell(shard).chars().take(CELL - 1).collect();
            let text = format!("{text:<width$}", width = CELL - 1);
            let is_selected = selected == Some(first + at);
            spans.push(if is_selected { styled(text, SELECTED) } else { plain(text) });
            spans.push(plain(" "));
        }
        writer.line(Line::from(spans));
    };
    line("shard", &|shard| ShardId(shard.view.id).to_string());
    line("lead", &|shard| shard.view.leader.map_or("-".to_owned(), |node| NodeId(node).to_string()));
    line("moves", &|shard| shard.moving.map_or(String::new(), |(_, to)| format!("▸{}", NodeId(to))));
    line("ops/s", &|shard| humanize::short_count(shard.operations_per_s));
    line("state", &|shard| shard.state.symbol().to_owned());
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
    } else if let Some(shard) = selected.map(|at| shards[at]) {
        writer.line(Line::from(vec![muted(format!("{:<6}", "range")), state(shard.state, &shard.range)]));
    }
}
