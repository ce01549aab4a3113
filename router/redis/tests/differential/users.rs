//! Compares users and their rights with a real `redis-server`: random rules, `ACL DRYRUN` of all commands, and random
//! conversations.
//!
//! With Redis 8.8 replies must be the same byte for byte. Other versions word errors and list rules differently, so only
//! what `ACL SETUSER` and `ACL DRYRUN` allow is compared with them.

use super::common::{Faults, World, session};
use super::compare::show;
use super::grammar::Rng;
use super::reply::{Tree, parse};
use super::server::{self, Server};
use bytes::Bytes;
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_model_redis::table::{command_docs, spec, subcommands};
use rangekv_router_redis::session::Session;
use rangekv_testing::{record_skip, skip};

const RULES: &str = "on off nopass resetpass reset >p >q <p #ab !ab allkeys resetkeys resetkeys ~* ~a* ~b %R~* %W~* %R~a* \
    %W~a* %r~b %W~[bc] %RW~? %X~a allchannels resetchannels &a* &b &* +@all +@all +@all -@all allcommands nocommands \
    clearselectors skip-sanitize-payload sanitize-payload +select|1 +get|a -get|a -get +GET +config -config|set \
    +config|foo +config|get|a +get| +nosuch -@nosuch -pfdebug what";
const NAMES: &[&str] = &["a", "ab", "b", "c", "a*", "other", "1"];

/// Commands whose options decide which keys they use, or how. `_` stands for any name.
const OPTIONS: &[&str] = &[
    "set _ v get",
    "set _ get",
    "set _ v ifeq v",
    "delex _ ifne v",
    "msetex 2 _ v _ v keepttl",
    "set _ v ex 1 GET",
    "bitfield _ get u8 0",
    "bitfield _ set u8 0 1",
    "bitfield _ overflow sat get u8 0",
    "sort _ store _",
    "sort _ by store store _ store _",
    "sort_ro _ get _",
    "georadius _ 1 1 1 m store _",
    "georadiusbymember _ m 1 m storedist _",
    "xread count 1 streams _ _ 0 0",
    "xreadgroup group g c streams _ >",
    "migrate h 1  0 1 keys _ _",
    "migrate h 1  0 1 auth2 u keys keys _",
    "copy _ _ db 1",
    "debug object _",
    "mset _ v _ v",
    "zunionstore _ 2 _ _ weights 1 2",
    "eval s 2 _ _ _",
];

/// What the administrator says in conversations,
const ORDERS: &[&str] = &[
    "+@all",
    "+@all",
    "-get",
    "-@write",
    "-exec",
    "-publish",
    "resetkeys ~a*",
    "resetkeys %R~* %W~b",
    "allkeys",
    "resetchannels &a*",
    "(+sort +get ~*)",
    "clearselectors",
    "off",
    "on",
];
/// and what the user says.
const SAID: &[&str] = &[
    "get _",
    "set _ 1",
    "mget _ _",
    "rename _ _",
    "publish _ m",
    "multi",
    "multi",
    "exec",
    "exec",
    "discard",
    "get",
    "sort alist by _",
    "sort alist get #",
    "acl whoami",
    "ping",
    "eval return(redis.call('get',ARGV[1])) 0 _",
    "eval return(redis.pcall('mset',ARGV[1],1,KEYS[1],2)) 1 _ _",
    "eval return(redis.pcall('publish',ARGV[1],1)) 0 _",
    "eval return(redis.pcall('sort','alist','get','*')) 0",
    "eval return(redis.acl_check_cmd('set',ARGV[1],1)) 0 _",
];

/// Two connections to each of both servers.
struct Both {
    world: World,
    other: Session,
    redis: Server,
    is_exact: bool,
    differences: Vec<String>,
}

