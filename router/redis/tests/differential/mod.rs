//! Compares transactions with a real `redis-server`. Two connections send the random commands of
//! the model's own differential test, some of them between `MULTI` and `EXEC` or after a `WATCH`.
//! Replies must be the same, byte for byte, in both protocol versions.
//!
//! `RANGEKV_SEED=n` replays one sequence, `RANGEKV_SEQUENCES=n` changes how many are run. A
//! sequence that fails is shrunk before it is printed. Without a `redis-server` the test compares
//! nothing, and says so.
//!
//! Known differences, besides those of the model's test:
//! - `EXEC` answers null where Redis executes, if a watched key was overwritten with its old value
//!   by a command that Redis takes for no change. Such sequences end there, and are counted.
//! - `HELLO`, `CLIENT REPLY` and commands that scan the keyspace can't be queued. They are left
//!   out.

#![allow(
    clippy::disallowed_methods,
    reason = "runs a real server, waits for it"
)]

use crate::common;
use crate::reference::compare;
use crate::reference::grammar;
use crate::reference::reply;
use crate::reference::server;
mod users;

use bytes::Bytes;
use common::{Faults, World};
use compare::{
    differs_by_version, is_mended, is_stale_error, same_but_for_zeros, same_reply, show, sorts,
};
use grammar::Rng;
use rangekv_model_redis::table::spec;
use rangekv_router_redis::session::Session;
use rangekv_testing::skip;
use server::Server;
use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

const STEPS: usize = 50;
const SEQUENCES: u64 = 2000;

