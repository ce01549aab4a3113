//! Replies as values of Lua, and values of Lua as replies, in the ways of Redis 7.4.

use super::interpreter::spend;
use crate::reply::ReplyWriter;
use mlua::{Lua, Table, Value};
use rangekv_model::eval::BYTES_PER_STEP;

/// Arrays within more arrays than this are refused. Whoever parses a reply has a limit, too.
const NESTING_MAX: usize = 60;
/// Most bytes of a reply. A small table can stand for a huge reply: it may hold one string, or itself, many times.
const REPLY_BYTES_MAX: usize = crate::reply::BYTES_MAX;
/// So many elements of a reply count as one step.
const ELEMENTS_PER_STEP: usize = 16;

/// The value that a script gets for a reply. The reply comes from this crate, in either protocol.
pub fn to_lua(lua: &Lua, reply: &[u8]) -> mlua::Result<Value> {
    let mut rest = reply;
    read(lua, &mut rest)
}

/// Takes a line off `rest`, without its type and its end.
fn line<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let end = memchr::memchr(b'\r', rest).expect("a reply of this crate has whole lines");
    let line = &rest[1..end];
    *rest = &rest[end + 2..];
    line
}

fn number(line: &[u8]) -> i64 {
    let number = crate::number::parse_int(line);
    number.expect("a reply of this crate has valid numbers")
}

/// Takes the content of a string off `rest`.
fn content<'a>(rest: &mut &'a [u8], length: i64) -> &'a [u8] {
    let (content, after) = rest.split_at(length as usize);
    *rest = &after[2..];
    content
}

fn table_of(lua: &Lua, name: &str, value: impl mlua::IntoLua) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

fn read(lua: &Lua, rest: &mut &[u8]) -> mlua::Result<Value> {
    let kind = rest[0];
    let line = line(rest);
    let text = |text: &[u8]| lua.create_string(text);
    Ok(match kind {
        b':' => Value::Integer(number(line)),
        b'$' => match number(line) {
            -1 => Value::Boolean(false),
            length => Value::String(text(content(rest, length))?),
        },
        b'+' => table_of(lua, "ok", text(line)?)?,
        b'-' => table_of(lua, "err", text(line)?)?,
        b'*' => match number(line) {
            -1 => Value::Boolean(false),
            length => Value::Table(array(lua, rest, length)?),
        },
        b'_' => Value::Nil,
        b'#' => Value::Boolean(line == b"t"),
        b',' => {
            let number = std::str::from_utf8(line).ok();
            let number = number.and_then(|text| text.parse::<f64>().ok());
            table_of(lua, "double", number.unwrap_or(f64::NAN))?
        }
        b'(' => table_of(lua, "big_number", text(line)?)?,
        b'%' => {
            let map = lua.create_table()?;
            for _ in 0..number(line) {
                let key = read(lua, rest)?;
                map.raw_set(key, read(lua, rest)?)?;
            }
            table_of(lua, "map", map)?
        }
        b'~' => {
            let set = lua.create_table()?;
            for _ in 0..number(line) {
                set.raw_set(read(lua, rest)?, true)?;
            }
            table_of(lua, "set", set)?
        }
        b'=' => {
            let content = content(rest, number(line));
            let verbatim = lua.create_table()?;
            verbatim.raw_set("format", text(&content[..3])?)?;
            verbatim.raw_set("string", text(&content[4..])?)?;
            table_of(lua, "verbatim_string", verbatim)?
        }
        other => unreachable!("a reply of the type {:?}", other as char),
    })
}

fn array(lua: &Lua, rest: &mut &[u8], length: i64) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(length as usize, 0)?;
    for at in 1..=length {
        table.raw_set(at, read(lua, rest)?)?;
    }
    Ok(table)
}

/// Writes what a script returns. `resp3`: the script has chosen RESP3 for itself.
///
/// Elements are taken one by one, because Rust can hold only about 8,000 strings and tables of Lua at a time.
pub fn write(value: &Value, resp3: bool, reply: &mut ReplyWriter) -> mlua::Result<()> {
    write_at(value, resp3, 0, reply)
}

/// Counts the work of writing `bytes` more, and fails if the reply would be too long with them.
fn reserve(reply: &ReplyWriter, bytes: usize) -> mlua::Result<()> {
    if reply.written() + bytes > REPLY_BYTES_MAX {
        let why = "the reply would have more than 200 MiB";
        return Err(mlua::Error::external(why));
    }
    if bytes >= BYTES_PER_STEP {
        spend((bytes / BYTES_PER_STEP) as u64);
    }
    Ok(())
}

