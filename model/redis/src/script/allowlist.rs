//! Lists every function that a script can reach, each with its bound.
//!
//! A function that is not here does not exist for scripts. [`apply`] removes it before the first script runs, and
//! `tests/hostile.rs` walks through all that a script can reach.
//!
//! The interpreter's functions are written in C, and nothing interrupts them. These are their bounds:
//! - Time: the [`LuaCallTimeBound`] of each. Work is [counted](work) before it is done, so the script can be given up or killed.
//! - Stack: the interpreter nests at most 200 calls in C. Only patterns, JSON and MessagePack nest below them, and each
//!   of these limits its depth. A script's [stack](super::coroutines) has room for all of that.
//! - Memory: the interpreter's [limit](super::limit_memory). What Rust builds for it has [one too](super::lua_function).

use super::interpreter::{WORK_PER_STEP, memory_max, spend_compiling, work};
use super::metering::{self, CostCheck, CostCheckResult, LuaStack};
use super::patterns;
use mlua::{Lua, Table, Value};

/// The mechanism that limits the time of one call.
#[derive(Clone, Copy)]
pub enum LuaCallTimeBound {
    /// It takes no longer than one instruction may, which copies or compares one string.
    Instruction,
    /// A check counts its work first, or refuses the call.
    Checked(CostCheck),
    /// As `Checked`, for a function that takes a text and a pattern.
    Search(CostCheck),
    /// It returns an iterator with the bound `Search`.
    Iterator(CostCheck),
    /// Each of its comparisons is counted.
    Sort,
    /// It is ours. The interpreter counts the instructions of `prelude.lua`, and functions in Rust count their work.
    Own,
}

use LuaCallTimeBound::{Checked as By, Instruction, Iterator, Own, Search, Sort};

/// The names of the functions of a library, by their bound. The library `_G` has the global functions.
#[rustfmt::skip]
pub const ALLOWED: &[(&str, LuaCallTimeBound, &str)] = &[
    ("_G", Instruction, "assert error getmetatable ipairs next rawequal select tonumber tostring type"),
    // `prelude.lua` puts functions of its own before these.
    ("_G", Instruction, "pairs pcall rawget rawset setmetatable xpcall"),
    ("_G", By(heap), "collectgarbage"),
    ("_G", By(loadstring), "loadstring"),
    ("_G", By(unpack), "unpack"),
    ("_G", Own, "gcinfo load"),
    ("coroutine", By(coroutine), "create wrap"),
    ("coroutine", Instruction, "resume running status yield"),
    ("math", Instruction, "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp ldexp log log10 max min"),
    ("math", Instruction, "mod modf pow rad sin sinh sqrt tan tanh"),
    ("math", Own, "random randomseed"),
    ("string", Instruction, "len sub"),
    ("string", By(byte), "byte"),
    ("string", By(bytes), "char format lower reverse upper"),
    ("string", By(heap), "dump"),
    ("string", By(rep), "rep"),
    ("string", Search(patterns::find), "find"),
    ("string", Search(patterns::first), "match"),
    ("string", Search(patterns::gsub), "gsub"),
    ("string", Iterator(patterns::next), "gfind gmatch"),
    ("table", Instruction, "getn setn"),
    ("table", By(concat), "concat"),
    ("table", By(insert), "insert"),
    ("table", By(remove), "remove"),
    ("table", Sort, "sort"),
    ("table", Own, "foreach foreachi maxn"),
    ("os", Own, "clock"),
    ("bit", Own, "arshift band bnot bor bswap bxor lshift rol ror rshift tobit tohex"),
    ("cjson", Own, "decode decode_invalid_numbers decode_max_depth encode encode_invalid_numbers encode_keep_buffer"),
    ("cjson", Own, "encode_max_depth encode_number_precision encode_sparse_array new"),
    ("cmsgpack", Own, "pack unpack unpack_limit unpack_one"),
    ("struct", Own, "pack size unpack"),
    ("redis", Own, "acl_check_cmd breakpoint call debug error_reply log pcall replicate_commands set_repl setresp"),
    ("redis", Own, "sha1hex status_reply"),
];

/// The interpreter's libraries.
const LIBRARIES: [&str; 5] = ["coroutine", "math", "string", "table", "_G"];

/// The work of moving or visiting one element of a table.
const ELEMENT: u64 = 2;
/// So many bytes of a string are one unit of work.
const BYTES_PER_WORK: usize = 4;
/// The most elements that one call moves. No table holds more, but one with gaps can have any length.
const MOVED_MAX: i64 = 1 << 24;

/// Leaves only the allowed functions in the interpreter's libraries, each behind its bound.
pub fn apply(lua: &Lua) -> mlua::Result<()> {
    for name in LIBRARIES {
        let library: Table = lua.globals().raw_get(name)?;
        let entries = library.pairs::<String, Value>();
        for (function, value) in entries.collect::<mlua::Result<Vec<_>>>()? {
            let Value::Function(raw) = value else {
                continue;
            };
            let bounded = match bound_of(name, &function) {
                None | Some(Own) => None,
                Some(Instruction) => Some(raw),
                Some(bound) => Some(metering::bind(lua, raw, bound)?),
            };
            library.raw_set(function, bounded)?;
        }
    }
    Ok(())
}

