//! Scripts that try to end the process, or to leave something behind for the next user. A failure here may be a signal.

use crate::harness::Keyspace;
use crate::layout::keys::Database;
use crate::script::*;
use std::collections::BTreeSet;

/// Makes `t`, a small table that stands for 100 GiB.
const REPEATED: &str = "local s, t = ('x'):rep(2^24), {} for i = 1, 7000 do t[i] = s end ";

/// The beginning of the reply.
fn eval(keyspace: &mut Keyspace, script: &str, more: &[Bytes]) -> String {
    let args = ["EVAL", script, "0"].map(|arg| Bytes::from(arg.to_owned()));
    let reply = keyspace.run_args(&[&args, more].concat());
    let (_, reply) = messages::unwrap(reply).expect("a reply");
    String::from_utf8_lossy(&reply[..reply.len().min(200)]).into_owned()
}

fn check(cases: &[(&str, &str)]) {
    let mut keyspace = Keyspace::new();
    for (script, expected) in cases {
        let reply = eval(&mut keyspace, script, &[]);
        assert!(reply.contains(expected), "{script}: {reply}");
    }
}

#[test]
fn numbers_that_overflow_in_c_are_refused() {
    let many = "too many results to unpack";
    check(&[
        ("return {unpack({1}, 0, 2147483647)}", many),
        ("return {unpack({1}, -2147483648, 2147483647)}", many),
        ("return {unpack({1}, '-2', '2147483647')}", many),
        ("return {unpack({1}, 2^32, 2^32 + 2^31 - 1)}", many),
        ("return {unpack({7, 8, 9}, '2')}", "*2\r\n:8\r\n:9\r\n"),
        ("table.insert({}, -2147483647, 1)", "out of bounds"),
        ("return (''):rep(2^31 - 1)", "$0"),
    ]);
}

#[test]
fn a_table_with_gaps_is_not_moved_to_its_length() {
    let powers: Vec<String> = (2..30).map(|n| format!("[{}] = 1", 1 << n)).collect();
    let sparse = format!("local t = {{1, 2, 3, {}}} ", powers.join(", "));
    check(&[
        (&format!("{sparse}return #t"), ":536870912"),
        (
            &format!("{sparse}table.insert(t, 1, 0)"),
            "too many elements",
        ),
        (&format!("{sparse}table.remove(t, 1)"), "too many elements"),
        (
            &format!("{sparse}table.remove(t, 2^32 + 1)"),
            "too many elements",
        ),
        (
            &format!("{sparse}table.concat(t)"),
            "invalid value (nil) at index 5",
        ),
        (&format!("{sparse}table.sort(t)"), "attempt to compare"),
    ]);
}