/// Counts the work of going through `elements`, and returns their number.
fn counted(elements: usize) -> usize {
    spend((elements / ELEMENTS_PER_STEP) as u64);
    elements
}

fn write_at(value: &Value, resp3: bool, depth: usize, reply: &mut ReplyWriter) -> mlua::Result<()> {
    let text = value.as_string();
    reserve(reply, text.map_or(0, |text| text.as_bytes().len()))?;
    match value {
        Value::String(text) => drop(reply.bulk(&text.as_bytes())),
        Value::Boolean(is) if resp3 => drop(reply.boolean(*is)),
        Value::Boolean(true) => drop(reply.int(1)),
        Value::Integer(number) => drop(reply.int(*number)),
        Value::Number(number) => drop(reply.int(truncated(*number))),
        Value::Table(_) if depth == NESTING_MAX => drop(reply.error("ERR reached lua stack limit")),
        Value::Table(table) => {
            spend(1);
            let before = reply.written();
            if write_special(table, reply)? {
                spend(((reply.written() - before) / BYTES_PER_STEP) as u64);
            } else {
                write_table(table, resp3, depth + 1, reply)?;
            }
        }
        _ => drop(reply.nil()),
    }
    Ok(())
}

/// A number without its fraction. As in C on the usual machines, numbers that don't fit become the least integer.
fn truncated(number: f64) -> i64 {
    if (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number) {
        number as i64
    } else {
        i64::MIN
    }
}

/// Writes a table that stands for an error, a status or a single value of RESP3. Returns whether it is such a table.
fn write_special(table: &Table, reply: &mut ReplyWriter) -> mlua::Result<bool> {
    if let Value::String(text) = table.raw_get("err")? {
        reply.error(&text.to_string_lossy());
        return Ok(true);
    }
    if let Value::String(text) = table.raw_get("ok")? {
        reply.simple(&text.to_string_lossy().replace(['\r', '\n'], " "));
        return Ok(true);
    }
    let double = match table.raw_get("double")? {
        Value::Number(number) => Some(number),
        Value::Integer(number) => Some(number as f64),
        _ => None,
    };
    if let Some(number) = double {
        reply.double(number);
        return Ok(true);
    }
    if let Value::String(number) = table.raw_get("big_number")? {
        reply.big_number(&number.to_string_lossy().replace(['\r', '\n'], " "));
        return Ok(true);
    }
    if let Value::Table(verbatim) = table.raw_get("verbatim_string")? {
        let text = verbatim.raw_get::<Value>("string")?;
        let format = verbatim.raw_get::<Value>("format")?;
        if let (Value::String(text), Value::String(format)) = (text, format) {
            let mut three = [b' '; 3];
            for (to, from) in three.iter_mut().zip(format.as_bytes().iter()) {
                *to = *from;
            }
            reply.verbatim(&three, &text.as_bytes());
            return Ok(true);
        }
    }
    Ok(false)
}

/// Writes a map, a set or an array.
fn write_table(
    table: &Table,
    resp3: bool,
    depth: usize,
    reply: &mut ReplyWriter,
) -> mlua::Result<()> {
    let size = |table: &Table| {
        let mut pairs = table.pairs::<Value, Value>();
        let size = pairs.try_fold(0, |size, pair| pair.map(|_| size + 1));
        size.map(counted)
    };
    if let Value::Table(map) = table.raw_get("map")? {
        reply.map(size(&map)?);
        for pair in map.pairs::<Value, Value>() {
            let (key, value) = pair?;
            write_at(&key, resp3, depth, reply)?;
            write_at(&value, resp3, depth, reply)?;
        }
        return Ok(());
    }
    if let Value::Table(set) = table.raw_get("set")? {
        reply.set(size(&set)?);
        for pair in set.pairs::<Value, Value>() {
            write_at(&pair?.0, resp3, depth, reply)?;
        }
        return Ok(());
    }
    let mut length = 0;
    while !table.raw_get::<Value>(length + 1)?.is_nil() {
        length += 1;
    }
    reply.array(counted(length));
    for at in 1..=length {
        write_at(&table.raw_get(at)?, resp3, depth, reply)?;
    }
    Ok(())
}
