//! The library `cjson`, as in Lua CJSON 2.1.0 (Mark Pulford), which Redis has: the same texts, the same errors.

use super::allowlist::work_on;
use super::interpreter::{WORK_PER_STEP, spend, work};
use super::lua_function::{
    BUILT_BYTES_MAX, LuaArguments, LuaFunctionError, NativeResult, native, reserve, type_name,
};
use mlua::{IntoLuaMulti, Lua, MultiValue, Table, Value};
use std::cell::Cell;
use std::rc::Rc;

/// The settings of `cjson` that scripts can change. The settings last until the script ends.
#[derive(Clone, Copy, Debug)]
pub struct CjsonSettings {
    /// Very sparse arrays become objects, instead of an error.
    sparse_convert: bool,
    /// An array is very sparse if it has more than so many places for each element, and more than `sparse_safe`.
    sparse_ratio: i64,
    sparse_safe: i64,
    encode_depth: i64,
    decode_depth: i64,
    /// Significant digits of numbers.
    precision: usize,
    encode_invalid: InvalidNumberPolicy,
    decode_invalid: bool,
    keep_buffer: bool,
}

/// Deeper nesting is refused whatever the settings say: each level takes a frame of the stack.
const DEPTH_MAX: i64 = 2_000;

/// The treatment of numbers that JSON can't represent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InvalidNumberPolicy {
    Refused,
    Written,
    Null,
}

impl Default for CjsonSettings {
    fn default() -> Self {
        CjsonSettings {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: 1000,
            decode_depth: 1000,
            precision: 14,
            encode_invalid: InvalidNumberPolicy::Refused,
            decode_invalid: true,
            keep_buffer: true,
        }
    }
}

type CjsonFunction = fn(&Lua, &LuaArguments, &mut CjsonSettings) -> NativeResult<MultiValue>;

/// Makes the library's functions.
pub fn library(lua: &Lua, settings: &Rc<Cell<CjsonSettings>>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let add = |name, f: CjsonFunction| {
        let settings = settings.clone();
        let f = move |lua: &Lua, args: LuaArguments<'_>| {
            let mut now = settings.get();
            let result = f(lua, &args, &mut now);
            settings.set(now);
            result
        };
        library.raw_set(name, native(lua, name, f)?)
    };
    add("encode", |lua, args, settings| {
        if args.len() != 1 {
            return Err(args.bad(0, "expected 1 argument"));
        }
        let mut text = Vec::new();
        settings.encode(&args.value(0), 0, &mut text)?;
        Ok(lua.create_string(text)?.into_lua_multi(lua)?)
    })?;
    add("decode", |lua, args, settings| {
        if args.len() != 1 {
            return Err(args.bad(0, "expected 1 argument"));
        }
        let text = args.string(lua, 0)?;
        let text = text.as_bytes();
        work_on(text.len());
        let value = CjsonParser::new(&text, *settings).read_all(lua)?;
        Ok(value.into_lua_multi(lua)?)
    })?;
    add("encode_sparse_array", |lua, args, settings| {
        settings.sparse_convert = flag(args, 0, settings.sparse_convert)?;
        settings.sparse_ratio = count(lua, args, 1, 0, settings.sparse_ratio)?;
        settings.sparse_safe = count(lua, args, 2, 0, settings.sparse_safe)?;
        let now = *settings;
        Ok((now.sparse_convert, now.sparse_ratio, now.sparse_safe).into_lua_multi(lua)?)
    })?;
    add("encode_max_depth", |lua, args, settings| {
        settings.encode_depth = count(lua, args, 0, 1, settings.encode_depth)?;
        Ok(settings.encode_depth.into_lua_multi(lua)?)
    })?;
    add("decode_max_depth", |lua, args, settings| {
        settings.decode_depth = count(lua, args, 0, 1, settings.decode_depth)?;
        Ok(settings.decode_depth.into_lua_multi(lua)?)
    })?;
    add("encode_number_precision", |lua, args, settings| {
        let digits = args.integer_or(lua, 0, settings.precision as i64)?;
        if !(1..=14).contains(&digits) {
            return Err(args.bad(0, "expected integer between 1 and 14"));
        }
        settings.precision = digits as usize;
        Ok(digits.into_lua_multi(lua)?)
    })?;
    add("encode_keep_buffer", |lua, args, settings| {
        // Buffers are never kept. This only remembers the setting.
        settings.keep_buffer = flag(args, 0, settings.keep_buffer)?;
        Ok(settings.keep_buffer.into_lua_multi(lua)?)
    })?;
    add("encode_invalid_numbers", |lua, args, settings| {
        settings.encode_invalid = match args.value(0) {
            Value::Nil => settings.encode_invalid,
            Value::Boolean(false) => InvalidNumberPolicy::Refused,
            Value::Boolean(true) => InvalidNumberPolicy::Written,
            Value::String(text) if text == "off" => InvalidNumberPolicy::Refused,
            Value::String(text) if text == "on" => InvalidNumberPolicy::Written,
            Value::String(text) if text == "null" => InvalidNumberPolicy::Null,
            _ => return Err(args.bad(0, "invalid option")),
        };
        let now = match settings.encode_invalid {
            InvalidNumberPolicy::Refused => Value::Boolean(false),
            InvalidNumberPolicy::Written => Value::Boolean(true),
            InvalidNumberPolicy::Null => Value::String(lua.create_string("null")?),
        };
        Ok(now.into_lua_multi(lua)?)
    })?;
    add("decode_invalid_numbers", |lua, args, settings| {
        settings.decode_invalid = flag(args, 0, settings.decode_invalid)?;
        Ok(settings.decode_invalid.into_lua_multi(lua)?)
    })?;
    Ok(library)
}

