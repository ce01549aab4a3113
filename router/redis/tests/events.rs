//! Keyspace notifications, client-side caches and `MONITOR`, with sessions on two nodes.

use crate::common;

use bytes::Bytes;
use common::{Faults, World};
use rangekv_model::eval::{EvalContext, Evaluator, LOCK_KEYS, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_proto::*;
use rangekv_router::stores::StoreSender;
use rangekv_router_redis::pubsub::events::EventForwarder;
use rangekv_router_redis::pubsub::{PubSubHub, PubSubRequest};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The way from node 1 to node 2, or back.
struct Link {
    me: StoreId,
    other: Arc<PubSubHub>,
    is_cut: AtomicBool,
}

impl StoreSender for Link {
    fn local(&self) -> StoreId {
        self.me
    }

    fn others(&self) -> Vec<StoreId> {
        vec![StoreId(3 - self.me.0)]
    }

    fn send(&self, _: StoreId, _: Request, _: &Arc<dyn ReplySink>, _: u64) {
        unreachable!("no ranges are asked");
    }

    fn call(&self, _: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        let PeerCall::PubSub(ask) = call else {
            unreachable!("no ranges are asked");
        };
        let answer = if self.is_cut.load(Ordering::Relaxed) {
            Err(RequestError::Unavailable("cut".into()))
        } else {
            self.other.answer_encoded(&ask)
        };
        sink.complete(token, answer);
    }

    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }

    fn local_routes(&self) -> Vec<Route> {
        Vec::new()
    }
}

