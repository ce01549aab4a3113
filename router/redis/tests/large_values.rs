//! Large values, which are uploaded ahead of their command and fetched in chunks. The cluster's ranges split, merge, move
//! and change leaders; its stores are busy, lose answers or never give them.

use crate::common;

use bytes::{Bytes, BytesMut};
use common::{Faults, Rng, World};
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::strings::CHUNK_BYTES;
use rangekv_router_redis::resp::{Parser, RequestLimits};
use rangekv_router_redis::session::Config;
use std::collections::{BTreeMap, VecDeque};

/// Values longer than `large_bytes_min` are handled as large values.
fn config(large_bytes_min: usize, upload_chunk_bytes: usize) -> Config {
    let limits = RequestLimits {
        large_bytes_min,
        ..RequestLimits::default()
    };
    Config {
        limits,
        upload_chunk_bytes,
        whole_reply_bytes_max: large_bytes_min,
        ..Config::default()
    }
}

/// A client that sends bytes in packets.
struct Client {
    world: World,
    parser: Parser,
    buffer: BytesMut,
    typed: VecDeque<Bytes>,
}

impl Client {
    fn new(seed: u64, faults: Faults, config: Config) -> Self {
        Client::of(World::with_config(seed, 5, faults, config), config.limits)
    }

    fn of(world: World, limits: RequestLimits) -> Self {
        Client {
            world,
            parser: Parser::new(limits),
            buffer: BytesMut::new(),
            typed: VecDeque::new(),
        }
    }

    fn send(&mut self, args: &[&[u8]]) {
        let mut command = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            command.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            command.extend_from_slice(arg);
            command.extend_from_slice(b"\r\n");
        }
        let command = Bytes::from(command);
        let packets = command.chunks(10_000).map(|part| command.slice_ref(part));
        self.typed.extend(packets);
    }

    /// Sends up to so many packets, as far as the frontend takes them, and lets `ms` pass.
    fn run(&mut self, mut packets: usize, ms: u64) {
        for _ in 0..ms {
            let World {
                session, fake, now, ..
            } = &mut self.world;
            let (parser, buffer) = (&mut self.parser, &mut self.buffer);
            while session.take_in(parser, buffer, &mut Vec::new(), *now, &**fake) && packets > 0 {
                buffer.extend_from_slice(&self.typed.pop_front().unwrap_or_default());
                session.note_received();
                packets -= 1;
            }
            self.world.step();
        }
    }

    /// Runs until all commands are answered. Returns the replies.
    fn replies(&mut self) -> Vec<Bytes> {
        let (mut heard, mut args) = (BytesMut::new(), Vec::new());
        let began = self.world.now;
        loop {
            let World {
                session, fake, now, ..
            } = &mut self.world;
            let (parser, buffer) = (&mut self.parser, &mut self.buffer);
            let more = session.take_in(parser, buffer, &mut args, *now, &**fake);
            if more {
                match self.typed.pop_front() {
                    Some(packet) => buffer.extend_from_slice(&packet),
                    None if session.is_idle() => break,
                    None => {}
                }
            }
            self.world.step();
            // The client reads slowly.
            let out = self.world.session.replies();
            let length = out.len().min(50_000);
            heard.extend_from_slice(&out.split_to(length));
            assert!(self.world.now - began < 600_000, "unanswered");
        }
        heard.extend_from_slice(&self.world.session.replies().split());
        let heard = heard.freeze();
        match rangekv_router_redis::reply::sequence(&heard) {
            Some((replies, end)) if end == heard.len() => replies,
            _ => panic!("replies that can't be read"),
        }
    }

    fn ask(&mut self, args: &[&[u8]]) -> Bytes {
        self.send(args);
        let replies = self.replies();
        assert_eq!(replies.len(), 1, "{replies:?}");
        replies[0].clone()
    }
}

fn filling(length: usize, seed: u64) -> Vec<u8> {
    let seed = seed as usize;
    (0..length)
        .map(|at| ((at * 7 + at / 251 + seed) % 253) as u8)
        .collect()
}

fn bulk(reply: &Bytes) -> Option<Bytes> {
    rangekv_router_redis::reply::bulk(reply).flatten()
}

/// What a key holds.
type Held = Option<Vec<u8>>;
/// What it may hold: several values if the outcome of a write is unknown.
type Possible = Vec<Held>;
type Change = Box<dyn Fn(&Held) -> Held>;

enum Typed {
    Get,
    /// What the key holds after the write, given what it held before.
    Write(Change),
}

