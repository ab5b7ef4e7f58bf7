//! The first screen: is all well, how much is asked, how long does it take, what moves, how are the nodes.

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;

use super::{charts, muted, plain, state, styled};
use crate::app::App;
use crate::look::{STRONG, State};
use crate::migration::MigrationView;
use crate::pen::{Pen, bar, pane, sparks};
use crate::picture::{Node, Picture};
use crate::spell;
use crate::trend::NOW_MS;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::job::migration::Stage;
use nodenomad_model::latency::FINE;
use nodenomad_model::state::{MigrationState, NodeCondition};

/// From this size on there is room for everything.
const WIDTH_FULL: u16 = 76;
const HEIGHT_FULL: u16 = 18;
/// Lines that are worth a graph below the table of latencies.
const GRAPH_LINES: u16 = 8;

pub fn draw(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let panes: [fn(&App, &Picture, &mut Buffer, Rect); 5] = [health, rates, latencies, moves, nodes];
    if let Some(alone) = app.pane.checked_sub(1) {
        return panes[alone.min(4)](app, picture, buffer, area);
    }
    if area.width < WIDTH_FULL || area.height < HEIGHT_FULL {
        return list(app, picture, buffer, area);
    }
    let node_lines = (picture.nodes.len() as u16).div_ceil(columns(area.width)) + 2;
    let node_lines = node_lines.clamp(4, area.height / 3);
    let [above, middle, below] =
        Layout::vertical([Constraint::Fill(1), Constraint::Fill(1), Constraint::Length(node_lines)])
            .areas(area);
    let halves = Layout::horizontal([Constraint::Percentage(45), Constraint::Percentage(55)]);
    let ([first, second], [third, fourth]) = (halves.areas(above), halves.areas(middle));
    for (pane, area) in panes.into_iter().zip([first, second, third, fourth, below]) {
        pane(app, picture, buffer, area);
    }
}

/// Without frames, for small terminals: the most important lines first.
fn list(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let mut pen = Pen::new(buffer, area);
    let lines = usize::from(area.height);
    remarks(picture, &mut pen, (lines / 3).max(1));
    let now = app.trend.sum(picture.now_ms, NOW_MS);
    let rates = now.rates();
    for (what, per_s, counts) in
        [("read", rates.reads, &now.read_counts), ("write", rates.writes, &now.write_counts)]
    {
        let p99 = spell::short_ms(FINE.part_us(counts, 990));
        pen.line(Line::from(vec![
            styled(format!("{what:<6}"), STRONG),
            plain(format!("{:>5}/s  p99 {p99} ms", spell::short_count(per_s))),
        ]));
    }
    for one in picture.under_way().take(lines / 4) {
        pen.line(moving(one, usize::from(area.width)));
    }
    for node in &picture.nodes {
        pen.line(node_line(node));
    }
}

fn health(_: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Health");
    let mut pen = Pen::new(buffer, inside);
    remarks(picture, &mut pen, usize::from(inside.height));
}

fn remarks(picture: &Picture, pen: &mut Pen<'_>, lines: usize) {
    let more = picture.remarks.len().saturating_sub(lines);
    let shown = if more > 0 { lines.saturating_sub(1).max(1) } else { lines };
    for remark in picture.remarks.iter().take(shown) {
        pen.line(state(remark.state, &remark.text));
    }
    if more > 0 && lines > 1 {
        pen.line(muted(format!("  and {} more: nomad status", picture.remarks.len() - shown)));
    }
}

fn rates(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    charts::rates(app, picture, buffer, area);
}

fn latencies(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency, ms");
    let wide = usize::from(inside.width).saturating_sub(29);
    let slots = app.trend.slots(picture.now_ms, app.window_ms(), wide);
    let now = app.trend.sum(picture.now_ms, NOW_MS);
    let mut pen = Pen::new(buffer, inside);
    let span = match wide {
        0..8 => String::new(),
        _ => format!("  p99, {}", spell::short_span(app.window_ms())),
    };
    pen.line(muted(format!("{:<7}{:>6}{:>7}{:>7}{span}", "", "p50", "p95", "p99")));
    latency_line(&mut pen, "read", &now.read_counts, slots.iter().map(|slot| &slot.read_counts));
    latency_line(&mut pen, "write", &now.write_counts, slots.iter().map(|slot| &slot.write_counts));
    let rest = pen.rest();
    if rest.height >= GRAPH_LINES {
        charts::latency_lines(app, picture, buffer, rest);
    }
}

