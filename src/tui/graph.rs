//! Time series line charts, with markers for events and a cursor.
//!
//! A period without data is drawn as a gap, not as zero.

use nodenomad_view::humanize;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::symbols::Marker;
use ratatui::widgets::{Axis, Chart, Dataset, GraphType, Widget};

use super::theme::{MUTED, STRONG};

/// Up to this many events are marked over the whole height of a chart.
const FULL_MARKS_MAX: usize = 8;

/// The scale of the y axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// A linear scale from 0, for rates per second.
    Rate,
    /// A logarithmic scale, for durations in microseconds.
    Time,
}

/// One line of a chart: a value for each slot of the window, oldest first.
pub struct Series {
    pub numbers: Vec<Option<u64>>,
    pub style: Style,
}

/// The x axis. Positions are from 0 to 1.
#[derive(Default)]
pub struct TimeAxis {
    pub labels: [String; 3],
    /// The positions of events.
    pub marks: Vec<f64>,
    pub cursor: Option<f64>,
}

pub fn draw(buffer: &mut Buffer, area: Rect, scale: Scale, series: &[Series], axis: &TimeAxis) {
    let area = area.intersection(buffer.area);
    if area.width < 12 || area.height < 5 {
        return;
    }
    let numbers = series.iter().flat_map(|series| series.numbers.iter().flatten());
    let (bottom, top, labels) = scale.bounds(numbers.copied().max().unwrap_or(0), numbers_min(series));
    let segments: Vec<(Vec<(f64, f64)>, Style)> = series
        .iter()
        .flat_map(|series| {
            segments(&series.numbers, scale).into_iter().map(|segment| (segment, series.style))
        })
        .collect();
    // Draw one dot per row, so that a marker does not hide the data. Many markers get only their top dot.
    let dots = area.height - 2;
    let lowest = if axis.marks.len() > FULL_MARKS_MAX { dots - 1 } else { 0 };
    let points: Vec<(f64, f64)> = axis
        .marks
        .iter()
        .flat_map(|x| (lowest..dots).map(|n| (*x, bottom + (top - bottom) * (n as f64 + 0.5) / dots as f64)))
        .collect();
    let marked = Dataset::default().marker(Marker::Braille).style(MUTED).data(&points);
    let lines = segments.iter().map(|(segment, style)| {
        Dataset::default().marker(Marker::Braille).graph_type(GraphType::Line).style(*style).data(segment)
    });
    let x = Axis::default().bounds([0.0, 1.0]).style(MUTED).labels(axis.labels.clone());
    let y = Axis::default().bounds([bottom, top]).style(MUTED).labels(labels);
    let ends: Vec<(f64, f64)> = axis.cursor.iter().flat_map(|x| [(*x, bottom), (*x, top)]).collect();
    let cursor =
        Dataset::default().marker(Marker::Braille).graph_type(GraphType::Line).style(STRONG).data(&ends);
    let datasets = [marked, cursor].into_iter().chain(lines).collect();
    Chart::new(datasets).x_axis(x).y_axis(y).legend_position(None).render(area, buffer);
}

fn numbers_min(series: &[Series]) -> u64 {
    let numbers = series.iter().flat_map(|series| series.numbers.iter().flatten());
    numbers.copied().filter(|number| *number > 0).min().unwrap_or(1)
}

/// Splits a series into runs of known values. A single value forms its own run, so that it stays visible.
fn segments(numbers: &[Option<u64>], scale: Scale) -> Vec<Vec<(f64, f64)>> {
    let step = 1.0 / numbers.len().max(1) as f64;
    let mut segments = vec![Vec::new()];
    for (at, number) in numbers.iter().enumerate() {
        let known = number.filter(|number| *number > 0 || scale == Scale::Rate);
        let segment = segments.last_mut().expect("the list is never empty");
        match known {
            Some(number) => segment.push(((at as f64 + 0.5) * step, scale.height(number))),
            None if !segment.is_empty() => segments.push(Vec::new()),
            None => {}
        }
    }
    segments.retain(|segment| !segment.is_empty());
    segments
}

impl Scale {
    fn height(self, number: u64) -> f64 {
        match self {
            Scale::Rate => number as f64,
            Scale::Time => (number.max(1) as f64).log10(),
        }
    }

    /// The minimum, the maximum and the labels of the axis.
    fn bounds(self, max: u64, min: u64) -> (f64, f64, Vec<String>) {
        match self {
            Scale::Rate => {
                let top = round_up(max.max(10));
                (
                    0.0,
                    top as f64,
                    vec!["0".to_owned(), humanize::short_count(top / 2), humanize::short_count(top)],
                )
            }
            Scale::Time => {
                let (low, high) = (min.max(1).ilog10(), max.max(1).ilog10() + 1);
                let label = |power: u32| match 10u64.pow(power) {
                    us @ 0..1000 => format!("0.{:03}", us).trim_end_matches('0').to_owned(),
                    us => humanize::short_count(us / 1000),
                };
                (f64::from(low), f64::from(high), (low..=high).map(label).collect())
            }
        }
    }
}

/// Rounds up to the next of 1, 2, 5, 10, 20, and so on.
fn round_up(number: u64) -> u64 {
    let power = 10u64.pow(number.max(1).ilog10());
    [1, 2, 5]
        .into_iter()
        .map(|n| n * power)
        .find(|round| *round >= number)
        .unwrap_or(power.saturating_mul(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_end_at_round_numbers() {
        assert_eq!([1, 3, 10, 11, 5001].map(round_up), [1, 5, 10, 20, 10_000]);
        assert_eq!(Scale::Rate.bounds(12_345, 0).2, ["0", "10k", "20k"]);
        let (low, high, labels) = Scale::Time.bounds(12_345, 640);
        assert_eq!(
            (low, high, labels),
            (2.0, 5.0, vec!["0.1".to_owned(), "1".to_owned(), "10".to_owned(), "100".to_owned()])
        );
    }

    #[test]
    fn unknown_values_are_gaps() {
        let numbers = [None, Some(5), Some(0), None, None, Some(7)];
        assert_eq!(segments(&numbers, Scale::Rate).iter().map(Vec::len).collect::<Vec<_>>(), [2, 1]);
        assert_eq!(segments(&numbers, Scale::Time).len(), 2, "a latency of zero means no data");
        assert!(segments(&[], Scale::Rate).is_empty());
    }

    #[test]
    fn drawing_succeeds_at_every_size() {
        let mut buffer = Buffer::empty(Rect::new(0, 0, 40, 12));
        for width in 0..40 {
            for height in 0..12 {
                let series = Series { numbers: vec![Some(1), Some(1 << 60)], style: Style::new() };
                let axis = TimeAxis { marks: vec![0.5], cursor: Some(1.0), ..TimeAxis::default() };
                draw(&mut buffer, Rect::new(0, 0, width, height), Scale::Time, &[series], &axis);
            }
        }
    }
}