fn flag(args: &LuaArguments, index: usize, now: bool) -> NativeResult<bool> {
    match args.value(index) {
        Value::Nil => Ok(now),
        Value::Boolean(flag) => Ok(flag),
        Value::String(text) if text == "on" => Ok(true),
        Value::String(text) if text == "off" => Ok(false),
        _ => Err(args.bad(index, "invalid option")),
    }
}

fn count(lua: &Lua, args: &LuaArguments, index: usize, least: i64, now: i64) -> NativeResult<i64> {
    let count = args.integer_or(lua, index, now)?;
    let most = i64::from(i32::MAX);
    if !(least..=most).contains(&count) {
        let why = format!("expected integer between {least} and {most}");
        return Err(args.bad(index, &why));
    }
    Ok(count)
}

fn cannot(value: &Value, why: &str) -> LuaFunctionError {
    LuaFunctionError::Text(format!("Cannot serialise {}: {why}", type_name(value)))
}

impl CjsonSettings {
    fn encode(&self, value: &Value, depth: i64, out: &mut Vec<u8>) -> NativeResult<()> {
        spend(1);
        reserve(out, 0)?;
        match value {
            null if null.is_nil() || null.is_null() => out.extend_from_slice(b"null"),
            Value::Boolean(true) => out.extend_from_slice(b"true"),
            Value::Boolean(false) => out.extend_from_slice(b"false"),
            Value::Integer(_) | Value::Number(_) => self.encode_number(value, out)?,
            Value::String(text) => encode_text(&text.as_bytes(), out)?,
            Value::Table(table) => {
                let depth = depth + 1;
                if depth > self.encode_depth.min(DEPTH_MAX) {
                    let why = format!("Cannot serialise, excessive nesting ({depth})");
                    return Err(why.into());
                }
                match self.array_length(table, value)? {
                    Some(length) if length > 0 => {
                        out.push(b'[');
                        for at in 1..=length {
                            if at > 1 {
                                out.push(b',');
                            }
                            self.encode(&table.raw_get(at)?, depth, out)?;
                        }
                        out.push(b']');
                    }
                    _ => self.encode_object(table, depth, out)?,
                }
            }
            _ => return Err(cannot(value, "type not supported")),
        }
        Ok(())
    }

