//! `MSETEX`: sets several strings, all or none, with one condition and one expiry.
//!
//! Each key gets the events of a `SET` with the same options, in one range and across ranges.

use super::set_options::{self, SetCommandKind, SetCondition, SetOptions};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::number::integer;
use crate::reply;
use crate::types::arguments::bounded;
use crate::types::generic::expire::{self, ExpiryOrigin, ExpiryUnit};
use bytes::Bytes;

/// Index of the first key.
const PAIRS_AT: usize = 2;

/// `MSETEX numkeys key value … [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`: 1 if the keys were set.
pub(crate) fn msetex(call: &mut CommandCall) -> CommandResult {
    let (end, options) = parse(call.args)?;
    let new_expiry = options.expiry.map(|e| expire::expiry_ms(call, &e));
    let new_expiry = new_expiry.transpose()?;
    let indexes = (PAIRS_AT..end).step_by(2);
    if let Some(must_exist) = must_exist(&options) {
        for index in indexes.clone() {
            if call.read(&call.key(index)).is_some() != must_exist {
                return Ok(reply::int(0));
            }
        }
    }
    for index in indexes {
        super::put_with_options(call, call.key(index), index, &options, new_expiry)?;
    }
    Ok(reply::int(1))
}

/// An `MSETEX` as commands on one key each.
#[derive(Debug)]
pub struct PerKeyMsetex {
    /// `NX` (false): none of the keys may exist. `XX` (true): all must exist.
    pub must_exist: Option<bool>,
    /// The options of the `SET` of each key.
    pub options: Vec<Bytes>,
}

impl PerKeyMsetex {
    /// Fails if the options are wrong, or if an expiry that counts from `now_ms` lies too far ahead.
    pub fn of(args: &[Bytes], now_ms: u64) -> CommandResult<PerKeyMsetex> {
        let (end, options) = parse(args)?;
        if let Some(expiry) = options.expiry.filter(|e| e.origin == ExpiryOrigin::Now) {
            let unit_ms = if expiry.unit == ExpiryUnit::Seconds {
                1000
            } else {
                1
            };
            let after_ms = integer(expiry.number)?.checked_mul(unit_ms);
            let at_ms = after_ms.and_then(|ms| ms.checked_add_unsigned(now_ms));
            at_ms.ok_or(CommandError::InvalidExpire("msetex"))?;
        }
        let is_condition =
            |word: &&Bytes| word.eq_ignore_ascii_case(b"nx") || word.eq_ignore_ascii_case(b"xx");
        let mut words = args[end..].iter();
        let mut others = Vec::new();
        while let Some(word) = words.find(|word| !is_condition(word)) {
            others.push(word.clone());
            if set_options::expiry_option(&word.to_ascii_lowercase()).is_some() {
                others.extend(words.next().cloned());
            }
        }
        Ok(PerKeyMsetex {
            must_exist: must_exist(&options),
            options: others,
        })
    }
}

/// The index behind the last value, and the options from there on.
fn parse(args: &[Bytes]) -> CommandResult<(usize, SetOptions<'_>)> {
    let error = "ERR invalid numkeys value";
    let count = bounded(&args[1], 1..=i64::from(i32::MAX), error)?;
    let end = PAIRS_AT + 2 * count as usize;
    let options = args.get(end..);
    let options = options.ok_or(CommandError::Of("ERR wrong number of key-value pairs"))?;
    Ok((end, set_options::parse(SetCommandKind::SetMany, options)?))
}

fn must_exist(options: &SetOptions<'_>) -> Option<bool> {
    let condition = options.condition?;
    Some(condition == SetCondition::Present)
}
