//! The activity screen: migrations, splits, merges, jobs and events, with details of the selected row.

use nodenomad_view::activity::{Activity, Progress};
use nodenomad_view::humanize;
use nodenomad_view::migration::{MigrationView, stages};
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Color;
use ratatui::text::Line;

use super::{muted, plain, state, styled};
use crate::app::App;
use crate::columns::MIGRATIONS;
use crate::grid;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, bar, pane, panel};

/// Width of a progress bar when there is enough space, in cells.
const BAR_CELLS: usize = 12;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, list: Rect, below: Rect) {
    let rows = app.activity_rows();
    grid::draw(buffer, list, MIGRATIONS, app.sorted(), app.selected(), rows.len(), |at| {
        row(rows[at], model.now_ms)
    });
    if let Some(activity) = app.selected_activity() {
        return details(activity, model, buffer, below);
    }
    let inside = pane(buffer, below, "Activity");
    let mut writer = LineWriter::new(buffer, inside);
    match model.unknown() {
        Some(unknown) => writer.text(unknown, 0),
        None if !model.activity.is_empty() => writer.line("no row matches the filter"),
        None => writer.text("no recent moves, jobs or events; try nomad migrate --help", 0),
    }
}

fn row(activity: &Activity, now_ms: u64) -> Vec<Line<'static>> {
    let progress = activity.progress.as_ref();
    let summary = match progress {
        Some(Progress { stage, done, total, label, .. }) => {
            plain(format!("{stage:<8} {} {label:>5}", bar(*done, *total, BAR_CELLS)))
        }
        None if activity.is_unfinished() => muted(activity.detail.as_str()),
        None => muted(activity.reason.as_str()),
    };
    let gap = if summary.content.is_empty() { "" } else { "  " };
    let rate = progress.map(|it| it.bytes_per_s).filter(|rate| *rate > 0);
    let duration = |ms: Option<u64>| Line::from(ms.map_or("-".to_owned(), humanize::short_duration));
    vec![
        activity.name.clone().into(),
        Line::from(vec![plain(format!("{:<14}{gap}", activity.text)), summary]),
        activity.user.clone().into(),
        rate.map_or("-".to_owned(), |rate| format!("{}/s", humanize::short_size(rate))).into(),
        duration(progress.and_then(|it| it.seconds_left).map(|seconds| seconds * 1000)),
        duration(activity.started_at_ms.map(|at_ms| now_ms.saturating_sub(at_ms))),
        state(activity.severity, &activity.state).into(),
    ]
}

fn details(activity: &Activity, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let user = if activity.user.is_empty() { String::new() } else { format!(" by {}", activity.user) };
    let note = muted(activity.started_at_ms.map(humanize::datetime).unwrap_or_default() + &user);
    let title = styled(format!("{}: {}", activity.name, activity.text), STRONG);
    let inside = panel(buffer, area, title, note, Color::DarkGray);
    let mut writer = LineWriter::new(buffer, inside);
    if let Some(unknown) = model.unknown() {
        writer.line(styled(unknown, Severity::Warning.style()));
    }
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
