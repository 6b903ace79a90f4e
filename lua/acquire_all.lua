-- Takes several locks, all or none. Those that the caller holds already keep their fence, level, acquired_at and meta. They get a new lease
-- and name this call, so that an undo of the old value leaves them alone. A refusal writes nothing.
-- If the new values are provisional, the call can still fail in another slot, and locks that the caller holds stay as they are.
-- KEYS: lock 1 … n, queue 1 … n, fence counter
-- ARGV: fence floor, head of a new value (lib/value.lua), lease in ms, its tail, how far fences run ahead of the upstream's clock in µs,
--   clock estimate (lib/clock.lua), min_trusted_fence (lib/lock.lua), for each lock 1 if a rule declares the key a lock, for each lock the
--   fence of this node's lease on it or '', and one digit for each lock: the lowest level that its freeze allows, or 0
-- Returns: one of
--   'granted', then for each lock its fence if it was free, or {value before, value now} if the caller held it
--   'in the way', number, is provisional     the first lock that another holds, or that is free and has waiters
--   'no lock', number                        that key is data
local Fence = require('lib.fence')
local Value = require('lib.value')

local count = (#KEYS - 1) / 2
local floor, head, lease_ms, tail, ahead_us, clock_estimate, min_trusted_fence = unpack(ARGV, 1, 7)
local fences = {counter = KEYS[#KEYS], floor = floor, ahead_us = ahead_us, clock_estimate = clock_estimate}
local wanted = Value.parse(head .. '0' .. tail)

-- The holds that the caller has already, with their remaining leases.
local holds = {}
for i = 1, count do
  local value = redis.pcall('GET', KEYS[i])
  if type(value) == 'table' then return value end
  if value then
    local hold = Value.parse(value)
    if not hold and ARGV[7 + i] ~= '1' and redis.call('PTTL', KEYS[i]) == -1 then return {'no lock', i} end
    -- A claim is not a hold yet.
    if not hold or hold.owner ~= wanted.owner or hold.is_claim then return {'in the way', i, hold and hold.is_provisional and 1 or 0} end
    hold.left_ms = redis.call('PTTL', KEYS[i])
    holds[i] = hold
  else
    local queues = redis.pcall('EXISTS', KEYS[count + i])
    if type(queues) == 'table' then return queues end
    local waiter = queues == 1 and require('lib.queue').read(KEYS[count + i], nil).rival
    if waiter and require('lib.queue').parse(waiter).level >= ARGV[8 + 2 * count]:sub(i, i) then return {'in the way', i, 0} end
  end
end

-- The next two functions return the lock's part of the reply, or the upstream's error.
local function take(key)
  local fence = Fence.issue(fences)
  if fence.err then return fence end
  local written = redis.pcall('SET', key, head .. fence.text .. tail, 'PX', lease_ms)
  return written.err and written or fence.number
end

local function repeat_hold(key, hold, current_fence)
  if wanted.is_provisional then return {hold.value, hold.value} end
  local fence = hold.fence
  -- A failover may have brought the hold back after it had ended, and after others were given higher fences.
  if tonumber(fence) < tonumber(min_trusted_fence) and fence ~= current_fence then
    local issued = Fence.issue(fences, fence)
    if issued.err then return issued end
    fence = issued.text
  end
  -- No client was told of a provisional hold, so replacing one is no repeat; see lib/acquire.lua.
  local is_repeat = not hold.is_provisional and hold.grantor ~= wanted.grantor
  local grantor = is_repeat and Value.mark_repeat(wanted.grantor) or wanted.grantor
  local meta = hold.meta == Value.PROVISIONAL_META and '' or hold.meta
  local value = Value.encode(hold.owner, fence, hold.level, hold.acquired_at, grantor, meta)
  local written = redis.pcall('SET', key, value, 'PX', lease_ms)
  return written.err and written or {hold.value, value}
end

local function restore(key, hold)
  if not hold then
    redis.pcall('DEL', key)
  elseif hold.left_ms > 0 then
    redis.pcall('SET', key, hold.value, 'PX', hold.left_ms)
  else
    redis.pcall('SET', key, hold.value)
  end
end

local reply = {'granted'}
for i = 1, count do
  local result = holds[i] and repeat_hold(KEYS[i], holds[i], ARGV[7 + count + i]) or take(KEYS[i])
  if type(result) == 'table' and result.err then
    for written = 1, i - 1 do restore(KEYS[written], holds[written]) end
    return result
  end
  reply[i + 1] = result
end
return reply
