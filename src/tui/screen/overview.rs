//! The overview screen: health, request rates, latencies, migrations, data jobs and nodes.

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::reports::latency::FINE;
use nodenomad_model::reports::state::{MigrationState, NodeCondition};
use nodenomad_model::wording::counted;
use nodenomad_view::history::CURRENT_WINDOW_MS;
use nodenomad_view::humanize;
use nodenomad_view::jobs::JobView;
use nodenomad_view::migration::MigrationView;
use nodenomad_view::view_model::{NodeRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;

use super::{charts, cpu_gauge, muted, plain, styled};
use crate::app::App;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, bar, pane, sparkline};

/// Minimum size for the full layout.
const WIDTH_FULL: u16 = 76;
const HEIGHT_FULL: u16 = 18;
/// Minimum number of free lines for a chart below the latency table.
const GRAPH_LINES: u16 = 8;
/// Width of a job's progress bar, in cells.
const JOB_BAR_CELLS: usize = 12;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let panes: [fn(&App, &ViewModel, &mut Buffer, Rect); 5] = [health, rates, latencies, migrations, nodes];
    if let Some(alone) = app.pane.checked_sub(1) {
        return panes[alone.min(4)](app, model, buffer, area);
    }
    if area.width < WIDTH_FULL || area.height < HEIGHT_FULL {
        return list(app, model, buffer, area);
    }
    let node_lines = (model.nodes.len() as u16).div_ceil(columns(area.width - 2)) + 2;
    let node_lines = node_lines.clamp(4, area.height / 3);
    let job_lines =
        if model.jobs.is_empty() { 0 } else { (model.jobs.len() as u16 + 2).min(area.height / 5) };
    let [above, middle, between, below] = Layout::vertical([
        Constraint::Fill(1),
        Constraint::Fill(1),
        Constraint::Length(job_lines),
        Constraint::Length(node_lines),
    ])
    .areas(area);
    jobs(model, buffer, between);
    let halves = Layout::horizontal([Constraint::Percentage(45), Constraint::Percentage(55)]);
    let ([first, second], [third, fourth]) = (halves.areas(above), halves.areas(middle));
    for (pane, area) in panes.into_iter().zip([first, second, third, fourth, below]) {
        pane(app, model, buffer, area);
    }
}

/// A compact layout without borders for small terminals, with the most important lines first.
fn list(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let mut writer = LineWriter::new(buffer, area);
    let lines = usize::from(area.height);
    health_messages(model, &mut writer, (lines / 3).max(1));
    let now = app.history.sum(model.now_ms, CURRENT_WINDOW_MS);
    let rates = now.rates();
    for (what, per_s, counts) in
        [("read", rates.reads, &now.read_counts), ("write", rates.writes, &now.write_counts)]
    {
        let p99 = humanize::short_ms(FINE.percentile_us(counts, 990));
        writer.line(Line::from(vec![
            styled(format!("{what:<6}"), STRONG),
            plain(format!("{:>5}/s  p99 {p99} ms", humanize::short_count(per_s))),
        ]));
    }
    for migration in model.in_progress().take(lines / 4) {
        writer.line(migration_line(migration, usize::from(area.width)));
    }
    for job in model.jobs.iter().take(lines / 4) {
        writer.line(job_line(job));
    }
    for node in &model.nodes {
        writer.line(node_line(node));
    }
}

fn health(_: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Health");
    let mut writer = LineWriter::new(buffer, inside);
    health_messages(model, &mut writer, usize::from(inside.height));
}

/// Writes as many whole messages as fit into `lines`, and counts the others. The first is shown in any case.
fn health_messages(model: &ViewModel, writer: &mut LineWriter<'_>, mut lines: usize) {
    for (at, message) in model.messages.iter().enumerate() {
        let wrapped = writer.wrap(&format!("{} {}", message.state.symbol(), message.text), 2);
        let remaining = model.messages.len() - at;
        if at > 0 && wrapped.len() + usize::from(remaining > 1) > lines {
            if lines > 0 {
                writer.line(muted(format!("  and {remaining} more: nomad status")));
            }
            return;
        }
        for line in wrapped.into_iter().take(lines) {
            writer.line(styled(line, message.state.style()));
            lines -= 1;
        }
    }
}

fn rates(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    charts::rates(app, model, buffer, area);
}

fn latencies(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Latency, ms");
    let wide = usize::from(inside.width).saturating_sub(29);
    let slots = app.history.slots(model.now_ms, app.window_ms(), wide);
    let now = app.history.sum(model.now_ms, CURRENT_WINDOW_MS);
    let mut writer = LineWriter::new(buffer, inside);
    let span = match wide {
        0..8 => String::new(),
        _ => format!("  p99, {}", humanize::short_duration(app.window_ms())),
    };
    writer.line(muted(format!("{:<7}{:>6}{:>7}{:>7}{span}", "", "p50", "p95", "p99")));
    latency_line(&mut writer, "read", &now.read_counts, slots.iter().map(|slot| &slot.read_counts));
    latency_line(&mut writer, "write", &now.write_counts, slots.iter().map(|slot| &slot.write_counts));
    let rest = writer.rest();
    if rest.height >= GRAPH_LINES {
        charts::latency_lines(app, model, buffer, rest);
    }
}

/// Writes the current latency percentiles and a sparkline of p99.
fn latency_line<'a>(
    writer: &mut LineWriter<'_>,
    what: &str,
    now: &[u64],
    slots: impl Iterator<Item = &'a Vec<u64>>,
) {
    let percentile = |permille| humanize::short_ms(FINE.percentile_us(now, permille));
    let p99_history: Vec<_> =
        slots.map(|counts| Some(FINE.percentile_us(counts, 990)).filter(|us| *us > 0)).collect();
    writer.line(Line::from(vec![
        styled(format!("{what:<7}"), STRONG),
        plain(format!("{:>6}{:>7}{:>7}  ", percentile(500), percentile(950), percentile(990))),
        styled(sparkline(&p99_history), Severity::Busy.style()),
    ]));
}

