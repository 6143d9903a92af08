-- Sets up the globals that a script sees. This file runs once in each Lua state, and returns `prepare` and `run`, which
-- `sandbox.rs` calls for each *run*, one execution of a script.
--
-- A run has a *budget* of *steps*. A hook charges one step for each Lua instruction, but cannot see the work that a C
-- function does. This file therefore proceeds in three stages:
--
-- 1. It removes every standard function that is not listed as safe.
-- 2. It defines the other functions that scripts need. Each either charges for its work before or after it calls the C
--    function, or is written in Lua, where the hook counts it.
-- 3. It builds a function that copies all globals, so that each run gets tables of its own.
--
-- A local name with the prefix `c_` is the original C function, which a wrapper of the same name replaces. The second
-- argument of `error` chooses the line that the message names: 2 is the caller, 3 the caller's caller, and 0 no line.

-- The arguments come from `sandbox.rs`:
--
-- - search(subject, pattern, init, plain) is `string.find`, charged to the budget. For a malformed pattern it returns
--   false and a message.
-- - spend(steps) charges the budget, and raises an error once the run has been stopped.
-- - sha1hex(text) returns a SHA-1, and new_cjson() returns a new table `cjson`.
-- - seeded_state(seed) and draw(state) are the random generator, see `random.rs`.
-- - STEP_BYTES is the number of bytes that may be copied or scanned for one step.
local search, spend, sha1hex, new_cjson, seeded_state, draw, STEP_BYTES = ...

-- These variables belong to the current run: the function that executes a Redis command, the table `cjson` once the
-- script has used it, and the generator's state. No other variable of this file changes once a script has run.
local execute, cjson, random_state

-- The original functions are saved before any is removed or replaced.
local error, rawget, select, tonumber, tostring, type = error, rawget, select, tonumber, tostring, type
local loadstring, next, setfenv, setmetatable = loadstring, next, setfenv, setmetatable
local floor, modf = math.floor, math.modf
local c_pcall, c_unpack = pcall, unpack
local byte, c_find, format, c_rep, sub = string.byte, string.find, string.format, string.rep, string.sub
local concat, c_insert, c_remove, c_sort = table.concat, table.insert, table.remove, table.sort

-- Removes all fields of a library except `names`, in which each name has a space on both sides.
local function keep(library, names)
  for name in pairs(library) do
    if not c_find(names, " " .. name .. " ", 1, true) then library[name] = nil end
  end
end

keep(string, " byte char format len lower reverse sub upper ")
keep(table, " getn ")
keep(_G, " _G _VERSION assert error getmetatable ipairs math next pairs rawequal rawget rawset select "
  .. "setmetatable string table tonumber tostring type ")

-- Returns a string argument, and converts a number to a string. Raises an error for any other type.
local function text(value)
  if type(value) == "number" then return tostring(value) end
  if type(value) ~= "string" then error("bad argument (string expected, got " .. type(value) .. ")", 3) end
  return value
end

-- Returns a numeric argument. Raises an error beyond 2^30, because C would convert a very large number to an arbitrary
-- integer.
local function integer(value)
  local number = tonumber(value)
  if not (number and number > -2 ^ 30 and number < 2 ^ 30) then error("bad argument (number out of range)", 3) end
  return number
end

-- Charges for copying or scanning the string `bytes`, and returns the string. A short string is free, because the
-- instructions around the call cost more.
local function charged(bytes)
  if #bytes > 256 then spend(#bytes / STEP_BYTES) end
  return bytes
end

-- Wraps the C function `call`, whose time is in proportion to the string that it returns, so that this string is
-- charged.
local function charging(name, call)
  return function(...)
    local ok, result = c_pcall(call, ...)
    if ok then return #result > 256 and charged(result) or result end

    -- Under pcall, C does not know the function's name, and writes '?' in its message. Put `name` there.
    local unnamed = c_find(result, "'?'", 1, true)
    error(unnamed and sub(result, 1, unnamed) .. name .. sub(result, unnamed + 2) or result, 2)
  end
end

function _G.tonumber(...)
  if type((...)) == "string" then charged((...)) end
  return tonumber(...)
end

-- Errors

-- Turns the results of the C `pcall` into those that a script sees. As in Redis, an error reply is caught as its text.
local function caught(ok, ...)
  if ok then return true, ... end

  -- An exhausted budget must not be caught, so this raises its error again.
  spend(0)
  local why = ...
  if type(why) == "userdata" then return false, tostring(why) end
  return false, type(why) == "table" and rawget(why, "err") or why
end

function pcall(...) return caught(c_pcall(...)) end

-- Passes on the results of a successful call. After a failure, returns false and what `handler` makes of the error.
local function handled(handler, ok, ...)
  if ok then return true, ... end
  return false, (select(2, caught(c_pcall(handler, ...))))
end

-- Lua's own `xpcall` would call the handler from within the budget's hook, where no instructions are counted. This
-- version calls the handler after the error has unwound the stack.
function xpcall(body, handler) return handled(handler, caught(c_pcall(body))) end

