//! Random commands on geospatial indexes: places that are near each other, far apart, or at the edges of the map.

use super::Rng;
use bytes::Bytes;

const KEYS: &[&str] = &["g", "g", "g", "g2"];
const UNITS: &[&str] = &["m", "km", "km", "KM", "ft", "mi", "mi"];
const RADII: &[&str] = &[
    "0", "1", "10", "100", "500", "2000", "7000.5", "30000", "1e6", "1e9",
];

/// A command, its name first.
pub fn command(rng: &mut Rng) -> Vec<Bytes> {
    let key = rng.pick(KEYS).to_owned();
    let mut words: Vec<String> = match rng.below(16) {
        0..5 => {
            let mut words = vec!["GEOADD".to_owned(), key];
            if rng.one_in(4) {
                words.push(rng.pick(&["NX", "xx", "CH", "GT"]).to_owned());
            }
            // Sometimes more than Redis or the model keeps together.
            let most = if rng.one_in(6) { 400 } else { 4 };
            for _ in 0..=rng.below(most) {
                words.extend(place(rng));
                words.push(member(rng));
            }
            words
        }
        5 => {
            let mut words = vec!["GEODIST".to_owned(), key, member(rng), member(rng)];
            words.extend(rng.one_in(2).then(|| unit(rng)));
            words
        }
        6 => vec!["GEOPOS".to_owned(), key, member(rng), member(rng)],
        7 => vec!["GEOHASH".to_owned(), key, member(rng), member(rng)],
        8 => vec!["ZREM".to_owned(), key, member(rng)],
        9 => {
            let name = rng.pick(&["GEORADIUS", "GEORADIUS_RO"]).to_owned();
            let [longitude, latitude] = place(rng);
            let mut words = vec![name, key, longitude, latitude, radius(rng), unit(rng)];
            options(rng, &mut words);
            words
        }
        10 => {
            let name = rng.pick(&["GEORADIUSBYMEMBER", "GEORADIUSBYMEMBER_RO"]);
            let mut words = vec![name.to_owned(), key, member(rng), radius(rng), unit(rng)];
            options(rng, &mut words);
            words
        }
        number => {
            let mut words = match number {
                11 => vec!["GEOSEARCHSTORE".to_owned(), "to".to_owned(), key],
                _ => vec!["GeoSearch".to_owned(), key],
            };
            match rng.below(3) {
                0 => words.extend(["FROMMEMBER".to_owned(), member(rng)]),
                _ => {
                    words.push("FROMLONLAT".to_owned());
                    words.extend(place(rng));
                }
            }
            match rng.below(2) {
                0 => words.extend(["BYRADIUS".to_owned(), radius(rng), unit(rng)]),
                _ => words.extend(["BYBOX".to_owned(), radius(rng), radius(rng), unit(rng)]),
            }
            options(rng, &mut words);
            words
        }
    };
    if rng.one_in(40) {
        words.truncate(1 + rng.below(words.len()));
    }
    words.into_iter().map(Bytes::from).collect()
}

fn options(rng: &mut Rng, words: &mut Vec<String>) {
    for _ in 0..rng.below(4) {
        let option = match rng.below(20) {
            0..4 => &["WITHDIST"][..],
            4..6 => &["WITHHASH"],
            6..8 => &["withcoord"],
            8..10 => &["ASC"],
            10..12 => &["DESC"],
            12 => &["COUNT", "2"],
            13 => &["COUNT", "30"],
            14 => &["COUNT", "3", "ANY"],
            15 => &["STORE", "to"],
            16 => &["STOREDIST"],
            17 => &["STOREDIST", "to"],
            18 => &["COUNT", "0"],
            _ => &["ANY"],
        };
        words.extend(option.iter().map(|word| (*word).to_owned()));
    }
}

fn member(rng: &mut Rng) -> String {
    let most = if rng.one_in(3) { 300 } else { 6 };
    format!("m{}", rng.below(most))
}

fn unit(rng: &mut Rng) -> String {
    let units = if rng.one_in(40) { &["foo", ""] } else { UNITS };
    rng.pick(units).to_owned()
}

fn radius(rng: &mut Rng) -> String {
    let radii = if rng.one_in(40) { &["-1", "x"] } else { RADII };
    rng.pick(radii).to_owned()
}

/// Longitude and latitude. Two places are hardly ever equally far from a third one.
fn place(rng: &mut Rng) -> [String; 2] {
    let mut fraction = || (rng.next() >> 11) as f64 / (1u64 << 53) as f64 * 2.0 - 1.0;
    let (east, north) = (fraction(), fraction());
    let (longitude, latitude) = match rng.below(8) {
        0..3 => (15.0 + east, 37.0 + north),
        3 => (-70.0 + 10.0 * east, -33.0 + 10.0 * north),
        4 => (179.0 + east, 80.0 + 5.0 * north),
        5 => (-179.0 + east, -80.0 + 5.0 * north),
        _ => (180.0 * east, 85.0 * north),
    };
    if rng.one_in(60) {
        let edge = rng.pick(&[
            "180",
            "-180",
            "0",
            "85.05112878",
            "-85.05112878",
            "181",
            "x",
            "nan",
        ]);
        return [edge.to_owned(), latitude.to_string()];
    }
    [longitude.to_string(), latitude.to_string()]
}