#[test]
fn a_script_reaches_only_the_functions_of_the_allowlist() {
    let walk = "
        local found, seen = {}, {}
        local function walk(value, path)
          if type(value) == 'function' then
            found[#found + 1] = path
          elseif type(value) == 'table' and not seen[value] then
            seen[value] = true
            for key, inner in pairs(value) do
              walk(key, path .. '.(key)')
              walk(inner, (value == _G and type(inner) == 'table' and '' or path .. '.') .. tostring(key))
            end
          end
          if type(value) ~= 'string' and value ~= nil and getmetatable(value) then
            walk(getmetatable(value), path .. '.(metatable)')
          end
        end
        walk(_G, '_G')
        walk(getmetatable(''), '(string metatable)')
        walk({0, true, coroutine.create(walk), cjson.null, cjson.new()}, '(values)')
        walk(getmetatable(nil), '(nil metatable)')
        return table.concat(found, ' ')";
    let args = ["EVAL", walk, "0"].map(|arg| Bytes::from(arg.to_owned()));
    let reply = Keyspace::new().run_args(&args);
    // The walk meets one table under either of its two names.
    let reply = String::from_utf8_lossy(&reply).replace("server.", "redis.");
    let reached: BTreeSet<String> = reply.split_whitespace().skip(1).map(Into::into).collect();
    let allowed = allowlist::ALLOWED.iter().flat_map(|(library, _, names)| {
        names
            .split(' ')
            .map(move |name| format!("{library}.{name}"))
    });
    assert_eq!(reached, allowed.collect(), "{reply}");
}

/// Ways to run `f` and to catch its end. The last one has no room on the stack for the handler that would pass it on.
const CATCHERS: [&str; 5] = [
    "pcall(f)",
    "xpcall(f, function() while true do end end)",
    "coroutine.resume(coroutine.create(f))",
    "coroutine.resume(coroutine.create(function() pcall(coroutine.wrap(f)) end))",
    "local function deep(n) if n == 0 then return xpcall(f, function() end) end pcall(deep, n - 1) end \
     for n = 199, 185, -1 do deep(n) end",
];

#[test]
fn a_script_that_catches_its_end_is_void_all_the_same() {
    for catcher in CATCHERS {
        // The key `b` lies in another range.
        let mut keyspace = Keyspace::new();
        let [a, b] = [b"a", b"b"].map(|key| {
            crate::record_keys(Database::new(0), &["GET".into(), key[..].into()]).remove(0)
        });
        (keyspace.start, keyspace.end) = if a < b { (a, b) } else { (a, Bytes::new()) };
        let script = format!(
            "redis.call('decrby', 'a', 5) local function f() redis.call('incrby', 'b', 5) end {catcher} return 1"
        );
        let reply = eval(&mut keyspace, &script, &[]);
        assert_eq!(
            reply.as_bytes(),
            CommandError::OutsideRange.to_reply(),
            "{catcher}"
        );
        assert!(keyspace.records.is_empty(), "{catcher}");

        // The router must hear of the first command that has no reply.
        let script = format!(
            "local function f() redis.call('get', 'first') end {catcher} redis.call('get', 'second')"
        );
        let args = ["EVAL".into(), script, "0".into()].map(Bytes::from);
        let progress =
            CrossRangeScript::new(RespVersion::Resp2, Database::new(0), args.to_vec(), 0, 0)
                .go_on(&RecordedReplies::default(), true);
        assert!(
            format!("{progress:?}").contains("first"),
            "{catcher}: {progress:?}"
        );

        let mut keyspace = Keyspace::new();
        keyspace.steps = 10_000;
        for endless in ["", "string.rep('x', 1e8)", "redis.call('incr', 'k')"] {
            let script =
                format!("local function f() while true do {endless} end end {catcher} return 1");
            let ran = rangekv_model::eval::attempt(|| eval(&mut keyspace, &script, &[]));
            assert_eq!(ran, None, "{script}");
        }
    }
}

#[test]
fn the_clock_of_a_script_counts_its_work() {
    let waits = "local began = os.clock() while os.clock() - began < 0.001 do end return tostring(os.clock())";
    let mut keyspace = Keyspace::new();
    let first = eval(&mut keyspace, waits, &[]);
    assert!(first.contains("0.001"), "{first}");
    assert_eq!(first, eval(&mut keyspace, waits, &[]));
}

#[test]
fn patterns_are_measured_with_the_arguments_that_the_interpreter_reads() {
    for call in [
        "string.find('b' .. a, '^' .. p, '2')",
        "string.find(a .. 'b', '^' .. p, -0.5)",
        "string.match(a, '^' .. p, 2^64)",
        "string.find('', ('a*'):rep(3e5), 9)",
        "string.find(1, ('a*'):rep(3e5))",
        "string.gsub(a, p, '', 1 - 2^32)",
        "a:gmatch(p)()",
        "a:gfind(p)()",
    ] {
        let script = format!("local a, p = ('a'):rep(3e5), ('a?'):rep(3e5) return {call}");
        check(&[(&script, "pattern too complex")]);
    }
}

#[test]
fn nesting_needs_no_more_stack_than_there_is() {
    let below_calls = |innermost: &str| {
        format!(
            "local function f(n) if n == 0 then {innermost} end \
             string.gsub('a', 'a', function() f(n - 1) end) end f(190)"
        )
    };
    let decode = below_calls("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e6))");
    let encode = below_calls("cjson.encode_max_depth(1e9) local t = {} t[1] = t cjson.encode(t)");
    check(&[
        (&decode, "too many nested data structures (2001)"),
        (&encode, "excessive nesting (2001)"),
        (
            &below_calls("cmsgpack.unpack(('\\145'):rep(1e6))"),
            "Bad data format",
        ),
    ]);
    // The router runs it from the start, and suspended.
    for (before, count) in [("", 0), ("redis.call('get', 'k') ", 1)] {
        let args = ["EVAL".into(), format!("{before}{decode}"), "0".into()].map(Bytes::from);
        let mut replies = RecordedReplies::default();
        (0..count).for_each(|_| replies.push(reply::ok()));
        let progress =
            CrossRangeScript::new(RespVersion::Resp2, Database::new(0), args.to_vec(), 0, 0)
                .go_on(&replies, true);
        assert!(format!("{progress:?}").contains("(2001)"), "{progress:?}");
    }
}

#[test]
fn what_rust_builds_for_a_script_is_bounded() {
    let (memory, passed) = ("not enough memory", "256 MiB of arguments");
    for (rest, expected) in [
        ("return t", "more than 200 MiB"),
        (
            "for i = 1, #t do t[i] = {ok = s} end return t",
            "more than 200 MiB",
        ),
        ("cjson.encode(t)", memory),
        ("cmsgpack.pack(t)", memory),
        ("struct.pack(('s'):rep(7000), unpack(t))", memory),
        ("cmsgpack.unpack(s)", "too many results"),
        ("struct.unpack(('b'):rep(1e5), s)", "too many results"),
        ("redis.call('exists', unpack(t))", passed),
        ("for i = 1, #t do redis.call('echo', s) end", passed),
    ] {
        check(&[(&format!("{REPEATED}{rest}"), expected)]);
    }
    let copies =
        "redis.call('set', 0, ('x'):rep(6e4)) for i = 1, 1e5 do redis.call('copy', 0, i) end";
    check(&[(copies, "256 MiB")]);
}

#[test]
fn a_script_that_works_outside_of_lua_is_given_up_too() {
    let mut keyspace = Keyspace::new();
    keyspace.steps = 10_000;
    for script in [
        "local t = {} t[1] = t t[2] = t return t",
        "return ('x'):rep('200000000')",
        "local t = {} for i = 1, 2e4 do t[i] = i end for i = 1, 99 do table.insert(t, 1, 0) end",
        "local t = {} for i = 1, 2e4 do t[i] = i end for i = 1, 99 do table.remove(t, 1) end",
        "local t = {} for i = 1, 2e4 do t[i] = '' end for i = 1, 99 do table.concat(t) end",
        "local t = {} for i = 1, 2e4 do t[i] = i end for i = 1, 99 do table.maxn(t) end",
        "local t = {} for i = 1, 2e4 do t[i] = 1 end table.sort(t)",
        "local s = ('x'):rep(1e5) for i = 1, 99 do s:upper() end",
        "local s = ('x'):rep(1e5) for i = 1, 99 do ('%q'):format(s) end",
        "local s = ('x'):rep(1e5) for i = 1, 99 do redis.sha1hex(s) end",
        "local s = (' '):rep(1e5) for i = 1, 99 do struct.size(s) end",
        "local s = (' '):rep(1e5) .. 1 for i = 1, 99 do cjson.decode(s) end",
        "local s = (' '):rep(1e5) for i = 1, 99 do loadstring(s) end",
        "loadstring('while x do ' .. ('do break end '):rep(9000) .. 'end')",
        "for i = 1, 99 do collectgarbage() end",
        // A set, a replacement and a plain search whose work is the product of two lengths.
        "string.find(('a'):rep(1e4), '[' .. ('b'):rep(1e4) .. ']')",
        "string.gsub(('a'):rep(1e4), '(b?)', ('%1'):rep(1e4))",
        "string.find(('\\0'):rep(2e5), ('\\0'):rep(1e5) .. 'b')",
        // An iterator that has ended searches again at each call.
        "local s = ('a'):rep(1e4) s:gsub('.', s:gmatch('b'))",
        // No coroutine runs for 100 instructions.
        "local function f() for i = 1, 3 do coroutine.resume(coroutine.create(f)) end end f()",
    ] {
        let ran = rangekv_model::eval::attempt(|| eval(&mut keyspace, script, &[]));
        assert_eq!(ran, None, "{script}");
    }
}

#[test]
fn a_script_leaves_nothing_in_the_libraries() {
    check(&[
        ("table.insert(redis, 'left')", "readonly table"),
        ("table.insert(_G, 1, 'left')", "readonly table"),
        ("error(string)", "-ERR unknown error"),
        ("return {#redis, #_G, string.source}", "*2\r\n:0\r\n:0\r\n"),
    ]);
}

#[test]
fn arguments_and_replies_may_have_more_elements_than_the_stack_of_lua() {
    let mut keyspace = Keyspace::new();
    let many: Vec<Bytes> = (0..20_000).map(|n| format!("v{n}").into()).collect();
    let by_name = "local t = {} for _, v in ipairs(ARGV) do t[v] = v end";
    for (script, expected) in [
        ("return ARGV".into(), "*20000\r\n$2\r\nv0\r\n"),
        (format!("{by_name} return {{map = t}}"), "*40000\r\n"),
        (format!("{by_name} return {{set = t}}"), "*20000\r\n"),
    ] {
        let reply = eval(&mut keyspace, &script, &many);
        assert!(reply.starts_with(expected), "{script}: {reply}");
    }
}
