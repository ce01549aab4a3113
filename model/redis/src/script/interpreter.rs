//! The Lua interpreter: one for each thread, which scripts use in turn, and one for each script that is suspended.
//!
//! Invariants:
//! - Nothing that a script has changed is left for the next one: it can't write to tables that outlast it.
//! - A script can be ended at any instruction ([`give_up`], [`abandon`]). It ends by unwinding, which Lua may turn into an
//!   error that the script catches. So the end is also noted. Such a script calls no further command, and its result is void.

use super::context::ScriptContext;
use super::coroutines::SPARES_MAX;
use super::cross_range::STEPS_BESIDE_OTHERS;
use super::kill::SlowScriptStart;
use super::lua_function::{LuaArguments, lift, native};
use super::{ScriptSource, allowlist, cjson, convert};
use crate::command_codec::RespVersion;
use crate::layout::keys::DatabaseSet;
use crate::reply::{self, ReplyWriter};
use crate::types::generic::sort;
use bytes::Bytes;
use mlua::{
    Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table,
    Value, VmState,
};
use rangekv_model::eval::{BYTES_PER_STEP, give_up, is_given_up};
use rangekv_model::memory::make;
use rangekv_model::time_budget::{self, EvaluationTimer};
use sha1::{Digest, Sha1};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The version of Redis whose scripts run here.
pub const VERSION: [u32; 3] = [8, 2, 0];
/// The version of Valkey whose scripts run here, too.
const VALKEY_VERSION: [u32; 3] = [9, 1, 0];

/// Most bytes of an interpreter; see [`limit_memory`].
static MEMORY_MAX: AtomicUsize = AtomicUsize::new(256 << 20);
/// An interpreter that holds more than this after a script is not kept.
const MEMORY_KEPT: usize = 16 << 20;
/// Compiled scripts that an interpreter keeps.
const SCRIPTS_MAX: usize = 1 << 10;

/// Most bytes of arguments that a script may give to all its commands together. Writes and messages are kept until it ends.
const PASSED_BYTES_MAX: usize = 256 << 20;
/// `redis.log` writes so many bytes, as in Redis.
const LOGGED_MAX: usize = 1024;

/// Instructions between two checks of the steps that are left. They count as one [step](rangekv_model::eval::Txn::with_steps).
const INSTRUCTIONS: u32 = 100;
/// So many units of [`work`] are one step. A unit takes about as long as an instruction.
pub const WORK_PER_STEP: u64 = INSTRUCTIONS as u64;
/// The clock is read once in so many steps, and after each [`INSTRUCTIONS`].
const STEPS_PER_CHECK: u64 = 16;
/// The time that `os.clock` counts for a step, in seconds.
const STEP_SECONDS: f64 = 5e-7;
/// So many bytes of a script's text cost one step.
const COMPILED_BYTES_PER_STEP: usize = 256;
/// The compiler takes n² steps for n words `elseif` or `break`. A script may have so many.
const JUMPS_MAX: usize = 10_000;
/// One instruction may copy or compare a whole string. So a script that has taken more memory than this is given up
/// while others wait for its thread, and runs again on a thread of its own.
const MEMORY_BESIDE_OTHERS: usize = 4 << 20;

/// The names that scripts and libraries have in their errors.
const SCRIPT: &str = "@user_script";
const LIBRARY: &str = "@user_function";

/// Steps that a library may take while it is loaded: half a second.
const LOADING_STEPS: u64 = 1_000_000;
/// The time that it may take, ns. Steps miss the cost of an instruction that goes through a large string.
const LOADING_NS: u64 = 5_000_000_000;

const LATE: &str = "ERR Error registering functions: ERR FUNCTION LOAD timeout";

/// The interface through which a script calls the server.
pub(super) trait ScriptHost {
    /// Carries out a command, and returns the reply in the protocol that the script has chosen.
    fn call(&mut self, args: Vec<Bytes>, protocol: RespVersion) -> Bytes;

    /// What the script may do.
    fn context(&mut self) -> &mut ScriptContext;
}

/// A function that a library has registered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisteredFunction {
    /// As it was typed. Callers may use other cases.
    pub name: String,
    /// What the library says about it.
    pub description: Option<Bytes>,
    /// A bit for each of [`FLAGS`].
    pub flags: u8,
}

