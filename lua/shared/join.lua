-- Begins the shared form of acquire.lua. Settles what needs no place in the queue: repeats, downgrades, requests that are errors, and
-- grants while nobody waits. Leaves `wanted`, the hold that is asked for (nil for an exclusive one), and `join`, which grants it.
-- Returns what acquire.lua does, or 'conflict' and the reason.
-- luacheck: read globals HOLDERS_MAX add after change fence_after find fits group save stored subject to_hold
-- include shared/changes.lua
-- include lib/fence.lua
local wanted = to_hold(Value.join(subject, '0', ARGV[5]), after(ARGV[4]), '0')

local function join_fence(held)
  local fence = fence_after(KEYS[2], tonumber(ARGV[1]), tonumber(ARGV[2]:match('^%d+')), tonumber(held))
  return type(fence) == 'table' and fence or string.format('%.0f', fence)
end

local function join()
  local fence = join_fence(group and group.latest or '0')
  if type(fence) == 'table' then return fence end
  wanted.fence, wanted.value = fence, Value.join(subject, fence, ARGV[5])
  add(wanted)
  return tonumber(fence)
end

-- The owner's present hold, in any mode.
local own = group and find(subject)
if wanted and not group and type(stored) == 'string' and Value.is_hold_of(stored, subject) then
  local _, fence, _, since, grantor, meta = Value.parse(stored)
  own = not Value.marks_provisional(meta) and {value = stored, fence = fence, since = since, grantor = grantor}
end
if own then
  if not wanted then return {'conflict', 'upgrade', own.limit} end
  if own.limit and own.limit ~= wanted.limit then return {'conflict', 'limit', own.limit} end
  if own.limit and own.permits ~= wanted.permits then return {'conflict', 'permits', own.permits} end
  if not own.limit and wanted.limit > 0 then return {'conflict', 'exclusive', 0} end
  -- As in acquire.lua, the holder keeps its fence unless a failover came between.
  local fence, level, grantor, meta = own.fence, Value.parse_suffix(ARGV[5])
  if tonumber(fence) < tonumber(ARGV[2]:match('%d+$')) then fence = join_fence(group and group.latest or fence) end
  if type(fence) == 'table' then return fence end
  if own.grantor ~= grantor then grantor = Value.mark_repeat(grantor) end
  local repeated = to_hold(Value.encode(subject, fence, level, own.since, grantor, meta), wanted.ends, '0')
  if group then change(own, repeated) else add(repeated) end
  save()
  return {'repeat', own.value, repeated.value}
end
if wanted and group then
  if wanted.limit > 0 and group.limit > 0 and wanted.limit ~= group.limit then return {'conflict', 'limit', group.limit} end
  if wanted.limit == group.limit and group.count >= HOLDERS_MAX then return {'conflict', 'holders', HOLDERS_MAX} end
end
local may_join = wanted and (group or not stored) and fits(wanted.limit, wanted.permits)
-- frozen: may_join = false
if may_join and not ARGV[7] and redis.call('EXISTS', KEYS[3]) == 0 then
  local fence = join()
  if type(fence) == 'number' then save() end
  return fence
end
