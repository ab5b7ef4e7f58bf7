//! The ring screen: the key space as a ring, and beside it the nodes, the moves, the shards and the selected shard.

use std::cmp::Reverse;
use std::collections::HashMap;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::state::{MigrationState, NodeCondition};
use nodenomad_model::schedule::ring::Ring;
use nodenomad_model::wording::counted;
use nodenomad_view::humanize::{self, short_count, short_size};
use nodenomad_view::migration::MigrationView;
use nodenomad_view::view_model::{NodeRow, ShardRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};

use super::ring_picture::{RingPicture, Sector, copied_percent};
use super::{muted, node_id, plain, state, styled, summaries, trends};
use crate::app::App;
use crate::columns::Column;
use crate::grid;
use crate::list::Sorting;
use crate::theme::{MUTED, STRONG, SeverityStyle, node_style};
use crate::widgets::{LineWriter, fitted, pane, segments};

/// Minimum widths of the ring's pane and of the panes beside it.
const RING_COLUMNS: u16 = 24;
pub const SIDE_COLUMNS: u16 = 34;
const DETAIL_LINES: u16 = 6;
/// Minimum height of a chart.
const PANE_LINES: u16 = 4;
const BAR_CELLS: u16 = 16;
const SHARDS: &[Column] = &[
    Column::text("", 5, 0),
    Column::text("", 14, 0).growing(),
    Column::number("", 4, 0),
    Column::text("", BAR_CELLS, 1),
];
const LEGEND: &str = " outer: leader  inner: followers  █░ move ";

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let migrations: HashMap<u64, &MigrationView> = model.in_progress().map(|it| (it.shard, it)).collect();
    let sectors = app.shard_rows().into_iter().map(|shard| Sector {
        shard,
        migration: migrations.get(&shard.view.id).copied(),
        value: if app.is_ring_by_load { shard.operations_per_s } else { shard.view.bytes },
    });
    let sectors: Vec<Sector<'_>> = sectors.collect();
    let selected = app.selected();
    let width = match app.pane {
        1 => area.width,
        2 => 0,
        _ if area.width < RING_COLUMNS + SIDE_COLUMNS => 0,
        _ => (area.height * 2 + 4).min(area.width - SIDE_COLUMNS),
    };
    let [left, right] = Layout::horizontal([Constraint::Length(width), Constraint::Fill(1)]).areas(area);
    let measure = if app.is_ring_by_load { "load" } else { "data" };
    let title = format!("Ring: {} by {measure}, in key order", counted(sectors.len(), "shard", "shards"));
    let inside = pane(buffer, left, &title);
    if !inside.is_empty() {
        let caption = selected.map_or_else(Vec::new, |at| caption(&sectors[at], model));
        RingPicture::new(&sectors, inside).draw(selected, &caption, buffer);
        buffer.set_stringn(inside.x, inside.bottom(), LEGEND, inside.width.into(), MUTED);
    }

    let node_lines = model.nodes.len().min(usize::from(area.height / 4).max(1)) as u16 + 3;
    let moves = summaries::moves(model, right.width);
    let free = area.height.saturating_sub(node_lines + DETAIL_LINES);
    let move_lines = match moves.height((area.height / 6).into()) {
        lines if lines + PANE_LINES > free => moves.height(free.saturating_sub(2).into()),
        lines => lines,
    };
    // The charts show the effect of a move.
    let rest = free.saturating_sub(move_lines);
    let spare = usize::from(rest).saturating_sub(sectors.len() + 2) as u16;
    let spare = if spare < PANE_LINES { 0 } else { spare };
    let heights = [node_lines, move_lines, if rest < 3 { 0 } else { rest - spare }].map(Constraint::Length);
    let [nodes, moving, list, details, charts] =
        Layout::vertical(heights.into_iter().chain([Constraint::Fill(1), Constraint::Length(spare)]))
            .areas(right);
    let count = if spare < 3 * PANE_LINES { 1 } else { 2 };
    trends::tile(&trends::useful(app, model)[..count], 1, app, model, buffer, charts);
    draw_nodes(model, buffer, nodes);
    moves.draw(app, buffer, moving);
    let inside = pane(buffer, list, &format!("Shards and their {measure}"));
    let format = if app.is_ring_by_load { short_count } else { short_size };
    let max = sectors.iter().map(|it| it.value).max().unwrap_or(0);
    grid::draw(buffer, inside, SHARDS, Sorting::NONE, selected, sectors.len(), |at| {
        let Sector { shard, value, .. } = sectors[at];
        let style = shard.view.leader.map_or(shard.state.style(), node_style);
        let (id, bar) = (ShardId(shard.view.id).to_string(), segments(value, max, BAR_CELLS.into()));
        vec![styled(id, style), plain(&shard.range), plain(format(value)), styled(bar, style)]
    });
    if let Some(at) = selected {
        draw_details(sectors[at].shard, model, buffer, details);
    }
}

