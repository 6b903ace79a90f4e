-- Gives a group the longest prefix of the queue that fits. A script admits only waiters of its own node. If a waiter of another node is
-- next, the marker names that node as having the turn, for as long as a claim would last.
--
-- A shared or counted waiter is registered like a SET NX without expiry, so every script and version gives it a claim on a free lock.
-- Digits follow the N: its lease in ms (16), limit (9) and permits (9), and a rank up to which all of its node's waiters are shared.
local Fence = require('lib.fence')
local Grant = require('lib.grant')
local Group = require('lib.group')
local Queue = require('lib.queue')
local Value = require('lib.value')

-- Returns nil unless `waiter` is shared or counted.
local function parse_request(waiter)
  local request = waiter and Queue.parse(waiter)
  local terms = request and request.lease:match('^N(%d+)$')
  if not terms or #terms < 34 then return nil end
  request.lease_ms, request.limit, request.permits = terms:sub(1, 16), tonumber(terms:sub(17, 25)), tonumber(terms:sub(26, 34))
  request.shared_until = terms:sub(35)
  return request
end

-- Reads the queue, without a node that has let its turn pass. Adds `shared_until`, the rank before which other nodes have only shared waiters.
local function read_queue(lock, group)
  local marker = group.marker
  if marker and marker.turn ~= '' and marker.turn ~= lock.node and tonumber(marker.turn_end) < group.now_ms then
    Queue.remove(lock, marker.turn)
    marker.turn, marker.turn_end, group.is_changed = '', '0', true
  end
  local queue = Queue.read(lock.queue, lock.node)
  for _, waiter in ipairs(queue.others) do
    local request = parse_request(waiter)
    local is_shared = request and request.limit == 0 and #request.shared_until == Queue.RANK_DIGITS
    local rank = is_shared and request.shared_until or waiter:sub(1, Queue.RANK_DIGITS)
    if not queue.shared_until or rank < queue.shared_until then queue.shared_until = rank end
  end
  return queue
end

-- Whether no other node has a waiter that must be served before `waiter`. Shared requests keep nothing from each other.
local function is_next(queue, waiter, limit)
  return not Queue.goes_before(queue.rival, waiter) or (limit == 0 and waiter:sub(1, Queue.RANK_DIGITS) < queue.shared_until)
end

-- Notes in the marker which node's waiter is next, if it may be granted, and saves the group. `best` is this node's best waiter.
local function pass_turn(lock, group, queue, best)
  local marker = group.marker
  local is_own = best and not Queue.goes_before(queue.rival, best)
  local request = parse_request(is_own and best or queue.rival)
  local may_hold = request and Grant.is_allowed(marker, request, Grant.is_frozen(lock, request.level))
  local turn = may_hold and (is_own and lock.node or queue.rival_node) or ''
  if turn ~= marker.turn or (turn == lock.node and (group.is_changed or tonumber(marker.turn_end) < group.now_ms)) then
    marker.turn, marker.turn_end, group.is_changed = turn, turn == '' and '0' or Group.after(group, request.claim_ms), true
  end
  Group.save(group)
end

-- Returns a new hold for `request`, or nil if it must wait. `next_fence()` returns a new fence as text, or nil.
local function admit(lock, group, request, grantor, next_fence)
  local fence = Grant.is_allowed(group.marker, request, Grant.is_frozen(lock, request.level)) and next_fence()
  if not fence then return nil end
  local acquired_at = string.format('%.0f', math.floor(lock.sent_us / 1000))
  local value = Value.encode(request.owner, fence, request.level, acquired_at, grantor, request.meta)
  local hold = Group.to_hold(value, Group.after(group, request.lease_ms))
  Group.add(group, hold)
  return hold
end

-- Admits up to `count` of this node's `waiters`, and appends their holds to `holds`. Returns this node's best remaining waiter.
local function admit_waiters(lock, group, queue, waiters, count, previous_fence, holds)
  -- Only the first fence raises the counter at once. The others follow it without gaps.
  local last = math.max(previous_fence or 0, group.marker and group.marker.latest or 0)
  local has_issued = false
  local function next_fence()
    local fence = has_issued and last + 1 or Fence.issue(lock, last).number
    if not fence then return nil end
    last, has_issued = fence, true
    return string.format('%.0f', fence)
  end
  local newcomer = queue.own
  local best = Queue.best_two(lock, waiters[1], waiters[2], newcomer)
  for at = 1, count do
    local request = parse_request(best)
    if request and Grant.is_frozen(lock, request.level) then break end
    if not (request and request.is_known and is_next(queue, best, request.limit)) then break end
    local grantor = Value.encode_grantor(lock.node, request.call, false, request.limit, request.permits)
    local hold = Group.find(group, request.owner) or admit(lock, group, request, grantor, next_fence)
    if not hold or hold.limit ~= request.limit or hold.permits ~= request.permits then break end
    table.insert(holds, hold)
    -- The owner has this hold from another call. It is only reported, because the waiter may have been answered since this script was
    -- sent. One that still waits repeats the hold with an attempt of its own.
    if hold.grantor ~= grantor then break end
    if request.call == Queue.call_of(newcomer) then newcomer = nil end
    best = Queue.best_two(lock, waiters[at + 1], waiters[at + 2], newcomer)
  end
  if has_issued and #holds > 1 then Fence.issue(lock, last) end
  return best
end

-- The hand-over in any mode. `holds` lists holds to report besides those that are admitted. The first result is what lib/hand_over.lua
-- returns if the lock is left without a group, and otherwise
--   'group', marker, pttl, registered call, then the value and the remaining lease of each hold
-- The second is whether other nodes have waiters.
local function hand_over(lock, group, waiters, count, previous_fence, holds)
  local queue = read_queue(lock, group)
  local best = admit_waiters(lock, group, queue, waiters, count, previous_fence, holds)
  if not group.marker then
    return require('lib.hand_over').to_best_waiter(lock, queue, waiters[1], waiters[2], previous_fence), queue.rival ~= nil
  end
  Queue.register(lock, best, queue.own)
  pass_turn(lock, group, queue, best)
  local reply = {'group', group.stored, group.marker.last_end - group.now_ms, Queue.call_of(best)}
  if lock.min_level ~= '0' and Grant.is_frozen(lock, best and Queue.parse(best).level) then
    reply[2], reply[3] = Grant.FROZEN_VALUE, Grant.FROZEN_LEASE_MS
  end
  for _, hold in ipairs(holds) do
    table.insert(reply, hold.value)
    table.insert(reply, hold.ends - group.now_ms)
  end
  return reply, queue.rival ~= nil
end

return {read_queue = read_queue, is_next = is_next, pass_turn = pass_turn, hand_over = hand_over}
