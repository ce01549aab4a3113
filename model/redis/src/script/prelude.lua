-- Makes what scripts see. Runs once in each interpreter.
--
-- The interpreter's libraries have only the functions of `allowlist.rs` by now. That list must also name each function that
-- this file adds.
--
-- `native` has functions of Rust. They answer whether they have failed, and then their results or the error. `lift` makes
-- a function of such a one that raises the error.
local native, lift, null = ...
local collectgarbage, error, getmetatable, loadstring, next, pairs, pcall, rawget, rawset, select, setmetatable, type, xpcall =
  collectgarbage, error, getmetatable, loadstring, next, pairs, pcall, rawget, rawset, select, setmetatable, type, xpcall
local byte, concat, find, floor = string.byte, table.concat, string.find, math.floor

local READONLY = "Attempt to modify a readonly table"

-- What scripts can't change is shown by a proxy table, which is always empty. From each of these to what is behind it.
local behind = {}

local refuse = lift(function()
  return true, READONLY
end)

local function read_only_proxy(table)
  -- The key `null` tells `table.insert`.
  local shown = setmetatable({}, { __index = table, __newindex = refuse, __metatable = false, [null] = true })
  behind[shown] = table
  return shown
end

-- As in Redis, an error is a table, to which the place is added when it ends the script.
local function fail(text)
  return true, { err = "ERR " .. text }
end

local globals = {
  _VERSION = _VERSION,
  assert = assert,
  error = error,
  getmetatable = getmetatable,
  ipairs = ipairs,
  next = next,
  rawequal = rawequal,
  select = select,
  tonumber = tonumber,
  tostring = tostring,
  type = type,
  unpack = unpack,
}

-- An error that is a table is caught as its text.
local function caught(ok, err, ...)
  if not ok and type(err) == "table" then
    local text = err.err
    if type(text) == "string" or type(text) == "number" then
      return false, text
    end
  end
  return ok, err, ...
end

function globals.pcall(...)
  return caught(pcall(...))
end

-- If the script is ended while the stack is almost full, the handler gets an ordinary error. It must not run then, because the
-- interpreter would not count its instructions.
function globals.xpcall(...)
  if select("#", ...) < 2 then
    return xpcall(...)
  end
  local f, handler = ...
  return xpcall(f, function(err)
    native.stay_ended()
    return handler(err)
  end)
end

function globals.pairs(t)
  local table = behind[t]
  if table then
    return function(_, key)
      return next(table, key)
    end, t, nil
  end
  return pairs(t)
end

function globals.rawget(t, key)
  return rawget(behind[t] or t, key)
end

-- Makes a function that changes its first argument refuse proxy tables.
local function careful(f)
  return lift(function(t, ...)
    if behind[t] then
      return fail(READONLY)
    end
    return false, f(t, ...)
  end)
end
globals.rawset = careful(rawset)
globals.setmetatable = careful(setmetatable)

-- These three are written in Lua, so that their instructions count.
local function wrong(name, at, expected, value)
  if type(value) ~= expected then
    return "bad argument #" .. at .. " to '" .. name .. "' (" .. expected .. " expected, got " .. type(value) .. ")"
  end
end

table.foreach = lift(function(t, f)
  local why = wrong("foreach", 1, "table", t) or wrong("foreach", 2, "function", f)
  if why then
    return true, why
  end
  for key, value in next, t do
    local result = f(key, value)
    if result ~= nil then
      return false, result
    end
  end
end)

table.foreachi = lift(function(t, f)
  local why = wrong("foreachi", 1, "table", t) or wrong("foreachi", 2, "function", f)
  if why then
    return true, why
  end
  for at = 1, #t do
    local result = f(at, rawget(t, at))
    if result ~= nil then
      return false, result
    end
  end
end)

table.maxn = lift(function(t)
  local why, most = wrong("maxn", 1, "table", t), 0
  if why then
    return true, why
  end
  for key in next, t do
    if type(key) == "number" and key > most then
      most = key
    end
  end
  return false, most
end)

-- The interpreter trusts compiled code. So only text is loaded.
function globals.loadstring(text, name)
  if type(text) == "string" and byte(text, 1) == 27 then
    return nil, "compiled code is not loaded"
  end
  return loadstring(text, name)
end

