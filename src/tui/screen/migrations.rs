//! Moves: those under way, those of the last day; below, more about the selected one, plans, and what
//! happened.

use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};

use super::{charts, muted, plain, split, styled};
use crate::app::App;
use crate::columns::MIGRATIONS;
use crate::grid;
use crate::look::{STRONG, State};
use crate::migration::{MigrationView, stages};
use crate::pen::{Pen, bar, pane};
use crate::picture::Picture;
use crate::spell;
use nodenomad_model::id::{MigrationId, PlanId, ShardId};
use nodenomad_model::job::migration::Stage;
use nodenomad_model::state::MigrationState;

/// Cells that a bar has where there is much room.
const BAR_CELLS: usize = 12;

pub fn draw(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let (list, below) = split(app, area);
    let rows = app.migration_rows();
    grid::draw(buffer, list, MIGRATIONS, app.sorted(), app.selected(), rows.len(), |at| row(rows[at]));
    if rows.is_empty() && list.height > 2 {
        let hint = Rect { y: list.y + 2, height: list.height - 2, ..list };
        let mut pen = Pen::new(buffer, hint);
        pen.line(muted("No shard has moved within a day."));
        pen.line(Line::from(vec![
            muted("try "),
            plain("nomad migrate --shard 1 --to NODE; nomad migrate plan --rebalance"),
        ]));
    }
    if below.height == 0 {
        return;
    }
    let [left, right] = match below.width {
        0..90 => [below, Rect { width: 0, ..below }],
        _ => Layout::horizontal([Constraint::Fill(1), Constraint::Fill(1)]).areas(below),
    };
    match app.selected_migration() {
        Some(one) => details(one, picture, buffer, left),
        None => charts::happened(app, picture, buffer, left),
    }
    if right.width > 0 {
        charts::happened(app, picture, buffer, right);
    }
}

fn row(one: &MigrationView) -> Vec<Span<'static>> {
    let (done, total) = one.share();
    let copied = match one.bytes_total {
        0 => "-".to_owned(),
        bytes => format!("{} {:>5}", bar(done, total, BAR_CELLS), spell::short_size(bytes)),
    };
    let copies = one.state == MigrationState::Running && one.stage == Stage::Transfer;
    vec![
        plain(MigrationId(one.id).to_string()),
        plain(ShardId(one.shard).to_string()),
        plain(format!(
            "{}→{}",
            nodenomad_model::id::NodeId(one.source),
            nodenomad_model::id::NodeId(one.target)
        )),
        plain(one.stage.to_string()),
        plain(copied),
        plain(if copies { format!("{}/s", spell::short_size(one.bytes_per_s)) } else { "-".to_owned() }),
        plain(one.seconds_left.map_or("-".to_owned(), |seconds| spell::short_span(seconds * 1000))),
        how(one),
    ]
}

fn how(one: &MigrationView) -> Span<'static> {
    let state = match one.state {
        MigrationState::Running => State::Busy,
        MigrationState::Done => State::Good,
        MigrationState::Failed => State::Bad,
        _ => State::Attention,
    };
    styled(format!("{} {}", state.sign(), one.state.word().replace('_', " ")), state.style())
}

fn details(one: &MigrationView, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let id = MigrationId(one.id);
    let inside = pane(buffer, area, &format!("{id}: {}", ShardId(one.shard)));
    let mut pen = Pen::new(buffer, inside);
    debug_assert_eq!(Stage::ALL.len(), 5);
    pen.line(styled(stages(one), STRONG));
    if one.is_settled() {
        pen_summary(one, picture, &mut pen);
    } else {
        let (done, total) = one.share();
        let left = one
            .seconds_left
            .map_or(String::new(), |seconds| format!("  {} left", spell::span(seconds * 1000)));
        let rest = format!(
            "  {} of {}{left}",
            spell::size(one.bytes_done.min(one.bytes_total)),
            spell::size(one.bytes_total)
        );
        let width = usize::from(inside.width).saturating_sub(rest.chars().count());
        pen.line(Line::from(vec![styled(bar(done, total, width), State::Busy.style()), plain(rest)]));
        if let Some(reason) = &one.reason {
            pen.text(&format!("{}: {reason}", one.state), 2);
        }
        if let Some(felt) = one.felt() {
            pen.text(&format!("clients felt: {felt}"), 2);
        }
        pen.line(Line::from(vec![
            muted("try "),
            plain(format!("nomad migrate pause {id}; nomad migrate cancel {id}")),
        ]));
    }
    for plan in picture.plans.iter().filter(|plan| plan.ended_at_ms == 0) {
        let (over, all) = (plan.moves.iter().filter(|one| one.over).count(), plan.moves.len());
        let bar = bar(over as u64, all as u64, usize::from(inside.width).saturating_sub(26).min(40));
        pen.line(Line::from(vec![
            styled(format!("{:<5}", PlanId(plan.id).to_string()), STRONG),
            styled(bar, State::Busy.style()),
            plain(format!(" {over} of {all} moves")),
        ]));
    }
}

fn pen_summary(one: &MigrationView, picture: &Picture, pen: &mut Pen<'_>) {
    for line in one.summary(picture.now_ms).lines() {
        pen.text(line, 2);
    }
}