/// Commands about the connection and the server, most of them wrong. Errors and their precedence must be Redis's.
#[rustfmt::skip]
const SERVER: &[&str] = &[
    "CLIENT",
    "CLIENT FOO",
    "CLIENT KILL",
    "CLIENT KILL ID",
    "CLIENT KILL ID x",
    "CLIENT KILL ID 0",
    "CLIENT KILL ID 99 TYPE",
    "CLIENT KILL FOO 1 ID 2",
    "CLIENT KILL SKIPME maybe ID 3",
    "CLIENT KILL USER x",
    "CLIENT KILL TYPE x",
    "CLIENT KILL ADDR 1.1.1.1:1",
    "CLIENT LIST TYPE",
    "CLIENT LIST TYPE x",
    "CLIENT LIST ID",
    "CLIENT LIST ID x",
    "CLIENT LIST ID 99",
    "CLIENT LIST FOO bar",
    "CLIENT PAUSE",
    "CLIENT PAUSE x",
    "CLIENT PAUSE -1",
    "CLIENT PAUSE 9223372036854775808",
    "CLIENT PAUSE 0 FOO",
    "CLIENT PAUSE 0 WRITE x",
    "CLIENT UNPAUSE",
    "CLIENT UNPAUSE x",
    "CLIENT REPLY",
    "CLIENT REPLY x",
    "CLIENT NO-EVICT",
    "CLIENT NO-EVICT x",
    "CLIENT NO-EVICT ON",
    "CLIENT NO-EVICT OFF",
    "CLIENT SETNAME",
    "CLIENT GETNAME x",
    "CLIENT UNBLOCK",
    "CLIENT UNBLOCK x",
    "CLIENT UNBLOCK 1 x",
    "CLIENT UNBLOCK 1 ERROR",
    "CLIENT CACHING",
    "CLIENT CACHING x",
    "CLIENT CACHING YES",
    "CLIENT TRACKING",
    "CLIENT TRACKING x",
    "CLIENT TRACKING OFF",
    "CLIENT TRACKINGINFO x",
    "CLIENT GETREDIR",
    "CLIENT GETREDIR x",
    "CLIENT ID x",
    "CLIENT INFO x",
    "AUTH",
    "AUTH x",
    "AUTH a b",
    "AUTH a b c",
    "SELECT",
    "SELECT x",
    "SELECT 16",
    "SELECT -1",
    "SELECT 99999999999999999999",
    "SELECT 0 0",
    "PING a b",
    "ECHO",
    "ECHO a b",
    "RESET x",
    "CONFIG",
    "CONFIG FOO",
    "CONFIG GET",
    "CONFIG SET",
    "CONFIG SET maxmemory",
    "CONFIG SET foo bar",
    "CONFIG SET maxclients x",
    "CONFIG SET maxclients 0",
    "CONFIG SET maxclients 100 maxclients 200",
    "CONFIG SET slowlog-log-slower-than x",
    "CONFIG RESETSTAT x",
    "CONFIG REWRITE",
    "SLOWLOG",
    "SLOWLOG FOO",
    "SLOWLOG GET x",
    "SLOWLOG GET -2",
    "SLOWLOG GET 1 2",
    "SLOWLOG LEN x",
    "LATENCY",
    "LATENCY FOO",
    "LATENCY HISTORY",
    "LATENCY HISTORY foo",
    "LATENCY LATEST x",
    "LATENCY RESET",
    "LATENCY RESET foo",
    "COMMAND FOO",
    "COMMAND COUNT x",
    "COMMAND INFO foo",
    "COMMAND DOCS foo",
    "COMMAND GETKEYS",
    "COMMAND GETKEYS get a",
    "COMMAND GETKEYS get a b",
    "COMMAND GETKEYS foo a",
    "COMMAND GETKEYS mset a b c d",
    "COMMAND GETKEYS zunionstore d 2 a b",
    "COMMAND GETKEYS zunionstore d 5 a b",
    "COMMAND GETKEYS sort a by b store c",
    "COMMAND LIST FILTERBY",
    "COMMAND LIST FILTERBY FOO x",
    "COMMAND LIST FILTERBY PATTERN hget",
    "COMMAND LIST FILTERBY MODULE x",
    "COMMAND LIST FOO",
    "MEMORY",
    "MEMORY FOO",
    "MEMORY USAGE",
    "MEMORY USAGE none",
    "MEMORY USAGE none FOO 1",
    "OBJECT",
    "OBJECT FOO",
    "OBJECT FOO x",
    "OBJECT ENCODING",
    "OBJECT ENCODING none",
    "OBJECT FREQ none",
    "OBJECT IDLETIME none",
    "OBJECT REFCOUNT none",
    "WAIT",
    "WAIT x 0",
    "WAIT 0 x",
    "WAIT 0 -1",
    "WAIT 0 0",
    "WAIT -1 0",
    "INFO foo",
    "DBSIZE x",
    "FLUSHDB FOO",
    "FLUSHALL ASYNC SYNC",
    "FLUSHALL SYNC",
    "RANDOMKEY",
    "RANDOMKEY x",
    "KEYS",
    "KEYS a b",
    "SCAN",
    "SCAN x",
    "SCAN 0 FOO",
    "SCAN 0 MATCH",
    "SCAN 0 COUNT x",
    "SCAN 0 COUNT 0",
    "SCAN 0 TYPE foo",
    "SCAN 0 TYPE",
    "SCAN 0 MATCH a COUNT 10 TYPE string",
    "TIME x",
    "PUBSUB",
    "PUBSUB FOO",
    "PUBSUB NUMPAT x",
    "ROLE",
    "ROLE x",
    "MOVE",
    "MOVE none x",
    "MOVE none 99",
    "MOVE none -1",
    "MOVE none 0",
    "MOVE none 1",
    "SWAPDB",
    "SWAPDB x 1",
    "SWAPDB 0 x",
    "SWAPDB 0 99",
    "SWAPDB 0 0",
    "SAVE x",
    "BGSAVE x",
    "LASTSAVE x",
    "BGREWRITEAOF x",
    "ACL",
    "ACL FOO",
    "ACL WHOAMI",
    "ACL WHOAMI x",
    "ACL CAT foo",
    "ACL CAT a b",
    "ACL USERS",
    "ACL GETUSER foo",
    "ACL GETUSER",
    "ACL GENPASS x",
    "ACL GENPASS 0",
    "ACL GENPASS 5000",
    "ACL GENPASS 5 5",
    "ACL DELUSER",
    "ACL DELUSER foo",
    "ACL DELUSER default",
    "ACL DRYRUN default get a",
    "ACL DRYRUN default get",
    "ACL DRYRUN default",
    "ACL DRYRUN foo get a",
    "ACL DRYRUN default foo a",
    "ACL LOG RESET",
    "ACL LOG",
    "ACL LOG x",
    "ACL LOG 1",
    "ACL LOG 1 2",
    "ACL SETUSER",
    "DEBUG",
    "LOLWUT VERSION x",
    "MEMORY DOCTOR x",
    "MEMORY PURGE",
    "MEMORY MALLOC-STATS x",
    "MODULE",
    "MODULE LIST x",
    "MODULE LOAD",
    "MODULE FOO",
    "SHUTDOWN x",
    "SHUTDOWN ABORT",
    "SHUTDOWN SAVE NOSAVE",
    "SHUTDOWN NOSAVE ABORT",
    "FAILOVER ABORT",
    "REPLICAOF",
    "REPLICAOF x",
    "REPLICAOF NO ONE",
    "SLAVEOF NO ONE",
    "REPLICAOF a x",
    "LATENCY DOCTOR x",
    "LATENCY GRAPH foo",
    "LATENCY GRAPH",
    "LATENCY HISTOGRAM foo",
    "COMMAND GETKEYSANDFLAGS",
    "COMMAND GETKEYSANDFLAGS set a b",
    "COMMAND GETKEYSANDFLAGS set a b get",
    "COMMAND GETKEYSANDFLAGS bitfield a get u8 0",
    "COMMAND GETKEYSANDFLAGS sort a by b store c",
    "COMMAND GETKEYSANDFLAGS georadius a 1 1 1 m store b",
    "COMMAND GETKEYSANDFLAGS migrate h 1  0 1 keys a b",
    "COMMAND GETKEYSANDFLAGS migrate h 1 k 0 1",
    "COMMAND GETKEYSANDFLAGS eval x 1 a",
    "COMMAND GETKEYSANDFLAGS eval x 0",
    "COMMAND GETKEYSANDFLAGS move a 1",
    "COMMAND GETKEYSANDFLAGS object encoding a",
    "COMMAND GETKEYSANDFLAGS object help",
    "COMMAND GETKEYSANDFLAGS memory usage a",
    "COMMAND GETKEYSANDFLAGS xgroup create a b 0",
    "COMMAND GETKEYSANDFLAGS xread streams a 0",
    "COMMAND GETKEYS spublish a b",
    "COMMAND INFO move",
    "COMMAND LIST FILTERBY PATTERN client|id",
    "MIGRATE",
    "MIGRATE h 1 k 0 x",
    "MIGRATE h 1 k x 1",
    "MIGRATE h 1 k 0 1 foo",
    "MIGRATE h 1 k 0 1 keys a",
    "MIGRATE h 1 k 0 1 AUTH",
    "MIGRATE h 1 k 0 1 AUTH2 a",
    "RESTORE-ASKING a 0 x",
    "XINFO",
    "XINFO FOO",
    "XINFO STREAM",
    "XINFO GROUPS a b",
    "XGROUP FOO a b",
    "XGROUP HELP x",
    "XGROUP CREATE a b",
    "SCRIPT FOO",
    "FUNCTION FOO",
    "CLUSTER FOO",
    "HELLO 1",
    "HELLO 2 AUTH",
    "HELLO 2 AUTH a",
    "HELLO 2 SETNAME",
    "HELLO 2 FOO",
    "INFO keyspace",
];

