//! `FUNCTION`: libraries of functions in Lua, which `FCALL` runs like [scripts](super::script).
//!
//! All libraries stand in one record, which belongs to no database ([`keys::FUNCTIONS`]). So they are replicated and
//! backed up like any data, and each change is one write. Nodes keep a copy: see `router/redis/src/functions.rs`.
//!
//! ```text
//! (F5 | text | number of functions | (name | 1 and a description, or 0 | flags) × number) × number of libraries
//! ```
//!
//! Texts and numbers have the forms of [`rdb`].
//!
//! Invariants:
//! - No two libraries have the same name. No two functions have, whatever the case of their letters.
//! - Each library could be loaded when it was written, and registers the functions that stand behind it.

use super::call::{CommandCall, CommandResult};
use super::command_codec::RespVersion;
use super::error::CommandError;
use super::glob;
use super::rdb::kind::LIBRARY;
use super::rdb::{self, RdbReader, RdbWriter};
use super::reply::{self, ReplyWriter};
use super::script::{FLAGS, RegisteredFunction, ScriptSource};
use crate::layout::keys;
use bytes::Bytes;
use rangekv_model::eval::View;

/// Type byte of a library before Redis 7.0 was released.
const OLD_LIBRARY: u8 = 0xF6;

/// The most bytes of all libraries. A call carries the text of its library.
const BYTES_MAX: usize = 16 << 20;

/// A library with its functions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FunctionLibrary {
    /// Unique.
    pub name: String,
    /// The whole text.
    pub code: Bytes,
    /// What the library registers; at least one.
    pub functions: Vec<RegisteredFunction>,
}

/// Reads what `\0LIBRARIES` answered. `None` if it is damaged.
pub fn read(record: &Bytes) -> Option<Vec<FunctionLibrary>> {
    let no_cost = |_| {};
    let mut reader = RdbReader::new(record.clone(), &no_cost);
    let mut libraries = Vec::new();
    while !reader.is_empty() {
        if reader.byte().ok()? != LIBRARY {
            return None;
        }
        let code = reader.text().ok()?;
        let name = ScriptSource::of_library(code.clone()).ok()?;
        let mut functions = Vec::new();
        for _ in 0..reader.length().ok()? {
            let name = String::from_utf8(reader.text().ok()?.to_vec()).ok()?;
            let description = match reader.length().ok()? {
                0 => None,
                _ => Some(reader.text().ok()?),
            };
            functions.push(RegisteredFunction {
                name,
                description,
                flags: reader.byte().ok()?,
            });
        }
        libraries.push(FunctionLibrary {
            name: name.library_name().to_owned(),
            code,
            functions,
        });
    }
    Some(libraries)
}

fn write(libraries: &[FunctionLibrary]) -> Bytes {
    let mut record = RdbWriter::default();
    for library in libraries {
        record.byte(LIBRARY).text(&library.code);
        record.length(library.functions.len());
        for function in &library.functions {
            record.text(function.name.as_bytes());
            match &function.description {
                Some(description) => record.length(1).text(description),
                None => record.length(0),
            };
            record.byte(function.flags);
        }
    }
    record.into_bytes().into()
}

/// The record of all libraries; empty if there are none.
fn stored(call: &mut CommandCall) -> CommandResult {
    if !call.contains(keys::FUNCTIONS) {
        return Err(CommandError::OutsideRange);
    }
    Ok(call.txn.get(keys::FUNCTIONS).unwrap_or_default())
}

/// Evaluates `\0LIBRARIES`.
pub(crate) fn record(call: &mut CommandCall) -> CommandResult {
    Ok(reply::bulk(&stored(call)?))
}

/// Evaluates `\0FUNCTION`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let (key, before) = (keys::FUNCTIONS, stored(call)?);
    let mut libraries = FunctionLibraries {
        all: read(&before).ok_or(CommandError::Of(
            "ERR the functions were written by another version",
        ))?,
        steps: call.txn.steps_left(),
    };
    let reply = match libraries.run(&call.args[1..], call.protocol) {
        Ok(reply) => reply,
        Err(refusal) => return Ok(refusal),
    };
    let after = write(&libraries.all);
    if after.len() > BYTES_MAX {
        return Err(CommandError::Of(
            "ERR the libraries would have more than 16 MiB",
        ));
    }
    if after != before {
        if libraries.all.is_empty() {
            call.txn.delete(key)
        } else {
            call.txn.put(key, after)
        }
    }
    Ok(reply)
}

