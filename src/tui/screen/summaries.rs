//! The lists of the overview and of side columns. Each is a pane that asks for the lines of its content, and names the screen with the rest.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::reports::state::{MigrationState, NodeCondition};
use nodenomad_view::activity::Activity;
use nodenomad_view::humanize;
use nodenomad_view::jobs::JobView;
use nodenomad_view::migration::MigrationView;
use nodenomad_view::view_model::{NodeRow, ShardRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Color;
use ratatui::text::Line;

use super::ring_picture::copied_percent;
use super::{clients, cpu_gauge, disk_gauge, muted, node_id, node_name, plain, shards, state, styled};
use crate::app::App;
use crate::columns::{CLIENTS, Column, SHARDS};
use crate::grid;
use crate::list::Sorting;
use crate::tabs::Screen;
use crate::theme::{STRONG, Severity, SeverityStyle, node_style};
use crate::widgets::{bar, panel};

/// No terminal shows more rows than this in one pane.
const ROWS_MAX: usize = 64;
/// A pane gets this many rows before the next pane gets any.
const ROWS_FIRST: usize = 3;
/// One column that takes the whole width.
const TEXT: &[Column] = &[Column::text("", 0, 0).growing()];
const PREFIXES: &[Column] =
    &[Column::text("", 11, 0), Column::number("", 6, 1), Column::text("", 8, 0).growing()];
const NODES: &[Column] = &[
    Column::text("NODE", 10, 0).growing(),
    Column::text(" CPU", 10, 0),
    Column::text("DISK", 10, 1),
    Column::number("MEMORY", 6, 4),
    Column::number("SHARDS", 6, 3),
    Column::number("LEADS", 5, 2),
    Column::number("UP", 4, 6),
    Column::text("STATE", 8, 5),
];

pub struct Summary {
    title: String,
    pub screen: Screen,
    border: u8,
    columns: &'static [Column],
    rows: Vec<Vec<Line<'static>>>,
    /// The number of rows, including those that were not built.
    count: usize,
}

impl Summary {
    fn new(
        (title, screen, border): (String, Screen, u8),
        columns: &'static [Column],
        mut rows: impl Iterator<Item = Vec<Line<'static>>>,
    ) -> Summary {
        let built: Vec<_> = rows.by_ref().take(ROWS_MAX).collect();
        let count = built.len() + rows.size_hint().1.unwrap_or(0);
        Summary { title, screen, border, columns, rows: built, count }
    }

    /// Shows `text` if there are no rows. Otherwise an empty pane is omitted.
    fn or(self, text: String) -> Summary {
        if self.rows.is_empty() {
            Summary { columns: TEXT, rows: vec![vec![muted(text).into()]], ..self }
        } else {
            self
        }
    }

    /// The height of the pane with at most `rows` rows.
    pub fn height(&self, rows: usize) -> u16 {
        match self.rows.len().min(rows) {
            0 => 0,
            rows => rows as u16 + 2 + grid::header_lines(self.columns),
        }
    }

    pub fn draw(&self, app: &App, buffer: &mut Buffer, area: Rect) {
        let visible = usize::from(area.height.saturating_sub(2 + grid::header_lines(self.columns)));
        let note = match self.count.saturating_sub(visible) {
            _ if self.screen == app.screen => String::new(),
            0 => format!("press {}", self.screen.key()),
            more => format!("{more} more: press {}", self.screen.key()),
        };
        let title = styled(self.title.as_str(), STRONG);
        let inside = panel(buffer, area, title, muted(note), Color::Indexed(self.border));
        grid::draw(buffer, inside, self.columns, Sorting::NONE, None, self.rows.len(), |at| {
            self.rows[at].clone()
        });
    }
}

/// Stacks the panes at the bottom of `area` in at most `lines` lines, and returns the space above them. The last panes
/// are the first to be omitted.
pub fn stack(app: &App, panes: &[Summary], lines: u16, buffer: &mut Buffer, area: Rect) -> Rect {
    let (mut heights, mut left) = (vec![0; panes.len()], lines.min(area.height));
    for rows in ROWS_FIRST..=ROWS_MAX {
        for (pane, height) in panes.iter().zip(&mut heights) {
            let wanted = pane.height(rows).min(*height + left);
            if wanted >= pane.height(1) {
                left -= wanted - *height;
                *height = wanted;
            }
        }
    }
    let above = Rect { height: area.height - heights.iter().sum::<u16>(), ..area };
    let mut y = above.bottom();
    for (pane, height) in panes.iter().zip(heights) {
        pane.draw(app, buffer, Rect { y, height, ..area });
        y += height;
    }
    above
}

pub fn heaviest_clients(app: &App) -> Summary {
    let title = format!("Clients{}", clients::omissions(app));
    let rows = app.all_clients().iter().map(clients::row);
    Summary::new((title, Screen::Clients, 60), CLIENTS, rows).or(clients::absence(app))
}

/// Attributes each client's work to its busiest prefix.
pub fn prefixes(app: &App) -> Summary {
    let mut sums: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
    for client in app.all_clients() {
        let Some(prefix) = client.prefix.as_deref() else { continue };
        let (share, per_s) = sums.entry(prefix).or_default();
        *share += client.share;
        *per_s += client.requests_per_s;
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by(|(_, (a, _)), (_, (b, _))| b.total_cmp(a));
    let rows = sums.into_iter().map(|(prefix, (share, per_s))| {
        vec![clients::share(share), format!("{}/s", clients::rate(per_s)).into(), prefix.to_owned().into()]
    });
    Summary::new(("Prefixes by work".to_owned(), Screen::Clients, 60), PREFIXES, rows)
}

pub fn busiest_shards(model: &ViewModel) -> Summary {
    let mut rows: Vec<&ShardRow> = model.shards.iter().collect();
    rows.sort_by_key(|shard| Reverse((shard.state > Severity::Busy, shard.operations_per_s)));
    let rows = rows.into_iter().map(|shard| shards::row(shard, model));
    Summary::new(("Shards".to_owned(), Screen::Shards, 66), SHARDS, rows)
}

pub fn nodes(model: &ViewModel) -> Summary {
    let title = hottest_text(model).map_or("Nodes".to_owned(), |text| format!("Nodes; {text}"));
    let mut rows: Vec<&NodeRow> = model.nodes.iter().collect();
    rows.sort_by_key(|node| Reverse(node.state));
    let rows = rows.into_iter().map(|node| {
        let view = &node.view;
        let known = |text: String| Line::from(if view.has_report() { text } else { "?".to_owned() });
        vec![
            vec![state(node.state, ""), node_name(node)].into(),
            if view.is_up() { cpu_gauge(node, model) } else { state(node.state, view.state.word()).into() },
            disk_gauge(node),
            known(humanize::short_size(node.memory_bytes)),
            view.shown_replicas().to_string().into(),
            view.leaders.to_string().into(),
            known(humanize::short_duration(view.uptime_ms)),
            if view.state == NodeCondition::Up { muted("up") } else { plain(view.state.word()) }.into(),
        ]
    });
    Summary::new((title, Screen::Nodes, 101), NODES, rows)
}

/// Names the hottest shard and its load.
pub fn hottest_text(model: &ViewModel) -> Option<String> {
    let shard = model.hottest_shard()?;
    Some(format!(
        "hottest: {}, load {}",
        ShardId(shard.view.id),
        humanize::short_count(shard.operations_per_s)
    ))
}

/// The moves in progress, the running ones first. A small shard moves between two polls, so a move stays in the list
/// while it can be undone.
pub fn moves(model: &ViewModel, width: u16) -> Summary {
    let mut moves = Vec::from_iter(model.in_progress());
    moves.sort_by_key(|it| it.state != MigrationState::Running);
    let title =
        if moves.is_empty() { "Moves".to_owned() } else { format!("Moves, {} in progress", moves.len()) };
    let mut done =
        Vec::from_iter(model.migrations.iter().filter(|it| it.is_settled() && it.undo_left_ms > 0));
    done.sort_by_key(|it| Reverse(it.id));
    let rows = moves.into_iter().chain(done).map(|it| vec![migration_line(it, width.saturating_sub(2))]);
    let pane = Summary::new((title, Screen::Migrations, 66), TEXT, rows);
    if model.unknown().is_some() { pane.or("unknown without the meta leader".to_owned()) } else { pane }
}

/// One line for a migration: its shard and nodes, progress, rate and, if it fits, remaining time.
pub fn migration_line(it: &MigrationView, width: u16) -> Line<'static> {
    let status = match it.state {
        MigrationState::Running if it.stage == Stage::Transfer => {
            format!("{}/s", humanize::short_size(it.bytes_per_s))
        }
        MigrationState::Running => it.stage.to_string(),
        state => state.to_string(),
    };
    let (percent, left) =
        (copied_percent(it), it.seconds_left.map(|seconds| humanize::short_duration(seconds * 1000)));
    let left = if width < 38 { String::new() } else { format!("{:>4}", left.unwrap_or_default()) };
    let rest = format!("{percent:>4}% {status:<8}{left}");
    let shard = plain(format!("{:<3} ", ShardId(it.shard).to_string()));
    let mut line = Line::from(vec![shard, node_id(it.source), plain("→"), node_id(it.target), plain(" ")]);
    let bar = bar(percent, 100, usize::from(width).saturating_sub(line.width() + rest.len()));
    line.extend([styled(bar, node_style(it.target)), plain(rest)]);
    line
}

pub fn jobs(model: &ViewModel, width: u16) -> Summary {
    let rows = model.jobs.iter().map(|job| vec![job_line(job, width)]);
    Summary::new((format!("Jobs, {} unfinished", model.jobs.len()), Screen::Migrations, 66), TEXT, rows)
}

/// One line for a job. It has a bar only if the job knows how many keys to expect.
pub fn job_line(job: &JobView, width: u16) -> Line<'static> {
    let is_halted = matches!(job.state, "paused" | "stopped");
    let severity = if is_halted || job.error.is_some() { Severity::Warning } else { Severity::Busy };
    let progress = match job.total.filter(|_| job.state == "running") {
        Some(total) => bar(job.done, total, usize::from(width / 6).min(12)),
        None => job.state.to_owned(),
    };
    Line::from(vec![
        styled(format!("{} {:<3} {progress} ", severity.symbol(), job.id), severity.style()),
        plain(job.progress()),
        muted(format!("  {}", job.description)),
    ])
}

pub fn events(model: &ViewModel) -> Summary {
    let mut rows: Vec<&Activity> = model.activity.iter().filter(|row| !row.is_unfinished()).collect();
    rows.retain(|row| row.started_at_ms.is_some());
    rows.sort_by_key(|row| Reverse(row.started_at_ms));
    let rows = rows.into_iter().map(|row| {
        let age = humanize::short_duration(model.now_ms.saturating_sub(row.started_at_ms.unwrap_or(0)));
        // The text of an alert includes its state.
        let is_plain = row.state == "done" || row.name == "alert";
        let outcome = if is_plain { String::new() } else { format!(", {}", row.state) };
        let user = if row.user.is_empty() { String::new() } else { format!(" by {}", row.user) };
        let spans = [
            muted(format!("{age:>3} ")),
            state(row.severity, ""),
            plain(row.text.as_str()),
            muted(user + &outcome),
        ];
        vec![Line::from_iter(spans)]
    });
    Summary::new(("Events".to_owned(), Screen::Migrations, 95), TEXT, rows)
}
