//! The rights that a script carries to the node that runs it, as one more argument behind the client's own.
//!
//! ```text
//! \0\0rights\0 | the user's name and rules, encoded as the arguments of a command
//! ```
//!
//! The database of that encoding is 1 if the client tracks keys, else 0. While databases are full, the last rules are
//! each a zero byte and the bits of 32 databases, the lowest last.
//!
//! A script without such an argument may do everything. Invariant: a client can't forge the argument. Only the last
//! argument counts, and the frontend appends one whenever the user is restricted or the client's last argument looks like one.

use super::AclRights;
use crate::command_codec::{RespVersion, decode_command, encode_command};
use crate::layout::keys::{Database, DatabaseSet};
use crate::table::spec::{self, CommandGroup};
use bytes::Bytes;

const MARK: &[u8] = b"\0\0rights\0";

/// The user who has started a script.
#[derive(Debug, Default)]
pub struct ScriptCaller {
    /// The user's name.
    pub name: Bytes,
    /// What the script may do.
    pub rights: AclRights,
    /// The client wants to hear which keys the script has [read](crate::script::messages::ScriptMessage::Read).
    pub is_tracking: bool,
    /// The databases whose writes were refused for `maxmemory` when the script was sent.
    pub full: DatabaseSet,
}

/// Appends a user's rights to a command as its client has sent it, if the command runs a script and needs them.
pub fn attach(
    args: &mut Vec<Bytes>,
    name: &Bytes,
    rights: &AclRights,
    is_tracking: bool,
    full: DatabaseSet,
) {
    if (is_tracking || !full.is_empty() || !rights.allow_everything() || is_marked(args))
        && runs_script(args)
    {
        let mut words = [vec![name.clone()], rights.rules()].concat();
        let halves = full.0.map(|it| [it as u32, (it >> 32) as u32]);
        for bits in halves.iter().flatten().rev().skip_while(|it| **it == 0) {
            words.push([&[0][..], &bits.to_be_bytes()].concat().into());
        }
        let flag = Database::new(is_tracking.into());
        let encoded = encode_command(RespVersion::Resp2, flag, &words);
        args.push([MARK, &encoded].concat().into());
    }
}

/// A command without what [`attach`] has appended.
pub fn typed(args: &[Bytes]) -> &[Bytes] {
    &args[..args.len() - usize::from(is_marked(args) && runs_script(args))]
}

/// The user that [`attach`] has appended. A user whose rules can't be read may do nothing.
pub fn caller(args: &[Bytes]) -> Option<ScriptCaller> {
    let attached = args.get(typed(args).len())?;
    let read = || {
        // The flag is taken out, because release 0.2.0 sets it in the short header, which has no database 1.
        let mut encoded = attached[MARK.len()..].to_vec();
        let is_tracking = std::mem::take(encoded.get_mut(1)?) == 1;
        let words = decode_command(&encoded.into()).ok()?.args;
        let (name, mut rights) = (words[0].clone(), AclRights::default());
        let mut full = DatabaseSet::NONE;
        for (behind, rule) in words[1..].iter().rev().enumerate().rev() {
            match &rule[..] {
                [0, bits @ ..] => {
                    let bits = u64::from(u32::from_be_bytes(bits.try_into().ok()?));
                    *full.0.get_mut(behind / 2)? |= bits << (behind % 2 * 32);
                }
                _ => rights.apply(rule).ok()?,
            }
        }
        Some(ScriptCaller {
            name,
            rights,
            is_tracking,
            full,
        })
    };
    Some(read().unwrap_or_default())
}

fn is_marked(args: &[Bytes]) -> bool {
    matches!(args, [_, _, _, .., last] if last.starts_with(MARK))
}

fn runs_script(args: &[Bytes]) -> bool {
    spec::lookup(&args[0])
        .is_some_and(|spec| spec.group == CommandGroup::Scripting && spec.count_at > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_headers_carry_the_flag_of_tracking() {
        for header in [&b"\x02\x01"[..], b"\x12\x01\x0F"] {
            let mut args = ["EVAL", "", "0"].map(Bytes::from).to_vec();
            args.push([MARK, header, b"\x01\x03ada"].concat().into());
            let caller = caller(&args).unwrap();
            assert!(caller.is_tracking && caller.name == "ada");
        }
    }

    #[test]
    fn full_databases_round_trip() {
        for numbers in [&[3][..], &[32], &[0, 70, 255]] {
            let full = DatabaseSet::from_iter(numbers.iter().copied());
            let mut args = ["EVAL", "", "0"].map(Bytes::from).to_vec();
            attach(
                &mut args,
                &"user".into(),
                &AclRights::default(),
                false,
                full,
            );
            assert_eq!(caller(&args).unwrap().full, full);
        }
    }
}
