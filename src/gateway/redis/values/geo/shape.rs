//! The area of a search on a spherical Earth, and the grid cells that cover it.
//!
//! The cells and their order are those that Redis examines, because they determine the order of unsorted results.

use super::grid::{Cell, Position, SCORE_LEVEL};

/// The radius that Redis assumes.
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Half the width of the Web Mercator projection.
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
const RADIANS_PER_DEGREE: f64 = std::f64::consts::PI / 180.0;
/// The steps to the east and to the north from the central cell.
const NEIGHBORS: [(i32, i32); 8] = [(0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

/// An area around a center, in meters.
#[derive(Clone, Copy)]
pub enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// The great-circle distance in meters, by the haversine formula.
pub fn distance(from: Position, to: Position) -> f64 {
    let (from_latitude, to_latitude) = (from.latitude * RADIANS_PER_DEGREE, to.latitude * RADIANS_PER_DEGREE);
    let across = ((to.longitude * RADIANS_PER_DEGREE - from.longitude * RADIANS_PER_DEGREE) / 2.0).sin();
    if across == 0.0 {
        return EARTH_RADIUS_METERS * (to_latitude - from_latitude).abs();
    }
    let along = ((to_latitude - from_latitude) / 2.0).sin();
    let haversine = along * along + from_latitude.cos() * to_latitude.cos() * across * across;
    // Rounding can exceed 1 for antipodes, which would give NaN.
    2.0 * EARTH_RADIUS_METERS * haversine.min(1.0).sqrt().asin()
}

impl Shape {
    /// The distance of a position from the center, if the position is in the shape.
    pub fn distance_within(self, center: Position, position: Position) -> Option<f64> {
        let meters = distance(center, position);
        let is_within = match self {
            Shape::Circle { radius } => meters <= radius,
            Shape::Box { width, height } => {
                let corner = Position { longitude: center.longitude, latitude: position.latitude };
                distance(corner, center) <= height / 2.0 && distance(position, corner) <= width / 2.0
            }
        };
        is_within.then_some(meters)
    }

    /// The cell of the center, followed by those of its eight neighbors that the shape may reach into.
    pub fn cells(self, center: Position) -> Vec<Cell> {
        let (half_width, half_height, radius) = match self {
            Shape::Circle { radius } => (radius, radius, radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0, (width / 2.0).hypot(height / 2.0)),
        };
        let latitude_reach = half_height / EARTH_RADIUS_METERS / RADIANS_PER_DEGREE;
        // The shape spans the most degrees of longitude on the side that is closer to a pole.
        let widest_at = (center.latitude.abs() + latitude_reach) * RADIANS_PER_DEGREE;
        let longitude_reach = half_width / EARTH_RADIUS_METERS / widest_at.cos() / RADIANS_PER_DEGREE;
        let extends_beyond = |cell: Cell, east: i32, north: i32| {
            (east >= 0 || *cell.longitudes().start() > center.longitude - longitude_reach)
                && (east <= 0 || *cell.longitudes().end() < center.longitude + longitude_reach)
                && (north >= 0 || *cell.latitudes().start() > center.latitude - latitude_reach)
                && (north <= 0 || *cell.latitudes().end() < center.latitude + latitude_reach)
        };
        let mut level = level_for(radius, center.latitude);
        let estimate = Cell::containing(center, level);
        let is_too_fine = NEIGHBORS[..4]
            .iter()
            .any(|(east, north)| extends_beyond(estimate.moved(*east, *north), *east, *north));
        if is_too_fine && level > 1 {
            level -= 1;
        }
        let central = Cell::containing(center, level);
        let mut cells = vec![central];
        for (east, north) in NEIGHBORS {
            let neighbor = central.moved(east, north);
            if (level == 1 || extends_beyond(central, east, north)) && !cells.contains(&neighbor) {
                cells.push(neighbor);
            }
        }
        cells
    }
}

/// Estimates the finest level at which three cells span a circle. Cells get narrower toward the poles.
fn level_for(radius: f64, latitude: f64) -> u32 {
    if radius == 0.0 {
        return SCORE_LEVEL;
    }
    let doublings =
        (0..64).take_while(|times| radius * 2_f64.powi(*times) < HALF_EQUATOR_METERS).count() as u32;
    let coarser_by = 1 + u32::from(latitude.abs() > 66.0) + u32::from(latitude.abs() > 80.0);
    doublings.saturating_sub(coarser_by).clamp(1, SCORE_LEVEL)
}
