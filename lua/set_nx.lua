-- SET NX on a lock key. A free lock goes to the caller, or to a waiter of any node that ranks before it. A key that exists is another's,
-- whatever its value. A refusal writes nothing but the registration of a caller that waits.
-- KEYS: lock, fence counter, queue. While the slot is moving there may be only the lock, and waiters are then ignored.
-- ARGV: fence floor, context (lib/lock.lua), value, lease (lib/lock.lua), position (lib/caller.lua), this node's best waiters (0 to 2)
-- Returns: 1 set, 0 not set, or one of the arrays of acquire.lua, with a fence of 0
local key, counter, queue = KEYS[1], KEYS[2], KEYS[3]
local floor, context, value, lease, position, first, second = unpack(ARGV)

-- The uncontended case, which loads no module for the usual kind of lease. The pattern does not match the context of a frozen lock.
if not queue then first, second = nil, nil end
local existing = redis.pcall('EXISTS', key, queue or key)
if type(existing) == 'table' then return existing end
if existing == 0 and not first and context:find('^%d+\31%d*\0310') then
  local written
  if lease:sub(1, 1) == 'P' then
    written = redis.pcall('SET', key, value, 'PX', lease:sub(2))
  else
    written = redis.pcall('SET', key, value, require('lib.lock').expiry(lease))
  end
  return written.err and written or 1
end

local lock = require('lib.lock').open(key, counter, queue, floor, context)
return require('lib.set_nx').run(lock, {value = value, lease = lease, position = position}, first, second)
