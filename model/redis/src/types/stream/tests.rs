use crate::harness::Keyspace;
use crate::internal::InternalCommand;
use crate::internal::gc;
use crate::layout::keys::{self, Database};
use bytes::Bytes;

/// Runs commands, each with the reply of Redis 8.8.
fn compare(keyspace: &mut Keyspace, lines: &[(&str, &str)]) {
    for (line, expected) in lines {
        assert_eq!(keyspace.run(line).trim_end(), *expected, "{line}");
    }
}

/// Collects garbage to the end; returns how many records were removed.
fn collect_garbage(keyspace: &mut Keyspace) -> u64 {
    let (mut start, mut removed) = (Bytes::new(), 0);
    loop {
        let args = [InternalCommand::Gc.arg(), start, Bytes::from_static(b"7")];
        let page = gc::GcPageResult::parse(&keyspace.run_args(&args)).expect("a page");
        removed += page.removed;
        if page.next.is_empty() {
            return removed;
        }
        start = page.next;
    }
}

#[test]
fn a_group_is_set_to_either_end() {
    let invalid = "-ERR Invalid stream ID specified as stream command argument";
    let entry = "*1 *2 $1 s *1 *2 $3 1-1 *2 $1 a $1 b";
    compare(
        &mut Keyspace::new(),
        &[
            ("XADD s 1-1 a b", "$3 1-1"),
            ("XGROUP CREATE s g -", invalid),
            ("XGROUP CREATE s g 0", "+OK"),
            ("XGROUP SETID s g +", "+OK"),
            ("XREADGROUP GROUP g c STREAMS s >", "*-1"),
            ("XGROUP SETID s g -", "+OK"),
            ("XREADGROUP GROUP g c STREAMS s >", entry),
        ],
    );
}

#[test]
fn a_group_has_read_no_more_than_was_added() {
    let mut keyspace = Keyspace::new();
    for id in 1..=7 {
        keyspace.run(&format!("XADD s {id} a b"));
    }
    for (line, key, read) in [
        ("XGROUP CREATE s g $ ENTRIESREAD 1000", "s", 7),
        ("XGROUP SETID s g 3 ENTRIESREAD 3", "s", 3),
        ("XGROUP SETID s g $ ENTRIESREAD 1000", "s", 7),
        ("XGROUP CREATE t g $ MKSTREAM ENTRIESREAD 1", "t", 0),
    ] {
        assert_eq!(keyspace.run(line), "+OK ");
        let groups = keyspace.run(&format!("XINFO GROUPS {key}"));
        let lag = if read == 3 { 4 } else { 0 };
        let end = format!("entries-read :{read} $3 lag :{lag} ");
        assert!(groups.ends_with(&end), "{line}: {groups}");
    }
}

#[test]
fn a_plus_reads_the_last_entry_that_exists() {
    let entry = |id| format!("*1 *2 $1 s *1 *2 $3 {id} *2 $1 a $1 b");
    compare(
        &mut Keyspace::new(),
        &[
            ("XADD s 0-1 a b", "$3 0-1"),
            ("XADD s 2 a b", "$3 2-0"),
            ("XREAD COUNT 5 STREAMS none s + +", &entry("2-0")),
            ("XDEL s 2", ":1"),
            ("XREAD STREAMS s +", &entry("0-1")),
            ("XTRIM s MAXLEN 0", ":1"),
            ("XREAD STREAMS s +", "*-1"),
        ],
    );
}

