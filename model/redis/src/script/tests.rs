mod hostile;

use super::super::command_codec::decode_command;
use super::super::harness::Keyspace;
use super::*;
use crate::layout::keys::Database;

fn eval(keyspace: &mut Keyspace, args: &[&str]) -> Bytes {
    let args: Vec<Bytes> = args
        .iter()
        .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
        .collect();
    keyspace.run_args(&args)
}

/// The replies of Redis 7.4.7. Each script stands above its reply, whose special bytes are escaped.
#[test]
fn replies_are_those_of_redis() {
    let mut keyspace = Keyspace::new();
    let lines: Vec<&str> = include_str!("replies.txt").lines().collect();
    let mut wrong = Vec::new();
    for pair in lines.as_chunks::<2>().0 {
        let reply = eval(&mut keyspace, &["EVAL", pair[0], "1", "key", "arg"]);
        let (_, reply) = messages::unwrap(reply).expect("a reply");
        let reply = reply
            .escape_ascii()
            .to_string()
            .replace("\\\"", "\"")
            .replace("\\'", "'");
        if reply != pair[1].trim_start() {
            wrong.push(format!(
                "{}\n  is    {reply}\n  Redis {}",
                pair[0],
                pair[1].trim_start()
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// As in Redis 8.8 without replicas.
#[test]
fn wait_answers_at_once() {
    let mut keyspace = Keyspace::new();
    for (call, expected) in [
        ("'wait',1,0", ":0\r\n"),
        ("'waitaof',0,1,0", "*2\r\n:0\r\n:0\r\n"),
        ("'wait',1,-1", "-ERR timeout is negative\r\n"),
        (
            "'wait','x',0",
            "-ERR value is not an integer or out of range\r\n",
        ),
    ] {
        let script = format!("return redis.pcall({call})");
        assert_eq!(eval(&mut keyspace, &["EVAL", &script, "0"]), expected);
    }
}

#[test]
fn eval_reads_its_arguments_as_redis_does() {
    let mut keyspace = Keyspace::new();
    for (line, expected) in [
        ("EVAL x", "wrong number of arguments for 'eval' command"),
        ("EVAL x y", "value is not an integer or out of range"),
        ("EVAL x -1", "Number of keys can't be negative"),
        (
            "EVAL x 2 a",
            "Number of keys can't be greater than number of args",
        ),
        (
            "EVALSHA x 0",
            "NOSCRIPT No matching script. Please use EVAL.",
        ),
    ] {
        let reply = keyspace.run(line);
        assert!(reply.contains(expected), "{line}: {reply}");
    }
    for (script, expected) in [
        ("#!lua\nreturn 1", ":1\r\n"),
        (
            "#!lua flags=no-writes\nreturn redis.call('get','k')",
            "$-1\r\n",
        ),
        (
            "#!lua flags=no-writes\nreturn redis.call('set','k',1)",
            "-ERR Write commands are not allowed from read-only scripts. script: \
             4b1e0a24b43efb8b7ff0d3e1fd5b9d1dfc5d8a84, on @user_script:2.\r\n",
        ),
        (
            "#!lua flags=foo\nreturn 1",
            "-ERR Unexpected flag in script shebang: foo\r\n",
        ),
        (
            "#!lua foo=1\nreturn 1",
            "-ERR Unknown lua shebang option: foo=1\r\n",
        ),
        (
            "#!py\nreturn 1",
            "-ERR Unexpected engine in script shebang: #!py\r\n",
        ),
        ("#!lua", "-ERR Invalid script shebang\r\n"),
    ] {
        let reply = eval(&mut keyspace, &["EVAL", script, "0"]);
        let reply = String::from_utf8_lossy(&reply).into_owned();
        let sha1 = |text: &str| text.split(" script: ").next().unwrap().to_owned();
        assert_eq!(sha1(&reply), sha1(expected), "{script}");
    }
    for call in [
        "'set','k',1",
        "'publish','c',1",
        "'spublish','c',1",
        "'pfcount','k'",
    ] {
        let script = format!("return redis.call({call})");
        let reply = eval(&mut keyspace, &["EVAL_RO", &script, "0"]);
        assert!(reply.starts_with(b"-ERR Write commands are not allowed from read-only scripts."));
    }
}

/// As Redis 7.0.15 shows them: not those that are refused before they are executed.
/// Libraries send long lists in batches of as many as `unpack` can give.
#[test]
fn a_command_takes_all_that_unpack_gives() {
    let mut keyspace = Keyspace::new();
    for (call, length) in [("call", 7_999), ("pcall", 15_998)] {
        let script = format!(
            "local all = {{}} for i = 1, 7999 do all[i] = 'e' .. i end return redis.{call}('rpush', 'l', unpack(all))"
        );
        assert_eq!(
            eval(&mut keyspace, &["EVAL", &script, "0"]),
            reply::int(length)
        );
    }
}

#[test]
fn those_who_monitor_see_what_a_script_calls() {
    let script = "redis.call('select', 2) redis.pcall('nosuch') redis.pcall('get') \
                  redis.call('set', 'a', ARGV[1]) redis.pcall('lpush', 'a', 1) redis.call('publish', 'c', 'm') \
                  return redis.call('get', 'a')";
    let shown = |reply: Bytes| {
        let (heard, _) = messages::unwrap(reply).expect("a reply");
        let lines = heard.into_iter().filter_map(|message| match message {
            ScriptMessage::Called(command) => {
                let DecodedCommand { db, args, .. } = decode_command(&command).expect("a command");
                let line = String::from_utf8_lossy(&args.join(&b' ')).into_owned();
                Some(format!("{db} {line}"))
            }
            _ => None,
        });
        lines.collect::<Vec<_>>().join(", ")
    };
    let mut keyspace = Keyspace::new();
    assert_eq!(shown(eval(&mut keyspace, &["EVAL", script, "0", "v"])), "");
    keyspace.subscriptions = CALLS;
    assert_eq!(
        shown(eval(&mut keyspace, &["EVAL", script, "0", "v"])),
        "2 select 2, 2 set a v, 2 lpush a 1, 2 publish c m, 2 get a"
    );
    let large = "for i = 1, 9 do redis.call('set', i, string.rep('x', 2e5)) end";
    let shown = shown(eval(&mut keyspace, &["EVAL", large, "0"]));
    assert_eq!(shown.matches("set").count(), 5, "1 MiB at most");
}

/// An evaluation that was given up in one run of the simulation must be given up in the next one as well.
#[test]
fn a_script_costs_the_same_whatever_ran_before() {
    let mut keyspace = Keyspace::new();
    // Fewer instructions than cost a step.
    let short = "for i = 1, 600 do end return 1";
    keyspace.steps = 9;
    for _ in 0..20 {
        let reply = rangekv_model::eval::attempt(|| eval(&mut keyspace, &["EVAL", short, "0"]));
        assert_eq!(reply.as_deref(), Some(&b":1\r\n"[..]));
    }
}

#[test]
fn a_script_is_one_evaluation() {
    let mut keyspace = Keyspace::new();
    let script = "for i = 1, 3 do redis.call('rpush', KEYS[1], i) end redis.call('publish', 'c', 'm') \
                  error('stop')";
    let reply = eval(&mut keyspace, &["EVAL", script, "1", "l"]);
    let (sent, reply) = messages::unwrap(reply).unwrap();
    assert!(reply.starts_with(b"-ERR user_script:1: stop script: "));
    assert_eq!(sent.len(), 1);
    assert_eq!(keyspace.run("LRANGE l 0 -1"), "*3 $1 1 $1 2 $1 3 ");
    // Another range has the key: nothing happens.
    keyspace.end = crate::layout::keys::slot_start(1);
    let script = "redis.call('set', 'a', 1)";
    let reply = eval(&mut keyspace, &["EVAL", script, "0"]);
    assert!(reply.starts_with(b"-ERR a key of this command lies outside"));
    assert_eq!(keyspace.writes, 0);
}

#[test]
fn collections_of_one_script_have_versions_of_their_own() {
    let mut keyspace = Keyspace::new();
    let script = "for i = 1, 50 do for j = 1, 3 do redis.call('rpush', 'l' .. i, i) end end";
    eval(&mut keyspace, &["EVAL", script, "0"]);
    for i in 1..=50 {
        assert_eq!(keyspace.run(&format!("LLEN l{i}")), ":3 ");
        assert_eq!(
            keyspace.run(&format!("LINDEX l{i} 0")),
            format!("${} {i} ", i.to_string().len())
        );
    }
}

#[test]
fn a_script_that_takes_too_long_is_given_up_and_begins_anew() {
    use crate::command_codec::encode_command;
    use rangekv_model::eval::{Evaluator, attempt};
    let view = std::collections::BTreeMap::new();
    let context = EvalContext {
        now_ms: 0,
        uncertainty_ms: 0,
        latest_ms: 0,
        seed: 0,
        start: b"",
        end: b"",
        cluster: rangekv_proto::ClusterVersion::CURRENT,
        cache: None,
    };
    let command = |script: &str| {
        let args = ["EVAL".to_owned(), script.to_owned(), "0".into()].map(Bytes::from);
        encode_command(RespVersion::Resp2, Database::new(0), &args)
    };
    for script in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do redis.call('get', 'k') end",
        "local f = coroutine.wrap(function() while true do end end) f()",
        // Functions in C, which nothing interrupts.
        "string.find(string.rep('a', 30), string.rep('a?', 30) .. string.rep('a', 30) .. 'b')",
        "string.gsub(string.rep('a', 3000), '.-.-.-b', '')",
        "for _ in string.gmatch(string.rep('a', 3000), 'a*a*b') do end",
        "(' '):rep(100000000)",
        "local t = {} for i = 1, 20000 do t[i] = i end cjson.encode(t)",
        // Few instructions, each of which copies megabytes.
        "local s = 'x' for i = 1, 23 do s = s .. s end for i = 1, 40 do local t = s .. 'x' end",
    ] {
        let mut txn = Txn::new(&view).with_steps(10_000);
        let ran =
            attempt(|| super::super::RedisModel.evaluate(&context, &command(script), &mut txn));
        assert_eq!(ran, None, "{script}");
    }
    let mut txn = Txn::new(&view).with_steps(10_000);
    let reply = super::super::RedisModel.evaluate(&context, &command("return 7"), &mut txn);
    assert_eq!(&reply[..], b":7\r\n");
}

/// Also within a transaction. A script that calls a command that may grow has no effect at all.
#[test]
fn on_a_full_disk_scripts_read_and_delete() {
    let mut keyspace = Keyspace::new();
    keyspace.run("MSET k 1 l 2 m 3");
    keyspace.has_disk_space = false;
    for (script, expected) in [
        ("return redis.call('get','k')", "$1\r\n1\r\n"),
        ("return redis.call('del','l')", ":1\r\n"),
        (
            "redis.call('del','k') return redis.pcall('set','n',1)",
            "-TRYAGAIN The disk",
        ),
        ("return redis.call('exists','k','l','m')", ":2\r\n"),
    ] {
        let reply = eval(&mut keyspace, &["EVAL", script, "1", "k"]);
        assert!(
            reply.starts_with(expected.as_bytes()),
            "{script}: {reply:?}"
        );
    }
}

/// Redis has no such bound, and ends with a signal.
#[test]
fn patterns_need_no_more_stack_than_there_is() {
    let mut keyspace = Keyspace::new();
    let script = "return string.find(string.rep('a', 5000), string.rep('a?', 5000))";
    let reply = eval(&mut keyspace, &["EVAL", script, "0"]);
    assert!(
        reply.starts_with(b"-ERR user_script:1: pattern too complex"),
        "{reply:?}"
    );
}

#[test]
fn the_router_can_run_a_script_step_by_step() {
    let args =
        |script: &str| ["EVAL", script, "1", "a", "b"].map(|arg| Bytes::from(arg.to_owned()));
    let script = "local n = redis.call('incr', KEYS[1]) redis.call('select', 3) \
                  redis.call('publish', 'c', n) return {n, redis.call('get', ARGV[1])}";
    let rerun = CrossRangeScript::new(
        RespVersion::Resp2,
        Database::new(0),
        args(script).to_vec(),
        5,
        1,
    );
    let mut replies = RecordedReplies::default();
    let calls = |db, line: &str| ScriptProgress::Calls {
        protocol: RespVersion::Resp2,
        db: Database::new(db),
        args: line.split(' ').map(|word| word.to_owned().into()).collect(),
    };
    assert_eq!(rerun.go_on(&replies, false), calls(0, "incr a"));
    replies.push(Bytes::from(":7\r\n"));
    assert_eq!(rerun.go_on(&replies, false), calls(3, "get b"));
    replies.push(Bytes::from("$1\r\nx\r\n"));
    let ScriptProgress::Replies(reply) = rerun.go_on(&replies, false) else {
        panic!("it has all replies");
    };
    let (sent, reply) = messages::unwrap(reply).unwrap();
    assert_eq!(
        (sent.len(), &reply[..]),
        (1, &b"*2\r\n:7\r\n$1\r\nx\r\n"[..])
    );
    let endless = CrossRangeScript::new(
        RespVersion::Resp2,
        Database::new(0),
        args("while true do end").to_vec(),
        5,
        1,
    );
    assert_eq!(
        endless.go_on(&RecordedReplies::default(), false),
        ScriptProgress::IsSlow
    );
    assert!(matches!(
        endless.go_on(&RecordedReplies::default(), true),
        ScriptProgress::Exceeded(_)
    ));
}

fn over_ranges(script: &str, seed: u64) -> CrossRangeScript {
    let args = ["EVAL", script, "0"].map(|arg| Bytes::from(arg.to_owned()));
    CrossRangeScript::new(
        RespVersion::Resp2,
        Database::new(0),
        args.to_vec(),
        5,
        seed << 20,
    )
}

#[test]
fn the_replies_that_the_router_keeps_are_bounded() {
    let script = over_ranges("while true do redis.call('get', 'k') end", 1);
    let (mut replies, value) = (RecordedReplies::default(), reply::bulk(&vec![0; 1 << 20]));
    (0..256).for_each(|_| replies.push(value.clone()));
    let ScriptProgress::Exceeded(error) = script.go_on(&replies, true) else {
        panic!("it goes on");
    };
    assert!(error.starts_with(b"-ERR a script may read 256 MiB"));
}

/// There are more scripts than spare interpreters. Some are dropped on the way, and some take a step on another thread.
#[test]
fn suspended_scripts_do_what_they_do_from_the_start() {
    let script = "local all = {} for i = 1, 20 do redis.setresp(math.random(2, 3)) \
                  local ok, n = pcall(redis.call, 'incr', math.random(1000)) all[i] = n end \
                  table.sort(all, function(a, b) redis.call('get', a) return a > b end) return all";
    let begin = |seed| (over_ranges(script, seed), RecordedReplies::default());
    let mut scripts: Vec<_> = (1..20).map(begin).collect();
    let (mut turn, mut ended) = (0, 0);
    while !scripts.is_empty() {
        scripts.retain_mut(|(script, replies)| {
            turn += 1;
            let go_on = || script.go_on(replies, false);
            let progress = if turn % 101 == 0 {
                std::thread::scope(|scope| scope.spawn(go_on).join().unwrap())
            } else {
                go_on()
            };
            assert_eq!(progress, script.run(&replies.all, false, None, None));
            replies.push(reply::int(turn));
            ended += usize::from(matches!(progress, ScriptProgress::Replies(_)));
            matches!(progress, ScriptProgress::Calls { .. }) && turn % 250 != 0
        });
    }
    assert!(ended > 8, "{ended} scripts came to their end");
}

#[test]
fn a_script_over_ranges_reads_each_reply_once() {
    let script = "local n = 0 for i = 1, 100 do n = n + redis.call('incr', i) end return n";
    let (script, mut replies) = (over_ranges(script, 1), RecordedReplies::default());
    for _ in 0..100 {
        assert!(matches!(
            script.go_on(&replies, false),
            ScriptProgress::Calls { .. }
        ));
        // A script that started again would see these.
        replies.all.fill(reply::int(0));
        replies.push(reply::int(1));
    }
    assert_eq!(
        script.go_on(&replies, false),
        ScriptProgress::Replies(reply::int(100))
    );
}

#[test]
fn a_script_over_ranges_saves_up_no_steps() {
    let script = "for i = 1, 100 do redis.call('incr', i) end for i = 1, 1e7 do end";
    let (script, mut replies) = (over_ranges(script, 1), RecordedReplies::default());
    (0..100).for_each(|_| replies.push(reply::int(1)));
    assert_eq!(script.go_on(&replies, false), ScriptProgress::IsSlow);
}

/// Scripts run on stacks of their own, which a parser that measures the thread's stack takes for exhausted.
#[test]
fn a_script_can_use_json_paths() {
    let mut keyspace = Keyspace::new();
    let script = "redis.call('JSON.SET', KEYS[1], '$', ARGV[1]) return redis.call('JSON.GET', KEYS[1], ARGV[2])";
    let (document, path) = (r#"{"a":[1,2]}"#, "$.a[?(@ > 1)]");
    let reply = eval(&mut keyspace, &["EVAL", script, "1", "k", document, path]);
    assert_eq!(messages::unwrap(reply).expect("a reply").1, "$3\r\n[2]\r\n");
}
