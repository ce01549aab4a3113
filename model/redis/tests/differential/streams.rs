//! Streams and their groups. The client chooses the ids, so that both servers have the same.

use super::grammar::Rng;
use bytes::Bytes;

const OPTIONS: &[&str] = &[
    "",
    "",
    "",
    " COUNT 1",
    " COUNT 2",
    " COUNT 0",
    " COUNT -3",
    " COUNT x",
    " FOO 1",
    " COUNT",
];
const TRIMS: &[&str] = &[
    "MAXLEN 3",
    "MAXLEN = 5",
    "MAXLEN ~ 2",
    "MAXLEN ~ 0",
    "MAXLEN 0",
    "MAXLEN ~ 0 LIMIT 3",
    "MAXLEN ~ 0 LIMIT 0",
    "MAXLEN 2 LIMIT 3",
    "MAXLEN -1",
    "MAXLEN x",
    "MINID ID",
    "MINID ID",
    "MINID = ID",
    "MINID ~ ID",
    "MINID ~ ID LIMIT 2",
    "MINID ID MAXLEN 3",
    "LIMIT 3",
    "KEEPREF MAXLEN 2",
    "DELREF MAXLEN 2",
    "DELREF MINID ID",
    "MAXLEN 1 ACKED",
    "ACKED MINID ID",
    "DELREF MAXLEN ~ 0",
    "ACKED DELREF MAXLEN 1",
];
const WRONG: &[&str] = &[
    "x",
    "",
    "-",
    "+",
    "1-",
    "1-2-3",
    "$",
    ">",
    "0-0",
    "(1",
    "1-*",
    "18446744073709551615-18446744073709551615",
];

fn key(rng: &mut Rng) -> &'static str {
    rng.pick(&["s", "s", "s", "s", "t", "none", "string"])
}

fn group(rng: &mut Rng) -> &'static str {
    rng.pick(&["g", "g", "g", "h", "nobody"])
}

fn consumer(rng: &mut Rng) -> &'static str {
    rng.pick(&["c", "c", "d", "long-consumer-name"])
}

/// An id that may exist after so many commands.
fn id(rng: &mut Rng, step: usize) -> String {
    match rng.below(40) {
        0 => (*rng.pick(WRONG)).to_owned(),
        1..5 => format!("{}-{}", rng.below(step + 2), rng.below(3)),
        _ => rng.below(step + 2).to_string(),
    }
}

fn bound(rng: &mut Rng, step: usize) -> String {
    match rng.below(8) {
        0 | 1 => "-".to_owned(),
        2 | 3 => "+".to_owned(),
        4 => format!("({}", id(rng, step)),
        _ => id(rng, step),
    }
}

fn ids(rng: &mut Rng, step: usize) -> String {
    let ids: Vec<String> = (0..1 + rng.below(4)).map(|_| id(rng, step)).collect();
    ids.join(" ")
}

fn add(rng: &mut Rng, step: usize) -> String {
    let key = key(rng);
    let trim = match rng.below(5) {
        0 => rng.pick(TRIMS).replace("ID", &id(rng, step)) + " ",
        _ => String::new(),
    };
    let if_exists = if rng.one_in(10) { "NOMKSTREAM " } else { "" };
    let id = match rng.below(30) {
        0 => id(rng, step),
        1..4 => format!("{step}-*"),
        4..7 => format!("{step}-{}", rng.below(3)),
        _ => step.to_string(),
    };
    let fields = rng.pick(&["f v", "f v", "f v g w", "f v f w", "f", "f v g"]);
    format!("XADD {key} {if_exists}{trim}{id} {fields}")
}

/// `COUNT`, and sometimes the shortest time to wait.
fn read_options(rng: &mut Rng) -> String {
    let block = if rng.one_in(8) { " BLOCK 1" } else { "" };
    format!("{block}{}", rng.pick(OPTIONS))
}

fn read(rng: &mut Rng, step: usize) -> String {
    let options = read_options(rng);
    let after = |rng: &mut Rng| match rng.below(5) {
        0 => "$".to_owned(),
        1 => "+".to_owned(),
        _ => id(rng, step),
    };
    match rng.below(4) {
        0 => format!(
            "XREAD{options} STREAMS {} {} {} {}",
            key(rng),
            key(rng),
            after(rng),
            after(rng)
        ),
        _ => format!("XREAD{options} STREAMS {} {}", key(rng), after(rng)),
    }
}

