-- Prepares the keys that LOCK.GUARD watches for a shared or counted hold, because the lock key changes with every other holder. The
-- subject's guard key is deleted when its hold is cut short, and expires no later than the hold. The other is deleted by LOCK.FORCE.
-- KEYS: lock, the guard key of all holds   Options (see shared/group.lua): the fence
-- Returns: 1, or 0 if the subject has no hold under that fence
-- luacheck: read globals find group guard_key now_ms options subject
-- include shared/group.lua
local GUARD_MS = 1000
local hold = group and find(subject)
local left_ms = hold and hold.fence == options and hold.ends - now_ms or 0
if left_ms <= 0 then return 0 end

-- A write aborts the transactions that watch the key, so one that will last a while is left alone.
local function keep(key, ms_max)
  local found_ms, ms = redis.call('PTTL', key), math.min(ms_max, GUARD_MS)
  if found_ms < ms / 2 or found_ms > ms_max + 1 then redis.call('SET', key, '', 'PX', ms) end
end
keep(guard_key, left_ms)
keep(KEYS[2], GUARD_MS)
return 1
