//! The charts screen: request rates and latencies over time, with the events that may explain changes in them.

use nodenomad_model::reports::latency::FINE;
use nodenomad_view::activity::{describe, one_line};
use nodenomad_view::clients::user_text;
use nodenomad_view::humanize;
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Direction, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::Line;

use super::{SIDE_COLUMN_WIDTH, muted, plain, styled, trends};
use crate::app::App;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, pane, panel, segments};

/// A third and a fourth chart are drawn if each chart keeps this many lines.
const CHART_LINES: u16 = 9;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let trends = trends::useful(app, model);
    let counts = app.timeline.selected(&app.history).requests.unwrap_or_default().counts();
    match app.pane {
        0 => {}
        3 => return latency_histogram(&counts, buffer, area),
        pane => return trends[pane - 1].draw(app, model, buffer, area),
    }
    let has_cursor = app.timeline.period().is_some();
    // The lists take the lines of their content. Events after the cursor count, so that the layout stays while it moves.
    let event_lines = app.timeline.all_events().take(area.height.into()).count().max(1) as u16 + 2;
    let third_lines = match counts.iter().filter(|count| **count > 0).count() {
        _ if has_cursor => 7,
        0 => 0,
        buckets => buckets.min(8) as u16 + 2,
    };
    let divide = |direction, area, last| -> [Rect; 2] {
        Layout::new(direction, [Constraint::Fill(1), Constraint::Length(last)]).areas(area)
    };
    let (charts, [events, third], spare) = if area.width >= SIDE_COLUMN_WIDTH {
        let [left, side] = divide(Direction::Horizontal, area, area.width * 2 / 5);
        let free = side.height.saturating_sub(event_lines + third_lines);
        let [lists, spare] = divide(Direction::Vertical, side, if free < CHART_LINES { 0 } else { free });
        (left, divide(Direction::Vertical, lists, third_lines), spare)
    } else {
        let lines = if has_cursor || area.height >= 18 { (area.height / 3).min(12) } else { 0 };
        let [above, below] = divide(Direction::Vertical, area, lines.min(event_lines.max(third_lines)));
        let third_columns = if third_lines == 0 { 0 } else { area.width * 3 / 8 };
        (above, divide(Direction::Horizontal, below, third_columns), Rect::default())
    };
    let beside = usize::from(!spare.is_empty());
    let count = (usize::from(charts.height / CHART_LINES).max(2) + beside).min(trends.len()) - beside;
    trends::tile(&trends[..count], 1, app, model, buffer, charts);
    trends[count..count + beside].iter().for_each(|trend| trend.draw(app, model, buffer, spare));
    draw_events(app, model, buffer, events);
    if has_cursor { past_clients(app, buffer, third) } else { latency_histogram(&counts, buffer, third) }
}

/// Draws the buckets of a latency histogram. If they do not all fit, the smallest are omitted.
fn latency_histogram(counts: &[u64], buffer: &mut Buffer, area: Rect) {
    let percentile = |permille| humanize::short_ms(FINE.percentile_us(counts, permille));
    let note = muted(format!("p50 {}, p95 {}", percentile(500), percentile(950)));
    let inside = panel(buffer, area, styled("Latency, ms", STRONG), note, Color::DarkGray);
    let mut buckets = Vec::from_iter(counts.iter().copied().enumerate().filter(|(_, count)| *count > 0));
    buckets.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    buckets.truncate(inside.height.into());
    buckets.sort_unstable();
    let (all, width) = (counts.iter().sum(), usize::from(inside.width).saturating_sub(16));
    let mut writer = LineWriter::new(buffer, inside);
    for (bucket, count) in buckets {
        writer.line(vec![
            muted(format!("to {:>5} ", humanize::short_ms(FINE.bound_us(bucket)))),
            styled(segments(count, all, width), Severity::Good.style()),
            plain(format!("{:>6.1}%", count as f64 * 100.0 / all as f64)),
        ]);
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
        writer.line(Line::from(vec![
            plain(format!("{:>3}% ", client.work * 100 / total.max(1))),
            styled(user_text(&client.user), STRONG),
            muted(one_line(&format!(" {} {}", client.address, client.protocol))),
        ]));
    }
    if clients.is_empty() {
        writer.line(muted("none were recorded"));
    }
}