type LoadedFunction = (RegisteredFunction, Function);

/// What functions can say about themselves. Only the first two matter here.
pub const FLAGS: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];
const NO_WRITES: u8 = 1;
const ALLOW_OOM: u8 = 2;

/// The settings of the running script, and the steps that it may still take.
#[derive(Default)]
struct ScriptRunState {
    steps: Cell<u64>,
    /// The units of [`work`] that it has done, with its instructions.
    worked: Cell<u64>,
    ending: Cell<Option<ScriptAbortReason>>,
    /// Runs while others wait for the thread. One instruction can take long.
    stopwatch: Cell<EvaluationTimer>,
    /// Steps that are left to load a library, and the [time](time_budget::now_ns) at which it is too late.
    loading: Cell<Option<(u64, u64)>>,
    /// See [`ScriptInput::slow`].
    slow: Cell<Option<SlowScriptStart>>,
    /// See [`ScriptInput::is_speculative`].
    is_speculative: Cell<bool>,
    resp3: Cell<bool>,
    /// State of the random numbers, 48 bits.
    random: Cell<u64>,
}

struct LuaInterpreter {
    lua: Lua,
    globals: Table,
    natives: Table,
    run: Function,
    load: Function,
    /// By their hashes, with the steps that their compilation costs.
    scripts: BTreeMap<[u8; 20], (Function, u64)>,
    now: Rc<ScriptRunState>,
    json: Rc<Cell<cjson::CjsonSettings>>,
}

/// The outcome of a script.
pub enum ScriptOutcome {
    /// The reply to the client.
    Replied(Bytes),
    /// Somebody has [abandoned](abandon) it.
    Abandoned,
    /// `SCRIPT KILL`.
    Killed,
}

/// Why a script must end, unless it is [given up](give_up). This is also the payload of its unwinding.
#[derive(Clone, Copy)]
enum ScriptAbortReason {
    Abandoned,
    Killed,
    /// A library takes too long to load.
    Late,
}

/// Bounds the memory of each interpreter that is made from now on. A process calls this before it runs scripts.
pub fn limit_memory(bytes: usize) {
    MEMORY_MAX.store(bytes, Ordering::Relaxed);
}

/// The most bytes of an interpreter. A frontend keeps no more of scripts' texts, or of tracked keys.
pub fn memory_max() -> usize {
    MEMORY_MAX.load(Ordering::Relaxed)
}

/// Ends the running script, from within [`ScriptHost::call`].
pub fn abandon() -> ! {
    NOW.with(Rc::clone).end(ScriptAbortReason::Abandoned)
}

thread_local! {
    static IDLE: RefCell<Vec<LuaInterpreter>> = const { RefCell::new(Vec::new()) };
    static NOW: Rc<ScriptRunState> = Rc::default();
}

/// Counts steps of work that the running script has done or is about to do. Functions that the interpreter can't
/// interrupt call it. Ends the script if it has taken too many, or is killed.
pub fn spend(steps: u64) {
    // No reference is kept: this may unwind.
    NOW.with(Rc::clone).spend(steps);
}

/// As [`spend`], for work that may be less than a step.
pub fn work(units: u64) {
    let steps = NOW.with(|now| {
        let before = now.worked.replace(now.worked.get().saturating_add(units));
        now.worked.get() / WORK_PER_STEP - before / WORK_PER_STEP
    });
    if steps > 0 {
        spend(steps);
    }
}

/// Spends the steps that the compiler takes for `text`, and returns them. The error says why it is not compiled.
pub fn spend_compiling(text: &[u8]) -> Result<u64, &'static CStr> {
    let reading = (text.len() / COMPILED_BYTES_PER_STEP) as u64;
    spend(reading);
    let count = |word| memchr::memmem::find_iter(text, word).count();
    let jumps = count("elseif") + count("break");
    if jumps > JUMPS_MAX {
        return Err(c"a script may have 10000 of the words elseif and break");
    }
    let linking = (jumps * jumps) as u64 / (4 * WORK_PER_STEP);
    spend(linking);
    Ok(reading + linking)
}