fn read_group(rng: &mut Rng, step: usize) -> String {
    let options = read_options(rng);
    let noack = if rng.one_in(8) { " NOACK" } else { "" };
    let after = |rng: &mut Rng| match rng.below(4) {
        0 => id(rng, step),
        _ => ">".to_owned(),
    };
    let who = format!("GROUP {} {}{options}{noack}", group(rng), consumer(rng));
    match rng.below(6) {
        0 => format!("XREADGROUP {who} STREAMS s t {} {}", after(rng), after(rng)),
        _ => format!("XREADGROUP {who} STREAMS {} {}", key(rng), after(rng)),
    }
}

fn claim(rng: &mut Rng, step: usize) -> String {
    let mut line = format!("XCLAIM {} {} {} ", key(rng), group(rng), consumer(rng));
    line += rng.pick(&["0 ", "0 ", "1000000 ", "-1 ", "x "]);
    let ids = ids(rng, step);
    let is_one = !ids.contains(' ');
    line += &ids;
    for _ in 0..rng.below(3) {
        line += rng.pick(&[
            " JUSTID",
            " FORCE",
            " FORCE",
            " RETRYCOUNT 5",
            " RETRYCOUNT -1",
            " IDLE 5000000",
            " TIME OLD",
            " TIME x",
            " LASTID 7",
            " FOO",
            " IDLE",
        ]);
    }
    // Redis orders entries of the same millisecond by their deliveries, the model by their ids. So no two get the same old time.
    if is_one {
        line.replace("OLD", &(step + 1).to_string())
    } else {
        line.replace("TIME OLD", "IDLE 7000000")
    }
}

fn manage(rng: &mut Rng, step: usize) -> String {
    let (key, group) = (key(rng), group(rng));
    let start = match rng.below(4) {
        0 => "$".to_owned(),
        1 => id(rng, step),
        _ => "0".to_owned(),
    };
    match rng.below(12) {
        0..5 => {
            let options = rng.pick(&[
                "",
                " MKSTREAM",
                " ENTRIESREAD 2",
                " ENTRIESREAD 1000",
                " ENTRIESREAD -1",
                " ENTRIESREAD -2",
                " FOO",
            ]);
            format!("XGROUP CREATE {key} {group} {start}{options}")
        }
        5..7 => {
            let options = rng.pick(&["", "", " ENTRIESREAD 2", " ENTRIESREAD 1000", " MKSTREAM"]);
            format!("XGROUP SETID {key} {group} {start}{options}")
        }
        7 => format!("XGROUP DESTROY {key} {group}"),
        8 | 9 => format!("XGROUP CREATECONSUMER {key} {group} {}", consumer(rng)),
        _ => format!("XGROUP DELCONSUMER {key} {group} {}", consumer(rng)),
    }
}

/// `XDELEX` or `XACKDEL`.
fn remove(rng: &mut Rng, step: usize) -> String {
    let command = match rng.below(2) {
        0 => format!("XDELEX {}", key(rng)),
        _ => format!("XACKDEL {} {}", key(rng), group(rng)),
    };
    let refs = rng.pick(&[
        "", " KEEPREF", " DELREF", " DELREF", " ACKED", " ACKED", " FOO",
    ]);
    let ids = ids(rng, step);
    let count = ids.split(' ').count() + usize::from(rng.one_in(20));
    format!("{command}{refs} IDS {count} {ids}")
}

fn release(rng: &mut Rng, step: usize) -> String {
    let mode = rng.pick(&["SILENT", "FAIL", "FAIL", "FATAL", "FOO"]);
    let options = rng.pick(&[
        "",
        "",
        " FORCE",
        " FORCE",
        " RETRYCOUNT 4",
        " RETRYCOUNT -1",
        " FOO",
    ]);
    let ids = ids(rng, step);
    let count = ids.split(' ').count() + usize::from(rng.one_in(20));
    format!(
        "XNACK {} {} {mode} IDS {count} {ids}{options}",
        key(rng),
        group(rng)
    )
}

/// Only released entries, and those with an old `TIME`, have been idle for so long.
fn read_released(rng: &mut Rng) -> String {
    let idle = rng.pick(&["1000000000", "1000000000", "99999999999999", "-1", "x"]);
    let options = rng.pick(&["", " COUNT 1", " COUNT 2", " NOACK"]);
    let (group, consumer) = (group(rng), consumer(rng));
    format!("XREADGROUP GROUP {group} {consumer} CLAIM {idle}{options} STREAMS s >")
}