fn histories(seed: u64, faults: Faults) -> (u64, u64) {
    let mut rng = Rng::new(seed ^ 0x1057);
    let long = [1, 100, 9_000][rng.below(3) as usize];
    let part = [5, CHUNK_BYTES, 3 * CHUNK_BYTES, 20_000][rng.below(4) as usize];
    let part = if long == 1 {
        part.max(CHUNK_BYTES)
    } else {
        part.max(999)
    };
    let mut client = Client::new(seed, faults, config(long, part));
    let keys = ["a", "b", "{a}c"];
    let mut possible: BTreeMap<&str, Possible> = keys.map(|key| (key, vec![None])).into();
    let (mut done, mut all) = (0, 0);
    for turn in 0..30u64 {
        let mut typed: Vec<(&str, Typed)> = Vec::new();
        for n in 0..rng.below(4) + 1 {
            let key = keys[rng.below(3) as usize];
            let name = key.as_bytes();
            let value = filling(rng.below(60_000) as usize + 1, turn * 10 + n);
            let offset = rng.below(70_000) as usize;
            let write: Change = match rng.below(10) {
                0..=4 => {
                    client.send(&[b"GET", name]);
                    typed.push((key, Typed::Get));
                    continue;
                }
                5..=6 => {
                    client.send(&[b"SET", name, &value]);
                    Box::new(move |_| Some(value.clone()))
                }
                7 => {
                    client.send(&[b"DEL", name]);
                    Box::new(|_| None)
                }
                _ => {
                    client.send(&[b"SETRANGE", name, offset.to_string().as_bytes(), b"xyz"]);
                    Box::new(move |before| {
                        let mut value = before.clone().unwrap_or_default();
                        value.resize(value.len().max(offset + 3), 0);
                        value[offset..offset + 3].copy_from_slice(b"xyz");
                        Some(value)
                    })
                }
            };
            typed.push((key, Typed::Write(write)));
        }
        let replies = client.replies();
        assert_eq!(replies.len(), typed.len(), "seed {seed}: one reply each");
        for ((key, typed), reply) in typed.into_iter().zip(replies) {
            let possible = possible.get_mut(key).unwrap();
            let refused = reply.starts_with(b"-TRYAGAIN ") || reply.starts_with(b"-CLUSTERDOWN ");
            all += 1;
            done += u64::from(!refused);
            match typed {
                _ if refused => {}
                Typed::Get => {
                    let value = rangekv_router_redis::reply::bulk(&reply);
                    let value = value.unwrap_or_else(|| panic!("seed {seed}: {reply:?}"));
                    let value = value.map(|value| value.to_vec());
                    let lengths = possible.iter().map(|value| value.as_ref().map(Vec::len));
                    let lengths: Vec<_> = lengths.collect();
                    assert!(
                        possible.contains(&value),
                        "seed {seed}: {key} has {:?} bytes, others than were written: {lengths:?}",
                        value.map(|value| value.len())
                    );
                    *possible = vec![value];
                }
                Typed::Write(after) => {
                    let after: Possible = possible.iter().map(&after).collect();
                    if reply.starts_with(b"-UNKNOWN ") {
                        possible.extend(after)
                    } else {
                        *possible = after
                    }
                    assert!(matches!(reply[0], b':' | b'+') || reply.starts_with(b"-UNKNOWN "));
                }
            }
        }
    }
    (done, all)
}

#[test]
fn large_values_are_as_they_were_written() {
    for seed in 0..30 {
        histories(seed, Faults::default());
    }
}

#[test]
fn large_values_are_whole_whatever_happens_on_their_way() {
    let faults = Faults {
        busy: 10,
        lost: 10,
        hang: 1,
        transfer: 10,
        split: 20,
        merge: 15,
        moves: 10,
        no_leader: 100,
        ..Faults::default()
    };
    let (mut done, mut all) = (0, 0);
    for seed in 0..60 {
        let (d, a) = histories(seed, faults);
        done += d;
        all += a;
    }
    assert!(done * 10 > all * 6, "{done} of {all}");
}

