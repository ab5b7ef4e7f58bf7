//! The charts screen: request rates and latencies over time, with the events that may explain changes in
//! them.

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::reports::latency::FINE;
use nodenomad_net::wire::{Event, EventKind};
use nodenomad_view::history::{CURRENT_WINDOW_MS, TimeSlot};
use nodenomad_view::humanize;
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;

use super::{muted, plain, styled};
use crate::app::App;
use crate::graph::{self, Scale, Series};
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, bar, pane, sparkline};

/// A chart with fewer lines than this is drawn as a sparkline.
const CHART_LINES: u16 = 5;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    match app.pane {
        1 => return rates(app, model, buffer, area),
        2 => return latencies(app, model, buffer, area),
        3 => return latency_histogram(app, model, buffer, area),
        _ => {}
    }
    let lines = if area.height >= 18 { (area.height / 4).clamp(5, 12) } else { 0 };
    let [above, middle, below] =
        Layout::vertical([Constraint::Fill(1), Constraint::Fill(1), Constraint::Length(lines)]).areas(area);
    rates(app, model, buffer, above);
    latencies(app, model, buffer, middle);
    let [left, right] = Layout::horizontal([Constraint::Fill(1), Constraint::Fill(1)]).areas(below);
    latency_histogram(app, model, buffer, left);
    draw_events(app, model, buffer, right);
}

/// Draws the request rates.
pub fn rates(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let now = app.history.rates(model.now_ms);
    let (reads, writes) = (humanize::short_count(now.reads), humanize::short_count(now.writes));
    let inside = pane(buffer, area, &format!("Operations/s: {reads} read, {writes} write"));
    let slots = slots(app, model, inside);
    let per_s = |what: fn(&TimeSlot) -> u64| -> Vec<Option<u64>> {
        slots.iter().map(|slot| (!slot.is_unknown()).then(|| what(slot))).collect()
    };
    let (reads, writes) = (per_s(|slot| slot.rates().reads), per_s(|slot| slot.rates().writes));
    if inside.height < CHART_LINES {
        let mut writer = LineWriter::new(buffer, inside);
        writer.line(Line::from(vec![
            styled("read  ", STRONG),
            styled(sparkline(tail(&reads, inside)), Severity::Good.style()),
        ]));
        writer.line(Line::from(vec![
            styled("write ", STRONG),
            styled(sparkline(tail(&writes, inside)), Severity::Busy.style()),
        ]));
        writer.line(muted(format!("over {}", humanize::short_duration(app.window_ms()))));
        return;
    }
    let series = [
        Series { numbers: reads, style: Severity::Good.style() },
        Series { numbers: writes, style: Severity::Busy.style() },
    ];
    graph::draw(buffer, inside, Scale::Rate, &series, &marks(app, model), app.window_ms());
}

/// The most recent values that fit next to a label.
fn tail(numbers: &[Option<u64>], inside: Rect) -> &[Option<u64>] {
    &numbers[numbers.len().saturating_sub(usize::from(inside.width).saturating_sub(6))..]
}

fn latencies(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency, ms, reads and writes: p50, p95, p99");
    if inside.height >= CHART_LINES {
        return latency_lines(app, model, buffer, inside);
    }
    let slots = slots(app, model, inside);
    let mut writer = LineWriter::new(buffer, inside);
    for (name, permille) in [("p50   ", 500), ("p99   ", 990)] {
        let values = percentiles(&slots, permille);
        let values = styled(sparkline(tail(&values, inside)), Severity::Busy.style());
        writer.line(Line::from(vec![styled(name, STRONG), values]));
    }
}

/// Draws the p50, p95 and p99 latencies over time.
pub fn latency_lines(app: &App, model: &ViewModel, buffer: &mut Buffer, inside: Rect) {
    let slots = slots(app, model, inside);
    let series = [(500, Severity::Good), (950, Severity::Busy), (990, Severity::Warning)]
        .map(|(permille, state)| Series { numbers: percentiles(&slots, permille), style: state.style() });
    graph::draw(buffer, inside, Scale::Time, &series, &marks(app, model), app.window_ms());
}

