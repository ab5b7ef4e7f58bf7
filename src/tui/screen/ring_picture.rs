//! Draws the key space as a ring of braille dots, clockwise from the top.
//!
//! Each shard is a sector. Its outer track has the colour of its leader, and each inner track that of a follower. A
//! replica that is moving is drawn in solid blocks, and fills with the colour of its target.

use std::f64::consts::TAU;

use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_view::migration::MigrationView;
use nodenomad_view::view_model::ShardRow;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Line;

use super::{node_id, plain, styled};
use crate::theme::{MUTED, SELECTED, Severity, SeverityStyle, node_style, track_style};
use crate::widgets::braille;

/// The part of the radius that the tracks take.
const DEPTH: f64 = 0.6;
/// A sector that is shorter than this has no gaps at its ends and no label, in columns.
const SECTOR_MIN: f64 = 4.0;
/// The block characters, by their quadrants. The lowest bit is the upper left one.
const QUADRANTS: &str = " ▘▝▀▖▌▞▛▗▚▐▜▄▙▟█";

/// The content of one point of the ring.
#[derive(Clone, Copy, PartialEq)]
enum Paint {
    Replica(u64),
    Unhealthy,
    NoLeader,
    /// The part of a move that has reached this target.
    Copied(u64),
    /// The part of a move that is only on this source.
    Pending(u64),
}

pub struct Sector<'a> {
    pub shard: &'a ShardRow,
    pub migration: Option<&'a MigrationView>,
    /// The shard's data or load.
    pub value: u64,
}

/// The sectors with their positions. Lengths are in columns, and a line is two columns high.
pub struct RingPicture<'a> {
    sectors: &'a [Sector<'a>],
    /// Where each sector starts, followed by where the last one ends, in turns.
    bounds: Vec<f64>,
    /// For each sector, its tracks from the outside in.
    tracks: Vec<Vec<Paint>>,
    /// The width of a follower's track. The leader's is twice as wide.
    track_width: f64,
    radius: f64,
    area: Rect,
}

/// How much of a shard has been copied. Unlike the progress of the current stage, it never goes back to zero.
pub fn copied_percent(migration: &MigrationView) -> u64 {
    match migration.stage > Stage::Transfer {
        true => 100,
        false => (migration.bytes_done * 100 / migration.bytes_total.max(1)).min(100),
    }
}

impl Sector<'_> {
    fn tracks(&self) -> Vec<Paint> {
        let view = &self.shard.view;
        let (source, target) = self.shard.moving.filter(|(_, to)| Some(*to) != view.leader).unzip();
        let mut replicas: Vec<_> = view.replicas.iter().filter(|it| Some(it.node) != target).collect();
        replicas.retain(|it| it.role == "voter" || Some(it.node) == source);
        // A moving replica is already on the track that it will have afterwards.
        let final_node = |node| target.filter(|_| Some(node) == source).unwrap_or(node);
        replicas.sort_by_key(|it| (Some(it.node) != view.leader, final_node(it.node)));
        let paints = replicas.iter().map(|replica| match replica.node {
            node if Some(node) == source => Paint::Pending(node),
            node if replica.state.is_healthy() || Some(node) == view.leader => Paint::Replica(node),
            _ => Paint::Unhealthy,
        });
        view.leader.is_none().then_some(Paint::NoLeader).into_iter().chain(paints).collect()
    }
}

