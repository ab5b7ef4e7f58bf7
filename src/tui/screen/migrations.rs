//! The migrations screen: migrations in progress and those of the last day. Below the list are details of the
//! selected migration, plans and events.

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};

use super::{charts, muted, plain, split, styled};
use crate::app::App;
use crate::columns::MIGRATIONS;
use crate::grid;
use crate::humanize;
use crate::migration::{MigrationView, stages};
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::view_model::ViewModel;
use crate::widgets::{LineWriter, bar, pane};
use nodenomad_admin::migrations::Control;
use nodenomad_model::id::{MigrationId, PlanId, ShardId};
use nodenomad_model::job::migration::Stage;
use nodenomad_model::state::MigrationState;
use nodenomad_model::wording::counted;

/// Width of a progress bar when there is enough space, in cells.
const BAR_CELLS: usize = 12;
/// Minimum widths of the two panes below the list. The details must fit all stages, and two commands.
const DETAILS_WIDTH: u16 = 62;
const EVENTS_WIDTH: u16 = 36;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let (list, below) = split(app, area);
    let rows = app.migration_rows();
    grid::draw(buffer, list, MIGRATIONS, app.sorted(), app.selected(), rows.len(), |at| row(rows[at]));
    if rows.is_empty() && list.height > 2 {
        let hint = Rect { y: list.y + 2, height: list.height - 2, ..list };
        let mut writer = LineWriter::new(buffer, hint);
        writer.line(muted("No migrations in the last day."));
        writer.line(Line::from(vec![
            muted("try "),
            plain("nomad migrate --shard 1; nomad migrate plan --rebalance"),
        ]));
    }
    if below.height == 0 {
        return;
    }
    match app.selected_migration() {
        None => charts::draw_events(app, model, buffer, below),
        Some(migration) if below.width < DETAILS_WIDTH + EVENTS_WIDTH => {
            details(migration, model, buffer, below)
        }
        Some(migration) => {
            let width = DETAILS_WIDTH.max(below.width / 2);
            let [left, right] =
                Layout::horizontal([Constraint::Length(width), Constraint::Fill(1)]).areas(below);
            details(migration, model, buffer, left);
            charts::draw_events(app, model, buffer, right);
        }
    }
}

fn row(migration: &MigrationView) -> Vec<Span<'static>> {
    let (done, total) = migration.progress();
    let progress = match (migration.digests, migration.bytes_total) {
        (Some(_), _) => format!("{} {:>5}", bar(done, total, BAR_CELLS), format!("{done}/{total}")),
        (None, 0) => "-".to_owned(),
        (None, bytes) => format!("{} {:>5}", bar(done, total, BAR_CELLS), humanize::short_size(bytes)),
    };
    let is_copying = migration.state == MigrationState::Running && migration.stage == Stage::Transfer;
    vec![
        plain(MigrationId(migration.id).to_string()),
        plain(ShardId(migration.shard).to_string()),
        plain(format!(
            "{}→{}",
            nodenomad_model::id::NodeId(migration.source),
            nodenomad_model::id::NodeId(migration.target)
        )),
        plain(migration.stage.to_string()),
        plain(progress),
        plain(if is_copying {
            format!("{}/s", humanize::short_size(migration.bytes_per_s))
        } else {
            "-".to_owned()
        }),
        plain(
            migration.seconds_left.map_or("-".to_owned(), |seconds| humanize::short_duration(seconds * 1000)),
        ),
        state_cell(migration),
    ]
}

fn state_cell(migration: &MigrationView) -> Span<'static> {
    let state = match migration.state {
        MigrationState::Running => Severity::Busy,
        MigrationState::Done => Severity::Good,
        MigrationState::Failed => Severity::Bad,
        _ => Severity::Warning,
    };
    styled(format!("{} {}", state.symbol(), migration.state.word().replace('_', " ")), state.style())
}

fn details(migration: &MigrationView, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let id = MigrationId(migration.id);
    let inside = pane(buffer, area, &format!("{id}: {}", ShardId(migration.shard)));
    let mut writer = LineWriter::new(buffer, inside);
    for line in writer.wrap(&stages(migration), 0) {
        writer.line(styled(line, STRONG));
    }
    if migration.is_settled() {
        write_summary(migration, model, &mut writer);
    } else {
        let (done, total) = migration.progress();
        let left = migration
            .seconds_left
            .map_or(String::new(), |seconds| format!("  {} left", humanize::format_duration(seconds * 1000)));
        let rest = format!("  {}{left}", migration.progress_text());
        let width = usize::from(inside.width).saturating_sub(rest.chars().count());
        writer.line(Line::from(vec![styled(bar(done, total, width), Severity::Busy.style()), plain(rest)]));
        if let Some(reason) = &migration.reason {
            writer.text(&format!("{}: {reason}", migration.state), 2);
        }
        if let Some(latency) = migration.latency_summary() {
            writer.text(&format!("client latency: {latency}"), 2);
        }
        let commands =
            Control::allowed(migration).iter().map(|it| format!("nomad migrate {} {id}", it.name()));
        writer.line(Line::from(vec![muted("try "), plain(commands.collect::<Vec<_>>().join("; "))]));
    }
    for plan in model.plans.iter().filter(|plan| plan.ended_at_ms == 0) {
        let (over, all) = (plan.moves.iter().filter(|migration| migration.over).count(), plan.moves.len());
        let bar = bar(over as u64, all as u64, usize::from(inside.width).saturating_sub(30).min(40));
        writer.line(Line::from(vec![
            styled(format!("{:<5}", PlanId(plan.id).to_string()), STRONG),
            styled(bar, Severity::Busy.style()),
            plain(format!(" {over} of {}", counted(all, "migration", "migrations"))),
        ]));
    }
}

fn write_summary(migration: &MigrationView, model: &ViewModel, writer: &mut LineWriter<'_>) {
    for line in migration.summary(model.now_ms).lines() {
        writer.text(line, 2);
    }
}
