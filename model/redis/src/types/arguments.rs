//! Kinds of arguments that commands of several types have.

use crate::error::CommandError;
use crate::number::{integer, parse_int};
use std::ops::RangeBounds;

/// An integer within `bounds`, which are not negative. Any other argument gives `error`.
pub(super) fn bounded(
    text: &[u8],
    bounds: impl RangeBounds<i64>,
    error: &'static str,
) -> Result<u64, CommandError> {
    let number = parse_int(text).filter(|number| bounds.contains(number));
    Ok(number.ok_or(CommandError::Of(error))? as u64)
}

/// An integer that is not negative. Only a negative one gives `error`.
pub(super) fn unsigned(text: &[u8], error: &'static str) -> Result<u64, CommandError> {
    u64::try_from(integer(text)?).map_err(|_| CommandError::Of(error))
}

/// The value that belongs to the keyword `text`, in any mixture of cases.
pub(super) fn keyword<T>(text: &[u8], choices: [(&str, T); 2]) -> Result<T, CommandError> {
    let is_it = |(word, _): &(&str, T)| text.eq_ignore_ascii_case(word.as_bytes());
    let found = choices.into_iter().find(is_it);
    Ok(found.ok_or(CommandError::Syntax)?.1)
}
