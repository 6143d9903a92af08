-- Sets up the globals, of which each run of a script gets a copy. Returns two functions: `prepare` and `run`.
--
-- The budget's hook counts only Lua instructions. So a C function whose time grows with its arguments is charged for them, or
-- replaced.

local search, spend, sha1hex, new_cjson, seeded_state, draw, STEP_BYTES = ...

-- These belong to one run. No other variable of this file changes once a script has run.
local execute, cjson, random_state

local error, rawget, select, tonumber, tostring, type = error, rawget, select, tonumber, tostring, type
local loadstring, next, setfenv, setmetatable = loadstring, next, setfenv, setmetatable
local floor, modf = math.floor, math.modf
local c_pcall, c_unpack = pcall, unpack
local byte, c_find, format, c_rep, sub = string.byte, string.find, string.format, string.rep, string.sub
local concat, c_insert, c_remove, c_sort = table.concat, table.insert, table.remove, table.sort

-- Removes all fields of a library but the named ones.
local function keep(library, names)
  for name in pairs(library) do
    if not c_find(names, " " .. name .. " ", 1, true) then library[name] = nil end
  end
end

keep(string, " byte char format len lower reverse sub upper ")
keep(table, " getn ")
keep(_G, " _G _VERSION assert error getmetatable ipairs math next pairs rawequal rawget rawset select "
  .. "setmetatable string table tonumber tostring type ")

local function text(value)
  if type(value) == "number" then return tostring(value) end
  if type(value) ~= "string" then error("bad argument (string expected, got " .. type(value) .. ")", 3) end
  return value
end

-- C converts a number outside this range to an arbitrary integer.
local function integer(value)
  local number = tonumber(value)
  if not (number and number > -2 ^ 30 and number < 2 ^ 30) then error("bad argument (number out of range)", 3) end
  return number
end

-- Charges for copying or scanning a string, unless the instructions around it cost more.
local function charged(bytes)
  if #bytes > 256 then spend(#bytes / STEP_BYTES) end
  return bytes
end

-- Wraps a C function whose time is in proportion to the string that it returns. Its errors name the script's line.
local function charging(name, call)
  return function(...)
    local ok, result = c_pcall(call, ...)
    if ok then return #result > 256 and charged(result) or result end
    local unnamed = c_find(result, "'?'", 1, true)
    error(unnamed and sub(result, 1, unnamed) .. name .. sub(result, unnamed + 2) or result, 2)
  end
end

function _G.tonumber(...)
  if type((...)) == "string" then charged((...)) end
  return tonumber(...)
end

-- Errors

-- An exhausted budget cannot be caught. As in Redis, an error reply is caught as its text.
local function caught(ok, ...)
  if ok then return true, ... end
  spend(0)
  local why = ...
  if type(why) == "userdata" then return false, tostring(why) end
  return false, type(why) == "table" and rawget(why, "err") or why
end

function pcall(...) return caught(c_pcall(...)) end

local function handled(handler, ok, ...)
  if ok then return true, ... end
  return false, (select(2, caught(c_pcall(handler, ...))))
end

-- Lua's own would call the handler from within the hook, where no hook runs.
function xpcall(body, handler) return handled(handler, caught(c_pcall(body))) end

-- Tables

function unpack(list, first, last)
  first, last = integer(first or 1), integer(last or #list)
  if last - first > 32 and last - first < 8000 then spend((last - first) / 4) end
  return c_unpack(list, first, last)
end

local charging_concat = charging("concat", concat)

function table.concat(list, separator, first, last)
  -- Empty strings take time and leave no trace in the result.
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

function table.insert(list, ...)
  if select("#", ...) == 2 then spend((#list - integer((...))) / 4) end
  return c_insert(list, ...)
end

function table.remove(list, position)
  if position then spend((#list - integer(position)) / 4) end
  return c_remove(list, position)
end

function table.sort(list, is_less)
  return c_sort(list, is_less and function(a, b) return is_less(a, b) end or function(a, b) return a < b end)
end

-- Strings

for _, name in ipairs({ "format", "lower", "reverse", "sub", "upper" }) do string[name] = charging(name, string[name]) end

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

local function checked(first, ...)
  if first == false then error(..., 0) end
  return first, ...
end

local function captures(subject, first, last, ...)
  if not first then return nil end
  if ... then return ... end
  return sub(subject, first, last)
end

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
  if sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end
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

-- The replacement string of gsub, with %0 to %9 filled in.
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

local function replacement(with, whole, ...)
  if type(with) == "table" then return with[...] or whole end
  if type(with) == "function" then return with(...) or whole end
  return expand(charged(text(with)), whole, ...)
end

function string.gsub(subject, pattern, with, most)
  subject, pattern, most = text(subject), text(pattern), tonumber(most) or 1 / 0
  if sub(pattern, 1, 1) == "^" and most > 1 then most = 1 end
  local parts, copied, at, count = {}, 0, 1, 0
  local function replace(first, last, ...)
    if not first then return false end
    local value = replacement(with, sub(subject, first, last), captures(subject, first, last, ...))
    parts[#parts + 1] = sub(subject, copied + 1, first - 1) .. text(value)
    copied, at, count = last, last < first and first + 1 or last + 1, count + 1
    return true
  end
  while count + 1 <= most and at <= #subject + 1 and replace(checked(search(subject, pattern, at, false))) do end
  return charged(concat(parts) .. sub(subject, copied + 1)), count
end

-- Random numbers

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
  local least, most = 1, truncated("random", 1, first)
  if count == 2 then least, most = most, truncated("random", 2, second) end
  if not (least <= most) then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
  return floor(fraction * (most - least + 1)) + least
end

-- The library `redis`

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

-- Returns a function that makes deep copies. It is compiled from a constructor, which sizes its table once and calls no `next`.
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

local originals = _G
originals._G = nil
local copy_globals = copier(originals)

local function read_absent(_, name)
  if name ~= "cjson" then error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end
  cjson = cjson or new_cjson()
  return cjson
end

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

-- Returns true and the script's result, or false and an error reply.
local function run(script, execute_command)
  execute = execute_command
  local ok, result = c_pcall(script)
  setfenv(script, NO_GLOBALS)
  if ok then return true, result end
  return false, type(result) == "table" and rawget(result, "err") or "ERR " .. tostring(result)
end

return prepare, run
