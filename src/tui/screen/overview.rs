//! The overview screen: the findings, and below them two columns, each with a chart and lists.
//!
//! The findings and the lists take the lines that their content needs, and the charts take the rest.

use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Color;
use ratatui::text::Line;

use super::summaries::{self, job_line, migration_line, stack};
use super::trends::{self, P99, REQUESTS};
use super::{cpu_gauge, disk_gauge, muted, node_id, plain, state, styled};
use crate::app::App;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, panel, wrap};

/// Minimum size for the full layout.
const WIDTH_FULL: u16 = 76;
const HEIGHT_FULL: u16 = 18;
/// Minimum height of a chart's pane.
const CHART_LINES: u16 = 5;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    match app.pane {
        1 => _ = findings(model, area.height, buffer, area),
        2 | 3 => trends::useful(app, model)[app.pane - 2].draw(app, model, buffer, area),
        _ if area.width < WIDTH_FULL || area.height < HEIGHT_FULL => list(app, model, buffer, area),
        _ => panes(app, model, buffer, area),
    }
}

fn panes(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let below = findings(model, area.height * 2 / 5, buffer, area);
    let [left, right] = Layout::horizontal([Constraint::Fill(1); 2]).areas(below);
    let lines = below.height.saturating_sub(CHART_LINES.max(below.height / 3));
    let load = [
        summaries::heaviest_clients(app),
        summaries::jobs(model, left.width),
        summaries::prefixes(app),
        summaries::busiest_shards(model),
    ];
    let cluster = [summaries::nodes(model), summaries::moves(model, right.width), summaries::events(model)];
    let charts = [stack(app, &load, lines, buffer, left), stack(app, &cluster, lines, buffer, right)];
    trends::useful(app, model)
        .iter()
        .zip(charts)
        .for_each(|(trend, area)| trend.draw(app, model, buffer, area));
}

/// A compact layout without borders for small terminals, with the most important lines first.
fn list(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let mut writer = LineWriter::new(buffer, area);
    let lines = usize::from(area.height);
    let (messages, more) = finding_lines(model, area.width, (lines / 3).max(1));
    messages.into_iter().for_each(|line| writer.line(line));
    if let Some(more) = more.filter(|_| lines > 3) {
        writer.line(muted(format!("  {more}")));
    }
    let (rates, p99) = (REQUESTS.figures(app, model), P99.figures(app, model));
    for (at, what) in ["read  ", "write "].into_iter().enumerate() {
        writer.line(vec![styled(what, STRONG), plain(format!("{:>5}/s  p99 {} ms", rates[at], p99[at]))]);
    }
    for migration in model.in_progress().take(lines / 4) {
        writer.line(migration_line(migration, area.width));
    }
    for job in model.jobs.iter().take(lines / 4) {
        writer.line(job_line(job, area.width));
    }
    for node in model.nodes.iter().take(lines) {
        let label = vec![state(node.state, ""), node_id(node.view.id), muted("  CPU ")];
        let gauges = [cpu_gauge(node, model), muted("  disk ").into(), disk_gauge(node)];
        writer.line(Line::from_iter(label.into_iter().chain(gauges.into_iter().flatten())));
    }
}

/// Draws the findings in at most `height` lines, and returns the space below them.
fn findings(model: &ViewModel, height: u16, buffer: &mut Buffer, area: Rect) -> Rect {
    let (lines, more) = finding_lines(model, area.width.saturating_sub(2), height.saturating_sub(2).into());
    let height = height.min(lines.len() as u16 + 2);
    let border = model.state().style().fg.unwrap_or(Color::Reset);
    let (title, note) = (styled("Findings", STRONG), plain(more.unwrap_or_default()));
    let inside = panel(buffer, Rect { height, ..area }, title, note, border);
    let mut writer = LineWriter::new(buffer, inside);
    lines.into_iter().for_each(|line| writer.line(line));
    Rect { y: area.y + height, height: area.height - height, ..area }
}

/// As many whole findings as fit into `height` lines, but at least the first, and a note that counts the others.
fn finding_lines(model: &ViewModel, width: u16, height: usize) -> (Vec<Line<'static>>, Option<String>) {
    let mut lines = Vec::new();
    for (at, message) in model.messages.iter().enumerate() {
        let own = finding(message, width.into());
        if at > 0 && lines.len() + own.len() > height {
            let more = model.messages[at..].iter().filter(|message| message.state > Severity::Good).count();
            return (lines, (more > 0).then(|| format!("and {more} more: nomad status")));
        }
        lines.extend(own.into_iter().take(height));
    }
    (lines, None)
}

/// A finding and its next step, on one line if both fit.
fn finding(message: &HealthMessage, width: usize) -> Vec<Line<'static>> {
    let text = wrap(&format!("{} {}", message.state.symbol(), message.text), width, 2);
    let mut lines: Vec<Line<'static>> =
        text.into_iter().map(|line| styled(line, message.state.style()).into()).collect();
    let step = match message.topic {
        _ if message.hint.is_empty() => return lines,
        Topic::Latency => format!("→ press 0, or {}", message.hint),
        _ if message.hint.starts_with("nomad kv du") => format!("→ press 9, or {}", message.hint),
        _ => format!("→ {}", message.hint),
    };
    match lines.last_mut().filter(|last| last.width() + 2 + step.chars().count() <= width) {
        Some(last) => last.push_span(format!("  {step}")),
        None => lines.extend(
            wrap(&step, width.saturating_sub(2), 2).into_iter().map(|line| Line::from(format!("  {line}"))),
        ),
    }
    lines
}