/// A command on a stream whose ids lie far ahead. So both servers choose the same ids, and no idempotent id expires.
fn produce(rng: &mut Rng) -> String {
    const AHEAD: &str = "99999999999999";
    let (producer, id) = (
        rng.pick(&["p", "p", "p", "q", ""]),
        rng.pick(&["i", "j", "k", "1", ""]),
    );
    let fields = rng.pick(&["f v", "f v g w", "g w f v", "f v f v", "fv "]);
    let trim = rng.pick(&["", "", "", "MAXLEN 0 ", "MAXLEN ~ 0 LIMIT 500 "]);
    match rng.below(16) {
        0..3 => format!("XADD ahead {AHEAD}-* f v"),
        3..7 => format!("XADD ahead NOMKSTREAM IDMP {producer} {id} {trim}* {fields}"),
        7..10 => format!("XADD ahead NOMKSTREAM IDMPAUTO {producer} {trim}* {fields}"),
        10 => format!(
            "XADD ahead IDMP p i {}",
            rng.pick(&["1 f v", "IDMPAUTO p * f v"])
        ),
        11 | 12 => format!("XIDMPRECORD ahead {producer} {id} {AHEAD}-{}", rng.below(4)),
        13 => {
            let name = rng.pick(&["IDMP-MAXSIZE", "IDMP-MAXSIZE", "IDMP-DURATION", "FOO"]);
            format!(
                "XCFGSET ahead {name} {}",
                rng.pick(&["1", "2", "100", "0", "x"])
            )
        }
        14 => "COPY ahead copy REPLACE".to_owned(),
        _ => "XINFO STREAM ahead".to_owned(),
    }
}

fn line(rng: &mut Rng, step: usize) -> String {
    match rng.below(136) {
        0..28 => add(rng, step),
        28..33 => format!(
            "XRANGE {} {} {}{}",
            key(rng),
            bound(rng, step),
            bound(rng, step),
            rng.pick(OPTIONS)
        ),
        33..37 => format!(
            "XREVRANGE {} {} {}{}",
            key(rng),
            bound(rng, step),
            bound(rng, step),
            rng.pick(OPTIONS)
        ),
        37..41 => format!("XDEL {} {}", key(rng), ids(rng, step)),
        41..43 => format!(
            "XTRIM {} {}",
            key(rng),
            rng.pick(TRIMS).replace("ID", &id(rng, step))
        ),
        43..47 => read(rng, step),
        47..54 => manage(rng, step),
        54..66 => read_group(rng, step),
        66..72 => format!("XACK {} {} {}", key(rng), group(rng), ids(rng, step)),
        72..75 => format!("XPENDING {} {}", key(rng), group(rng)),
        75..79 => {
            let idle = rng.pick(&["", "", " IDLE 0", " IDLE 1000000", " IDLE x"]);
            let (from, to) = (bound(rng, step), bound(rng, step));
            let count = rng.pick(&["10", "10", "1", "0", "-1", "x"]);
            let of = rng.pick(&["", "", " c", " d", " c d"]);
            format!(
                "XPENDING {} {}{idle} {from} {to} {count}{of}",
                key(rng),
                group(rng)
            )
        }
        79..83 => claim(rng, step),
        83..88 => {
            let idle = rng.pick(&["0", "0", "0", "1000000", "x"]);
            let options = rng.pick(&[
                "",
                "",
                " COUNT 1",
                " COUNT 2",
                " JUSTID",
                " COUNT 0",
                " COUNT 1 JUSTID",
                " FOO",
            ]);
            format!(
                "XAUTOCLAIM {} {} {} {idle} {}{options}",
                key(rng),
                group(rng),
                consumer(rng),
                bound(rng, step)
            )
        }
        88..93 => match rng.below(3) {
            0 => format!(
                "XINFO STREAM {}{}",
                key(rng),
                rng.pick(&["", " FULL", " FULL COUNT 1", " FULL COUNT 0"])
            ),
            1 => format!("XINFO GROUPS {}", key(rng)),
            _ => format!("XINFO CONSUMERS {} {}", key(rng), group(rng)),
        },
        93 => {
            let options = rng.pick(&[
                "",
                " ENTRIESADDED 9",
                " ENTRIESADDED 1 MAXDELETEDID 1",
                " FOO",
            ]);
            format!("XSETID {} {}{options}", key(rng), id(rng, step))
        }
        94 => format!("XLEN {}", key(rng)),
        95 => format!(
            "{} s",
            rng.pick(&[
                "TYPE",
                "OBJECT ENCODING",
                "LLEN",
                "GET",
                "SORT",
                "EXPIRETIME"
            ])
        ),
        96 => format!("COPY s {} REPLACE", key(rng)),
        97 => "RENAME s t".to_owned(),
        98 => "SET string x".to_owned(),
        99 => format!("DEL {}", key(rng)),
        100..106 => remove(rng, step),
        106..114 => release(rng, step),
        114..118 => read_released(rng),
        _ => produce(rng),
    }
}

/// The command at a place in a sequence.
pub fn command(rng: &mut Rng, step: usize) -> Vec<Bytes> {
    let line = line(rng, step);
    line.split(' ').map(|word| word.to_owned().into()).collect()
}
