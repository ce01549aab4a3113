//! Clients that a push has woken get its elements, although other commands reach the leader before theirs.

use crate::slow_writes::Store;
use bytes::Bytes;
use rangekv_model::database::Database;
use rangekv_model::eval::WOKEN;
use rangekv_model_redis::blocking::{await_command, wait_name};
use rangekv_model_redis::layout::keys::record_key;
use rangekv_model_redis::layout::value::ValueKind;
use rangekv_model_redis::types::stream::blocking_read::follow_command;
use rangekv_proto::{EvaluatorId, RangeId, RequestBody};
use std::iter::once;

/// Lets a client wait for the key `q`. Returns the request's token.
fn wait(store: &mut Store, kind: ValueKind, id: u8) -> u64 {
    let (name, key) = (wait_name(kind, &[id]), record_key(Database::new(0), b"q"));
    let command = match kind {
        ValueKind::Stream => follow_command(&name, 0, &"+g".into(), once((key, ">".into()))),
        _ => await_command(&name, 0, once(key)),
    };
    let body = RequestBody::Command {
        evaluator: EvaluatorId::REDIS,
        read_only: true,
        command,
    };
    let token = store.request(RangeId(2), body);
    store.pass(10);
    token
}

/// The replies that have come after some rounds, with blanks for line ends. `?` stands for a missing one.
fn replies(store: &mut Store, tokens: &[u64]) -> String {
    store.pass(10);
    let text = |reply: Bytes| String::from_utf8_lossy(&reply).replace("\r\n", " ");
    let reply = |token: &u64| {
        store
            .take_reply(*token)
            .map_or("? ".into(), |it| text(it.unwrap()))
    };
    tokens.iter().map(reply).collect()
}

fn gets(store: &mut Store, line: &str, element: &str) -> bool {
    let reply = store
        .peek(line)
        .expect("a blocking command never waits for a promise");
    String::from_utf8_lossy(&reply).contains(&format!("\n{element}\r"))
}

#[test]
fn a_command_that_takes_waits_for_the_woken_client() {
    let list = (ValueKind::List, "RPUSH q x", "BLPOP q 0");
    let set = (ValueKind::SortedSet, "ZADD q 1 x", "BZPOPMIN q 0");
    let stream = (
        ValueKind::Stream,
        "XADD q 1-1 f x",
        "XREADGROUP GROUP g a BLOCK 0 STREAMS q >",
    );
    for ((kind, push, pop), take, left) in [
        (list, "LPOP q", "$-1 "),
        (list, "LMOVE q r LEFT LEFT", "$-1 "),
        (list, "LREM q 0 x", ":0 "),
        (list, "DEL q", ":0 "),
        (list, "EVAL return(redis.call('rpop','q')) 0", "$-1 "),
        (set, "ZPOPMAX q", "*0 "),
        (stream, "XREADGROUP GROUP g b STREAMS q >", "*-1 "),
        (stream, "XTRIM q MAXLEN 0", ":1 "),
    ] {
        let mut store = Store::new(|_| {});
        if kind == ValueKind::Stream {
            store.ask("XGROUP CREATE q g $ MKSTREAM").unwrap();
        }
        let waits = wait(&mut store, kind, 1);
        let tokens = store.pipeline(&[push, take, "INCR n"]);
        assert_eq!(replies(&mut store, &tokens[1..]), "? ? ", "{take}");
        assert_eq!(store.take_reply(waits), Some(Ok(WOKEN)));
        assert!(gets(&mut store, pop, "x"), "{take}");
        assert_eq!(
            replies(&mut store, &tokens[1..]),
            format!("{left}:1 "),
            "{take}"
        );
    }
}

#[test]
fn all_clients_that_have_waited_go_first_and_no_push_waits() {
    let mut store = Store::new(|_| {});
    for id in [1, 2] {
        wait(&mut store, ValueKind::List, id);
    }
    let tokens = store.pipeline(&["RPUSH q x y z", "LPOP q"]);
    assert!(gets(&mut store, "BLPOP q 0", "x"));
    assert_eq!(store.peek("RPUSH q w").unwrap(), ":3\r\n");
    assert_eq!(replies(&mut store, &tokens), ":3 ? ");
    assert!(gets(&mut store, "BLPOP q 0", "y"));
    assert_eq!(replies(&mut store, &tokens[1..]), "$1 z ");
}

