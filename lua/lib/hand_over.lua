-- Gives a lock that is free, or whose hold has just ended, to the best waiter of all nodes.
local Fence = require('lib.fence')
local Grant = require('lib.grant')
local Lock = require('lib.lock')
local Queue = require('lib.queue')
local Value = require('lib.value')

-- Writes the lock for `waiter` of `node`. Only a waiter that this node has offered, and that asked with LOCK.* for an exclusive hold,
-- holds it at once. Any other gets a claim with a short lease, which its node confirms before it tells the client.
local function give(lock, waiter, node, previous_fence)
  local request = Queue.parse(waiter)
  local is_own = node == lock.node
  local is_fenced = request.lease:sub(1, 1) == 'L'
  local is_claim = not (is_own and is_fenced and request.is_known)
  local fence = is_fenced and Fence.issue(lock, previous_fence) or {text = '0'}
  if fence.err then return fence end
  local acquired_at = #lock.sent_us > 3 and lock.sent_us:sub(1, -4) or '0'
  local grantor = Value.encode_grantor(node, request.call, is_claim)
  local value = Value.encode(is_fenced and request.owner or '', fence.text, request.level, acquired_at, grantor, request.meta)
  local failure = Lock.write(lock, value, 'PX', is_claim and request.claim_ms or request.lease:sub(2))
  if failure then return failure end
  if not is_claim then return {'handed', fence.number, request.call} end
  if not is_own then Queue.remove(lock, node) end
  return {'claimed', value, is_own and request.call or ''}
end

-- Chooses between this node's waiters, `first` and `second`, and those in `queue`, and registers this node's best remaining waiter.
-- `previous_fence` is that of the hold that ends, if any. Returns nil if nobody gets the lock, the upstream's error, or
--   'handed', fence, call, registered call
--   'claimed', value, call ('' for a waiter of another node), registered call
local function to_best_waiter(lock, queue, first, second, previous_fence)
  first, second = Queue.best_two(lock, first, second, queue.own)
  local is_own = Queue.beats_rival(queue, first, lock.node)
  local best = is_own and first or queue.rival
  -- The waiters that a freeze allows rank before the others.
  if not best or (lock.min_level ~= '0' and Grant.is_frozen(lock, Queue.parse(best).level)) then
    Queue.register(lock, first, queue.own)
    return nil
  end
  local reply, remaining
  if is_own then
    reply, remaining = give(lock, first, lock.node, previous_fence), second
  else
    reply, remaining = give(lock, queue.rival, queue.rival_node, previous_fence), first
  end
  if reply.err then return reply end
  Queue.register(lock, remaining, queue.own)
  reply[4] = Queue.call_of(remaining)
  return reply
end

-- Like `to_best_waiter`, and reads the queue itself. Also returns whether other nodes have waiters.
local function run(lock, waiters, previous_fence)
  local queue = Queue.read(lock.queue, lock.node)
  return to_best_waiter(lock, queue, waiters[1], waiters[2], previous_fence), queue.rival ~= nil
end

return {to_best_waiter = to_best_waiter, run = run}
