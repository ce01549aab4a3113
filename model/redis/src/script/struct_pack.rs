//! The library `struct`: values as C structures, as in Roberto Ierusalimschy's library of that name, version 0.2.

use super::allowlist::work_on;
use super::lua_function::{
    LuaArguments, LuaFunctionError, NativeResult, native, push_result, reserve,
};
use bytes::Buf;
use mlua::{Lua, MultiValue, Table, Value};

/// The largest size of an integer, in bytes.
const INTEGER_MAX: usize = 32;
/// The alignment to which `!` without a number sets the limit.
const NATIVE_ALIGN: usize = 8;

/// Makes the library.
pub fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.raw_set("pack", native(lua, "pack", pack)?)?;
    library.raw_set("unpack", native(lua, "unpack", unpack)?)?;
    library.raw_set("size", native(lua, "size", size)?)?;
    Ok(library)
}

/// A format, read option by option.
struct StructPackFormat<'a> {
    text: &'a [u8],
    at: usize,
    is_little: bool,
    align: usize,
}

/// One element of a structure.
#[derive(Clone, Copy)]
struct StructPackField {
    option: u8,
    size: usize,
    /// Bytes before it, so that it is aligned.
    padding: usize,
}

impl<'a> StructPackFormat<'a> {
    fn new(text: &'a [u8]) -> Self {
        // One option takes as long as so many bytes of a string.
        work_on(text.len() * 32);
        StructPackFormat {
            text,
            at: 0,
            is_little: cfg!(target_endian = "little"),
            align: 1,
        }
    }

    fn number(&mut self, default: usize) -> NativeResult<usize> {
        let rest = self.text[self.at..].iter();
        let digits = rest.take_while(|b| b.is_ascii_digit()).count();
        if digits == 0 {
            return Ok(default);
        }
        let text = &self.text[self.at..self.at + digits];
        self.at += digits;
        let number = String::from_utf8_lossy(text).parse().ok();
        let number = number.filter(|number| *number <= i32::MAX as usize);
        number.ok_or(LuaFunctionError::from("integral size overflow"))
    }

    fn integer(&mut self, default: usize) -> NativeResult<usize> {
        let size = self.number(default)?;
        if size > INTEGER_MAX {
            let why = format!("integral size {size} is larger than limit of {INTEGER_MAX}");
            return Err(why.into());
        }
        Ok(size)
    }

    /// The next element, which would begin at `offset`.
    fn next(
        &mut self,
        args: &LuaArguments,
        offset: usize,
    ) -> NativeResult<Option<StructPackField>> {
        while let Some(option) = self.text.get(self.at).copied() {
            self.at += 1;
            let size = match option {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'l' | b'L' | b'T' | b'd' | b'n' => 8,
                b'f' => 4,
                b'i' | b'I' => self.integer(4)?,
                b'c' => self.number(1)?,
                b's' => 0,
                b' ' => continue,
                b'>' | b'<' => {
                    self.is_little = option == b'<';
                    continue;
                }
                b'!' => {
                    let align = self.number(NATIVE_ALIGN)?;
                    if !align.is_power_of_two() {
                        return Err(format!("alignment {align} is not a power of 2").into());
                    }
                    self.align = align;
                    continue;
                }
                _ => {
                    let option = option as char;
                    return Err(args.bad(0, &format!("invalid format option '{option}'")));
                }
            };
            let align = match option {
                b'c' | b's' | b'x' => 1,
                _ => size.min(self.align).max(1),
            };
            let padding = (align - offset % align) % align;
            return Ok(Some(StructPackField {
                option,
                size,
                padding,
            }));
        }
        Ok(None)
    }
}