#[test]
fn a_stream_is_read_trimmed_and_described() {
    let mut keyspace = Keyspace::new();
    compare(
        &mut keyspace,
        &[
            ("XADD s 1-1 a b", "$3 1-1"),
            ("XADD s 1-* a b", "$3 1-2"),
            ("XADD s 2 a b c d", "$3 2-0"),
            (
                "XADD s 1 a b",
                "-ERR The ID specified in XADD is equal or smaller than the target stream top item",
            ),
            ("XADD none NOMKSTREAM * a b", "$-1"),
            (
                "XADD s LIMIT 5 * a b",
                "-ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ),
            (
                "XADD s LIMIT 0 * a b",
                "-ERR syntax error, LIMIT cannot be used without the special ~ option",
            ),
            (
                "XTRIM s LIMIT 0",
                "-ERR syntax error, XTRIM must be called with a trimming strategy",
            ),
            ("XLEN s", ":3"),
            ("XRANGE s (1-1 + COUNT 1", "*1 *2 $3 1-2 *2 $1 a $1 b"),
            (
                "XREVRANGE s + - COUNT 1",
                "*1 *2 $3 2-0 *4 $1 a $1 b $1 c $1 d",
            ),
            (
                "XREAD STREAMS none s 0 1-2",
                "*1 *2 $1 s *1 *2 $3 2-0 *4 $1 a $1 b $1 c $1 d",
            ),
            ("XREAD BLOCK 100 STREAMS s $", "*-1"),
            (
                "XREAD STREAMS s t 0",
                "-ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be specified.",
            ),
            ("XTRIM s MAXLEN ~ 1", ":0"),
            ("XTRIM s MAXLEN 1", ":2"),
            ("XDEL s 2", ":1"),
            ("XLEN s", ":0"),
            ("TYPE s", "+stream"),
            ("OBJECT ENCODING s", "$6 stream"),
            (
                "XSETID s 1",
                "-ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
            ),
            (
                "LPUSH s a",
                "-WRONGTYPE Operation against a key holding the wrong kind of value",
            ),
            (
                "SORT s",
                "-WRONGTYPE Operation against a key holding the wrong kind of value",
            ),
            ("DEL s", ":1"),
        ],
    );
}

#[test]
fn a_group_delivers_each_entry_to_one_consumer() {
    let mut keyspace = Keyspace::new();
    compare(
        &mut keyspace,
        &[
            ("XGROUP CREATE s g $ MKSTREAM", "+OK"),
            ("XREADGROUP GROUP g c STREAMS s >", "*-1"),
            ("XADD s 1 a 1", "$3 1-0"),
            ("XADD s 2 b 2", "$3 2-0"),
            (
                "XREADGROUP GROUP g c COUNT 1 STREAMS s >",
                "*1 *2 $1 s *1 *2 $3 1-0 *2 $1 a $1 1",
            ),
            (
                "XREADGROUP GROUP g d STREAMS s >",
                "*1 *2 $1 s *1 *2 $3 2-0 *2 $1 b $1 2",
            ),
            (
                "XPENDING s g",
                "*4 :2 $3 1-0 $3 2-0 *2 *2 $1 c $1 1 *2 $1 d $1 1",
            ),
            ("XACK s g 1 1 7", ":1"),
            (
                "XREADGROUP GROUP g d STREAMS s 0",
                "*1 *2 $1 s *1 *2 $3 2-0 *2 $1 b $1 2",
            ),
            ("XCLAIM s g c 0 2 JUSTID", "*1 $3 2-0"),
            ("XPENDING s g - + 9", "*1 *4 $3 2-0 $1 c :0 :2"),
            ("XDEL s 2", ":1"),
            (
                "XREADGROUP GROUP g c STREAMS s 0",
                "*1 *2 $1 s *1 *2 $3 2-0 *-1",
            ),
            ("XAUTOCLAIM s g d 0 0", "*3 $3 0-0 *0 *1 $3 2-0"),
            ("XPENDING s g", "*4 :0 $-1 $-1 *-1"),
            ("XGROUP DESTROY s g", ":1"),
            (
                "XREADGROUP GROUP g c BLOCK 5 STREAMS s >",
                "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option",
            ),
        ],
    );
}

/// Records are left behind by trims, destroyed groups and deleted streams, and only by them.
#[test]
fn gc_removes_what_nobody_sees() {
    let mut keyspace = Keyspace::new();
    for n in 1..=500 {
        keyspace.run(&format!("XADD s {n} f v"));
        keyspace.run(&format!("XADD gone {n} f v"));
    }
    for line in [
        "XGROUP CREATE s dead 0",
        "XGROUP CREATE s live 0",
        "XGROUP CREATE gone g 0",
        "XREADGROUP GROUP dead c COUNT 50 STREAMS s >",
        "XREADGROUP GROUP live c COUNT 50 STREAMS s >",
        "XREADGROUP GROUP g c COUNT 50 STREAMS gone >",
    ] {
        assert!(!keyspace.run(line).starts_with('-'), "{line}");
    }
    assert_eq!(collect_garbage(&mut keyspace), 0);
    for (line, writes) in [
        ("XTRIM s MAXLEN 300", 1),
        ("XGROUP DESTROY s dead", 3),
        ("DEL gone", 1),
    ] {
        keyspace.run(line);
        assert_eq!(keyspace.writes, writes, "{line}");
    }
    let ask = ["XINFO STREAM s FULL COUNT 0", "XPENDING s live - + 100"];
    let before = ask.map(|line| keyspace.run(line));
    // Entries, a consumer and its pending entries; of the deleted stream also a mark and a group.
    assert_eq!(collect_garbage(&mut keyspace), 200 + 101 + (500 + 101 + 2));
    assert_eq!(ask.map(|line| keyspace.run(line)), before);
    assert_eq!(collect_garbage(&mut keyspace), 0);
    assert_eq!(keyspace.records.len(), 1 + 300 + 2 + 101);
}

/// A stream that is emptied and set back gets smaller ids again. Garbage of before must not appear among them.
#[test]
fn what_a_trim_leaves_never_comes_back() {
    let mut keyspace = Keyspace::new();
    for n in 1..=300 {
        keyspace.run(&format!("XADD s {n} f old"));
    }
    compare(
        &mut keyspace,
        &[
            ("XTRIM s MAXLEN 0", ":300"),
            ("XSETID s 5", "+OK"),
            ("XADD s 7 f new", "$3 7-0"),
            ("XADD s 400 f new", "$5 400-0"),
            (
                "XRANGE s - +",
                "*2 *2 $3 7-0 *2 $1 f $3 new *2 $5 400-0 *2 $1 f $3 new",
            ),
            ("XLEN s", ":2"),
        ],
    );
}

#[test]
fn a_copy_has_groups_but_no_garbage() {
    let mut keyspace = Keyspace::new();
    for n in 1..=250 {
        keyspace.run(&format!("XADD s {n} f v"));
    }
    for line in [
        "XGROUP CREATE s dead 0",
        "XREADGROUP GROUP dead c COUNT 5 STREAMS s >",
        "XGROUP DESTROY s dead",
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g c COUNT 5 STREAMS s >",
        "XTRIM s MAXLEN 10",
        "COPY s t",
        "RENAME t u",
    ] {
        assert!(!keyspace.run(line).starts_with('-'), "{line}");
    }
    let read =
        |keyspace: &mut Keyspace, key: &str| keyspace.run(&format!("XINFO STREAM {key} FULL"));
    assert_eq!(read(&mut keyspace, "s"), read(&mut keyspace, "u"));
    let prefix = keys::record_key(Database::new(0), b"u");
    let records = keyspace
        .records
        .keys()
        .filter(|key| key.starts_with(&prefix));
    assert_eq!(records.count(), 1 + 10 + 2 + 1 + 10);
}

#[test]
fn ids_grow_whatever_the_clock_does() {
    let mut keyspace = Keyspace::new();
    compare(&mut keyspace, &[("XADD s * a b", "$9 1000000-0")]);
    keyspace.now_ms -= 5000;
    compare(&mut keyspace, &[("XADD s * a b", "$9 1000000-1")]);
}

/// The replies are those of Redis 8.6.
#[test]
#[rustfmt::skip]
fn entries_are_removed_with_or_without_regard_to_groups() {
    let mut keyspace = Keyspace::new();
    compare(
        &mut keyspace,
        &[
            ("XDELEX s IDS 2 1-1", "-ERR The `numids` parameter must match the number of arguments"),
            ("XDELEX s IDS 1 1-1 2-2", "-ERR syntax error"),
            ("XDELEX s IDS x 1-1", "-ERR Number of IDs must be a positive integer"),
            ("XDELEX s IDS 1 x KEEPREF", "*1 :-1"),
            ("XDELEX s KEEPREF DELREF IDS 1 1-1", "-ERR syntax error"),
            ("XADD s 1-1 a b", "$3 1-1"),
            ("XADD s 2-1 a b", "$3 2-1"),
            ("XADD s 3-1 a b", "$3 3-1"),
            ("XADD s 4-1 a b", "$3 4-1"),
            ("XADD s 5-1 a b", "$3 5-1"),
            ("XADD s 6-1 a b", "$3 6-1"),
            ("XGROUP CREATE s g 0", "+OK"),
            ("XGROUP CREATE s h 0", "+OK"),
            ("XREADGROUP GROUP g c COUNT 1 STREAMS s >", "*1 *2 $1 s *1 *2 $3 1-1 *2 $1 a $1 b"),
            ("XREADGROUP GROUP g c COUNT 3 STREAMS s >", "*1 *2 $1 s *3 *2 $3 2-1 *2 $1 a $1 b *2 $3 3-1 *2 $1 a $1 b *2 $3 4-1 *2 $1 a $1 b"),
            ("XDELEX s IDS 1 x", "-ERR Invalid stream ID specified as stream command argument"),
            ("XDELEX s ACKED IDS 2 1-1 9-9", "*2 :2 :2"),
            ("XACK s g 1-1", ":1"),
            ("XDELEX s ACKED IDS 1 1-1", "*1 :2"),
            ("XREADGROUP GROUP h c COUNT 3 STREAMS s >", "*1 *2 $1 s *3 *2 $3 1-1 *2 $1 a $1 b *2 $3 2-1 *2 $1 a $1 b *2 $3 3-1 *2 $1 a $1 b"),
            ("XACK s h 1-1", ":1"),
            ("XDELEX s ACKED IDS 1 1-1", "*1 :1"),
            ("XDELEX s KEEPREF IDS 1 2-1", "*1 :1"),
            ("XPENDING s g", "*4 :3 $3 2-1 $3 4-1 *1 *2 $1 c $1 3"),
            ("XDELEX s DELREF IDS 2 2-1 3-1", "*2 :-1 :1"),
            ("XPENDING s g", "*4 :1 $3 4-1 $3 4-1 *1 *2 $1 c $1 1"),
            ("XPENDING s h", "*4 :0 $-1 $-1 *-1"),
            ("XACKDEL s nog IDS 1 4-1", "*1 :-1"),
            ("XACKDEL s g IDS 1 6-1", "*1 :-1"),
            ("XACKDEL s g ACKED IDS 1 4-1", "*1 :2"),
            ("XREADGROUP GROUP h c COUNT 3 STREAMS s >", "*1 *2 $1 s *3 *2 $3 4-1 *2 $1 a $1 b *2 $3 5-1 *2 $1 a $1 b *2 $3 6-1 *2 $1 a $1 b"),
            ("XACKDEL s h ACKED IDS 2 4-1 5-1", "*2 :1 :2"),
            ("XRANGE s - +", "*2 *2 $3 5-1 *2 $1 a $1 b *2 $3 6-1 *2 $1 a $1 b"),
            ("XREADGROUP GROUP g c STREAMS s >", "*1 *2 $1 s *2 *2 $3 5-1 *2 $1 a $1 b *2 $3 6-1 *2 $1 a $1 b"),
            ("XACKDEL s g DELREF IDS 1 5-1", "*1 :1"),
            ("XPENDING s h", "*4 :1 $3 6-1 $3 6-1 *1 *2 $1 c $1 1"),
            ("XACKDEL s g IDS 1 6-1", "*1 :1"),
            ("XPENDING s h", "*4 :1 $3 6-1 $3 6-1 *1 *2 $1 c $1 1"),
            ("XLEN s", ":0"),
            ("XACKDEL s h IDS 1 6-1", "*1 :1"),
            ("XADD t 1-1 a b", "$3 1-1"),
            ("XADD t 2-1 a b", "$3 2-1"),
            ("XADD t 3-1 a b", "$3 3-1"),
            ("XADD t 4-1 a b", "$3 4-1"),
            ("XADD t KEEPREF DELREF 9-1 a b", "-ERR Invalid stream ID specified as stream command argument"),
            ("XADD t DELREF MAXLEN 4 5-1 a b", "$3 5-1"),
            ("XGROUP CREATE t g 0", "+OK"),
            ("XREADGROUP GROUP g c COUNT 1 STREAMS t >", "*1 *2 $1 t *1 *2 $3 2-1 *2 $1 a $1 b"),
            ("XREADGROUP GROUP g c COUNT 2 STREAMS t >", "*1 *2 $1 t *2 *2 $3 3-1 *2 $1 a $1 b *2 $3 4-1 *2 $1 a $1 b"),
            ("XACK t g 3-1 4-1", ":2"),
            ("XTRIM t MAXLEN 0 KEEPREF ACKED", "-ERR syntax error"),
            ("XTRIM t MAXLEN 3 ACKED", ":1"),
            ("XTRIM t ACKED MAXLEN 0", ":1"),
            ("XRANGE t - +", "*2 *2 $3 2-1 *2 $1 a $1 b *2 $3 5-1 *2 $1 a $1 b"),
            ("XTRIM t MINID 3-1 ACKED", ":0"),
            ("XTRIM t MINID 9-1 DELREF", ":2"),
            ("XPENDING t g", "*4 :0 $-1 $-1 *-1"),
            ("XLEN t", ":0"),
        ],
    );
    assert_eq!(collect_garbage(&mut keyspace), 0);
}
