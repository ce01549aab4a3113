//! The library `bit`: operations on 32 bits, as in Lua BitOp (Mike Pall, 2012).

use super::lua_function::{LuaArguments, NativeResult, native};
use mlua::{Lua, Table};

/// Operations by their names in Lua.
type NamedOperations<F, const N: usize> = [(&'static str, F); N];

/// The lowest 32 bits of a number, which is rounded to an integer.
fn bits(number: f64) -> u32 {
    number.round_ties_even().rem_euclid(4_294_967_296.0) as u32
}

fn signed(bits: u32) -> i64 {
    i64::from(bits as i32)
}

/// Makes the library.
pub fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let unary: NamedOperations<fn(u32) -> u32, 3> = [
        ("tobit", |x| x),
        ("bnot", |x| !x),
        ("bswap", u32::swap_bytes),
    ];
    for (name, f) in unary {
        let f = move |lua: &Lua, args: LuaArguments<'_>| -> NativeResult<i64> {
            Ok(signed(f(bits(args.number(lua, 0)?))))
        };
        library.raw_set(name, native(lua, name, f)?)?;
    }
    let folds: NamedOperations<fn(u32, u32) -> u32, 3> = [
        ("band", |a, b| a & b),
        ("bor", |a, b| a | b),
        ("bxor", |a, b| a ^ b),
    ];
    for (name, f) in folds {
        let f = move |lua: &Lua, args: LuaArguments<'_>| -> NativeResult<i64> {
            let mut all = bits(args.number(lua, 0)?);
            for index in 1..args.len() {
                all = f(all, bits(args.number(lua, index)?));
            }
            Ok(signed(all))
        };
        library.raw_set(name, native(lua, name, f)?)?;
    }
    let shifts: NamedOperations<fn(u32, u32) -> u32, 5> = [
        ("lshift", |x, by| x << by),
        ("rshift", |x, by| x >> by),
        ("arshift", |x, by| ((x as i32) >> by) as u32),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    for (name, f) in shifts {
        let f = move |lua: &Lua, args: LuaArguments<'_>| -> NativeResult<i64> {
            let (x, by) = (args.number(lua, 0)?, args.number(lua, 1)?);
            Ok(signed(f(bits(x), bits(by) & 31)))
        };
        library.raw_set(name, native(lua, name, f)?)?;
    }
    library.raw_set("tohex", native(lua, "tohex", hexadecimal)?)?;
    Ok(library)
}

/// `tohex(x [, digits])`: the lowest digits, in capitals if their number is negative.
fn hexadecimal(lua: &Lua, args: LuaArguments<'_>) -> NativeResult<String> {
    let x = bits(args.number(lua, 0)?);
    let digits = args.integer_or(lua, 1, 8)?;
    let count = digits.unsigned_abs().min(8) as usize;
    let all = if digits < 0 {
        format!("{x:08X}")
    } else {
        format!("{x:08x}")
    };
    Ok(all[8 - count..].to_owned())
}