fn pack(lua: &Lua, args: LuaArguments<'_>) -> NativeResult<mlua::LuaString> {
    let text = args.string(lua, 0)?;
    let text = text.as_bytes();
    let mut format = StructPackFormat::new(&text);
    let (mut out, mut index) = (Vec::new(), 1);
    while let Some(field) = format.next(&args, out.len())? {
        out.resize(out.len() + field.padding, 0);
        if index == args.len() && field.option != b'x' {
            let expected = match field.option {
                b'c' | b's' => "string",
                _ => "number",
            };
            return Err(args.bad(index, &format!("{expected} expected, got nil")));
        }
        match field.option {
            b'x' => {
                out.push(0);
                continue;
            }
            b'c' | b's' => {
                let value = args.string(lua, index)?;
                let value = value.as_bytes();
                let size = match field.size {
                    0 => value.len(),
                    size if size > value.len() => {
                        return Err(args.bad(index + 1, "string too short"));
                    }
                    size => size,
                };
                reserve(&out, size)?;
                out.extend_from_slice(&value[..size]);
                if field.option == b's' {
                    out.push(0);
                }
            }
            b'f' => {
                let value = args.number(lua, index)? as f32;
                put(&mut out, &value.to_le_bytes(), format.is_little);
            }
            b'd' | b'n' => {
                let value = args.number(lua, index)?;
                put(&mut out, &value.to_le_bytes(), format.is_little);
            }
            _ => {
                let value = args.number(lua, index)?;
                let bits = if value < 0.0 {
                    value as i64 as u64
                } else {
                    value as u64
                };
                // Bytes beyond the eighth are empty, as they are in C.
                let mut bytes = bits.to_le_bytes().to_vec();
                bytes.resize(field.size, 0);
                put(&mut out, &bytes, format.is_little);
            }
        }
        index += 1;
    }
    Ok(lua.create_string(out)?)
}

/// Appends bytes that are in the order of the least significant first.
fn put(out: &mut Vec<u8>, bytes: &[u8], is_little: bool) {
    if is_little {
        out.extend_from_slice(bytes)
    } else {
        out.extend(bytes.iter().rev())
    }
}

fn unpack(lua: &Lua, args: LuaArguments<'_>) -> NativeResult<MultiValue> {
    let text = args.string(lua, 0)?;
    let data = args.string(lua, 1)?;
    let (text, data) = (text.as_bytes(), data.as_bytes());
    let from = args.integer_or(lua, 2, 1)?;
    let too_short = || args.bad(1, "data string too short");
    if from < 1 {
        return Err(args.bad(2, "offset must be 1 or greater"));
    }
    let mut at = from as usize - 1;
    let mut format = StructPackFormat::new(&text);
    let mut values = Vec::new();
    while let Some(field) = format.next(&args, at)? {
        at = at.checked_add(field.padding).ok_or_else(too_short)?;
        let mut size = field.size;
        if field.option == b'c' && size == 0 {
            let Some(Value::Integer(length)) = values.pop() else {
                return Err("format 'c0' needs a previous size".into());
            };
            size = usize::try_from(length).map_err(|_| too_short())?;
        }
        let end = at.checked_add(size).ok_or_else(too_short)?;
        let bytes = data.get(at..end).ok_or_else(too_short)?;
        work_on(size / 8);
        at = end;
        let ordered = || -> Vec<u8> {
            if format.is_little {
                bytes.to_vec()
            } else {
                bytes.iter().rev().copied().collect()
            }
        };
        let value = match field.option {
            b'x' => continue,
            b'c' => Value::String(lua.create_string(bytes)?),
            b's' => {
                let end = memchr::memchr(0, &data[at..]);
                work_on(end.unwrap_or(data.len() - at) / 8);
                let end = end.ok_or(LuaFunctionError::from("unfinished string in data"))?;
                let value = lua.create_string(&data[at..at + end])?;
                at += end + 1;
                Value::String(value)
            }
            b'f' => Value::Number((&ordered()[..]).get_f32_le().into()),
            b'd' | b'n' => Value::Number((&ordered()[..]).get_f64_le()),
            option => integer(&ordered(), option.is_ascii_lowercase()),
        };
        push_result(&mut values, value)?;
    }
    values.push(Value::Integer(at as i64 + 1));
    Ok(values.into())
}

/// An integer of these bytes, the least significant first. Only the lowest eight count.
fn integer(bytes: &[u8], is_signed: bool) -> Value {
    let bytes = &bytes[..bytes.len().min(8)];
    let bits = Buf::get_uint_le(&mut &*bytes, bytes.len());
    if !is_signed || bytes.is_empty() {
        return match i64::try_from(bits) {
            Ok(bits) => Value::Integer(bits),
            Err(_) => Value::Number(bits as f64),
        };
    }
    let unused = 64 - 8 * bytes.len() as u32;
    Value::Integer((bits << unused) as i64 >> unused)
}

fn size(lua: &Lua, args: LuaArguments<'_>) -> NativeResult<i64> {
    let text = args.string(lua, 0)?;
    let text = text.as_bytes();
    let mut format = StructPackFormat::new(&text);
    let mut at = 0usize;
    while let Some(field) = format.next(&args, at)? {
        if field.option == b's' || field.option == b'c' && field.size == 0 {
            let option = field.option as char;
            return Err(args.bad(0, &format!("option '{option}' has no fixed size")));
        }
        at = at.saturating_add(field.padding + field.size);
    }
    Ok(at as i64)
}