#[derive(Default)]
struct Answers(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Answers {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().unwrap().push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

/// A node with its clients, and what it tells the other one.
struct Node {
    world: World,
    link: Arc<Link>,
    forwarder: EventForwarder,
    answers: Arc<Answers>,
}

impl Node {
    fn pair() -> [Node; 2] {
        let worlds = [1, 2].map(|seed| World::new(seed, 3, Faults::default()));
        let hubs = [0, 1].map(|n: usize| worlds[n].frontend.pubsub.clone());
        let mut number = 0;
        worlds.map(|world| {
            let (hub, other) = (hubs[number].clone(), hubs[1 - number].clone());
            number += 1;
            let me = StoreId(number as u64);
            hub.peer_subscriptions.introduce(me, 1);
            let link = Arc::new(Link {
                me,
                other,
                is_cut: AtomicBool::new(false),
            });
            let answers = Arc::<Answers>::default();
            let forwarder = EventForwarder::new(hub, link.clone(), answers.clone());
            Node {
                world,
                link,
                forwarder,
                answers,
            }
        })
    }

    /// A second passes.
    fn greet(&self) {
        self.forwarder.tick(0);
        self.hear();
    }

    fn hear(&self) {
        let answers = std::mem::take(&mut *self.answers.0.lock().unwrap());
        for (token, response) in answers {
            self.forwarder.on_response(token, &response);
        }
    }

    /// This node's worker carries out a command.
    fn write(&self, line: &str) {
        let subscriptions = self
            .world
            .frontend
            .pubsub
            .peer_subscriptions
            .subscriptions();
        let subscriptions = subscriptions.load(Ordering::Relaxed);
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        let context = EvalContext {
            now_ms: 1,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: 0,
            start: b"",
            end: b"",
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let records = BTreeMap::new();
        let mut txn = Txn::new(&records).with_subscriptions(subscriptions & !LOCK_KEYS);
        let command = encode_command(RespVersion::Resp2, Database::new(0), &args);
        RedisModel.evaluate(&context, &command, &mut txn);
        let notes = txn.take_notes();
        if !notes.is_empty() {
            self.forwarder.pass_on(PubSubRequest::Events(notes.into()));
        }
        if subscriptions & LOCK_KEYS != 0 {
            let mut lock_keys = Vec::new();
            for lock_key in txn.into_writes().keys() {
                rangekv_proto::varint::put(&mut lock_keys, lock_key.len() as u64);
                lock_keys.extend_from_slice(lock_key);
                lock_keys.push(0);
            }
            self.forwarder
                .pass_on(PubSubRequest::Written(lock_keys.into()));
        }
        self.hear();
    }

    fn ask(&mut self, line: &str) -> String {
        self.world.send(line);
        self.world.settle();
        self.received()
    }

    /// What the client has received since the last call. Line ends are spaces.
    fn received(&mut self) -> String {
        let world = &mut self.world;
        world.session.begin_turn(world.now * 1000);
        world.session.pump(world.now, &*world.fake);
        let out = world.session.replies().split();
        String::from_utf8_lossy(&out).replace("\r\n", " ")
    }
}

#[test]
fn a_subscriber_hears_of_changes_through_every_node() {
    let [mut a, mut b] = Node::pair();
    b.ask("PSUBSCRIBE __key*__:*");
    a.write("SET k 1");
    assert_eq!(b.received(), "");
    let set = "CONFIG SET notify-keyspace-events ";
    assert_eq!(a.ask(&format!("{set}K$")), "+OK ");
    common::node::replicate(&b.world.frontend);
    let message = "*4 $8 pmessage $10 __key*__:* $16 __keyspace@0__:k $3 set ";
    for node in [&a, &b] {
        node.write("SET k 1");
        node.write("LPUSH l 1");
    }
    assert_eq!(b.received(), message.repeat(2));
    assert!(
        a.ask(&format!("{set}Ky"))
            .contains("Invalid event class character")
    );
    let shown = a.ask("CONFIG GET notify*");
    assert_eq!(shown, "*2 $22 notify-keyspace-events $2 $K ");
    assert_eq!(a.ask(&format!("{set}AE")), "+OK ");
    common::node::replicate(&b.world.frontend);
    b.write("SET k 1");
    assert!(b.received().contains("$18 __keyevent@0__:set $1 k "));
}

#[test]
fn keys_beyond_the_bound_of_the_tracking_table_are_invalidated() {
    let [mut a, _] = Node::pair();
    let shown = a.ask("CONFIG GET tracking-table-max-keys");
    assert!(shown.ends_with(" 1000000 "), "{shown}");
    a.ask("HELLO 3");
    a.ask("CLIENT TRACKING ON");
    for (command, invalidated, left) in [
        ("MGET {t}a {t}b {t}c {t}d", 0, 4),
        ("CONFIG SET tracking-table-max-keys 4", 0, 4),
        ("CONFIG SET tracking-table-max-keys 1", 3, 1),
        ("GET {t}e", 1, 1),
        ("CONFIG SET tracking-table-max-keys 0", 0, 1),
        ("MGET {t}a {t}b", 0, 3),
    ] {
        let heard = a.ask(command) + &a.received();
        assert_eq!(
            heard.matches("invalidate").count(),
            invalidated,
            "{command}"
        );
        let metrics = a.world.frontend.pubsub.caches.metrics();
        assert_eq!(metrics.keys, left, "{command}");
    }
}

#[test]
fn a_client_hears_once_of_each_key_that_it_has_read() {
    let [mut a, mut b] = Node::pair();
    b.ask("HELLO 3");
    assert_eq!(b.ask("CLIENT TRACKING ON"), "+OK ");
    b.greet();
    assert_eq!(b.ask("MGET k l"), "*2 _ _ ");
    a.write("SET other 1");
    assert_eq!(b.received(), "");
    let changed = ">2 $10 invalidate *1 $1 k ";
    a.write("SET k 1");
    assert_eq!(b.received(), changed);
    a.write("SET k 2");
    assert_eq!(b.received(), "", "the client has forgotten it");
    b.ask("GET k");
    b.write("SET k 2");
    assert_eq!(b.received(), changed);
    // Another leader does not know what was told before it.
    a.forwarder
        .pass_on(PubSubRequest::TakenOver(Bytes::from_static(b"\0\0")));
    assert_eq!(b.received(), ">2 $10 invalidate *1 $1 l ");
    assert!(b.ask("INFO clients").contains("tracking_clients:1 "));
    b.ask("GET k");
    b.world
        .frontend
        .pubsub
        .answer(&PubSubRequest::Flushed(None));
    assert_eq!(b.received(), ">2 $10 invalidate _ ");
    b.ask("GET k");
    b.ask("CLIENT TRACKING OFF");
    a.write("SET k 2");
    assert_eq!(b.received(), "");
    assert_eq!(a.ask("CLIENT GETREDIR"), ":-1 ");
}

#[test]
fn what_was_missed_empties_the_cache() {
    let [a, mut b] = Node::pair();
    for line in ["HELLO 3", "CLIENT TRACKING ON"] {
        b.ask(line);
    }
    b.greet();
    b.greet();
    b.ask("GET k");
    a.link.is_cut.store(true, Ordering::Relaxed);
    a.write("SET k 1");
    assert_eq!(b.received(), "");
    b.greet();
    assert_eq!(b.received(), ">2 $10 invalidate _ ");
    b.greet();
    assert_eq!(b.received(), "", "once");
    // A node that does not answer may have written.
    b.ask("GET k");
    b.link.is_cut.store(true, Ordering::Relaxed);
    b.greet();
    assert_eq!(b.received(), ">2 $10 invalidate _ ");
}

#[test]
fn a_change_is_told_after_the_replies_to_reads_under_way() {
    let [_, mut b] = Node::pair();
    for line in ["HELLO 3", "CLIENT TRACKING ON"] {
        b.ask(line);
    }
    // Its leader is on another store, and takes its time.
    b.world.fake.transfer(0, 2);
    b.world.send("GET k");
    let mut lock_key = Vec::new();
    let key = keys::record_key(Database::new(0), b"k");
    rangekv_proto::varint::put(&mut lock_key, key.len() as u64);
    lock_key.extend_from_slice(&key);
    lock_key.push(0);
    b.world
        .frontend
        .pubsub
        .answer(&PubSubRequest::Written(lock_key.into()));
    assert_eq!(b.received(), "");
    b.world.settle();
    assert_eq!(b.received(), "_ >2 $10 invalidate *1 $1 k ");
}

#[test]
fn prefixes_and_options_choose_what_a_client_hears() {
    let [a, mut b] = Node::pair();
    b.ask("HELLO 3");
    b.ask("CLIENT TRACKING ON BCAST PREFIX user: PREFIX cart:");
    b.greet();
    // What was written before the other node knew of this client is not known.
    assert_eq!(b.received(), ">2 $10 invalidate _ ");
    a.write("MSET user:1 a cart:1 b x c");
    let both = ">2 $10 invalidate *2 $6 cart:1 $6 user:1 ";
    assert_eq!(b.received(), both);
    b.ask("CLIENT TRACKING OFF");
    b.ask("CLIENT TRACKING ON OPTIN");
    b.greet();
    b.ask("GET k");
    b.ask("CLIENT CACHING YES");
    b.ask("GET l");
    b.ask("GET m");
    a.write("MSET k 1 l 1 m 1");
    assert_eq!(b.received(), ">2 $10 invalidate *1 $1 l ");
    let info = b.ask("CLIENT TRACKINGINFO");
    assert_eq!(
        info,
        "%3 $5 flags ~2 $2 on $5 optin $8 redirect :0 $8 prefixes *0 "
    );
}

#[test]
fn monitors_see_the_commands_of_all_nodes() {
    let [mut a, mut b] = Node::pair();
    assert_eq!(b.ask("MONITOR"), "+OK ");
    b.greet();
    // The sessions of a test know no other nodes, so these are the node's own commands.
    let mut other = common::session(&b.world.frontend, 9);
    std::mem::swap(&mut b.world.session, &mut other);
    b.world
        .frontend
        .pubsub
        .peer_subscriptions
        .introduce(StoreId(1), 1);
    b.greet();
    b.ask("SET k \"");
    b.ask("AUTH secret");
    b.ask("CONFIG GET x");
    // The keys lie in two ranges, so this node runs the script.
    b.world.fake.split_at(&keys::slot_start(8_000));
    let script = "redis.call('set', 'a', 1) redis.pcall('auth', 'x') redis.call('set', 'b', 2)";
    b.world.send_args(&["EVAL", script, "0"]);
    b.world.settle();
    std::mem::swap(&mut b.world.session, &mut other);
    let seen = b.received();
    let lines: Vec<&str> = seen.split('+').skip(1).collect();
    assert_eq!(lines.len(), 5, "{seen}");
    assert!(
        lines[0].ends_with("[0 127.0.0.1:1] \"SET\" \"k\" \"\\\"\" "),
        "{seen}"
    );
    assert!(lines[1].ends_with("\"AUTH\" \"(redacted)\" "), "{seen}");
    assert!(lines[2].contains("[0 127.0.0.1:1] \"EVAL\""), "{seen}");
    assert!(lines[3].ends_with("[0 lua] \"set\" \"a\" \"1\" "), "{seen}");
    assert!(lines[4].ends_with("[0 lua] \"set\" \"b\" \"2\" "), "{seen}");
    a.ask("PING");
}