#[test]
fn what_is_too_long_is_refused_by_a_reply() {
    let mut config = config(1_000, CHUNK_BYTES);
    config.limits.request_bytes_max = 20_000;
    let mut client = Client::new(1, Faults::default(), config);
    let value = filling(100_000, 1);
    let too_long = b"-ERR the command has more than 20000 bytes.";
    assert!(client.ask(&[b"LPUSH", b"l", &value]).starts_with(too_long));
    assert!(client.ask(&[b"SET", &value, b"v"]).starts_with(too_long));
    assert_eq!(
        &client.ask(&[b"LPUSH", b"l", &value[..9_000]])[..],
        b":1\r\n"
    );
    assert_eq!(
        &client.ask(&[b"SET", b"k", &value, b"EX", b"9"])[..],
        b"+OK\r\n"
    );
    assert_eq!(
        &client.ask(&[b"MSET", b"{k}1", &value, b"k", b"v", b"{k}2", &value])[..],
        b"+OK\r\n"
    );
    // A key is never uploaded like a value, however long it is.
    let (key, other) = (&value[..2_000], &value[..15_000]);
    let mset: [&[u8]; 7] = [b"MSET", b"k", &value, key, b"v", b"k", b"v"];
    let reply = client.ask(&mset);
    assert!(reply.starts_with(b"+OK"), "{reply:?}");
    assert!(
        client
            .ask(&[b"MSET", b"k", &value, other, other])
            .starts_with(too_long)
    );
    for key in [b"{k}1", b"{k}2"] {
        assert_eq!(bulk(&client.ask(&[b"GET", key])).unwrap(), value);
    }
    assert_eq!(&client.ask(&[b"GET", b"k"])[..], b"$1\r\nv\r\n");
    // In a transaction, a refused value aborts the whole.
    client.send(&[b"MULTI"]);
    client.send(&[b"SET", b"k", b"w"]);
    client.send(&[b"SET", b"k", &value]);
    client.send(&[b"EXEC"]);
    let replies = client.replies();
    assert!(replies[2].starts_with(too_long), "{replies:?}");
    assert!(replies[3].starts_with(b"-EXECABORT "));
    assert_eq!(&client.ask(&[b"GET", b"k"])[..], b"$1\r\nv\r\n");
    // The value is read to its end even if the range has no leader.
    client.world.fake.set_down(true);
    let reply = client.ask(&[b"SET", b"k", &value]);
    assert!(reply.starts_with(b"-CLUSTERDOWN "), "{reply:?}");
    client.world.fake.set_down(false);
    assert_eq!(&client.ask(&[b"GET", b"k"])[..], b"$1\r\nv\r\n");
}

#[test]
fn a_large_string_that_is_written_all_the_time_is_read_as_it_was_at_a_moment() {
    let mut client = Client::new(3, Faults::default(), config(1_000, CHUNK_BYTES));
    // Every write sets two numbers that are far apart.
    let length = 3 << 20;
    let offset = length - 8;
    client.ask(&[
        b"SETRANGE",
        b"k",
        offset.to_string().as_bytes(),
        b"12345678",
    ]);
    // Pages from another store take time.
    client.world.fake.transfer(0, 2);
    let (mut number, mut seen) = (0, Vec::new());
    for _ in 0..20 {
        client.send(&[b"GET", b"k"]);
        let (mut args, mut heard) = (Vec::new(), BytesMut::new());
        while !client.typed.is_empty() || !client.world.session.is_idle() {
            if let Some(packet) = client.typed.pop_front() {
                client.buffer.extend_from_slice(&packet);
            }
            let World {
                session, fake, now, ..
            } = &mut client.world;
            let (parser, buffer) = (&mut client.parser, &mut client.buffer);
            session.take_in(parser, buffer, &mut args, *now, &**fake);
            number += 1;
            let (first, second) = ("0", (offset * 8).to_string());
            let line = format!("BITFIELD k SET i64 {first} {number} SET i64 {second} {number}");
            let write: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
            fake.write(&write);
            client.world.step();
            heard.extend_from_slice(&client.world.session.replies().split());
        }
        heard.extend_from_slice(&client.world.session.replies().split());
        let value = bulk(&heard.freeze()).expect("a string");
        assert_eq!(value.len(), length);
        assert_eq!(value[..8], value[offset..], "of two moments");
        seen.push(value[..8].to_vec());
    }
    seen.dedup();
    assert_eq!(seen.len(), 20);
}

/// Each command arrives by itself, as from a client that sends each command of a pipeline at once.
#[test]
fn a_pipeline_of_large_strings_may_be_written_before_it_is_read() {
    const PAIRS: usize = 8;
    let mut client = Client::new(7, Faults::default(), config(1_000, CHUNK_BYTES));
    let value = filling(600_000, 1);
    for _ in 0..PAIRS {
        client.send(&[b"SET", b"k", &value]);
        client.send(&[b"GET", b"k"]);
    }
    let mut args = Vec::new();
    while !client.typed.is_empty() {
        let World {
            session, fake, now, ..
        } = &mut client.world;
        assert!(*now < 60_000, "the frontend waits until the client reads");
        let (parser, buffer) = (&mut client.parser, &mut client.buffer);
        if session.take_in(parser, buffer, &mut args, *now, &**fake) {
            buffer.extend_from_slice(&client.typed.pop_front().unwrap_or_default());
        }
        client.world.step();
        client.world.session.renew_turn_budget();
    }
    let replies = client.replies();
    assert_eq!(replies.len(), 2 * PAIRS);
    for pair in replies.chunks(2) {
        assert_eq!(&pair[0][..], b"+OK\r\n");
        assert!(bulk(&pair[1]).is_some_and(|read| read == value));
    }
}

