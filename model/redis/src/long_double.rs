//! Floating-point numbers as `INCRBYFLOAT` computes them.
//!
//! Redis adds in C's `long double`, which on x86-64 is the 80-bit extended format. There, 0.1 + 0.2 is 0.3, while `f64`
//! would give 0.30000000000000004. `rustc_apfloat` computes the same on every machine, whatever its `long double` is.

use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round, Status, StatusAnd};

/// Texts of this many bytes or more are not numbers (Redis's `MAX_LONG_DOUBLE_CHARS`).
const TEXT_BYTES_MAX: usize = 5 * 1024;
/// Digits after the point.
const DECIMALS: usize = 17;

/// An 80-bit extended-precision number.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
pub(crate) struct LongDouble(X87DoubleExtended);

impl LongDouble {
    pub const ZERO: LongDouble = LongDouble(X87DoubleExtended::ZERO);

    /// Reads a number, or `inf`. `None` for anything else, `nan`, and numbers too large or too small for the format.
    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        let StatusAnd { status, value } = read::<X87DoubleExtended>(text)?;
        let is_lost = status.contains(Status::OVERFLOW)
            || status.contains(Status::UNDERFLOW) && value.is_zero();
        (!is_lost).then_some(LongDouble(value))
    }

    /// The greatest finite number.
    pub fn largest() -> LongDouble {
        LongDouble(X87DoubleExtended::largest())
    }

    pub fn negated(self) -> LongDouble {
        LongDouble(-self.0)
    }

    /// The rounded sum.
    pub fn add(self, other: LongDouble) -> LongDouble {
        LongDouble((self.0 + other.0).value)
    }

    /// Whether the number is infinite, as parsed or as a sum.
    pub fn is_infinite(self) -> bool {
        self.0.is_infinite()
    }

    /// Plain decimal notation, rounded to 17 digits after the point, without trailing zeros.
    /// `None` if the number is infinite, or the sum of two opposite infinities.
    pub fn to_decimal(self) -> Option<String> {
        if !self.0.is_finite() {
            return None;
        }
        // The sign, an exponent of 15 bits, and a mantissa of 64 bits, whose first one is written out.
        let bits = self.0.to_bits();
        let (mantissa, exponent) = (bits as u64, (bits >> 64 & 0x7FFF) as i32);
        let exponent = exponent - (16383 + 63);
        let digits = match u32::try_from(exponent) {
            Ok(exponent) => integer_digits(mantissa, exponent),
            Err(_) => fraction_digits(mantissa, exponent.unsigned_abs()),
        };
        Some(if self.0.is_negative() && digits != "0" {
            format!("-{digits}")
        } else {
            digits
        })
    }
}

/// Reads what C's `strtold` reads, without spaces and `nan`: decimal and hexadecimal numbers, with or without exponent,
/// and `inf`. `None` for anything else.
pub(crate) fn read<F: Float>(text: &[u8]) -> Option<StatusAnd<F>> {
    if text.len() >= TEXT_BYTES_MAX {
        return None;
    }
    let text = std::str::from_utf8(text).ok()?;
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let magnitude = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', digits @ ..] if !digits.iter().any(|b| matches!(b, b'p' | b'P')) => {
            F::from_str_r(&format!("{unsigned}p0"), Round::NearestTiesToEven)
        }
        // The library would also take an exponent without digits.
        [b'0'..=b'9' | b'.', ..]
            if unsigned.ends_with(|c: char| c == '.' || c.is_ascii_digit()) =>
        {
            F::from_str_r(unsigned, Round::NearestTiesToEven)
        }
        _ if unsigned.eq_ignore_ascii_case("inf") || unsigned.eq_ignore_ascii_case("infinity") => {
            Ok(Status::OK.and(F::INFINITY))
        }
        _ => return None,
    };
    let is_negative = text.starts_with('-');
    let signed = |value: F| if is_negative { -value } else { value };
    magnitude.ok().map(|magnitude| magnitude.map(signed))
}

/// The digits of `mantissa * 2^exponent`.
fn integer_digits(mantissa: u64, exponent: u32) -> String {
    const DIGITS_AT_ONCE: usize = 19;
    const GROUP: u128 = 10u128.pow(DIGITS_AT_ONCE as u32);
    // 64 bits each, the most significant first.
    let leading = u128::from(mantissa) << (exponent % 64);
    let mut words = vec![(leading >> 64) as u64, leading as u64];
    words.resize(2 + exponent as usize / 64, 0);
    let mut groups = Vec::new();
    while let Some(first) = words.iter().position(|word| *word != 0) {
        let mut remainder = 0;
        for word in &mut words[first..] {
            let dividend = remainder << 64 | u128::from(*word);
            (*word, remainder) = ((dividend / GROUP) as u64, dividend % GROUP);
        }
        groups.push(remainder);
    }
    let mut digits = groups.pop().unwrap_or(0).to_string();
    for group in groups.iter().rev() {
        digits.push_str(&format!("{group:0width$}", width = DIGITS_AT_ONCE));
    }
    digits
}

