//! The functions of expressions. Times are seconds since the Unix epoch, in UTC.

use crate::args::{Result, quoted};
use crate::document::{is_place, metres, place};
use crate::guard;
use crate::tokenizer::lower;
use crate::value::ResultValue;
use bytes::Bytes;
use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use std::fmt::Write;
use std::ops::RangeInclusive;

/// A change of case, or a repair of UTF-8, makes a text at most so many times longer.
const TEXT_GROWTH: usize = 3;
/// The same for a format of times.
const TIME_GROWTH: usize = 20;

#[derive(Debug)]
pub(crate) struct ApplyFunction {
    name: &'static str,
    pub arity: RangeInclusive<usize>,
    /// It is called with nulls, too. Any other function gives a null then.
    takes_nulls: bool,
    run: fn(&[ResultValue]) -> Result<ResultValue>,
}

const fn of(
    name: &'static str,
    arity: RangeInclusive<usize>,
    run: fn(&[ResultValue]) -> Result<ResultValue>,
) -> ApplyFunction {
    ApplyFunction {
        name,
        arity,
        takes_nulls: false,
        run,
    }
}

#[rustfmt::skip]
static TABLE: &[ApplyFunction] = &[
    ApplyFunction { takes_nulls: true, ..of("exists", 1..=1, |a| Ok((a[0] != ResultValue::Null).into())) },
    ApplyFunction { takes_nulls: true, ..of("case", 3..=3, |a| Ok(a[if a[0].is_true() { 1 } else { 2 }].clone())) },
    ApplyFunction { takes_nulls: true, ..of("format", 1..=usize::MAX, format) },
    of("abs", 1..=1, |a| numeric(a, f64::abs)),
    of("ceil", 1..=1, |a| numeric(a, f64::ceil)),
    of("exp", 1..=1, |a| numeric(a, f64::exp)),
    of("floor", 1..=1, |a| numeric(a, f64::floor)),
    of("log", 1..=1, |a| numeric(a, f64::ln)),
    of("log2", 1..=1, |a| numeric(a, f64::log2)),
    of("sqrt", 1..=1, |a| numeric(a, f64::sqrt)),
    of("to_number", 1..=1, |a| numeric(a, |it| it)),
    of("to_str", 1..=1, |a| text(&a[0]).map(ResultValue::Text)),
    of("lower", 1..=1, |a| Ok(ResultValue::Text(lower(&text(&a[0])?).into()))),
    of("upper", 1..=1, |a| Ok(ResultValue::Text(string(&a[0])?.to_uppercase().into()))),
    of("strlen", 1..=1, |a| Ok(ResultValue::Number(text(&a[0])?.len() as f64))),
    of("startswith", 2..=2, |a| Ok(text(&a[0])?.starts_with(&text(&a[1])?).into())),
    of("contains", 2..=2, |a| Ok(ResultValue::Number(memchr::memmem::find_iter(&text(&a[0])?, &text(&a[1])?).count() as f64))),
    of("substr", 3..=3, substr),
    of("split", 1..=3, split),
    of("geodistance", 2..=4, geodistance),
    of("minute", 1..=1, |a| numeric(a, |it| (it / 60.0).floor() * 60.0)),
    of("hour", 1..=1, |a| numeric(a, |it| (it / 3_600.0).floor() * 3_600.0)),
    of("day", 1..=1, |a| numeric(a, |it| (it / 86_400.0).floor() * 86_400.0)),
    of("month", 1..=1, |a| dated(a, |it| it.date_naive().with_day(1).map_or(0, |day| day.and_time(NaiveTime::MIN).and_utc().timestamp()))),
    of("dayofweek", 1..=1, |a| dated(a, |it| it.weekday().num_days_from_sunday().into())),
    of("dayofmonth", 1..=1, |a| dated(a, |it| it.day().into())),
    of("dayofyear", 1..=1, |a| dated(a, |it| it.ordinal0().into())),
    of("monthofyear", 1..=1, |a| dated(a, |it| it.month0().into())),
    of("year", 1..=1, |a| dated(a, |it| it.year().into())),
    of("timefmt", 1..=2, timefmt),
    of("parsetime", 2..=2, parsetime),
];

/// `name` is in lower case.
pub(super) fn find(name: &[u8]) -> Option<&'static ApplyFunction> {
    TABLE.iter().find(|it| it.name.as_bytes() == name)
}

impl ApplyFunction {
    pub fn call(&self, arguments: &[ResultValue]) -> Result<ResultValue> {
        if !self.takes_nulls && arguments.contains(&ResultValue::Null) {
            return Ok(ResultValue::Null);
        }
        // A function may read and convert each argument. One that makes more charges that itself.
        let bytes: usize = arguments.iter().map(ResultValue::bytes).sum();
        guard::read(bytes);
        rangekv_model::memory::make(TEXT_GROWTH * bytes);
        (self.run)(arguments).map_err(|why| format!("{why}, in {}()", self.name))
    }
}

pub(super) fn number(value: &ResultValue) -> Result<f64> {
    value.number().ok_or_else(|| {
        let shown = value.text().map_or("a list".into(), quoted);
        format!("ERR Could not convert {shown} to a number")
    })
}

