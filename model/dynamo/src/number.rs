//! Numbers with 38 exact decimal digits, as DynamoDB has them.
//!
//! A number is `± coefficient × 10^exponent`. Invariants:
//! - The coefficient has at most [`DIGITS_MAX`] digits and no trailing zero. Zero is `0 × 10^0` and not negative.
//!   Equal numbers are therefore equal values.
//! - The magnitude is zero or within 1E-130 … 9.99…E+125 ("Data types: Number", Amazon DynamoDB Developer Guide).

use std::cmp::Ordering;
use std::fmt;

/// Significant digits of a number.
pub const DIGITS_MAX: u32 = 38;
/// Decimal exponent of the first digit of the greatest number.
const MAGNITUDE_MAX: i32 = 125;
/// Decimal exponent of the first digit of the least positive number.
const MAGNITUDE_MIN: i32 = -130;

/// A decimal number with up to 38 exact digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Number {
    negative: bool,
    coefficient: u128,
    exponent: i16,
}

/// Why a text or a sum is not a valid number. The words are DynamoDB's.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NumberError {
    /// The text is not a decimal number.
    #[error("The parameter cannot be converted to a numeric value: {0}")]
    Syntax(String),
    /// More than 38 significant digits.
    #[error("Attempting to store more than 38 significant digits in a Number")]
    Precision,
    /// 1E+126 or more.
    #[error(
        "Number overflow. Attempting to store a number with magnitude larger than supported range"
    )]
    Overflow,
    /// Below 1E-130, and not zero.
    #[error(
        "Number underflow. Attempting to store a number with magnitude smaller than supported range"
    )]
    Underflow,
}

impl Number {
    /// Zero.
    pub const ZERO: Number = Number {
        negative: false,
        coefficient: 0,
        exponent: 0,
    };

