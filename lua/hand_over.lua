-- A node's own step at a lock: it confirms a claim, takes back a grant that met no client, or only checks. A free lock goes to the best
-- waiter of all nodes. In every case this node's best waiter is registered afterwards.
-- KEYS: lock, fence counter, queue, and if the lock may have a group, its sorted set and the guard key of the owner.
--   While the slot is moving there may be only the lock, if no waiter of this node needs a fence.
-- ARGV: fence floor, context (lib/lock.lua), the action ('' | 'back' | 'confirm'), the value to take back or confirm, the confirmed value,
--   its lease (lib/lock.lua), the confirmed call, the owner of a shared or counted hold to take back, how many waiters may be admitted
--   together, the owners whose calls a lost reply may have granted (each after 0x1F), this node's best waiters
-- Returns: what lib/hand_over.lua or lib/admit.lua does, or one of the following, where `registered` is this node's call in the queue
--   'confirmed', registered
--   'free', registered
--   'group'                the lock has a group, and is the only key
--   'held', value, pttl, registered
--   'over', registered     the confirmed call wanted the lock only until a moment that has passed; its claim stays until it is taken back
local Lock = require('lib.lock')
local Queue = require('lib.queue')

local floor, context, action, expected, confirmed, lease, confirmed_call, owner, admissible, owners_to_verify = unpack(ARGV, 1, 10)
local waiters = {unpack(ARGV, 11)}
local lock = Lock.open(KEYS[1], KEYS[2], KEYS[3], floor, context)

-- Takes back the owner's hold if it has the expected value. Returns the holds that the node has asked about and that remain.
local function undo_in_group(Group, group)
  local hold = owner ~= '' and Group.find(group, owner)
  local holds = {hold or nil}
  if hold and hold.value == expected then
    -- The marker may go with the hold, and later fences must still be above the group's.
    lock.floor = math.max(floor, group.marker.latest + 1)
    Group.leave(group, hold)
    holds = {}
  end
  for other_owner in owners_to_verify:gmatch('\31([^\31]+)') do
    local other = Group.find(group, other_owner)
    if other and require('lib.value').node_of(other.grantor) == lock.node then table.insert(holds, other) end
  end
  return holds
end

local function confirm(best, own)
  local option, time = Lock.expiry(lease)
  local is_over = option == 'PXAT' and tonumber(time) <= math.floor(require('lib.clock').read(lock.clock_estimate) / 1000)
  local failure = not is_over and Lock.write(lock, confirmed, Lock.expiry(lease))
  if failure then return failure end
  Queue.register(lock, best, own)
  return {is_over and 'over' or 'confirmed', Queue.call_of(best)}
end

local group
if KEYS[4] then
  local Group = require('lib.group')
  group = Group.open(lock.key, KEYS[4], KEYS[5], lock.node, lock.clock_estimate)
  if group.err then return group end
  local holds = undo_in_group(Group, group)
  if group.marker then return (require('lib.admit').hand_over(lock, group, waiters, tonumber(admissible), nil, holds)) end
end

local value = redis.pcall('GET', lock.key)
if type(value) == 'table' then
  -- The key is no lock, so nobody waits for it any more.
  if lock.queue then require('lib.queue').remove(lock, lock.node) end
  return value
end

if value and not lock.queue and require('lib.value').parse_marker(value) then return {'group', needs_number = false} end

local best = waiters[1]
if value then
  local own = Queue.read_own(lock)
  local second
  best, second = Queue.best_two(lock, waiters[1], waiters[2], own)
  if action == '' or value ~= expected then
    Queue.register(lock, best, own)
    return {'held', value, redis.call('PTTL', lock.key), Queue.call_of(best)}
  end
  -- While this node has a waiter, a claim is left to expire. If it were taken back, a node for which the lock is not frozen would make it
  -- again at once.
  local claim = lock.min_level ~= '0' and require('lib.value').parse(value)
  if claim and claim.is_claim and (action == 'confirm' or best) and require('lib.grant').is_frozen(lock, claim.level) then
    local Grant = require('lib.grant')
    Queue.register(lock, best, own)
    return {'held', Grant.FROZEN_VALUE, Grant.FROZEN_LEASE_MS, Queue.call_of(best)}
  end
  if action == 'confirm' then
    if Queue.call_of(best) == confirmed_call then best = second end
    return confirm(best, own)
  end
end

local previous_fence = value and require('lib.value').fence_of(value)
local given
if group then
  given = require('lib.admit').hand_over(lock, group, waiters, tonumber(admissible), previous_fence, {})
else
  given = require('lib.hand_over').run(lock, waiters, previous_fence)
end
-- If the hand-over fails, for lack of memory for example, the value is still taken back.
if given and not (given.err and value) then return given end
local deleted = value and redis.pcall('DEL', lock.key)
if type(deleted) == 'table' then return deleted end
if lock.min_level == '0' then return {'free', ''} end
local Grant = require('lib.grant')
return value and {'free', Queue.call_of(best)} or {'held', Grant.FROZEN_VALUE, Grant.FROZEN_LEASE_MS, Queue.call_of(best)}
