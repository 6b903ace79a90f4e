-- A lock's wait queue: a hash in which each node registers its best waiter. The node keeps its other waiters itself.
-- A script that was sent without the queue's key sees an empty queue, and registers nobody.
--
-- A waiter is one string of these fields, separated by 0x1F:
--   rank       42 digits, which sort as the rank does
--   sent_us    when the attempt was sent that registered it, or 0 if its node has offered it as a known waiter
--   claim_ms   the lease of a claim for it
--   lease      see lib/lock.lua, and lib/admit.lua for a shared or counted waiter
--   level, call, the length of the owner, and then owner and meta as one field
local RANK_DIGITS = 42
-- This field has the latest arrival that no registration shows, in Unix µs. No node can have its name.
local LATEST = '\31'
-- The queues that this script has read, and that lack the field.
local lacks_latest = {}

-- Returns the rank if `text` is a waiter of `node`.
local function valid_rank(node, text)
  if node:find('\31', 1, true) then return nil end
  local rank, claim_ms = text:match('^(%d+)\31%d+\31([1-9]%d*)\31[LPAN]%d*\31[0-3]\31[^\31]*\31%d+\31')
  return rank and #rank == RANK_DIGITS and #claim_ms <= 13 and rank
end

local function parse(waiter)
  local sent_us, claim_ms, lease, level, call, length, rest =
    waiter:match('^\31(%d+)\31(%d+)\31(%w+)\31(%d)\31([^\31]*)\31(%d+)\31(.*)$', RANK_DIGITS + 1)
  return {
    is_known = sent_us == '0', claim_ms = claim_ms, lease = lease, level = level, call = call,
    owner = rest:sub(1, length), meta = rest:sub(length + 1),
  }
end

-- Returns '' for no waiter.
local function call_of(waiter)
  return waiter and waiter:match('^\31%d+\31%d+\31%w+\31%d\31([^\31]*)\31', RANK_DIGITS + 1) or ''
end

-- Either may be nil, which goes last.
local function goes_before(waiter, other)
  return waiter and (not other or waiter:sub(1, RANK_DIGITS) < other:sub(1, RANK_DIGITS))
end

-- Whether `waiter` of `node` goes before the best waiter of the other nodes in `queue`. The nodes' names break a tie.
local function beats_rival(queue, waiter, node)
  return goes_before(waiter, queue.rival) or (waiter and not goes_before(queue.rival, waiter) and node < queue.rival_node)
end

-- Reads the queue as `node` sees it: `own` is its registration, `others` lists those of the other nodes, and `rival` of `rival_node`
-- is the best of these. No waiter has arrived after `latest_us`. The key is Lockgate's own, so whatever is not a waiter is removed.
local function read(key, node)
  local queue = {others = {}, latest_us = 0}
  local fields = key and redis.pcall('HGETALL', key) or {}
  if fields.err then
    if not fields.err:find('WRONGTYPE', 1, true) then redis.call('HGETALL', key) end
    redis.call('DEL', key)
  end
  local others, rival_rank = queue.others, nil
  if key then lacks_latest[key] = true end
  for i = 1, #fields, 2 do
    local its_node, waiter = fields[i], fields[i + 1]
    local rank = valid_rank(its_node, waiter)
    local arrival_us = rank and rank:sub(2, 21) or (its_node == LATEST and #fields > 2 and waiter:match('^%d+$'))
    if arrival_us then queue.latest_us = math.max(queue.latest_us, arrival_us) end
    if not arrival_us then
      redis.call('HDEL', key, its_node)
    elseif not rank then
      lacks_latest[key] = false
    elseif its_node == node then
      queue.own = waiter
    else
      others[#others + 1] = waiter
      if not rival_rank or rank < rival_rank or (rank == rival_rank and its_node < queue.rival_node) then
        rival_rank, queue.rival, queue.rival_node = rank, waiter, its_node
      end
    end
  end
  return queue
end

-- Returns only this node's registration, or nil.
local function read_own(lock)
  local own = lock.queue and redis.pcall('HGET', lock.queue, lock.node)
  if not own then return nil end
  if type(own) == 'string' and valid_rank(lock.node, own) then return own end
  return read(lock.queue, lock.node).own
end

-- Removes the registration of `node`, and with the last one the queue.
local function remove(lock, node)
  if redis.pcall('HDEL', lock.queue, node) ~= 1 or lacks_latest[lock.queue] then return end
  local fields = redis.pcall('HGETALL', lock.queue)
  if #fields == 2 and fields[1] == LATEST then redis.pcall('HDEL', lock.queue, LATEST) end
end

-- Lets later callers rank behind a waiter that has arrived at `arrival_us`, even if the clock is set back. The queue must exist.
local function record_arrival(lock, arrival_us)
  lacks_latest[lock.queue] = false
  redis.pcall('HSET', lock.queue, LATEST, string.format('%.0f', arrival_us))
end

-- Replaces this node's registration `own` with `waiter`; either may be nil. Errors are ignored, because an upstream that is out of
-- memory must not keep a holder from releasing.
local function register(lock, waiter, own)
  if waiter == own or not lock.queue then return end
  if not waiter then return remove(lock, lock.node) end
  redis.pcall('HSET', lock.queue, lock.node, waiter)
  local left_ms = redis.pcall('PTTL', lock.queue)
  if type(left_ms) == 'number' and lock.queue_ttl_ms - left_ms > 0 then redis.pcall('PEXPIRE', lock.queue, lock.queue_ttl_ms) end
end

-- Returns the best two of `first`, `second` and `waiter`.
local function insert(first, second, waiter)
  if goes_before(waiter, first) then return waiter, first end
  if goes_before(waiter, second) then return first, waiter end
  return first, second
end

-- Returns this node's best two waiters. It has offered `first` and `second`, but its registration `own` may be a newcomer: a waiter
-- whose attempt was still unanswered when the node sent this script.
local function best_two(lock, first, second, own)
  if not own or own == first or lock.known_until_us - own:match('^\31(%d+)', RANK_DIGITS + 1) >= 0 then return first, second end
  local call = call_of(own)
  if call == lock.stale_call or call == call_of(first) or call == call_of(second) then return first, second end
  return insert(first, second, own)
end

return {
  RANK_DIGITS = RANK_DIGITS, parse = parse, call_of = call_of, goes_before = goes_before, beats_rival = beats_rival, read = read,
  read_own = read_own, remove = remove, record_arrival = record_arrival, register = register, insert = insert, best_two = best_two,
}
