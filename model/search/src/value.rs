//! The values in the rows of results and in expressions.

use crate::args::float;
use crate::guard;
use bytes::Bytes;
use rangekv_model_redis::reply::Reply;
use std::cmp::Ordering;

/// Its `Ord` is for sets and groups. Results are sorted by [`compare`](Self::compare).
///
/// Each operation whose cost grows with a value or a row charges the [`guard`] itself.
#[derive(Debug, Default)]
pub(crate) enum Value {
    #[default]
    Null,
    Number(f64),
    Text(Bytes),
    List(Vec<Value>),
}

/// Names with their values, in the order of the reply.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row(pub Vec<(Bytes, Value)>);

impl Value {
    pub fn number(&self) -> Option<f64> {
        match self {
            Value::Number(number) => Some(*number),
            Value::Text(text) => {
                guard::read(text.len());
                float(text)
            }
            Value::Null | Value::List(_) => None,
        }
    }

    pub fn text(&self) -> Option<Bytes> {
        match self {
            Value::Number(number) => Some(digits(*number).into()),
            Value::Text(text) => Some(text.clone()),
            Value::Null | Value::List(_) => None,
        }
    }

    pub fn is_true(&self) -> bool {
        match self {
            Value::Null => false,
            Value::Number(number) => *number != 0.0 && !number.is_nan(),
            Value::Text(text) => !text.is_empty(),
            Value::List(values) => !values.is_empty(),
        }
    }

    /// The order of results. Nulls come last in both directions.
    pub fn compare(&self, other: &Value, is_descending: bool) -> Ordering {
        match (self, other) {
            (Value::Null, _) | (_, Value::Null) => self.cmp(other),
            _ if is_descending => other.cmp(self),
            _ => self.cmp(other),
        }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        size_of::<Value>()
            + match self {
                Value::Null | Value::Number(_) => 0,
                Value::Text(text) => text.len(),
                Value::List(values) => {
                    guard::read(values.len());
                    values.iter().map(Value::bytes).sum()
                }
            }
    }

    pub fn write(&self, reply: &mut Reply) {
        let text = self.text();
        guard::read(text.as_ref().map_or(0, Bytes::len) / 64);
        match (self, text) {
            (Value::List(values), _) => {
                reply.array(values.len());
                values.iter().for_each(|value| value.write(reply));
            }
            (_, Some(text)) => _ = reply.bulk(&text),
            (_, None) => _ = reply.nil(),
        }
    }
}

impl Clone for Value {
    fn clone(&self) -> Value {
        match self {
            Value::Null => Value::Null,
            Value::Number(number) => Value::Number(*number),
            Value::Text(text) => Value::Text(text.clone()),
            Value::List(values) => {
                guard::allocate(size_of_val(&values[..]));
                Value::List(values.clone())
            }
        }
    }
}

impl From<bool> for Value {
    fn from(is_true: bool) -> Value {
        Value::Number(u8::from(is_true).into())
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        let rank = |value: &Value| match value {
            Value::Number(_) => 0,
            Value::Text(_) => 1,
            Value::List(_) => 2,
            Value::Null => 3,
        };
        match (self, other) {
            (Value::Number(a), Value::Number(b)) => a
                .partial_cmp(b)
                .unwrap_or_else(|| a.is_nan().cmp(&b.is_nan())),
            (Value::Text(a), Value::Text(b)) => {
                guard::spend((a.len().min(b.len()) / 1_024) as u64);
                a.cmp(b)
            }
            (Value::List(a), Value::List(b)) => {
                guard::read(a.len().min(b.len()));
                a.cmp(b)
            }
            _ => rank(self).cmp(&rank(other)),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

impl Row {
    pub fn get(&self, name: &[u8]) -> Option<&Value> {
        guard::look_up(name, self.0.len());
        self.0
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| value)
    }

    pub fn value(&self, name: &[u8]) -> &Value {
        self.get(name).unwrap_or(&Value::Null)
    }

    pub fn set(&mut self, name: &Bytes, value: Value) {
        guard::look_up(name, self.0.len());
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => *known = value,
            None => self.0.push((name.clone(), value)),
        }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        guard::read(self.0.len());
        size_of::<Row>()
            + self
                .0
                .iter()
                .map(|(name, value)| size_of::<Bytes>() + name.len() + value.bytes())
                .sum::<usize>()
    }

    pub fn write(&self, reply: &mut Reply) {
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
    match exponent.parse::<i32>().expect("it was just printed") {
        -4..12 => scientific
            .parse::<f64>()
            .expect("it was just printed")
            .to_string(),
        exponent => format!(
            "{}e{exponent:+03}",
            mantissa.trim_end_matches('0').trim_end_matches('.')
        ),
    }
}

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
