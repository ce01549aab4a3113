//! The replies of the commands. Expected values follow Redis's documentation, and what its clients' tests expect.

use super::*;
use crate::RedisModel;
use crate::command_codec::{RespVersion, encode_command};
use crate::harness::Keyspace;
use crate::internal::InternalCommand;
use crate::layout::keys::Database;
use crate::rdb::digest::ValueDigest;
use crate::rdb::file::{self, ExportSelection, RdbEntry, RdbFileError};
use crate::rdb::{RdbDialect, RdbWriter};
use rangekv_model::eval::{EvalContext, Evaluator, Txn, attempt};

fn run(keyspace: &mut Keyspace, args: &[&str]) -> String {
    let args: Vec<Bytes> = args.iter().map(|it| it.to_string().into()).collect();
    shown(&keyspace.run_args(&args))
}

/// A reply in one line, without the lengths of its strings.
fn shown(reply: &[u8]) -> String {
    let is_length = |line: &&str| {
        line.strip_prefix('$')
            .is_some_and(|it| it.parse::<u32>().is_ok())
    };
    let text = String::from_utf8_lossy(reply);
    Vec::from_iter(text.split_terminator("\r\n").filter(|it| !is_length(it))).join(" ")
}

fn with(document: &str) -> Keyspace {
    let mut keyspace = Keyspace::new();
    assert_eq!(run(&mut keyspace, &["JSON.SET", "k", "$", document]), "+OK");
    keyspace
}

#[test]
fn a_part_of_the_text_has_what_the_path_selects_in_the_whole() {
    let text =
        r#"{"a\"":"\\","b":["],",{"a":[[],{}],"é":"\"}"},[1,[2]]],"a":{"a":null,"b":{}},"":0}"#;
    let (work, whole) = (JsonWorkBudget::default(), parse(text.as_bytes()).unwrap());
    let steps = [
        "", ".a", ".b", "['a\"']", "['é']", "['']", "[0]", "[1]", "[2]", "[-1]", ".*", "..a",
    ];
    for n in 0..steps.len().pow(4) {
        let path = (0..4).map(|place| steps[n / steps.len().pow(place) % steps.len()]);
        let path = JsonPath::parse(&format!("${}", String::from_iter(path))).unwrap();
        let (part, rest) = path.narrow(&work, text.as_bytes()).unwrap();
        assert_eq!(
            rest.find(&parse(part).unwrap()),
            path.find(&whole),
            "{path:?}"
        );
    }
}

#[test]
fn commands_answer_as_in_redis() {
    let mut keyspace = Keyspace::new();
    for line in include_str!("replies.txt").lines() {
        let Some((command, expected)) = line.split_once(" → ") else {
            assert!(line.is_empty() || line.starts_with('#'), "{line}");
            continue;
        };
        let args = Vec::from_iter(command.split(' ').map(|it| it.replace('␣', " ")));
        let reply = run(
            &mut keyspace,
            &Vec::from_iter(args.iter().map(String::as_str)),
        );
        assert_eq!(reply, expected, "{command}");
        assert!(!reply.starts_with('-') || keyspace.writes == 0, "{command}");
    }
}

