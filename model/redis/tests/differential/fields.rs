//! Fields of hashes that expire. Each time is long past or far ahead, so that the two clocks don't matter.

use super::grammar::Rng;
use bytes::Bytes;

/// In milliseconds.
const MOMENTS: &[&str] = &[
    "33177117420000",
    "33177117420000",
    "33177117421499",
    "66354234840500",
    "1",
    "0",
    "-1",
    "x",
    "70368744177664",
];
/// Some have the names of options.
const FIELDS: &[&str] = &["a", "a", "b", "c", "ex", "persist"];

/// Whether a command has the word `FIELDS`. Redis orders the fields of a hash by their expiry then.
pub fn names_fields(command: &[Bytes]) -> bool {
    command.iter().any(|word| word == "FIELDS")
}

/// `FIELDS`, a count, and so many fields, each followed by `value`.
fn fields(rng: &mut Rng, value: &str) -> String {
    let count = 1 + rng.below(3);
    let each = (0..count).map(|_| format!(" {}{value}", rng.pick(FIELDS)));
    format!("FIELDS {count}{}", each.collect::<String>())
}

fn line(rng: &mut Rng) -> String {
    let key = rng.pick(&["h", "h", "h", "h", "g", "string"]);
    let (field, moment) = (rng.pick(FIELDS), rng.pick(MOMENTS));
    let (names, pairs) = (fields(rng, ""), fields(rng, " 1"));
    let condition = rng.pick(&["", "", "NX ", "XX ", "GT ", "LT "]);
    let exist = rng.pick(&["", "", "FNX ", "FXX "]);
    match rng.below(27) {
        0..3 => format!("HSET {key} {field} 5 {} 6", rng.pick(FIELDS)),
        3..7 => format!("HPEXPIREAT {key} {moment} {condition}{names}"),
        7 => format!("HEXPIREAT {key} 33177117421 {condition}{names}"),
        8 => format!("HEXPIRE {key} 0 {condition}{names}"),
        9..12 => format!("HPEXPIRETIME {key} {names}"),
        12 => format!("HEXPIRETIME {key} {names}"),
        13 => format!("HPERSIST {key} {names}"),
        14 => format!("HGETDEL {key} {names}"),
        15 => format!("HGETEX {key} {}{names}", rng.pick(&["", "PERSIST "])),
        16 => format!("HGETEX {key} PXAT {moment} {names}"),
        17 => format!("HSETEX {key} {exist}{}{pairs}", rng.pick(&["", "KEEPTTL "])),
        18 | 19 => format!("HSETEX {key} {exist}PXAT {moment} {pairs}"),
        20 => format!(
            "{} {key} {field} 1",
            rng.pick(&["HINCRBY", "HINCRBYFLOAT", "HSETNX"])
        ),
        21 => format!("HDEL {key} {field}"),
        // Options behind the fields.
        23 => format!(
            "HPEXPIREAT {key} 33177117421000 {names} {}",
            rng.pick(&["NX", "XX", "GT"])
        ),
        24 => format!("HSETEX {key} {pairs} {exist}PXAT 33177117420000"),
        25 => format!("HGETEX {key} {names} {}", rng.pick(&["PERSIST", "PXAT 1"])),
        22 => format!("HSCAN {key} 0 NOVALUES"),
        _ => rng
            .pick(&["COPY h g REPLACE", "RENAME g h", "SET string x", "HLEN h"])
            .to_owned(),
    }
}

/// A command on hashes.
pub fn command(rng: &mut Rng) -> Vec<Bytes> {
    let line = line(rng);
    line.split(' ').map(|word| word.to_owned().into()).collect()
}