    /// Reads `[+-]digits[.digits][e[+-]digits]`.
    pub fn parse(text: &str) -> Result<Number, NumberError> {
        let syntax = || NumberError::Syntax(text.to_owned());
        let (negative, rest) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            _ => (false, text),
        };
        // With an exponent beyond 64 bits the text is not a number, as in DynamoDB.
        let (mantissa, power) = match rest.find(['e', 'E']) {
            Some(at) => (
                &rest[..at],
                rest[at + 1..].parse::<i64>().map_err(|_| syntax())?,
            ),
            None => (rest, 0),
        };
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = || whole.bytes().chain(fraction.bytes());
        if digits().next().is_none() || !digits().all(|b| b.is_ascii_digit()) {
            return Err(syntax());
        }
        let digits: Vec<u8> = digits().map(|b| b - b'0').collect();
        let exponent = power.saturating_sub(fraction.len() as i64);
        if digits.iter().all(|digit| *digit == 0) {
            // DynamoDB also checks the exponent of a zero.
            return match exponent {
                _ if exponent > i64::from(MAGNITUDE_MAX) => Err(NumberError::Overflow),
                _ if exponent < i64::from(MAGNITUDE_MIN) => Err(NumberError::Underflow),
                _ => Ok(Number::ZERO),
            };
        }
        Number::normal(negative, &digits, exponent)
    }

    /// `±digits × 10^exponent`, most significant digit first.
    fn normal(negative: bool, digits: &[u8], exponent: i64) -> Result<Number, NumberError> {
        let Some(first) = digits.iter().position(|d| *d != 0) else {
            return Ok(Number::ZERO);
        };
        let last = digits.iter().rposition(|d| *d != 0).unwrap_or(first);
        let significant = &digits[first..=last];
        let magnitude = exponent.saturating_add((digits.len() - 1 - first) as i64);
        if magnitude > i64::from(MAGNITUDE_MAX) {
            return Err(NumberError::Overflow);
        }
        if magnitude < i64::from(MAGNITUDE_MIN) {
            return Err(NumberError::Underflow);
        }
        if significant.len() > DIGITS_MAX as usize {
            return Err(NumberError::Precision);
        }
        let coefficient = significant
            .iter()
            .fold(0u128, |sum, d| sum * 10 + u128::from(*d));
        let exponent = magnitude - (significant.len() as i64 - 1);
        Ok(Number {
            negative,
            coefficient,
            exponent: exponent as i16,
        })
    }

    /// Whether it is zero.
    pub fn is_zero(&self) -> bool {
        self.coefficient == 0
    }

    /// Decimal exponent of the first digit; only for numbers other than zero.
    fn magnitude(&self) -> i32 {
        i32::from(self.exponent) + self.length() as i32 - 1
    }

    /// The number of the coefficient's digits; only for numbers other than zero.
    fn length(&self) -> u32 {
        // Arithmetic of 128 bits is slow, and rarely needed.
        1 + u64::try_from(self.coefficient).map_or_else(|_| self.coefficient.ilog10(), u64::ilog10)
    }

    /// Bytes that DynamoDB counts for it: about one per two significant digits, plus one ("Item
    /// sizes and formats", Amazon DynamoDB Developer Guide).
    pub fn size(&self) -> usize {
        if self.is_zero() {
            return 1;
        }
        // Pairs of digits are counted from the decimal point.
        let length = self.length() as usize;
        let odd = usize::from(self.exponent.rem_euclid(2) == 1);
        (length + odd).div_ceil(2) + 1 + usize::from(self.negative)
    }

    /// The number with the opposite sign.
    pub fn negate(self) -> Number {
        Number {
            negative: !self.negative && !self.is_zero(),
            ..self
        }
    }

    /// The exact sum, or why it is not a valid number.
    pub fn plus(self, other: Number) -> Result<Number, NumberError> {
        if self.is_zero() {
            return Ok(other);
        }
        if other.is_zero() {
            return Ok(self);
        }
        let exponent = self.exponent.min(other.exponent);
        let aligned = |n: &Number| {
            let mut digits = digits_of(n.coefficient);
            digits.resize(digits.len() + (n.exponent - exponent) as usize, 0);
            digits
        };
        let (a, b) = (aligned(&self), aligned(&other));
        if self.negative == other.negative {
            return Number::normal(self.negative, &sum(&a, &b), i64::from(exponent));
        }
        let (greater, lesser, negative) = if (a.len(), &a) < (b.len(), &b) {
            (b, a, other.negative)
        } else {
            (a, b, self.negative)
        };
        Number::normal(negative, &difference(&greater, &lesser), exponent.into())
    }

    /// Appends an encoding that sorts as numbers do, and is never a prefix of another one. It
    /// begins with a class byte: 0 negative, 1 zero, 2 positive. A positive number continues with
    /// the exponent of the first digit + 0x4000 as two bytes, the digits in pairs + 1, and a zero
    /// byte. A negative number continues with the same bytes, all bits flipped.
    pub fn encode_ordered(&self, out: &mut Vec<u8>) {
        if self.is_zero() {
            return out.push(1);
        }
        out.push(if self.negative { 0 } else { 2 });
        let body = out.len();
        out.extend(((self.magnitude() + 0x4000) as u16).to_be_bytes());
        for pair in digits_of(self.coefficient).chunks(2) {
            out.push(pair[0] * 10 + pair.get(1).unwrap_or(&0) + 1);
        }
        out.push(0);
        if self.negative {
            out[body..].iter_mut().for_each(|byte| *byte = !*byte);
        }
    }

    /// Reads what [`encode_ordered`](Self::encode_ordered) wrote; returns the number and the length of its encoding.
    pub fn decode_ordered(bytes: &[u8]) -> Option<(Number, usize)> {
        let flip = match bytes.first()? {
            1 => return Some((Number::ZERO, 1)),
            0 => 0xff,
            2 => 0,
            _ => return None,
        };
        let at = |i: usize| bytes.get(i).map(|b| b ^ flip);
        let magnitude = i64::from(u16::from_be_bytes([at(1)?, at(2)?])) - 0x4000;
        let mut digits = Vec::new();
        let mut length = 3;
        loop {
            match at(length)? {
                0 => break,
                pair if pair <= 100 => digits.extend([(pair - 1) / 10, (pair - 1) % 10]),
                _ => return None,
            }
            length += 1;
        }
        let exponent = magnitude - (digits.len() as i64 - 1);
        let number = Number::normal(flip != 0, &digits, exponent).ok()?;
        (!number.is_zero()).then_some((number, length + 1))
    }

    /// Appends the number without an exponent, as DynamoDB answers: `100`, not `1E2`.
    pub fn write(&self, out: &mut Vec<u8>) {
        if self.negative {
            out.push(b'-');
        }
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(self.coefficient).as_bytes();
        let places = usize::from(self.exponent.unsigned_abs());
        if self.exponent >= 0 {
            out.extend_from_slice(digits);
            return out.resize(out.len() + places, b'0');
        }
        let (whole, fraction) = digits.split_at(digits.len().saturating_sub(places));
        out.extend_from_slice(if whole.is_empty() { b"0" } else { whole });
        out.push(b'.');
        out.resize(out.len() + places - fraction.len(), b'0');
        out.extend_from_slice(fraction);
    }

    /// Sign, coefficient and exponent, for a codec.
    pub fn parts(&self) -> (bool, u128, i16) {
        (self.negative, self.coefficient, self.exponent)
    }

    /// The number with these parts; `None` if they are not valid.
    #[inline]
    pub fn from_parts(negative: bool, coefficient: u128, exponent: i16) -> Option<Number> {
        let number = Number {
            negative,
            coefficient,
            exponent,
        };
        // Most numbers are far from all bounds.
        if let (Ok(small), -100..=100) = (u64::try_from(coefficient), exponent) {
            return (!small.is_multiple_of(10) || number == Number::ZERO).then_some(number);
        }
        let is_normal = || {
            !coefficient.is_multiple_of(10)
                && number.length() <= DIGITS_MAX
                && (MAGNITUDE_MIN..=MAGNITUDE_MAX).contains(&number.magnitude())
        };
        (number == Number::ZERO || is_normal()).then_some(number)
    }
}

