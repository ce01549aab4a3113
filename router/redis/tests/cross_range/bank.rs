//! Clients move money among accounts in different ranges, while leaders and bounds change and answers are lost. Whoever
//! reads all accounts sees the same total.

use super::common::{self, Fake, Faults, Rng, TestNode};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::layout::keys;
use rangekv_proto::{ReplySink, Response};
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::txn::is_for_lock_resolver;
use rangekv_router_redis::reply as parse;
use rangekv_router_redis::session::{Config, ConnectionControl, RedisFrontend, Session};
use std::sync::Arc;

const ACCOUNTS: usize = 10;
const MONEY: i64 = 100;

/// Keeps responses until their session has its turn.
#[derive(Default)]
struct Inbox(Mutex<Vec<(u64, Response)>>);

impl ReplySink for Inbox {
    fn complete(&self, token: u64, response: Response) {
        self.0.lock().push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

impl ConnectionControl for Inbox {
    fn hang_up(&self) {}
    fn finish(&self) {}
    fn wake(&self) {}
}

struct Client {
    session: Session,
    inbox: Arc<Inbox>,
    began: u64,
    /// What it has begun only reads.
    reads: bool,
    longest: u64,
    done: u64,
}

/// The frontend of one process, and its clients.
struct Bank {
    fake: Arc<Fake>,
    frontend: Arc<RedisFrontend>,
    lock_resolver: Arc<Inbox>,
    clients: Vec<Client>,
    rng: Rng,
    now: u64,
    seen: u64,
}

impl Bank {
    fn new(seed: u64, clients: usize, faults: Faults) -> Self {
        let cache = Arc::new(SharedRouteCache::new());
        let fake = Fake::new(seed, 5, faults, cache.clone());
        for n in 1..ACCOUNTS as u16 {
            fake.split_at(&keys::slot_start(n * (keys::SLOTS / ACCOUNTS as u16)));
        }
        let lock_resolver = Arc::new(Inbox::default());
        let transactions = common::transactions_with(&cache, seed, lock_resolver.clone());
        let frontend = RedisFrontend::new(
            Config::default(),
            cache.clone(),
            transactions,
            Arc::new(TestNode),
        );
        let mut bank = Bank {
            fake,
            frontend: Arc::new(frontend),
            lock_resolver,
            clients: Vec::new(),
            rng: Rng::new(seed ^ 0xba9c),
            now: 0,
            seen: 0,
        };
        for n in 0..clients {
            let client = bank.client(n as u64);
            bank.clients.push(client);
        }
        bank
    }

    fn client(&self, seed: u64) -> Client {
        let inbox = Arc::new(Inbox::default());
        let (peer, own) = ("127.0.0.1:1".into(), "127.0.0.1:2".into());
        let client = self
            .frontend
            .clients
            .open(peer, own, inbox.clone(), 0, 1000);
        let client = client.expect("room for a client");
        Client {
            session: Session::new(self.frontend.clone(), client, inbox.clone(), seed),
            inbox,
            began: self.now,
            reads: false,
            longest: 0,
            done: 0,
        }
    }

    fn send(&mut self, client: usize, line: &str) {
        let mut args: Vec<Bytes> = line.split(' ').map(|a| a.to_owned().into()).collect();
        let session = &mut self.clients[client].session;
        session.execute(&mut args, self.now, &*self.fake);
    }

    /// Begins what a client does next.
    fn begin(&mut self, client: usize) {
        self.clients[client].began = self.now;
        let account = |n: u64| format!("account:{n}");
        let all: Vec<String> = (0..ACCOUNTS as u64).map(account).collect();
        let drawn = self.rng.below(10);
        self.clients[client].reads = drawn <= 2;
        match drawn {
            0..=1 => self.send(client, &format!("MGET {}", all.join(" "))),
            2 => {
                self.send(client, "MULTI");
                all.iter()
                    .for_each(|a| self.send(client, &format!("GET {a}")));
                self.send(client, "EXEC");
            }
            _ => {
                let (from, to) = (self.rng.below(10), self.rng.below(10));
                let amount = self.rng.below(5) + 1;
                self.send(client, "MULTI");
                self.send(client, &format!("DECRBY {} {amount}", account(from)));
                self.send(client, &format!("INCRBY {} {amount}", account(to)));
                self.send(client, "EXEC");
            }
        }
    }

    /// Checks the replies of a client that has them all.
    fn check(&mut self, client: usize) {
        let out = self.clients[client].session.replies().split().freeze();
        let (replies, _) = parse::sequence(&out).expect("replies");
        let last = replies.last().expect("a reply");
        let waited = self.now - self.clients[client].began;
        let of = &mut self.clients[client];
        of.longest = of.longest.max(waited);
        let Some(elements) = parse::array(last) else {
            let text = String::from_utf8_lossy(last);
            let known = ["-UNKNOWN ", "-CLUSTERDOWN ", "-TRYAGAIN "];
            let known = &known[usize::from(of.reads)..];
            assert!(known.iter().any(|k| text.starts_with(k)), "{text}");
            return;
        };
        of.done += 1;
        if elements.len() == ACCOUNTS {
            let money = |bulk: &Bytes| {
                let text = parse::bulk(bulk).flatten().expect("an account");
                std::str::from_utf8(&text).unwrap().parse::<i64>().unwrap()
            };
            let total: i64 = elements.iter().map(money).sum();
            assert_eq!(total, MONEY * ACCOUNTS as i64, "{elements:?}");
            self.seen += 1;
        }
    }

    fn step(&mut self) {
        self.now += 1;
        self.fake.deliver();
        let transactions = self.frontend.transactions.as_ref();
        let lock_resolver = &transactions.lock_resolver;
        let mail = std::mem::take(&mut *self.lock_resolver.0.lock());
        for (token, response) in mail {
            assert!(is_for_lock_resolver(token));
            lock_resolver.on_response(token, response, self.now, &*self.fake);
        }
        if lock_resolver.next_timer().is_some_and(|at| at <= self.now) {
            lock_resolver.on_timer(self.now, &*self.fake);
        }
        for client in &mut self.clients {
            let mail = std::mem::take(&mut *client.inbox.0.lock());
            for (token, response) in mail {
                client
                    .session
                    .on_response(token, response, self.now, &*self.fake);
            }
            if client.session.next_timer().is_some_and(|at| at <= self.now) {
                client.session.on_timer(self.now, &*self.fake);
            }
            client.session.pump(self.now, &*self.fake);
        }
    }

    fn run(&mut self, millis: u64, hang_ups: u64) {
        for n in 0..ACCOUNTS {
            let set = ["SET", &format!("account:{n}"), &MONEY.to_string()];
            self.fake.write(&set.map(|arg| arg.to_owned().into()));
        }
        let end = self.now + millis;
        for client in 0..self.clients.len() {
            self.begin(client);
        }
        while self.now < end {
            self.step();
            for client in 0..self.clients.len() {
                if self.clients[client].session.is_idle() {
                    self.check(client);
                    self.begin(client);
                } else if self.rng.below(100_000) < hang_ups {
                    // The connection breaks in the middle.
                    let again = self.client(self.now);
                    self.clients[client] = again;
                    self.begin(client);
                }
            }
        }
        let transactions = self.frontend.transactions.clone();
        for _ in 0..60_000 {
            self.step();
            let idle = self.clients.iter().all(|client| client.session.is_idle());
            if idle && transactions.lock_resolver.is_empty() {
                // Reservations whose release was lost go by themselves.
                (0..7_000).for_each(|_| self.step());
                return self.fake.assert_no_locks();
            }
        }
        panic!("transactions without an end");
    }
}

#[test]
fn all_clients_make_progress() {
    let mut bank = Bank::new(1, 100, Faults::default());
    bank.run(20_000, 0);
    let done: Vec<u64> = bank.clients.iter().map(|client| client.done).collect();
    let longest = bank.clients.iter().map(|client| client.longest).max();
    println!(
        "{done:?}, longest {longest:?} ms, {} totals seen",
        bank.seen
    );
    assert!(done.iter().all(|done| *done > 10), "{done:?}");
    assert!(longest < Some(5_000), "{longest:?}");
}

#[test]
fn money_is_neither_made_nor_lost() {
    let seeds = std::env::var("RANGEKV_ROUTER_SEEDS").ok();
    let seeds = seeds.and_then(|n| n.parse().ok()).unwrap_or(6);
    let (mut done, mut seen) = (0, 0);
    for seed in 1..=seeds {
        println!("seed {seed}");
        let faults = Faults {
            busy: 5,
            lost: 10,
            hang: 1,
            transfer: 5,
            split: 10,
            merge: 10,
            moves: 5,
            no_leader: 100,
            ..Faults::default()
        };
        let mut bank = Bank::new(seed, 10, faults);
        bank.run(5_000, 20);
        done += bank.clients.iter().map(|client| client.done).sum::<u64>();
        seen += bank.seen;
    }
    println!("{done} done, {seen} totals seen");
    assert!(done > 100 * seeds && seen > 10 * seeds, "{done}, {seen}");
}
