//! Draws the heat map. Each level of load has its own shade, so colour is optional.

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::SplitObstacle;
use nodenomad_view::humanize::{format_duration, short_count};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};

use super::data;
use super::labels::node_name;
use super::rows::{self, RowLoad};
use super::samples::Sample;
use super::{FIXED_LINES, HeatMap};
use crate::list::first_visible_row;
use crate::theme::{MUTED, SELECTED, STRONG};
use crate::widgets::{LineWriter, pane, sparkline};

const SHADES: [(&str, Color); 5] = [
    ("-", Color::DarkGray),
    ("░", Color::Cyan),
    ("▒", Color::Green),
    ("▓", Color::Yellow),
    ("█", Color::Red),
];
/// The scale extends at least to this rate, so that a nearly idle cluster does not look hot.
const PEAK_MIN_PER_S: u64 = 80;
const NEW_SHARD: &str = "│";
const NEW_LEADER: &str = "▸";
/// The width of a row's rate, shard and leader.
const FIGURES_COLUMNS: u16 = 18;
/// If there are few rows, each takes up to this many lines.
const ROW_LINES_MAX: usize = 4;
/// The map shows at most this much time.
const WINDOW_MAX_MS: u64 = 3_600_000;
/// The distance between the labels of the time axis.
const TICK_COLUMNS: usize = 10;

/// The lowest rate of each shade.
type Scale = [u64; SHADES.len()];

impl HeatMap {
    /// How many of `height` lines the map uses.
    pub fn lines(&self, window_ms: u64, height: u16) -> usize {
        let rows = self.starts.len().max(1);
        if self.history.is_idle(window_ms.min(WINDOW_MAX_MS)) {
            return data::FIXED_LINES + rows;
        }
        let each = (usize::from(height.saturating_sub(FIXED_LINES)) / rows).min(usize::from(height / 10));
        usize::from(FIXED_LINES) + rows * each.clamp(1, ROW_LINES_MAX)
    }

    /// Draws at least the last `window_ms`, or the whole history if that is shorter.
    pub fn draw(&self, window_ms: u64, buffer: &mut Buffer, area: Rect) {
        let window_ms = window_ms.min(WINDOW_MAX_MS);
        if self.history.is_idle(window_ms) {
            return self.draw_data(buffer, area);
        }
        let inside = pane(buffer, area, "Load by key range over time");
        let (Some(selected), Some(last)) = (self.selected_row(), self.history.last()) else {
            return LineWriter::new(buffer, inside).line("The meta leader has not reported any load yet.");
        };
        let [keys, times, figures] = Layout::horizontal([
            Constraint::Length(inside.width / 4),
            Constraint::Min(0),
            Constraint::Length(FIGURES_COLUMNS),
        ])
        .areas(inside);
        // The distance between the labels of the axis is a whole number of seconds.
        let span_ms = window_ms.min(self.history.span_ms()).max(1);
        let step_ms = span_ms.div_ceil(u64::from(times.width.max(1))).next_multiple_of(100);
        // Periods end at multiples of their length, so that past columns scroll without changing.
        let sample = |age: u64| {
            let until_ms = last.until_ms.next_multiple_of(step_ms).saturating_sub(age * step_ms);
            self.history.during(until_ms.saturating_sub(step_ms), until_ms)
        };
        let samples: Vec<Option<&Sample>> = (0..u64::from(times.width)).rev().map(sample).collect();
        let columns: Vec<Vec<RowLoad>> = samples
            .iter()
            .map(|sample| rows::loads(&self.starts, sample.map_or(&[][..], |it| &it.shards[..])))
            .collect();
        let peak = columns.iter().flatten().map(|load| load.per_s).fold(PEAK_MIN_PER_S, u64::max);
        let scale = [0, 1, peak / 8, peak / 4, peak / 2];

        let header =
            [" FROM KEY".to_owned(), time_axis(times.width.into(), step_ms), "  LOAD SHARD  LEAD".to_owned()];
        let mut lines: Vec<[Line<'static>; 3]> =
            vec![header.map(|text| Line::from(Span::styled(text, STRONG)))];
        let height = usize::from(area.height.saturating_sub(FIXED_LINES).max(1));
        for row in (first_visible_row(selected, self.starts.len(), height)..self.starts.len()).take(height) {
            let (mark, style) = if row == selected { ('▶', SELECTED) } else { (' ', Style::new()) };
            let label = self.label(&self.starts[row], usize::from(keys.width).saturating_sub(2));
            let load = self.loads[row];
            let rate = short_count(load.per_s);
            let shard = ShardId(load.shard).to_string();
            lines.push([
                Span::styled(format!("{mark}{label}"), style).into(),
                self.cells(row, &columns, &scale),
                Span::styled(format!("{rate:>6} {shard:<7}{:<4}", node_name(load.leader)), style).into(),
            ]);
            for _ in 1..(height / self.starts.len()).min(ROW_LINES_MAX) {
                let shades = columns.iter().map(|column| shade_of(column[row], &scale));
                lines.push([Line::default(), shades.collect(), Line::default()]);
            }
        }
        lines.push(busiest_leader(&samples, last));
        let mut rest = inside;
        for (part, column) in [keys, times, figures].into_iter().enumerate() {
            let mut writer = LineWriter::new(buffer, column);
            lines.iter_mut().for_each(|line| writer.line(std::mem::take(&mut line[part])));
            rest = Rect { x: inside.x, width: inside.width, ..writer.rest() };
        }
        let mut writer = LineWriter::new(buffer, rest);
        writer.line(legend(&scale));
        self.describe(selected, &mut writer);
    }

    /// The shades of one row, with a mark wherever its shard or leader has changed.
    fn cells(&self, row: usize, columns: &[Vec<RowLoad>], scale: &Scale) -> Line<'static> {
        let mut cells: Vec<Span<'static>> = Vec::new();
        let mut before: Option<RowLoad> = None;
        // The rest of the new leader's name, last character first.
        let mut name: Vec<char> = Vec::new();
        for load in columns.iter().map(|column| column[row]) {
            let is_comparable = self.loads[row].shards == 1 && load.shards == 1 && load.leader.is_some();
            let old = if is_comparable { before.replace(load).unwrap_or(load) } else { load };
            if old.leader != load.leader {
                name = node_name(load.leader).chars().rev().collect();
            }
            cells.push(if old.shard != load.shard {
                Span::styled(NEW_SHARD, STRONG)
            } else if old.leader != load.leader {
                Span::styled(NEW_LEADER, STRONG)
            } else if let Some(letter) = name.pop() {
                Span::styled(letter.to_string(), STRONG)
            } else {
                shade_of(load, scale)
            });
        }
        Line::from(cells)
    }