/// The same for what Debian's Redis 7.0 answers otherwise.
const SERVER_CURRENT: &[&str] = &[
    "CLIENT KILL MAXAGE x",
    "CLIENT KILL MAXAGE 0",
    "CLIENT KILL MAXAGE 100000",
    "SCAN -1",
    "SCAN 0 NOVALUES",
    "COMMAND GETKEYSANDFLAGS sinterstore a b",
    "SET counted x",
    "SELECT 7",
    "HSET counted f v g w",
    "HSETEX expires EX 1000 FIELDS 1 f v",
    "INFO Keyspace foo",
    "FLUSHALL",
    "SELECT 0",
];

/// The connection that sends a command, and the command.
type Step = (usize, Vec<Bytes>);

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

/// The sequence of commands for a seed.
fn steps(seed: u64) -> Vec<Step> {
    let mut rng = Rng::new(seed ^ 0x7a_5eed);
    let mut steps = Vec::new();
    while steps.len() < STEPS {
        if rng.one_in(2) {
            let who = rng.below(2);
            steps.push((who, grammar::command(&mut rng, seed)));
            continue;
        }
        while rng.one_in(2) {
            let watched = grammar::command(&mut rng, seed);
            let keys = spec::lookup(&watched[0]).map(|spec| spec::keys(spec, &watched));
            let mut watch = words("WATCH");
            watch.extend(keys.into_iter().flatten().map(|at| watched[at].clone()));
            steps.push((0, watch));
            while rng.one_in(2) {
                let who = rng.below(2);
                steps.push((who, grammar::command(&mut rng, seed)));
            }
        }
        if rng.one_in(12) {
            steps.push((0, words("UNWATCH")));
        }
        steps.push((0, words("MULTI")));
        for _ in 0..rng.below(8) {
            let command = match rng.below(24) {
                0 => words(rng.pick(&["PING", "ECHO x", "PING a b", "SELECT 0", "SELECT 99"])),
                1 => words(rng.pick(&["SELECT 3", "UNWATCH", "CLIENT GETNAME", "TIME x"])),
                4 => words(rng.pick(&[
                    "PUBLISH a x",
                    "SPUBLISH a x",
                    "WAIT 0 0",
                    "WAIT 2 1",
                    "PUBSUB NUMPAT",
                ])),
                2 if rng.one_in(3) => words(rng.pick(&["MULTI", "WATCH a", "EXEC x", "DISCARD x"])),
                3 => {
                    steps.push((1, grammar::command(&mut rng, seed)));
                    continue;
                }
                _ => grammar::command(&mut rng, seed),
            };
            steps.push((0, command));
        }
        let end = rng.pick(&["EXEC", "EXEC", "EXEC", "EXEC", "EXEC", "DISCARD", "RESET"]);
        steps.push((0, words(end)));
        if end == "RESET" {
            steps.push((
                0,
                words(if seed.is_multiple_of(2) {
                    "HELLO 2"
                } else {
                    "HELLO 3"
                }),
            ));
        }
    }
    steps
}

