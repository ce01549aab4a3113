//! When keys cease to exist: `EXPIRE`, `TTL` and their kin, and the expiry options of `SET`
//! and `GETEX`.
//!
//! An expiry is stored as an absolute time in milliseconds, so it means the same on every replica and
//! after every change of leader. Setting an expiry that has already passed deletes the key at once.

use crate::call::{CommandCall, CommandResult};
use crate::error::{CommandError, printable};
use crate::events::EventClasses;
use crate::layout::value::ValueRecord;
use crate::number::integer;
use crate::reply;
use crate::types::string::set_options::ExpiryOption;
use bytes::Bytes;

/// The unit in which a command counts time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExpiryUnit {
    Seconds,
    Milliseconds,
}

/// The moment from which a command counts time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExpiryOrigin {
    Now,
    /// The Unix epoch.
    Epoch,
}

/// The moment that an expiry option names, in milliseconds since the Unix epoch: a positive
/// number no greater than `i64::MAX`.
pub(crate) fn expiry_ms(call: &CommandCall, expiry: &ExpiryOption<'_>) -> CommandResult<u64> {
    let number = integer(expiry.number)?;
    let moment = moment_ms(call, number, expiry.unit, expiry.origin).filter(|_| number > 0);
    Ok(moment.ok_or(CommandError::InvalidExpire(call.name))? as u64)
}

/// Milliseconds since the Unix epoch; `None` if they do not fit. The moment may lie before the epoch if `number` is
/// negative.
pub(crate) fn moment_ms(
    call: &CommandCall,
    number: i64,
    unit: ExpiryUnit,
    origin: ExpiryOrigin,
) -> Option<i64> {
    let number = match unit {
        ExpiryUnit::Seconds => number.checked_mul(1000)?,
        ExpiryUnit::Milliseconds => number,
    };
    match origin {
        ExpiryOrigin::Now => number.checked_add(i64::try_from(call.context.ttl_start_ms()).ok()?),
        ExpiryOrigin::Epoch => Some(number),
    }
}

/// Gives an existing key another expiry, or deletes the key if that expiry has passed.
pub(crate) fn set_expiry(
    call: &mut CommandCall,
    key: Bytes,
    value: &ValueRecord<Bytes>,
    at_ms: u64,
) {
    if at_ms <= call.expired_until_ms() {
        call.delete_and_notify(key);
    } else {
        call.put(key.clone(), value.with_expiry(Some(at_ms)));
        call.notify_key(EventClasses::GENERIC, "expire", &key);
    }
}

/// Conditions on the old expiry, under which `EXPIRE` sets the new one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct ExpireConditions {
    /// `NX`: there is none.
    absent: bool,
    /// `XX`: there is one.
    present: bool,
    /// `GT`: it is earlier; a key without expiry counts as one that never expires.
    later: bool,
    /// `LT`: it is later, or there is none.
    earlier: bool,
}

const NX_WITH_OTHERS: CommandError =
    CommandError::Of("ERR NX and XX, GT or LT options at the same time are not compatible");
const GT_WITH_LT: CommandError =
    CommandError::Of("ERR GT and LT options at the same time are not compatible");

impl ExpireConditions {
    pub fn parse(options: &[Bytes]) -> CommandResult<ExpireConditions> {
        let mut conditions = ExpireConditions::default();
        for option in options {
            match &option.to_ascii_lowercase()[..] {
                b"nx" => conditions.absent = true,
                b"xx" => conditions.present = true,
                b"gt" => conditions.later = true,
                b"lt" => conditions.earlier = true,
                _ => return Err(CommandError::UnsupportedOption(printable(option))),
            }
        }
        if conditions.absent && (conditions.present || conditions.later || conditions.earlier) {
            return Err(NX_WITH_OTHERS);
        }
        if conditions.later && conditions.earlier {
            return Err(GT_WITH_LT);
        }
        Ok(conditions)
    }

