//! `INCREX`: adds to a number within bounds, and sets its expiry.
//!
//! If the sum lies outside the bounds, nothing changes, not even the expiry. With `SATURATE`, the nearer bound is stored instead.

use super::set_options::ExpiryOption;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::strings::StoredString;
use crate::layout::value::{self, TEXT};
use crate::long_double::LongDouble;
use crate::number::parse_int;
use crate::reply::ReplyWriter;
use crate::types::generic::expire;
use bytes::Bytes;

/// `INCREX key [BYINT n | BYFLOAT x] [LBOUND min] [UBOUND max] [SATURATE] [EX s | PX ms | EXAT s | PXAT ms | PERSIST] [ENX]`:
/// the new value, and what was added.
pub(crate) fn increx(call: &mut CommandCall) -> CommandResult {
    let options = IncrexOptions::parse(&call.args[2..])?;
    match options.by {
        None => add(call, &options, 1),
        Some(IncrementAmount::Integer(by)) => add(call, &options, by),
        Some(IncrementAmount::Float(by)) => add(call, &options, by),
    }
}

#[derive(Clone, Copy)]
enum IncrementAmount {
    Integer(i64),
    Float(LongDouble),
}

#[derive(Default)]
struct IncrexOptions<'a> {
    by: Option<IncrementAmount>,
    /// The bounds as typed. The kind of the increment says how to read them.
    lower: Option<&'a Bytes>,
    upper: Option<&'a Bytes>,
    saturates: bool,
    expiry: Option<ExpiryOption<'a>>,
    persists: bool,
    /// `ENX`: an expiry that the key has already stays.
    keeps_expiry: bool,
}