/// Gives the running script so many steps from now on.
pub fn allow(steps: u64) {
    NOW.with(|now| {
        now.steps.set(steps);
        now.stopwatch.take();
    });
}

/// Lets other scripts use this thread during `pause`, from within [`ScriptHost::call`].
pub fn wait<T>(pause: impl FnOnce() -> T) -> T {
    let now = NOW.with(Rc::clone);
    let (steps, resp3, random) = (now.steps.get(), now.resp3.get(), now.random.get());
    let (slow, worked) = (now.slow.get(), now.worked.get());
    let is_speculative = now.is_speculative.get();
    let result = pause();
    now.begin(steps, slow);
    now.is_speculative.set(is_speculative);
    now.worked.set(worked);
    now.resp3.set(resp3);
    now.random.set(random);
    result
}

/// The script or function to run.
#[derive(Clone, Copy)]
pub struct ScriptCode<'a> {
    pub source: &'a ScriptSource,
    /// The function of a library; `None` for a script.
    pub function: Option<&'a str>,
    /// The client allows no function that may write.
    pub is_read_only: bool,
}

/// The inputs of a script, and the format of its reply.
pub struct ScriptInput<'a> {
    pub keys: &'a [Bytes],
    pub args: &'a [Bytes],
    /// An empty reply in the client's protocol.
    pub reply: ReplyWriter,
    /// Steps that the script may take before the evaluation is [given up](give_up).
    pub steps: u64,
    /// Since when `SCRIPT KILL` ends the script; `None` = it is short, and is left alone.
    pub slow: Option<SlowScriptStart>,
    pub seed: u64,
    /// Its replies may be predictions. It is [given up](give_up) before it writes to the node's log.
    pub is_speculative: bool,
}

/// Runs a script or function on this thread's interpreter.
pub(super) fn run(
    code: ScriptCode<'_>,
    start: ScriptInput<'_>,
    host: &mut dyn ScriptHost,
) -> ScriptOutcome {
    let mut interpreter = match LuaInterpreter::take() {
        Ok(interpreter) => interpreter,
        Err(reply) => return ScriptOutcome::Replied(reply),
    };
    let ran = to_its_end(|| interpreter.run(code, start, host));
    if interpreter.lua.used_memory() < MEMORY_KEPT {
        interpreter.put_back();
    }
    match ran.unwrap_or_else(|payload| resume_unwind(payload)) {
        Ok(Ok(reply) | Err(ScriptFailure(reply))) => ScriptOutcome::Replied(reply),
        Err(ScriptAbortReason::Abandoned) => ScriptOutcome::Abandoned,
        Err(ScriptAbortReason::Killed) => ScriptOutcome::Killed,
        Err(ScriptAbortReason::Late) => ScriptOutcome::Replied(reply::error(LATE)),
    }
}

/// Runs Lua. What ends it early counts even if the script has caught that. The outer error is an unwinding to be resumed.
fn to_its_end<T>(
    lua: impl FnOnce() -> T,
) -> Result<Result<T, ScriptAbortReason>, Box<dyn Any + Send>> {
    let ran = catch_unwind(AssertUnwindSafe(|| {
        let result = lua();
        NOW.with(Rc::clone).stay_ended();
        result
    }));
    match ran {
        Ok(result) => Ok(Ok(result)),
        Err(payload) => payload
            .downcast::<ScriptAbortReason>()
            .map(|ending| Err(*ending)),
    }
}

/// Checks that a script can be compiled. The error is the reply to the client.
pub fn compile(source: &ScriptSource) -> Result<(), Bytes> {
    let mut interpreter = LuaInterpreter::take()?;
    interpreter.now.begin(u64::MAX, None);
    let compiled = interpreter.compile(source);
    interpreter.put_back();
    compiled.map(drop)
}

/// Loads a library; returns the functions that it registers. The error is the reply to the client. `steps` are as in
/// [`ScriptInput`].
pub fn load(source: &ScriptSource, steps: u64) -> Result<Vec<RegisteredFunction>, Bytes> {
    let mut interpreter = LuaInterpreter::take()?;
    let loaded = to_its_end(|| {
        interpreter.begin(steps, None)?;
        interpreter.load(source)
    });
    interpreter.now.loading.set(None);
    interpreter.put_back();
    match loaded.unwrap_or_else(|payload| resume_unwind(payload)) {
        Ok(Ok(loaded)) => Ok(loaded.into_iter().map(|(function, _)| function).collect()),
        Ok(Err(ScriptFailure(reply))) => Err(reply),
        // Nothing abandons or kills it.
        Err(_) => Err(reply::error(LATE)),
    }
}