impl Both {
    fn start() -> Option<Both> {
        let started = Server::start()
            .inspect_err(|why| record_skip(format_args!("cannot start redis-server: {why}")));
        let redis = started.ok()?;
        let world = World::new(1, 3, Faults::default());
        world.fake.split_at(&slot_start(8000));
        Some(Both {
            other: session(&world.frontend, 2),
            world,
            redis,
            differences: Vec::new(),
            is_exact: server::is_current(),
        })
    }

    /// Our reply, and Redis's.
    fn ask(&mut self, line: &str) -> [Bytes; 2] {
        self.world.send(line);
        self.world.settle();
        assert!(self.world.session.accepts_more(), "{line}");
        [
            self.world.replies().remove(0),
            self.redis.run(&[words(line)]).remove(0),
        ]
    }

    fn same(&mut self, line: &str, after: &str) {
        let [ours, theirs] = self.ask(line);
        let is_same = if self.is_exact {
            ours == theirs
        } else {
            ours[0] == theirs[0]
        };
        if !is_same {
            self.differences.push(format!(
                "{line}\nours   {ours:?}\ntheirs {theirs:?}\nafter {after}\n"
            ));
        }
    }

    fn assert_same(&self) {
        assert!(self.differences.is_empty(), "{}", self.differences.concat());
    }

    fn change_connection(&mut self) {
        std::mem::swap(&mut self.world.session, &mut self.other);
        self.redis.change_connection();
    }

