//! Area charts over time. Each has two series with their own linear scales: one rises from the middle, and one falls.
//!
//! A period without data is a gap, and zero is a dotted line. Events are marked on the lower border.

use nodenomad_model::reports::latency::FINE;
use nodenomad_model::wire::LoadStep;
use nodenomad_view::humanize::{short_count, short_duration, short_ms, short_size};
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Color;

use super::{muted, styled};
use crate::app::App;
use crate::heat_map::BUSY_MIN_PER_S;
use crate::tabs::Screen;
use crate::theme::{MUTED, STRONG, Severity, SeverityStyle};
use crate::timeline::Load;
use crate::widgets::{Ramp, braille, panel};

/// The width of the scale's labels.
const GUTTER: u16 = 5;
/// An area with this many lines gets two rows of charts.
const TWO_ROWS_LINES: u16 = 18;
/// The window is divided into this many periods, to count those with requests.
const IDLE_PERIODS: usize = 16;

pub struct Trend {
    title: &'static str,
    border: u8,
    /// The scales reach at least this far, so that a light load does not fill the chart.
    scale_min: u64,
    /// The rising and the falling series.
    series: [Series; 2],
    values: fn(&Load<'_>) -> Option<[u64; 2]>,
}

struct Series(&'static str, Ramp, fn(u64) -> String);

const GREEN: Ramp = Ramp(&[29, 35, 71, 77]);
const BLUE: Ramp = Ramp(&[26, 32, 38, 74]);
const PINK: Ramp = Ramp(&[97, 133, 169, 205]);
const AMBER: Ramp = Ramp(&[130, 136, 172, 178]);
const TEAL: Ramp = Ramp(&[30, 36, 37, 73]);
const VIOLET: Ramp = Ramp(&[61, 62, 98, 104]);

pub const REQUESTS: Trend = Trend {
    title: "Requests/s",
    border: 65,
    scale_min: 10,
    series: [Series("read", GREEN, short_count), Series("write", BLUE, short_count)],
    values: |load| load.requests.as_ref().map(|slot| [slot.rates().reads, slot.rates().writes]),
};

pub const P99: Trend = Trend {
    title: "p99, ms",
    border: 96,
    scale_min: 100,
    series: [Series("read", PINK, short_ms), Series("write", AMBER, short_ms)],
    values: |load| percentiles(load, 990),
};

pub const P50: Trend = Trend { title: "p50, ms", values: |load| percentiles(load, 500), ..P99 };

const RESOURCES: Trend = Trend {
    title: "All nodes",
    border: 66,
    scale_min: 200,
    series: [
        Series("cores", TEAL, |permille| format!("{:.4}", format!("{:.2}", permille as f64 / 1e3))),
        Series("memory", VIOLET, short_size),
    ],
    values: |load| load.stored.map(|step| [step.cpu_ms * 1000 / step.covered_ms, step.memory_bytes]),
};

const DISKS: Trend = Trend {
    title: "All disks",
    border: 101,
    scale_min: 1000,
    series: [Series("used", AMBER, short_size), Series("free", GREEN, short_size)],
    values: |load| load.stored.map(|LoadStep { used_bytes, free_bytes, .. }| [*used_bytes, *free_bytes]),
};

fn percentiles(load: &Load<'_>, permille: u64) -> Option<[u64; 2]> {
    let slot = load.requests.as_ref()?;
    Some([&slot.read_counts, &slot.write_counts].map(|counts| FINE.percentile_us(counts, permille)))
}

/// Two or four charts, the most useful first. Those of the requests would be mostly empty if there are only a few
/// now and then, so only the Charts screen shows such requests.
pub fn useful(app: &App, model: &ViewModel) -> &'static [Trend] {
    let loads = app.timeline.loads(&app.history, app.shown(), IDLE_PERIODS);
    let rates =
        Vec::from_iter(loads.iter().filter_map(REQUESTS.values).map(|[reads, writes]| reads + writes));
    let active = rates.iter().filter(|rate| **rate > 0).count();
    let is_idle = model.unknown().is_none()
        && 2 * active < rates.len()
        && rates.iter().all(|rate| *rate < BUSY_MIN_PER_S);
    match app.screen {
        Screen::Charts if active > 0 || !is_idle => &[REQUESTS, P99, P50, RESOURCES],
        _ if is_idle => &[RESOURCES, DISKS],
        _ => &[REQUESTS, P99, RESOURCES, DISKS],
    }
}

/// Fills an area with one or two rows of charts.
pub fn fill(trends: &[Trend], app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let in_one_row = trends.len().min(2);
    match area.height {
        ..TWO_ROWS_LINES => tile(&trends[..in_one_row], in_one_row, app, model, buffer, area),
        _ => tile(trends, trends.len().div_ceil(2), app, model, buffer, area),
    }
}

/// Draws charts of equal size in this many columns.
pub fn tile(trends: &[Trend], columns: usize, app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let rows = Layout::vertical(vec![Constraint::Fill(1); trends.len() / columns]).split(area);
    let areas = rows
        .iter()
        .flat_map(|row| Layout::horizontal(vec![Constraint::Fill(1); columns]).split(*row).to_vec());
    trends.iter().zip(areas).for_each(|(trend, area)| trend.draw(app, model, buffer, area));
}

impl Trend {
    /// The figures at the cursor, or else the current ones.
    pub fn figures(&self, app: &App, model: &ViewModel) -> [String; 2] {
        let is_known = model.unknown().is_none() || app.timeline.period().is_some();
        let values = (self.values)(&app.timeline.selected(&app.history)).filter(|_| is_known);
        [0, 1].map(|half| values.map_or("?".to_owned(), |values| self.series[half].2(values[half])))
    }

