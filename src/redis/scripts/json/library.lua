-- The Lua part of the library `cjson`. It checks arguments, keeps the settings, and raises errors so that they name the
-- script's line. The chunk returns `new`, the function that makes a table `cjson` with the default settings.
--
-- The arguments come from `mod.rs`. `encode(value, settings, next)` and `decode(text, settings)` do the real work, and
-- return true and the result, or false and a message. `null` is the value that stands for JSON's null.

local encode, decode, null = ...
local error, next, select, tonumber, type = error, next, select, tonumber, type

local INTEGER_MAX = 2 ^ 31 - 1

-- Returns Lua's usual message for a bad argument at `position` of the function `name`.
local function bad(position, name, why)
  return "bad argument #" .. position .. " to '" .. name .. "' (" .. why .. ")"
end

-- A *check* is a function that validates a new value of a setting. It returns the value to keep, or nil and what is
-- wrong.

-- Returns the check for an integer from `least` to `most`. A fraction is rounded down.
local function integer(least, most)
  return function(value)
    local number = tonumber(value)
    if not number then return nil, "number expected, got " .. type(value) end
    number = number - number % 1
    if number >= least and number <= most then return number end
    return nil, "expected integer between " .. least .. " and " .. most
  end
end

-- Returns the check for a boolean, which may also be given as "on" or "off". `third` is a further allowed value, or
-- nil.
local function switch(third)
  return function(value)
    if type(value) == "boolean" or value == third then return value end
    if value == "on" or value == "off" then return value == "on" end
    if type(value) ~= "string" and type(value) ~= "number" then return nil, "string expected, got " .. type(value) end
    return nil, "invalid option '" .. value .. "'"
  end
end

-- The *setters*, which are the functions of `cjson` that change settings. Each has one *field* for each of its
-- arguments: { the setting's name, its check, its default }.
local SETTERS = {
  decode_invalid_numbers = { { "decode_invalid_numbers", switch(), true } },
  decode_max_depth = { { "decode_max_depth", integer(1, INTEGER_MAX), 1000 } },
  encode_invalid_numbers = { { "encode_invalid_numbers", switch("null"), false } },
  encode_keep_buffer = { { "encode_keep_buffer", switch(), true } },
  encode_max_depth = { { "encode_max_depth", integer(1, INTEGER_MAX), 1000 } },
  encode_number_precision = { { "encode_number_precision", integer(1, 14), 14 } },
  encode_sparse_array = {
    { "sparse_convert", switch(), false },
    { "sparse_ratio", integer(0, INTEGER_MAX), 2 },
    { "sparse_safe", integer(0, INTEGER_MAX), 10 },
  },
}

-- Returns the setter `name`, which stores its arguments in `settings`. A nil argument leaves its setting unchanged. The
-- setter returns the resulting values, so `cjson.encode_sparse_array(true)` returns true, 2, 10.
local function setter(name, fields, settings)
  return function(...)
    if select("#", ...) > #fields then error(bad(#fields + 1, name, "found too many arguments"), 2) end

    -- `field[1]` is the setting's name, and `field[2]` its check.
    local values = { ... }
    for at, field in next, fields do
      if values[at] ~= nil then
        local value, why = field[2](values[at])
        if why then error(bad(1, name, why), 2) end
        settings[field[1]] = value
      end
      values[at] = settings[field[1]]
    end
    if #fields == 1 then return values[1] end
    return values[1], values[2], values[3]
  end
end

-- Returns a new table `cjson`, which has settings of its own.
local function new()
  local cjson, settings = { _NAME = "cjson", _VERSION = "2.1.0", new = new, null = null }, {}

  -- Give each setting its default, `field[3]`, and add the setters.
  for name, fields in next, SETTERS do
    for _, field in next, fields do settings[field[1]] = field[3] end
    cjson[name] = setter(name, fields, settings)
  end

  function cjson.encode(...)
    if select("#", ...) ~= 1 then error(bad(1, "encode", "expected 1 argument"), 2) end
    local ok, text = encode(..., settings, next)
    if not ok then error(text, 2) end
    return text
  end

  function cjson.decode(...)
    if select("#", ...) ~= 1 then error(bad(1, "decode", "expected 1 argument"), 2) end
    local kind = type((...))
    if kind ~= "string" and kind ~= "number" then error(bad(1, "decode", "string expected, got " .. kind), 2) end
    local ok, value = decode(..., settings)
    if not ok then error(value, 2) end
    return value
  end

  return cjson
end

return new