    pub fn hold(self, old: Option<i64>, new: i64) -> bool {
        !(self.absent && old.is_some()
            || self.present && old.is_none()
            || self.later && old.is_none_or(|old| new <= old)
            || self.earlier && old.is_some_and(|old| new >= old))
    }
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT`, `PEXPIREAT`: 1 if the expiry was set.
pub(crate) fn expire(
    call: &mut CommandCall,
    unit: ExpiryUnit,
    origin: ExpiryOrigin,
) -> CommandResult {
    let conditions = ExpireConditions::parse(&call.args[3..])?;
    let number = integer(&call.args[2])?;
    let at = moment_ms(call, number, unit, origin).ok_or(CommandError::InvalidExpire(call.name))?;
    let key = call.key(1);
    let Some(value) = call.read(&key) else {
        return Ok(reply::int(0));
    };
    let old = value.expires_at_ms.map(|old| old as i64);
    if !conditions.hold(old, at) {
        return Ok(reply::int(0));
    }
    // A time before the epoch counts as the epoch itself: both have passed.
    set_expiry(call, key, &value, u64::try_from(at).unwrap_or(0));
    Ok(reply::int(1))
}

/// `TTL`, `PTTL`: the time left; `EXPIRETIME`, `PEXPIRETIME`: the moment, counted from the epoch. -1 if
/// the key does not expire, -2 if there is no such key. Seconds are rounded to the nearest.
pub(crate) fn ttl(call: &mut CommandCall, unit: ExpiryUnit, origin: ExpiryOrigin) -> CommandResult {
    let key = call.key(1);
    let Some(value) = call.inspect(&key) else {
        return Ok(reply::int(-2));
    };
    let Some(at) = value.expires_at_ms else {
        return Ok(reply::int(-1));
    };
    let time = match origin {
        ExpiryOrigin::Now => at - call.context.now_ms,
        ExpiryOrigin::Epoch => at,
    };
    Ok(reply::int(match unit {
        ExpiryUnit::Seconds => (time + 500) / 1000,
        ExpiryUnit::Milliseconds => time,
    } as i64))
}

/// `PERSIST`: 1 if there was an expiry to remove.
pub(crate) fn persist(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    match call.read(&key) {
        Some(value) if value.expires_at_ms.is_some() => {
            call.put(key, value.with_expiry(None));
            call.notify(EventClasses::GENERIC, "persist", 1);
            Ok(reply::int(1))
        }
        _ => Ok(reply::int(0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    #[test]
    fn a_key_is_absent_from_its_expiry_on_and_whoever_meets_it_removes_it() {
        for (line, absent) in [
            ("GET k", "$-1 "),
            ("EXISTS k", ":0 "),
            ("TTL k", ":-2 "),
            ("TYPE k", "+none "),
            ("STRLEN k", ":0 "),
            ("MGET k", "*1 $-1 "),
            ("DEL k", ":0 "),
            ("RENAME k l", "-ERR no such key "),
            ("COPY k l", ":0 "),
            ("PERSIST k", ":0 "),
            ("SET k v XX", "$-1 "),
            ("OBJECT ENCODING k", "$-1 "),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run("SET k v PX 1000");
            keyspace.now_ms += 999;
            assert_eq!(keyspace.run("PTTL k"), ":1 ", "{line}");
            assert_eq!(keyspace.writes, 0);
            keyspace.now_ms += 1;
            assert_eq!(keyspace.run(line), absent, "{line}");
            assert!(keyspace.records.is_empty(), "{line}");
        }
    }

    #[test]
    fn an_expired_key_makes_room_for_another() {
        for (line, reply) in [
            ("SETNX k w", ":1 "),
            ("SET k w NX", "+OK "),
            ("GETSET k w", "$-1 "),
            ("MSETNX k w", ":1 "),
            ("APPEND k w", ":1 "),
            ("SET k w KEEPTTL", "+OK "),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run("SET k v PX 1000");
            keyspace.now_ms += 1000;
            assert_eq!(keyspace.run(line), reply);
            assert_eq!(keyspace.run("GET k"), "$1 w ");
            assert_eq!(keyspace.run("TTL k"), ":-1 ", "{line}");
        }
    }

    #[test]
    fn an_expiry_in_the_past_deletes_at_once() {
        for line in [
            "EXPIRE k 0",
            "EXPIRE k -1",
            "PEXPIREAT k 1000000",
            "EXPIREAT k 1",
            "GETEX k PXAT 999999",
            "SET k w PXAT 1000000",
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run("SET k v");
            keyspace.run(line);
            assert!(keyspace.records.is_empty(), "{line}");
        }
    }

    #[test]
    fn time_left_is_rounded_to_the_nearest_second() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET k v PX 10499");
        assert_eq!(keyspace.run("TTL k"), ":10 ");
        assert_eq!(keyspace.run("PEXPIRETIME k"), ":1010499 ");
        keyspace.run("PEXPIRE k 10500");
        assert_eq!(keyspace.run("TTL k"), ":11 ");
        assert_eq!(keyspace.run("EXPIRETIME k"), ":1011 ");
    }

    fn parse(line: &str) -> Result<ExpireConditions, CommandError> {
        let args: Vec<Bytes> = line
            .split_whitespace()
            .map(|arg| arg.to_owned().into())
            .collect();
        ExpireConditions::parse(&args)
    }

    #[test]
    fn conditions_compare_with_the_old_expiry() {
        for (line, old, new, expected) in [
            ("", None, 5, true),
            ("nx", None, 5, true),
            ("nx", Some(1), 5, false),
            ("xx", None, 5, false),
            ("xx", Some(1), 5, true),
            ("gt", None, 5, false),
            ("gt", Some(5), 5, false),
            ("GT", Some(4), 5, true),
            ("lt", None, 5, true),
            ("lt", Some(5), 5, false),
            ("lt", Some(6), 5, true),
            ("xx lt", None, 5, false),
            ("lt xx", Some(6), 5, true),
        ] {
            assert_eq!(
                parse(line).unwrap().hold(old, new),
                expected,
                "{line} {old:?}"
            );
        }
    }

    #[test]
    fn conditions_that_contradict() {
        for line in ["nx xx", "nx gt", "lt nx"] {
            assert_eq!(parse(line), Err(NX_WITH_OTHERS), "{line}");
        }
        assert_eq!(parse("gt lt"), Err(GT_WITH_LT));
        assert_eq!(
            parse("gt foo lt"),
            Err(CommandError::UnsupportedOption("foo".to_owned()))
        );
    }
}
