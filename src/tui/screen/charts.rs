//! Rates and latencies over time, and what happened meanwhile: did we cause this?

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;

use super::{muted, plain, styled};
use crate::app::App;
use crate::graph::{self, Scale, Series};
use crate::look::{STRONG, State};
use crate::pen::{Pen, bar, pane, sparks};
use crate::picture::Picture;
use crate::spell;
use crate::trend::{NOW_MS, Slot};
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::latency::FINE;
use nodenomad_net::wire::{Event, EventKind};

/// A chart lower than this says it in sparks.
const CHART_LINES: u16 = 5;

pub fn draw(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    match app.pane {
        1 => return rates(app, picture, buffer, area),
        2 => return latencies(app, picture, buffer, area),
        3 => return now(app, picture, buffer, area),
        _ => {}
    }
    let lines = if area.height >= 18 { (area.height / 4).clamp(5, 12) } else { 0 };
    let [above, middle, below] =
        Layout::vertical([Constraint::Fill(1), Constraint::Fill(1), Constraint::Length(lines)]).areas(area);
    rates(app, picture, buffer, above);
    latencies(app, picture, buffer, middle);
    let [left, right] = Layout::horizontal([Constraint::Fill(1), Constraint::Fill(1)]).areas(below);
    now(app, picture, buffer, left);
    happened(app, picture, buffer, right);
}

/// What is asked, a second.
pub fn rates(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let now = app.trend.rates(picture.now_ms);
    let (reads, writes) = (spell::short_count(now.reads), spell::short_count(now.writes));
    let inside = pane(buffer, area, &format!("Operations/s: {reads} read, {writes} write"));
    let slots = slots(app, picture, inside);
    let per_s = |what: fn(&Slot) -> u64| -> Vec<Option<u64>> {
        slots.iter().map(|slot| (!slot.is_unknown()).then(|| what(slot))).collect()
    };
    let (reads, writes) = (per_s(|slot| slot.rates().reads), per_s(|slot| slot.rates().writes));
    if inside.height < CHART_LINES {
        let mut pen = Pen::new(buffer, inside);
        pen.line(Line::from(vec![
            styled("read  ", STRONG),
            styled(sparks(tail(&reads, inside)), State::Good.style()),
        ]));
        pen.line(Line::from(vec![
            styled("write ", STRONG),
            styled(sparks(tail(&writes, inside)), State::Busy.style()),
        ]));
        pen.line(muted(format!("over {}", spell::short_span(app.window_ms()))));
        return;
    }
    let series = [
        Series { numbers: reads, style: State::Good.style() },
        Series { numbers: writes, style: State::Busy.style() },
    ];
    graph::draw(buffer, inside, Scale::Rate, &series, &marks(app, picture), app.window_ms());
}

/// As many as there is room for beside a word.
fn tail(numbers: &[Option<u64>], inside: Rect) -> &[Option<u64>] {
    &numbers[numbers.len().saturating_sub(usize::from(inside.width).saturating_sub(6))..]
}

fn latencies(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency, ms, reads and writes: p50, p95, p99");
    if inside.height >= CHART_LINES {
        return latency_lines(app, picture, buffer, inside);
    }
    let slots = slots(app, picture, inside);
    let mut pen = Pen::new(buffer, inside);
    for (name, permille) in [("p50   ", 500), ("p99   ", 990)] {
        let direction = part(&slots, permille);
        let direction = styled(sparks(tail(&direction, inside)), State::Busy.style());
        pen.line(Line::from(vec![styled(name, STRONG), direction]));
    }
}

/// How long requests took over time: half of them, most of them, nearly all.
pub fn latency_lines(app: &App, picture: &Picture, buffer: &mut Buffer, inside: Rect) {
    let slots = slots(app, picture, inside);
    let series = [(500, State::Good), (950, State::Busy), (990, State::Attention)]
        .map(|(permille, state)| Series { numbers: part(&slots, permille), style: state.style() });
    graph::draw(buffer, inside, Scale::Time, &series, &marks(app, picture), app.window_ms());
}

