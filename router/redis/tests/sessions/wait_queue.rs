//! Many clients that wait for the same keys.

use super::common::{Faults, World, session};
use bytes::Bytes;
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_router::txn::is_for_lock_resolver;
use rangekv_router_redis::session::Session;

/// A world, and further sessions on its frontend.
struct Clients {
    world: World,
    sessions: Vec<Session>,
}

impl Clients {
    /// Forty clients, which send this command 10 ms after each other.
    fn new(command: &str) -> Self {
        Clients::over(8, "a b c", command)
    }

    /// The same over so many ranges. The frontend knows the ranges of `keys`.
    fn over(ranges: u16, keys: &str, command: &str) -> Self {
        let world = World::new(51, 3, Faults::default());
        (1..ranges).for_each(|n| world.fake.split_at(&slot_start(16_000 / ranges * n)));
        let mut clients = Clients {
            world,
            sessions: Vec::new(),
        };
        clients.world.ask(&format!("MGET {keys}"));
        for _ in 0..40 {
            clients.add(command);
            clients.run(10);
        }
        clients
    }

    fn add(&mut self, command: &str) {
        let world = &self.world;
        let mut session = session(&world.frontend, 1);
        let mut args = command
            .split(' ')
            .map(|it| Bytes::from(it.to_owned()))
            .collect();
        session.execute(&mut args, world.now, &*world.fake);
        self.sessions.push(session);
    }

    /// Returns the most requests that were under way at a time.
    fn run(&mut self, ms: u64) -> usize {
        let World {
            fake,
            frontend,
            now,
            ..
        } = &mut self.world;
        let step = |_| {
            *now += 1;
            let lock_resolver = &frontend.transactions.lock_resolver;
            // Transactions have tokens of their own, so each session knows which responses are for it.
            for (token, response) in fake.step() {
                if is_for_lock_resolver(token) {
                    lock_resolver.on_response(token, response, *now, &**fake);
                    continue;
                }
                for session in &mut self.sessions {
                    session.on_response(token, response.clone(), *now, &**fake);
                }
            }
            lock_resolver.on_timer(*now, &**fake);
            self.sessions
                .iter_mut()
                .for_each(|session| session.pump(*now, &**fake));
            fake.under_way()
        };
        (0..ms).map(step).max().unwrap_or(0)
    }

    /// The clients that were answered since the last call, each with its reply.
    fn replies(&mut self) -> Vec<(usize, String)> {
        let replies = self
            .sessions
            .iter_mut()
            .map(|session| session.replies().split());
        let replies = replies.map(|it| String::from_utf8_lossy(&it).replace("\r\n", " "));
        replies
            .enumerate()
            .filter(|(_, reply)| !reply.is_empty())
            .collect()
    }

    fn write(&self, command: &str) {
        let args: Vec<Bytes> = command.split(' ').map(|it| it.to_owned().into()).collect();
        self.world.fake.write(&args);
    }
}

#[test]
fn two_ask_for_all_and_each_times_out_by_itself() {
    let mut clients = Clients::new("BRPOP a b c 2");
    // Two watchers and one try, each in three ranges.
    assert!(clients.run(1_500) <= 9);
    assert_eq!(clients.replies(), []);
    clients.run(305);
    assert_eq!(clients.replies().len(), 21);
    clients.run(300);
    assert_eq!(
        clients.replies(),
        (21..40).map(|n| (n, "*-1 ".to_owned())).collect::<Vec<_>>()
    );
}

#[test]
fn they_are_served_until_nothing_is_left() {
    let mut clients = Clients::new("BLPOP a b c 0");
    for (key, elements) in [("c", 1), ("a", 30), ("b", 9)] {
        clients.write(&format!("RPUSH {key}{}", " x".repeat(elements)));
        clients.run(3_000);
        let replies = clients.replies();
        assert_eq!(replies.len(), elements);
        assert!(
            replies
                .iter()
                .all(|(_, reply)| *reply == format!("*2 $1 {key} $1 x "))
        );
        assert!(
            key != "c" || replies[0].0 < 2,
            "it was not the turn of {replies:?}"
        );
    }
}

#[test]
fn few_requests_are_sent_for_a_while_after_the_queues_were_emptied() {
    let queues = Vec::from_iter((0..100).map(|n| format!("q{n}"))).join(" ");
    let mut clients = Clients::over(32, &queues, &format!("BRPOP {queues} 0"));
    clients.run(200);
    // For each job: the fewest requests that were under way in any 20 steps while it waited.
    let mut fewest = Vec::new();
    for job in 0..10 {
        clients.write(&format!("LPUSH q{job} x"));
        let (mut requests, mut replies) = (Vec::new(), Vec::new());
        while replies.is_empty() && requests.len() < 3_000 {
            requests.push(clients.run(1));
            replies = clients.replies();
        }
        let expected = format!("*2 $2 q{job} $1 x ");
        assert!(
            matches!(&replies[..], [(_, reply)] if *reply == expected),
            "{replies:?}"
        );
        fewest.push(
            requests
                .windows(20)
                .map(|it| it.iter().sum::<usize>())
                .min(),
        );
        // Some of the jobs arrive during a pause.
        clients.run(25 * (job + 1));
    }
    // A try or a wait asks all ranges.
    let has_paused = |requests: &Option<usize>| requests.is_some_and(|it| it < 16);
    assert!(!has_paused(&fewest[0]), "an idle wait queue does not pause");
    assert!(fewest.iter().any(has_paused), "{fewest:?}");
}

#[test]
fn a_newcomer_hears_of_a_key_of_another_type() {
    let mut clients = Clients::new("BLPOP a b c 0");
    clients.run(1_000);
    clients.write("SET b text");
    clients.add("BLPOP a b c 0");
    clients.run(600);
    let replies = clients.replies();
    assert!(
        matches!(&replies[..], [(40, reply)] if reply.starts_with("-WRONGTYPE")),
        "{replies:?}"
    );
}
