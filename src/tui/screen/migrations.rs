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
use crate::theme::{STRONG, Severity, SeverityStyle, node_style};
use crate::widgets::{LineWriter, bar, pane, panel, wrap};

/// Width of a progress bar when there is enough space, in cells.
const BAR_CELLS: usize = 12;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, list: Rect, below: Rect) {
    let rows = app.activity_rows();
    grid::draw(buffer, list, MIGRATIONS, app.sorted(), app.selected(), rows.len(), |at| {
        row(rows[at], model.now_ms)
    });
    if let Some(activity) = app.selected_activity() {
        let user = if activity.user.is_empty() { String::new() } else { format!(" by {}", activity.user) };
        let note = muted(activity.started_at_ms.map(humanize::datetime).unwrap_or_default() + &user);
        let inside = panel(buffer, below, styled(&activity.name, STRONG), note, Color::DarkGray);
        let mut writer = LineWriter::new(buffer, inside);
        return details(activity, model, inside.width).into_iter().for_each(|line| writer.line(line));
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

/// The lines that describe an activity in a pane of this inner width.
pub fn details(activity: &Activity, model: &ViewModel, width: u16) -> Vec<Line<'static>> {
    let text = |text: &str| wrap(text, width.into(), 2).into_iter().map(Line::from);
    let reason =
        if activity.reason.is_empty() { String::new() } else { format!("; reason: {}", activity.reason) };
    let mut lines = Vec::from_iter(text(&format!("{}{reason}", activity.text)));
    lines.extend(model.unknown().map(|unknown| styled(unknown, Severity::Warning.style()).into()));
    if let Some(migration) = model.migrations.iter().find(|it| Some(it.id) == activity.migration) {
        lines.extend(text(&stages(migration)).map(|line| line.style(STRONG)));
        if migration.is_settled() {
            // The summary includes the cause of a rollback, and the undo command.
            lines.extend(migration.summary(None).lines().flat_map(text));
            return lines;
        }
        lines.push(progress(migration, width));
        lines
            .extend(migration.latency_summary().iter().flat_map(|it| text(&format!("client latency: {it}"))));
    }
    if !activity.detail.is_empty() {
        lines.extend(text(&format!("{}: {}", activity.state, activity.detail)));
    }
    let commands: Vec<&str> = activity.controls.iter().map(|(_, command)| command.as_str()).collect();
    let hint = if commands.is_empty() { activity.hint.clone() } else { commands.join("; ") };
    lines.extend(text(&format!("try {hint}")));
    lines
}

fn progress(migration: &MigrationView, width: u16) -> Line<'static> {
    let (done, total) = migration.progress();
    let pace = migration.seconds_left.map_or(String::new(), |seconds| {
        format!(
            "  {}/s  {} left",
            humanize::size(migration.bytes_per_s),
            humanize::format_duration(seconds * 1000)
        )
    });
    let figures = format!("  {}{pace}", migration.progress_text());
    let bar = bar(done, total, usize::from(width).saturating_sub(figures.chars().count()));
    Line::from(vec![styled(bar, node_style(migration.target)), plain(figures)])
}