impl From<usize> for Number {
    fn from(count: usize) -> Number {
        let digits = digits_of(count as u128);
        Number::normal(false, &digits, 0).expect("a count has fewer digits than a number may have")
    }
}

/// The decimal digits, most significant first.
fn digits_of(n: u128) -> Vec<u8> {
    Vec::from_iter(itoa::Buffer::new().format(n).bytes().map(|b| b - b'0'))
}

fn sum(a: &[u8], b: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(a.len().max(b.len()) + 1);
    let mut carry = 0;
    for i in 0..a.len().max(b.len()) {
        let digit = |n: &[u8]| n.len().checked_sub(i + 1).map_or(0, |at| n[at]);
        let total = digit(a) + digit(b) + carry;
        out.push(total % 10);
        carry = total / 10;
    }
    out.push(carry);
    out.reverse();
    out
}

/// `a - b`, where `a` is not the lesser.
fn difference(a: &[u8], b: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(a.len());
    let mut borrow = 0;
    for i in 0..a.len() {
        let subtrahend = b.len().checked_sub(i + 1).map_or(0, |at| b[at]) + borrow;
        let minuend = a[a.len() - 1 - i];
        borrow = u8::from(minuend < subtrahend);
        out.push(minuend + 10 * borrow - subtrahend);
    }
    assert_eq!(borrow, 0, "the greater minus the lesser");
    out.reverse();
    out
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        let sign = |n: &Number| (!n.negative, !n.is_zero());
        if sign(self) != sign(other) || self.is_zero() {
            return sign(self).cmp(&sign(other));
        }
        let (a, b) = if self.negative {
            (other, self)
        } else {
            (self, other)
        };
        let magnitude = a.magnitude().cmp(&b.magnitude());
        magnitude.then_with(|| digits_of(a.coefficient).cmp(&digits_of(b.coefficient)))
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = Vec::new();
        self.write(&mut text);
        f.write_str(&String::from_utf8_lossy(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn number(text: &str) -> Number {
        Number::parse(text).unwrap_or_else(|e| panic!("{text}: {e}"))
    }

    fn numbers() -> impl Strategy<Value = Number> {
        let digits = prop::collection::vec(0u8..10, 1..=38);
        (any::<bool>(), digits, prop_oneof![-140i64..130, -3i64..3])
            .prop_filter_map("out of bounds", |(negative, digits, exponent)| {
                Number::normal(negative, &digits, exponent).ok()
            })
    }

    #[test]
    fn texts_and_back() {
        for (text, shown) in [
            ("0", "0"),
            ("-0.00", "0"),
            ("0E125", "0"),
            ("-0E-130", "0"),
            ("0.0E126", "0"),
            ("+007.500", "7.5"),
            ("1E2", "100"),
            ("1e-3", "0.001"),
            (".5", "0.5"),
            ("5.", "5"),
            ("-12.034e1", "-120.34"),
            (
                "99999999999999999999999999999999999999",
                "99999999999999999999999999999999999999",
            ),
            (
                "100000000000000000000000000000000000000000",
                "100000000000000000000000000000000000000000",
            ),
        ] {
            assert_eq!(number(text).to_string(), shown, "{text}");
        }
        assert_eq!(number("1E125").to_string().len(), 126);
        assert_eq!(number("1E-130").to_string().len(), 132);
    }

    #[test]
    fn what_is_no_number() {
        for text in [
            "",
            "-",
            ".",
            "e5",
            "1e",
            "1e+",
            "1e+-5",
            "0x10",
            "1 ",
            " 1",
            "1\n",
            "1_000",
            "1,5",
            "+-1",
            "NaN",
            "Infinity",
            "1.2.3",
            "١",
            // An exponent beyond 64 bits.
            "1E9223372036854775808",
            "0e999999999999999999999",
        ] {
            let why = NumberError::Syntax(text.to_owned());
            assert_eq!(Number::parse(text), Err(why), "{text}");
        }
        assert_eq!(Number::parse("0E126"), Err(NumberError::Overflow));
        assert_eq!(Number::parse("0E-131"), Err(NumberError::Underflow));
        assert_eq!(Number::parse("1E126"), Err(NumberError::Overflow));
        assert_eq!(
            Number::parse("-1E9223372036854775807"),
            Err(NumberError::Overflow)
        );
        assert_eq!(Number::parse("9E-131"), Err(NumberError::Underflow));
        assert_eq!(
            Number::parse("123456789012345678901234567890123456789"),
            Err(NumberError::Precision)
        );
    }

    #[test]
    fn sums() {
        for (a, b, c) in [
            ("1", "2", "3"),
            ("1", "-1", "0"),
            ("0.1", "0.2", "0.3"),
            ("-5", "3", "-2"),
            ("1E20", "1E-10", "100000000000000000000.0000000001"),
            ("99", "1", "100"),
        ] {
            assert_eq!(
                number(a).plus(number(b)).unwrap().to_string(),
                c,
                "{a} + {b}"
            );
        }
        assert_eq!(
            number("1E100").plus(number("1")),
            Err(NumberError::Precision)
        );
        let greatest = number("9.9999999999999999999999999999999999999E125");
        assert_eq!(greatest.plus(greatest), Err(NumberError::Overflow));
    }

    proptest! {
        #[test]
        fn encodings_have_the_order_of_numbers(a in numbers(), b in numbers()) {
            let encoded = |n: &Number| {
                let mut out = Vec::new();
                n.encode_ordered(&mut out);
                out
            };
            let (x, y) = (encoded(&a), encoded(&b));
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
            prop_assert_eq!(Number::decode_ordered(&x), Some((a, x.len())));
            prop_assert!(a == b || !y.starts_with(&x));
        }

        #[test]
        fn texts_are_read_back(a in numbers()) {
            prop_assert_eq!(Number::parse(&a.to_string()), Ok(a));
            let (negative, coefficient, exponent) = a.parts();
            prop_assert_eq!(Number::from_parts(negative, coefficient, exponent), Some(a));
        }

        #[test]
        fn sums_undo(a in numbers(), b in numbers()) {
            if let Ok(sum) = a.plus(b) {
                prop_assert_eq!(b.plus(a), Ok(sum));
                if let Ok(back) = sum.plus(b.negate()) {
                    prop_assert_eq!(back, a);
                }
            }
        }

        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..40), text in ".{0,20}") {
            let _ = Number::decode_ordered(&bytes);
            let _ = Number::parse(&text);
        }
    }
}