/// Parts of what was counted now, and the course of the slowest.
fn latency_line<'a>(pen: &mut Pen<'_>, what: &str, now: &[u64], slots: impl Iterator<Item = &'a Vec<u64>>) {
    let part = |permille| spell::short_ms(FINE.part_us(now, permille));
    let direction: Vec<_> =
        slots.map(|counts| Some(FINE.part_us(counts, 990)).filter(|us| *us > 0)).collect();
    pen.line(Line::from(vec![
        styled(format!("{what:<7}"), STRONG),
        plain(format!("{:>6}{:>7}{:>7}  ", part(500), part(950), part(990))),
        styled(sparks(&direction), State::Busy.style()),
    ]));
}

fn moves(_: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let count = picture.under_way().count();
    let inside = pane(buffer, area, &format!("Migrations, {count} under way"));
    let mut pen = Pen::new(buffer, inside);
    for one in picture.under_way() {
        if pen.rows_left() == 1 && count > usize::from(inside.height) {
            pen.line(muted(format!("and {} more: 4", count + 1 - usize::from(inside.height))));
        }
        pen.line(moving(one, usize::from(inside.width)));
    }
    let ended = picture.migrations.iter().filter(|one| one.is_settled());
    for one in ended.take(usize::from(pen.rows_left())) {
        let ago = spell::short_span(picture.now_ms.saturating_sub(one.ended_at_ms.unwrap_or(picture.now_ms)));
        let ago = if one.is_over() { format!("{ago} ago") } else { "just now".to_owned() };
        pen.line(muted(format!("{} {} {ago}", route(one), one.state.word().replace('_', " "))));
    }
    if picture.migrations.is_empty() {
        pen.line(muted("none within a day; nomad migrate --help"));
    }
}

/// A move in one line: which, how far, how fast, how long still.
pub fn moving(one: &MigrationView, width: usize) -> Line<'static> {
    let (done, total) = one.share();
    let rate = match one.state {
        MigrationState::Running if one.stage == Stage::Transfer => {
            format!("{}/s", spell::short_size(one.bytes_per_s))
        }
        MigrationState::Running => one.stage.to_string(),
        state => state.to_string(),
    };
    let left = one.seconds_left.map_or(String::new(), |seconds| spell::short_span(seconds * 1000));
    let (route, rest) =
        (route(one), format!(" {:>3}% {rate:<7} {left:>4}", done.min(total) * 100 / total.max(1)));
    let bar_width = width.saturating_sub(route.chars().count() + rest.chars().count() + 1).min(40);
    Line::from(vec![
        plain(format!("{route} ")),
        styled(bar(done, total, bar_width), State::Busy.style()),
        plain(rest),
    ])
}

pub fn route(one: &MigrationView) -> String {
    format!("{:<4} {}→{}", ShardId(one.shard).to_string(), NodeId(one.source), NodeId(one.target))
}

/// Nodes beside each other.
fn columns(width: u16) -> u16 {
    (width / 60).max(1)
}

fn nodes(_: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Nodes");
    let columns = columns(inside.width);
    let areas = Layout::horizontal((0..columns).map(|_| Constraint::Fill(1))).split(inside);
    let rows = picture.nodes.len().div_ceil(usize::from(columns)).max(1);
    let room = usize::from(inside.height);
    for (area, nodes) in areas.iter().zip(picture.nodes.chunks(rows)) {
        let mut pen = Pen::new(buffer, *area);
        for (at, node) in nodes.iter().enumerate() {
            if at + 1 == room && nodes.len() > room {
                pen.line(muted(format!("and {} more: 5", nodes.len() - at)));
            }
            pen.line(node_line(node));
        }
    }
}

fn node_line(node: &Node) -> Line<'static> {
    let disk = match node.disk_used {
        Some(percent) => format!("{} {percent:>3}%", bar(percent, 100, 8)),
        None => " ".repeat(13),
    };
    let says =
        if node.view.state == NodeCondition::Up { String::new() } else { format!("  {}", node.view.state) };
    Line::from(vec![
        styled(format!("{} {:<4}", node.state.sign(), NodeId(node.view.id).to_string()), node.state.style()),
        muted("disk "),
        plain(disk),
        plain(format!("  {:>3} copies {:>3} led{says}", node.view.replicas, node.view.leaders)),
    ])
}
