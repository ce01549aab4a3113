//! Places on Earth as numbers that sort: the scores of a geospatial index.
//!
//! The world is halved 26 times from west to east, and 26 times from south to north. Each halving gives a bit, and the
//! bits alternate, longitude first. So places in the same *cell* have scores that begin with the same bits, and a
//! cell is a range of scores. The idea is G. M. Morton's (1966); the bounds and numbers are those of Redis.
//!
//! A place exactly on the eastern or northern bound is one cell beyond the last one, as in Redis.

use std::f64::consts::PI;
use std::ops::Range;

/// Halvings of each coordinate.
const STEPS: u32 = 26;
const LONGITUDE_MAX: f64 = 180.0;
/// Where the square map of the web ends (EPSG:3857).
const LATITUDE_MAX: f64 = 85.05112878;
/// Where the cells of a standard geohash end.
const POLE: f64 = 90.0;
const EARTH_RADIUS_METERS: f64 = 6372797.560856;
/// Half of the equator, as the square map of the web has it.
const MAP_HALF_METERS: f64 = 20037726.37;

/// A place, in degrees.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct GeoPoint {
    pub longitude: f64,
    pub latitude: f64,
}

/// The area that is searched around a place, in meters.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum GeoShape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// A rectangle of the map: column and row, counted from the south-west, after so many halvings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct GeohashCell {
    steps: u32,
    column: u32,
    row: u32,
}

impl GeoPoint {
    /// `None` outside the bounds of the map.
    pub fn new(longitude: f64, latitude: f64) -> Option<Self> {
        let inside = longitude.abs() <= LONGITUDE_MAX && latitude.abs() <= LATITUDE_MAX;
        inside.then_some(GeoPoint {
            longitude,
            latitude,
        })
    }

    /// The score of a member at this place.
    pub fn score(self) -> f64 {
        GeohashCell::at(self, STEPS, LATITUDE_MAX).scores().start
    }

    /// The middle of the smallest cell with this score. Any number gives some place, as in Redis.
    pub fn of_score(score: f64) -> Self {
        let bits = match score {
            0.0.. if score >= 2f64.powi(64) => 0,
            0.0.. => score as u64,
            _ => score as i64 as u64,
        };
        let cell = GeohashCell {
            steps: STEPS,
            column: gather(bits >> 1),
            row: gather(bits),
        };
        let middle =
            |range: Range<f64>, max: f64| ((range.start + range.end) / 2.0).clamp(-max, max);
        GeoPoint {
            longitude: middle(cell.longitudes(), LONGITUDE_MAX),
            latitude: middle(cell.latitudes(), LATITUDE_MAX),
        }
    }

    /// The standard geohash of 11 characters. As in Redis the last one is always 0, since the score has no more bits.
    pub fn geohash(self) -> String {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = GeohashCell::at(self, STEPS, POLE).bits();
        let letter = |index: u32| char::from(LETTERS[(bits >> (47 - 5 * index)) as usize & 31]);
        (0..10).map(letter).chain(['0']).collect()
    }

    /// Meters between two places, on a sphere (the haversine formula).
    pub fn distance(self, other: GeoPoint) -> f64 {
        let half = |from: f64, to: f64| ((to.to_radians() - from.to_radians()) / 2.0).sin();
        let across = half(self.longitude, other.longitude);
        if across == 0.0 {
            return north_south(self, other);
        }
        let along = half(self.latitude, other.latitude);
        let cosines = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        let square = along * along + cosines * across * across;
        2.0 * EARTH_RADIUS_METERS * square.sqrt().asin()
    }
}

/// Radians as degrees, rounded as Redis rounds them.
fn degrees(radians: f64) -> f64 {
    radians / (PI / 180.0)
}

/// Meters between the latitudes of two places.
fn north_south(one: GeoPoint, other: GeoPoint) -> f64 {
    let angle = other.latitude.to_radians() - one.latitude.to_radians();
    EARTH_RADIUS_METERS * angle.abs()
}

impl GeoShape {
    /// The distance of a place from the middle of the shape, if the shape covers it.
    pub fn distance_within(self, middle: GeoPoint, place: GeoPoint) -> Option<f64> {
        match self {
            GeoShape::Circle { radius } => {
                Some(middle.distance(place)).filter(|distance| *distance <= radius)
            }
            GeoShape::Box { width, height } => {
                // Width is measured at the latitude of the place.
                let beside = GeoPoint {
                    longitude: middle.longitude,
                    ..place
                };
                let covers = north_south(place, middle) <= height / 2.0
                    && place.distance(beside) <= width / 2.0;
                covers.then(|| middle.distance(place))
            }
        }
    }