impl ScriptRunState {
    fn end(&self, ending: ScriptAbortReason) -> ! {
        self.ending.set(Some(ending));
        resume_unwind(Box::new(ending))
    }

    /// Ends a script again that has caught its end.
    fn stay_ended(&self) {
        if is_given_up() {
            give_up();
        }
        if let Some(ending) = self.ending.get() {
            self.end(ending);
        }
    }

    fn spend(&self, steps: u64) {
        self.stay_ended();
        if self.slow.get().is_some_and(SlowScriptStart::is_killed) {
            self.end(ScriptAbortReason::Killed);
        }
        if let Some((left, until_ns)) = self.loading.get() {
            let left = left.checked_sub(steps);
            self.loading.set(left.map(|left| (left, until_ns)));
            if left.is_none() || time_budget::now_ns() > until_ns {
                self.end(ScriptAbortReason::Late);
            }
        }
        let Some(left) = self.steps.get().checked_sub(steps) else {
            give_up();
        };
        let passes_mark = self.steps.replace(left) / STEPS_PER_CHECK != left / STEPS_PER_CHECK;
        if passes_mark && left <= STEPS_BESIDE_OTHERS {
            self.stopwatch.set(self.stopwatch.get().check());
        } else if passes_mark {
            rangekv_model::memory::checkpoint();
        }
    }

    fn begin(&self, steps: u64, slow: Option<SlowScriptStart>) {
        self.steps.set(steps);
        self.worked.set(0);
        self.ending.set(None);
        self.stopwatch.take();
        self.loading.set(None);
        self.slow.set(slow);
        self.is_speculative.set(false);
        self.resp3.set(false);
    }
}

/// The reply to the client if a script can't be started, or the interpreter fails.
struct ScriptFailure(Bytes);

impl From<mlua::Error> for ScriptFailure {
    fn from(error: mlua::Error) -> Self {
        ScriptFailure(failed(&error))
    }
}

