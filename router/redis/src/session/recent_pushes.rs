//! Remembers where a connection has pushed, so that its next blocking pop does not pass the clients that the push has woken.

use bytes::Bytes;
use rangekv_model_redis::table::spec::{Flags, Group, Spec};

/// The place where a connection may have added elements that others wait for, since its last blocking command.
#[derive(Default, PartialEq, Eq, Debug)]
pub(crate) enum Pushed {
    #[default]
    Nowhere,
    /// At this record key.
    At(Bytes),
    Anywhere,
}

impl Pushed {
    /// The same after one more write, which has these record keys.
    #[inline]
    pub fn after(self, spec: &Spec, keys: &[Bytes]) -> Pushed {
        use Group::{Bitmap, Hash, HyperLogLog, Json, Set, Stream, String};
        match (self, spec.group, keys) {
            _ if spec.flags.contains(Flags::BLOCKING) => Pushed::Nowhere,
            (same, String | Hash | Set | Bitmap | HyperLogLog | Json | Stream, _) => same,
            (_, Group::Scripting, _) => Pushed::Anywhere,
            (Pushed::Nowhere, _, [key]) => Pushed::At(key.clone()),
            (Pushed::At(earlier), _, [key]) if earlier == key => Pushed::At(earlier),
            _ => Pushed::Anywhere,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::table::spec::lookup;

    #[test]
    fn a_push_counts_until_the_next_blocking_command() {
        let at_q = || Pushed::At("q".into());
        for (writes, expected) in [
            ("set q", Pushed::Nowhere),
            ("lpush q", at_q()),
            ("lpush q, set a, hset b, expire q", at_q()),
            ("lpush q, zadd r, incr a", Pushed::Anywhere),
            ("lmove r q", Pushed::Anywhere),
            ("eval a", Pushed::Anywhere),
            ("eval a, blpop r, lpush q", at_q()),
        ] {
            let pushed = writes.split(", ").fold(Pushed::Nowhere, |pushed, write| {
                let words: Vec<Bytes> = write.split(' ').map(Bytes::from).collect();
                pushed.after(lookup(&words[0]).unwrap(), &words[1..])
            });
            assert_eq!(pushed, expected, "{writes}");
        }
    }
}
