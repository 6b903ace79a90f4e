-- Takes several locks, all or none. Those that the asker holds already keep their fence, level, acquired_at and meta, and get a fresh
-- lease and the name of this call: whatever was about to take the old value back leaves them alone. A refusal writes nothing.
-- If the new values are bridges (provisional holds), the call can still fail in another slot, and locks that the asker holds stay as they are.
-- KEYS: lock 1 … n, queue 1 … n, fence counter
-- ARGV: fence floor, owner, lease in ms, what follows the fence in a new value, µs by which fences run ahead of the upstream's clock,
--   then for each lock '1' where a rule takes the key for a lock, then for each lock the lowest fence that its holder may keep
-- Returns: 'granted', then for each lock its fence as an integer where it was free, or {value before, value now} where the asker
--   held it
--   'in the way', number, is bridge   another holds that lock (1: as a bridge), or it is free and somebody waits for it; the first
--   'no lock', number      that key is data
local n = (#KEYS - 1) / 2
local counter, floor = KEYS[#KEYS], tonumber(ARGV[1])
local owner, lease_ms, tail = ARGV[2], ARGV[3], ARGV[4]
local _, own_call, own_meta = Value.parse_suffix(tail)
local mine, left_ms = {}, {}
-- include lib/queue.lua
for i = 1, n do
  local value = redis.pcall('GET', KEYS[i])
  if type(value) == 'table' then return value end
  if value then
    local holder, _, _, _, call, meta = Value.parse(value)
    -- A claim that nobody has confirmed is nobody's hold yet.
    -- bug acquire-all-accepts-claim: if holder ~= owner then
    if holder ~= owner or Value.marks_claim(call) then
      if not holder and ARGV[5 + i] ~= '1' and redis.call('PTTL', KEYS[i]) == -1 then return {'no lock', i} end
      return {'in the way', i, Value.marks_provisional(meta) and 1 or 0}
    end
    left_ms[i] = redis.call('PTTL', KEYS[i])
  else
    local has_queue = redis.pcall('EXISTS', KEYS[n + i])
    if type(has_queue) == 'table' then return has_queue end
    if has_queue == 1 and #waiters_in(KEYS[n + i]) > 0 then return {'in the way', i, 0} end
  end
  mine[i] = value
end
-- include lib/fence.lua
local reply = {'granted'}
-- What the upstream does not let us write after all must not leave a half.
local function refused(error, count)
  for i = 1, count do
    if not mine[i] then
      redis.pcall('DEL', KEYS[i])
    elseif left_ms[i] > 0 then
      redis.pcall('SET', KEYS[i], mine[i], 'PX', left_ms[i])
    else
      redis.pcall('SET', KEYS[i], mine[i])
    end
  end
  return error
end
for i = 1, n do
  if mine[i] and Value.marks_provisional(own_meta) then
    reply[i + 1] = {mine[i], mine[i]}
  elseif mine[i] then
    local _, fence, level, acquired_at, call, meta = Value.parse(mine[i])
    -- A `+` says that the call only repeats, see acquire.lua. No client was told of a bridge, so replacing one is no repeat.
    if Value.marks_provisional(meta) then call, meta = own_call, '' end
    if tonumber(fence) < tonumber(ARGV[5 + n + i]) then
      -- A failover may have brought it back after others were told of higher fences, and after its end.
      fence = fence_after(counter, floor, tonumber(ARGV[5]), tonumber(fence))
      if type(fence) == 'table' then return refused(fence, i - 1) end
      fence = string.format('%.0f', fence)
    end
    local now = Value.encode(owner, fence, level, acquired_at, call == own_call and call or Value.mark_repeat(own_call), meta)
    local written = redis.pcall('SET', KEYS[i], now, 'PX', lease_ms)
    if written.err then return refused(written, i - 1) end
    reply[i + 1] = {mine[i], now}
  else
    local fence = fence_after(counter, floor, tonumber(ARGV[5]))
    if type(fence) == 'table' then return refused(fence, i - 1) end
    local value = Value.join(owner, string.format('%.0f', fence), tail)
    local written = redis.pcall('SET', KEYS[i], value, 'PX', lease_ms)
    if written.err then return refused(written, i - 1) end
    reply[i + 1] = fence
  end
end
return reply
