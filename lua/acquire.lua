-- Asks for a lock. A free one goes to the asker, or to the waiter of any node who ranks before him. The holder who asks again
-- gets a fresh lease and keeps his fence, unless a failover came between; an asker for whom the lock is claimed gets it under a
-- new fence. A refusal writes nothing, but that an asker who waits is registered if he is his node's best.
-- KEYS: lock, fence counter, queue
-- ARGV: fence floor, context (see turn.lua), owner, lease in ms, what follows the fence in the value, the asker as a waiter (see ask.lua),
--   this node's best waiters (0 to 2)
-- Returns: the fence as an integer when the lock was free, or
--   'granted', fence, registered                        the same, where somebody waits
--   'handed' | 'claimed', fence | value, call, registered, time   somebody before the asker has it now (see hand_over.lua)
--   'repeat', value before, value now                   the asker held it; acquired_at stands
--   'held', value, pttl, registered, time               another holds it
-- time is two elements, the upstream's seconds and microseconds.
-- shared: include shared/join.lua
local lock, counter, queue = KEYS[1], KEYS[2], KEYS[3]
local first, second = ARGV[7], ARGV[8]
local exists = redis.pcall('EXISTS', lock, queue)
if type(exists) == 'table' then return exists end
-- frozen: exists = 1
-- shared: if wanted then exists = 1 end
if exists == 0 and not first then
  -- By far the most frequent case is spared the making of functions: what fence.lua does where the counter is behind the clock.
  local time = redis.call('TIME')
  local fence = math.max(time[1] * 1000000 + time[2] + ARGV[2]:match('^%d+'), ARGV[1])
  local text = string.format('%.0f', fence)
  local last = redis.pcall('SET', counter, text, 'GET')
  if not last or (type(last) == 'string' and (tonumber(last) or 0) < fence) then
    local written = redis.pcall('SET', lock, Value.join(ARGV[3], text, ARGV[5]), 'PX', ARGV[4])
    if written.err then return written end
    return fence
  end
  if type(last) == 'string' then redis.call('SET', counter, last) end
end
local value = redis.pcall('GET', lock)
if type(value) == 'table' then return value end
-- include lib/fence.lua
-- include lib/queue.lua
-- include turn.lua
-- include ask.lua
-- shared: include shared/ask.lua
if not value then
  local function take()
    local fence, text = next_fence()
    if type(fence) == 'table' then return fence end
    local written = redis.pcall('SET', lock, Value.join(ARGV[3], text, ARGV[5]), 'PX', ARGV[4])
    if written.err then return written end
    return fence
  end
  return ask_free(take, first, second)
end
local owner = ARGV[3]
local holder, fence, _, acquired_at, call = Value.parse(value)
-- frozen: if call and Value.marks_claim(call) then holder = nil end
if holder == owner and (owner ~= '' or fence ~= '0') then
  -- A `+` after the call says that it only repeats: were its answer lost, the hold that another call was told of must not be
  -- taken for its own. The same call sent twice stays what it was, and a claim is nobody's hold yet.
  local level, mine, meta = Value.parse_suffix(ARGV[5])
  local is_claim = Value.marks_claim(call)
  -- A call for several locks only wants to know: its own step takes what its owner holds by another call, or leaves it as it is.
  -- bug provisional-acquire-rewrites-hold:
  if Value.marks_provisional(meta) and not is_claim then return {'repeat', value, value} end
  if not is_claim and call ~= mine then mine = Value.mark_repeat(mine) end
  if is_claim or tonumber(fence) < tonumber(outlived) then
    -- A failover may have brought it back after others were told of higher fences, and after its end.
    fence = next_fence(tonumber(fence))
    if type(fence) == 'table' then return fence end
    fence = string.format('%.0f', fence)
  end
  local now = Value.encode(owner, fence, level, acquired_at, mine, meta)
  local written = redis.pcall('SET', lock, now, 'PX', ARGV[4])
  if written.err then return written end
  return {'repeat', value, now}
end
return ask_held(value)
