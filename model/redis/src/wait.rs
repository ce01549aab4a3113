//! The arguments of `WAIT numreplicas timeout` and `WAITAOF numlocal numreplicas timeout`.

use super::error::CommandError;
use super::number::parse_int;
use bytes::Bytes;

/// The acknowledgements that a `WAIT` or `WAITAOF` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitTarget {
    /// For `WAITAOF`: whether the leader's own disk must have the write (1) or not (0).
    pub local: Option<u64>,
    /// Replicas besides the leader.
    pub replicas: u64,
    /// Milliseconds; 0 = no limit.
    pub timeout_ms: u64,
}

impl WaitTarget {
    /// Reads a command whose number of arguments is right. The errors are those of Redis.
    pub fn parse(args: &[Bytes]) -> Result<WaitTarget, CommandError> {
        let integer = |arg: &Bytes| parse_int(arg).ok_or(CommandError::NotInteger);
        let refuse = |why| Err(CommandError::Of(why));
        let (local, counts) = match args {
            [_, local, rest @ ..] if rest.len() == 2 => match integer(local)? {
                local @ 0..=1 => (Some(local as u64), rest),
                _ => return refuse("ERR value is out of range, value must between 0 and 1"),
            },
            args => (None, &args[1..]),
        };
        let replicas = match (integer(&counts[0])?, local) {
            (count @ 0.., _) => count as u64,
            // Redis accepts a negative number, which asks for no replicas.
            (_, None) => 0,
            (_, Some(_)) => return refuse("ERR value is out of range, must be positive"),
        };
        match parse_int(&counts[1]) {
            Some(timeout @ 0..) => Ok(WaitTarget {
                local,
                replicas,
                timeout_ms: timeout as u64,
            }),
            Some(_) => refuse("ERR timeout is negative"),
            None => refuse("ERR timeout is not an integer or out of range"),
        }
    }
}