function globals.load(read, name)
  local pieces = {}
  while true do
    local piece = read()
    if piece == nil or piece == "" then
      return globals.loadstring(concat(pieces), name or "=(load)")
    end
    pieces[#pieces + 1] = piece
  end
end

-- Scripts of all users share the heap and its strings. Its size would tell whether another script has seen a string, so it is hidden.
function globals.gcinfo()
  return 0
end

-- Other options would outlast the script.
function globals.collectgarbage(option, value)
  if option == nil or option == "collect" or option == "step" then
    collectgarbage(option, value)
  end
  return option == "step" or 0
end

math.random = lift(function(...)
  local r, count = native.random(), select("#", ...)
  if count == 0 then
    return false, r
  end
  local low, high = ...
  if count == 1 then
    low, high = 1, low
  elseif count > 2 then
    return true, "wrong number of arguments"
  end
  if type(low) ~= "number" or type(high) ~= "number" then
    return true, "bad argument #1 to 'random' (number expected, got " .. type(low) .. ")"
  end
  low, high = floor(low), floor(high)
  if low > high then
    return true, "bad argument #" .. count .. " to 'random' (interval is empty)"
  end
  return false, floor(r * (high - low + 1)) + low
end)

math.randomseed = lift(native.randomseed)

local redis = {
  LOG_DEBUG = 0,
  LOG_VERBOSE = 1,
  LOG_NOTICE = 2,
  LOG_WARNING = 3,
  REPL_NONE = 0,
  REPL_AOF = 1,
  REPL_SLAVE = 2,
  REPL_REPLICA = 2,
  REPL_ALL = 3,
  REDIS_VERSION = native.redis_version,
  REDIS_VERSION_NUM = native.redis_version_number,
  -- Only scripts that were written for Valkey read these three.
  SERVER_NAME = "valkey",
  VALKEY_VERSION = native.valkey_version,
  VALKEY_VERSION_NUM = native.valkey_version_number,
}

-- Rust sets `native.call` for each script. Its stack has no room for all that `unpack` can give. So many arguments come as a
-- table, behind a value that no script has.
local function call(...)
  local count = select("#", ...)
  if count > 4000 then
    return native.call(native, { ... }, count)
  end
  return native.call(...)
end

redis.call = lift(call)

function redis.pcall(...)
  local _, reply = call(...)
  return reply
end

local function is_one_string(...)
  return select("#", ...) == 1 and type((...)) == "string"
end

function redis.error_reply(...)
  if not is_one_string(...) then
    return { err = "ERR wrong number or type of arguments" }
  end
  return { err = native.error_text((...)) }
end

function redis.status_reply(...)
  if not is_one_string(...) then
    return { err = "ERR wrong number or type of arguments" }
  end
  return { ok = (...) }
end

redis.sha1hex = lift(function(...)
  if select("#", ...) ~= 1 then
    return fail("wrong number of arguments")
  end
  return false, native.sha1hex((...))
end)

redis.log = lift(function(...)
  local count = select("#", ...)
  if count < 2 then
    return fail("redis.log() requires two arguments or more.")
  end
  local level = ...
  if type(level) ~= "number" then
    return fail("First argument must be a number (log level).")
  end
  if level < redis.LOG_DEBUG or level > redis.LOG_WARNING then
    return fail("Invalid log level.")
  end
  local words = {}
  for at = 2, count do
    local word = select(at, ...)
    if type(word) == "string" or type(word) == "number" then
      words[#words + 1] = word
    end
  end
  native.log(level, concat(words, " "))
end)

redis.setresp = lift(function(...)
  if select("#", ...) ~= 1 then
    return fail("redis.setresp() requires one argument.")
  end
  local version = ...
  if version ~= 2 and version ~= 3 then
    return fail("RESP version must be 2 or 3.")
  end
  native.setresp(version)
end)

-- All replicas always get all writes.
redis.set_repl = lift(function(...)
  if select("#", ...) ~= 1 then
    return fail("redis.set_repl() requires one argument.")
  end
  local flags = ...
  if type(flags) ~= "number" or flags < 0 or flags > 3 then
    return fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
end)

function redis.replicate_commands()
  return true
end

-- There is no debugger.
function redis.breakpoint()
  return false
end

function redis.debug() end

redis.acl_check_cmd = lift(function(...)
  local allows, why = native.allows(...)
  if why then
    return fail(why)
  end
  return false, allows
end)

local cjson = { _NAME = "cjson", _VERSION = "2.1.0", null = null }
for name, f in pairs(native.cjson) do
  cjson[name] = lift(f)
end
function cjson.new()
  return globals.cjson
end

local cmsgpack = {
  _NAME = "cmsgpack",
  _VERSION = "lua-cmsgpack 0.4.0",
  pack = lift(native.cmsgpack.pack),
  unpack = lift(native.cmsgpack.unpack),
  unpack_one = lift(native.cmsgpack.unpack_one),
  unpack_limit = lift(native.cmsgpack.unpack_limit),
}

local struct = {
  pack = lift(native.struct.pack),
  size = lift(native.struct.size),
  unpack = lift(native.struct.unpack),
}

local bit = {}
for name, f in pairs(native.bit) do
  bit[name] = lift(f)
end

local libraries = {
  bit = bit,
  cjson = cjson,
  cmsgpack = cmsgpack,
  coroutine = coroutine,
  math = math,
  os = { clock = native.clock },
  redis = redis,
  string = string,
  struct = struct,
  table = table,
}
for name, library in pairs(libraries) do
  globals[name] = read_only_proxy(library)
end
-- Valkey's name for the same table.
globals.server = globals.redis

local strings = getmetatable("")
strings.__metatable = read_only_proxy({ __index = globals.string })

local missing = {
  __index = lift(function(_, name)
    return true, "Script attempted to access nonexistent global variable '" .. tostring(name) .. "'"
  end),
}
setmetatable(globals, missing)
globals._G = read_only_proxy(globals)

-- Libraries of functions. While a library is loaded, it sees little more than `redis.register_function`. Its functions see
-- what scripts see.

-- The functions so far; nil unless a library is being loaded.
local registered

local function is_text(value)
  return type(value) == "string" or type(value) == "number"
end

local flags = {
  ["no-writes"] = true,
  ["allow-oom"] = true,
  ["allow-stale"] = true,
  ["no-cluster"] = true,
  ["allow-cross-slot-keys"] = true,
}

-- What is wrong with a named argument, or nothing.
local function named(to, name, value)
  if name == "function_name" then
    if not is_text(value) then
      return "function_name argument given to redis.register_function must be a string"
    end
    to.name = tostring(value)
  elseif name == "description" then
    if not is_text(value) then
      return "description argument given to redis.register_function must be a string"
    end
    to.description = tostring(value)
  elseif name == "callback" then
    if type(value) ~= "function" then
      return "callback argument given to redis.register_function must be a function"
    end
    to.callback = value
  elseif name == "flags" then
    if type(value) ~= "table" then
      return "flags argument to redis.register_function must be a table representing function flags"
    end
    for at = 1, #value do
      local flag = value[at]
      if not flags[flag] then
        return "unknown flag given"
      end
      to.flags[flag] = true
    end
  else
    return "unknown argument given to redis.register_function"
  end
end

local function register_function(...)
  if not registered then
    return fail("redis.register_function can only be called on FUNCTION LOAD command")
  end
  local new = { flags = {} }
  local count, first, second = select("#", ...), ...
  if count == 1 then
    if type(first) ~= "table" then
      return fail(
        "calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments)."
      )
    end
    for name, value in pairs(first) do
      local wrong = named(new, name, value)
      if wrong then
        return fail(wrong)
      end
    end
    if not new.name then
      return fail("redis.register_function must get a function name argument")
    elseif not new.callback then
      return fail("redis.register_function must get a callback argument")
    end
  elseif count ~= 2 then
    return fail("wrong number of arguments to redis.register_function")
  elseif not is_text(first) then
    return fail("first argument to redis.register_function must be a string")
  elseif type(second) ~= "function" then
    return fail("second argument to redis.register_function must be a function")
  else
    new.name, new.callback = tostring(first), second
  end
  if not find(new.name, "^[%w_]+$") then
    return fail(
      "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long"
    )
  end
  for at = 1, #registered do
    if registered[at].name == new.name then
      return fail("Function already exists in the library")
    end
  end
  registered[#registered + 1] = new
  return false
end

local loading = setmetatable({
  redis = read_only_proxy(setmetatable({
    LOG_DEBUG = redis.LOG_DEBUG,
    LOG_VERBOSE = redis.LOG_VERBOSE,
    LOG_NOTICE = redis.LOG_NOTICE,
    LOG_WARNING = redis.LOG_WARNING,
    REDIS_VERSION = redis.REDIS_VERSION,
    REDIS_VERSION_NUM = redis.REDIS_VERSION_NUM,
    SERVER_NAME = redis.SERVER_NAME,
    VALKEY_VERSION = redis.VALKEY_VERSION,
    VALKEY_VERSION_NUM = redis.VALKEY_VERSION_NUM,
    log = redis.log,
    register_function = lift(register_function),
  }, missing)),
}, missing)
loading.server = loading.redis

-- The globals of libraries. What they see there changes when they are loaded.
local seen = { __newindex = refuse, __metatable = false }
local place = setmetatable({}, seen)

-- Loads a library; the functions that it registers.
local function load(library)
  seen.__index, registered = loading, {}
  native.setfenv(library, place)
  local ok, why = xpcall(library, native.blame)
  local found = registered
  seen.__index, registered = globals, nil
  return ok, ok and found or why
end

-- Runs a script, or a function with its keys and arguments.
local function run(script, ...)
  if select("#", ...) == 0 then
    return xpcall(script, native.blame)
  end
  local keys, args = ...
  return xpcall(function()
    return script(keys, args)
  end, native.blame)
end

return globals, run, load