/// The digits of `mantissa / 2^shift`.
fn fraction_digits(mantissa: u64, shift: u32) -> String {
    // `scaled` has at most 64 + 57 bits, so less than a half is left from a shift of 128 on.
    let scaled = u128::from(mantissa) * 10u128.pow(DECIMALS as u32);
    let rounded = if shift >= 128 {
        0
    } else {
        let (kept, rest) = (scaled >> shift, scaled & ((1 << shift) - 1));
        let half = 1u128 << (shift - 1);
        kept + u128::from(rest > half || (rest == half && kept & 1 == 1))
    };
    let digits = format!("{rounded:0width$}", width = DECIMALS + 1);
    let (whole, decimals) = digits.split_at(digits.len() - DECIMALS);
    match decimals.trim_end_matches('0') {
        "" => whole.to_owned(),
        decimals => format!("{whole}.{decimals}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sum(a: &str, b: &str) -> Option<String> {
        let (a, b) = (
            LongDouble::parse(a.as_bytes())?,
            LongDouble::parse(b.as_bytes())?,
        );
        Some(a.add(b).to_decimal().unwrap_or("too large".to_owned()))
    }

    #[test]
    fn sums_are_those_of_redis() {
        for (a, b, expected) in [
            ("10.50", "0.1", "10.6"),
            ("10.6", "-5", "5.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0.1", "0.2", "0.3"),
            ("3", "1.1", "4.1"),
            ("1", "-1", "0"),
            ("-0", "-0", "0"),
            ("-1e-30", "0", "0"),
            ("1e-17", "0", "0.00000000000000001"),
            (".5", "5.", "5.5"),
            ("0x10", "0x.8p1", "17"),
            ("+1", "1E+1", "11"),
            ("1e20", "1", "100000000000000000000"),
            ("12345678901234567890", "0.5", "12345678901234567890"),
            ("9007199254740993", "0", "9007199254740993"),
            ("1e4000", "-1e4000", "0"),
            // Just below, at and above the middle between two neighbours.
            (
                "18446744073709551616",
                "-0.4999999999999999999",
                "18446744073709551616",
            ),
            ("18446744073709551616", "-0.5", "18446744073709551616"),
            (
                "18446744073709551616",
                "-0.5000000000000000001",
                "18446744073709551615",
            ),
            ("inf", "1", "too large"),
            ("1", "-Infinity", "too large"),
            ("1.1e4932", "1.1e4932", "too large"),
            ("inf", "-inf", "too large"),
            // A tie at the last digit that is shown goes to the even one.
            ("0.000003814697265625", "0", "0.00000381469726562"),
            ("0.000011444091796875", "0", "0.00001144409179688"),
            // The least number, and one that is rounded to it.
            ("3.6e-4951", "0x1p-16445", "0"),
        ] {
            assert_eq!(sum(a, b).as_deref(), Some(expected), "{a} + {b}");
        }
    }

    #[test]
    fn what_is_no_number_is_refused() {
        for text in [
            "", "-", "+", ".", "e5", "1e", "1e+", "1 ", " 1", "1.2.3", "abc", "nan", "-nan", "0x",
            "0x.p1", "1p3", "1e5000", "1e-5000", "--1", "1\0", "infinit", "1f", "0x1e+", "1,5",
        ] {
            assert!(LongDouble::parse(text.as_bytes()).is_none(), "{text:?}");
        }
        assert!(LongDouble::parse("1".repeat(TEXT_BYTES_MAX).as_bytes()).is_none());
        let long = format!("0.{}", "1".repeat(TEXT_BYTES_MAX - 3));
        assert_eq!(sum(&long, "0").unwrap(), "0.11111111111111111");
    }

    proptest! {
        #[test]
        fn any_text_is_a_number_or_refused(text in "[-+]?(0[xX])?[0-9a-fpE.+-]{0,12}") {
            if let Some(number) = LongDouble::parse(text.as_bytes()) {
                prop_assert!(number.to_decimal().is_some());
            }
        }

        #[test]
        fn integers_are_exact(a: i64, b: i64) {
            // Sums of 65 bits may round.
            let (a, b) = (a / 2, b / 2);
            prop_assert_eq!(sum(&a.to_string(), &b.to_string()).unwrap(), (a + b).to_string());
        }

        #[test]
        fn what_is_printed_reads_back_the_same(a in -1_000_000_000i64..1_000_000_000, scale in 0usize..12) {
            let digits = format!("{:0width$}", a.abs(), width = scale + 1);
            let (whole, decimals) = digits.split_at(digits.len() - scale);
            let sign = if a < 0 { "-" } else { "" };
            let text = format!("{sign}{whole}.{decimals}");
            let printed = sum(&text, "0").unwrap();
            // In units of 10^-17, as near as 64 bits of mantissa can come.
            let (whole, decimals) = printed.split_once('.').unwrap_or((&printed, ""));
            let units: i128 = format!("{whole}{decimals:0<DECIMALS$}").parse().unwrap();
            let exact = i128::from(a) * 10i128.pow((DECIMALS - scale) as u32);
            prop_assert!((units - exact).abs() <= (exact.abs() >> 64) + 1, "{} {}", text, printed);
            prop_assert_eq!(sum(&printed, "0").unwrap(), printed);
        }

        #[test]
        fn doubles_survive(mantissa in 1.0f64..2.0, exponent in 52i32..1023) {
            let value = mantissa * 2f64.powi(exponent);
            // The shortest digits may lie so close to the middle between two doubles that
            // rounding twice, to 64 bits and then to 53, ends at the other one.
            let printed = sum(&format!("{value:.20e}"), "0").unwrap();
            prop_assert_eq!(printed.parse::<f64>().unwrap(), value);
        }
    }
}
