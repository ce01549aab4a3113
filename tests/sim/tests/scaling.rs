//! What commands over many ranges cost, and whom they hold up.

use rangekv_model::slots::slot;
use rangekv_sim::measures::scripted::{RANGES, Scripted, Setup};

/// Scripts have no spaces, since those separate arguments.
pub const COUNT: &str = "redis.call('incr',KEYS[1]);redis.call('incr',KEYS[2])";
const COMPARE: &str = "assert(redis.call('get',KEYS[1])==redis.call('get',KEYS[2]))";

/// A key without a hash tag in this range.
pub fn key(prefix: &str, range: usize) -> String {
    let is_inside = |key: &String| usize::from(slot(key.as_bytes())) * RANGES / 16_384 == range;
    let mut keys = (0..10_000).map(|n| format!("{prefix}:{n}"));
    keys.find(is_inside).unwrap()
}

/// Three stores. Connection `c` goes to node `c % 3`.
pub fn with_connections(count: usize) -> Scripted {
    let mut cluster = Scripted::new(3);
    (0..count).for_each(|c| _ = cluster.connect(c % 3));
    cluster
}

/// Each pipeline is `head`, and then `each` for 16 new keys. The bounds are for calls, log entries and records, per 100 keys.
fn costs_at_most(head: &str, each: &str, bounds: [usize; 3]) {
    let mut keys = 0;
    let pipeline = |_| {
        keys += 16;
        let parts = (keys - 16..keys).map(|n: usize| each.replace('#', &format!("key:{n}")));
        parts.fold(head.to_owned(), |all, part| all + &part)
    };
    let cost = with_connections(48).cost(|cluster| cluster.load(10, pipeline));
    let cost = cost.map(|count| count * 100 / keys);
    println!("{head}{}: {cost:?}, at most {bounds:?}", each.trim_end());
    assert!(cost.iter().zip(bounds).all(|(cost, bound)| *cost <= bound));
}

#[test]
fn writes_of_many_connections_share_messages_entries_and_lock_records() {
    costs_at_most("", "SET # value\n", [30, 10, 130]);
    costs_at_most("MSET", " # value", [30, 10, 130]);
}

#[test]
fn reads_take_one_message_for_each_store() {
    costs_at_most("", "GET #\n", [14, 0, 0]);
    costs_at_most("MGET", " #", [14, 0, 0]);
}

/// How many sequencers are in use after a while, if each connection keeps sending its `script`.
fn sequencers(connections: usize, script: fn(usize) -> String) -> usize {
    let mut cluster = with_connections(connections);
    let [early, late] = [20, 10].map(|count| {
        cluster.load(count, script);
        [0, 1, 2].map(|node| cluster.take(node, |it| &it.members))
    });
    println!("members by sequencer: {early:?}, then {late:?}");
    late.iter().filter(|members| **members > 0).count()
}

#[test]
fn separate_queues_use_several_sequencers() {
    let used = sequencers(48, |c| {
        let queue = c / 6;
        let [a, b] = [queue, queue + 8].map(|range| key(&format!("queue{queue}"), range));
        format!("EVAL {COUNT} 2 {a} {b}")
    });
    assert!(used > 1);
}

#[test]
fn the_scripts_of_one_queue_meet_at_one_sequencer() {
    let used = sequencers(18, |c| {
        let gateway = c % 3;
        let (own, shared) = (key("queue", gateway), key("queue", 3));
        format!("EVAL {COUNT};return({gateway}) 2 {own} {shared}")
    });
    assert_eq!(used, 1);
}