    pub fn draw(&self, app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
        let timeline = &app.timeline;
        let at = timeline.period().map(|period| format!(" at {}", timeline.clock(period.to_ms)));
        let mut title = vec![styled(format!("{}{}", self.title, at.unwrap_or_default()), STRONG)];
        for ((Series(name, ramp, _), arrow), figure) in
            self.series.iter().zip(['↑', '↓']).zip(self.figures(app, model))
        {
            title.push(styled(format!("  {arrow}{name} {figure}"), STRONG.fg(ramp.at(1, 4))));
        }
        let missing = Vec::from_iter(timeline.missing().iter().map(ToString::to_string)).join(" ");
        let note = muted(if missing.is_empty() { missing } else { format!("history lacks {missing}") });
        let inside = panel(buffer, area, title, note, Color::Indexed(self.border));
        if inside.width <= GUTTER || inside.height < 2 {
            return;
        }
        let plot = Rect { x: inside.x + GUTTER, width: inside.width - GUTTER, ..inside };
        let loads = timeline.loads(&app.history, app.shown(), usize::from(plot.width) * 2);
        let values = Vec::from_iter(loads.iter().map(self.values));
        let maxima = [0, 1].map(|half| values.iter().flatten().map(|pair| pair[half]).max().unwrap_or(0));
        // A series of zeros needs only one line.
        let middle = match maxima.map(|max| max > 0) {
            [false, true] => plot.y + 1,
            [true, false] => plot.bottom() - 1,
            _ => plot.y + plot.height.div_ceil(2),
        };
        let halves: [Vec<u16>; 2] = [(plot.y..middle).rev().collect(), (middle..plot.bottom()).collect()];
        for (half, rows) in halves.iter().enumerate() {
            let (Series(_, ramp, format), top) =
                (&self.series[half], ceiling(maxima[half]).max(self.scale_min));
            if half == 0 && rows.len() > 1 {
                buffer.set_string(plot.x - 2, rows[0], "0", MUTED);
            }
            let label = format!("{:>4}", format(if maxima[half] == 0 { 0 } else { top }));
            buffer.set_stringn(inside.x, rows[rows.len() - 1], label, GUTTER.into(), MUTED);
            // The number of dots in a column.
            let height = |column: u16| {
                let pair = values[usize::from(column) * values.len() / usize::from(2 * plot.width)];
                pair.map_or(0, |pair| {
                    (pair[half] as f64 / top as f64 * (rows.len() * 4) as f64).ceil().max(1.0) as usize
                })
            };
            for x in 0..plot.width {
                let heights = [height(2 * x), height(2 * x + 1)];
                for (row, y) in rows.iter().enumerate().take(heights[0].max(heights[1]).div_ceil(4)) {
                    let is_set =
                        |n: usize| row * 4 + if half == 0 { 3 - n / 2 } else { n / 2 } < heights[n % 2];
                    buffer[(plot.x + x, *y)].set_char(braille(is_set)).set_fg(ramp.at(row, rows.len()));
                }
            }
        }
        draw_axis(app, buffer, plot);
    }
}

/// Draws the period and the events on the border below `plot`, and the cursor across it.
fn draw_axis(app: &App, buffer: &mut Buffer, plot: Rect) {
    let (timeline, shown) = (&app.timeline, app.shown());
    let (span_ms, window) = (shown.end - shown.start, short_duration(timeline.window_ms()));
    let label = match timeline.period() {
        Some(_) => format!(" {} – {} ", timeline.clock(shown.start), timeline.clock(shown.end)),
        None if short_duration(span_ms) == window => format!(" last {window} "),
        None => format!(" last {} of {window} ", short_duration(span_ms)),
    };
    buffer.set_stringn(plot.x - GUTTER, plot.bottom(), label, plot.width.into(), MUTED);
    let column = |at_ms: u64| {
        shown
            .contains(&at_ms)
            .then(|| plot.x + ((at_ms - shown.start) * u64::from(plot.width) / span_ms) as u16)
    };
    for x in timeline.all_events().filter_map(|event| column(event.at_ms)) {
        if buffer[(x, plot.bottom())].symbol() == "─" {
            buffer[(x, plot.bottom())].set_char('┴').set_style(Severity::Busy.style());
        }
    }
    if let Some(x) = timeline.period().and_then(|period| column(period.to_ms)) {
        (plot.y..plot.bottom()).for_each(|y| buffer.set_string(x, y, "┃", STRONG.fg(Color::Reset)));
    }
}

/// A round number a little above `max`, so that a steady load does not fill the chart.
fn ceiling(max: u64) -> u64 {
    let padded = max.saturating_add(max / 8).max(10);
    let step = 10u64.pow(padded.ilog10()) / 5;
    padded.div_ceil(step).saturating_mul(step)
}
