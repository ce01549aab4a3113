//! Write commands whose keys, fields, members and values are the words of options. Only a command's position for options
//! makes a word an option, so these words must not change its events.

use super::Command;
use super::grammar::Rng;

const COMMANDS: usize = 100;

const WORDS: &[&str] = &[
    "incr", "px", "ex", "persist", "keepttl", "get", "set", "left", "right", "min", "max", "nx",
    "store", "replace", "count", "maxlen",
];

/// The commands of one type each. `K` is a key, `W` any word, and `a|b` one of the two. `_` is nothing, and a comma a space.
/// Each time is long past or far ahead.
const FAMILIES: &[&[&str]] = &[
    &[
        "SET K W _|NX|XX _|GET _|KEEPTTL|EX,9000|PXAT,1",
        "SETEX K 9000 W",
        "GETEX K _|PERSIST|EX,9000|PXAT,1",
        "GETSET|SETNX|APPEND K W",
        "MSET|MSETNX K W K W",
        "SETBIT K 1|200 0|1",
        "BITFIELD K _|GET,u8,0 _|OVERFLOW,FAIL SET|INCRBY u4 0|400 0|1|99",
        "BITOP AND|XOR K K K",
        "GETDEL K",
    ],
    &[
        "HSET|HSETNX K W W",
        "HSETEX K _|FNX|FXX _|KEEPTTL|EX,9000|PXAT,1 FIELDS 1 W W",
        "HGETEX K _|PERSIST|EX,9000|PXAT,1 FIELDS 2 W W",
        "HPEXPIREAT K 1|33177117420000 _|NX|XX FIELDS 2 W W",
        "HPERSIST|HGETDEL K FIELDS 1 W",
        "HDEL K W W",
    ],
    &[
        "LPUSH|RPUSH|RPUSHX K W W",
        "LMOVE K K LEFT|RIGHT LEFT|RIGHT",
        "LMPOP 2 K K LEFT|RIGHT _|COUNT,3",
        "LINSERT K BEFORE|AFTER W W",
        "LREM K 0 W",
        "LTRIM K 0|1|9 -1",
        "SORT K ALPHA _|LIMIT,0,0 STORE K",
    ],
    &[
        "SADD K W W",
        "SREM K W W",
        "SMOVE K K W",
        "SINTERSTORE|SUNIONSTORE|SDIFFSTORE K K K",
    ],
    &[
        "ZADD K _|NX|XX _|CH _|INCR 1|2 W",
        "ZADD K 1 W 2 W",
        "ZINCRBY K 0|1 W",
        "GEOADD K 13 52 W",
        "ZMPOP 2 K K MIN|MAX _|COUNT,3",
        "ZREM K W W",
        "ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE K 2 K K",
        "ZRANGESTORE K K 0|5 -1",
    ],
    &[
        "XADD K _|MAXLEN,1 * W W",
        "XTRIM K MAXLEN 0|1",
        "XGROUP CREATE K W $ MKSTREAM",
        "XGROUP CREATECONSUMER|DELCONSUMER K W W",
    ],
];

/// Commands on keys of any type, which are mixed into each family.
const GENERIC: &[&str] = &[
    "DEL K K",
    "RENAME|RENAMENX K K",
    "COPY K K _|REPLACE",
    "EXPIRE K 0|9000",
    "PERSIST K",
];

/// Commands of one family, over a few of the words, so that they meet again.
pub fn sequence(seed: u64) -> Vec<Command> {
    let mut rng = Rng::new(seed);
    let family = FAMILIES[seed as usize % FAMILIES.len()];
    let words: Vec<&str> = (0..4).map(|_| rng.pick(WORDS)).collect();
    let command = |n: usize| {
        let template = rng.pick(if n % 8 == 7 { GENERIC } else { family });
        let chosen = template.split(' ').map(|part| match part {
            "K" => rng.pick(&words[..3]),
            "W" => rng.pick(&words),
            choice => rng.pick(&choice.split('|').collect::<Vec<_>>()),
        });
        let chosen = chosen
            .filter(|part| *part != "_")
            .flat_map(|part| part.split(','));
        chosen.map(|word| word.to_owned().into()).collect()
    };
    (0..COMMANDS).map(command).collect()
}