/// The text in the center: a move, preferably that of the selected shard, or else that shard.
fn caption(selected: &Sector<'_>, model: &ViewModel) -> Vec<Line<'static>> {
    let running = || model.in_progress().find(|it| it.state == MigrationState::Running);
    if let Some(it) = selected.migration.or_else(running) {
        let title = styled(format!("move {}", ShardId(it.shard)), STRONG);
        let nodes = vec![node_id(it.source), plain(" → "), node_id(it.target)];
        return vec![title.into(), nodes.into(), format!("{}%", copied_percent(it)).into()];
    }
    let view = &selected.shard.view;
    let leader = view.leader.map_or(vec![plain("no leader")], |node| vec![muted("leader "), node_id(node)]);
    vec![
        styled(ShardId(view.id).to_string(), STRONG).into(),
        leader.into(),
        humanize::size(view.bytes).into(),
    ]
}

/// Draws each node's colour, and its actual and target share of the replicas.
pub fn draw_nodes(model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let mut nodes: Vec<&NodeRow> = model.nodes.iter().collect();
    let (lines, mut title) = (usize::from(area.height.saturating_sub(3)), "Replicas by node".to_owned());
    if nodes.len() > lines {
        nodes.sort_by_key(|node| Reverse(node.share_permille.abs_diff(node.target_permille)));
        title = format!("{lines} of {} nodes, by imbalance", nodes.len());
    }
    let inside = pane(buffer, area, &title);
    let free = usize::from(inside.width).saturating_sub(20);
    let name_width = free.min(22);
    let max = nodes.iter().map(|node| node.share_permille).max().unwrap_or(0);
    let mut writer = LineWriter::new(buffer, inside);
    writer.line(muted(format!("  {:name_width$} lead share target", "")));
    for NodeRow { view, share_permille, target_permille, .. } in nodes.into_iter().take(lines) {
        let mut words = vec![NodeId(view.id).to_string(), view.name.clone()];
        words.dedup();
        words.insert(1, if view.state == NodeCondition::Up { String::new() } else { view.state.to_string() });
        words.retain(|word| !word.is_empty());
        let leads = model.shards.iter().filter(|it| it.view.id != 0 && it.view.leader == Some(view.id));
        let [share, target] = [share_permille, target_permille].map(|permille| (permille + 5) / 10);
        writer.line(vec![
            styled(format!("■ {}", fitted(&words.join(" "), name_width)), node_style(view.id)),
            plain(format!("{:>5}{share:>5}%{target:>6}% ", leads.count())),
            styled(
                segments(*share_permille, max, (free - name_width).saturating_sub(1)),
                node_style(view.id),
            ),
        ]);
    }
}

fn draw_details(shard: &ShardRow, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let view = &shard.view;
    let inside = pane(buffer, area, &format!("{}: {}", ShardId(view.id), shard.range));
    let mut writer = LineWriter::new(buffer, inside);
    let list = |title: &str, nodes: &mut dyn Iterator<Item = u64>| -> Vec<Span<'static>> {
        std::iter::once(muted(title)).chain(nodes.flat_map(|node| [plain(" "), node_id(node)])).collect()
    };
    let mut leader = list("leader    ", &mut view.leader.into_iter());
    leader.extend([plain("  "), state(shard.state, &shard.status)]);
    writer.line(leader);
    let with_role =
        |role: &'static str| view.replicas.iter().filter(move |it| it.role == role).map(|it| it.node);
    let mut replicas = list("replicas  ", &mut with_role("voter"));
    replicas.extend(with_role("learner").flat_map(|node| [plain(" ("), node_id(node), plain(")")]));
    writer.line(replicas);
    // Placement prefers the nodes in this order.
    let staying = model.nodes.iter().filter(|node| node.view.state != NodeCondition::Draining);
    let ring = Ring::new(staying.map(|node| (NodeId(node.view.id), node.view.weight)));
    writer.line(list("hash order", &mut ring.candidates(shard.position).take(12).map(|node| node.0)));
    let (keys, load) = (short_count(view.keys), short_count(shard.operations_per_s));
    writer.line(format!("{}, {keys} keys, load {load}", humanize::size(view.bytes)));
}