impl<'a> RingPicture<'a> {
    pub fn new(sectors: &'a [Sector<'a>], area: Rect) -> RingPicture<'a> {
        // Empty shards stay visible, and so does a move among thousands of shards.
        let total = sectors.iter().map(|it| it.value as f64).sum::<f64>().max(1.0);
        let moves = sectors.iter().filter(|it| it.migration.is_some()).count();
        let mut bounds = vec![0.0];
        for sector in sectors {
            let parts = if sector.migration.is_some() { (2 * moves).max(10) } else { 5 * sectors.len() };
            bounds.push(bounds[bounds.len() - 1] + (sector.value as f64).max(total / parts as f64));
        }
        let whole = bounds[sectors.len()];
        bounds.iter_mut().for_each(|bound| *bound /= whole);
        let tracks: Vec<Vec<Paint>> = sectors.iter().map(Sector::tracks).collect();
        // The margin is for the labels.
        let radius = f64::from(area.height.saturating_sub(2).min(area.width.saturating_sub(8) / 2));
        let track_width = radius * DEPTH / (tracks.iter().map(Vec::len).fold(3, usize::max) + 1) as f64;
        RingPicture { sectors, bounds, tracks, track_width, radius, area }
    }

    /// Draws the ring with its labels, and with the lines of `caption` in its center.
    pub fn draw(&self, selected: Option<usize>, caption: &[Line<'_>], buffer: &mut Buffer) {
        for at in self.area.positions() {
            let x = f64::from(at.x - self.area.x) - f64::from(self.area.width) / 2.0;
            let y = 2.0 * f64::from(at.y - self.area.y) - f64::from(self.area.height);
            let dot = |n: usize| self.paint(x + 0.25 + (n % 2) as f64 / 2.0, y + 0.25 + (n / 2) as f64 / 2.0);
            if let Some((symbol, style)) = cell(std::array::from_fn(dot)) {
                buffer[at].set_char(symbol).set_style(style);
            }
        }
        for (n, line) in caption.iter().enumerate() {
            self.place(line, line.width() as f64 / -2.0, (2 * n + 1) as f64 - caption.len() as f64, buffer);
        }
        let is_notable = |at: usize| Some(at) == selected || self.sectors[at].migration.is_some();
        let mut labelled: Vec<usize> =
            (0..self.sectors.len()).filter(|at| is_notable(*at) || self.length(*at) >= SECTOR_MIN).collect();
        labelled.sort_by_key(|at| (Some(*at) != selected, !is_notable(*at)));
        labelled.into_iter().for_each(|at| self.label(at, Some(at) == selected, buffer));
    }

    /// The length of a sector's outer edge.
    fn length(&self, at: usize) -> f64 {
        (self.bounds[at + 1] - self.bounds[at]) * TAU * self.radius
    }

    /// The content of the point that is `x` to the right of the center and `y` below it.
    fn paint(&self, x: f64, y: f64) -> Option<Paint> {
        let distance = x.hypot(y);
        let depth = (self.radius - distance) / self.track_width;
        let is_between_tracks = depth >= 1.0 && 1.0 - depth.fract() < (1.0 / self.track_width).min(0.3);
        if depth < 0.0 || distance <= self.radius * (1.0 - DEPTH) || is_between_tracks {
            return None;
        }
        let turn = (x.atan2(-y) / TAU).rem_euclid(1.0);
        let at = self.bounds.partition_point(|bound| *bound <= turn).checked_sub(1)?;
        let paint = *self.tracks.get(at)?.get((depth as usize).saturating_sub(1))?;
        let along = (turn - self.bounds[at]) / (self.bounds[at + 1] - self.bounds[at]);
        let to_end = along.min(1.0 - along) * self.length(at) * distance / self.radius;
        match (paint, self.sectors[at].migration) {
            _ if self.length(at) >= SECTOR_MIN && to_end < 0.45 => None,
            (Paint::Pending(_), Some(it)) if along * 100.0 < copied_percent(it) as f64 => {
                Some(Paint::Copied(it.target))
            }
            _ => Some(paint),
        }
    }

    /// Writes the longest label that fits beside a sector.
    fn label(&self, at: usize, is_selected: bool, buffer: &mut Buffer) {
        let Sector { shard, migration, .. } = self.sectors[at];
        let style = if shard.state > Severity::Busy { shard.state.style() } else { Style::new() };
        let id = styled(
            ShardId(shard.view.id).to_string(),
            if is_selected { style.patch(SELECTED) } else { style },
        );
        let mut labels = Vec::from_iter(is_selected.then(|| vec![styled("◆", SELECTED)]));
        labels.push(vec![id.clone()]);
        if let Some(it) = migration {
            let percent = plain(format!(" {}%", copied_percent(it)));
            labels.push(vec![id.clone(), plain("→"), node_id(it.target)]);
            labels.push(vec![id, plain(" "), node_id(it.source), plain("→"), node_id(it.target), percent]);
        }
        let (sin, cos) = ((self.bounds[at] + self.bounds[at + 1]) / 2.0 * TAU).sin_cos();
        for line in labels.into_iter().rev().map(Line::from) {
            // The label extends away from the ring.
            let shift = line.width() as f64 * ((2.0 * sin).clamp(-1.0, 1.0) - 1.0) / 2.0;
            for distance in [1.0, 2.0, 3.0].map(|margin| self.radius + margin) {
                if self.place(&line, sin * distance + shift, -cos * distance, buffer) {
                    return;
                }
            }
        }
    }

    /// Writes a line that starts at an offset from the center, unless it would touch anything else.
    fn place(&self, line: &Line<'_>, x: f64, y: f64, buffer: &mut Buffer) -> bool {
        let Rect { width, height, .. } = self.area;
        let (x, y) = ((x + f64::from(width) / 2.0).round(), ((y + f64::from(height)) / 2.0).floor());
        if x < 0.0 || y < 0.0 || x + line.width() as f64 > f64::from(width) || y >= f64::from(height) {
            return false;
        }
        let (x, y, length) = (self.area.x + x as u16, self.area.y + y as u16, line.width() as u16);
        let padded = Rect::new(x.saturating_sub(1), y, length + 2, 1).intersection(self.area);
        let is_free = padded.positions().all(|at| buffer[at].symbol() == " ");
        if is_free {
            buffer.set_line(x, y, line, length);
        }
        is_free
    }
}

/// The character for the eight dots of a cell. A cell has one colour, which is that of most of its dots.
fn cell(dots: [Option<Paint>; 8]) -> Option<(char, Style)> {
    let count = |paint: &Paint| dots.iter().flatten().filter(|other| *other == paint).count();
    let paint = dots.into_iter().flatten().max_by_key(count)?;
    match paint {
        Paint::Replica(node) => Some((braille(|n| dots[n].is_some()), track_style(node))),
        Paint::Unhealthy => Some((braille(|n| n % 5 == 0 && dots[n].is_some()), MUTED)),
        Paint::Copied(node) => {
            let quadrants =
                [5, 4, 1, 0].into_iter().fold(0, |all, n| 2 * all + usize::from(dots[n] == Some(paint)));
            Some((QUADRANTS.chars().nth(quadrants)?, node_style(node)))
        }
        _ if dots.iter().flatten().count() < 4 => None,
        Paint::NoLeader => Some(('✖', Severity::Bad.style())),
        Paint::Pending(node) => Some(('░', node_style(node))),
    }
}