fn migrations(_: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let count = model.in_progress().count();
    let inside = pane(buffer, area, &format!("Migrations, {count} in progress"));
    let mut writer = LineWriter::new(buffer, inside);
    for migration in model.in_progress().take(usize::from(inside.height)) {
        if writer.rows_left() == 1 && count > usize::from(inside.height) {
            writer.line(muted(format!("and {} more: press 4", count + 1 - usize::from(inside.height))));
        }
        writer.line(migration_line(migration, usize::from(inside.width)));
    }
    let ended = model.migrations.iter().filter(|migration| migration.is_settled());
    for migration in ended.take(usize::from(writer.rows_left())) {
        let ago = humanize::short_duration(
            model.now_ms.saturating_sub(migration.ended_at_ms.unwrap_or(model.now_ms)),
        );
        let ago = if migration.is_over() { format!("{ago} ago") } else { "just now".to_owned() };
        writer.line(muted(format!(
            "{} {} {ago}",
            route(migration),
            migration.state.word().replace('_', " ")
        )));
    }
    if model.migrations.is_empty() {
        writer.line(muted("none in the last day; nomad migrate --help"));
    }
}

/// One line for a migration: its shard and nodes, progress, rate and remaining time.
pub fn migration_line(migration: &MigrationView, width: usize) -> Line<'static> {
    let (done, total) = migration.progress();
    let rate = match migration.state {
        MigrationState::Running if migration.stage == Stage::Transfer => {
            format!("{}/s", humanize::short_size(migration.bytes_per_s))
        }
        MigrationState::Running => migration.stage.to_string(),
        state => state.to_string(),
    };
    let left =
        migration.seconds_left.map_or(String::new(), |seconds| humanize::short_duration(seconds * 1000));
    let (route, rest) =
        (route(migration), format!(" {:>3}% {rate:<7} {left:>4}", done.min(total) * 100 / total.max(1)));
    let bar_width = width.saturating_sub(route.chars().count() + rest.chars().count() + 1).min(40);
    Line::from(vec![
        plain(format!("{route} ")),
        styled(bar(done, total, bar_width), Severity::Busy.style()),
        plain(rest),
    ])
}

pub fn route(migration: &MigrationView) -> String {
    format!(
        "{:<4} {}→{}",
        ShardId(migration.shard).to_string(),
        NodeId(migration.source),
        NodeId(migration.target)
    )
}

fn jobs(model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, &format!("Jobs, {} unfinished: nomad job ls", model.jobs.len()));
    let mut writer = LineWriter::new(buffer, inside);
    for job in &model.jobs {
        writer.line(job_line(job));
    }
}

/// One line for a job. It has a bar only if the job knows how many keys to expect.
fn job_line(job: &JobView) -> Line<'static> {
    let is_halted = matches!(job.state, "paused" | "stopped");
    let state = if is_halted || job.error.is_some() { Severity::Warning } else { Severity::Busy };
    let bar = job.total.map(|total| bar(job.done, total, JOB_BAR_CELLS) + " ");
    Line::from(vec![
        styled(format!("{} {:<4} {:<8} ", state.symbol(), job.id, job.state), state.style()),
        styled(bar.unwrap_or_default(), Severity::Busy.style()),
        plain(job.progress()),
        muted(format!("  {}", job.description)),
    ])
}

/// The number of columns in the node pane.
fn columns(width: u16) -> u16 {
    (width / 76).max(1)
}

fn nodes(_: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let title = hottest_text(model)
        .map_or("Nodes".to_owned(), |text| format!("Nodes ── {text}; press 7 for the grid"));
    let inside = pane(buffer, area, &title);
    let columns = columns(inside.width);
    let areas = Layout::horizontal((0..columns).map(|_| Constraint::Fill(1))).split(inside);
    let rows = model.nodes.len().div_ceil(usize::from(columns)).max(1);
    let height = usize::from(inside.height);
    for (area, nodes) in areas.iter().zip(model.nodes.chunks(rows)) {
        let mut writer = LineWriter::new(buffer, *area);
        for (at, node) in nodes.iter().enumerate() {
            if at + 1 == height && nodes.len() > height {
                writer.line(muted(format!("and {} more: press 5", nodes.len() - at)));
            }
            writer.line(node_line(node));
        }
    }
}

/// Names the hottest shard and its load.
pub fn hottest_text(model: &ViewModel) -> Option<String> {
    let shard = model.hottest_shard()?;
    Some(format!(
        "hottest: {}, {} ops/s",
        ShardId(shard.view.id),
        humanize::short_count(shard.operations_per_s)
    ))
}

fn node_line(node: &NodeRow) -> Line<'static> {
    let disk = match node.disk_used {
        Some(percent) => format!("{} {percent:>3}%", bar(percent, 100, 6)),
        None => " ".repeat(11),
    };
    let condition =
        if node.view.state == NodeCondition::Up { String::new() } else { format!("  {}", node.view.state) };
    // The spaces keep the columns aligned.
    let replicas = counted(node.view.shown_replicas(), "replica ", "replicas");
    let leaders = counted(node.view.leaders, "leader ", "leaders");
    Line::from(vec![
        styled(
            format!("{} {:<4}", node.state.symbol(), NodeId(node.view.id).to_string()),
            node.state.style(),
        ),
        muted("CPU "),
        cpu_gauge(node, 6),
        muted("  disk "),
        plain(disk),
        plain(format!("  {replicas:>12} {leaders:>11}{condition}")),
    ])
}