/// The reply when the interpreter itself fails, as when memory is used up.
fn failed(error: &mlua::Error) -> Bytes {
    let text = error.to_string();
    reply::error(&format!("ERR Error running script: {}", first_line(&text)))
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

impl LuaInterpreter {
    fn new() -> mlua::Result<LuaInterpreter> {
        let libraries = StdLib::MATH | StdLib::STRING | StdLib::TABLE;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(false))?;
        lua.set_memory_limit(memory_max())?;
        let (now, json) = (NOW.with(Rc::clone), Rc::default());
        let natives = natives(&lua, &now, &json)?;
        allowlist::apply(&lua)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=redis");
        let parts = (natives.clone(), lift(&lua)?, Value::NULL);
        let (globals, run, load) = prelude.call::<(Table, Function, Function)>(parts)?;
        // What scripts load at run time sees the same globals as they do.
        lua.set_globals(globals.raw_get("_G")?)?;
        Ok(LuaInterpreter {
            lua,
            globals,
            natives,
            run,
            load,
            scripts: BTreeMap::new(),
            now,
            json,
        })
    }

    /// An idle interpreter of this thread, or a new one. The error is the reply to the client.
    fn take() -> Result<LuaInterpreter, Bytes> {
        let idle = IDLE.with_borrow_mut(Vec::pop);
        idle.map_or_else(|| LuaInterpreter::new().map_err(|error| failed(&error)), Ok)
    }

    /// Keeps the interpreter for the next script. Of those beside the first, only small ones are kept.
    fn put_back(self) {
        let is_small = self.lua.used_memory() < MEMORY_KEPT / SPARES_MAX * 2;
        IDLE.with_borrow_mut(|idle| {
            if idle.is_empty() || is_small && idle.len() <= SPARES_MAX {
                idle.push(self);
            }
        });
    }

    /// Begins to count steps and instructions. What a script costs must not depend on the scripts before it, so Lua's own
    /// count begins anew as well.
    fn begin(&self, steps: u64, slow: Option<SlowScriptStart>) -> mlua::Result<()> {
        self.now.begin(steps, slow);
        let hook = HookTriggers::new().every_nth_instruction(INSTRUCTIONS);
        let meter = self.now.clone();
        let most = Cell::new(self.lua.used_memory());
        let large = most.get() + MEMORY_BESIDE_OTHERS;
        self.lua.set_global_hook(hook, move |lua, _| {
            work(WORK_PER_STEP);
            let used = lua.used_memory();
            if meter.steps.get() <= STEPS_BESIDE_OTHERS {
                if used > large {
                    give_up();
                }
                meter.stopwatch.set(meter.stopwatch.get().check());
            }
            make(used.saturating_sub(most.replace(used.max(most.get()))));
            Ok(VmState::Continue)
        })
    }

    fn compile(&mut self, source: &ScriptSource) -> Result<Function, Bytes> {
        // A script costs the same whether it was compiled before or not.
        if let Some((script, steps)) = self.scripts.get(&source.sha1) {
            spend(*steps);
            return Ok(script.clone());
        }
        let (name, what) = if source.library.is_some() {
            (LIBRARY, "function")
        } else {
            (SCRIPT, "script (new function)")
        };
        let refuse =
            |why: &str| reply::error(&format!("ERR Error compiling {what}: {}", first_line(why)));
        let steps = spend_compiling(source.code()).map_err(|why| refuse(&why.to_string_lossy()))?;
        let chunk = self.lua.load(source.code()).set_name(name);
        let chunk = chunk.set_mode(mlua::chunk::ChunkMode::Text);
        let script = chunk.into_function().map_err(|error| match error {
            mlua::Error::SyntaxError { message, .. } => refuse(&message),
            other => refuse(&other.to_string()),
        })?;
        if self.scripts.len() == SCRIPTS_MAX {
            self.scripts.clear();
        }
        self.scripts.insert(source.sha1, (script.clone(), steps));
        Ok(script)
    }

    /// Loads a library: what its functions are, and the functions.
    fn load(&mut self, source: &ScriptSource) -> Result<Vec<LoadedFunction>, ScriptFailure> {
        let library = self.compile(source).map_err(ScriptFailure)?;
        let until_ns = time_budget::now_ns() + LOADING_NS;
        self.now.loading.set(Some((LOADING_STEPS, until_ns)));
        let (ok, value) = self.load.call::<(bool, Value)>(library)?;
        self.now.loading.set(None);
        let Some(found) = value.as_table().filter(|_| ok) else {
            let why = error_text(&value, None)?;
            let text = format!("ERR Error registering functions: {why}");
            return Err(ScriptFailure(reply::error(&text)));
        };
        let functions = found.sequence_values::<Table>().map(|function| {
            let function = function?;
            let flags: Table = function.raw_get("flags")?;
            let description: Option<LuaString> = function.raw_get("description")?;
            let has = |(at, flag): (usize, &&str)| -> mlua::Result<u8> {
                Ok(u8::from(flags.raw_get::<bool>(*flag)?) << at)
            };
            let flags = FLAGS.iter().enumerate().map(has);
            // Any number of functions may share one text in Lua.
            let name: LuaString = function.raw_get("name")?;
            let texts = description.iter().chain([&name]);
            rangekv_model::memory::make(texts.map(|text| text.as_bytes().len()).sum());
            let registered = RegisteredFunction {
                name: name.to_str()?.to_owned(),
                description: description.map(|text| Bytes::copy_from_slice(&text.as_bytes())),
                flags: flags.sum::<mlua::Result<u8>>()?,
            };
            Ok((registered, function.raw_get("callback")?))
        });
        Ok(functions.collect::<mlua::Result<_>>()?)
    }

    /// The function that a client calls.
    fn function(
        &mut self,
        code: ScriptCode<'_>,
        name: &str,
        host: &mut dyn ScriptHost,
    ) -> Result<Function, ScriptFailure> {
        let loaded = self.load(code.source)?;
        let is_it = |(function, _): &LoadedFunction| function.name.eq_ignore_ascii_case(name);
        let Some((function, callback)) = loaded.into_iter().find(is_it) else {
            return Err(ScriptFailure(reply::error("ERR Function not found")));
        };
        if function.flags & ALLOW_OOM != 0 {
            host.context().full = DatabaseSet::NONE;
        }
        if function.flags & NO_WRITES != 0 {
            host.context().is_read_only = true;
        } else if code.is_read_only {
            let error = "ERR Can not execute a script with write flag using *_ro command.";
            return Err(ScriptFailure(reply::error(error)));
        }
        Ok(callback)
    }

    fn run(
        &mut self,
        code: ScriptCode<'_>,
        start: ScriptInput<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<Bytes, ScriptFailure> {
        self.begin(start.steps, start.slow)?;
        self.now.is_speculative.set(start.is_speculative);
        let script = match code.function {
            None => self.compile(code.source).map_err(ScriptFailure)?,
            Some(name) => self.function(code, name, host)?,
        };
        let LuaInterpreter { lua, now, .. } = &*self;
        let strings = |all: &[Bytes]| -> mlua::Result<Table> {
            let bytes = all.iter().map(Bytes::len).sum::<usize>();
            spend((all.len() / 4 + bytes / BYTES_PER_STEP) as u64);
            // One by one: Rust can hold only about 8,000 strings of Lua at a time.
            let table = lua.create_table_with_capacity(all.len(), 0)?;
            for (at, text) in (1..).zip(all) {
                table.raw_seti(at, lua.create_string(text)?)?;
            }
            Ok(table)
        };
        let (keys, args) = (strings(start.keys)?, strings(start.args)?);
        // Functions get them as arguments.
        let arguments_of = match code.function {
            None => {
                self.globals.raw_set("KEYS", keys)?;
                self.globals.raw_set("ARGV", args)?;
                MultiValue::new()
            }
            Some(_) => {
                self.globals.raw_set("KEYS", Value::Nil)?;
                self.globals.raw_set("ARGV", Value::Nil)?;
                (keys, args).into_lua_multi(lua)?
            }
        };
        self.json.set(cjson::CjsonSettings::default());
        now.random.set(start.seed >> 16);
        let host = RefCell::new(host);
        let mut reply = start.reply;
        let bytes_left = Cell::new(PASSED_BYTES_MAX);
        lua.scope(|scope| {
            let call = scope.create_function(|lua, args: MultiValue| {
                now.stay_ended();
                let mut host = host.borrow_mut();
                let reply = match all_arguments(&args, &self.natives, &bytes_left)? {
                    Ok(args) => call(&mut **host, args, now.resp3.get()),
                    Err(why) => reply::error(why),
                };
                let is_error = reply::parse::is_error(&reply);
                Ok((is_error, convert::to_lua(lua, &reply)?))
            })?;
            self.natives.raw_set("call", call)?;
            let allows = scope.create_function(|_, args: MultiValue| {
                let unknown = "Invalid command passed to redis.acl_check_cmd()";
                let args =
                    arguments(&args, &bytes_left).map_err(|why| why.trim_start_matches("ERR "));
                let mut host = host.borrow_mut();
                let allows = args.and_then(|args| host.context().allows(&args).ok_or(unknown));
                Ok((allows.ok(), allows.err()))
            })?;
            self.natives.raw_set("allows", allows)?;
            let (ok, value) = self.run.call::<(bool, Value)>((script, arguments_of))?;
            if ok {
                return convert::write(&value, now.resp3.get(), &mut reply);
            }
            let title = match code.function {
                Some(name) => name.to_owned(),
                None => code.source.name(),
            };
            reply.error(&error_text(&value, Some(&title))?);
            Ok(())
        })?;
        Ok(reply.finish())
    }
}

/// Carries out a command of a script, which sees no set in a random order.
fn call(host: &mut dyn ScriptHost, args: Vec<Bytes>, resp3: bool) -> Bytes {
    let protocol = if resp3 {
        RespVersion::Resp3
    } else {
        RespVersion::Resp2
    };
    if let Some(sorted) = sort::of_open_order(&args) {
        let kind = vec![Bytes::from_static(b"TYPE"), args[1].clone()];
        if &host.call(kind, protocol)[..] == b"+set\r\n" {
            return host.call(sorted, protocol);
        }
    }
    host.call(args, protocol)
}

/// As [`arguments`], also if `prelude.lua` has put them into a table because they are many.
fn all_arguments(
    args: &MultiValue,
    natives: &Table,
    bytes_left: &Cell<usize>,
) -> mlua::Result<Result<Vec<Bytes>, &'static str>> {
    let is_mark = |value: &Value| value.to_pointer() == natives.to_pointer();
    let all = args.get(1).and_then(Value::as_table);
    let count = args.get(2).and_then(Value::as_usize);
    let Some((all, count)) = all.zip(count).filter(|_| is_mark(&args[0])) else {
        return Ok(arguments(args, bytes_left));
    };
    let mut texts = Vec::with_capacity(count);
    for first in (1..=count).step_by(1_000) {
        let some = (first..=count.min(first + 999)).map(|at| all.raw_get::<Value>(at));
        match arguments(&some.collect::<mlua::Result<MultiValue>>()?, bytes_left) {
            Ok(some) => texts.extend(some),
            Err(why) => return Ok(Err(why)),
        }
    }
    Ok(Ok(texts))
}

