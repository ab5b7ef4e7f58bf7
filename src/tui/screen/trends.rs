//! Area charts of the request rate and the p99 latency. Reads rise from the middle, and writes fall from it.
//!
//! Each half has its own linear scale. A period without data is a gap, and zero is a dotted line.

use nodenomad_model::reports::latency::FINE;
use nodenomad_view::history::{CURRENT_WINDOW_MS, TimeSlot};
use nodenomad_view::humanize;
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Color;

use super::{muted, styled};
use crate::app::App;
use crate::theme::{MUTED, STRONG};
use crate::widgets::{Ramp, panel};

/// The width of the scale's labels.
const GUTTER: u16 = 5;
/// Samples arrive about once per second, so shorter slots would have random gaps.
const SLOT_MIN_MS: u64 = 2_000;
/// The bits of a Braille character's left and right dots, from top to bottom.
const DOTS: [[u32; 4]; 2] = [[0x01, 0x02, 0x04, 0x40], [0x08, 0x10, 0x20, 0x80]];

pub struct Trend {
    title: &'static str,
    border: u8,
    /// The colours of reads and of writes.
    ramps: [Ramp; 2],
    values: fn(&TimeSlot) -> [u64; 2],
    format: fn(u64) -> String,
}

pub const REQUESTS: Trend = Trend {
    title: "Requests/s",
    border: 65,
    ramps: [Ramp(&[29, 35, 71, 77]), Ramp(&[26, 32, 38, 74])],
    values: |slot| [slot.rates().reads, slot.rates().writes],
    format: humanize::short_count,
};

pub const LATENCY: Trend = Trend {
    title: "p99, ms",
    border: 96,
    ramps: [Ramp(&[97, 133, 169, 205]), Ramp(&[130, 136, 172, 178])],
    values: |slot| [&slot.read_counts, &slot.write_counts].map(|counts| FINE.percentile_us(counts, 990)),
    format: humanize::short_ms,
};

/// Draws both charts side by side.
pub fn draw_both(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let [left, right] = Layout::horizontal([Constraint::Fill(1); 2]).areas(area);
    REQUESTS.draw(app, model, buffer, left);
    LATENCY.draw(app, model, buffer, right);
}

impl Trend {
    /// The current figures of reads and of writes.
    pub fn current(&self, app: &App, model: &ViewModel) -> [String; 2] {
        let now = app.history.sum(model.now_ms, CURRENT_WINDOW_MS);
        let is_unknown = now.is_unknown() || model.unknown().is_some();
        (self.values)(&now).map(|value| if is_unknown { "?".to_owned() } else { (self.format)(value) })
    }

    pub fn draw(&self, app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
        let [read, write] = self.current(app, model);
        let title = vec![
            styled(self.title, STRONG),
            styled(format!("  ↑read {read}"), STRONG.fg(self.ramps[0].at(1, 4))),
            styled(format!("  ↓write {write}"), STRONG.fg(self.ramps[1].at(1, 4))),
        ];
        let window = muted(format!("last {}", humanize::short_duration(app.window_ms())));
        let inside = panel(buffer, area, title, window, Color::Indexed(self.border));
        if inside.width <= GUTTER || inside.height < 2 {
            return;
        }
        let columns = usize::from(inside.width - GUTTER) * 2;
        let slots = app.timeline.slots(&app.history, columns.min((app.window_ms() / SLOT_MIN_MS) as usize));
        let values: Vec<_> =
            slots.iter().map(|slot| (!slot.is_unknown()).then(|| (self.values)(slot))).collect();
        let middle = inside.y + inside.height.div_ceil(2);
        let halves: [Vec<u16>; 2] = [(inside.y..middle).rev().collect(), (middle..inside.bottom()).collect()];
        for (half, rows) in halves.iter().enumerate() {
            let max = values.iter().flatten().map(|pair| pair[half]).max().unwrap_or(0);
            let top = ceiling(max);
            let label = format!("{:>4}", (self.format)(if max == 0 { 0 } else { top }));
            buffer.set_stringn(inside.x, rows[rows.len() - 1], label, GUTTER.into(), MUTED);
            if half == 0 && rows.len() > 1 {
                buffer.set_string(inside.x + GUTTER - 2, rows[0], "0", MUTED);
            }
            // The number of dots in a column.
            let height = |column: usize| match values.get(column * values.len() / columns) {
                Some(Some(pair)) => {
                    (pair[half] as f64 / top as f64 * (rows.len() * 4) as f64).ceil().max(1.0) as usize
                }
                _ => 0,
            };
            for (at, x) in (inside.x + GUTTER..inside.right()).enumerate() {
                let heights = [height(2 * at), height(2 * at + 1)];
                for (row, y) in rows.iter().enumerate() {
                    let dots = heights.map(|dots| dots.saturating_sub(row * 4).min(4));
                    if dots != [0, 0] {
                        buffer[(x, *y)]
                            .set_char(braille(dots, half == 0))
                            .set_fg(self.ramps[half].at(row, rows.len()));
                    }
                }
            }
        }
    }
}

/// A round number above `max`, so that a steady load does not fill the chart.
fn ceiling(max: u64) -> u64 {
    let padded = max.saturating_add(max / 8).max(10);
    let power = 10u64.pow(padded.ilog10());
    padded.div_ceil(power).saturating_mul(power)
}

/// The character with these numbers of left and right dots, counted from its bottom if `rises`.
fn braille(dots: [usize; 2], rises: bool) -> char {
    let side = |(bits, count): (&[u32; 4], usize)| -> u32 {
        bits[if rises { 4 - count..4 } else { 0..count }].iter().sum()
    };
    char::from_u32(0x2800 + DOTS.iter().zip(dots).map(side).sum::<u32>()).unwrap_or(' ')
}
