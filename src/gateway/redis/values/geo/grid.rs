//! Geohashes. A grid of level n has 2^n rows and columns, and a cell's geohash interleaves the bits of its column
//! and row. The geohashes of all finer cells within a cell therefore form one range.

use std::ops::{Range, RangeInclusive};

/// The level of the geohashes in scores. Their 52 bits fit in a floating-point number exactly.
pub const SCORE_LEVEL: u32 = 26;
pub const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection.
pub const LATITUDE_MAX: f64 = 85.051_128_78;

/// A point on the Earth, in degrees.
#[derive(Clone, Copy, Default)]
pub struct Position {
    pub longitude: f64,
    pub latitude: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Cell {
    level: u32,
    column: u32,
    row: u32,
}

impl Position {
    pub fn score(self) -> u64 {
        Cell::containing(self, SCORE_LEVEL).geohash()
    }

    /// The center of the cell that a score denotes. Any score gives a valid position.
    pub fn from_score(score: f64) -> Position {
        let every_second_bit =
            |bits: u64| (0..32).fold(0, |all, at| all | (bits >> (2 * at) & 1) << at) as u32;
        let geohash = if score < 0.0 { score as i64 as u64 } else { score as u64 };
        let cell = Cell {
            level: SCORE_LEVEL,
            column: every_second_bit(geohash >> 1),
            row: every_second_bit(geohash),
        };
        let center = |span: RangeInclusive<f64>, max: f64| ((span.start() + span.end()) / 2.0).min(max);
        Position {
            longitude: center(cell.longitudes(), LONGITUDE_MAX),
            latitude: center(cell.latitudes(), LATITUDE_MAX),
        }
    }

    /// The standard textual geohash, whose grid extends to the poles. The eleventh character is always `0`.
    pub fn text(self) -> String {
        const DIGITS: &[u8] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let row = index(self.latitude, 90.0, SCORE_LEVEL);
        let geohash = Cell { row, ..Cell::containing(self, SCORE_LEVEL) }.geohash();
        let digit = |at: u32| char::from(DIGITS[(geohash >> (2 * SCORE_LEVEL - 5 * at) & 31) as usize]);
        (1..=10).map(digit).chain(['0']).collect()
    }
}

impl Cell {
    pub fn containing(position: Position, level: u32) -> Cell {
        let column = index(position.longitude, LONGITUDE_MAX, level);
        Cell { level, column, row: index(position.latitude, LATITUDE_MAX, level) }
    }

    /// The cell that is this many columns to the east and rows to the north. The grid wraps around.
    pub fn moved(self, east: i32, north: i32) -> Cell {
        let wrap = |index: u32, by: i32| index.wrapping_add_signed(by) % (1 << self.level);
        Cell { column: wrap(self.column, east), row: wrap(self.row, north), ..self }
    }

    pub fn longitudes(self) -> RangeInclusive<f64> {
        span(self.column, LONGITUDE_MAX, self.level)
    }

    pub fn latitudes(self) -> RangeInclusive<f64> {
        span(self.row, LATITUDE_MAX, self.level)
    }

    /// The scores of the positions in the cell.
    pub fn scores(self) -> Range<f64> {
        let (geohash, shift) = (self.geohash(), 2 * (SCORE_LEVEL - self.level));
        (geohash << shift) as f64..((geohash + 1) << shift) as f64
    }

    fn geohash(self) -> u64 {
        let spread = |bits: u32| (0..32).fold(0_u64, |all, at| all | u64::from(bits >> at & 1) << (2 * at));
        spread(self.column) << 1 | spread(self.row)
    }
}

/// The column or row of a coordinate between `-max` and `max`.
fn index(degrees: f64, max: f64, level: u32) -> u32 {
    ((degrees + max) / (2.0 * max) * f64::from(1 << level)) as u32
}

/// The coordinates in a column or row.
fn span(index: u32, max: f64, level: u32) -> RangeInclusive<f64> {
    let edge = |index: f64| -max + index / f64::from(1 << level) * (2.0 * max);
    edge(index.into())..=edge(f64::from(index) + 1.0)
}
