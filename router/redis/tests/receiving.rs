//! What a connection receives besides its replies, in which order, and by which rights. Connections on two nodes.

use crate::common;

use bytes::Bytes;
use common::{Closed, Faults, World};
use parking_lot::Mutex;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_proto::*;
use rangekv_router::stores::StoreSender;
use rangekv_router_redis::pubsub::{PubSubHub, PubSubRequest};
use rangekv_router_redis::resp::RequestLimits;
use rangekv_router_redis::session::{Config, Session};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The second store has joined later.
const STORES: [StoreId; 2] = [StoreId(1), StoreId(100_004)];
const ALL: &str = ">2 $10 invalidate _ ";

/// The message that one key has changed.
fn changed(key: &str) -> String {
    format!(">2 $10 invalidate *1 ${} {key} ", key.len())
}

/// One node's ways to its ranges, and to the other node.
struct Ways {
    ranges: Arc<common::Fake>,
    other: (StoreId, Arc<PubSubHub>),
    is_cut: AtomicBool,
}

impl StoreSender for Ways {
    fn local(&self) -> StoreId {
        self.ranges.local()
    }

    fn others(&self) -> Vec<StoreId> {
        vec![self.other.0]
    }

    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        self.ranges.send(store, request, sink, token);
    }

    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        match call {
            PeerCall::PubSub(_) if self.is_cut.load(Ordering::Relaxed) => {}
            PeerCall::PubSub(ask) => sink.complete(token, self.other.1.answer_encoded(&ask)),
            call => self.ranges.call(store, call, sink, token),
        }
    }

    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }

    fn local_routes(&self) -> Vec<Route> {
        self.ranges.local_routes()
    }
}