/// The libraries while a command changes them. Errors are replies to the client, and undo all changes.
struct FunctionLibraries {
    all: Vec<FunctionLibrary>,
    /// Steps that a library may take while it is loaded.
    steps: u64,
}

fn refuse<T>(why: impl AsRef<str>) -> Result<T, Bytes> {
    Err(reply::error(&format!("ERR {}", why.as_ref())))
}

impl FunctionLibraries {
    fn run(&mut self, args: &[Bytes], protocol: RespVersion) -> Result<Bytes, Bytes> {
        let name = args[0].to_ascii_lowercase();
        match (&name[..], &args[1..]) {
            (b"load", options @ [.., code]) => {
                let mut replaces = false;
                for option in &options[..options.len() - 1] {
                    if !option.eq_ignore_ascii_case(b"replace") {
                        let option = super::error::printable(option);
                        return refuse(format!("Unknown option given: {option}"));
                    }
                    replaces = true;
                }
                let library = self.load(code.clone())?;
                let name = library.name.clone();
                if self.find(&name).is_some() && !replaces {
                    return refuse(format!("Library '{name}' already exists"));
                }
                self.add(library)?;
                Ok(reply::bulk(name.as_bytes()))
            }
            (b"delete", [name]) => match self.find(&String::from_utf8_lossy(name)) {
                Some(at) => {
                    self.all.remove(at);
                    Ok(reply::ok())
                }
                None => refuse("Library not found"),
            },
            (b"flush", mode @ ([] | [_])) => {
                let is_mode = |mode: &Bytes| {
                    mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async")
                };
                if !mode.iter().all(is_mode) {
                    return refuse("FUNCTION FLUSH only supports SYNC|ASYNC option");
                }
                self.all.clear();
                Ok(reply::ok())
            }
            (b"list", options) => self.list(options, protocol),
            (b"stats", []) => Ok(self.stats(protocol)),
            (b"dump", []) => {
                let mut payload = RdbWriter::default();
                for library in &self.all {
                    payload.byte(LIBRARY).text(&library.code);
                }
                Ok(reply::bulk(&payload.finish()))
            }
            (b"restore", [payload]) => self.restore(payload, b"append"),
            (b"restore", [payload, policy]) => self.restore(payload, policy),
            (b"flush" | b"restore", [_, _, ..]) => {
                Err(CommandError::subcommand_syntax("FUNCTION", &args[0]).to_reply())
            }
            _ => {
                let name = format!("function|{}", String::from_utf8_lossy(&name));
                Err(CommandError::Arity(name).to_reply())
            }
        }
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.all.iter().position(|library| library.name == name)
    }

    fn load(&self, code: Bytes) -> Result<FunctionLibrary, Bytes> {
        let source = ScriptSource::of_library(code.clone())?;
        let functions = source.load(self.steps)?;
        if functions.is_empty() {
            return refuse("No functions registered");
        }
        Ok(FunctionLibrary {
            name: source.library_name().to_owned(),
            code,
            functions,
        })
    }

    /// Adds a library, in the place of the one with its name.
    fn add(&mut self, library: FunctionLibrary) -> Result<(), Bytes> {
        let at = self.find(&library.name);
        let others = self.all.iter().filter(|other| other.name != library.name);
        let mut taken = others.flat_map(|other| &other.functions);
        let collides = |function: &&RegisteredFunction| {
            let mut own = library.functions.iter();
            own.any(|own| own.name.eq_ignore_ascii_case(&function.name))
        };
        if let Some(function) = taken.find(collides) {
            return refuse(format!("Function {} already exists", function.name));
        }
        match at {
            Some(at) => self.all[at] = library,
            None => self.all.push(library),
        }
        Ok(())
    }