/// members-decided-alone
#[test]
fn a_range_without_a_majority_holds_up_only_its_own_members_of_a_group() {
    for gateway_dies in [false, true] {
        let mut cluster = Scripted::new(6);
        let [held, free, other] = [0, 0, 1].map(|node| cluster.connect(node));
        let [a, b, c, lost] = [key("a", 0), key("b", 2), key("c", 0), key("lost", 1)];
        cluster.crash(4);
        cluster.crash(5);
        cluster.send(held, &format!("MSET {c} 1 {lost} 1"));
        cluster.send(free, &format!("MSET {a} 1 {b} 1"));
        assert_eq!(cluster.replies(free), ["+OK\r\n"]);
        assert_eq!(cluster.take(0, |it| &it.groups), 1);
        assert_eq!(cluster.take(0, |it| &it.group_members), 2);
        if gateway_dies {
            cluster.crash(0);
        }
        cluster.send(other, &format!("INCR {a}\nINCR {b}"));
        assert_eq!(cluster.replies(other), [":2\r\n"; 2], "{gateway_dies}");
        if !gateway_dies {
            let replies = cluster.replies(held);
            assert!(replies[0].starts_with(b"-UNKNOWN"), "{replies:?}");
        }
    }
}

#[test]
fn a_refused_member_keeps_its_deadline_in_the_next_group() {
    let mut cluster = Scripted::new(6);
    let [a, b] = [key("a", 0), key("b", 1)];
    let [leader, silent] = [&a, &b].map(|key| cluster.leader(slot(key.as_bytes())));
    let gateway = (leader + 1) % 3;
    let client = cluster.connect(gateway);
    cluster.clog(gateway, silent, 20_000);
    // The other `Prepare` is late, and finds another leader.
    cluster.clog(gateway, leader, 3_000);
    let began_ms = cluster.now_ms();
    cluster.send(client, &format!("MSET {a} 1 {b} 1"));
    cluster.transfer(slot(a.as_bytes()), (leader + 2) % 3);
    let (replies, took_ms) = (cluster.replies(client), cluster.now_ms() - began_ms);
    assert!(replies[0].starts_with(b"-UNKNOWN"), "{replies:?}");
    assert!((5_000..5_500).contains(&took_ms), "{took_ms} ms");
    assert_eq!(cluster.take(gateway, |it| &it.groups), 2);
}

/// members-fail-alone
#[test]
fn a_stuck_key_fails_no_earlier_command_of_a_pipeline_with_scripts() {
    let mut cluster = Scripted::new(6);
    let [holder, client] = [0, 1].map(|node| cluster.connect(node));
    let [a, b, held, lost] = [key("a", 0), key("b", 2), key("held", 4), key("lost", 1)];
    cluster.crash(4);
    cluster.crash(5);
    cluster.send(holder, &format!("MSET {held} 1 {lost} 1"));
    cluster.pass_ms(100);
    let script = format!("EVAL {COUNT} 2 {a} {b}");
    cluster.send(
        client,
        &format!("{script}\n{script}\nINCR {a}\nINCR {b}\nINCR {held}"),
    );
    assert_eq!(cluster.replies(client)[2..4], [":3\r\n"; 2]);
}

#[test]
fn a_read_only_script_is_answered_while_transactions_keep_locking_its_keys() {
    let (a, b) = (key("a", 0), key("b", 1));
    for write in [
        format!("EVAL {COUNT} 2 {a} {b}"),
        format!("MULTI\nINCR {a}\nINCR {b}\nEXEC"),
    ] {
        with_connections(15).load(10, |c| match c {
            0..3 => format!("EVAL_RO {COMPARE} 2 {a} {b}"),
            _ => write.clone(),
        });
    }
}

/// Clients send these `kinds` of transactions on pairs of so many `keys`. Each must count once. Returns how many pass in a virtual second.
fn overload(setup: Setup, clients: usize, keys: usize, kinds: &[&str], rounds: usize) -> u64 {
    let (mut cluster, mut sent, mut counts) = (Scripted::with(setup), 0, vec![0; keys]);
    let names = Vec::from_iter((0..keys).map(|n| key(&format!("hot{n}"), n % RANGES)));
    (0..clients).for_each(|c| _ = cluster.connect(c % setup.stores));
    let began_ms = cluster.now_ms();
    cluster.load(rounds, |c| {
        sent += 1;
        let [a, b] = [sent, sent + 1 + sent / 7 % (keys - 1)].map(|n| n % keys);
        (counts[a], counts[b]) = (counts[a] + 1, counts[b] + 1);
        let kind = kinds[c / setup.stores % kinds.len()].replace("COUNT", COUNT);
        kind.replace("$a", &names[a]).replace("$b", &names[b])
    });
    let rate = sent as u64 * 1_000 / (cluster.now_ms() - began_ms);
    for (name, count) in names.iter().zip(counts) {
        cluster.send(0, &format!("INCRBY {name} 0"));
        assert_eq!(cluster.replies(0), [format!(":{count}\r\n")], "{setup:?}");
    }
    println!("{setup:?}: {rate} a second");
    rate
}

