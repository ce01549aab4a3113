//! Error replies, in the words of Redis 7.4.
//!
//! Every replica would give the same error: these are replies to a client, not faults of a store.

use super::reply;
use bytes::Bytes;

/// An error reply. [`std::fmt::Display`] gives its text, which begins with the code by which
/// clients distinguish errors.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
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
    /// The sum is not a finite number.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// Not positive, or too far in the future; for the named command.
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpire(&'static str),
    /// An option of `EXPIRE` and its kin that does not exist.
    #[error("ERR Unsupported option {0}")]
    UnsupportedOption(String),
    /// Longer than [`STRING_BYTES_MAX`](crate::types::string::STRING_BYTES_MAX).
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    StringTooLong,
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
    /// The named command, `XCLAIM` or `XNACK`, has no such option.
    #[error("ERR Unrecognized {0} option '{1}'")]
    UnknownOption(&'static str, String),
    /// The data exceeds `maxmemory`, and nothing can be evicted.
    #[error("OOM command not allowed when used memory > 'maxmemory'.")]
    MemoryExceeded,
    /// `LCS` of values that are not strings.
    #[error("ERR The specified keys must contain string values")]
    LcsNotStrings,
    /// `EVALSHA` of a script that this node does not know.
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    /// The full text of an error that only one command has.
    #[error("{0}")]
    Of(&'static str),
    /// The same, if the text quotes something.
    #[error("{0}")]
    Text(String),
    /// The command would write more than one entry of the log may hold.
    #[error(
        "ERR the command would write more than 256 MiB of elements at once; take smaller ranges or counts"
    )]
    TooMuch,
    /// A key lies outside the range that was asked. The router hears [`NeedsOtherRanges`](crate::range_answer::RangeAnswer).
    #[error("{}", crate::range_answer::NEEDS_OTHER_RANGES[1..].trim_end())]
    OutsideRange,
    /// The bytes of a command could not be decoded: a defect of the sender.
    #[error("ERR malformed command: {0}")]
    Malformed(#[from] super::command_codec::CommandDecodeError),
}

impl CommandError {
    /// For a command that is not in the table; quotes it as Redis does.
    pub fn unknown_command(args: &[Bytes]) -> Self {
        const QUOTED_BYTES_MAX: usize = 128;
        let name = args.first().map_or(&[][..], |name| &name[..]);
        if let Some(error) = crate::unsupported::command(name) {
            return error;
        }
        let name = printable(name);
        let mut quoted = String::new();
        for arg in args.iter().skip(1) {
            if quoted.len() >= QUOTED_BYTES_MAX {
                break;
            }
            let room = QUOTED_BYTES_MAX - quoted.len();
            let arg = &arg[..arg.len().min(room)];
            quoted.push_str(&format!("'{}' ", String::from_utf8_lossy(arg)));
        }
        CommandError::Text(format!(
            "ERR unknown command '{name}', with args beginning with: {quoted}"
        ))
    }

    /// For a subcommand that `command` does not have.
    pub fn unknown_subcommand(command: &'static str, subcommand: &[u8]) -> Self {
        CommandError::UnknownSubcommand {
            command,
            subcommand: printable(subcommand),
        }
    }

    /// For a subcommand with wrong options. `command` is in upper case.
    pub fn subcommand_syntax(command: &'static str, subcommand: &[u8]) -> Self {
        let name = printable(subcommand);
        let why = "unknown subcommand or wrong number of arguments";
        CommandError::Text(format!("ERR {why} for '{name}'. Try {command} HELP."))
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