/// Two sessions of a cluster of one range.
struct Ours {
    world: World,
    other: Session,
}

impl Ours {
    fn new(protocol: &str, db: &str) -> Self {
        let world = World::new(1, 1, Faults::default());
        world.fake.set_clock(|_| {
            let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            since_epoch.as_millis() as u64
        });
        let other = common::session(&world.frontend, 2);
        let mut ours = Ours { world, other };
        for who in [0, 1] {
            ours.run(who, words(protocol));
            ours.run(who, words(db));
        }
        ours
    }

    fn run(&mut self, who: usize, mut args: Vec<Bytes>) -> Bytes {
        let world = &mut self.world;
        if who == 1 {
            std::mem::swap(&mut world.session, &mut self.other);
        }
        world.session.execute(&mut args, world.now, &*world.fake);
        world.settle();
        let reply = world.session.replies().split().freeze();
        if who == 1 {
            std::mem::swap(&mut world.session, &mut self.other);
        }
        reply
    }
}

fn theirs(server: &mut Server, who: usize, command: &[Bytes]) -> Bytes {
    if who == 1 {
        server.change_connection();
    }
    let reply = server.run(&[command.to_vec()]).remove(0);
    if who == 1 {
        server.change_connection();
    }
    reply
}

#[derive(Default)]
struct Counted {
    executed: u64,
    conflicts: u64,
    spurious: u64,
}

/// The first difference, if there is any.
fn compare(
    server: &mut Server,
    seed: u64,
    steps: &[Step],
    counted: &mut Counted,
) -> Option<String> {
    let protocol = if seed.is_multiple_of(2) {
        "HELLO 2"
    } else {
        "HELLO 3"
    };
    let db = if seed.is_multiple_of(3) {
        "SELECT 3"
    } else {
        "SELECT 0"
    };
    for who in [0, 1] {
        for line in ["RESET", protocol, "FLUSHALL", db] {
            theirs(server, who, &words(line));
        }
    }
    let mut ours = Ours::new(protocol, db);
    let mut queued: Vec<Vec<Bytes>> = Vec::new();
    let sorted = sorts(steps.iter().map(|(_, command)| &command[..]));
    // The final contents of all keys.
    let keys: BTreeSet<&Bytes> = steps.iter().filter_map(|(_, args)| args.get(1)).collect();
    let left = keys.into_iter().flat_map(|key| {
        let dumps = [
            "TYPE",
            "GET",
            "HGETALL",
            "SMEMBERS",
            "LRANGE 0 -1",
            "ZRANGE 0 -1",
        ];
        dumps.map(|line| {
            let mut command = words(line);
            command.insert(1, key.clone());
            (1, command)
        })
    });
    for (index, (who, command)) in steps.iter().cloned().chain(left).enumerate() {
        let ours = ours.run(who, command.clone());
        let theirs = theirs(server, who, &command);
        let is = |name: &[u8]| command[0].eq_ignore_ascii_case(name);
        let transaction = who == 0 && is(b"EXEC");
        let same = match (transaction, elements(&ours), elements(&theirs)) {
            (true, Some(ours), Some(theirs)) => {
                counted.executed += 1;
                let pairs = queued.iter().zip(ours.iter().zip(&theirs));
                for (command, (ours, theirs)) in pairs.clone() {
                    if is_stale_error(command, ours, theirs)
                        || differs_by_version(command)
                        || is_mended(command, ours)
                    {
                        return None;
                    }
                }
                ours.len() == theirs.len()
                    && queued.len() == ours.len()
                    && pairs.into_iter().all(|(command, (ours, theirs))| {
                        same_reply(command, ours, theirs)
                            || sorted && same_but_for_zeros(command, ours, theirs)
                    })
            }
            (true, None, Some(_)) if is_null(&ours) => {
                counted.spurious += 1;
                return None;
            }
            _ if is_stale_error(&command, &ours, &theirs)
                || differs_by_version(&command)
                || is_mended(&command, &ours) =>
            {
                return None;
            }
            // HELLO answers versions and ids, which differ.
            _ if is(b"HELLO") => ours[..1] == theirs[..1],
            _ => {
                same_reply(&command, &ours, &theirs)
                    || sorted && same_but_for_zeros(&command, &ours, &theirs)
            }
        };
        if transaction && is_null(&theirs) {
            counted.conflicts += 1;
        }
        if !same {
            return Some(format!(
                "step {index}: {}\n  ours   {ours:?}\n  theirs {theirs:?}",
                show(&command)
            ));
        }
        if who == 0 {
            let ends = ["EXEC", "DISCARD", "RESET"];
            if ours[..] == b"+QUEUED\r\n"[..] {
                queued.push(command);
            } else if ends.iter().any(|name| is(name.as_bytes())) {
                queued.clear();
            }
        }
    }
    None
}