    /// The ranges of scores to search, at most nine: the cell around the middle, and those of its neighbours that the
    /// shape may reach. Cells are about as large as the shape, so the search visits little else.
    pub fn scores(self, middle: GeoPoint) -> Vec<Range<f64>> {
        self.scores_within(middle, self.bounds(middle))
    }

    /// As [`scores`](Self::scores), for the part of the shape within these degrees of longitude and latitude.
    pub fn scores_within(
        self,
        middle: GeoPoint,
        (longitudes, latitudes): (Range<f64>, Range<f64>),
    ) -> Vec<Range<f64>> {
        let mut cell = GeohashCell::at(middle, self.steps(middle.latitude), LATITUDE_MAX);
        let too_small = cell.beside(0, 1).latitudes().end < latitudes.end
            || cell.beside(0, -1).latitudes().start > latitudes.start
            || cell.beside(1, 0).longitudes().end < longitudes.end
            || cell.beside(-1, 0).longitudes().start > longitudes.start;
        if too_small && cell.steps > 1 {
            cell = GeohashCell::at(middle, cell.steps - 1, LATITUDE_MAX);
        }
        // Of four cells or fewer, none is left out: the shape may reach around the world.
        let all = cell.steps < 2;
        let (own_longitudes, own_latitudes) = (cell.longitudes(), cell.latitudes());
        let reached = |(east, north): &(i32, i32)| {
            all || !(*north < 0 && own_latitudes.start < latitudes.start
                || *north > 0 && own_latitudes.end > latitudes.end
                || *east < 0 && own_longitudes.start < longitudes.start
                || *east > 0 && own_longitudes.end > longitudes.end)
        };
        // The order is that of Redis, because it shows in replies that are not sorted.
        const AROUND: [(i32, i32); 9] = [
            (0, 0),
            (0, 1),
            (0, -1),
            (1, 0),
            (-1, 0),
            (1, 1),
            (-1, 1),
            (1, -1),
            (-1, -1),
        ];
        let around = AROUND.iter().filter(|place| reached(place));
        let mut cells: Vec<GeohashCell> = around
            .map(|(east, north)| cell.beside(*east, *north))
            .collect();
        // In a world of two columns, the eastern neighbour is the western one, too.
        cells.dedup();
        cells.into_iter().map(GeohashCell::scores).collect()
    }

    /// Degrees of longitude and latitude that the shape reaches.
    fn bounds(self, middle: GeoPoint) -> (Range<f64>, Range<f64>) {
        let (east, north) = match self {
            GeoShape::Circle { radius } => (radius, radius),
            GeoShape::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let latitude = degrees(north / EARTH_RADIUS_METERS);
        // Degrees of longitude are shortest on the side of the nearer pole, so the shape covers most of them there.
        let widest = if middle.latitude < 0.0 {
            middle.latitude - latitude
        } else {
            middle.latitude + latitude
        };
        let longitude = degrees(east / EARTH_RADIUS_METERS / widest.to_radians().cos());
        (
            middle.longitude - longitude..middle.longitude + longitude,
            middle.latitude - latitude..middle.latitude + latitude,
        )
    }

    /// Halvings after which a cell and its neighbours cover the shape.
    fn steps(self, latitude: f64) -> u32 {
        let mut reach = match self {
            GeoShape::Circle { radius } => radius,
            GeoShape::Box { width, height } => (width / 2.0).hypot(height / 2.0),
        };
        if reach == 0.0 {
            return STEPS;
        }
        let mut steps = 1;
        while reach < MAP_HALF_METERS {
            reach *= 2.0;
            steps += 1;
        }
        // One halving less than would do, two near the poles, where cells are narrow.
        steps -= 2 + i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
        steps.clamp(1, STEPS as i32) as u32
    }
}

impl GeohashCell {
    /// The cell around a place, if latitudes go from `-latitude_max` to `latitude_max`.
    fn at(place: GeoPoint, steps: u32, latitude_max: f64) -> Self {
        let index = |degrees: f64, max: f64| {
            let offset = (degrees + max) / (max + max);
            (offset * f64::from(1u32 << steps)) as u32
        };
        GeohashCell {
            steps,
            column: index(place.longitude, LONGITUDE_MAX),
            row: index(place.latitude, latitude_max),
        }
    }