    fn encode_object(&self, table: &Table, depth: i64, out: &mut Vec<u8>) -> NativeResult<()> {
        out.push(b'{');
        let mut is_first = true;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            if !std::mem::take(&mut is_first) {
                out.push(b',');
            }
            match &key {
                Value::Integer(_) | Value::Number(_) => {
                    out.push(b'"');
                    self.encode_number(&key, out)?;
                    out.push(b'"');
                }
                Value::String(text) => encode_text(&text.as_bytes(), out)?,
                _ => return Err(cannot(&key, "table key must be a number or string")),
            }
            out.push(b':');
            self.encode(&value, depth, out)?;
        }
        out.push(b'}');
        Ok(())
    }

    /// The length of a table whose keys are all integers above 0; `None` for others.
    fn array_length(&self, table: &Table, value: &Value) -> NativeResult<Option<i64>> {
        let (mut most, mut items) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            work(WORK_PER_STEP / 8);
            match pair?.0 {
                Value::Integer(key) if key >= 1 => {
                    most = most.max(key);
                    items += 1;
                }
                _ => return Ok(None),
            }
        }
        let is_sparse =
            self.sparse_ratio > 0 && most > items * self.sparse_ratio && most > self.sparse_safe;
        if !is_sparse {
            Ok(Some(most))
        } else if self.sparse_convert {
            Ok(None)
        } else {
            Err(cannot(value, "excessively sparse array"))
        }
    }

    fn encode_number(&self, value: &Value, out: &mut Vec<u8>) -> NativeResult<()> {
        let number = match *value {
            Value::Integer(number) => number as f64,
            _ => value.as_number().expect("the value is a number"),
        };
        if number.is_finite() {
            out.extend_from_slice(general(number, self.precision).as_bytes());
            return Ok(());
        }
        match self.encode_invalid {
            InvalidNumberPolicy::Refused => return Err(cannot(value, "must not be NaN or Inf")),
            InvalidNumberPolicy::Null => out.extend_from_slice(b"null"),
            InvalidNumberPolicy::Written if number.is_nan() => out.extend_from_slice(b"nan"),
            InvalidNumberPolicy::Written if number > 0.0 => out.extend_from_slice(b"inf"),
            InvalidNumberPolicy::Written => out.extend_from_slice(b"-inf"),
        }
        Ok(())
    }
}

/// A finite number with up to `digits` significant digits, as C's `%g` writes it.
pub fn general(number: f64, digits: usize) -> String {
    let scientific = format!("{:.*e}", digits - 1, number);
    let (mantissa, exponent) = scientific.split_once('e').expect("an exponent");
    let exponent: i32 = exponent.parse().expect("a number");
    let trimmed = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text.to_owned()
        }
    };
    if exponent < -4 || exponent >= digits as i32 {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trimmed(mantissa), exponent.abs());
    }
    let places = (digits as i32 - 1 - exponent) as usize;
    trimmed(&format!("{number:.places$}"))
}

fn encode_text(text: &[u8], out: &mut Vec<u8>) -> NativeResult<()> {
    reserve(out, text.len())?;
    out.push(b'"');
    for byte in text {
        // Escapes make the text up to six times as long.
        if out.len() > BUILT_BYTES_MAX {
            break;
        }
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'/' => out.extend_from_slice(b"\\/"),
            8 => out.extend_from_slice(b"\\b"),
            9 => out.extend_from_slice(b"\\t"),
            10 => out.extend_from_slice(b"\\n"),
            12 => out.extend_from_slice(b"\\f"),
            13 => out.extend_from_slice(b"\\r"),
            0..32 | 127 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
    reserve(out, 0)
}

/// A token of JSON text.
enum CjsonToken {
    Begin(u8),
    End(u8),
    Colon,
    Comma,
    Text(Vec<u8>),
    Number(f64),
    Boolean(bool),
    Null,
    Over,
    Error(&'static str),
}

impl CjsonToken {
    fn name(&self) -> &'static str {
        match self {
            CjsonToken::Begin(b'{') => "T_OBJ_BEGIN",
            CjsonToken::Begin(_) => "T_ARR_BEGIN",
            CjsonToken::End(b'}') => "T_OBJ_END",
            CjsonToken::End(_) => "T_ARR_END",
            CjsonToken::Colon => "T_COLON",
            CjsonToken::Comma => "T_COMMA",
            CjsonToken::Text(_) => "T_STRING",
            CjsonToken::Number(_) => "T_NUMBER",
            CjsonToken::Boolean(_) => "T_BOOLEAN",
            CjsonToken::Null => "T_NULL",
            CjsonToken::Over => "T_END",
            CjsonToken::Error(why) => why,
        }
    }
}

struct CjsonParser<'a> {
    text: &'a [u8],
    at: usize,
    /// Where the last token began, or was wrong.
    began: usize,
    depth: i64,
    settings: CjsonSettings,
}