fn bound_of(library: &str, function: &str) -> Option<&'static LuaCallTimeBound> {
    let is_it = |(of, _, names): &&(&str, LuaCallTimeBound, &str)| {
        *of == library && names.split(' ').any(|name| name == function)
    };
    ALLOWED.iter().find(is_it).map(|(_, bound, _)| bound)
}

/// Counts the work of going through so many bytes. Beyond the interpreter's memory, a function fails by itself.
pub fn work_on(bytes: usize) {
    work((bytes.min(memory_max()) / BYTES_PER_WORK) as u64);
}

/// Goes through all that the interpreter holds, at most. That depends on earlier scripts, which a cost must not.
fn heap(_: &LuaStack) -> CostCheckResult {
    work(1_000 * WORK_PER_STEP);
    Ok(())
}

/// A coroutine counts its instructions from zero. So many short ones would else take no steps.
fn coroutine(_: &LuaStack) -> CostCheckResult {
    work(WORK_PER_STEP);
    Ok(())
}

fn loadstring(stack: &LuaStack) -> CostCheckResult {
    let text = stack.text(1).unwrap_or_default();
    spend_compiling(text).map(drop)
}

/// Goes through each argument once, and may print each as a number.
fn bytes(stack: &LuaStack) -> CostCheckResult {
    let texts = (1..=stack.count()).filter_map(|at| stack.text(at));
    work_on(texts.map(<[u8]>::len).sum());
    work(stack.count() as u64 * 4 * ELEMENT);
    Ok(())
}

fn byte(stack: &LuaStack) -> CostCheckResult {
    // The stack has room for 8,000 results.
    let length = stack.text(1).map_or(0, <[u8]>::len).min(8_000) as i64;
    let (first, last) = (stack.integer(2).unwrap_or(1), stack.integer(3));
    let results = match last {
        Some(last) if first >= 0 && last >= 0 => (last - first).clamp(0, length),
        Some(_) => length,
        None => 0,
    };
    work(results as u64);
    Ok(())
}

fn rep(stack: &LuaStack) -> CostCheckResult {
    let count = stack.int(2).unwrap_or(0).max(0) as usize;
    match stack.text(1).map(<[u8]>::len) {
        // It would loop all the same.
        Some(0) if count > 0 => stack.set_number(2, 0.0),
        length => work_on(count.saturating_mul(length.unwrap_or(1).max(BYTES_PER_WORK))),
    }
    Ok(())
}

fn unpack(stack: &LuaStack) -> CostCheckResult {
    let Some(length) = stack.length(1) else {
        return Ok(());
    };
    let first = stack.integer(2).unwrap_or(1);
    let last = stack.integer(3).unwrap_or(length);
    // The interpreter counts the results in 32 bits, and writes beyond its stack if that overflows.
    let fit = i32::try_from(first).and(i32::try_from(last)).is_ok();
    if !fit || last - first >= 1_000_000 {
        return Err(c"too many results to unpack");
    }
    work((last - first).clamp(0, 8_000) as u64);
    Ok(())
}

fn concat(stack: &LuaStack) -> CostCheckResult {
    let Some(length) = stack.length(1) else {
        return Ok(());
    };
    let separator = stack.text(2).map_or(0, <[u8]>::len);
    let (first, last) = (stack.int(3).unwrap_or(1), stack.int(4).unwrap_or(length));
    // It fails at the first gap.
    for bytes in (first..=last).map_while(|at| stack.element_bytes(1, at)) {
        work(ELEMENT);
        work_on(bytes + separator);
    }
    Ok(())
}

fn insert(stack: &LuaStack) -> CostCheckResult {
    // It writes past `__newindex`.
    if stack.is_read_only(1) {
        return Err(c"Attempt to modify a readonly table");
    }
    match stack.integer(2).filter(|_| stack.count() == 3) {
        Some(at) if !(-1_000..=i64::from(i32::MAX)).contains(&at) => {
            Err(c"bad argument #2 to 'insert' (position out of bounds)")
        }
        Some(at) => move_from(stack, at),
        None => Ok(()),
    }
}

fn remove(stack: &LuaStack) -> CostCheckResult {
    let at = stack.int(2).filter(|at| *at >= 1);
    at.map_or(Ok(()), |at| move_from(stack, at))
}

/// Moves each element from the index `at` to the table's length.
fn move_from(stack: &LuaStack, at: i64) -> CostCheckResult {
    let moved = (stack.length(1).unwrap_or(0) - at).max(0);
    if moved > MOVED_MAX {
        return Err(c"too many elements to move");
    }
    work(moved as u64 * ELEMENT);
    Ok(())
}