#[test]
fn a_write_behind_a_get_is_never_seen_by_it() {
    let set: &[&[u8]] = &[b"SET", b"k", b"short"];
    let script: &[&[u8]] = &[
        b"EVAL",
        b"return redis.call('SET', 'k', 'short')",
        b"1",
        b"{k}other",
    ];
    for (alone, write) in [(false, set), (true, set), (false, script), (true, script)] {
        let config = Config {
            whole_reply_bytes_max: if alone { 1 << 30 } else { 1_000 },
            ..config(1_000, CHUNK_BYTES)
        };
        let mut client = Client::new(5, Faults::default(), config);
        let value = filling(100_000, 1);
        client.ask(&[b"SET", b"k", &value]);
        client.world.fake.split_at(&keys::slot_start(3));
        client.world.fake.transfer(1, 2);
        client.ask(&[b"GET", b"k"]);
        client.send(&[b"GET", b"k"]);
        if !alone {
            // Both commands arrive at once.
            let first = client.typed.pop_back().unwrap();
            client.send(write);
            let both = [first, client.typed.pop_back().unwrap()].concat();
            client.typed.push_back(both.into());
        } else {
            client.send(write);
        }
        client.send(&[b"GET", b"k"]);
        let replies = client.replies();
        match bulk(&replies[0]) {
            Some(read) => assert_eq!(read, value),
            None => assert!(
                !alone && replies[0].starts_with(b"-TRYAGAIN the string is long, and was written")
            ),
        }
        assert_eq!(&replies[1..], [&b"+OK\r\n"[..], b"$5\r\nshort\r\n"]);
    }
}

#[test]
fn answered_writes_to_other_keys_behind_a_get_do_not_disturb_it() {
    let config = Config {
        whole_reply_bytes_max: 1_000,
        ..config(1_000, CHUNK_BYTES)
    };
    // The other keys' range answers first in some of the seeds.
    for seed in 0..20 {
        let mut client = Client::new(seed, Faults::default(), config);
        let value = filling(100_000, 1);
        client.ask(&[b"SET", b"k", &value]);
        client.world.fake.split_at(&keys::slot_start(8192));
        client.world.fake.transfer(0, 2);
        client.world.fake.transfer(1, 1);
        client.ask(&[b"MGET", b"{k}short", b"a"]);
        client.send(&[b"GET", b"k"]);
        client.send(&[b"SET", b"a", b"1"]);
        client.send(&[b"MSET", b"{a}1", b"1", b"{a}2", b"2"]);
        let all: Vec<Bytes> = client.typed.drain(..).collect();
        client.typed.push_back(all.concat().into());
        assert!(
            bulk(&client.replies()[0]).is_some_and(|read| read == value),
            "seed {seed}"
        );
    }
}

#[test]
fn a_refused_chunk_goes_to_the_new_leader_at_once() {
    let config = config(1_000, CHUNK_BYTES);
    let mut client = Client::new(1, Faults::default(), config);
    client.ask(&[b"SET", b"k", b"short"]);
    client.world.fake.transfer(0, 2);
    let began = client.world.now;
    assert_eq!(client.ask(&[b"SET", b"k", &filling(5_000, 1)]), "+OK\r\n");
    let took_ms = client.world.now - began;
    assert!(took_ms < config.deadline_ms / 10, "{took_ms} ms");
}

#[test]
fn a_client_is_not_idle_while_a_long_command_arrives() {
    for name in ["SET", "RPUSH"] {
        let mut client = Client::new(1, Faults::default(), Config::default());
        client.send(&[name.as_bytes(), b"k", &filling(2 << 20, 1)]);
        for _ in 0..5 {
            client.run(1, 900);
        }
        let world = &mut client.world;
        world.frontend.sample(world.now);
        let other = common::session(&world.frontend, 2);
        let _sender = std::mem::replace(&mut world.session, other);
        let list = world.ask("CLIENT LIST");
        assert_eq!(list.matches(" idle=0 ").count(), 2, "{name}: {list}");
    }
}
