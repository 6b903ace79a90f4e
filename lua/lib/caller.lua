-- Places the caller of an acquire among the waiters: it gets a free lock only if nobody ranks before it, and may wait for a held one.
local Clock = require('lib.clock')
local Queue = require('lib.queue')

local function rank(lock, caller, arrival_us)
  local ranked_us = math.max(arrival_us - caller.head_start_us, 0)
  -- `%020.0f` is slower, and a single `%d` overflows on a 32-bit server.
  local low = ranked_us % 100000000
  local digits = string.format('%012d%08d', (ranked_us - low) / 100000000, low)
  caller.arrival_us, caller.waiter = arrival_us, caller.tier .. digits .. caller.rank_end .. '\31' .. lock.sent_us .. caller.waiting
end

-- `position` has these fields, separated by 0x1F: the arrival in Unix µs ('' for now), flags, the first digit of the rank, the head start
-- in µs, and the last digits of the rank. If the caller waits, a waiter's fields from claim_ms on follow. The flags are the sum of 1 if a
-- rule declares the key a lock, and 2 if the caller must not repeat a hold of its owner.
local function parse(lock, position)
  local arrival_us, flags, tier, head_start_us, rank_end, waiting = position:match('^(%d*)\31([0-3])\31(%d)\31(%d+)\31(%d+)(.*)$')
  local now_us, time = Clock.read(lock.clock_estimate)
  local caller = {
    tier = tier, head_start_us = head_start_us, rank_end = rank_end, waiting = waiting, is_waiting = waiting ~= '',
    arrives_now = arrival_us == '', is_rule_key = flags == '1' or flags == '3', time = time,
  }
  rank(lock, caller, caller.arrives_now and now_us or arrival_us)
  return caller
end

local function may_repeat(position)
  return not position:find('^%d*\31[23]')
end

-- The last digits of a rank begin with the number of levels below critical.
local function is_frozen(lock, caller)
  return lock.min_level ~= '0' and require('lib.grant').is_frozen(lock, tostring(3 - caller.rank_end:sub(1, 1)))
end

-- Lets a new caller arrive after the waiters in `queue`, although the clock has been set back.
local function arrive(lock, caller, queue)
  if not caller.arrives_now or queue.latest_us < caller.arrival_us then return end
  rank(lock, caller, queue.latest_us + 1)
  local text = string.format('%.0f', caller.arrival_us)
  caller.time = {text:sub(1, -7), text:sub(-6)}
end

-- Records the arrival of a new waiter, unless its registration shows it and hides no other. This node had `own` registered before.
local function keep_arrival(lock, caller, own, registered_call)
  local is_shown = not own and caller.head_start_us == '0' and registered_call == Queue.call_of(caller.waiter)
  if caller.arrives_now and lock.queue and registered_call ~= '' and not is_shown then Queue.record_arrival(lock, caller.arrival_us) end
end

-- Answers that the lock has `value`. A caller that waits is registered if it is its node's best waiter. Nobody waits for data.
local function refuse(lock, caller, value)
  local left_ms = redis.call('PTTL', lock.key)
  local is_data = left_ms == -1 and not caller.is_rule_key and not require('lib.value').parse(value)
  local registered
  if caller.is_waiting and not is_data then
    local queue = Queue.read(lock.queue, lock.node)
    arrive(lock, caller, queue)
    registered = queue.own
    -- If the call is sent again, its node takes the arrival from this reply, and every node must rank it alike.
    if Queue.goes_before(caller.waiter, registered)
      or (caller.arrives_now and Queue.call_of(registered) == Queue.call_of(caller.waiter)) then
      Queue.register(lock, caller.waiter, registered)
      registered = caller.waiter
    end
    keep_arrival(lock, caller, queue.own, Queue.call_of(registered))
  end
  return {'held', value, left_ms, Queue.call_of(registered), caller.time[1], caller.time[2]}
end

local function refuse_frozen(lock, caller)
  local Grant = require('lib.grant')
  local reply = refuse(lock, caller, Grant.FROZEN_VALUE)
  reply[3] = Grant.FROZEN_LEASE_MS
  return reply
end

-- Gives a free lock to the caller, or else to the waiter that ranks before it. `first` and `second` are this node's offered waiters.
-- `take(queue, best_waiter)` writes the caller's hold in `mode` (lib/grant.lua), and returns its fence (lib/fence.lua) or the upstream's error.
local function ask_free(lock, caller, mode, first, second, take)
  if not require('lib.grant').is_allowed(nil, mode, is_frozen(lock, caller)) then return refuse_frozen(lock, caller) end
  local queue = Queue.read(lock.queue, lock.node)
  arrive(lock, caller, queue)
  first, second = Queue.best_two(lock, first, second, queue.own)
  if not Queue.goes_before(first, caller.waiter) and Queue.beats_rival(queue, caller.waiter, lock.node) then
    local fence = take(queue, first)
    if fence.err then return fence end
    Queue.register(lock, first, queue.own)
    return {'granted', fence.number, Queue.call_of(first)}
  end
  if caller.is_waiting then first, second = Queue.insert(first, second, caller.waiter) end
  local reply = require('lib.hand_over').to_best_waiter(lock, queue, first, second)
  -- A waiter that the freeze holds back is ahead only until the caller's node has ranked the caller anew.
  if not reply then return refuse_frozen(lock, caller) end
  if reply.err then return reply end
  if caller.is_waiting then keep_arrival(lock, caller, queue.own, reply[4]) end
  reply[5], reply[6] = caller.time[1], caller.time[2]
  return reply
end

return {
  parse = parse, may_repeat = may_repeat, is_frozen = is_frozen, arrive = arrive, refuse = refuse, refuse_frozen = refuse_frozen,
  ask_free = ask_free,
}
