//! How a command travels from the router to the leader that evaluates it.
//!
//! ```text
//! header | argc, varint | (length, varint | bytes) × argc
//!
//! header, a byte each: 10 + protocol (2 or 3) | database | last database
//! ```
//!
//! The *short header*, `protocol | 00`, is only read. Release 0.2.0 sends it with its own commands, and has stored it in the records of users.
//!
//! A client that is not to hear of its own writes is named in front of the command: `A0 | its number, 8 bytes`.
//!
//! The protocol travels along because the reply is RESP in the client's own version, which
//! the router forwards without parsing. Varints are LEB128: 7 bits per byte, low bits first.
//! Arguments are slices of the request's one buffer; nothing is copied.

use crate::layout::keys::{Database, DatabaseLayout};
use bytes::Bytes;
use rangekv_proto::varint::{self, VarintError};

/// The version of RESP that a client speaks (`HELLO`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
pub enum RespVersion {
    /// RESP2, which every connection begins with.
    #[default]
    Resp2,
    /// RESP3: maps, sets, nulls, doubles and push messages have types of their own.
    Resp3,
}

impl RespVersion {
    /// The version number, as in `HELLO 3`.
    pub fn version(self) -> u8 {
        match self {
            RespVersion::Resp2 => 2,
            RespVersion::Resp3 => 3,
        }
    }
}

/// Arguments that are kept without an allocation; `SET key value EX 10` has five.
const INLINE_ARGS: usize = 5;

/// The arguments of a command, its name first.
pub type Args = smallvec::SmallVec<Bytes, INLINE_ARGS>;

/// A decoded command.
#[derive(Clone, Debug)]
pub struct DecodedCommand {
    /// The protocol version of the reply.
    pub protocol: RespVersion,
    /// The connection's database.
    pub db: Database,
    /// The command's name and its arguments; never empty.
    pub args: Args,
}

/// Why bytes are not a command. Only a defect of the sender can cause it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandDecodeError {
    /// The bytes end in the middle of a command.
    #[error("command is cut short at byte {at}")]
    Truncated {
        /// Offset at which more was expected.
        at: usize,
    },
    /// Neither RESP2 nor RESP3.
    #[error("unknown protocol {0}")]
    Protocol(u8),
    /// The layout has no such database.
    #[error("no database {0}")]
    Database(u8),
    /// A varint that exceeds 64 bits.
    #[error("number too large at byte {at}")]
    Varint {
        /// Offset of its first byte.
        at: usize,
    },
    /// A command without a name.
    #[error("command without arguments")]
    Empty,
    /// Bytes after the last argument.
    #[error("{0} bytes after the last argument")]
    Trailing(usize),
}

/// Encodes a command in one allocation of exactly its size.
///
/// `args` begins with the command's name and is not empty.
pub fn encode_command(protocol: RespVersion, db: Database, args: &[Bytes]) -> Bytes {
    encode_slices(protocol, db, args)
}

/// As [`encode_command`], for arguments of any type.
pub fn encode_slices(protocol: RespVersion, db: Database, args: &[impl AsRef<[u8]>]) -> Bytes {
    debug_assert!(!args.is_empty());
    let header = header(protocol, db);
    let args = args.iter().map(AsRef::as_ref);
    let sizes = args.clone().map(|a| varint::size(a.len() as u64) + a.len());
    let size = header.len() + varint::size(args.len() as u64) + sizes.sum::<usize>();
    let mut out = Vec::with_capacity(size);
    out.extend_from_slice(&header);
    varint::put(&mut out, args.len() as u64);
    for arg in args {
        varint::put(&mut out, arg.len() as u64);
        out.extend_from_slice(arg);
    }
    debug_assert_eq!(out.len(), size);
    out.into()
}

/// Added to the protocol's version in all headers but the short one.
const LONG: u8 = 0x10;

/// The layout of a command with the short header. It reaches no database but 0: a gateway of release 0.2.0 that has missed the end of
/// its migration sends that header for its clients, too, and looks for the other databases in the wrong ranges.
pub(crate) const SHORT_HEADER_LAYOUT: DatabaseLayout = DatabaseLayout::up_to(0);

/// The header of a command.
#[inline]
pub(crate) fn header(protocol: RespVersion, db: Database) -> [u8; 3] {
    [LONG | protocol.version(), db.number, db.layout.last()]
}

/// What the [`header`] of a command without an author says, and its length.
#[inline]
pub(crate) fn read_header(
    bytes: &[u8],
) -> Result<(RespVersion, Database, usize), CommandDecodeError> {
    let (first, number, layout, length) = match *bytes {
        [first, number, ..] if first & LONG == 0 => (first, number, SHORT_HEADER_LAYOUT, 2),
        [first, number, last, ..] => (first, number, DatabaseLayout::up_to(last), 3),
        _ => return Err(CommandDecodeError::Truncated { at: bytes.len() }),
    };
    let protocol = match first & !LONG {
        2 => RespVersion::Resp2,
        3 => RespVersion::Resp3,
        _ => return Err(CommandDecodeError::Protocol(first)),
    };
    let db = layout.database(number);
    let db = db.ok_or(CommandDecodeError::Database(number))?;
    Ok((protocol, db, length))
}

/// First byte of a command that names its author.
const AUTHOR: u8 = 0xA0;

/// Puts the author's number, which is not 0, in front of an encoded command.
pub fn with_author(author: u64, command: &Bytes) -> Bytes {
    [&[AUTHOR][..], &author.to_be_bytes(), command]
        .concat()
        .into()
}

