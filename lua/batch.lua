-- Runs several calls that do not wait, in order, with the effects and replies of acquire.lua, set_nx.lua and release.lua. If none of
-- the locks has a queue, the calls share one look at the queues, one at the clock and one write of the fence counter. Every other
-- case runs the script of the single call.
-- KEYS: the lock of each call, the queue of each call, fence counter
-- ARGV: fence floor, context (see turn.lua), one letter for each call (A acquire, S SET NX, R release), one line for each call (its
--   ARGV 6; empty for a release, or if the last one applies), then for each call its ARGV 3 and 4, and for an acquire its ARGV 5
-- Returns: an array with the reply of each call; an error ends only its own call.
local redis = redis
local function acquire(KEYS, ARGV)
-- include acquire.lua
end
local function set_nx(KEYS, ARGV)
-- include set_nx.lua
end
local function release(KEYS, ARGV)
-- include release.lua
end

local ACQUIRE, SET_NX = ('AS'):byte(1, 2)
local keys, args, command = KEYS, ARGV, redis.pcall
local kinds = {args[3]:byte(1, -1)}
local count = #kinds
local counter = keys[2 * count + 1]

local standings
-- Runs `script` for call number `call`, whose arguments begin at `at`.
local function alone(script, call, at)
  local own = {args[1], args[2], args[at], args[at + 1]}
  if script ~= release then
    if not standings then
      standings = {}
      for line in args[4]:gmatch('([^\n]*)\n') do standings[#standings + 1] = line ~= '' and line or standings[#standings] or '' end
    end
    own[5], own[6] = script == acquire and args[at + 2] or '', standings[call]
  end
  local has_run, reply = pcall(script, {keys[call], counter, keys[count + call]}, own)
  if has_run or type(reply) == 'table' then return reply end
  return {err = tostring(reply)}
end

-- Raises the counter by `wanted` fences and returns the first. Returns nil, with the counter as it was, where it is ahead of the
-- clock or unusable: fence.lua deals with that.
local function reserve(wanted)
  local time = command('TIME')
  if time.err then return nil end
  local first = math.max(time[1] * 1000000 + time[2] + args[2]:match('^%d+'), args[1])
  local last = command('SET', counter, string.format('%.0f', first + wanted - 1), 'GET')
  if not last then return first end
  if type(last) == 'table' then return nil end
  if (tonumber(last) or 0) < first then return first end
  command('SET', counter, last)
end

-- The next reserved fence. Formatting a number is slow, so the text of all but its last digit is kept.
local fence, tens, tens_text
local DIGITS = {'0', '1', '2', '3', '4', '5', '6', '7', '8', '9'}

-- These three return nil where the call needs its own script.
local function acquire_free(call, at)
  -- A refused call writes nothing, so fences are reserved only once a lock is known to be free.
  fence = fence or (command('EXISTS', keys[call]) == 0 and reserve(count - call + 1))
  if not fence then return nil end
  local digit = fence % 10
  if tens ~= fence - digit then tens, tens_text = fence - digit, string.format('%.0f', (fence - digit) / 10) end
  local written = command('SET', keys[call], Value.join_digits(args[at], tens_text, DIGITS[digit + 1], args[at + 2]), 'NX', 'PX', args[at + 1])
  if not written or written.err then return nil end
  fence = fence + 1
  return fence - 1
end

local lease, lease_ms
local function set_plainly(call, at)
  if lease ~= args[at + 1] then lease, lease_ms = args[at + 1], args[at + 1]:match('^P(%d+)$') end
  if not lease_ms then return nil end
  local written = command('SET', keys[call], args[at], 'NX', 'PX', lease_ms)
  if not written then return 0 end
  if not written.err then return 1 end
end

local is_master = false
local function release_own(call, at)
  local value = command('GET', keys[call])
  if not value then
    if not is_master then
      local lock = keys[call]
      -- include lib/demoted.lua
      is_master = true
    end
    return -1
  end
  if type(value) == 'table' then return nil end
  local owner, terms = args[at], args[at + 1]
  if not Value.is_hold_of(value, owner) then return nil end
  local is_any_fence = terms == '\0311\0310' or terms == '\0310\0310'
  if not is_any_fence and terms:match('^(%d+)\31%d\0310$') ~= Value.fence(value) then return nil end
  if command('DEL', keys[call]) == 1 then return value end
end

-- Calls that do not wait create no queue, so this holds to the end of the batch.
local has_no_queues = command('EXISTS', unpack(keys, count + 1, 2 * count)) == 0

-- Redis ignores maxmemory once a script has written, so a release would let later calls take locks that they are refused alone. A SET
-- that changes nothing finds out beforehand, and if it is refused, so is every write that needs memory.
local function enforce_maxmemory()
  local queue = keys[count + 1]
  local exists = has_no_queues and 0 or command('EXISTS', queue)
  if type(exists) == 'table' then return end
  local refusal = command('SET', queue, '', exists == 0 and 'XX' or 'NX')
  if not refusal or not refusal.err or refusal.err:sub(1, 4) ~= 'OOM ' then return end
  local unchecked = command
  command = function(name, ...)
    if name == 'SET' or name == 'HSET' then return refusal end
    return unchecked(name, ...)
  end
  redis = {call = redis.call, pcall = command}
end
if args[3]:find('R[AS]') then enforce_maxmemory() end

local replies, at = {}, 5
for call = 1, count do
  local kind, reply = kinds[call], nil
  if kind == ACQUIRE then
    reply = has_no_queues and acquire_free(call, at)
    if not reply then
      reply = alone(acquire, call, at)
      -- Unless it was refused, it may have taken a fence above the reserved ones.
      if type(reply) ~= 'table' or reply[1] ~= 'held' then fence = nil end
    end
    at = at + 3
  elseif kind == SET_NX then
    reply, at = has_no_queues and set_plainly(call, at) or alone(set_nx, call, at), at + 2
  else
    reply, at = has_no_queues and release_own(call, at) or alone(release, call, at), at + 2
  end
  replies[call] = reply
end
return replies