#[test]
fn a_client_that_was_woken_for_nothing_holds_up_nobody() {
    let mut store = Store::new(|_| {});
    for id in [1, 2] {
        wait(&mut store, ValueKind::List, id);
    }
    let tokens = store.pipeline(&["RPUSH q x", "LPOP q"]);
    // This wakes the second client, which finds nothing and waits again.
    assert!(gets(&mut store, "BLPOP q 0", "x"));
    wait(&mut store, ValueKind::List, 3);
    assert_eq!(replies(&mut store, &tokens), ":1 $-1 ");
}

#[test]
fn a_client_that_leaves_the_element_in_its_list_holds_up_nobody() {
    for (pop, element, next) in [
        ("BLPOP r q 0", "y", "$1 x "),
        ("BLMOVE q q LEFT RIGHT 0", "x", "$1 z "),
    ] {
        let mut store = Store::new(|_| {});
        wait(&mut store, ValueKind::List, 1);
        let tokens = store.pipeline(&["RPUSH r y", "RPUSH q x z", "LPOP q"]);
        assert_eq!(replies(&mut store, &tokens), ":1 :2 ? ", "{pop}");
        assert!(gets(&mut store, pop, element), "{pop}");
        assert_eq!(replies(&mut store, &tokens[2..]), next, "{pop}");
    }
}

#[test]
fn a_client_that_fails_or_rotates_one_element_holds_up_nobody() {
    for (pop, reply) in [
        ("BLMOVE q q LEFT RIGHT 0", "$1\r\nx"),
        ("BLMOVE q text LEFT RIGHT 0", "-WRONGTYPE"),
    ] {
        let mut store = Store::new(|_| {});
        wait(&mut store, ValueKind::List, 1);
        let tokens = store.pipeline(&["SET text t", "RPUSH q x", "LPOP q"]);
        assert_eq!(store.peek("LLEN q").unwrap(), ":1\r\n");
        assert_eq!(replies(&mut store, &tokens), "+OK :1 ? ", "{pop}");
        assert!(store.peek(pop).unwrap().starts_with(reply.as_bytes()));
        assert_eq!(replies(&mut store, &tokens[2..]), "$1 x ", "{pop}");
    }
}

#[test]
fn a_client_that_cannot_take_the_element_ends_no_promise() {
    for (other, reply) in [
        ("BLMOVE empty q LEFT RIGHT 0", "$-1"),
        ("BRPOPLPUSH empty q 0", "$-1"),
        ("BZPOPMIN q 0", "-WRONGTYPE"),
    ] {
        let mut store = Store::new(|_| {});
        wait(&mut store, ValueKind::List, 1);
        let tokens = store.pipeline(&["RPUSH q x", "LPOP q"]);
        assert_eq!(replies(&mut store, &tokens), ":1 ? ", "{other}");
        assert!(store.peek(other).unwrap().starts_with(reply.as_bytes()));
        assert_eq!(replies(&mut store, &tokens[1..]), "? ", "{other}");
        assert!(gets(&mut store, "BLPOP q 0", "x"), "{other}");
        assert_eq!(replies(&mut store, &tokens[1..]), "$-1 ", "{other}");
    }
}

#[test]
fn a_client_that_names_a_list_twice_passes_its_turn_once() {
    for (pop, element) in [("BLMOVE q q LEFT RIGHT 0", "x"), ("BLPOP r q s q 0", "y")] {
        let mut store = Store::new(|_| {});
        wait(&mut store, ValueKind::List, 1);
        let second = wait(&mut store, ValueKind::List, 2);
        let tokens = store.pipeline(&["RPUSH r y", "RPUSH q x", "LPOP q"]);
        assert_eq!(replies(&mut store, &tokens), ":1 :1 ? ", "{pop}");
        assert!(gets(&mut store, pop, element), "{pop}");
        assert_eq!(replies(&mut store, &tokens[2..]), "? ", "{pop}");
        assert_eq!(store.take_reply(second), Some(Ok(WOKEN)), "{pop}");
        assert!(gets(&mut store, "BLPOP q 0", "x"), "{pop}");
        assert_eq!(replies(&mut store, &tokens[2..]), "$-1 ", "{pop}");
    }
}

#[test]
fn a_promise_to_a_client_that_is_gone_ends() {
    let mut store = Store::new(|_| {});
    wait(&mut store, ValueKind::List, 1);
    let tokens = store.pipeline(&["RPUSH q x", "LPOP q"]);
    store.pass(400);
    assert_eq!(replies(&mut store, &tokens), ":1 ? ");
    store.pass(200);
    assert_eq!(replies(&mut store, &tokens[1..]), "$1 x ");
}
