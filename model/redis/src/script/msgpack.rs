//! The library `cmsgpack`, as lua-cmsgpack 0.4.0 in Redis: MessagePack, with each number in the fewest bytes.

use super::allowlist::work_on;
use super::interpreter::spend;
use super::lua_function::{
    LuaArguments, LuaFunctionError, NativeResult, native, push_result, reserve,
};
use bytes::Buf;
use mlua::{Lua, MultiValue, Table, Value};

/// Tables within more tables than this become nil.
const NESTING_MAX: usize = 16;

const MISSING: &str = "Missing bytes in input.";

/// Makes the library.
pub fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("pack", native(lua, "pack", pack)?)?;
    let all = |lua: &Lua, args: LuaArguments<'_>| unpack(lua, &args, 0, 0);
    library.raw_set("unpack", native(lua, "unpack", all)?)?;
    let one = |lua: &Lua, args: LuaArguments<'_>| {
        let from = args.integer_or(lua, 1, 0)?;
        unpack(lua, &args, 1, from)
    };
    library.raw_set("unpack_one", native(lua, "unpack_one", one)?)?;
    let some = |lua: &Lua, args: LuaArguments<'_>| {
        let limit = args.number(lua, 1)? as i64;
        let from = args.integer_or(lua, 2, 0)?;
        unpack(lua, &args, limit, from)
    };
    library.raw_set("unpack_limit", native(lua, "unpack_limit", some)?)?;
    Ok(library)
}

fn pack(lua: &Lua, args: LuaArguments<'_>) -> NativeResult<mlua::LuaString> {
    if args.len() == 0 {
        return Err("bad argument #0 to 'pack' (MessagePack pack needs input.)".into());
    }
    let mut out = Vec::new();
    for value in args.iter() {
        encode(value, 0, &mut out)?;
    }
    Ok(lua.create_string(out)?)
}

fn encode(value: &Value, depth: usize, out: &mut Vec<u8>) -> NativeResult<()> {
    spend(1);
    let text = value.as_string();
    reserve(out, text.map_or(0, |text| text.as_bytes().len()))?;
    match value {
        Value::Boolean(is) => out.push(0xc2 + u8::from(*is)),
        Value::Integer(number) => encode_integer(*number, out),
        Value::Number(number) => encode_number(*number, out),
        Value::String(text) => {
            let text = text.as_bytes();
            match text.len() {
                length @ 0..32 => out.push(0xa0 | length as u8),
                length @ 32..=0xff => encode_tagged(0xd9, length as i64, 1, out),
                length => encode_length(length, 0xda, out),
            }
            out.extend_from_slice(&text);
        }
        Value::Table(table) if depth < NESTING_MAX => encode_table(table, depth + 1, out)?,
        _ => out.push(0xc0),
    }
    Ok(())
}

/// Writes a tag, and the lowest bytes of a number.
fn encode_tagged(tag: u8, number: i64, bytes: usize, out: &mut Vec<u8>) {
    out.push(tag);
    out.extend_from_slice(&number.to_be_bytes()[8 - bytes..]);
}

/// Writes a length in two bytes behind `tag`, or else in four bytes behind the next tag.
fn encode_length(length: usize, tag: u8, out: &mut Vec<u8>) {
    match length {
        0..=0xffff => encode_tagged(tag, length as i64, 2, out),
        _ => encode_tagged(tag + 1, length as i64, 4, out),
    }
}

fn encode_integer(number: i64, out: &mut Vec<u8>) {
    let (tag, bytes) = match number {
        -32..=0x7f => return out.push(number as u8),
        0x80..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    encode_tagged(tag, number, bytes, out);
}

fn encode_number(number: f64, out: &mut Vec<u8>) {
    let integer = number as i64;
    if integer as f64 == number && number < i64::MAX as f64 {
        return encode_integer(integer, out);
    }
    let short = number as f32;
    if f64::from(short) == number {
        out.push(0xca);
        out.extend_from_slice(&short.to_be_bytes());
    } else {
        out.push(0xcb);
        out.extend_from_slice(&number.to_be_bytes());
    }
}

fn encode_table(table: &Table, depth: usize, out: &mut Vec<u8>) -> NativeResult<()> {
    let (mut count, mut most, mut is_array) = (0, 0, true);
    for pair in table.pairs::<Value, Value>() {
        match pair?.0 {
            Value::Integer(key) if key >= 1 => most = most.max(key),
            _ => is_array = false,
        }
        count += 1;
    }
    if is_array && most == count as i64 {
        match count {
            0..16 => out.push(0x90 | count as u8),
            _ => encode_length(count, 0xdc, out),
        }
        for at in 1..=count {
            encode(&table.raw_get(at)?, depth, out)?;
        }
        return Ok(());
    }
    match count {
        0..16 => out.push(0x80 | count as u8),
        _ => encode_length(count, 0xde, out),
    }
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        encode(&key, depth, out)?;
        encode(&value, depth, out)?;
    }
    Ok(())
}