/// The latency percentile of each slot. `permille` is the percentile in thousandths.
fn percentiles(slots: &[TimeSlot], permille: u64) -> Vec<Option<u64>> {
    slots.iter().map(|slot| Some(FINE.percentile_us(&slot.counts(), permille)).filter(|us| *us > 0)).collect()
}

/// Draws a histogram of the latencies in the last few seconds.
fn latency_histogram(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency now, ms: share of requests");
    let counts = app.history.sum(model.now_ms, CURRENT_WINDOW_MS).counts();
    let all: u64 = counts.iter().sum();
    let mut writer = LineWriter::new(buffer, inside);
    if all == 0 {
        return writer.line(muted("no requests"));
    }
    let wide = usize::from(inside.width).saturating_sub(16);
    for (bucket, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
        let bound = humanize::short_ms(FINE.bound_us(bucket));
        writer.line(Line::from(vec![
            muted(format!("to {bound:>5} ")),
            styled(bar(*count, all, wide), Severity::Good.style()),
            plain(format!(" {:>4.1}%", *count as f64 * 100.0 / all as f64)),
        ]));
    }
}

/// Draws the events in the current time window, newest first.
pub fn draw_events(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside =
        pane(buffer, area, &format!("Events in the last {}", humanize::short_duration(app.window_ms())));
    let mut writer = LineWriter::new(buffer, inside);
    let entries = events(app, model);
    for (at_ms, what) in &entries {
        let ago = humanize::short_duration(model.now_ms.saturating_sub(*at_ms));
        writer.line(Line::from(vec![muted(format!("{:>5} ", format!("-{ago}"))), plain(what.clone())]));
    }
    if entries.is_empty() {
        writer.line(muted("no leader changes or migrations"));
    }
}

/// Leader changes, node events and migrations, newest first.
fn events(app: &App, model: &ViewModel) -> Vec<(u64, String)> {
    let (end_ms, span_ms) = (model.now_ms, app.window_ms());
    let mut entries: Vec<(u64, String)> =
        app.history.events(end_ms, span_ms).map(|event| (event.at_ms, describe_event(event))).collect();
    let begin_ms = end_ms.saturating_sub(span_ms);
    for migration in &model.migrations {
        let (id, shard, to) = (MigrationId(migration.id), ShardId(migration.shard), NodeId(migration.target));
        let ended = migration
            .ended_at_ms
            .map(|at| (at, format!("{id} {}: {shard}", migration.state.word().replace('_', " "))));
        let began = Some((migration.started_at_ms, format!("{id} started: {shard} to {to}")));
        entries
            .extend([ended, began].into_iter().flatten().filter(|(at, _)| *at > begin_ms && *at <= end_ms));
    }
    entries.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    entries
}

fn describe_event(event: &Event) -> String {
    let (shard, node, before) = (ShardId(event.shard), NodeId(event.node), NodeId(event.node_before));
    match event.kind() {
        EventKind::EventLeader => format!("{node} took over {shard} from {before}"),
        EventKind::EventSilent => format!("{node} stopped responding"),
        EventKind::EventBack => format!("{node} is responding again"),
        EventKind::EventUnspecified => "unknown event from a newer release".to_owned(),
    }
}

/// The positions of events in the time window, from 0 to 1.
fn marks(app: &App, model: &ViewModel) -> Vec<f64> {
    let (end_ms, span_ms) = (model.now_ms, app.window_ms());
    let position = |at_ms: u64| 1.0 - end_ms.saturating_sub(at_ms) as f64 / span_ms as f64;
    events(app, model).iter().map(|(at_ms, _)| position(*at_ms)).collect()
}

/// Divides the time window into one slot per column, but at most one per second.
fn slots(app: &App, model: &ViewModel, inside: Rect) -> Vec<TimeSlot> {
    let count = usize::from(inside.width).min(app.window_ms() as usize / 1000).max(1);
    app.history.slots(model.now_ms, app.window_ms(), count)
}
