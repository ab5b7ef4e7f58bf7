//! The ring screen: the key space as a ring, and beside it the nodes, the moves, the shards and the selected shard.

use std::cmp::Reverse;
use std::collections::HashMap;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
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
use super::{charts, muted, node_id, plain, state, styled};
use crate::app::App;
use crate::list::first_visible_row;
use crate::theme::{MUTED, SELECTED, STRONG, SeverityStyle, node_style};
use crate::widgets::{LineWriter, bar, fitted, pane};

/// Minimum widths of the ring's pane and of the panes beside it.
const RING_COLUMNS: u16 = 24;
const SIDE_COLUMNS: u16 = 34;
const DETAIL_LINES: u16 = 6;
/// If the list of shards leaves this many lines, they show the charts, in which the effect of a move is visible.
const CHART_LINES: u16 = 12;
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
    let moves = migrations.len().min(usize::from(area.height / 6)) as u16;
    let move_lines = if moves == 0 { 0 } else { moves + 2 };
    let rest = area.height.saturating_sub(node_lines + move_lines + DETAIL_LINES);
    let spare = usize::from(rest).saturating_sub(sectors.len() + 2) as u16;
    let chart_lines = if spare < CHART_LINES { 0 } else { spare };
    let list_lines = if rest < 3 { 0 } else { rest - chart_lines };
    let heights = [node_lines, move_lines, list_lines].map(Constraint::Length).into_iter();
    let [nodes, moves, list, details, below] =
        Layout::vertical(heights.chain([Constraint::Fill(1), Constraint::Length(chart_lines)])).areas(right);
    if !below.is_empty() {
        charts::draw(app, model, buffer, below);
    }
    draw_nodes(model, buffer, nodes);
    draw_moves(model, buffer, moves);
    let format = if app.is_ring_by_load { short_count } else { short_size };
    draw_list(&sectors, selected, format, buffer, list, &format!("Shards and their {measure}"));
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
fn draw_nodes(model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let mut nodes: Vec<&NodeRow> = model.nodes.iter().collect();
    let (lines, mut title) = (usize::from(area.height.saturating_sub(3)), "Nodes".to_owned());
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
            styled(bar(*share_permille, max, (free - name_width).saturating_sub(1)), node_style(view.id)),
        ]);
    }
}

fn draw_moves(model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let mut moves: Vec<&MigrationView> = model.in_progress().collect();
    moves.sort_by_key(|it| it.state != MigrationState::Running);
    let inside = pane(buffer, area, &counted(moves.len(), "move", "moves"));
    let mut writer = LineWriter::new(buffer, inside);
    for it in moves {
        let status = match it.state {
            MigrationState::Running if it.stage == Stage::Transfer => {
                format!("{}/s", short_size(it.bytes_per_s))
            }
            MigrationState::Running => it.stage.to_string(),
            other => other.to_string(),
        };
        let (shard, percent) = (plain(format!("{} ", ShardId(it.shard))), copied_percent(it));
        let mut line = Line::from(vec![shard, node_id(it.source), plain("→"), node_id(it.target)]);
        let width = usize::from(inside.width).saturating_sub(line.width() + 15);
        line.push_span(styled(format!(" {}", bar(percent, 100, width)), node_style(it.target)));
        line.push_span(format!("{percent:>4}% {status}"));
        writer.line(line);
    }
}

/// Lists the shards around the selected one.
fn draw_list(
    sectors: &[Sector<'_>],
    selected: Option<usize>,
    format: fn(u64) -> String,
    buffer: &mut Buffer,
    area: Rect,
    title: &str,
) {
    let inside = pane(buffer, area, title);
    let last = sectors.iter().map(|it| it.shard.view.id).max().unwrap_or(0);
    let max = sectors.iter().map(|it| it.value).max().unwrap_or(0);
    let id_width = ShardId(last).to_string().len();
    let free = usize::from(inside.width).saturating_sub(id_width + 7);
    let range_width = free.min(30);
    let first = first_visible_row(selected.unwrap_or(0), sectors.len(), inside.height.into());
    let mut writer = LineWriter::new(buffer, inside);
    for (at, Sector { shard, value, .. }) in sectors.iter().enumerate().skip(first).take(inside.height.into())
    {
        let style = shard.view.leader.map_or(shard.state.style(), node_style);
        let id = format!("{:id_width$}", ShardId(shard.view.id).to_string());
        writer.line(vec![
            styled(id, if Some(at) == selected { style.patch(SELECTED) } else { style }),
            plain(format!(" {} {:>4} ", fitted(&shard.range, range_width), format(*value))),
            styled(bar(*value, max, free - range_width), style),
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