#[derive(Default)]
struct Inbox(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Inbox {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

struct Connection {
    node: usize,
    id: u64,
    session: Session,
    inbox: Arc<Inbox>,
    closed: Closed,
    typed: VecDeque<Vec<Bytes>>,
}

/// Two nodes. Connections are named by their index.
struct Nodes {
    /// Their own sessions administer users.
    worlds: [World; 2],
    ways: [Ways; 2],
    connections: Vec<Connection>,
    now: u64,
}

impl Nodes {
    fn new() -> Self {
        let config = Config {
            whole_reply_bytes_max: 1 << 10,
            limits: RequestLimits {
                large_bytes_min: 1 << 10,
                ..RequestLimits::default()
            },
            ..Config::default()
        };
        let worlds = [1, 2].map(|seed| World::with_config(seed, 3, Faults::default(), config));
        let ways = [0, 1].map(|n: usize| {
            worlds[n].frontend.clients.begin_ids(STORES[n], 1 << 50);
            Ways {
                ranges: worlds[n].fake.clone(),
                other: (STORES[1 - n], worlds[1 - n].frontend.pubsub.clone()),
                is_cut: AtomicBool::new(false),
            }
        });
        Nodes {
            worlds,
            ways,
            connections: Vec::new(),
            now: 0,
        }
    }

    /// Opens a connection, sends these commands, and drops what it receives.
    fn open(&mut self, node: usize, lines: &[&str]) -> usize {
        let (frontend, closed) = (&self.worlds[node].frontend, Closed::default());
        let (client, inbox) = (closed.open(frontend, self.now), Arc::<Inbox>::default());
        self.connections.push(Connection {
            node,
            id: client.id,
            session: Session::new(frontend.clone(), client, inbox.clone(), 1),
            inbox,
            closed,
            typed: VecDeque::new(),
        });
        let connection = self.connections.len() - 1;
        let replies = self.ask(connection, lines);
        assert!(!replies.contains("-ERR"), "{replies}");
        connection
    }

    /// Ends the connection that was opened last.
    fn close_last(&mut self) {
        let connection = self.connections.pop().expect("a connection");
        let clients = &self.worlds[connection.node].frontend.clients;
        clients.close(connection.id);
    }

    fn id(&self, connection: usize) -> u64 {
        self.connections[connection].id
    }

    /// Sends commands as one pipeline. No range has a turn.
    fn send(&mut self, connection: usize, lines: &[&str]) {
        let words = |line: &&str| line.split(' ').map(|w| w.to_owned().into()).collect();
        let typed = &mut self.connections[connection].typed;
        typed.extend(lines.iter().map(words));
        self.turn();
    }

    /// Each connection has a turn, in the order of the server's steps.
    fn turn(&mut self) {
        for connection in &mut self.connections {
            let (session, ways) = (&mut connection.session, &self.ways[connection.node]);
            let responses = std::mem::take(&mut *connection.inbox.0.lock());
            for (token, response) in responses {
                session.on_response(token, response, self.now, ways);
            }
            session.begin_turn(self.now * 1000);
            while session.accepts_more() {
                let Some(mut args) = connection.typed.pop_front() else {
                    break;
                };
                session.execute(&mut args, self.now, ways);
            }
            if session.next_timer().is_some_and(|at| at <= self.now) {
                session.on_timer(self.now, ways);
            }
            session.pump(self.now, ways);
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now += 1;
            self.ways.iter().for_each(|ways| ways.ranges.deliver());
            self.turn();
        }
    }

    /// What a connection has received since the last call, and receives within a while. Line ends are spaces.
    fn received(&mut self, connection: usize) -> String {
        self.run(100);
        let out = self.connections[connection].session.replies().split();
        String::from_utf8_lossy(&out).replace("\r\n", " ")
    }

    fn ask(&mut self, connection: usize, lines: &[&str]) -> String {
        self.send(connection, lines);
        self.received(connection)
    }

    /// The first node hears that these keys were written, by a client with `NOLOOP` or by 0.
    fn written_by(&mut self, author: u64, names: &str) {
        let mut lock_keys = Vec::new();
        for name in names.split(' ') {
            let key = keys::record_key(Database::new(0), name.as_bytes());
            varint::put(&mut lock_keys, key.len() as u64);
            lock_keys.extend_from_slice(&key);
            varint::put(&mut lock_keys, author);
        }
        let hub = &self.worlds[0].frontend.pubsub;
        hub.answer(&PubSubRequest::Written(lock_keys.into()));
        self.turn();
    }

    fn written(&mut self, names: &str) {
        self.written_by(0, names);
    }

    /// Changes a user. The second node learns of it only if it is told in the same way.
    fn set_user(&mut self, node: usize, rules: &str) {
        let reply = self.worlds[node].ask(&format!("ACL SETUSER {rules}"));
        assert_eq!(reply, "+OK\r\n");
        self.turn();
    }
}

#[test]
fn a_change_follows_the_replies_under_way_in_every_mode() {
    for mode in ["", " BCAST", " BCAST PREFIX k", " OPTOUT"] {
        let mut nodes = Nodes::new();
        let on = format!("CLIENT TRACKING ON{mode}");
        let client = nodes.open(0, &["HELLO 3", &on]);
        nodes.send(client, &["STRLEN slow", "GET k"]);
        nodes.written("k");
        let expected = format!(":0 _ {}", changed("k"));
        assert_eq!(nodes.received(client), expected, "{mode}");
    }
}

#[test]
fn a_target_hears_of_a_change_after_the_reader_has_its_reply() {
    for node in [0, 1] {
        let mut nodes = Nodes::new();
        let target = nodes.open(node, &["HELLO 3"]);
        let on = format!("CLIENT TRACKING ON BCAST REDIRECT {}", nodes.id(target));
        let reader = nodes.open(0, &[&on]);
        nodes.send(reader, &["GET k"]);
        nodes.written("k");
        nodes.turn();
        assert!(nodes.connections[target].session.replies().is_empty());
        assert_eq!(nodes.received(target), changed("k"));
        assert_eq!(nodes.received(reader), "$-1 ");
    }
}

#[test]
fn a_command_that_waits_holds_no_change_back() {
    for waits in ["XREAD BLOCK 0 STREAMS s $", "BLPOP q 0"] {
        let mut nodes = Nodes::new();
        let client = nodes.open(0, &["HELLO 3", "CLIENT TRACKING ON", "GET k", "GET l"]);
        nodes.send(client, &[waits, "PING", "GET m"]);
        nodes.written("k");
        assert_eq!(nodes.received(client), changed("k"), "{waits}");
        nodes.written("l");
        assert_eq!(nodes.received(client), changed("l"), "{waits}");
    }
}

/// The keys that are tracked are those that Redis 8.8 tracks.
#[test]
fn pipelines_and_transactions_track_the_keys_that_were_asked_for() {
    for (lines, tracked) in [
        ("SET x 1,CLIENT TRACKING ON,GET a", "a"),
        ("CLIENT TRACKING ON,GET a,CLIENT TRACKING OFF,GET b", ""),
        (
            "CLIENT TRACKING ON OPTIN,CLIENT CACHING YES,MULTI,GET a,GET b,EXEC,GET c",
            "ab",
        ),
        (
            "CLIENT TRACKING ON OPTIN,MULTI,GET a,CLIENT CACHING YES,GET b,GET c,EXEC,GET d",
            "bc",
        ),
        (
            "CLIENT TRACKING ON OPTOUT,MULTI,GET a,CLIENT CACHING NO,GET b,GET c,EXEC,GET d",
            "ad",
        ),
        (
            "CLIENT TRACKING ON OPTIN,CLIENT CACHING YES,CLIENT ID,GET a,GET b",
            "a",
        ),
        (
            "CLIENT TRACKING ON OPTIN,CLIENT CACHING YES,MULTI,DISCARD,GET a",
            "",
        ),
    ] {
        let mut nodes = Nodes::new();
        let client = nodes.open(0, &["HELLO 3"]);
        nodes.ask(client, &lines.split(',').collect::<Vec<_>>());
        nodes.written("a b c d");
        let expected: String = tracked.chars().map(|k| changed(&k.to_string())).collect();
        assert_eq!(nodes.received(client), expected, "{lines}");
    }
    // The leaders did not know of the client when `b` was read.
    let mut nodes = Nodes::new();
    let client = nodes.open(
        0,
        &["HELLO 3", "MULTI", "GET a", "CLIENT TRACKING ON", "GET b"],
    );
    let expected = format!("*3 _ +OK _ {}", changed("b"));
    assert_eq!(nodes.ask(client, &["EXEC"]), expected);
}

#[test]
fn of_a_script_the_keys_that_it_has_read_are_tracked() {
    let script = "EVAL redis.call('set',KEYS[1],1);redis.call('get',KEYS[2]);redis.call('get','unnamed') 3 a b c";
    let read = changed("b") + &changed("unnamed");
    for is_split in [false, true] {
        for lines in [&[script][..], &["MULTI", script, "EXEC"]] {
            let mut nodes = Nodes::new();
            if is_split {
                nodes.ways[0].ranges.split_at(&keys::slot_start(8000));
            }
            let client = nodes.open(0, &["HELLO 3", "CLIENT TRACKING ON"]);
            nodes.send(client, lines);
            nodes.written("a");
            nodes.run(400);
            let replies = nodes.received(client);
            assert!(
                replies.ends_with("_ ") && !replies.contains('>'),
                "{replies}"
            );
            nodes.written("a b c unnamed");
            assert_eq!(nodes.received(client), read, "{is_split}, {lines:?}");
        }
    }
}

#[test]
fn a_write_while_a_script_runs_is_not_missed() {
    let mut nodes = Nodes::new();
    let client = nodes.open(0, &["HELLO 3", "CLIENT TRACKING ON NOLOOP"]);
    let me = nodes.id(client);
    nodes.send(client, &["EVAL redis.call('mget','a','b','c') 0"]);
    nodes.written("a");
    nodes.written_by(me, "a b");
    assert_eq!(nodes.received(client), format!("_ {}", changed("a")));
    nodes.written("a b c");
    assert_eq!(nodes.received(client), changed("b") + &changed("c"));
}

#[test]
fn no_message_lands_inside_a_large_string() {
    let mut nodes = Nodes::new();
    let set = ["SETRANGE", "long", "999999", "x"];
    nodes.ways[0].ranges.write(&set.map(Bytes::from));
    let client = nodes.open(0, &["HELLO 3", "SUBSCRIBE c"]);
    let mut all = nodes.ask(client, &["GET long"]);
    assert!((1..1_000_000).contains(&all.len()), "{}", all.len());
    nodes.open(1, &["PUBLISH c m"]);
    (0..6).for_each(|_| all += &nodes.received(client));
    let string = format!("$1000000 {}x ", "\0".repeat(999_999));
    let rest = all.strip_prefix(&string);
    assert_eq!(rest, Some(">3 $7 message $1 c $1 m "));
}

#[test]
fn a_redirect_reaches_another_node_and_says_when_it_does_not() {
    let mut nodes = Nodes::new();
    let reader = nodes.open(0, &["HELLO 3"]);
    let target = nodes.open(1, &["SUBSCRIBE __redis__:invalidate"]);
    let id = nodes.id(target);
    let on = |id| format!("CLIENT TRACKING ON REDIRECT {id}");
    for absent in [id + 1, nodes.id(reader) + 1, 77 << 33] {
        let reply = nodes.ask(reader, &[&on(absent), "CLIENT GETREDIR"]);
        assert!(reply.ends_with("does not exist :-1 "), "{reply}");
    }
    let queued = nodes.ask(reader, &["MULTI", &on(id), "EXEC", "CLIENT TRACKING OFF"]);
    assert_eq!(queued, "+OK +QUEUED *1 +OK +OK ");
    assert_eq!(nodes.ask(reader, &[&on(id), "MGET a b c"]), "+OK *3 _ _ _ ");
    let message = |keys| format!("*3 $7 message $20 __redis__:invalidate {keys} ");
    nodes.written("a");
    assert_eq!(nodes.received(target), message("*1 $1 a"));
    // A message is lost.
    let broken = format!(">2 $21 tracking-redir-broken :{id} ");
    nodes.ways[0].is_cut.store(true, Ordering::Relaxed);
    nodes.written("b");
    nodes.send(reader, &[&on(id)]);
    nodes.run(5_000);
    let heard = nodes.received(reader);
    assert!(
        heard.starts_with("-TRYAGAIN") && heard.ends_with(&broken),
        "{heard}"
    );
    nodes.ways[0].is_cut.store(false, Ordering::Relaxed);
    nodes.run(1_000);
    assert_eq!(nodes.received(target), message("$-1"));
    nodes.close_last();
    nodes.written("c");
    assert_eq!(nodes.received(reader), broken);
}

#[test]
fn kill_and_unblock_reach_a_client_of_another_node() {
    let mut nodes = Nodes::new();
    let [admin, unauthenticated] = [0, 0].map(|node| nodes.open(node, &[]));
    let [_, far] = [1, 1].map(|node| nodes.open(node, &[]));
    let id = nodes.id(far);
    for (how, reply) in [("TIMEOUT", "*-1 "), ("ERROR", "-UNBLOCKED ")] {
        assert_eq!(nodes.ask(far, &["BLPOP q 0"]), "");
        let unblock = format!("CLIENT UNBLOCK {id} {how}");
        assert_eq!(nodes.ask(admin, &[&unblock]), ":1 ");
        assert!(nodes.received(far).starts_with(reply), "{how}");
        assert_eq!(nodes.ask(admin, &[&unblock]), ":0 ");
    }
    let kill = format!("CLIENT KILL ID {id}");
    let is_closed = |nodes: &Nodes, n: usize| nodes.connections[n].closed.is_closed();
    nodes.ways[0].is_cut.store(true, Ordering::Relaxed);
    nodes.send(admin, &[&kill]);
    nodes.run(1_000);
    assert!(nodes.received(admin).starts_with("-UNKNOWN "));
    nodes.ways[0].is_cut.store(false, Ordering::Relaxed);
    nodes.worlds[1].frontend.sample(nodes.now);
    assert_eq!(nodes.ask(admin, &[&format!("{kill} MAXAGE 60")]), ":0 ");
    assert!(!is_closed(&nodes, far));
    assert_eq!(nodes.ask(admin, &[&format!("{kill} MAXAGE 1")]), ":1 ");
    assert!(is_closed(&nodes, far) && !is_closed(&nodes, unauthenticated));
    let subscribers = [0, 1].map(|node| nodes.open(node, &["SUBSCRIBE c"]));
    let by_type = nodes.ask(admin, &["MULTI", "CLIENT KILL TYPE pubsub", "EXEC"]);
    assert_eq!(by_type, "+OK +QUEUED *1 :2 ");
    assert!(subscribers.iter().all(|n| is_closed(&nodes, *n)));
    assert!(!is_closed(&nodes, unauthenticated));
}

#[test]
fn a_user_learns_only_the_names_of_its_own_keys() {
    let mut nodes = Nodes::new();
    nodes.set_user(0, "u reset on nopass +@all ~own* (%W~log)");
    let client = nodes.open(0, &["HELLO 3 AUTH u x", "CLIENT TRACKING ON BCAST"]);
    nodes.written("secret");
    nodes.written("own1 secret");
    nodes.written("log");
    assert_eq!(nodes.received(client), changed("own1") + &changed("log"));
    // It would never hear again of what it has in its cache.
    nodes.set_user(0, "u resetkeys ~new*");
    nodes.written("own1 new1");
    let heard = nodes.received(client);
    assert_eq!(heard, format!("{ALL}{}", changed("new1")));
    // The same holds for a key that was read, and for another user.
    let client = nodes.open(0, &["HELLO 3", "CLIENT TRACKING ON", "GET secret"]);
    assert_eq!(nodes.ask(client, &["AUTH u x"]), format!("+OK {ALL}"));
    nodes.written("secret");
    assert_eq!(nodes.received(client), "");
}

#[test]
fn a_redirect_tells_no_name_that_one_of_its_users_may_not_know() {
    for node in [0, 1] {
        let mut nodes = Nodes::new();
        nodes.set_user(0, "u reset on nopass +@all ~own* ~hers");
        nodes.set_user(0, "v reset on nopass +@all ~own*");
        nodes.set_user(1, "v on");
        let target = nodes.open(node, &["HELLO 3 AUTH v x"]);
        let on = format!("CLIENT TRACKING ON BCAST REDIRECT {}", nodes.id(target));
        nodes.open(0, &["AUTH u x", &on]);
        for (key, heard) in [("secret", ""), ("hers", ALL), ("own", &changed("own"))] {
            nodes.written(key);
            assert_eq!(nodes.received(target), heard, "{node}, {key}");
        }
    }
}

#[test]
fn a_connection_does_not_keep_receiving_as_another_user() {
    for lines in [
        "SUBSCRIBE secret,AUTH u x",
        "MONITOR,AUTH u x",
        "CLIENT TRACKING ON BCAST,AUTH u x",
        "MULTI,AUTH u x,SUBSCRIBE secret,EXEC",
    ] {
        let mut nodes = Nodes::new();
        nodes.set_user(0, "u reset on nopass +subscribe &news");
        let client = nodes.open(0, &["HELLO 3"]);
        let replies = nodes.ask(client, &lines.split(',').collect::<Vec<_>>());
        assert!(replies.contains("+OK "), "{lines}: {replies}");
        assert!(nodes.connections[client].session.is_finished(), "{lines}");
        nodes.open(0, &["PUBLISH secret m"]);
        nodes.written("k");
        assert_eq!(nodes.received(client), "", "{lines}");
    }
}

#[test]
fn a_queued_subscription_is_checked_again() {
    let mut nodes = Nodes::new();
    nodes.set_user(0, "u reset on nopass +@all &news");
    let client = nodes.open(0, &["AUTH u x", "MULTI", "SUBSCRIBE news"]);
    nodes.set_user(0, "u resetchannels");
    assert!(nodes.ask(client, &["EXEC"]).starts_with("*1 -NOPERM"));
    nodes.open(0, &["PUBLISH news m"]);
    assert_eq!(nodes.received(client), "");
}

/// The replies are those of Redis 8.8.
#[test]
fn subscriptions_begin_and_end_in_a_transaction() {
    let mut nodes = Nodes::new();
    for (lines, expected) in [
        (
            "UNSUBSCRIBE,PUNSUBSCRIBE a,SUNSUBSCRIBE,PING",
            "*4 *3 $11 unsubscribe $-1 :0 *3 $12 punsubscribe $1 a :0 *3 $12 sunsubscribe $-1 :0 +PONG ",
        ),
        (
            "SUBSCRIBE a b,GET k,PUBLISH a x,UNSUBSCRIBE a",
            "*4 *3 $9 subscribe $1 a :1 *3 $9 subscribe $1 b :2 $-1 :1 *3 $11 unsubscribe $1 a :1 \
             *3 $7 message $1 a $1 x ",
        ),
        (
            "SSUBSCRIBE a",
            "*1 -ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client ",
        ),
    ] {
        let client = nodes.open(0, &["MULTI"]);
        nodes.ask(client, &lines.split(',').collect::<Vec<_>>());
        assert_eq!(nodes.ask(client, &["EXEC"]), expected);
    }
    let client = nodes.open(0, &["MULTI", "SUBSCRIBE c", "DISCARD"]);
    assert_eq!(nodes.ask(client, &["PUBLISH c m"]), ":0 ");
}
