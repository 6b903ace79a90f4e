-- LOCK.ACQUIRE of an exclusive hold, in any state of the lock. acquire.lua describes the request and the replies.
local Caller = require('lib.caller')
local Lock = require('lib.lock')

-- Writes the requested hold under a new fence. Returns the fence, or the upstream's error.
local function take(lock, request)
  local fence = require('lib.fence').issue(lock)
  if fence.err then return fence end
  return Lock.write(lock, request.head .. fence.text .. request.tail, 'PX', request.lease_ms) or fence
end

-- Renews a hold that the requesting owner has already, or turns its claim into one. Returns nil if `value` is neither.
local function repeat_hold(lock, request, value)
  local Grant = require('lib.grant')
  local Value = require('lib.value')
  local hold = Value.parse(value)
  if not hold or (hold.owner == '' and hold.fence == '0') then return nil end
  local wanted = Value.parse(request.head .. hold.fence .. request.tail)
  -- A claim is not a hold yet, so taking it is a new grant.
  if hold.is_claim and Grant.is_frozen(lock, wanted.level) then return nil end
  -- LOCK.ACQUIREALL only needs to know that the owner has this lock. Its last step takes the hold over.
  if wanted.is_provisional and not hold.is_claim then return {'repeat', value, value} end
  -- If this reply is lost, the mark keeps the node from undoing a hold that an earlier call has reported to its client.
  local grantor = wanted.grantor
  local may_be_reported = not hold.is_claim and not hold.is_provisional
  if may_be_reported and hold.grantor ~= grantor then
    if not Caller.may_repeat(request.position) then return nil end
    grantor = Value.mark_repeat(grantor)
  end
  local fence = hold.fence
  -- A failover may have brought the hold back after it had ended, and after others were given higher fences.
  if hold.is_claim or (tonumber(fence) < tonumber(lock.min_trusted_fence) and fence ~= lock.current_fence) then
    local issued = require('lib.fence').issue(lock, fence)
    if issued.err then return issued end
    fence = issued.text
  end
  local repeated = Value.encode(hold.owner, fence, wanted.level, hold.acquired_at, grantor, wanted.meta)
  return Lock.write(lock, repeated, 'PX', request.lease_ms) or {'repeat', value, repeated}
end

-- `request` has head, lease_ms, tail and position. `first` and `second` are this node's offered waiters.
local function run(lock, request, first, second)
  local value = redis.pcall('GET', lock.key)
  if type(value) == 'table' then return value end
  if not value then
    local caller = Caller.parse(lock, request.position)
    return Caller.ask_free(lock, caller, nil, first, second, function() return take(lock, request) end)
  end
  local has_same_owner = value:sub(1, #request.head) == request.head
  return has_same_owner and repeat_hold(lock, request, value) or Caller.refuse(lock, Caller.parse(lock, request.position), value)
end

return {run = run}