/// The arguments of `redis.call`. Their bytes are taken from `bytes_left`.
fn arguments(args: &MultiValue, bytes_left: &Cell<usize>) -> Result<Vec<Bytes>, &'static str> {
    if args.is_empty() {
        return Err("ERR Please specify at least one argument for this redis lib call");
    }
    let texts = args.iter().filter_map(Value::as_string);
    let bytes: usize = texts.map(|text| text.as_bytes().len()).sum();
    let left = bytes_left.get().checked_sub(bytes);
    bytes_left.set(left.ok_or("ERR a script may give 256 MiB of arguments to its commands")?);
    spend((bytes / BYTES_PER_STEP) as u64);
    make(bytes + args.len() * size_of::<Bytes>());
    let text = |value: &Value| match value {
        Value::String(text) => Ok(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Ok(number.to_string().into()),
        Value::Number(number) => Ok(crate::float::text(*number).into()),
        _ => Err("ERR Lua redis lib command arguments must be strings or integers"),
    };
    args.iter().map(text).collect()
}

/// The error that ends a script, with the place where it was raised if the script has a title.
fn error_text(error: &Value, title: Option<&str>) -> mlua::Result<String> {
    let Value::Table(error) = error else {
        return Ok(format!("ERR {}", first_line(&error.to_string()?)));
    };
    let text = match error.raw_get::<Value>("err")? {
        Value::String(text) => text.to_string_lossy(),
        _ => "ERR unknown error".into(),
    };
    let file: Option<String> = error.raw_get("source")?;
    let line: Option<i64> = error.raw_get("line")?;
    Ok(match (title, file, line) {
        (Some(title), Some(file), Some(line)) => {
            format!("{text} script: {title}, on {file}:{line}.")
        }
        _ => text,
    })
}