impl<'a> CjsonParser<'a> {
    fn new(text: &'a [u8], settings: CjsonSettings) -> Self {
        CjsonParser {
            text,
            at: 0,
            began: 0,
            depth: 0,
            settings,
        }
    }

    fn read_all(&mut self, lua: &Lua) -> NativeResult<Value> {
        // Another encoding of Unicode than UTF-8 has a zero among the first two bytes.
        if self.text.len() >= 2 && (self.text[0] == 0 || self.text[1] == 0) {
            return Err("JSON parser does not support UTF-16 or UTF-32".into());
        }
        let first = self.next();
        let value = self.value(lua, first)?;
        match self.next() {
            CjsonToken::Over => Ok(value),
            other => Err(self.unexpected("the end", &other)),
        }
    }

    fn unexpected(&self, expected: &str, found: &CjsonToken) -> LuaFunctionError {
        let (found, at) = (found.name(), self.began + 1);
        LuaFunctionError::Text(format!(
            "Expected {expected} but found {found} at character {at}"
        ))
    }

    fn value(&mut self, lua: &Lua, token: CjsonToken) -> NativeResult<Value> {
        spend(1);
        Ok(match token {
            CjsonToken::Text(text) => Value::String(lua.create_string(text)?),
            CjsonToken::Number(number) => Value::Number(number),
            CjsonToken::Boolean(is) => Value::Boolean(is),
            CjsonToken::Null => Value::NULL,
            CjsonToken::Begin(kind) => {
                self.depth += 1;
                if self.depth > self.settings.decode_depth.min(DEPTH_MAX) {
                    let (depth, at) = (self.depth, self.at);
                    let why = "Found too many nested data structures";
                    return Err(format!("{why} ({depth}) at character {at}").into());
                }
                let table = match kind {
                    b'{' => self.object(lua)?,
                    _ => self.array(lua)?,
                };
                self.depth -= 1;
                Value::Table(table)
            }
            other => return Err(self.unexpected("value", &other)),
        })
    }

    fn object(&mut self, lua: &Lua) -> NativeResult<Table> {
        let table = lua.create_table()?;
        let mut token = self.next();
        if matches!(token, CjsonToken::End(b'}')) {
            return Ok(table);
        }
        loop {
            let CjsonToken::Text(key) = token else {
                return Err(self.unexpected("object key string", &token));
            };
            let key = lua.create_string(key)?;
            match self.next() {
                CjsonToken::Colon => {}
                other => return Err(self.unexpected("colon", &other)),
            }
            let next = self.next();
            table.raw_set(key, self.value(lua, next)?)?;
            match self.next() {
                CjsonToken::End(b'}') => return Ok(table),
                CjsonToken::Comma => token = self.next(),
                other => return Err(self.unexpected("comma or object end", &other)),
            }
        }
    }

    fn array(&mut self, lua: &Lua) -> NativeResult<Table> {
        let table = lua.create_table()?;
        let mut token = self.next();
        if matches!(token, CjsonToken::End(b']')) {
            return Ok(table);
        }
        for at in 1.. {
            table.raw_set(at, self.value(lua, token)?)?;
            match self.next() {
                CjsonToken::End(b']') => break,
                CjsonToken::Comma => token = self.next(),
                other => return Err(self.unexpected("comma or array end", &other)),
            }
        }
        Ok(table)
    }

    fn next(&mut self) -> CjsonToken {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.began = self.at;
        let Some(byte) = self.text.get(self.at) else {
            return CjsonToken::Over;
        };
        let single = match byte {
            b'{' | b'[' => CjsonToken::Begin(*byte),
            b'}' | b']' => CjsonToken::End(*byte),
            b':' => CjsonToken::Colon,
            b',' => CjsonToken::Comma,
            b'"' => return self.string(),
            b'-' | b'0'..=b'9' => return self.number(),
            _ => return self.word(),
        };
        self.at += 1;
        single
    }