/// What that part of the requests took at most in each slot.
fn part(slots: &[Slot], permille: u64) -> Vec<Option<u64>> {
    slots.iter().map(|slot| Some(FINE.part_us(&slot.counts(), permille)).filter(|us| *us > 0)).collect()
}

/// How long requests took in the last seconds: how many in each bucket.
fn now(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency now, ms: share of requests");
    let counts = app.trend.sum(picture.now_ms, NOW_MS).counts();
    let all: u64 = counts.iter().sum();
    let mut pen = Pen::new(buffer, inside);
    if all == 0 {
        return pen.line(muted("nothing is asked"));
    }
    let wide = usize::from(inside.width).saturating_sub(16);
    for (bucket, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
        let bound = spell::short_ms(FINE.bound_us(bucket));
        pen.line(Line::from(vec![
            muted(format!("to {bound:>5} ")),
            styled(bar(*count, all, wide), State::Good.style()),
            plain(format!(" {:>4.1}%", *count as f64 * 100.0 / all as f64)),
        ]));
    }
}

/// What happened in the time that is shown, the newest first.
pub fn happened(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, &format!("What happened in {}", spell::short_span(app.window_ms())));
    let mut pen = Pen::new(buffer, inside);
    let said = events(app, picture);
    for (at_ms, what) in &said {
        let ago = spell::short_span(picture.now_ms.saturating_sub(*at_ms));
        pen.line(Line::from(vec![muted(format!("{:>5} ", format!("-{ago}"))), plain(what.clone())]));
    }
    if said.is_empty() {
        pen.line(muted("nothing: no leader changed, nothing moved"));
    }
}

/// Leaders, nodes and moves, the newest first.
fn events(app: &App, picture: &Picture) -> Vec<(u64, String)> {
    let (end_ms, span_ms) = (picture.now_ms, app.window_ms());
    let mut said: Vec<(u64, String)> =
        app.trend.events(end_ms, span_ms).map(|event| (event.at_ms, sentence(event))).collect();
    let begin_ms = end_ms.saturating_sub(span_ms);
    for one in &picture.migrations {
        let (id, shard, to) = (MigrationId(one.id), ShardId(one.shard), NodeId(one.target));
        let ended =
            one.ended_at_ms.map(|at| (at, format!("{id} {}: {shard}", one.state.word().replace('_', " "))));
        let began = Some((one.started_at_ms, format!("{id} began: {shard} to {to}")));
        said.extend([ended, began].into_iter().flatten().filter(|(at, _)| *at > begin_ms && *at <= end_ms));
    }
    said.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    said
}

fn sentence(event: &Event) -> String {
    let (shard, node, before) = (ShardId(event.shard), NodeId(event.node), NodeId(event.node_before));
    match event.kind() {
        EventKind::EventLeader => format!("{node} leads {shard}, before {before}"),
        EventKind::EventSilent => format!("{node} fell silent"),
        EventKind::EventBack => format!("{node} is back"),
        EventKind::EventUnspecified => "something that this program does not know".to_owned(),
    }
}

/// Places in the window at which something happened, from 0 to 1.
fn marks(app: &App, picture: &Picture) -> Vec<f64> {
    let (end_ms, span_ms) = (picture.now_ms, app.window_ms());
    let place = |at_ms: u64| 1.0 - end_ms.saturating_sub(at_ms) as f64 / span_ms as f64;
    events(app, picture).iter().map(|(at_ms, _)| place(*at_ms)).collect()
}

/// The window, in as many parts as can be told apart, and no more than there are seconds.
fn slots(app: &App, picture: &Picture, inside: Rect) -> Vec<Slot> {
    let count = usize::from(inside.width).min(app.window_ms() as usize / 1000).max(1);
    app.trend.slots(picture.now_ms, app.window_ms(), count)
}
