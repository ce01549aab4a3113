//! The options of `SET`, `MSETEX` and `GETEX`, in any order.
//!
//! As in Redis, an option may be repeated, and the last one counts. Options that contradict each
//! other are a syntax error in any order.

use super::conditional::ValueCondition;
use crate::error::CommandError;
use crate::types::generic::expire::{ExpiryOrigin, ExpiryUnit};
use bytes::Bytes;

/// The command whose options are parsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SetCommandKind {
    Set,
    SetMany,
    GetEx,
}

/// The condition under which `SET` writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SetCondition {
    /// `NX`: only if the key does not exist.
    Absent,
    /// `XX`: only if it does.
    Present,
    /// `IFEQ` and its kin.
    Compared(ValueCondition),
}

/// `EX`, `PX`, `EXAT` or `PXAT`, with its number as typed. The number is checked after all options are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ExpiryOption<'a> {
    pub unit: ExpiryUnit,
    pub origin: ExpiryOrigin,
    pub number: &'a Bytes,
}

impl<'a> ExpiryOption<'a> {
    /// Reads an option, whose name is in lower case.
    pub fn parse(name: &[u8], number: Option<&'a Bytes>) -> Result<Self, CommandError> {
        let found = expiry_option(name).zip(number);
        let ((unit, origin), number) = found.ok_or(CommandError::Syntax)?;
        Ok(ExpiryOption {
            unit,
            origin,
            number,
        })
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct SetOptions<'a> {
    pub condition: Option<SetCondition>,
    /// What `IFEQ` and its kin compare the string with.
    pub compared_with: &'a [u8],
    /// `GET`: answer the old value.
    pub get: bool,
    /// `KEEPTTL`.
    pub keep_expiry: bool,
    /// `PERSIST`.
    pub persist: bool,
    pub expiry: Option<ExpiryOption<'a>>,
}

/// The unit and origin of `EX`, `PX`, `EXAT` or `PXAT`, whose name is in lower case.
pub(crate) fn expiry_option(name: &[u8]) -> Option<(ExpiryUnit, ExpiryOrigin)> {
    match name {
        b"ex" => Some((ExpiryUnit::Seconds, ExpiryOrigin::Now)),
        b"px" => Some((ExpiryUnit::Milliseconds, ExpiryOrigin::Now)),
        b"exat" => Some((ExpiryUnit::Seconds, ExpiryOrigin::Epoch)),
        b"pxat" => Some((ExpiryUnit::Milliseconds, ExpiryOrigin::Epoch)),
        _ => None,
    }
}

/// Parses what follows the key and value of `SET`, the last value of `MSETEX`, or the key of `GETEX`.
pub(crate) fn parse(of: SetCommandKind, args: &[Bytes]) -> Result<SetOptions<'_>, CommandError> {
    let mut options = SetOptions::default();
    let mut rest = args.iter();
    while let Some(option) = rest.next() {
        let mut buffer = [0u8; 7];
        let name = buffer.get_mut(..option.len()).ok_or(CommandError::Syntax)?;
        name.copy_from_slice(option);
        name.make_ascii_lowercase();
        let sets = of != SetCommandKind::GetEx;
        match (of, &*name) {
            (_, b"nx") if sets => options.set_condition(SetCondition::Absent)?,
            (_, b"xx") if sets => options.set_condition(SetCondition::Present)?,
            (_, b"keepttl") if sets && options.expiry.is_none() => options.keep_expiry = true,
            (_, b"persist") if !sets && options.expiry.is_none() => options.persist = true,
            (SetCommandKind::Set, b"get") => options.get = true,
            (SetCommandKind::Set, [b'i', b'f', ..]) => {
                let comparison = ValueCondition::parse(option).ok_or(CommandError::Syntax)?;
                options.set_condition(SetCondition::Compared(comparison))?;
                options.compared_with = rest.next().ok_or(CommandError::Syntax)?;
            }
            (_, name) => options.set_expiry(ExpiryOption::parse(name, rest.next())?)?,
        }
    }
    Ok(options)
}

impl<'a> SetOptions<'a> {
    fn set_condition(&mut self, condition: SetCondition) -> Result<(), CommandError> {
        if self.condition.is_some_and(|before| before != condition) {
            return Err(CommandError::Syntax);
        }
        self.condition = Some(condition);
        Ok(())
    }

    fn set_expiry(&mut self, new: ExpiryOption<'a>) -> Result<(), CommandError> {
        let another = |old: ExpiryOption<'_>| (old.unit, old.origin) != (new.unit, new.origin);
        if self.keep_expiry || self.persist || self.expiry.is_some_and(another) {
            return Err(CommandError::Syntax);
        }
        self.expiry = Some(new);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fits(of: SetCommandKind, line: &str) -> bool {
        let args: Vec<Bytes> = line
            .split_whitespace()
            .map(|arg| arg.to_owned().into())
            .collect();
        parse(of, &args).is_ok()
    }

    #[test]
    fn what_contradicts_is_a_syntax_error() {
        for (line, expected) in [
            ("", true),
            ("nx", true),
            ("NX nx", true),
            ("nx xx", false),
            ("xx nx", false),
            ("nx get", true),
            ("ifeq nx ifeq b get", true),
            ("ifeq", false),
            ("ifeq a ifne a", false),
            ("ifeq a nx", false),
            ("xx ifdne a", false),
            ("ex", false),
            ("ex 1 ex 2", true),
            ("ex 1 px 2", false),
            ("ex 1 exat 2", false),
            ("keepttl ex 1", false),
            ("ex 1 keepttl", false),
            ("keepttl keepttl xx get", true),
            ("persist", false),
            ("ex notanumber", true),
            ("ex nx", true),
            ("nosuchoption", false),
        ] {
            assert_eq!(fits(SetCommandKind::Set, line), expected, "SET k v {line}");
        }
        for (line, expected) in [
            ("", true),
            ("persist", true),
            ("persist persist", true),
            ("persist ex 1", false),
            ("pxat 1 persist", false),
            ("nx", false),
            ("get", false),
            ("keepttl", false),
        ] {
            assert_eq!(
                fits(SetCommandKind::GetEx, line),
                expected,
                "GETEX k {line}"
            );
        }
    }
}
