-- Runs one call of a batch in any state of its lock. batch.lua describes the keys and arguments.
local Lock = require('lib.lock')

local function position_of(lines, call)
  local number, position = 0, ''
  for line in lines:gmatch('([^\n]*)\n') do
    number = number + 1
    if line ~= '' then position = line end
    if number == call then return position end
  end
end

-- The arguments of call number `call` begin at `args[at]`.
local function run(keys, args, call, at, oom_error)
  local floor, context, letters, position_lines = unpack(args, 1, 4)
  local letter = letters:sub(call, call)
  local lock = Lock.open(keys[call], keys[#keys], keys[#letters + call], floor, context)
  lock.oom_error = oom_error
  if letter == 'R' or letter == 'K' then
    local owner, terms = args[at], args[at + 1]
    if letter == 'K' then owner, terms = require('lib.value').parse(owner).owner, position_of(position_lines, call) end
    local value = redis.pcall('GET', lock.key)
    if type(value) == 'table' then return value end
    return require('lib.release').run(lock, owner, terms, value, {})
  end
  local position = position_of(position_lines, call)
  if letter == 'S' then return require('lib.set_nx').run(lock, {value = args[at], lease = args[at + 1], position = position}) end
  if position:sub(-1) == '\31' then
    -- The owner and the meta can contain a line end, so the waiter's last fields are taken from the value.
    local hold = require('lib.value').parse(args[at] .. '0' .. args[at + 2])
    position = position .. #hold.owner .. '\31' .. hold.owner .. hold.meta
  end
  return require('lib.acquire').run(lock, {head = args[at], lease_ms = args[at + 1], tail = args[at + 2], position = position})
end

return {run = run}