impl<'a> IncrexOptions<'a> {
    /// No option may be repeated.
    fn parse(args: &'a [Bytes]) -> CommandResult<Self> {
        let mut options = IncrexOptions::default();
        let mut rest = args.iter();
        while let Some(option) = rest.next() {
            let mut value = || rest.next().ok_or(CommandError::Syntax);
            let has_expiry = options.expiry.is_some() || options.persists;
            match &option.to_ascii_lowercase()[..] {
                b"byint" if options.by.is_none() => {
                    let error = "ERR Increment is not an integer or out of range";
                    let by = parse_int(value()?).ok_or(CommandError::Of(error))?;
                    options.by = Some(IncrementAmount::Integer(by));
                }
                b"byfloat" if options.by.is_none() => {
                    let error = "ERR Increment is not a valid float";
                    let by = LongDouble::parse(value()?).ok_or(CommandError::Of(error))?;
                    if by.is_infinite() {
                        return Err(CommandError::Of("ERR BYFLOAT increment cannot be Infinity"));
                    }
                    options.by = Some(IncrementAmount::Float(by));
                }
                b"lbound" if options.lower.is_none() => options.lower = Some(value()?),
                b"ubound" if options.upper.is_none() => options.upper = Some(value()?),
                b"saturate" if !options.saturates => options.saturates = true,
                b"persist" if !has_expiry && !options.keeps_expiry => options.persists = true,
                b"enx" if !options.persists && !options.keeps_expiry => options.keeps_expiry = true,
                name if !has_expiry => {
                    options.expiry = Some(ExpiryOption::parse(name, value().ok())?)
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }

    fn bounds<N: IncrexNumber>(&self) -> CommandResult<(N, N)> {
        let bound = |typed: Option<&Bytes>, default, error| match typed {
            Some(typed) => N::parse(typed).ok_or(CommandError::Of(error)),
            None => Ok(default),
        };
        let (min, max) = N::limits();
        let lower = bound(self.lower, min, N::WRONG_BOUNDS[0])?;
        let upper = bound(self.upper, max, N::WRONG_BOUNDS[1])?;
        if lower > upper {
            return Err(CommandError::Of("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok((lower, upper))
    }
}

/// The arithmetic that differs between `BYINT` and `BYFLOAT`.
trait IncrexNumber: Copy + PartialOrd {
    const ZERO: Self;
    const EVENT: &'static str;
    /// The flags of the string's record.
    const FLAGS: u8;
    /// The errors for a lower and an upper bound that can't be read.
    const WRONG_BOUNDS: [&'static str; 2];

    fn limits() -> (Self, Self);
    fn parse(text: &[u8]) -> Option<Self>;
    /// The number that a key holds.
    fn stored(text: &StoredString<'_>, call: &CommandCall) -> CommandResult<Self>;
    /// `None` if the sum is out of range.
    fn plus(self, by: Self) -> Option<Self>;
    fn minus(self, other: Self) -> CommandResult<Self>;
    /// The digits of a finite number.
    fn text(self) -> String;
    fn add_to(self, reply: &mut ReplyWriter);
}

fn add<N: IncrexNumber>(call: &mut CommandCall, options: &IncrexOptions, by: N) -> CommandResult {
    let (lower, upper) = options.bounds::<N>()?;
    if options.keeps_expiry && options.expiry.is_none() {
        return Err(CommandError::Of("ERR ENX flag requires an expiration"));
    }
    let new_expiry = options.expiry.map(|e| expire::expiry_ms(call, &e));
    let new_expiry = new_expiry.transpose()?;
    let key = call.key(1);
    let (before, old_expiry) = match call.read_string(&key)? {
        Some(text) => (N::stored(&text, call)?, text.expires_at_ms()),
        None => (N::ZERO, None),
    };
    let after = match before.plus(by) {
        Some(sum) if lower <= sum && sum <= upper => sum,
        _ if !options.saturates => return Ok(answer(call, before, N::ZERO)),
        Some(sum) if sum < lower => lower,
        None if by < N::ZERO => lower,
        _ => upper,
    };
    let answer = answer(call, after, after.minus(before)?);
    let new_expiry = new_expiry.filter(|_| !options.keeps_expiry || old_expiry.is_none());
    if new_expiry.is_some_and(|at| at <= call.expired_until_ms()) {
        call.delete_and_notify(key);
        return Ok(answer);
    }
    let expires_at_ms = new_expiry.or(old_expiry).filter(|_| !options.persists);
    let record = value::string(N::FLAGS, expires_at_ms, &[after.text().as_bytes()]);
    call.put(key, record);
    call.notify(EventClasses::STRING, N::EVENT, 1);
    if new_expiry.is_some() {
        call.notify(EventClasses::GENERIC, "expire", 1);
    } else if options.persists && old_expiry.is_some() {
        call.notify(EventClasses::GENERIC, "persist", 1);
    }
    Ok(answer)
}

fn answer<N: IncrexNumber>(call: &CommandCall, value: N, added: N) -> Bytes {
    let mut reply = ReplyWriter::new(call.protocol);
    value.add_to(reply.array(2));
    added.add_to(&mut reply);
    reply.finish()
}

impl IncrexNumber for i64 {
    const ZERO: Self = 0;
    const EVENT: &'static str = "incrby";
    const FLAGS: u8 = 0;
    const WRONG_BOUNDS: [&'static str; 2] = [
        "ERR LBOUND is not an integer or out of range",
        "ERR UBOUND is not an integer or out of range",
    ];

    fn limits() -> (Self, Self) {
        (i64::MIN, i64::MAX)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        parse_int(text)
    }

    fn stored(text: &StoredString<'_>, _: &CommandCall) -> CommandResult<Self> {
        let number = text.whole().and_then(parse_int);
        number.ok_or(CommandError::NotInteger)
    }

    fn plus(self, by: Self) -> Option<Self> {
        self.checked_add(by)
    }

    fn minus(self, other: Self) -> CommandResult<Self> {
        let error = CommandError::Of("ERR applied increment would overflow");
        self.checked_sub(other).ok_or(error)
    }

    fn text(self) -> String {
        self.to_string()
    }

    fn add_to(self, reply: &mut ReplyWriter) {
        reply.int(self);
    }
}

impl IncrexNumber for LongDouble {
    const ZERO: Self = LongDouble::ZERO;
    const EVENT: &'static str = "incrbyfloat";
    const FLAGS: u8 = TEXT;
    const WRONG_BOUNDS: [&'static str; 2] = [
        "ERR LBOUND is not a valid float",
        "ERR UBOUND is not a valid float",
    ];

    fn limits() -> (Self, Self) {
        (LongDouble::largest().negated(), LongDouble::largest())
    }

    fn parse(text: &[u8]) -> Option<Self> {
        LongDouble::parse(text)
    }

    fn stored(text: &StoredString<'_>, call: &CommandCall) -> CommandResult<Self> {
        match text.float(call.txn) {
            Some(number) if number.is_infinite() => {
                Err(CommandError::Of("ERR value cannot be Infinity"))
            }
            number => number.ok_or(CommandError::NotFloat),
        }
    }

    fn plus(self, by: Self) -> Option<Self> {
        Some(self.add(by)).filter(|sum| !sum.is_infinite())
    }

    fn minus(self, other: Self) -> CommandResult<Self> {
        let error = CommandError::Of("ERR applied increment would be Infinity");
        self.plus(other.negated()).ok_or(error)
    }

    fn text(self) -> String {
        self.to_decimal().expect("the number is finite")
    }

    fn add_to(self, reply: &mut ReplyWriter) {
        reply.number(&self.text());
    }
}