fn text(value: &ResultValue) -> Result<Bytes> {
    value.text().ok_or_else(|| "ERR a text is needed".into())
}

fn string(value: &ResultValue) -> Result<String> {
    Ok(String::from_utf8_lossy(&text(value)?).into_owned())
}

fn numeric(arguments: &[ResultValue], compute: fn(f64) -> f64) -> Result<ResultValue> {
    Ok(ResultValue::Number(compute(number(&arguments[0])?)))
}

fn time(value: &ResultValue) -> Result<DateTime<Utc>> {
    let seconds = number(value)?;
    DateTime::from_timestamp(seconds.floor() as i64, 0)
        .ok_or_else(|| format!("ERR '{seconds}' is no time"))
}

fn dated(arguments: &[ResultValue], compute: fn(DateTime<Utc>) -> i64) -> Result<ResultValue> {
    Ok(ResultValue::Number(compute(time(&arguments[0])?) as f64))
}

fn timefmt(arguments: &[ResultValue]) -> Result<ResultValue> {
    let pattern = arguments.get(1).map_or(Ok("%FT%TZ".into()), string)?;
    let mut made = String::new();
    guard::spend(pattern.len() as u64 / 4);
    guard::allocate(TIME_GROWTH * pattern.len());
    write!(made, "{}", time(&arguments[0])?.format(&pattern))
        .map_err(|_| format!("ERR {} is no format of times", quoted(&pattern)))?;
    Ok(ResultValue::Text(made.into()))
}

fn parsetime(arguments: &[ResultValue]) -> Result<ResultValue> {
    let (text, pattern) = (string(&arguments[0])?, string(&arguments[1])?);
    let parsed = NaiveDateTime::parse_from_str(&text, &pattern)
        .or_else(|_| NaiveDate::parse_from_str(&text, &pattern).map(Into::into));
    let seconds = parsed.map(|it| it.and_utc().timestamp() as f64);
    Ok(seconds.map_or(ResultValue::Null, ResultValue::Number))
}

fn format(arguments: &[ResultValue]) -> Result<ResultValue> {
    let (pattern, mut values, mut made) = (text(&arguments[0])?, arguments[1..].iter(), Vec::new());
    let mut bytes = pattern.iter().copied();
    let missing = || format!("ERR Not enough arguments for {}", quoted(&pattern));
    let unknown = || format!("ERR {} has a specifier other than %s", quoted(&pattern));
    while let Some(byte) = bytes.next() {
        match (byte == b'%').then(|| bytes.next()) {
            None | Some(Some(b'%')) => made.push(byte),
            Some(Some(b's')) => {
                let value = values.next().ok_or_else(missing)?;
                made.extend_from_slice(&value.text().unwrap_or("(null)".into()));
            }
            Some(_) => return Err(unknown()),
        }
    }
    Ok(ResultValue::Text(made.into()))
}

/// A negative offset counts from the end. A count of -1 reaches to the end.
fn substr(arguments: &[ResultValue]) -> Result<ResultValue> {
    let text = text(&arguments[0])?;
    let (offset, count) = (number(&arguments[1])?, number(&arguments[2])?);
    let length = text.len() as f64;
    let base = if offset < 0.0 { length } else { 0.0 };
    let start = ((base + offset) as usize).min(text.len());
    let end = if count < 0.0 {
        length + count + 1.0
    } else {
        start as f64 + count
    } as usize;
    Ok(part_of(&text[start..end.clamp(start, text.len())]))
}

/// A copy, since a slice would keep the whole text in memory while only the part is counted.
fn part_of(text: &[u8]) -> ResultValue {
    ResultValue::Text(Bytes::copy_from_slice(text))
}

fn split(arguments: &[ResultValue]) -> Result<ResultValue> {
    let given =
        |at: usize, default: &'static str| arguments.get(at).map_or(Ok(default.into()), text);
    let (whole, separators, stripped) = (text(&arguments[0])?, given(1, ",")?, given(2, " ")?);
    let [separators, stripped] = [separators, stripped].map(|bytes| {
        let mut has = [false; 256];
        bytes.iter().for_each(|byte| has[usize::from(*byte)] = true);
        has
    });
    let is_kept = |byte: &u8| !stripped[usize::from(*byte)];
    let strip = |part: &[u8]| {
        let kept = part.iter().position(is_kept)?..=part.iter().rposition(is_kept)?;
        Some(part_of(&part[kept]))
    };
    let parts = whole.split(|byte| separators[usize::from(*byte)]);
    let parts = parts
        .filter_map(strip)
        .inspect(|_| guard::allocate(2 * size_of::<ResultValue>()));
    Ok(ResultValue::List(parts.collect()))
}

/// Each of the two places is a text, or two numbers. The result is in metres.
fn geodistance(mut arguments: &[ResultValue]) -> Result<ResultValue> {
    let mut next = || {
        let first = arguments.split_off_first()?;
        match first.number() {
            Some(longitude) => {
                Some([longitude, arguments.split_off_first()?.number()?]).filter(|it| is_place(*it))
            }
            None => place(&first.text()?),
        }
    };
    let (from, to) = next().zip(next()).ok_or("ERR two places are needed")?;
    Ok(((metres(from, to) * 100.0).round() / 100.0).into())
}