/// What `prelude.lua` needs of Rust.
fn natives(
    lua: &Lua,
    now: &Rc<ScriptRunState>,
    json: &Rc<Cell<cjson::CjsonSettings>>,
) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    for (server, [major, minor, patch]) in [("redis", VERSION), ("valkey", VALKEY_VERSION)] {
        let text = format!("{major}.{minor}.{patch}");
        let number = major << 16 | minor << 8 | patch;
        natives.raw_set(format!("{server}_version"), text)?;
        natives.raw_set(format!("{server}_version_number"), number)?;
    }
    natives.raw_set("bit", super::bits::library(lua)?)?;
    natives.raw_set("cjson", super::cjson::library(lua, json)?)?;
    natives.raw_set("cmsgpack", super::msgpack::library(lua)?)?;
    natives.raw_set("struct", super::struct_pack::library(lua)?)?;
    natives.raw_set("setfenv", lua.globals().raw_get::<Function>("setfenv")?)?;
    natives.raw_set("blame", lua.create_function(blame)?)?;
    let sha1hex = |lua: &Lua, text: Value| {
        let text = lua.coerce_string(text)?;
        let text = text.as_ref().map(LuaString::as_bytes);
        let text = text.as_deref().unwrap_or_default();
        allowlist::work_on(text.len());
        Ok(hexadecimal(&Sha1::digest(text).into()))
    };
    natives.raw_set("sha1hex", lua.create_function(sha1hex)?)?;
    let of = now.clone();
    let stay_ended = move |_: &Lua, (): ()| {
        of.stay_ended();
        Ok(())
    };
    natives.raw_set("stay_ended", lua.create_function(stay_ended)?)?;
    // A script's result must not depend on a real clock.
    let of = now.clone();
    let clock = move |_: &Lua, (): ()| Ok((of.worked.get() / WORK_PER_STEP) as f64 * STEP_SECONDS);
    natives.raw_set("clock", lua.create_function(clock)?)?;
    let error_text = |lua: &Lua, text: LuaString| {
        let text = text.as_bytes();
        allowlist::work_on(text.len());
        let text = text.strip_prefix(b"-").unwrap_or(&text);
        // An error begins with a code, and has at least one more word.
        if text.contains(&b' ') {
            lua.create_string(text)
        } else {
            lua.create_string([b"ERR ", text].concat())
        }
    };
    natives.raw_set("error_text", lua.create_function(error_text)?)?;
    let of = now.clone();
    let log = move |_: &Lua, (level, text): (f64, LuaString)| {
        let is_written = level >= 2.0 || tracing::enabled!(tracing::Level::DEBUG);
        if is_written && of.is_speculative.get() {
            give_up();
        }
        let text = text.as_bytes();
        let text = String::from_utf8_lossy(&text[..text.len().min(LOGGED_MAX)]);
        // A line end would let a script write what looks like a line of the node.
        let text = text.replace(char::is_control, " ");
        match level as i64 {
            3 => tracing::warn!(name: "script", "script: {text}"),
            2 => tracing::info!(name: "script", "script: {text}"),
            _ => tracing::debug!(name: "script", "script: {text}"),
        }
        Ok(())
    };
    natives.raw_set("log", lua.create_function(log)?)?;
    let set = now.clone();
    let setresp = move |_: &Lua, version: i64| {
        set.resp3.set(version == 3);
        Ok(())
    };
    natives.raw_set("setresp", lua.create_function(setresp)?)?;
    let set = now.clone();
    let seed = move |lua: &Lua, args: LuaArguments<'_>| {
        let seed = args.number(lua, 0)? as i64 as u32;
        set.random.set(u64::from(seed) << 16 | 0x330e);
        Ok(Value::Nil)
    };
    natives.raw_set("randomseed", native(lua, "randomseed", seed)?)?;
    let set = now.clone();
    let random = move |_: &Lua, (): ()| {
        // The generator of POSIX's `lrand48`, as in Redis.
        let next = set.random.get().wrapping_mul(0x5_deec_e66d);
        let next = next.wrapping_add(11) & ((1 << 48) - 1);
        set.random.set(next);
        let most = f64::from(i32::MAX);
        Ok((next >> 17) as f64 % most / most)
    };
    natives.raw_set("random", lua.create_function(random)?)?;
    Ok(natives)
}

/// Adds the place of the innermost function of the script to an error.
fn blame(lua: &Lua, error: Value) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    match error {
        // The script's table may be a library, which outlasts the script.
        Value::Table(raised) => table.raw_set("err", raised.raw_get::<Value>("err")?)?,
        other => {
            let text = match lua.coerce_string(other.clone())? {
                Some(text) => text.to_string_lossy(),
                None => first_line(&other.to_string()?).to_owned(),
            };
            table.raw_set("err", format!("ERR {text}"))?;
        }
    }
    let is_ours = |source: &String| source == SCRIPT || source == LIBRARY;
    for level in 0..100 {
        let place = lua.inspect_stack(level, |debug| {
            let source = debug.source().source.map(|source| source.into_owned());
            (source, debug.current_line())
        });
        let Some((source, line)) = place else { break };
        if let (Some(source), Some(line)) = (source.filter(is_ours), line) {
            table.raw_set("source", source)?;
            table.raw_set("line", line)?;
            break;
        }
    }
    Ok(table)
}

/// The digits of a hash, as scripts and clients write it.
pub fn hexadecimal(hash: &[u8; 20]) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}
