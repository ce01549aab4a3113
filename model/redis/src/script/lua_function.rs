//! Functions for scripts: their arguments, results and errors.
//!
//! A function of ours answers whether it has failed, and then its results or the error. [`lift`] makes a function of it
//! that raises the error. It does so in C's way, since an error is to name the line of the script, and a function in Lua
//! that is called behind `return` would take that line's place on the stack.

use super::interpreter::spend;
use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, MultiValue, Value, ffi};
use rangekv_model::eval::BYTES_PER_STEP;
use rangekv_model::memory::make;
use std::ffi::c_int;

/// Most bytes of a string that a function builds. The interpreter's limit does not see them until the string is whole.
pub const BUILT_BYTES_MAX: usize = 256 << 20;
/// Lua's stack has no room for more results of one function.
const RESULTS_MAX: usize = 8_000;

/// Why a function has failed: a text for the script, or an error of the interpreter.
#[derive(Debug)]
pub enum LuaFunctionError {
    /// Raised at the place of the call.
    Text(String),
    /// Memory is used up.
    Lua(Error),
}

impl From<Error> for LuaFunctionError {
    fn from(error: Error) -> Self {
        LuaFunctionError::Lua(error)
    }
}

impl From<String> for LuaFunctionError {
    fn from(text: String) -> Self {
        LuaFunctionError::Text(text)
    }
}

impl From<&str> for LuaFunctionError {
    fn from(text: &str) -> Self {
        LuaFunctionError::Text(text.into())
    }
}

/// The result of a function for scripts.
pub type NativeResult<T> = Result<T, LuaFunctionError>;

/// The arguments of a call to the function `name`.
pub struct LuaArguments<'a> {
    name: &'a str,
    values: &'a MultiValue,
}

impl<'a> LuaArguments<'a> {
    /// How many there are.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// All values.
    pub fn iter(&self) -> impl Iterator<Item = &'a Value> {
        self.values.iter()
    }

    /// An error about the argument at `index`, which counts from 0.
    pub fn bad(&self, index: usize, why: &str) -> LuaFunctionError {
        let (at, name) = (index + 1, self.name);
        LuaFunctionError::Text(format!("bad argument #{at} to '{name}' ({why})"))
    }

    fn wrong_type(&self, index: usize, expected: &str) -> LuaFunctionError {
        let found = self.values.get(index);
        let found = found.map_or("no value", |value| type_name(value));
        self.bad(index, &format!("{expected} expected, got {found}"))
    }

    /// The argument at `index`; nil if there is none.
    pub fn value(&self, index: usize) -> Value {
        self.values.get(index).cloned().unwrap_or(Value::Nil)
    }

    /// A string, or a number as text.
    pub fn string(&self, lua: &Lua, index: usize) -> NativeResult<LuaString> {
        let value = self.value(index);
        let text = match value {
            Value::String(_) | Value::Integer(_) | Value::Number(_) => lua.coerce_string(value)?,
            _ => None,
        };
        text.ok_or_else(|| self.wrong_type(index, "string"))
    }

    /// A number, or a text that reads as one.
    pub fn number(&self, lua: &Lua, index: usize) -> NativeResult<f64> {
        let value = self.value(index);
        let number = match value {
            Value::String(_) | Value::Integer(_) | Value::Number(_) => lua.coerce_number(value)?,
            _ => None,
        };
        number.ok_or_else(|| self.wrong_type(index, "number"))
    }

    /// An integer, or `default` if there is no such argument.
    pub fn integer_or(&self, lua: &Lua, index: usize, default: i64) -> NativeResult<i64> {
        match self.value(index) {
            Value::Nil => Ok(default),
            _ => Ok(self.number(lua, index)? as i64),
        }
    }
}

/// Counts the work of adding `bytes` to the string `built`, and fails if the string would be too long with them.
pub fn reserve(built: &[u8], bytes: usize) -> NativeResult<()> {
    if built.len() + bytes > BUILT_BYTES_MAX {
        return Err("not enough memory".into());
    }
    // Brackets and numbers are added without a count of their own.
    make(bytes + size_of::<f64>());
    if bytes >= BYTES_PER_STEP {
        spend((bytes / BYTES_PER_STEP) as u64);
    }
    Ok(())
}

/// Adds one to the results of a function, unless there are too many.
pub fn push_result(results: &mut Vec<Value>, result: Value) -> NativeResult<()> {
    if results.len() == RESULTS_MAX {
        return Err("too many results".into());
    }
    results.push(result);
    Ok(())
}

/// The name of a value's type, as scripts see it.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

/// A function that answers whether it has failed, and then its results or the error's text.
pub fn native<R: mlua::IntoLuaMulti>(
    lua: &Lua,
    name: &'static str,
    f: impl Fn(&Lua, LuaArguments<'_>) -> NativeResult<R> + 'static,
) -> mlua::Result<Function> {
    lua.create_function(move |lua, values: MultiValue| {
        let arguments = LuaArguments {
            name,
            values: &values,
        };
        match f(lua, arguments) {
            Ok(results) => {
                let mut results = results.into_lua_multi(lua)?;
                results.push_front(Value::Boolean(false));
                Ok(results)
            }
            Err(LuaFunctionError::Text(text)) => (true, text).into_lua_multi(lua),
            Err(LuaFunctionError::Lua(error)) => Err(error),
        }
    })
}

/// Makes a function, in Lua, that raises the errors of its argument. Texts get the place of the call in front.
#[allow(unsafe_code)]
pub fn lift(lua: &Lua) -> mlua::Result<Function> {
    unsafe extern "C-unwind" fn lift(state: *mut ffi::lua_State) -> c_int {
        // SAFETY: the argument is on the stack, and becomes the closure's only upvalue.
        unsafe {
            ffi::lua_settop(state, 1);
            ffi::lua_pushcclosure(state, call, 1);
        }
        1
    }

    /// Calls the upvalue with all arguments.
    unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
        // SAFETY: Lua gives a C function 20 free places, enough for the function, the place and the text. An error leaves
        // this frame, which owns nothing.
        unsafe {
            let arguments = ffi::lua_gettop(state);
            ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
            ffi::lua_insert(state, 1);
            ffi::lua_call(state, arguments, ffi::LUA_MULTRET);
            let results = ffi::lua_gettop(state);
            if results == 0 || ffi::lua_toboolean(state, 1) == 0 {
                return (results - 1).max(0);
            }
            ffi::lua_settop(state, 2);
            if ffi::lua_type(state, 2) == ffi::LUA_TSTRING {
                ffi::luaL_where(state, 1);
                ffi::lua_insert(state, 2);
                ffi::lua_concat(state, 2);
            }
            ffi::lua_error(state)
        }
    }

    // SAFETY: `lift` follows the protocol of Lua's C functions.
    unsafe { lua.create_c_function(lift) }
}
