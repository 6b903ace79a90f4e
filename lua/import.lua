-- Writes a lock that was exported, or kept elsewhere, where nothing stands in its key. Later fences come after it.
-- KEYS: lock, fence counter
-- ARGV: fence floor, lease in ms ('' for none), fence ('' for a new one, 'none' for a lock of SET NX), owner, what follows the fence in the value
-- Returns: the fence (0 for a lock of SET NX), -1 where something stands there, or -2 where the fence is one that nobody can have given out
-- shared: include shared/view.lua
local lock, counter = KEYS[1], KEYS[2]
local lease, fence, owner, rest = ARGV[2], ARGV[3], ARGV[4], ARGV[5]
if redis.call('EXISTS', lock) == 1 then return -1 end
-- include lib/fence.lua
local value = owner
if fence == '' then
  fence = fence_after(counter, tonumber(ARGV[1]), 0)
  if type(fence) == 'table' then return fence end
elseif fence ~= 'none' then
  fence = tonumber(fence)
  local time = redis.call('TIME')
  if fence >= time[1] * 1000000 + time[2] + FENCE_AHEAD_MAX then return -2 end
  -- The counter goes above it.
  -- bug import-keeps-counter: local raised = fence_after(counter, 0, 0)
  local raised = fence_after(counter, fence, 0)
  if type(raised) == 'table' then return raised end
end
if fence ~= 'none' then value = Value.join(owner, string.format('%.0f', fence), rest) end
if lease == '' then
  redis.call('SET', lock, value)
else
  redis.call('SET', lock, value, 'PX', lease)
end
return fence == 'none' and 0 or fence