    fn word(&mut self) -> CjsonToken {
        let rest = &self.text[self.at..];
        for (word, token) in [
            (&b"true"[..], CjsonToken::Boolean(true)),
            (b"false", CjsonToken::Boolean(false)),
            (b"null", CjsonToken::Null),
        ] {
            if rest.starts_with(word) {
                self.at += word.len();
                return token;
            }
        }
        let lower = rest[..rest.len().min(8)].to_ascii_lowercase();
        if self.settings.decode_invalid {
            for (word, number) in [
                (&b"nan"[..], f64::NAN),
                (b"infinity", f64::INFINITY),
                (b"inf", f64::INFINITY),
            ] {
                if lower.starts_with(word) {
                    self.at += word.len();
                    return CjsonToken::Number(number);
                }
            }
        }
        CjsonToken::Error("invalid token")
    }

    /// A number as C's `strtod` reads it.
    fn number(&mut self) -> CjsonToken {
        let rest = &self.text[self.at..];
        let (sign, digits) = match rest {
            [b'-', rest @ ..] => (-1.0, rest),
            rest => (1.0, rest),
        };
        let of_sign = rest.len() - digits.len();
        let lower = digits[..digits.len().min(8)].to_ascii_lowercase();
        let is_leading = matches!(digits, [b'0', b'0'..=b'9', ..]);
        let is_odd = is_leading || lower.starts_with(b"0x") || lower.starts_with(b"inf");
        if is_odd && !self.settings.decode_invalid {
            return CjsonToken::Error("invalid number");
        }
        if lower.starts_with(b"0x") {
            let hex = digits[2..].iter().take_while(|b| b.is_ascii_hexdigit());
            let (mut value, mut count) = (0.0, 0);
            for digit in hex {
                let digit = (*digit as char).to_digit(16).expect("a digit");
                value = value * 16.0 + f64::from(digit);
                count += 1;
            }
            if count > 0 {
                self.at += of_sign + 2 + count;
                return CjsonToken::Number(sign * value);
            }
        }
        for word in [&b"infinity"[..], b"inf"] {
            if lower.starts_with(word) {
                self.at += of_sign + word.len();
                return CjsonToken::Number(sign * f64::INFINITY);
            }
        }
        let count = decimal_length(digits);
        let text = std::str::from_utf8(&digits[..count]).expect("digits");
        let Ok(value) = text.parse::<f64>() else {
            return CjsonToken::Error("invalid number");
        };
        self.at += of_sign + count;
        CjsonToken::Number(sign * value)
    }

    fn string(&mut self) -> CjsonToken {
        let mut text = Vec::new();
        let mut at = self.at + 1;
        let why = loop {
            let (character, length) = match &self.text[at..] {
                [] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at = at + 1;
                    return CjsonToken::Text(text);
                }
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(*byte), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                escape @ [b'\\', b'u', ..] => match unescape(escape) {
                    Some(unescaped) => unescaped,
                    None => break "invalid unicode escape code",
                },
                [b'\\', ..] => break "invalid escape code",
                [byte, ..] => {
                    text.push(*byte);
                    at += 1;
                    continue;
                }
            };
            text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            at += length;
        };
        self.began = at;
        CjsonToken::Error(why)
    }
}

/// How many bytes of a text `strtod` reads as a decimal number.
fn decimal_length(text: &[u8]) -> usize {
    let digits = |from: usize| {
        let rest = text[from..].iter();
        rest.take_while(|b| b.is_ascii_digit()).count()
    };
    let mut at = digits(0);
    if text.get(at) == Some(&b'.') {
        at += 1 + digits(at + 1);
    }
    if matches!(text.get(at), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(text.get(at + 1), Some(b'+' | b'-')));
        let exponent = digits((at + 1 + sign).min(text.len()));
        if exponent > 0 {
            at += 1 + sign + exponent;
        }
    }
    at
}

/// The character that `\uXXXX` stands for, or a pair of them, and the number of bytes.
fn unescape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        if !digits.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
        u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let first = unit(0)?;
    if !(0xd800..0xdc00).contains(&first) {
        return Some((char::from_u32(first)?, 6));
    }
    let second = unit(6).filter(|second| (0xdc00..0xe000).contains(second))?;
    let code = 0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00);
    Some((char::from_u32(code)?, 12))
}
