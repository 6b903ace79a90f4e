-- Prepares the keys that LOCK.GUARD watches for a shared or counted hold, because the lock key changes with every other holder. The
-- owner's guard key is deleted when its hold is cut short, and expires no later than the hold. The other is deleted by LOCK.FORCE.
-- KEYS: lock, the guard key of all holds, the group's sorted set, the owner's guard key
-- ARGV: owner, this node, clock estimate (lib/clock.lua), fence
-- Returns: 1, or 0 if the owner has no hold under that fence
local Group = require('lib.group')

local GUARD_MS = 1000
local owner, node, clock_estimate, fence = unpack(ARGV)
local group = Group.read(KEYS[1], KEYS[3], KEYS[4], node, clock_estimate)
local hold = Group.find(group, owner)
local left_ms = hold and hold.fence == fence and hold.ends - group.now_ms or 0
if left_ms <= 0 then return 0 end

-- A write aborts the transactions that watch the key, so one that will last a while is left alone.
local function keep(key, ms_max)
  local found_ms, ms = redis.call('PTTL', key), math.min(ms_max, GUARD_MS)
  if found_ms < ms / 2 or found_ms > ms_max + 1 then redis.call('SET', key, '', 'PX', ms) end
end
keep(group.guard_key, left_ms)
keep(KEYS[2], GUARD_MS)
return 1
