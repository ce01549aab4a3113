//! Numbers for `INCRBYFLOAT` and `HINCRBYFLOAT`: mostly such that a small mistake in rounding changes a digit.

use super::grammar::Rng;
use bytes::Bytes;

fn digits(rng: &mut Rng, most: usize) -> String {
    let count = rng.below(most + 1);
    let digit = |_| char::from(b'0' + rng.below(10) as u8);
    (0..count).map(digit).collect()
}

/// `number / 2^18`, which has 18 digits after the point. The last one is a 5, so `%.17Lf` has to round a tie.
fn tie(number: u64) -> String {
    let fraction = u128::from(number & ((1 << 18) - 1)) * 5u128.pow(18);
    format!("{}.{fraction:018}", number >> 18)
}

fn number(rng: &mut Rng) -> String {
    let sign = rng.pick(&["", "", "-", "+"]);
    let unsigned = match rng.below(12) {
        0..4 => format!("{}.{}", digits(rng, 20), digits(rng, 25)),
        4 => tie(rng.next() >> rng.below(60) | 1),
        5 => {
            // A sum with a power of two from 2^62 to 2^66 can lie beside the middle of two neighbours.
            let near = (1u128 << (62 + rng.below(5))) + rng.below(5) as u128 - 2;
            let after = rng.pick(&[
                "",
                ".5",
                ".4999999999999999999999",
                ".5000000000000000000001",
            ]);
            format!("{near}{after}")
        }
        6..8 => {
            let exponent = rng.below(60) as i64 - 30;
            format!("{}.{}e{exponent}", digits(rng, 3), digits(rng, 20))
        }
        8 => {
            let exponent = rng.below(160) as i64 - 80;
            let (whole, fraction) = (rng.next() >> rng.below(64), rng.next());
            format!("0x{whole:x}.{fraction:x}p{exponent}")
        }
        9 => {
            let exponent = 4900 + rng.below(70);
            format!(
                "{}.{}E{}{exponent}",
                digits(rng, 2),
                digits(rng, 20),
                rng.pick(&["", "-"])
            )
        }
        10 => format!("0x{:X}", rng.next() >> rng.below(64)),
        _ => rng
            .pick(&[
                "inf",
                "Infinity",
                "nan",
                "0",
                "0x",
                "1e",
                ".",
                "1.2.3",
                "5 ",
                "1e999999999999",
                "0x.p1",
                "0xp",
                "1p3",
            ])
            .to_string(),
    };
    format!("{sign}{unsigned}")
}

/// Sets a string or a field to a number, or adds another number to it.
pub fn command(rng: &mut Rng) -> Vec<Bytes> {
    let name = rng.pick(&[
        "SET k",
        "INCRBYFLOAT k",
        "INCRBYFLOAT k",
        "HSET h f",
        "HINCRBYFLOAT h f",
        "HINCRBYFLOAT h f",
    ]);
    let words = name.split(' ').map(|word| Bytes::from(word.to_owned()));
    words.chain([number(rng).into()]).collect()
}