    /// The commands and subcommands that both have: name, arity, and where the number of keys stands.
    fn commands(&mut self) -> Vec<(&'static str, i8, u8)> {
        let theirs = parse(&self.ask("command list")[1]).bulks();
        let all = spec::all().iter().flat_map(|spec| {
            let subs = subcommands::all_of(spec)
                .iter()
                .map(|sub| (sub.name, sub.arity, 0));
            subs.chain([(spec.name, spec.arity, spec.count_at)])
        });
        // Redis 7.0 has other numbers of arguments for these, and `WAIT` is not in its category `@blocking`.
        let is_alike = |name: &str| {
            self.is_exact
                || !name.ends_with("rank") && !name.starts_with("command|getkeys") && name != "wait"
        };
        all.filter(|(name, ..)| theirs.iter().any(|known| known == name) && is_alike(name))
            .collect()
    }
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

fn with_names(rng: &mut Rng, line: &str) -> String {
    let words = line
        .split(' ')
        .map(|word| if word == "_" { rng.pick(NAMES) } else { word });
    words.collect::<Vec<_>>().join(" ")
}

fn rounds(usual: u64) -> u64 {
    std::env::var("RANGEKV_SEQUENCES").map_or(usual, |count| count.parse().expect("a number"))
}

fn rule(rng: &mut Rng, commands: &[&str]) -> String {
    let sign = rng.pick(&["+", "+", "-"]);
    match rng.below(5) {
        0 => {
            // The reference has no modules.
            let mut categories = command_docs::CATEGORIES.to_vec();
            categories.retain(|it| !["json", "search"].contains(it));
            format!("{sign}@{}", rng.pick(&categories))
        }
        1 => format!("{sign}{}", rng.pick(commands)),
        _ => rng.pick(&RULES.split(' ').collect::<Vec<_>>()).to_owned(),
    }
}

#[test]
fn random_rules_allow_the_same_commands() {
    let Some(mut both) = Both::start() else {
        return;
    };
    let commands = both.commands();
    let names: Vec<&str> = commands.iter().map(|(name, ..)| *name).collect();
    for seed in 0..rounds(100) {
        let rng = &mut Rng::new(seed);
        both.ask(&format!("hello {}", 2 + seed % 2));
        both.same("acl deluser u", "");
        both.same("acl setuser u", "");
        for _ in 0..12 {
            let rules: Vec<String> = (0..=rng.below(3)).map(|_| rule(rng, &names)).collect();
            let (open, close) = [("(", ")"), ("(+@all ", " )"), ("(", "")]
                .get(rng.below(12))
                .unwrap_or(&("", ""));
            both.same(
                &format!("acl setuser u {open}{}{close}", rules.join(" ")),
                "",
            );
        }
        both.same("acl getuser u", "");
        both.same("acl list", "");
        let user = show(&both.ask("acl list")[..1]);
        let all = commands.iter().map(|(name, arity, count_at)| {
            let mut words: Vec<&str> = name.split('|').collect();
            let more = if *arity < 0 {
                2 * (seed as usize % 2)
            } else {
                0
            };
            words.resize(usize::from(arity.unsigned_abs()) + more, "_");
            if *count_at > 0 {
                let has_key = words.len() > usize::from(*count_at) + 1;
                words[usize::from(*count_at)] = if has_key { "1" } else { "0" };
            }
            // A malformed BITFIELD needs the right to write in Redis, and is a syntax error here.
            if *name == "bitfield" {
                words.truncate(2);
            }
            // Redis checks no key of a PFMERGE without sources. We check its destination.
            if *name == "pfmerge" {
                words.push("_");
            }
            words.join(" ")
        });
        for line in all.chain(OPTIONS.iter().map(|line| line.to_string())) {
            both.same(&format!("acl dryrun u {}", with_names(rng, &line)), &user);
        }
    }
    both.assert_same();
}

#[test]
fn conversations_are_refused_and_logged_in_the_same_places() {
    let Some(mut both) = Both::start().filter(|both| both.is_exact) else {
        skip!("{}", server::NOT_CURRENT);
    };
    for seed in 0..rounds(100) {
        let rng = &mut Rng::new(seed);
        let mut told = format!("seed {seed}");
        let mut say = |both: &mut Both, line: &str| {
            both.same(line, &told);
            told = format!("{told}; {line}");
        };
        say(
            &mut both,
            rng.pick(&["config set requirepass d", "config set requirepass "]),
        );
        say(&mut both, "acl setuser u reset on >p +@all ~a* ~b &b");
        say(&mut both, "acl log reset");
        both.change_connection();
        say(&mut both, "reset");
        for _ in 0..3 {
            say(
                &mut both,
                rng.pick(&[
                    "auth u p",
                    "auth u p",
                    "auth u x",
                    "auth d",
                    "auth v p",
                    "hello 2 auth u x",
                    "get a",
                ]),
            );
        }
        let mut may_queue = false;
        for _ in 0..40 {
            let order = rng.pick(ORDERS);
            // The `EXEC` of Redis 8.8 does not check the keys of queued commands again. That of 7.4 does, and so does ours.
            let takes_keys = order.starts_with("resetkeys") || order == "clearselectors";
            if rng.one_in(5) && !(may_queue && takes_keys) {
                both.change_connection();
                say(&mut both, &format!("acl setuser u {order}"));
                both.change_connection();
            }
            let line = rng.pick(SAID);
            may_queue = line == "multi" || may_queue && !matches!(line, "exec" | "discard");
            say(&mut both, &with_names(rng, line));
        }
        both.change_connection();
        both.assert_same();
        let [ours, theirs] = both.ask("acl log 100").map(|log| refusals(&log));
        assert_eq!(ours, theirs, "{told}");
    }
}

/// Reason, context, object and user of each refusal in an `ACL LOG`, sorted.
fn refusals(log: &[u8]) -> Vec<Vec<Bytes>> {
    let Tree::Node(_, entries) = parse(log) else {
        panic!("{log:?}")
    };
    let mut all = Vec::new();
    for entry in entries {
        let Tree::Node(_, fields) = &entry else {
            panic!("{entry:?}")
        };
        let Tree::Leaf(_, count) = &fields[1] else {
            panic!("{entry:?}")
        };
        let count = String::from_utf8_lossy(count).parse().unwrap();
        all.extend(vec![entry.bulks()[1..9].to_vec(); count]);
    }
    all.sort();
    all
}
