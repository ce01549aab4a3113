//! Reads RESP2 from a stream that waits for its bytes: replies, and the commands of replication.
//!
//! No library serves here. A replica must count its bytes, and the reply to a `DUMP` may not fit into memory.

use bytes::Bytes;
use rangekv_model_redis::number::parse_int;
use std::io::{self, BufRead, Read};

/// The longest line, and the deepest nesting of arrays.
const LINE_BYTES_MAX: u64 = 64 << 10;
const DEPTH_MAX: usize = 16;

/// A reply.
#[derive(Debug, PartialEq, Eq)]
pub enum SourceReply {
    /// A simple or bulk string, or the digits of an integer.
    Text(Bytes),
    Error(String),
    Nil,
    Array(Vec<SourceReply>),
}

impl SourceReply {
    /// Empty unless it is a text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes()).into_owned()
    }

    /// Empty unless it is a text.
    pub fn bytes(&self) -> Bytes {
        match self {
            SourceReply::Text(text) => text.clone(),
            _ => Bytes::new(),
        }
    }

    pub fn number(&self) -> Option<i64> {
        parse_int(&self.bytes())
    }

    /// Empty unless it is an array.
    pub fn items(&self) -> &[SourceReply] {
        match self {
            SourceReply::Array(items) => items,
            _ => &[],
        }
    }

    /// The value of a name in an array of names and values.
    pub fn field(&self, name: &str) -> &SourceReply {
        let mut pairs = self.items().as_chunks::<2>().0.iter();
        let found = pairs.find(|pair| pair[0].bytes() == name);
        found.map_or(&SourceReply::Nil, |pair| &pair[1])
    }
}

pub fn not_resp(line: &[u8]) -> io::Error {
    let shown = line[..line.len().min(60)].escape_ascii();
    let why = format!("it does not answer as Redis does: \"{shown}\"");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

pub fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "it has closed the connection")
}

/// The next line that is not empty, without its end. A master sends empty lines while it prepares a snapshot.
pub fn line(from: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while line.is_empty() {
        if from.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
            return Err(closed());
        }
        if line.pop_if(|last| *last == b'\n').is_none() {
            let is_long = line.len() as u64 == LINE_BYTES_MAX;
            return Err(if is_long { not_resp(&line) } else { closed() });
        }
        line.pop_if(|last| *last == b'\r');
    }
    Ok(line)
}

/// The next reply.
pub fn read(from: &mut impl BufRead) -> io::Result<SourceReply> {
    let line = line(from)?;
    after(line, from, 0)
}

/// The reply that begins with `line`, inside so many arrays.
pub fn after(mut line: Vec<u8>, from: &mut impl BufRead, depth: usize) -> io::Result<SourceReply> {
    Ok(match (line[0], parse_int(&line[1..])) {
        (b'+' | b':', _) => SourceReply::Text(line.split_off(1).into()),
        (b'-', _) => SourceReply::Error(String::from_utf8_lossy(&line[1..]).into_owned()),
        (b'$' | b'*', Some(-1)) => SourceReply::Nil,
        (b'$', Some(length @ 0..)) => {
            // A wrong length takes no more memory than there are bytes.
            let mut text = Vec::with_capacity(length.min(1 << 20) as usize + 2);
            if from.take(length as u64 + 2).read_to_end(&mut text)? as u64 != length as u64 + 2 {
                return Err(closed());
            }
            text.ends_with(b"\r\n").ok_or_else(|| not_resp(&text))?;
            text.truncate(length as usize);
            SourceReply::Text(text.into())
        }
        (b'*', Some(count @ 0..)) if depth < DEPTH_MAX => {
            let item = |_| after(self::line(from)?, from, depth + 1);
            SourceReply::Array((0..count).map(item).collect::<io::Result<_>>()?)
        }
        _ => return Err(not_resp(&line)),
    })
}

/// The next command of a replication stream, with its name.
pub fn command(from: &mut impl BufRead) -> io::Result<Vec<Bytes>> {
    match read(from)? {
        SourceReply::Array(args)
            if !args.is_empty() && args.iter().all(|it| matches!(it, SourceReply::Text(_))) =>
        {
            Ok(args.iter().map(SourceReply::bytes).collect())
        }
        other => Err(not_resp(format!("{other:?}").as_bytes())),
    }
}

/// Whether a [`command`] has this name.
pub fn is(args: &[Bytes], name: &str) -> bool {
    args[0].eq_ignore_ascii_case(name.as_bytes())
}

/// Adds a command to `out`.
pub fn encode(out: &mut Vec<u8>, args: &[&[u8]]) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_takes_exactly_its_bytes_and_half_of_one_is_an_error() {
        let mut bytes = b"\n\n".to_vec();
        encode(&mut bytes, &[b"SET", b"", b"a\r\nb"]);
        for length in 0..bytes.len() {
            assert_eq!(
                command(&mut &bytes[..length]).unwrap_err().kind(),
                io::ErrorKind::UnexpectedEof,
                "{length}"
            );
        }
        bytes.push(b'*');
        let mut rest = &bytes[..];
        assert_eq!(command(&mut rest).unwrap(), ["SET", "", "a\r\nb"]);
        assert_eq!(rest, b"*");
    }

    #[test]
    fn what_is_no_command_is_refused() {
        let deep = "*1\r\n".repeat(100_000);
        for wrong in [
            "HTTP/1.1 400\r\n",
            "*0\r\n",
            "+OK\r\n",
            "*1\r\n$1\r\nabc",
            "*1\r\n$-2\r\n",
            "*1\r\n$-1\r\n",
            &deep,
        ] {
            assert_eq!(
                command(&mut wrong.as_bytes()).unwrap_err().kind(),
                io::ErrorKind::InvalidData,
                "{wrong:.20}"
            );
        }
    }
}
