//! Error replies, in the words of Redis 7.4.
//!
//! Every replica would give the same error: these are replies to a client, not faults of a store.

use super::reply;
use bytes::Bytes;

/// An error reply. [`std::fmt::Display`] gives its text, which begins with the code by which
/// clients distinguish errors.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// No row of the command table has this name.
    #[error("ERR unknown command '{name}', with args beginning with: {args}")]
    UnknownCommand {
        /// As typed, at most 128 bytes.
        name: String,
        /// The first arguments, quoted, at most 128 bytes in all.
        args: String,
    },
    /// RangeKV leaves out this command of Redis or Valkey on purpose.
    #[error("ERR unknown {what} '{name}': {reason}")]
    Unsupported {
        /// `command` or `subcommand`.
        what: &'static str,
        /// As typed, at most 128 bytes.
        name: String,
        /// Why it is left out, or what to use instead.
        reason: &'static str,
    },
    /// Too few or too many arguments for the named command.
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(String),
    /// The command does not have an option, or does not allow it together with another one.
    #[error("ERR syntax error")]
    Syntax,
    /// Not a decimal integer of 64 bits.
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// Not a floating-point number.
    #[error("ERR value is not a valid float")]
    NotFloat,
    /// The sum does not fit into 64 bits.
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    /// The smallest integer has no negation.
    #[error("ERR decrement would overflow")]
    DecrementOverflow,
    /// The sum is not a finite number.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// Not positive, or too far in the future; for the named command.
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpire(&'static str),
    /// An option of `EXPIRE` and its kin that does not exist.
    #[error("ERR Unsupported option {0}")]
    UnsupportedOption(String),
    /// `NX` with another condition.
    #[error("ERR NX and XX, GT or LT options at the same time are not compatible")]
    ExpireNxWithOthers,
    /// `GT` with `LT`.
    #[error("ERR GT and LT options at the same time are not compatible")]
    ExpireGtWithLt,
    /// Longer than [`STRING_BYTES_MAX`](crate::types::string::STRING_BYTES_MAX).
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    StringTooLong,
    /// A negative offset.
    #[error("ERR offset is out of range")]
    OffsetOutOfRange,
    /// The key holds another type.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// `RENAME` of a key that does not exist.
    #[error("ERR no such key")]
    NoSuchKey,
    /// `COPY` of a key onto itself.
    #[error("ERR source and destination objects are the same")]
    SameObject,
    /// No such database.
    #[error("ERR DB index is out of range")]
    DatabaseOutOfRange,
    /// An integer outside the bounds of its option.
    #[error("ERR value is out of range, value must between {min} and {max}")]
    OutOfRange {
        /// Least value allowed.
        min: i64,
        /// Greatest value allowed.
        max: i64,
    },
    /// A container command has no such subcommand.
    #[error(
        "ERR unknown subcommand '{subcommand}'. Try {name} HELP.",
        name = .command.to_ascii_uppercase()
    )]
    UnknownSubcommand {
        /// The container, in any case.
        command: &'static str,
        /// As typed, at most 128 bytes.
        subcommand: String,
    },
    /// A subcommand has wrong options.
    #[error("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP.")]
    SubcommandSyntax {
        /// The container, upper case.
        command: &'static str,
        /// As typed, at most 128 bytes.
        subcommand: String,
    },
    /// There is no such consumer group; says which.
    #[error("NOGROUP {0}")]
    NoGroup(String),
    /// `XREAD` or `XREADGROUP` with a key that has no id; for the named command.
    #[error(
        "ERR Unbalanced '{0}' list of streams: for each stream key an ID{ids} must be specified.",
        ids = if *.0 == "xread" { ", '+', or '$'" } else { " or '>'" }
    )]
    Unbalanced(&'static str),
    /// The named command, `XCLAIM` or `XNACK`, has no such option.
    #[error("ERR Unrecognized {0} option '{1}'")]
    UnknownOption(&'static str, String),
    /// The data exceeds `maxmemory`, and nothing can be evicted.
    #[error("OOM command not allowed when used memory > 'maxmemory'.")]
    MemoryExceeded,
    /// `OBJECT FREQ`: how often a key is used is not recorded.
    #[error(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note \
         that when switching between policies at runtime LRU and LFU data will take some time to \
         adjust."
    )]
    NoFrequency,
    /// `LCS` of values that are not strings.
    #[error("ERR The specified keys must contain string values")]
    LcsNotStrings,
    /// `LCS` with both `LEN` and `IDX`.
    #[error("ERR If you want both the length and indexes, please just use IDX.")]
    LcsLenWithIdx,
    /// `LCS` of strings whose product of lengths is too large.
    #[error("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")]
    LcsTooLarge,
    /// `EVALSHA` of a script that this node does not know.
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    /// `COMMAND GETKEYS` of an unknown command.
    #[error("ERR Invalid command specified")]
    GetKeysUnknown,
    /// `COMMAND GETKEYS` of a command without keys.
    #[error("ERR The command has no key arguments")]
    GetKeysNone,
    /// `COMMAND GETKEYS` with the wrong number of arguments.
    #[error("ERR Invalid number of arguments specified for command")]
    GetKeysArity,
    /// `ZUNION` and its kin without keys; for the named command.
    #[error("ERR at least 1 input key is needed for '{0}' command")]
    NoInputKey(&'static str),
    /// `HSETEX` has no such option.
    #[error("ERR unknown argument: {0}")]
    UnknownArgument(String),
    /// Degrees beyond the bounds of the map.
    #[error("ERR invalid longitude,latitude pair {0}")]
    NoSuchPlace(String),
    /// `GEOSEARCH` without saying where, or how far.
    #[error("ERR exactly one of {options} can be specified for {command}")]
    ExactlyOneOf {
        /// The names of the options.
        options: &'static str,
        /// As typed, at most 128 bytes.
        command: String,
    },
    /// The full text of an error that only one command has.
    #[error("{0}")]
    Of(&'static str),
    /// The full text of an error that quotes a JSON path or value.
    #[error("{0}")]
    Json(String),
    /// The command would write more than one entry of the log may hold.
    #[error("ERR the command would write more than 256 MiB of elements at once; take smaller ranges or counts")]
    TooMuch,
    /// A command which the router answers was sent to a range: a defect of the sender.
    #[error("ERR '{0}' is not evaluated within a range")]
    NotEvaluated(&'static str),
    /// A key lies outside the range that was asked. The router hears [`NeedsOtherRanges`](crate::answer::Answer).
    #[error("{}", crate::answer::NEEDS_OTHER_RANGES[1..].trim_end())]
    OutsideRange,
    /// The bytes of a command could not be decoded: a defect of the sender.
    #[error("ERR malformed command: {0}")]
    Malformed(#[from] super::codec::CodecError),
}

impl CommandError {
    /// For a command that is not in the table; quotes it as Redis does.
    pub fn unknown_command(args: &[Bytes]) -> Self {
        const QUOTED_BYTES_MAX: usize = 128;
        if let Some(error) = args
            .first()
            .and_then(|name| crate::unsupported::command(name))
        {
            return error;
        }
        let name = args.first().map_or(String::new(), |name| printable(name));
        let mut quoted = String::new();
        for arg in args.iter().skip(1) {
            if quoted.len() >= QUOTED_BYTES_MAX {
                break;
            }
            let room = QUOTED_BYTES_MAX - quoted.len();
            let arg = &arg[..arg.len().min(room)];
            quoted.push_str(&format!("'{}' ", String::from_utf8_lossy(arg)));
        }
        CommandError::UnknownCommand { name, args: quoted }
    }

    /// For a subcommand that `command` does not have.
    pub fn unknown_subcommand(command: &'static str, subcommand: &[u8]) -> Self {
        CommandError::UnknownSubcommand {
            command,
            subcommand: printable(subcommand),
        }
    }

    /// For a subcommand with wrong options.
    pub fn subcommand_syntax(command: &'static str, subcommand: &[u8]) -> Self {
        CommandError::SubcommandSyntax {
            command,
            subcommand: printable(subcommand),
        }
    }

    /// The reply for this error. It looks the same in both protocol versions.
    pub fn to_reply(&self) -> Bytes {
        reply::error(&self.to_string())
    }
}

/// The part of a user's input that an error message shows: at most 128 bytes.
pub fn printable(typed: &[u8]) -> String {
    const BYTES_MAX: usize = 128;
    String::from_utf8_lossy(&typed[..typed.len().min(BYTES_MAX)]).into_owned()
}