    /// Writes the range, rate and shard of a row.
    fn describe(&self, row: usize, writer: &mut LineWriter<'_>) {
        let load = self.loads[row];
        let Some(shard) = self.shards.iter().find(|shard| shard.id == load.shard) else { return };
        let width = usize::from(writer.rest().width).saturating_sub(24) / 2;
        let start = self.label(&self.starts[row], width);
        let end = self.starts.get(row + 1).map_or("(last key)".to_owned(), |end| self.label(end, width));
        writer.line(Span::styled(format!(" {start} – {end}: load {}", short_count(load.per_s)), STRONG));
        let is_part = self.loads.iter().filter(|other| other.shard == load.shard).count() > 1;
        let remark = match shard.obstacle {
            _ if load.shards > 1 => format!("; the busiest of {} shards", load.shards),
            SplitObstacle::ObstacleHotKey => "; one key receives most requests".to_owned(),
            SplitObstacle::ObstacleMovingKeys => "; the keys are requested in order".to_owned(),
            _ if !is_part || shard.per_s == 0 => String::new(),
            _ if shard.shares.is_empty() => "; its rows show their average".to_owned(),
            _ => format!("; about {}% are in this range", load.per_s * 100 / shard.per_s),
        };
        let leader = node_name(shard.leader);
        writer.line(format!(
            " {} (leader {leader}) has load {}{remark}",
            ShardId(shard.id),
            short_count(shard.per_s)
        ));
    }
}

fn shade_of(load: RowLoad, scale: &Scale) -> Span<'static> {
    match load.shards {
        0 => Span::raw(" "),
        _ => shade(scale.partition_point(|lowest| *lowest <= load.per_s) - 1),
    }
}

fn shade(level: usize) -> Span<'static> {
    let (symbol, colour) = SHADES[level];
    Span::styled(symbol, Style::new().fg(colour))
}

/// Each label ends at its column.
fn time_axis(width: usize, step_ms: u64) -> String {
    let mut axis = " ".repeat(width % TICK_COLUMNS);
    for tick in (0..width / TICK_COLUMNS).rev() {
        let age = format_duration((tick * TICK_COLUMNS) as u64 * step_ms).replace(' ', "");
        let label = if tick == 0 { "now".to_owned() } else { format!("-{age}") };
        axis.push_str(&format!("{label:>TICK_COLUMNS$}"));
    }
    axis
}

/// The line that falls when the load spreads over more nodes.
fn busiest_leader(samples: &[Option<&Sample>], last: &Sample) -> [Line<'static>; 3] {
    let percents: Vec<Option<u64>> = samples
        .iter()
        .map(|sample| sample.and_then(|it| it.busiest_leader).map(|(_, percent)| percent))
        .collect();
    let now = last.busiest_leader.map(|(node, percent)| format!("{percent:>5}% of all {}", NodeId(node)));
    [
        Span::styled(" busiest leader", MUTED).into(),
        sparkline(&percents).into(),
        now.unwrap_or_default().into(),
    ]
}

fn legend(scale: &Scale) -> Line<'static> {
    let mut spans = vec![Span::raw(" load ")];
    for (level, lowest) in scale.iter().enumerate() {
        let more = if level == 0 { "" } else { "+" };
        spans.extend([shade(level), Span::raw(format!(" {}{more}  ", short_count(*lowest)))]);
    }
    spans.push(Span::raw(format!("{NEW_SHARD} split or merge  {NEW_LEADER} new leader")));
    Line::from(spans)
}