    /// A neighbour, around the world if necessary.
    fn beside(self, east: i32, north: i32) -> Self {
        let moved = |index: u32, by: i32| match by {
            0 => index,
            by => index.wrapping_add_signed(by) & ((1 << self.steps) - 1),
        };
        GeohashCell {
            steps: self.steps,
            column: moved(self.column, east),
            row: moved(self.row, north),
        }
    }

    fn longitudes(self) -> Range<f64> {
        self.degrees(self.column, LONGITUDE_MAX)
    }

    fn latitudes(self) -> Range<f64> {
        self.degrees(self.row, LATITUDE_MAX)
    }

    fn degrees(self, index: u32, max: f64) -> Range<f64> {
        let edge = |index: f64| -max + index / f64::from(1u32 << self.steps) * (max + max);
        edge(f64::from(index))..edge(f64::from(index) + 1.0)
    }

    fn bits(self) -> u64 {
        spread(self.column) << 1 | spread(self.row)
    }

    /// The scores of all places in the cell.
    fn scores(self) -> Range<f64> {
        let below = 2 * (STEPS - self.steps);
        let bits = self.bits();
        (bits << below) as f64..((bits + 1) << below) as f64
    }
}

/// The bits of a number in every second place, from the lowest on.
fn spread(number: u32) -> u64 {
    let mut bits = u64::from(number);
    for (shift, mask) in [
        (16, 0x0000_FFFF_0000_FFFF),
        (8, 0x00FF_00FF_00FF_00FF),
        (4, 0x0F0F_0F0F_0F0F_0F0F),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

/// Every second bit of a number: the opposite of [`spread`].
fn gather(bits: u64) -> u32 {
    (0..32).fold(0, |sum, at| sum | ((bits >> (2 * at)) as u32 & 1) << at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn place(longitude: f64, latitude: f64) -> GeoPoint {
        GeoPoint::new(longitude, latitude).expect("on the map")
    }

    /// The expected values are replies of Redis 7.2.
    #[test]
    fn scores_and_geohashes_are_those_of_redis() {
        for (longitude, latitude, score, geohash) in [
            (15.087269, 37.502669, 3479447370796909.0, "sqdtr74hyu0"),
            (13.361389, 38.115556, 3479099956230698.0, "sqc8b49rny0"),
            (0.0, 85.05112878, 6755399441055744.0, "up05b5048p0"),
            (180.0, 0.0, 10133099161583616.0, "80000000000"),
        ] {
            let place = place(longitude, latitude);
            assert_eq!(place.score(), score);
            assert_eq!(GeoPoint::of_score(score).geohash(), geohash);
        }
    }

    #[test]
    fn a_search_visits_little_more_than_its_shape() {
        // In the middle of Europe, cells of one step less than 10 km / 20037 km.
        let middle = place(15.0, 47.0);
        let scores = GeoShape::Circle { radius: 10_000.0 }.scores(middle);
        let share: f64 = scores.iter().map(|range| range.end - range.start).sum();
        assert!(share / 2f64.powi(52) < 1e-4, "{scores:?}");
        assert!(scores.len() <= 4, "{scores:?}");
    }

    proptest! {
        #[test]
        fn bits_are_spread_and_gathered(number: u32) {
            prop_assert_eq!(gather(spread(number)), number);
        }

        /// Away from the poles, and from the line where longitudes begin again, where Redis misses some places.
        #[test]
        fn a_search_finds_all_that_its_shape_covers(
            (longitude, latitude) in (-100.0..100.0, -60.0..60.0),
            (east, north) in (-1.0..1.0, -1.0..1.0),
            exponent in 0.0..6.0,
            is_circle: bool,
        ) {
            let size = 10f64.powf(exponent);
            let middle = place(longitude, latitude);
            let degrees = size / 111_000.0;
            let other = place(longitude + east * degrees, latitude + north * degrees);
            let shape = if is_circle {
                GeoShape::Circle { radius: size }
            } else {
                GeoShape::Box { width: size, height: 2.0 * size }
            };
            let found = GeoPoint::of_score(other.score());
            if shape.distance_within(middle, found).is_some() {
                let scores = shape.scores(middle);
                prop_assert!(scores.iter().any(|range| range.contains(&other.score())));
            }
        }
    }
}
