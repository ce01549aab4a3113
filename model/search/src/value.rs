//! The values in the rows of results and in expressions.

use crate::args::float;
use crate::guard;
use bytes::Bytes;
use rangekv_model_redis::reply::ReplyWriter;
use std::cmp::Ordering;

/// Its `Ord` is for sets and groups. Results are sorted by [`compare`](Self::compare).
///
/// Each operation whose cost grows with a value or a row charges the [`guard`] itself.
#[derive(Debug, Default)]
pub(crate) enum ResultValue {
    #[default]
    Null,
    Number(f64),
    Text(Bytes),
    List(Vec<ResultValue>),
}

/// Names with their values, in the order of the reply.
#[derive(Clone, Debug, Default)]
pub struct ResultRow(pub(crate) Vec<(Bytes, ResultValue)>);

impl ResultValue {
    pub fn number(&self) -> Option<f64> {
        match self {
            ResultValue::Number(number) => Some(*number),
            ResultValue::Text(text) => {
                guard::read(text.len());
                float(text)
            }
            ResultValue::Null | ResultValue::List(_) => None,
        }
    }

    pub fn text(&self) -> Option<Bytes> {
        match self {
            ResultValue::Number(number) => Some(digits(*number).into()),
            ResultValue::Text(text) => Some(text.clone()),
            ResultValue::Null | ResultValue::List(_) => None,
        }
    }

    pub fn is_true(&self) -> bool {
        match self {
            ResultValue::Null => false,
            ResultValue::Number(number) => *number != 0.0 && !number.is_nan(),
            ResultValue::Text(text) => !text.is_empty(),
            ResultValue::List(values) => !values.is_empty(),
        }
    }

    /// The order of results. Nulls come last in both directions.
    pub fn compare(&self, other: &ResultValue, is_descending: bool) -> Ordering {
        match (self, other) {
            (ResultValue::Null, _) | (_, ResultValue::Null) => self.cmp(other),
            _ if is_descending => other.cmp(self),
            _ => self.cmp(other),
        }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        size_of::<ResultValue>()
            + match self {
                ResultValue::Null | ResultValue::Number(_) => 0,
                ResultValue::Text(text) => text.len(),
                ResultValue::List(values) => {
                    guard::read(values.len());
                    values.iter().map(ResultValue::bytes).sum()
                }
            }
    }

    pub fn write(&self, reply: &mut ReplyWriter) {
        let text = self.text();
        guard::read(text.as_ref().map_or(0, Bytes::len) / 64);
        match (self, text) {
            (ResultValue::List(values), _) => {
                reply.array(values.len());
                values.iter().for_each(|value| value.write(reply));
            }
            (_, Some(text)) => _ = reply.bulk(&text),
            (_, None) => _ = reply.nil(),
        }
    }
}

impl Clone for ResultValue {
    fn clone(&self) -> ResultValue {
        match self {
            ResultValue::Null => ResultValue::Null,
            ResultValue::Number(number) => ResultValue::Number(*number),
            ResultValue::Text(text) => ResultValue::Text(text.clone()),
            ResultValue::List(values) => {
                guard::allocate(size_of_val(&values[..]));
                ResultValue::List(values.clone())
            }
        }
    }
}

impl From<bool> for ResultValue {
    fn from(is_true: bool) -> ResultValue {
        ResultValue::Number(u8::from(is_true).into())
    }
}

impl From<f64> for ResultValue {
    fn from(number: f64) -> ResultValue {
        ResultValue::Number(number)
    }
}

impl Ord for ResultValue {
    fn cmp(&self, other: &ResultValue) -> Ordering {
        let rank = |value: &ResultValue| match value {
            ResultValue::Number(_) => 0,
            ResultValue::Text(_) => 1,
            ResultValue::List(_) => 2,
            ResultValue::Null => 3,
        };
        match (self, other) {
            (ResultValue::Number(a), ResultValue::Number(b)) => a
                .partial_cmp(b)
                .unwrap_or_else(|| a.is_nan().cmp(&b.is_nan())),
            (ResultValue::Text(a), ResultValue::Text(b)) => {
                guard::spend((a.len().min(b.len()) / 1_024) as u64);
                a.cmp(b)
            }
            (ResultValue::List(a), ResultValue::List(b)) => {
                guard::read(a.len().min(b.len()));
                a.cmp(b)
            }
            _ => rank(self).cmp(&rank(other)),
        }
    }
}

impl PartialOrd for ResultValue {
    fn partial_cmp(&self, other: &ResultValue) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ResultValue {
    fn eq(&self, other: &ResultValue) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ResultValue {}

impl ResultRow {
    pub(crate) fn value(&self, name: &[u8]) -> &ResultValue {
        guard::look_up(name, self.0.len());
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map_or(&ResultValue::Null, |(_, value)| value)
    }

    pub(crate) fn set(&mut self, name: &Bytes, value: ResultValue) {
        guard::look_up(name, self.0.len());
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => *known = value,
            None => self.0.push((name.clone(), value)),
        }
    }

    /// About its memory.
    pub(crate) fn bytes(&self) -> usize {
        guard::read(self.0.len());
        let bytes =
            |(name, it): &(Bytes, ResultValue)| size_of::<Bytes>() + name.len() + it.bytes();
        size_of::<ResultRow>() + self.0.iter().map(bytes).sum::<usize>()
    }

    pub(crate) fn write(&self, reply: &mut ReplyWriter) {
        reply.map(self.0.len());
        for (name, value) in &self.0 {
            value.write(reply.bulk(name));
        }
    }
}

/// A number as Redis's search shows it: an integer in full, any other as C's `%.12g`.
pub(crate) fn digits(number: f64) -> String {
    if number as i64 as f64 == number && number.abs() < 9e18 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:.11e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.to_lowercase();
    };
    let rounded: f64 = scientific.parse().expect("it was just printed");
    let mantissa = mantissa.trim_end_matches('0').trim_end_matches('.');
    match exponent.parse::<i32>().expect("it was just printed") {
        -4..12 => rounded.to_string(),
        exponent => format!("{mantissa}e{exponent:+03}"),
    }
}

#[cfg(test)]
mod tests {
    use super::digits;

    #[test]
    fn numbers_have_twelve_digits() {
        let numbers = [
            1.0,
            -0.0,
            0.1 + 0.2,
            f64::from(0.02f32),
            1.5e-7,
            1e300,
            1_700_000_000_123.0,
            f64::NAN,
            f64::NEG_INFINITY,
        ];
        assert_eq!(
            numbers.map(digits).join(" "),
            "1 0 0.3 0.019999999553 1.5e-07 1e+300 1700000000123 nan -inf"
        );
    }
}
