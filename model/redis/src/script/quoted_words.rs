//! Lines of words with quotes: inline commands, and the first lines of scripts and libraries.

use bytes::Bytes;

/// A quote is not closed, or its word goes on behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnbalancedQuotes;

/// Adds the words of a line to `args`, as Redis's `sdssplitargs` does: blanks separate arguments, double
/// quotes allow escapes, single quotes only `\'`, and a closing quote must end its argument.
pub fn split(line: &Bytes, args: &mut Vec<Bytes>) -> Result<(), UnbalancedQuotes> {
    let blank = |b: u8| matches!(b, b' ' | b'\t' | b'\n' | 0x0b | 0x0c | b'\r' | 0);
    let bytes = &line[..];
    let mut i = 0;
    loop {
        while i < bytes.len() && blank(bytes[i]) {
            i += 1;
        }
        if i >= bytes.len() {
            return Ok(());
        }
        let start = i;
        while i < bytes.len() && !blank(bytes[i]) && !matches!(bytes[i], b'"' | b'\'') {
            i += 1;
        }
        if i >= bytes.len() || blank(bytes[i]) {
            args.push(line.slice(start..i));
            continue;
        }
        let mut arg = bytes[start..i].to_vec();
        while i < bytes.len() && !blank(bytes[i]) {
            let byte = bytes[i];
            i += 1;
            match byte {
                b'"' => i = double_quoted(bytes, i, &mut arg)?,
                b'\'' => i = single_quoted(bytes, i, &mut arg)?,
                other => arg.push(other),
            }
            if matches!(byte, b'"' | b'\'') && bytes.get(i).is_some_and(|b| !blank(*b)) {
                return Err(UnbalancedQuotes);
            }
        }
        args.push(Bytes::from(arg));
    }
}

fn double_quoted(bytes: &[u8], mut i: usize, arg: &mut Vec<u8>) -> Result<usize, UnbalancedQuotes> {
    let hex = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
    loop {
        let (byte, length) = match bytes[i..] {
            [] | [b'\\'] => return Err(UnbalancedQuotes),
            [b'"', ..] => return Ok(i + 1),
            [b'\\', b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (hex(high) * 16 + hex(low), 4)
            }
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'b', ..] => (0x08, 2),
            [b'\\', b'a', ..] => (0x07, 2),
            [b'\\', escaped, ..] => (escaped, 2),
            [plain, ..] => (plain, 1),
        };
        arg.push(byte);
        i += length;
    }
}

fn single_quoted(bytes: &[u8], mut i: usize, arg: &mut Vec<u8>) -> Result<usize, UnbalancedQuotes> {
    loop {
        let (byte, length) = match bytes[i..] {
            [] => return Err(UnbalancedQuotes),
            [b'\'', ..] => return Ok(i + 1),
            [b'\\', b'\'', ..] => (b'\'', 2),
            [plain, ..] => (plain, 1),
        };
        arg.push(byte);
        i += length;
    }
}