#[test]
fn resp3_differs_in_types_and_numbers() {
    let keyspace = with(r#"{"a":1,"b":1.5,"c":"x"}"#);
    let context = EvalContext {
        now_ms: 1,
        uncertainty_ms: 0,
        latest_ms: 1,
        seed: 0,
        start: &[],
        end: &[],
        cluster: rangekv_proto::ClusterVersion::CURRENT,
        cache: None,
    };
    for (line, expected) in [
        ("JSON.TYPE k", "*1 object"),
        ("JSON.TYPE k $.a", "*1 *1 integer"),
        ("JSON.TYPE none $", "*1 _"),
        ("JSON.NUMINCRBY k $.* 2", "*3 :3 ,3.5 _"),
        ("JSON.NUMINCRBY k .a 2", "*1 :3"),
        ("JSON.NUMINCRBY k .none 2", "*0"),
        ("JSON.RESP k b", ",1.5"),
        ("JSON.GET k $.a", "[1]"),
    ] {
        let args = Vec::from_iter(line.split(' ').map(Bytes::from));
        let command = encode_command(RespVersion::Resp3, Database::new(0), &args);
        let reply = RedisModel.evaluate(&context, &command, &mut Txn::new(&keyspace.records));
        assert_eq!(shown(&reply), expected, "{line}");
    }
}

#[test]
fn changes_have_events_and_dry_runs_have_no_effect() {
    let mut keyspace = with(r#"{"a":[],"n":1}"#);
    keyspace.subscriptions = EventClasses::parse(b"KA").unwrap().subscriptions();
    let dry_run = format!(
        "{} JSON.MSET k $ 1",
        InternalCommand::DryRun.name().escape_ascii()
    );
    for (line, event) in [
        ("JSON.SET k $.n 2", "json.set"),
        ("JSON.SET k $.n 2 NX", ""),
        ("JSON.MSET k $.m 2", "json.mset"),
        ("JSON.NUMMULTBY k n 2", "json.nummultby"),
        ("JSON.ARRPOP k $.a", ""),
        ("JSON.TOGGLE k $.n", ""),
        (&dry_run.replace("\\x00", "\0"), ""),
        ("JSON.FORGET k", "json.del"),
    ] {
        assert!(!keyspace.run(line).starts_with('-'), "{line}");
        let notes = String::from_utf8_lossy(&std::mem::take(&mut keyspace.notes)).into_owned();
        assert!(notes.contains(event), "{line}");
        assert_eq!(
            (notes.is_empty(), keyspace.writes == 0),
            (event.is_empty(), event.is_empty())
        );
    }
}

#[test]
fn nesting_is_bounded_also_over_several_commands() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let mut keyspace = with(&nested(DEPTH_MAX));
    assert_eq!(keyspace.run("JSON.ARRLEN k"), ":1 ");
    let innermost = format!("${}", "[0]".repeat(DEPTH_MAX - 1));
    for args in [
        ["JSON.SET", "k", "$", &nested(DEPTH_MAX + 1)],
        ["JSON.SET", "k", "$", &nested(100_000)],
        ["JSON.SET", "k", &innermost, &nested(DEPTH_MAX)],
        ["JSON.MERGE", "k", &innermost, r#"{"a":{}}"#],
        ["JSON.ARRAPPEND", "k", "$..*", "[]"],
    ] {
        let reply = run(&mut keyspace, &args);
        assert!(
            reply.starts_with("-ERR recursion limit exceeded"),
            "{reply}"
        );
    }
    let text = r#"{"$serde_json::private::RawValue":"[1]"}"#;
    assert_eq!(run(&mut with(text), &["JSON.GET", "k"]), text);
}

#[test]
fn hostile_paths_are_refused_and_quoted() {
    let mut keyspace = with(&format!("{}\"a\"{}", "[".repeat(100), "]".repeat(100)));
    for (path, why) in [
        (
            format!("$[?{}@{}]", "(".repeat(5_000), ")".repeat(5_000)),
            "16 brackets",
        ),
        (
            format!("$[?{}@{}]", "value(".repeat(9), ")".repeat(9)),
            "3 functions",
        ),
        (format!("${}", ".a".repeat(9_000)), "16 KiB"),
        (
            format!("${}", "[0,0,0,0]".repeat(40)),
            "too many JSON values",
        ),
        ("$[99999999999999999999]".into(), "syntax error"),
    ] {
        let reply = run(&mut keyspace, &["JSON.GET", "k", &path]);
        assert!(
            reply.contains(why) && reply.contains(&path[..20]),
            "{reply}"
        );
    }
    let reply = keyspace.run("JSON.GET k $..[?@=~'((a{99}){99}){99}']");
    assert!(
        reply.contains("'((a{99}){99}){99}' is too large"),
        "{reply}"
    );
    // This has no matches to count. Its steps take it off the worker.
    keyspace.steps = 10_000;
    let endless = format!("JSON.GET k ${}.x{}", "..[?@".repeat(12), "]".repeat(12));
    assert_eq!(attempt(|| keyspace.run(&endless)), None);
}

#[test]
fn documents_have_a_bounded_size() {
    let text = format!("\"{}\"", "x".repeat(6 << 20));
    let mut keyspace = with("[0,0,0,0,0,0]");
    assert_eq!(run(&mut keyspace, &["JSON.SET", "k", "$[0]", &text]), "+OK");
    assert_eq!(keyspace.run("JSON.STRLEN k [0]"), ":6291456 ");
    let reply = run(&mut keyspace, &["JSON.SET", "k", "$[*]", &text]);
    assert_eq!(reply, shown(&TOO_LARGE.to_reply()));
}

/// The id of `ReJSON-RL` in encoding 3, as a length.
const ID: &[u8] = b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03";

#[test]
fn dumps_have_the_form_of_the_module() {
    let mut keyspace = with(r#"{"a":1}"#);
    let dump = keyspace.run_args(&["DUMP".into(), "k".into()]);
    let value = [b"\x07", ID, b"\x05\x07{\"a\":1}\0"].concat();
    assert_eq!(dump[5..dump.len() - 12], value);
    let second = [
        b"\x07",
        &ID[..8],
        b"\x02\x05\x04[ 1]\x02\x01\x05\x01i\x05\x01j\0",
    ]
    .concat();
    let malformed = [b"\x07", ID, b"\x05\x01[\0"].concat();
    for (value, expected) in [(value, r#"{"a":1}"#), (second, "[1]"), (malformed, "$-1")] {
        let mut payload = RdbWriter::default();
        payload.raw(&value);
        keyspace.run("DEL l");
        keyspace.run_args(&[
            "RESTORE".into(),
            "l".into(),
            "0".into(),
            payload.finish().into(),
        ]);
        assert_eq!(run(&mut keyspace, &["JSON.GET", "l"]), expected);
    }
}

#[test]
fn files_have_documents_and_data_of_modules() {
    let read = |entries: &[&[u8]]| {
        let bytes = [b"REDIS0011", &entries.concat()[..], b"\xff\0\0\0\0\0\0\0\0"].concat();
        let mut found = Vec::new();
        let mut take = |entry| {
            found.push(match entry {
                RdbEntry::Chunk(chunk) => {
                    let mut digest = ValueDigest::default();
                    digest.add(&chunk, 0);
                    format!("{} {:?}", chunk.type_name(), digest.finish())
                }
                RdbEntry::Unsupported { what, .. } => what,
                _ => unreachable!(),
            });
            Ok::<_, RdbFileError>(())
        };
        file::read(&mut &bytes[..], &mut take).unwrap();
        found.join(", ")
    };
    let document = |text: &[u8]| read(&[b"\x07\x01k", ID, &[5, text.len() as u8], text, b"\0"]);
    assert!(document(b"1").starts_with("ReJSON-RL Some"));
    assert_eq!(
        document(br#"{"a":1,"b":1e20}"#),
        document(br#"{"b":1e+20,"a":1}"#)
    );
    assert_ne!(document(b"[1,2]"), document(b"[2,1]"));
    assert_eq!(read(&[b"\xf7", ID, b"\x02\x01\x02\0\0"]), "");
    assert!(read(&[b"\xf7", ID, b"\x02\x01\x05\x011\0"]).starts_with("data of the module"));
    assert_eq!(
        read(&[b"\x07\x01k", &ID[..8], b"\0\x02\x01\0"]),
        "a value of the module ReJSON-RL in its encoding 0"
    );
    let keyspace = with("1");
    let write = |dialect| {
        let selection = ExportSelection {
            view: &keyspace.records,
            dialect,
            now_ms: 0,
            progress: &|_, _| {},
        };
        file::write(&selection, Box::new(std::io::sink())).map_err(|it| it.to_string())
    };
    assert_eq!(write(RdbDialect::Redis8_8).unwrap().keys, 1);
    assert!(
        write(RdbDialect::Redis7_4)
            .unwrap_err()
            .contains("needs Redis 8")
    );
}