/// Decodes up to `limit` values (0 = all) from the byte `from` on. With a limit, the first result says where the next value
/// begins; -1 = there is none.
fn unpack(lua: &Lua, args: &LuaArguments, limit: i64, from: i64) -> NativeResult<MultiValue> {
    let text = args.string(lua, 0)?;
    let text = text.as_bytes();
    if from < 0 || limit < 0 {
        let why = format!("Invalid request to unpack with offset of {from} and limit of {limit}.");
        return Err(why.into());
    }
    let length = text.len();
    if from as usize > length {
        return Err(format!("Start offset {from} greater than input length {length}.").into());
    }
    let mut input = MsgpackInput {
        text: &text,
        at: from as usize,
    };
    let mut values = Vec::new();
    while input.at < text.len() && (limit == 0 || (values.len() as i64) < limit) {
        push_result(&mut values, input.value(lua, 0)?)?;
    }
    if limit > 0 {
        let next = if input.at == text.len() {
            -1
        } else {
            input.at as i64
        };
        values.insert(0, Value::Integer(next));
    }
    Ok(values.into())
}

struct MsgpackInput<'a> {
    text: &'a [u8],
    at: usize,
}

impl MsgpackInput<'_> {
    fn take(&mut self, length: usize) -> NativeResult<&[u8]> {
        let end = self.at.checked_add(length);
        let bytes = end.and_then(|end| self.text.get(self.at..end));
        let bytes = bytes.ok_or(LuaFunctionError::from(MISSING))?;
        self.at += length;
        Ok(bytes)
    }

    /// An unsigned number of up to 8 bytes.
    fn number(&mut self, length: usize) -> NativeResult<u64> {
        Ok(self.take(length)?.get_uint(length))
    }

    fn signed(&mut self, length: usize) -> NativeResult<Value> {
        Ok(Value::Number(self.take(length)?.get_int(length) as f64))
    }

    fn text(&mut self, lua: &Lua, length: usize) -> NativeResult<Value> {
        let text = self.take(length)?;
        work_on(length / 8);
        Ok(Value::String(lua.create_string(text)?))
    }

    fn value(&mut self, lua: &Lua, depth: usize) -> NativeResult<Value> {
        spend(1);
        // Enough for all that `pack` makes, and shallow enough for any stack.
        if depth > 1000 {
            return Err("Bad data format in input.".into());
        }
        let tag = self.take(1)?[0];
        Ok(match tag {
            0..0x80 => Value::Integer(tag.into()),
            0x80..0x90 => self.map(lua, usize::from(tag & 0xf), depth)?,
            0x90..0xa0 => self.array(lua, usize::from(tag & 0xf), depth)?,
            0xa0..0xc0 => self.text(lua, usize::from(tag & 0x1f))?,
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(tag == 0xc3),
            0xc4..=0xc6 | 0xd9..=0xdb => {
                let size = match tag {
                    0xc4..=0xc6 => tag - 0xc4,
                    _ => tag - 0xd9,
                };
                let length = self.number(1 << size)? as usize;
                self.text(lua, length)?
            }
            0xca => Value::Number(f32::from_bits(self.number(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.number(8)?)),
            0xcc..=0xcf => Value::Number(self.number(1 << (tag - 0xcc))? as f64),
            0xd0..=0xd3 => self.signed(1 << (tag - 0xd0))?,
            0xdc | 0xdd => {
                let length = self.number(2 << (tag - 0xdc))? as usize;
                self.array(lua, length, depth)?
            }
            0xde | 0xdf => {
                let length = self.number(2 << (tag - 0xde))? as usize;
                self.map(lua, length, depth)?
            }
            0xe0.. => Value::Integer((tag as i8).into()),
            0xc1 | 0xc7..=0xc9 | 0xd4..=0xd8 => return Err("Bad data format in input.".into()),
        })
    }

    fn array(&mut self, lua: &Lua, length: usize, depth: usize) -> NativeResult<Value> {
        let table = lua.create_table()?;
        for at in 1..=length {
            table.raw_set(at, self.value(lua, depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, lua: &Lua, length: usize, depth: usize) -> NativeResult<Value> {
        let table = lua.create_table()?;
        for _ in 0..length {
            let key = self.value(lua, depth + 1)?;
            let value = self.value(lua, depth + 1)?;
            if key.is_nil() || matches!(key, Value::Number(key) if key.is_nan()) {
                return Err("Bad data format in input.".into());
            }
            table.raw_set(key, value)?;
        }
        Ok(Value::Table(table))
    }
}
