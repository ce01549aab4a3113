//! The polygons of Valkey's `GEOSEARCH … BYPOLYGON`.
//!
//! Edges are straight lines on a map of longitudes and latitudes. So no polygon crosses the 180th meridian.

use super::geohash::{GeoPoint, GeoShape};
use std::ops::Range;

/// At least three vertices. An edge leads from the last one to the first.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Polygon(pub Vec<GeoPoint>);

impl Polygon {
    /// The mean of the vertices on the sphere. Distances are measured from here.
    pub fn middle(&self) -> GeoPoint {
        let (mut x, mut y, mut z) = (0.0, 0.0, 0.0);
        for vertex in &self.0 {
            let (east, north) = (vertex.longitude.to_radians(), vertex.latitude.to_radians());
            x += north.cos() * east.cos();
            y += north.cos() * east.sin();
            z += north.sin();
        }
        GeoPoint {
            longitude: f64::atan2(y, x).to_degrees(),
            latitude: f64::atan2(z, f64::hypot(x, y)).to_degrees(),
        }
    }

    /// The even-odd rule: a place is inside if a ray from it to the east crosses an odd number of edges.
    pub fn covers(&self, place: GeoPoint) -> bool {
        let crosses = |(a, b): &(&GeoPoint, &GeoPoint)| {
            let share = (place.latitude - a.latitude) / (b.latitude - a.latitude);
            (a.latitude > place.latitude) != (b.latitude > place.latitude)
                && place.longitude < a.longitude + share * (b.longitude - a.longitude)
        };
        let edges = self.0.iter().zip(self.0.iter().cycle().skip(1));
        edges.filter(crosses).count() % 2 == 1
    }

    /// The ranges of scores to search: those of a circle around the polygon's bounding box.
    pub fn scores(&self) -> Vec<Range<f64>> {
        let extent = |degrees: fn(&GeoPoint) -> f64| {
            let all = self.0.iter().map(degrees);
            all.clone().fold(f64::MAX, f64::min)..all.fold(f64::MIN, f64::max)
        };
        let (longitudes, latitudes) = (extent(|p| p.longitude), extent(|p| p.latitude));
        let (middle, mut radius) = (self.middle(), 0.0);
        for longitude in [longitudes.start, longitudes.end] {
            for latitude in [latitudes.start, latitudes.end] {
                let corner = GeoPoint {
                    longitude,
                    latitude,
                };
                radius = middle.distance(corner).max(radius);
            }
        }
        GeoShape::Circle { radius }.scores_within(middle, (longitudes, latitudes))
    }
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;

    /// The expected replies are those of Valkey 9.1.
    #[test]
    fn replies_are_those_of_valkey() {
        let mut keyspace = Keyspace::new();
        keyspace.run("GEOADD g 1 1 a 2 2 b 3 1 c 10 10 d 1.5 1.2 e 179 0 w -179 0 x");
        let few = "-ERR GEOSEARCH BYPOLYGON must have at least 3 vertices ";
        let syntax = "-ERR syntax error ";
        for (options, expected) in [
            (
                "BYPOLYGON 3 0 0 5 0 2 4 WITHDIST",
                "*4 *2 $1 a $11 152870.4378 *2 $1 e $10 93874.0388 *2 $1 b $10 82842.8007 *2 $1 c $10 82903.6157 ",
            ),
            (
                "BYPOLYGON 4 0 0 20 0 20 20 0 20 WITHDIST DESC COUNT 2",
                "*2 *2 $1 a $12 1423525.1588 *2 $1 e $12 1369095.9286 ",
            ),
            ("BYPOLYGON 3 0 0 5 0 2 1.5", "*1 $1 c "),
            ("BYPOLYGON 4 170 -5 -170 -5 -170 5 170 5", "*0 "),
            ("BYPOLYGON 2 0 0 5 0", few),
            ("BYPOLYGON 4 0 0 5 0 2 4", few),
            (
                "BYPOLYGON x 0 0 5 0 2 4",
                "-ERR invalid number of vertices ",
            ),
            ("FROMLONLAT 1 1 BYPOLYGON 3 0 0 5 0 2 4", syntax),
            ("BYPOLYGON 3 0 0 5 0 2 4 FROMMEMBER a", syntax),
            ("BYPOLYGON 3 0 0 5 0 2 4 BYRADIUS 1 m", syntax),
            ("BYRADIUS 1 m BYPOLYGON 3 0 0 5 0 2 4", syntax),
        ] {
            let line = format!("GEOSEARCH g {options}");
            assert_eq!(keyspace.run(&line), expected, "{line}");
        }
        let stored = keyspace.run("GEOSEARCHSTORE d g BYPOLYGON 3 0 0 5 0 2 4 STOREDIST");
        assert_eq!(stored, ":4 ");
        assert_eq!(keyspace.run("ZRANGE d 0 -1"), "*4 $1 b $1 c $1 e $1 a ");
    }
}
