-- Asks for an exclusive hold. A free lock goes to the caller, or to a waiter of any node that ranks before it. A holder that asks again gets
-- a new lease, and keeps its fence unless a failover came between. A refusal writes nothing but the registration of a caller that waits.
-- KEYS: lock, fence counter, queue
-- ARGV: fence floor, context (lib/lock.lua), head of the new value (lib/value.lua), lease in ms, tail of the new value,
--   position (lib/caller.lua), this node's best waiters (0 to 2; lib/queue.lua)
-- Returns: the fence if the lock was free and nobody waited, or one of
--   'granted', fence, registered
--   'handed', fence, call, registered, time     a waiter has it now (lib/hand_over.lua)
--   'claimed', value, call, registered, time
--   'repeat', value before, value now           the caller held it already
--   'held', value, pttl, registered, time       another holds it, or it is frozen
-- `registered` is the call of this node that is now in the queue, or ''. `time` is two elements: seconds and microseconds.
local keys, args, redis_pcall = KEYS, ARGV, redis.pcall
local key, counter, queue = keys[1], keys[2], keys[3]
local floor, context, head, lease_ms, tail, first = args[1], args[2], args[3], args[4], args[5], args[7]

-- The uncontended case loads no module, because Redis creates a module's functions anew on every call. It issues the fence as
-- lib/fence.lua does while the counter is behind the clock.
local existing = redis_pcall('EXISTS', key, queue)
if existing == 0 and not first then
  -- The pattern does not match the context of a frozen lock.
  local ahead_us, clock_estimate = context:match('^(%d+)\31(%d*)\0310')
  if ahead_us then
    local time = clock_estimate == '' and redis.call('TIME') or {0, clock_estimate}
    local fence = math.max(time[1] * 1000000 + time[2] + ahead_us, floor)
    local low = fence % 100000000
    local text = string.format('%d%08d', (fence - low) / 100000000, low)
    local last = redis_pcall('SET', counter, text, 'GET')
    local is_text = type(last) == 'string'
    local is_known = is_text and #last == #text and last >= (args.terms or ''):sub(1, 16)
    local is_behind = not last or (is_text and #last <= #text and last < text)
    if is_behind and (is_known or not require('lib.epoch').check(last, args)) then
      local written = redis_pcall('SET', key, head .. text .. tail, 'PX', lease_ms)
      return written.err and written or fence
    end
    if is_text then redis.call('SET', counter, last) elseif not last then redis.call('DEL', counter) end
  end
elseif type(existing) == 'table' then
  return existing
end

local lock = require('lib.lock').open(key, counter, queue, floor, context)
return require('lib.acquire').run(lock, {head = head, lease_ms = lease_ms, tail = tail, position = args[6]}, first, args[8])