/// The number of the author in front of an encoded command, and the command without it. 0 = there is no author.
#[inline]
pub fn split_author(command: &[u8]) -> (u64, &[u8]) {
    let named = command
        .strip_prefix(&[AUTHOR])
        .and_then(<[u8]>::split_first_chunk);
    named.map_or((0, command), |(author, rest)| {
        (u64::from_be_bytes(*author), rest)
    })
}

/// Decodes what [`encode_command`] wrote; the arguments share the memory of `bytes`.
pub fn decode_command(bytes: &Bytes) -> Result<DecodedCommand, CommandDecodeError> {
    let (_, command) = split_author(bytes);
    let (protocol, db, header_bytes) = read_header(command)?;
    let mut at = bytes.len() - command.len() + header_bytes;
    let count = read_length(bytes, &mut at)?;
    if count == 0 {
        return Err(CommandDecodeError::Empty);
    }
    // Each argument takes at least one byte, so the size of the request bounds the allocation.
    if count > bytes.len() - at {
        return Err(CommandDecodeError::Truncated { at: bytes.len() });
    }
    let mut args = Args::with_capacity(count);
    for _ in 0..count {
        let length = read_length(bytes, &mut at)?;
        if length > bytes.len() - at {
            return Err(CommandDecodeError::Truncated { at: bytes.len() });
        }
        args.push(bytes.slice(at..at + length));
        at += length;
    }
    if at != bytes.len() {
        return Err(CommandDecodeError::Trailing(bytes.len() - at));
    }
    Ok(DecodedCommand { protocol, db, args })
}

/// The database, the number of arguments with the name, the name, and the argument behind it, which is empty if there is
/// none. `None` if the command is malformed there. Much cheaper than [`decode_command`].
pub fn beginning(bytes: &[u8]) -> Option<(Database, usize, &[u8], &[u8])> {
    let (_, db, mut at) = read_header(bytes).ok()?;
    let count = read_length(bytes, &mut at).ok()?;
    let mut next = || {
        let length = read_length(bytes, &mut at).ok()?;
        let argument = bytes.get(at..at.checked_add(length)?)?;
        at += length;
        Some(argument)
    };
    let name = next()?;
    let behind = if count > 1 { next()? } else { &[] };
    Some((db, count, name, behind))
}

fn read_length(bytes: &[u8], at: &mut usize) -> Result<usize, CommandDecodeError> {
    let (value, size) = varint::get(&bytes[*at..]).map_err(|error| match error {
        VarintError::CutShort => CommandDecodeError::Truncated { at: bytes.len() },
        VarintError::TooLarge => CommandDecodeError::Varint { at: *at },
    })?;
    let length = usize::try_from(value).map_err(|_| CommandDecodeError::Varint { at: *at })?;
    *at += size;
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn layout_is_as_documented() {
        let args = [Bytes::from("GET"), Bytes::from(vec![b'k'; 200])];
        let encoded = encode_command(RespVersion::Resp3, Database::new(7), &args);
        assert_eq!(&encoded[..10], b"\x13\x07\x0F\x02\x03GET\xC8\x01");
        assert_eq!(encoded.len(), 10 + 200);
    }

    #[test]
    fn the_short_header_names_database_0_alone() {
        let command = decode_command(&Bytes::from_static(b"\x03\x00\x01\x04PING")).unwrap();
        assert_eq!(
            (command.protocol, command.db),
            (RespVersion::Resp3, Database::ZERO)
        );
        assert_eq!(command.db.layout.database(1), None);
    }

    #[test]
    fn what_is_no_command_is_refused() {
        for (bytes, expected) in [
            (&b""[..], CommandDecodeError::Truncated { at: 0 }),
            (b"\x02\x00", CommandDecodeError::Truncated { at: 2 }),
            (b"\x04\x00\x01\x00", CommandDecodeError::Protocol(4)),
            (b"\x02\x01\x01\x00", CommandDecodeError::Database(1)),
            (b"\x12\x20\x1F\x01\x00", CommandDecodeError::Database(32)),
            (b"\x02\x00\x00", CommandDecodeError::Empty),
            (
                b"\x02\x00\x01\x03GE",
                CommandDecodeError::Truncated { at: 6 },
            ),
            (b"\x02\x00\x01\x03GETx", CommandDecodeError::Trailing(1)),
            (
                b"\x02\x00\xFF\xFF\xFF\xFF\x7F",
                CommandDecodeError::Truncated { at: 7 },
            ),
            (
                b"\x02\x00\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\x7F",
                CommandDecodeError::Varint { at: 2 },
            ),
        ] {
            let bytes = Bytes::from_static(bytes);
            assert_eq!(decode_command(&bytes).unwrap_err(), expected, "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn commands_round_trip(
            resp3: bool,
            db in any::<u8>().prop_map(Database::new),
            args in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 1..12),
        ) {
            let protocol = if resp3 { RespVersion::Resp3 } else { RespVersion::Resp2 };
            let args: Vec<Bytes> = args.into_iter().map(Bytes::from).collect();
            let command = decode_command(&encode_command(protocol, db, &args)).unwrap();
            prop_assert_eq!(command.protocol, protocol);
            prop_assert_eq!(command.db, db);
            prop_assert_eq!(&command.args[..], &args[..]);
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode_command(&Bytes::from([&[2, 0][..], &bytes].concat()));
        }
    }
}
