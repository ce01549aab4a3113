//! Puts a function of the interpreter behind its [`LuaCallTimeBound`].
//!
//! The check runs in the function's own call. It sees the same arguments, and the function's errors name the script's line.
//!
//! The interpreter raises errors by `longjmp`, and a check ends a script by unwinding. Neither may cross the other. So a
//! [`LuaStack`] has only methods that raise no error, and unwinding stops in [`check`].

#![allow(unsafe_code)]

use super::allowlist::{LuaCallTimeBound, work_on};
use super::interpreter::work;
use mlua::ffi::{self, lua_State};
use mlua::{Function, LightUserData, Lua};
use std::ffi::{CStr, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Counts the work of a call.
pub type CostCheck = fn(&LuaStack) -> CostCheckResult;
/// An error refuses the call, and is raised in the script.
pub type CostCheckResult = Result<(), &'static CStr>;

/// The upvalues of a closure. The first three are the function's own, which only the iterator of `gmatch` has.
const OWN: c_int = 3;
const FUNCTION: c_int = 4;
const BOUND: c_int = 5;

/// The work of one comparison of `table.sort`.
const COMPARISON: u64 = 8;

/// The arguments of the running call. Indexes count from 1.
pub struct LuaStack(*mut lua_State);

// SAFETY, for all methods: a `LuaStack` exists only during a call from the interpreter, which gives the call 20 free places.
// None of these functions allocates or calls a metamethod.
impl LuaStack {
    /// The index of one of the function's own upvalues.
    pub const fn upvalue(number: c_int) -> c_int {
        ffi::lua_upvalueindex(number)
    }

    /// How many arguments there are.
    pub fn count(&self) -> c_int {
        unsafe { ffi::lua_gettop(self.0) }
    }

    fn is(&self, at: c_int, kind: c_int) -> bool {
        unsafe { ffi::lua_type(self.0, at) == kind }
    }

    /// The bytes of a string.
    pub fn text(&self, at: c_int) -> Option<&[u8]> {
        self.is(at, ffi::LUA_TSTRING).then(|| unsafe {
            let mut length = 0;
            let start = ffi::lua_tolstring(self.0, at, &mut length);
            std::slice::from_raw_parts(start.cast(), length)
        })
    }

    /// A number, or a string that reads as one, converted by the interpreter itself.
    pub fn integer(&self, at: c_int) -> Option<i64> {
        unsafe { (ffi::lua_isnumber(self.0, at) != 0).then(|| ffi::lua_tointeger_(self.0, at)) }
    }

    /// As [`integer`](Self::integer), for an argument of which the interpreter keeps 32 bits.
    pub fn int(&self, at: c_int) -> Option<i64> {
        self.integer(at).map(|number| i64::from(number as i32))
    }

    /// Whether an argument is neither missing, nil nor false.
    pub fn is_true(&self, at: c_int) -> bool {
        unsafe { ffi::lua_toboolean(self.0, at) != 0 }
    }

    /// The length of a table.
    pub fn length(&self, at: c_int) -> Option<i64> {
        let length = || unsafe { ffi::lua_objlen(self.0, at) } as i64;
        self.is(at, ffi::LUA_TTABLE).then(length)
    }

    /// The length of an element of a table, as text. `None` unless it is a string or a number.
    pub fn element_bytes(&self, table: c_int, index: i64) -> Option<usize> {
        // To print a number takes as long as to copy so many bytes.
        const NUMBER_BYTES: usize = 128;
        self.length(table)?;
        unsafe { ffi::lua_rawgeti_(self.0, table, index as c_int) };
        let bytes = self.text(-1).map(<[u8]>::len);
        let bytes = bytes.or(self.is(-1, ffi::LUA_TNUMBER).then_some(NUMBER_BYTES));
        unsafe { ffi::lua_pop(self.0, 1) };
        bytes
    }

    /// Whether `prelude.lua` has marked a table as read-only: its metatable has the key `cjson.null`.
    pub fn is_read_only(&self, at: c_int) -> bool {
        unsafe {
            if !self.is(at, ffi::LUA_TTABLE) || ffi::lua_getmetatable(self.0, at) == 0 {
                return false;
            }
            ffi::lua_pushlightuserdata(self.0, std::ptr::null_mut());
            ffi::lua_rawget_(self.0, -2);
            let is_marked = self.is_true(-1);
            ffi::lua_pop(self.0, 2);
            is_marked
        }
    }

    /// Replaces an argument that is a number, or reads as one.
    pub fn set_number(&self, at: c_int, number: f64) {
        if self.integer(at).is_some() {
            unsafe {
                ffi::lua_pushnumber(self.0, number);
                ffi::lua_replace(self.0, at);
            }
        }
    }
}

/// A function in C behind its bound.
pub fn bind(
    lua: &Lua,
    function: Function,
    bound: &'static LuaCallTimeBound,
) -> mlua::Result<Function> {
    let bound = LightUserData(std::ptr::from_ref(bound).cast_mut().cast());
    // SAFETY: the stack holds the function and its bound, as `enclose` needs.
    unsafe { lua.exec_raw((function, bound), |state| enclose(state, call)) }
}

/// Replaces a function in C and a bound, on top of the stack, by a closure of `outer` with the function's upvalues.
unsafe fn enclose(state: *mut lua_State, outer: ffi::lua_CFunction) {
    unsafe {
        let function = ffi::lua_gettop(state) - 1;
        for number in 1..=OWN {
            if ffi::lua_getupvalue(state, function, number).is_null() {
                ffi::lua_pushnil(state);
            }
        }
        ffi::lua_pushvalue(state, function);
        ffi::lua_pushvalue(state, function + 1);
        ffi::lua_pushcclosure(state, outer, BOUND);
        ffi::lua_replace(state, function);
        ffi::lua_pop(state, 1);
    }
}

// SAFETY, for the functions below: the interpreter calls them as closures that `enclose` has made, or with the upvalue that
// they name. An error leaves their frames, which own nothing.

unsafe extern "C-unwind" fn call(state: *mut lua_State) -> c_int {
    unsafe {
        match bound(state) {
            LuaCallTimeBound::Checked(how) => check(state, how),
            LuaCallTimeBound::Search(how) => {
                // Numbers become strings, as they will in the function.
                for at in 1..=ffi::lua_gettop(state).min(2) {
                    ffi::lua_tolstring(state, at, std::ptr::null_mut());
                }
                check(state, how);
            }
            LuaCallTimeBound::Iterator(_) => {
                go_on(state);
                ffi::lua_pushvalue(state, LuaStack::upvalue(BOUND));
                enclose(state, iterate);
                return 1;
            }
            // Any other second argument is an error.
            LuaCallTimeBound::Sort
                if ffi::lua_isnoneornil(state, 2) != 0 || ffi::lua_isfunction(state, 2) != 0 =>
            {
                if ffi::lua_gettop(state) > 0 {
                    ffi::lua_settop(state, 2);
                    ffi::lua_pushcclosure(state, compare, 1);
                }
            }
            LuaCallTimeBound::Sort | LuaCallTimeBound::Instruction | LuaCallTimeBound::Own => {}
        }
        go_on(state)
    }
}

unsafe extern "C-unwind" fn iterate(state: *mut lua_State) -> c_int {
    unsafe {
        if let LuaCallTimeBound::Iterator(how) = bound(state) {
            check(state, how);
        }
        go_on(state)
    }
}

/// Compares two elements for `table.sort`, by the upvalue or else by `<`. Some orders take quicksort n² comparisons.
unsafe extern "C-unwind" fn compare(state: *mut lua_State) -> c_int {
    unsafe {
        check(state, |stack| {
            work(COMPARISON);
            let length = |at| stack.text(at).map_or(0, <[u8]>::len);
            work_on(length(1).min(length(2)) / 16);
            Ok(())
        });
        if ffi::lua_isnil(state, LuaStack::upvalue(1)) != 0 {
            ffi::lua_pushboolean(state, ffi::lua_lessthan(state, 1, 2));
        } else {
            ffi::lua_pushvalue(state, LuaStack::upvalue(1));
            ffi::lua_insert(state, 1);
            ffi::lua_call(state, 2, 1);
        }
        1
    }
}

unsafe fn bound(state: *mut lua_State) -> LuaCallTimeBound {
    unsafe { *ffi::lua_touserdata(state, LuaStack::upvalue(BOUND)).cast::<LuaCallTimeBound>() }
}

/// Runs the function in this call's frame.
unsafe fn go_on(state: *mut lua_State) -> c_int {
    unsafe {
        ffi::lua_tocfunction(state, LuaStack::upvalue(FUNCTION))
            .map_or(0, |function| function(state))
    }
}

/// Raises an error unless the call may go on. If the check ends the script, the interpreter remembers that.
unsafe fn check(state: *mut lua_State, how: CostCheck) {
    let checked = catch_unwind(AssertUnwindSafe(|| how(&LuaStack(state))));
    if let Err(why) = checked.unwrap_or(Err(c"the script has ended")) {
        unsafe {
            ffi::luaL_where(state, 1);
            ffi::lua_pushstring_(state, why.as_ptr());
            ffi::lua_concat(state, 2);
            ffi::lua_error(state)
        }
    }
}