    fn restore(&mut self, payload: &Bytes, policy: &[u8]) -> Result<Bytes, Bytes> {
        let policy = policy.to_ascii_lowercase();
        if !matches!(&policy[..], b"flush" | b"append" | b"replace") {
            return refuse(
                "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            );
        }
        let (payload, _) = rdb::check(payload).map_err(|error| error.to_reply())?;
        let no_cost = |_| {};
        let mut reader = RdbReader::new(payload, &no_cost);
        let mut restored = Vec::new();
        while !reader.is_empty() {
            match reader.byte() {
                Ok(LIBRARY) => {}
                Ok(OLD_LIBRARY) => return refuse("Pre-GA function format not supported"),
                _ => return refuse("given type is not a function"),
            }
            let Ok(code) = reader.text() else {
                return refuse("Failed loading library data");
            };
            restored.push(self.load(code)?);
        }
        if &policy[..] == b"flush" {
            self.all.clear();
        }
        for library in restored {
            if self.find(&library.name).is_some() && &policy[..] != b"replace" {
                return refuse(format!("Library {} already exists", library.name));
            }
            self.add(library)?;
        }
        Ok(reply::ok())
    }

    fn list(&self, options: &[Bytes], protocol: RespVersion) -> Result<Bytes, Bytes> {
        let (mut pattern, mut with_code) = (None, false);
        let mut rest = options.iter();
        while let Some(option) = rest.next() {
            if option.eq_ignore_ascii_case(b"withcode") && !with_code {
                with_code = true;
            } else if option.eq_ignore_ascii_case(b"libraryname") && pattern.is_none() {
                let Some(name) = rest.next() else {
                    return refuse("library name argument was not given");
                };
                pattern = Some(name);
            } else {
                let option = super::error::printable(option);
                return refuse(format!("Unknown argument {option}"));
            }
        }
        let pattern = pattern.map(|pattern| pattern.to_ascii_lowercase());
        let wanted = |library: &&FunctionLibrary| {
            let name = library.name.as_bytes().to_ascii_lowercase();
            pattern.as_ref().is_none_or(|it| glob::matches(it, &name))
        };
        let shown: Vec<&FunctionLibrary> = self.all.iter().filter(wanted).collect();
        let mut reply = ReplyWriter::new(protocol);
        reply.array(shown.len());
        for library in shown {
            reply.map(3 + usize::from(with_code));
            reply.bulk(b"library_name").bulk(library.name.as_bytes());
            reply.bulk(b"engine").bulk(b"LUA");
            reply.bulk(b"functions").array(library.functions.len());
            for function in &library.functions {
                describe(&mut reply, function);
            }
            if with_code {
                reply.bulk(b"library_code").bulk(&library.code);
            }
        }
        Ok(reply.finish())
    }

    fn stats(&self, protocol: RespVersion) -> Bytes {
        let functions: usize = self.all.iter().map(|it| it.functions.len()).sum();
        let mut reply = ReplyWriter::new(protocol);
        reply.map(2).bulk(b"running_script").nil();
        reply.bulk(b"engines").map(1).bulk(b"LUA").map(2);
        reply.bulk(b"libraries_count").int(self.all.len() as i64);
        reply.bulk(b"functions_count").int(functions as i64);
        reply.finish()
    }
}

fn describe(reply: &mut ReplyWriter, function: &RegisteredFunction) {
    reply.map(3).bulk(b"name").bulk(function.name.as_bytes());
    reply.bulk(b"description");
    reply.bulk_or_nil(function.description.as_ref());
    let flags = FLAGS.iter().enumerate();
    let set = flags.filter(|(at, _)| function.flags >> at & 1 == 1);
    let flags: Vec<&str> = set.map(|(_, flag)| *flag).collect();
    reply.bulk(b"flags").set(flags.len());
    for flag in flags {
        reply.simple(flag);
    }
}

/// Whether a change of the libraries may make them larger.
pub(crate) fn may_grow(args: &[Bytes]) -> bool {
    let subcommand = args.get(1).map(|name| name.to_ascii_lowercase());
    subcommand.is_some_and(|name| matches!(&name[..], b"load" | b"restore"))
}

#[cfg(test)]
mod tests {
    use super::super::harness::Keyspace;
    use super::super::script::called;
    use super::*;
    use crate::internal::InternalCommand;

    fn run(keyspace: &mut Keyspace, args: &[&[u8]]) -> Bytes {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        keyspace.run_args(&args)
    }

    fn function(keyspace: &mut Keyspace, args: &[&str]) -> String {
        let mut all = vec![InternalCommand::Function.name()];
        all.extend(args.iter().map(|arg| arg.as_bytes()));
        shown(&run(keyspace, &all))
    }

    fn shown(reply: &[u8]) -> String {
        String::from_utf8_lossy(reply)
            .trim_end()
            .replace("\r\n", " ")
    }

    fn libraries(keyspace: &mut Keyspace) -> Vec<FunctionLibrary> {
        let reply = run(keyspace, &[InternalCommand::Libraries.name()]);
        let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        read(&reply.slice(start..reply.len() - 2)).unwrap()
    }

