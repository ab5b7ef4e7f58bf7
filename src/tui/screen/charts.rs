//! The charts screen: request rates and latencies over time, with the events that may explain changes in
//! them.

use nodenomad_model::reports::latency::FINE;
use nodenomad_view::activity::{describe, one_line};
use nodenomad_view::history::{CURRENT_WINDOW_MS, TimeSlot};
use nodenomad_view::humanize;
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::Line;

use super::{muted, plain, styled};
use crate::app::App;
use crate::graph::{self, Scale, Series};
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, bar, pane, sparkline};

/// A chart with fewer lines than this is drawn as a sparkline.
const CHART_LINES: u16 = 5;
/// The percentiles of the latency chart, in thousandths, each with its color.
const PERCENTILES: [(u64, Severity); 3] =
    [(500, Severity::Good), (950, Severity::Busy), (990, Severity::Warning)];

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    match app.pane {
        1 => return rates(app, model, buffer, area),
        2 => return latencies(app, model, buffer, area),
        3 => return latency_histogram(app, model, buffer, area),
        _ => {}
    }
    let has_cursor = app.timeline.period().is_some();
    let lines = match area.height {
        height @ 18.. => (height / 3).min(height - 2 * (CHART_LINES + 2)).clamp(5, 14),
        height if has_cursor => height / 3,
        _ => 0,
    };
    let [above, middle, below] =
        Layout::vertical([Constraint::Fill(1), Constraint::Fill(1), Constraint::Length(lines)]).areas(area);
    rates(app, model, buffer, above);
    latencies(app, model, buffer, middle);
    let [left, right] = Layout::horizontal([Constraint::Fill(2), Constraint::Fill(1)]).areas(below);
    draw_events(app, model, buffer, left);
    if has_cursor { past_clients(app, buffer, right) } else { latency_histogram(app, model, buffer, right) }
}

/// The load at the cursor, or else the current one.
fn selected_load(app: &App, model: &ViewModel) -> TimeSlot {
    app.timeline.at_cursor(&app.history).unwrap_or_else(|| app.history.sum(model.now_ms, CURRENT_WINDOW_MS))
}

/// Draws a pane whose title is the legend of a chart, with the values at the cursor.
fn chart_pane(app: &App, buffer: &mut Buffer, area: Rect, name: &str, legend: &[(String, Severity)]) -> Rect {
    let at = app.timeline.period().map(|period| format!(" at {}", app.timeline.clock(period.to_ms)));
    let mut title = vec![styled(format!("{name}{}:", at.unwrap_or_default()), STRONG)];
    for (n, (text, color)) in legend.iter().enumerate() {
        title.extend([plain(if n == 0 { " " } else { ", " }), styled(text, color.style())]);
    }
    let missing: Vec<String> = app.timeline.missing().iter().map(ToString::to_string).collect();
    title.extend((!missing.is_empty()).then(|| muted(format!(" (history without {})", missing.join(", ")))));
    let title = Line::from(title);
    let inside = pane(buffer, area, &title.to_string());
    let on_border = Rect { x: area.x + 2, width: area.width.saturating_sub(3), ..area };
    LineWriter::new(buffer, on_border).line(title);
    inside
}

/// Draws the request rates.
fn rates(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let load = selected_load(app, model);
    let rate = |per_s| if load.is_unknown() { "?".to_owned() } else { humanize::short_count(per_s) };
    let (reads, writes) = (rate(load.rates().reads), rate(load.rates().writes));
    let legend = [(format!("{reads} read"), Severity::Good), (format!("{writes} write"), Severity::Busy)];
    let inside = chart_pane(app, buffer, area, "Operations/s", &legend);
    let slots = slots(app, inside);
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
        writer.line(muted(format!("over {}", humanize::short_duration(app.timeline.window_ms()))));
        return;
    }
    let series = [
        Series { numbers: reads, style: Severity::Good.style() },
        Series { numbers: writes, style: Severity::Busy.style() },
    ];
    graph::draw(buffer, inside, Scale::Rate, &series, &app.timeline.axis());
}

/// The most recent values that fit next to a label.
fn tail(numbers: &[Option<u64>], inside: Rect) -> &[Option<u64>] {
    &numbers[numbers.len().saturating_sub(usize::from(inside.width).saturating_sub(6))..]
}

