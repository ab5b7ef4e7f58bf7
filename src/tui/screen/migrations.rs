//! The activity screen: migrations, splits, merges, jobs and alerts. Below the list are details of the selected row,
//! and events.

use nodenomad_view::activity::{Activity, Progress};
use nodenomad_view::humanize;
use nodenomad_view::migration::{MigrationView, stages};
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};

use super::{charts, muted, plain, split, state, styled};
use crate::app::App;
use crate::columns::MIGRATIONS;
use crate::grid;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, bar, pane};

/// Width of a progress bar when there is enough space, in cells.
const BAR_CELLS: usize = 12;
/// Minimum widths of the two panes below the list. The details must fit all stages, and two commands.
const DETAILS_WIDTH: u16 = 62;
const EVENTS_WIDTH: u16 = 36;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let (list, below) = split(app, area);
    let rows = app.activity_rows();
    grid::draw(buffer, list, MIGRATIONS, app.sorted(), app.selected(), rows.len(), |at| {
        row(rows[at], model.now_ms)
    });
    if model.activity.is_empty() && list.height > 2 {
        let hint = Rect { y: list.y + 2, height: list.height - 2, ..list };
        let mut writer = LineWriter::new(buffer, hint);
        writer.line(muted("No migrations, splits, jobs or alerts in the last day."));
        writer.line(Line::from(vec![
            muted("try "),
            plain("nomad migrate --shard 1; nomad migrate plan --rebalance"),
        ]));
    }
    if below.height == 0 {
        return;
    }
    match app.selected_activity() {
        None => charts::draw_events(app, model, buffer, below),
        Some(activity) if below.width < DETAILS_WIDTH + EVENTS_WIDTH => {
            details(activity, model, buffer, below)
        }
        Some(activity) => {
            let width = DETAILS_WIDTH.max(below.width / 2);
            let [left, right] =
                Layout::horizontal([Constraint::Length(width), Constraint::Fill(1)]).areas(below);
            details(activity, model, buffer, left);
            charts::draw_events(app, model, buffer, right);
        }
    }
}

fn row(activity: &Activity, now_ms: u64) -> Vec<Span<'static>> {
    let progress = activity.progress.as_ref();
    let summary = match progress {
        Some(Progress { stage, done, total, label, .. }) => {
            format!("{stage:<8} {} {label:>5}", bar(*done, *total, BAR_CELLS))
        }
        None if activity.is_unfinished() => activity.detail.clone(),
        None => activity.reason.clone(),
    };
    let rate = progress.map(|it| it.bytes_per_s).filter(|rate| *rate > 0);
    let duration = |ms: Option<u64>| plain(ms.map_or("-".to_owned(), humanize::short_duration));
    vec![
        plain(activity.name.clone()),
        plain(activity.text.clone()),
        plain(summary),
        plain(rate.map_or("-".to_owned(), |rate| format!("{}/s", humanize::short_size(rate)))),
        duration(progress.and_then(|it| it.seconds_left).map(|seconds| seconds * 1000)),
        duration(activity.started_at_ms.map(|at_ms| now_ms.saturating_sub(at_ms))),
        state(activity.severity, &activity.state),
    ]
}

fn details(activity: &Activity, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, &format!("{}: {}", activity.name, activity.text));
    let mut writer = LineWriter::new(buffer, inside);
    if !activity.reason.is_empty() {
        writer.text(&format!("reason: {}", activity.reason), 2);
    }
    if let Some(migration) = model.migrations.iter().find(|it| Some(it.id) == activity.migration) {
        for line in writer.wrap(&stages(migration), 0) {
            writer.line(styled(line, STRONG));
        }
        if migration.is_settled() {
            // The summary includes the cause of a rollback, and the undo command.
            migration.summary(None).lines().for_each(|line| writer.text(line, 2));
            return;
        }
        write_progress(migration, &mut writer);
    }
    if !activity.detail.is_empty() {
        writer.text(&format!("{}: {}", activity.state, activity.detail), 2);
    }
    let commands: Vec<&str> = activity.controls.iter().map(|(_, command)| command.as_str()).collect();
    let hint = if commands.is_empty() { activity.hint.clone() } else { commands.join("; ") };
    writer.text(&format!("try {hint}"), 4);
}

fn write_progress(migration: &MigrationView, writer: &mut LineWriter<'_>) {
    let (done, total) = migration.progress();
    let pace = migration.seconds_left.map_or(String::new(), |seconds| {
        format!(
            "  {}/s  {} left",
            humanize::size(migration.bytes_per_s),
            humanize::format_duration(seconds * 1000)
        )
    });
    let figures = format!("  {}{pace}", migration.progress_text());
    let width = usize::from(writer.rest().width).saturating_sub(figures.chars().count());
    writer.line(Line::from(vec![styled(bar(done, total, width), Severity::Busy.style()), plain(figures)]));
    if let Some(latency) = migration.latency_summary() {
        writer.text(&format!("client latency: {latency}"), 2);
    }
}