fn is_null(reply: &[u8]) -> bool {
    reply == b"*-1\r\n" || reply == b"_\r\n"
}

fn elements(reply: &Bytes) -> Option<Vec<Bytes>> {
    if is_null(reply) {
        None
    } else {
        rangekv_router_redis::reply::array(reply)
    }
}

/// Removes smaller and smaller pieces as long as the rest still fails.
fn shrink(server: &mut Server, seed: u64, mut steps: Vec<Step>) -> Vec<Step> {
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut at = 0;
        while at < steps.len() {
            let mut fewer = steps.clone();
            fewer.drain(at..(at + size).min(steps.len()));
            if compare(server, seed, &fewer, &mut Counted::default()).is_some() {
                steps = fewer;
            } else {
                at += size;
            }
        }
        size /= 2;
    }
    steps
}

fn compare_server_commands(server: &mut Server) {
    for protocol in ["HELLO 2", "HELLO 3"] {
        theirs(server, 0, &words(protocol));
        let mut ours = Ours::new(protocol, "SELECT 0");
        let mut differences = Vec::new();
        let more = if server::is_current() {
            SERVER_CURRENT
        } else {
            &[]
        };
        for line in SERVER.iter().chain(more) {
            let (ours, theirs) = (ours.run(0, words(line)), theirs(server, 0, &words(line)));
            if ours != theirs {
                differences.push(format!("{line}\n  ours   {ours:?}\n  theirs {theirs:?}"));
            }
        }
        let differences = differences.join("\n");
        assert!(differences.is_empty(), "{protocol}\n{differences}");
    }
}

#[test]
fn transactions_are_answered_as_redis_does() {
    let mut server = match Server::start() {
        Ok(server) => server,
        Err(why) => skip!("cannot start redis-server: {why}"),
    };
    compare_server_commands(&mut server);
    let seeds = rangekv_testing::seeds(SEQUENCES);
    let mut counted = Counted::default();
    for seed in seeds.clone() {
        let all = steps(seed);
        if compare(&mut server, seed, &all, &mut counted).is_none() {
            continue;
        }
        let steps = shrink(&mut server, seed, all);
        let difference = compare(&mut server, seed, &steps, &mut Counted::default());
        let lines: Vec<String> = steps
            .iter()
            .map(|(who, command)| format!("{who}: {}", show(command)))
            .collect();
        panic!(
            "RANGEKV_SEED={seed}\n{}\n{}",
            lines.join("\n"),
            difference.unwrap_or("and not the same difference every time".to_owned())
        );
    }
    let Counted {
        executed,
        conflicts,
        spurious,
    } = counted;
    eprintln!("{executed} executed, {conflicts} conflicts, {spurious} that were none");
    let sequences = seeds.end - seeds.start;
    assert!(
        sequences == 1 || (executed > sequences / 2 && conflicts > sequences / 20),
        "{executed} executed, {conflicts} conflicts"
    );
    assert!(spurious <= sequences / 50, "{spurious} conflicts were none");
}
