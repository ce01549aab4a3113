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
    let hex = |b: Option<&u8>| b.and_then(|b| (*b as char).to_digit(16)).map(|d| d as u8);
    loop {
        match bytes.get(i) {
            None => return Err(UnbalancedQuotes),
            Some(b'"') => return Ok(i + 1),
            Some(b'\\') => {
                let Some(&escaped) = bytes.get(i + 1) else {
                    return Err(UnbalancedQuotes);
                };
                if escaped == b'x' {
                    if let (Some(high), Some(low)) = (hex(bytes.get(i + 2)), hex(bytes.get(i + 3)))
                    {
                        arg.push(high * 16 + low);
                        i += 4;
                        continue;
                    }
                }
                arg.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 0x08,
                    b'a' => 0x07,
                    other => other,
                });
                i += 2;
            }
            Some(other) => {
                arg.push(*other);
                i += 1;
            }
        }
    }
}

fn single_quoted(bytes: &[u8], mut i: usize, arg: &mut Vec<u8>) -> Result<usize, UnbalancedQuotes> {
    loop {
        match bytes.get(i) {
            None => return Err(UnbalancedQuotes),
            Some(b'\'') => return Ok(i + 1),
            Some(b'\\') if bytes.get(i + 1) == Some(&b'\'') => {
                arg.push(b'\'');
                i += 2;
            }
            Some(other) => {
                arg.push(*other);
                i += 1;
            }
        }
    }
}
