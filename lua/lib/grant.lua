-- The grant rule: whether a request may hold a lock beside its present holders. crates/core/src/mode.rs is the same rule in Rust.
-- Which of several requests is next is decided by lib/queue.lua.

local HOLDERS_MAX = 20000

-- `holders` is nil for a free lock, has the limit, count and used permits of a group, and is empty for an exclusive hold. `mode` has a
-- limit and permits, or is nil for an exclusive request. A limit of 0 stands for a shared lock.
local function is_allowed(holders, mode, is_held_back)
  if is_held_back then return false end
  if not holders or holders.count == 0 then return true end
  if not mode or mode.limit ~= holders.limit then return false end
  return holders.count < HOLDERS_MAX and (mode.limit == 0 or holders.used + mode.permits <= mode.limit)
end

-- Whether a freeze keeps the lock from a request of the priority `level`, which is a digit. No request at all counts as the lowest.
local function is_frozen(lock, level)
  return (level or '0') < lock.min_level
end

return {
  is_allowed = is_allowed, is_frozen = is_frozen, HOLDERS_MAX = HOLDERS_MAX,
  -- A frozen lock is reported as held, with a short lease after which its node looks again.
  FROZEN_VALUE = 'lockgate:frozen', FROZEN_LEASE_MS = 1000,
}
