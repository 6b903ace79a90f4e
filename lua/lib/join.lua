-- LOCK.ACQUIRE of a shared or counted hold, or of a lock that has a group. acquire_shared.lua describes the replies.
local Admit = require('lib.admit')
local Caller = require('lib.caller')
local Fence = require('lib.fence')
local Grant = require('lib.grant')
local Group = require('lib.group')
local Queue = require('lib.queue')
local Value = require('lib.value')

-- The exclusive hold that the owner of `wanted` has and can downgrade, if any.
local function exclusive_hold(group, wanted)
  local hold = group.stored and Value.fence_of_owner(group.stored, wanted.owner) and Value.parse(group.stored)
  return hold and not hold.is_provisional and hold
end

-- A recovery that misses a release can leave more holds than the limit allows. One of them has then ended, and its owner's next call looks
-- like a repeat. Only the latest hold is known to fit beside all those that are still in use.
local function may_exceed_limit(marker, own)
  return marker and marker.limit > 0 and marker.used > marker.limit and own.fence - marker.latest < 0
end

-- Returns a reply if the request fails instead of waiting.
local function conflict(marker, own, wanted)
  if own then
    if not wanted then return {'conflict', 'upgrade', own.limit} end
    if own.limit and own.limit ~= wanted.limit then return {'conflict', 'limit', own.limit} end
    if own.limit and own.permits ~= wanted.permits then return {'conflict', 'permits', own.permits} end
    if not own.limit and wanted.limit > 0 then return {'conflict', 'exclusive', 0} end
    if may_exceed_limit(marker, own) then return {'conflict', 'over_limit', marker.used} end
  elseif wanted and marker then
    if wanted.limit > 0 and marker.limit > 0 and wanted.limit ~= marker.limit then return {'conflict', 'limit', marker.limit} end
    if wanted.limit == marker.limit and marker.count >= Grant.HOLDERS_MAX then return {'conflict', 'holders', Grant.HOLDERS_MAX} end
  end
end

-- Replaces the owner's hold with the wanted one. As in lib/acquire.lua, it keeps its fence unless a failover came between.
local function repeat_hold(lock, group, own, wanted)
  local fence = own.fence
  if tonumber(fence) < tonumber(lock.min_trusted_fence) and fence ~= lock.current_fence then
    local issued = Fence.issue(lock, group.marker and group.marker.latest or fence)
    if issued.err then return issued end
    fence = issued.text
  end
  local grantor = own.grantor == wanted.grantor and wanted.grantor or Value.mark_repeat(wanted.grantor)
  local repeated = Group.to_hold(Value.encode(wanted.owner, fence, wanted.level, own.acquired_at, grantor, wanted.meta), wanted.ends)
  if group.marker then Group.replace(group, own, repeated) else Group.add(group, repeated) end
  Group.save(group)
  return {'repeat', own.value, repeated.value}
end

-- Adds the wanted hold under a new fence, and passes the turn on. Returns the fence, or the upstream's error.
local function take(lock, group, request, queue, best_waiter)
  local fence = Fence.issue(lock, group.marker and group.marker.latest)
  if fence.err then return fence end
  request.wanted.fence, request.wanted.value = fence.text, request.head .. fence.text .. request.tail
  Group.add(group, request.wanted)
  Admit.pass_turn(lock, group, queue, best_waiter)
  return fence
end

-- The caller joins the group if the grant rule allows it and it passes no waiter that must be served first.
local function ask_group(lock, group, request, caller, first, second)
  local queue = Admit.read_queue(lock, group)
  Caller.arrive(lock, caller, queue)
  local best = Queue.best_two(lock, first, second, queue.own)
  if request.is_allowed and not Queue.goes_before(best, caller.waiter) and Admit.is_next(queue, caller.waiter, request.wanted.limit) then
    local fence = take(lock, group, request, queue, best)
    if fence.err then return fence end
    Queue.register(lock, best, queue.own)
    return {'granted', fence.number, Queue.call_of(best)}
  end
  Admit.pass_turn(lock, group, queue, caller.is_waiting and Queue.goes_before(caller.waiter, best) and caller.waiter or best)
  return Caller.is_frozen(lock, caller) and Caller.refuse_frozen(lock, caller) or Caller.refuse(lock, caller, group.stored)
end

-- `request` is that of lib/acquire.lua. It also has `wanted`, the requested hold (nil if it is exclusive), `own`, the owner's hold in the
-- group, and `is_allowed`, the answer of the grant rule.
local function run(lock, group, request, first, second)
  local own = request.own or (not group.marker and exclusive_hold(group, request.wanted))
  local settled = conflict(group.marker, own, request.wanted) or (own and repeat_hold(lock, group, own, request.wanted))
  if settled then return settled end
  local caller = Caller.parse(lock, request.position)
  if group.marker then return ask_group(lock, group, request, caller, first, second) end
  if group.stored then return Caller.refuse(lock, caller, group.stored) end
  return Caller.ask_free(lock, caller, request.wanted, first, second, function(queue, best) return take(lock, group, request, queue, best) end)
end

return {run = run}