    /// `FCALL` as the router sends it.
    fn call(keyspace: &mut Keyspace, line: &str) -> String {
        let mut args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        let name = String::from_utf8_lossy(&args[1]).into_owned();
        let has = |library: &&FunctionLibrary| {
            let mut functions = library.functions.iter();
            functions.any(|function| function.name.eq_ignore_ascii_case(&name))
        };
        if let Some(library) = libraries(keyspace).iter().find(has) {
            args[1] = called(name.as_bytes(), &library.code);
        }
        shown(&keyspace.run_args(&args))
    }

    /// The expected replies are those of Redis 7.2.11, here and below.
    #[test]
    fn libraries_are_refused_as_redis_does() {
        const OF_NAMES: &str = "-ERR Library names can only contain letters, numbers, or underscores(_) and must be \
                                at least one character long";
        for (code, expected) in [
            ("return 1", "-ERR Missing library metadata"),
            ("#!lua name=a", "-ERR Invalid library metadata"),
            ("#!lua\nreturn 1", "-ERR Library name was not given"),
            ("#!\nx", "-ERR Library name was not given"),
            ("#!lua name=a\nreturn 1", "-ERR No functions registered"),
            ("#!lua name=a-b\nx", OF_NAMES),
            ("#!lua name=\nx", OF_NAMES),
            ("#!lua name=\"a\"\nreturn 1", "-ERR No functions registered"),
            (
                "#!'lua' \"name=\\x61\"\nreturn 1",
                "-ERR No functions registered",
            ),
            ("#!lua name=\"a b\"\nx", OF_NAMES),
            ("#!lua name=\"a\nx", "-ERR Invalid library metadata"),
            ("#!lua name=\"a\"b\nx", "-ERR Invalid library metadata"),
            ("#!js name=a\nx", "-ERR Engine 'js' not found"),
            (
                "#!lua name=a name=b\nx",
                "-ERR Invalid metadata value, name argument was given multiple times",
            ),
            ("#!lua foo=a\nx", "-ERR Invalid metadata value given: foo=a"),
            ("#! lua name=a\nx", "-ERR Invalid metadata value given: lua"),
            (
                "#!lua name=a\nx y z",
                "-ERR Error compiling function: user_function:2: '=' expected near 'y'",
            ),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.end = Bytes::new();
            assert_eq!(function(&mut keyspace, &["LOAD", code]), expected, "{code}");
            assert_eq!(keyspace.writes, 0);
        }
    }

    #[test]
    fn functions_are_registered_as_in_redis() {
        let missing = |name: &str| {
            format!(
                "ERR user_function:2: Script attempted to access nonexistent global variable '{name}'"
            )
        };
        for (body, expected) in [
            ("redis.call('ping')", missing("call")),
            ("error('x')", missing("error")),
            ("local x=KEYS", missing("KEYS")),
            ("cjson.encode({})", missing("cjson")),
            ("x=1", "ERR user_function:2: Attempt to modify a readonly table".into()),
            (
                "redis.register_function('f')",
                "ERR calling redis.register_function with a single argument is only applicable to Lua table \
                 (representing named arguments)."
                    .into(),
            ),
            ("redis.register_function()", "ERR wrong number of arguments to redis.register_function".into()),
            ("redis.register_function('f',1)", "ERR second argument to redis.register_function must be a function".into()),
            (
                "redis.register_function(nil,function() end)",
                "ERR first argument to redis.register_function must be a string".into(),
            ),
            (
                "redis.register_function('f-g',function() end)",
                "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one \
                 character long"
                    .into(),
            ),
            ("redis.register_function{function_name='f'}", "ERR redis.register_function must get a callback argument".into()),
            (
                "redis.register_function{callback=function() end}",
                "ERR redis.register_function must get a function name argument".into(),
            ),
            (
                "redis.register_function{function_name='f',callback=1}",
                "ERR callback argument given to redis.register_function must be a function".into(),
            ),
            (
                "redis.register_function{function_name='f',callback=function() end,flags={'x'}}",
                "ERR unknown flag given".into(),
            ),
            (
                "redis.register_function{function_name='f',callback=function() end,flags='x'}",
                "ERR flags argument to redis.register_function must be a table representing function flags".into(),
            ),
            ("redis.register_function{1}", "ERR unknown argument given to redis.register_function".into()),
            (
                "redis.register_function('f',function() end) redis.register_function('f',function() end)",
                "ERR Function already exists in the library".into(),
            ),
            ("while true do end", "ERR FUNCTION LOAD timeout".into()),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.end = Bytes::new();
            let code = format!("#!lua name=b\n{body}");
            let expected = format!("-ERR Error registering functions: {expected}");
            assert_eq!(function(&mut keyspace, &["LOAD", &code]), expected, "{body}");
        }
    }