fn latencies(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let counts = selected_load(app, model).counts();
    let legend = PERCENTILES.map(|(permille, color)| {
        let value = Some(FINE.percentile_us(&counts, permille)).filter(|us| *us > 0);
        (format!("p{} {}", permille / 10, value.map_or("-".to_owned(), humanize::short_ms)), color)
    });
    let inside = chart_pane(app, buffer, area, "Latency in ms", &legend);
    if inside.height >= CHART_LINES {
        return latency_lines(app, buffer, inside);
    }
    let slots = slots(app, inside);
    let mut writer = LineWriter::new(buffer, inside);
    for (name, permille) in [("p50   ", 500), ("p99   ", 990)] {
        let values = percentiles(&slots, permille);
        let values = styled(sparkline(tail(&values, inside)), Severity::Busy.style());
        writer.line(Line::from(vec![styled(name, STRONG), values]));
    }
}

/// Draws the p50, p95 and p99 latencies over time.
fn latency_lines(app: &App, buffer: &mut Buffer, inside: Rect) {
    let slots = slots(app, inside);
    let series = PERCENTILES
        .map(|(permille, state)| Series { numbers: percentiles(&slots, permille), style: state.style() });
    graph::draw(buffer, inside, Scale::Time, &series, &app.timeline.axis());
}

/// The latency percentile of each slot. `permille` is the percentile in thousandths.
fn percentiles(slots: &[TimeSlot], permille: u64) -> Vec<Option<u64>> {
    slots.iter().map(|slot| Some(FINE.percentile_us(&slot.counts(), permille)).filter(|us| *us > 0)).collect()
}

/// Draws a histogram of the latencies in the last few seconds.
fn latency_histogram(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency now, ms");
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

/// Draws the events up to the cursor or to now, newest first.
fn draw_events(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let (timeline, period) = (&app.timeline, app.timeline.period());
    let title =
        period.map_or("Events".to_owned(), |it| format!("Events until {} UTC", timeline.clock(it.to_ms)));
    let inside = pane(buffer, area, &title);
    let mut writer = LineWriter::new(buffer, inside);
    for event in timeline.events_until_cursor().take(inside.height.into()) {
        let time = match period {
            Some(_) => timeline.clock(event.at_ms),
            None => format!(
                "{:>4}",
                format!("-{}", humanize::short_duration(model.now_ms.saturating_sub(event.at_ms)))
            ),
        };
        let is_at_cursor = period.is_some_and(|it| event.at_ms >= it.from_ms);
        let style = match event.alert {
            Some(alert) if alert.is_failure => Severity::Bad.style(),
            Some(_) => Severity::Warning.style(),
            None => Style::new(),
        };
        // The user comes first, because a long text is cut off.
        let user = if event.user.is_empty() { String::new() } else { format!("{}: ", one_line(&event.user)) };
        let time = if is_at_cursor { styled(time, STRONG) } else { muted(time) };
        writer.line(Line::from(vec![time, plain(" "), styled(user, STRONG), styled(describe(event), style)]));
    }
    if writer.rows_left() == inside.height {
        writer.line(muted("no events are known"));
    }
}

/// Draws the heaviest clients at the cursor, each with its share of their work.
fn past_clients(app: &App, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Heaviest clients");
    let mut writer = LineWriter::new(buffer, inside);
    let Some(clients) = app.timeline.clients() else { return writer.line(muted("loading")) };
    let total: u64 = clients.iter().map(|client| client.work).sum();
    for client in clients {
        let user = if client.user.is_empty() { "anonymous" } else { &client.user };
        writer.line(Line::from(vec![
            plain(format!("{:>3}% ", client.work * 100 / total.max(1))),
            styled(one_line(user), STRONG),
            muted(one_line(&format!(" {} {}", client.address, client.protocol))),
        ]));
    }
    if clients.is_empty() {
        writer.line(muted("none were recorded"));
    }
}

/// Divides the time window into one slot per column, but at most one per second.
fn slots(app: &App, inside: Rect) -> Vec<TimeSlot> {
    let count = usize::from(inside.width).min(app.timeline.window_ms() as usize / 1000).max(1);
    app.timeline.slots(&app.history, count)
}
