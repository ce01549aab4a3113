//! Remembers where a connection has pushed, so that its next blocking pop does not pass the clients that the push has woken.

use bytes::Bytes;
use rangekv_model_redis::table::spec::{CommandFlags, CommandGroup, CommandSpec};

/// The place where a connection may have added elements that others wait for, since its last blocking command.
#[derive(Default, PartialEq, Eq, Debug)]
pub(crate) enum PushLocation {
    #[default]
    Nowhere,
    /// At this record key.
    At(Bytes),
    Anywhere,
}

impl PushLocation {
    /// The same after one more write, which has these record keys.
    #[inline]
    pub fn after(self, spec: &CommandSpec, keys: &[Bytes]) -> PushLocation {
        use CommandGroup::{Bitmap, Hash, HyperLogLog, Json, Set, Stream, String};
        match (self, spec.group, keys) {
            _ if spec.flags.contains(CommandFlags::BLOCKING) => PushLocation::Nowhere,
            (same, String | Hash | Set | Bitmap | HyperLogLog | Json | Stream, _) => same,
            (_, CommandGroup::Scripting, _) => PushLocation::Anywhere,
            (PushLocation::Nowhere, _, [key]) => PushLocation::At(key.clone()),
            (PushLocation::At(earlier), _, [key]) if earlier == key => PushLocation::At(earlier),
            _ => PushLocation::Anywhere,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::table::spec::lookup;

    #[test]
    fn a_push_counts_until_the_next_blocking_command() {
        let at_q = || PushLocation::At("q".into());
        for (writes, expected) in [
            ("set q", PushLocation::Nowhere),
            ("lpush q", at_q()),
            ("lpush q, set a, hset b, expire q", at_q()),
            ("lpush q, zadd r, incr a", PushLocation::Anywhere),
            ("lmove r q", PushLocation::Anywhere),
            ("eval a", PushLocation::Anywhere),
            ("eval a, blpop r, lpush q", at_q()),
        ] {
            let pushed = writes
                .split(", ")
                .fold(PushLocation::Nowhere, |pushed, write| {
                    let words: Vec<Bytes> = write.split(' ').map(Bytes::from).collect();
                    pushed.after(lookup(&words[0]).unwrap(), &words[1..])
                });
            assert_eq!(pushed, expected, "{writes}");
        }
    }
}