    /// Few steps may take hours, as with `s + 0` for a large string. Here each check of the clock finds a second gone.
    #[test]
    fn a_library_whose_steps_are_slow_is_refused() {
        use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
        static NOW_NS: AtomicU64 = AtomicU64::new(0);
        rangekv_testing::in_own_process(|| {
            let mut keyspace = Keyspace::new();
            keyspace.end = Bytes::new();
            let code =
                "#!lua name=b\nfor i=1,1e4 do end redis.register_function('f',function() end)";
            let mut load = || function(&mut keyspace, &["LOAD", "REPLACE", code]);
            assert!(!load().starts_with('-'));
            rangekv_model::time_budget::set_clock(|| NOW_NS.fetch_add(1_000_000_000, Relaxed));
            assert!(load().contains("FUNCTION LOAD timeout"));
        });
    }

    const LIBRARY: &str = "#!lua name=lib
local function add(k,a) return {#k, #a} end
redis.register_function('add',add)
redis.register_function{function_name='ro',callback=function(k,a) return redis.call('get',k[1]) end,\
flags={'allow-stale','no-writes'},description='reads'}
redis.register_function('set',function(k,a) return redis.call('set',k[1],a[1]) end)
redis.register_function('err',function(k,a) return redis.call('foo') end)
redis.register_function('err2',function(k,a) error('boom') end)
redis.register_function('err4',function(k,a) return KEYS[1] end)
redis.register_function('err5',function(k,a) return redis.register_function('q',function() end) end)
redis.register_function('err6',function(k,a) g=1 end)
redis.register_function('err9',function(k,a) error({err='XX yy'}) end)
redis.register_function('json',function(k,a) return cjson.encode(a)..tostring(redis.register_function) end)
redis.register_function{function_name='bad',callback=function(k,a) return redis.call('set','k',1) end,flags={'no-writes'}}
";

    #[test]
    fn functions_run_as_in_redis() {
        let mut keyspace = Keyspace::new();
        keyspace.end = Bytes::new();
        assert_eq!(function(&mut keyspace, &["LOAD", LIBRARY]), "$3 lib");
        for (line, expected) in [
            ("FCALL ADD 1 a b c", "*2 :1 :2"),
            ("FCALL nope x y", "-ERR Function not found"),
            ("FCALL add x y", "-ERR Bad number of keys provided"),
            ("FCALL add -1", "-ERR Number of keys can't be negative"),
            (
                "FCALL add 3 a",
                "-ERR Number of keys can't be greater than number of args",
            ),
            ("FCALL set 1 k v", "+OK"),
            ("FCALL ro 1 k", "$1 v"),
            ("FCALL_RO ro 1 k", "$1 v"),
            (
                "FCALL_RO set 1 k v",
                "-ERR Can not execute a script with write flag using *_ro command.",
            ),
            (
                "FCALL err 0",
                "-ERR Unknown Redis command called from script script: err, on @user_function:6.",
            ),
            (
                "FCALL err2 0",
                "-ERR user_function:7: boom script: err2, on @user_function:7.",
            ),
            (
                "FCALL err4 0",
                "-ERR user_function:8: Script attempted to access nonexistent global variable 'KEYS' script: err4, \
                 on @user_function:8.",
            ),
            (
                "FCALL err5 0",
                "-ERR user_function:9: attempt to call field 'register_function' (a nil value) script: err5, on \
                 @user_function:9.",
            ),
            (
                "FCALL err6 0",
                "-ERR user_function:10: Attempt to modify a readonly table script: err6, on @user_function:10.",
            ),
            ("FCALL err9 0", "-XX yy script: err9, on @user_function:11."),
            ("FCALL json 0", "$5 {}nil"),
            (
                "FCALL bad 0",
                "-ERR Write commands are not allowed from read-only scripts. script: bad, on @user_function:13.",
            ),
        ] {
            assert_eq!(call(&mut keyspace, line), expected, "{line}");
        }
        // A script behind a function finds its own globals again.
        let script: [&[u8]; 5] = [b"EVAL", b"return KEYS[1]..ARGV[1]", b"1", b"a", b"b"];
        assert_eq!(shown(&run(&mut keyspace, &script)), "$2 ab");
    }

    #[test]
    fn a_function_registers_no_other() {
        let mut keyspace = Keyspace::new();
        keyspace.end = Bytes::new();
        let library = "#!lua name=a\nlocal add = redis.register_function add('f', function() add('g', add) end)";
        assert_eq!(function(&mut keyspace, &["LOAD", library]), "$1 a");
        let refused = call(&mut keyspace, "FCALL f 0");
        assert!(
            refused.contains("can only be called on FUNCTION LOAD"),
            "{refused}"
        );
    }

    #[test]
    fn libraries_are_listed_replaced_dumped_and_restored() {
        let mut keyspace = Keyspace::new();
        keyspace.end = Bytes::new();
        let of = |name: &str, function: &str| {
            format!(
                "#!lua name={name}\nredis.register_function('{function}',function() return 1 end)"
            )
        };
        let (a, b) = (of("a", "f"), of("b", "g"));
        for (args, expected) in [
            (&["DELETE", "a"][..], "-ERR Library not found"),
            (&["LOAD", &a], "$1 a"),
            (&["LOAD", &a], "-ERR Library 'a' already exists"),
            (&["LOAD", "replace", &a], "$1 a"),
            (&["LOAD", "foo", &a], "-ERR Unknown option given: foo"),
            (&["LOAD", &of("c", "F")], "-ERR Function f already exists"),
            (&["LOAD", &b], "$1 b"),
            (
                &["LIST", "LIBRARYNAME", "A*"],
                "*1 *6 $12 library_name $1 a $6 engine $3 LUA $9 functions *1 *6 $4 name $1 f $11 description $-1 \
                 $5 flags *0",
            ),
            (
                &["LIST", "LIBRARYNAME"],
                "-ERR library name argument was not given",
            ),
            (
                &["LIST", "WITHCODE", "WITHCODE"],
                "-ERR Unknown argument WITHCODE",
            ),
            (
                &["STATS"],
                "*4 $14 running_script $-1 $7 engines *2 $3 LUA *4 $15 libraries_count :2 $15 functions_count :2",
            ),
            (
                &["FLUSH", "x"],
                "-ERR FUNCTION FLUSH only supports SYNC|ASYNC option",
            ),
            (
                &["FLUSH", "sync", "x"],
                "-ERR unknown subcommand or wrong number of arguments for 'FLUSH'. Try FUNCTION HELP.",
            ),
            (
                &["DELETE"],
                "-ERR wrong number of arguments for 'function|delete' command",
            ),
            (
                &["RESTORE", "xx"],
                "-ERR DUMP payload version or checksum are wrong",
            ),
            (
                &["RESTORE", "xx", "foo"],
                "-ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ),
        ] {
            assert_eq!(function(&mut keyspace, args), expected, "{args:?}");
        }
        // FLUSHALL leaves functions alone, and so does garbage collection.
        run(
            &mut keyspace,
            &[InternalCommand::Flush.name(), b"", b"100", b"ALL"],
        );
        run(&mut keyspace, &[InternalCommand::Gc.name(), b"", b"100"]);
        let before = libraries(&mut keyspace);
        assert_eq!(before.len(), 2);
        let dump = run(&mut keyspace, &[InternalCommand::Function.name(), b"DUMP"]);
        let start = dump.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        let dump = &dump[start..dump.len() - 2];
        let restore = |keyspace: &mut Keyspace, policy: &[u8]| {
            shown(&run(
                keyspace,
                &[InternalCommand::Function.name(), b"RESTORE", dump, policy],
            ))
        };
        assert_eq!(
            restore(&mut keyspace, b"append"),
            "-ERR Library a already exists"
        );
        assert_eq!(restore(&mut keyspace, b"replace"), "+OK");
        assert_eq!(function(&mut keyspace, &["FLUSH"]), "+OK");
        assert!(keyspace.records.is_empty());
        assert_eq!(restore(&mut keyspace, b"append"), "+OK");
        assert_eq!(restore(&mut keyspace, b"flush"), "+OK");
        assert_eq!(libraries(&mut keyspace), before);
        // What Redis 7.2.6 has dumped.
        let payload = b"\xf5\xc3@Y@a\x1f#!lua name=sums\x0aredis.register_f\x0eunction('add', \xe0\x00\x0f\x11keys, args) return`\x0c\x04[1] +\x80\x09\x062] end)\x0b\x00\xe0\xe6\x03\x93\xcf\x8cm\xe6";
        let restored = run(
            &mut keyspace,
            &[InternalCommand::Function.name(), b"RESTORE", payload],
        );
        assert_eq!(shown(&restored), "+OK");
        assert_eq!(call(&mut keyspace, "FCALL add 0 1 2"), ":3");
    }
}