-- Tables

-- Charges one step for four values. A short range is free, and C refuses a range of 8,000 values or more.
function unpack(list, first, last)
  first, last = integer(first or 1), integer(last or #list)
  if last - first > 32 and last - first < 8000 then spend((last - first) / 4) end
  return c_unpack(list, first, last)
end

local charging_concat = charging("concat", concat)

function table.concat(list, separator, first, last)
  -- Charge for each item too, because empty strings take time without making the result longer.
  if type(list) == "table" then spend((tonumber(last) or #list) - (tonumber(first) or 1)) end
  return charging_concat(list, separator, first, last)
end

function table.maxn(list)
  local most = 0
  for key in next, list do
    if type(key) == "number" and key > most then most = key end
  end
  return most
end

-- An insertion at a position moves all later items, which costs one step for four items.
function table.insert(list, ...)
  if select("#", ...) == 2 then spend((#list - integer((...))) / 4) end
  return c_insert(list, ...)
end

-- A removal at a position moves the later items too.
function table.remove(list, position)
  if position then spend((#list - integer(position)) / 4) end
  return c_remove(list, position)
end

-- The comparison is always wrapped in a Lua function, so that the hook counts it.
function table.sort(list, is_less)
  return c_sort(list, is_less and function(a, b) return is_less(a, b) end or function(a, b) return a < b end)
end

-- Strings

for _, name in ipairs({ "format", "lower", "reverse", "sub", "upper" }) do string[name] = charging(name, string[name]) end

-- Charges one step for four values, and returns the values.
local function counted(...)
  spend(select("#", ...) / 4)
  return ...
end

function string.byte(subject, first, last)
  if last then return counted(byte(subject, first, last)) end
  return byte(subject, first)
end

function string.rep(part, count)
  part = text(part)
  return part == "" and "" or charged(c_rep(part, integer(count)))
end

-- The pattern functions below are all built on `search`. Its results are `first, last, ...`: the positions of the
-- match, followed by the captures. `first` is nil without a match, and an empty match has `last < first`.
--
-- Passes on the results of `search`, or raises the error for a malformed pattern.
local function checked(first, ...)
  if first == false then error(..., 0) end
  return first, ...
end

-- Turns the results of `search` into those of `string.match`: the captures, or the whole match if there are none.
local function captures(subject, first, last, ...)
  if not first then return nil end
  if ... then return ... end
  return sub(subject, first, last)
end

-- A pattern without special characters is searched for as plain text, as in Lua itself.
function string.find(subject, pattern, init, plain)
  pattern = charged(text(pattern))
  return checked(search(text(subject), pattern, init or 1, plain or not c_find(pattern, "[%^$*+?.(%[%%%-]")))
end

function string.match(subject, pattern, init)
  subject = text(subject)
  return captures(subject, checked(search(subject, text(pattern), init or 1, false)))
end

function string.gmatch(subject, pattern)
  subject, pattern = text(subject), text(pattern)

  -- In `gmatch`, a leading `^` is no anchor, so it is escaped.
  if sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end

  -- `at` is where the next search begins. After an empty match it moves on by one byte, so that the iteration ends.
  local at = 1
  local function advance(first, last, ...)
    if not first then return end
    at = last < first and first + 1 or last + 1
    return captures(subject, first, last, ...)
  end
  return function()
    if at <= #subject + 1 then return advance(checked(search(subject, pattern, at, false))) end
  end
end

-- Returns the replacement string `template` with its escapes filled in: %0 is the `whole` match, %1 to %9 are the
-- captures in `...`, and any other escaped character stands for itself.
local function expand(template, whole, ...)
  local parts, at = {}, 1
  while true do
    local escape = c_find(template, "%", at, true)
    if not escape then return concat(parts) .. sub(template, at) end
    local value = sub(template, escape + 1, escape + 1)
    local index = tonumber(value)
    if index then value = index == 0 and whole or select(index, ...) or error("invalid capture index", 0) end
    parts[#parts + 1] = sub(template, at, escape - 1) .. value
    at = escape + 2
  end
end

-- Returns what replaces one match in `gsub`. `with` is a table that is indexed by the first capture, a function of the
-- captures, or a template. If a table or function gives nil or false, the `whole` match stays.
local function replacement(with, whole, ...)
  if type(with) == "table" then return with[...] or whole end
  if type(with) == "function" then return with(...) or whole end
  return expand(charged(text(with)), whole, ...)
end

function string.gsub(subject, pattern, with, most)
  subject, pattern, most = text(subject), text(pattern), tonumber(most) or 1 / 0

  -- An anchored pattern can match only once.
  if sub(pattern, 1, 1) == "^" and most > 1 then most = 1 end

  -- `parts` is the result so far, and covers the subject up to the position `copied`. The next search begins at `at`.
  local parts, copied, at, count = {}, 0, 1, 0
  local function replace(first, last, ...)
    if not first then return false end
    local value = replacement(with, sub(subject, first, last), captures(subject, first, last, ...))
    parts[#parts + 1] = sub(subject, copied + 1, first - 1) .. text(value)
    copied, at, count = last, last < first and first + 1 or last + 1, count + 1
    return true
  end

  -- Replace matches until the limit is reached or none is left. The loop's condition does all the work.
  while count + 1 <= most and at <= #subject + 1 and replace(checked(search(subject, pattern, at, false))) do end
  return charged(concat(parts) .. sub(subject, copied + 1)), count
end

-- Random numbers

-- Returns `value` as a number without its fraction. `name` and `position` identify the argument in an error.
local function truncated(name, position, value)
  local number = type(value) == "string" and tonumber(charged(value)) or value
  if type(number) == "number" then return (modf(number)) end
  error("bad argument #" .. position .. " to '" .. name .. "' (number expected, got " .. type(value) .. ")", 3)
end

function math.randomseed(seed) random_state = seeded_state(truncated("randomseed", 1, seed)) end

function math.random(...)
  local count, first, second = select("#", ...), ...
  local fraction
  random_state, fraction = draw(random_state)
  if count == 0 then return fraction end
  if count > 2 then error("wrong number of arguments", 2) end

  -- One argument gives the range 1 to `first`, and two give the range `first` to `second`.
  local least, most = 1, truncated("random", 1, first)
  if count == 2 then least, most = most, truncated("random", 2, second) end
  if not (least <= most) then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
  return floor(fraction * (most - least + 1)) + least
end

-- The library `redis`

-- Implements `redis.pcall`: executes a command, and returns its reply. An error is returned as a table with `err`.
local function try(...)
  local words, count = { ... }, select("#", ...)
  if count == 0 then return { err = "ERR Please specify at least one argument for this redis lib call" } end
  for at = 1, count do
    if type(words[at]) == "number" then
      words[at] = format("%.17g", words[at])
    elseif type(words[at]) ~= "string" then
      return { err = "ERR Lua redis lib command arguments must be strings or integers" }
    end
  end
  return execute(words)
end

redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
  pcall = try,
  call = function(...)
    local reply = try(...)
    if type(reply) == "table" and reply.err then error(reply) end
    return reply
  end,
  error_reply = function(message)
    message = text(message)
    if sub(message, 1, 1) == "-" then message = sub(message, 2) end
    return { err = c_find(message, " ", 1, true) and message or "ERR " .. message }
  end,
  status_reply = function(message) return { ok = text(message) } end,
  sha1hex = function(value) return sha1hex(text(value)) end,
  log = function() end,
  replicate_commands = function() return true end,
  setresp = function(version)
    if version ~= 2 then error("raftmap's scripts use RESP2 alone", 2) end
  end,
}

-- Runs

-- Returns a function that makes deep copies of the table `original`. That function is compiled from a table
-- constructor, which sizes its table once and needs no loop. For a table with the function `f` and the table `t`, the
-- source is
--
--     local f, t = ... return function() return {f = f, t = t()} end
--
-- where the local `t` is the copier of the inner table.
local function copier(original)
  local names, values, fields = {}, {}, {}
  for name, value in next, original do
    local at, is_table = #names + 1, type(value) == "table"
    names[at] = name
    values[at] = is_table and copier(value) or value
    fields[at] = name .. " = " .. name .. (is_table and "()" or "")
  end
  local source = "local " .. concat(names, ", ") .. " = ... return function() return {" .. concat(fields, ", ") .. "} end"
  return loadstring(source, "=copier")(c_unpack(values))
end

-- `_G` refers to itself, which a deep copy could not follow. `prepare` adds that field to each copy.
local originals = _G
originals._G = nil
local copy_globals = copier(originals)

-- Handles the read of a global that does not exist. That is an error, except for `cjson`, which is made on first use.
local function read_absent(_, name)
  if name ~= "cjson" then error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end
  cjson = cjson or new_cjson()
  return cjson
end

-- Handles the assignment to a global that does not exist.
local function write_absent() error("Attempt to modify a readonly table", 2) end

-- Gives the script new globals. Returns the metatable that strings must have in its run.
local function prepare(script, keys, args)
  cjson, random_state = nil, nil
  local globals = copy_globals()
  globals._G, globals.KEYS, globals.ARGV = globals, keys, args
  setfenv(script, setmetatable(globals, { __index = read_absent, __newindex = write_absent }))
  return { __index = globals.string }
end

-- The globals of a compiled script between its runs, so that it keeps no garbage alive.
local NO_GLOBALS = {}

-- Runs a prepared script, whose Redis commands go to `execute_command`. Returns true and the script's result, or false
-- and the text of an error reply.
local function run(script, execute_command)
  execute = execute_command
  local ok, result = c_pcall(script)
  setfenv(script, NO_GLOBALS)
  if ok then return true, result end
  return false, type(result) == "table" and rawget(result, "err") or "ERR " .. tostring(result)
end

return prepare, run