const KINDS: [&str; 3] = [
    "EVAL COUNT 2 $a $b",
    "MULTI\nINCR $a\nINCR $b\nEXEC",
    "INCR $a\nINCR $b\nINCRBY $a 0\nINCRBY $b 0",
];
/// A script that writes to the log joins no batch.
const ALONE: &str = "EVAL COUNT;redis.log(redis.LOG_WARNING,'x') 2 $a $b";

/// One by one, these transactions would need far longer than their deadlines.
#[test]
fn overload_of_a_few_keys_on_slow_disks_causes_no_errors() {
    for sync_ms in [60, 120] {
        let rate = overload(
            Setup {
                sync_ms,
                ..Setup::default()
            },
            300,
            6,
            &KINDS,
            3,
        );
        assert!(rate * sync_ms > 2_000, "less than two for each sync");
    }
}

#[test]
fn transactions_that_join_no_batch_wait_behind_holders_that_wait_elsewhere() {
    overload(
        Setup {
            sync_ms: 60,
            ..Setup::default()
        },
        180,
        3,
        &[ALONE],
        0,
    );
}

#[test]
fn full_queues_make_pipelines_wait_and_keep_their_order() {
    let mut cluster = Scripted::with(Setup {
        sync_ms: 20,
        waiting_max: 16,
        ..Setup::default()
    });
    (0..36).for_each(|c| _ = cluster.connect(c % 3));
    let (a, b, value) = (key("a", 0), key("b", 1), "v".repeat(2_000));
    let replies = cluster.replies_to_load(3, |c| match c {
        0..6 => format!("EVAL {COUNT} 2 {a} {b}"),
        _ => format!("INCRBY {a} 0\nSET {{{a}}}v{c} {value}\nINCR {{{a}}}n{c}\n").repeat(8),
    });
    for (c, replies) in replies.iter().enumerate() {
        assert_eq!(replies.iter().find(|it| it.starts_with(b"-")), None);
        for (count, three) in (1..).zip(replies.chunks(3)).filter(|_| c >= 6) {
            assert_eq!(three[2], format!(":{count}\r\n"));
        }
    }
}

/// Some clients keep asking for a hot key together with a key of the lost range, or with one that is locked until that range is back.
#[test]
fn a_lost_range_does_not_hold_up_those_who_share_a_hot_key_with_its_clients() {
    let mut cluster = Scripted::with(Setup {
        stores: 6,
        sync_ms: 10,
        ..Setup::default()
    });
    (0..12).for_each(|c| _ = cluster.connect(c % 3));
    let [hot, free, locked, lost] = [
        key("hot", 0),
        key("free", 2),
        key("locked", 4),
        key("lost", 1),
    ];
    cluster.crash(4);
    cluster.crash(5);
    cluster.send(0, &format!("MSET {locked} 1 {lost} 1"));
    assert!(cluster.replies(0)[0].starts_with(b"-UNKNOWN"));
    for form in &KINDS[..2] {
        let form = form.replace("COUNT", COUNT).replace("$a", &hot);
        let began_ms = cluster.now_ms();
        let replies = cluster.replies_to_load(2, |c| {
            form.replace("$b", [&lost, &locked, &free, &free][c / 3])
        });
        for replies in &replies[6..] {
            assert_eq!(replies.iter().find(|it| it.starts_with(b"-")), None);
            let mean_ms =
                (cluster.now_ms() - began_ms) / (replies.len() / form.lines().count()) as u64;
            assert!(mean_ms < 200, "{mean_ms} ms for each");
        }
    }
}
