//! `LCS`: the longest common subsequence of two strings, by the textbook table of lengths for all pairs of prefixes.
//!
//! Time and memory grow with the product of the lengths. As in Redis, the table may take at most
//! [`STRING_BYTES_MAX`] bytes.

use super::STRING_BYTES_MAX;
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::error::CommandError;
use crate::layout::strings::StoredString;
use crate::number::integer;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::memory::make;

/// Cells of the table that are filled in the time of a [step](rangekv_model::eval::Txn::spend).
const CELLS_PER_STEP: usize = 512;

/// The largest table for strings of different ranges. The router fills it, and other connections wait meanwhile.
const CROSS_RANGE_CELLS_MAX: usize = 1 << 24;

const TOO_LONG_ACROSS_RANGES: CommandError = CommandError::Of(
    "ERR the strings lie in different ranges and are too long to be compared there, use a {hash tag}",
);

/// The options of `LCS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LcsOptions {
    length_only: bool,
    indexes: bool,
    with_match_length: bool,
    match_length_min: i64,
}

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN n] [WITHMATCHLEN]` within one range.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let (first, second) = (call.key(1), call.key(2));
    let not_strings = |_| CommandError::LcsNotStrings;
    let a = call.read_string(&first).map_err(not_strings)?;
    let b = call.read_string(&second).map_err(not_strings)?;
    let length = |text: &Option<StoredString<'_>>| text.as_ref().map_or(0, StoredString::len);
    parse_options(&call.args[3..])?;
    let cells = LcsTable::cells(length(&a), length(&b))?;
    call.txn.spend((cells / CELLS_PER_STEP) as u64);
    let all = |text: Option<StoredString<'_>>| text.map_or_default(|text| text.all(&*call.txn));
    compare(call.protocol, call.args, &all(a), &all(b))
}

/// The reply to `LCS` for values that were fetched from different ranges.
///
/// `args` is the whole command, its name first; a missing key counts as an empty string. If
/// one of the keys held something else than a string, the answer is
/// [`CommandError::LcsNotStrings`] instead.
pub fn lcs(protocol: RespVersion, args: &[Bytes], a: &[u8], b: &[u8]) -> Bytes {
    let reply = match LcsTable::cells(a.len() as u64, b.len() as u64) {
        Ok(cells) if cells > CROSS_RANGE_CELLS_MAX => Err(TOO_LONG_ACROSS_RANGES),
        _ => compare(protocol, args, a, b),
    };
    reply.unwrap_or_else(|error| error.to_reply())
}

fn compare(protocol: RespVersion, args: &[Bytes], a: &[u8], b: &[u8]) -> CommandResult {
    let options = parse_options(args.get(3..).unwrap_or_default())?;
    let table = LcsTable::fill(a, b)?;
    if options.indexes {
        return Ok(reply_matches(protocol, &options, &table, a, b));
    }
    if options.length_only {
        return Ok(reply::int(i64::from(table.length())));
    }
    let mut common = Vec::with_capacity(table.length() as usize);
    table.trace(a, b, |i, _| common.push(a[i]));
    common.reverse();
    Ok(reply::bulk(&common))
}

fn parse_options(args: &[Bytes]) -> CommandResult<LcsOptions> {
    let mut options = LcsOptions::default();
    let mut rest = args.iter();
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"idx" => options.indexes = true,
            b"len" => options.length_only = true,
            b"withmatchlen" => options.with_match_length = true,
            b"minmatchlen" => {
                let length = rest.next().ok_or(CommandError::Syntax)?;
                options.match_length_min = integer(length)?;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    if options.indexes && options.length_only {
        let error = "ERR If you want both the length and indexes, please just use IDX.";
        return Err(CommandError::Of(error));
    }
    Ok(options)
}

fn reply_matches(
    protocol: RespVersion,
    options: &LcsOptions,
    table: &LcsTable,
    a: &[u8],
    b: &[u8],
) -> Bytes {
    // Runs of bytes that both strings have in common: where each begins in `a` and in `b`, and its length.
    let mut matches: Vec<(usize, usize, usize)> = Vec::new();
    table.trace(a, b, |i, j| match matches.last_mut() {
        Some(last) if (last.0, last.1) == (i + 1, j + 1) => *last = (i, j, last.2 + 1),
        _ => matches.push((i, j, 1)),
    });
    matches.retain(|(.., length)| *length as i64 >= options.match_length_min);
    let mut reply = ReplyWriter::new(protocol);
    reply.map(2).bulk(b"matches").array(matches.len());
    for (a, b, length) in matches {
        reply.array(if options.with_match_length { 3 } else { 2 });
        for start in [a, b] {
            let end = start + length - 1;
            reply.array(2).int(start as i64).int(end as i64);
        }
        if options.with_match_length {
            reply.int(length as i64);
        }
    }
    reply.bulk(b"len").int(i64::from(table.length()));
    reply.finish()
}

/// The lengths of the longest common subsequences of all pairs of prefixes, row by row.
struct LcsTable {
    lengths: Vec<u32>,
    width: usize,
}

impl LcsTable {
    /// The number of lengths in the table for strings of `a` and `b` bytes, or an error if the
    /// table would be too large.
    fn cells(a: u64, b: u64) -> CommandResult<usize> {
        let cells = (a + 1) * (b + 1);
        if cells * size_of::<u32>() as u64 > STRING_BYTES_MAX {
            let error =
                "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
            return Err(CommandError::Of(error));
        }
        Ok(cells as usize)
    }

    fn fill(a: &[u8], b: &[u8]) -> CommandResult<LcsTable> {
        let width = b.len() + 1;
        let cells = Self::cells(a.len() as u64, b.len() as u64)?;
        make(cells * size_of::<u32>());
        let mut lengths = vec![0u32; cells];
        for (i, &byte) in a.iter().enumerate() {
            let (above, row) = lengths[i * width..][..2 * width].split_at_mut(width);
            for (j, &other) in b.iter().enumerate() {
                row[j + 1] = if byte == other {
                    above[j] + 1
                } else {
                    above[j + 1].max(row[j])
                };
            }
        }
        Ok(LcsTable { lengths, width })
    }

    /// The length for the whole strings.
    fn length(&self) -> u32 {
        self.lengths.last().copied().unwrap_or(0)
    }

    /// Calls `each` with the positions in `a` and `b` of one longest common subsequence, last byte first.
    /// If there are several, it takes the same one as Redis: on a tie, leave the end of `b` first.
    fn trace(&self, a: &[u8], b: &[u8], mut each: impl FnMut(usize, usize)) {
        let (mut i, mut j) = (a.len(), b.len());
        while i > 0 && j > 0 {
            if a[i - 1] == b[j - 1] {
                (i, j) = (i - 1, j - 1);
                each(i, j);
            } else if self.lengths[(i - 1) * self.width + j] > self.lengths[i * self.width + j - 1]
            {
                i -= 1;
            } else {
                j -= 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(a: &str, b: &str, options: &str) -> String {
        let args: Vec<Bytes> = format!("LCS k1 k2 {options}")
            .split_whitespace()
            .map(|arg| arg.to_owned().into())
            .collect();
        let reply = lcs(RespVersion::Resp2, &args, a.as_bytes(), b.as_bytes());
        String::from_utf8_lossy(&reply).replace("\r\n", " ")
    }

    #[test]
    fn the_documented_example() {
        let (a, b) = ("ohmytext", "mynewtext");
        assert_eq!(ask(a, b, ""), "$6 mytext ");
        assert_eq!(ask(a, b, "LEN"), ":6 ");
        assert_eq!(
            ask(a, b, "IDX"),
            "*4 $7 matches *2 *2 *2 :4 :7 *2 :5 :8 *2 *2 :2 :3 *2 :0 :1 $3 len :6 "
        );
        assert_eq!(
            ask(a, b, "IDX MINMATCHLEN 4 WITHMATCHLEN"),
            "*4 $7 matches *1 *3 *2 :4 :7 *2 :5 :8 :4 $3 len :6 "
        );
    }

    #[test]
    fn edges() {
        assert_eq!(ask("", "", ""), "$0  ");
        assert_eq!(ask("", "a", "IDX"), "*4 $7 matches *0 $3 len :0 ");
        assert_eq!(ask("a", "a", "MINMATCHLEN"), "-ERR syntax error ");
        assert_eq!(
            ask("a", "a", "MINMATCHLEN x"),
            "-ERR value is not an integer or out of range "
        );
        assert!(ask("a", "a", "LEN IDX").contains("please just use IDX"));
        let large = "x".repeat(5_000);
        assert!(ask(&large, &large, "LEN").contains("use a {hash tag}"));
        let large = "x".repeat(20_000);
        assert!(ask(&large, &large, "LEN").contains("Insufficient memory"));
    }
}
