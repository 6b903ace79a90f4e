-- Places the caller of an acquire among the waiters: it gets a free lock only if nobody ranks before it, and may wait for a held one.
local Clock = require('lib.clock')
local Queue = require('lib.queue')

-- `position` has these fields, separated by 0x1F: the arrival in Unix µs ('' for now), 1 if a rule declares the key a lock, the first
-- digit of the rank, the head start in µs, and the last digits of the rank. If the caller waits, a waiter's fields from claim_ms on follow.
local function parse(lock, position)
  local arrival_us, rule_key, tier, head_start_us, rank_end, waiting = position:match('^(%d*)\31([01])\31(%d)\31(%d+)\31(%d+)(.*)$')
  local now_us, time = Clock.read(lock.clock_estimate)
  local ranked_us = math.max((arrival_us == '' and now_us or arrival_us) - head_start_us, 0)
  -- `%020.0f` is slower, and a single `%d` overflows on a 32-bit server.
  local low = ranked_us % 100000000
  local rank = tier .. string.format('%012d%08d', (ranked_us - low) / 100000000, low) .. rank_end
  return {
    waiter = rank .. '\31' .. lock.sent_us .. waiting, is_waiting = waiting ~= '', arrives_now = arrival_us == '',
    is_rule_key = rule_key == '1', time = time,
  }
end

-- Answers that the lock has `value`. A caller that waits is registered if it is its node's best waiter. Nobody waits for data.
local function refuse(lock, caller, value)
  local left_ms = redis.call('PTTL', lock.key)
  local is_data = left_ms == -1 and not caller.is_rule_key and not require('lib.value').parse(value)
  local registered
  if caller.is_waiting and not is_data then
    registered = Queue.read_own(lock)
    -- If the call is sent again, its node takes the arrival from this reply, and every node must rank it alike.
    if Queue.goes_before(caller.waiter, registered)
      or (caller.arrives_now and Queue.call_of(registered) == Queue.call_of(caller.waiter)) then
      Queue.register(lock, caller.waiter, registered)
      registered = caller.waiter
    end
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
  if not require('lib.grant').is_allowed(nil, mode, lock.is_frozen) then return refuse_frozen(lock, caller) end
  local queue = Queue.read(lock.queue, lock.node)
  first, second = Queue.best_two(lock, first, second, queue.own)
  if not Queue.goes_before(first, caller.waiter) and Queue.beats_rival(queue, caller.waiter, lock.node) then
    local fence = take(queue, first)
    if fence.err then return fence end
    Queue.register(lock, first, queue.own)
    return {'granted', fence.number, Queue.call_of(first)}
  end
  if caller.is_waiting then first, second = Queue.insert(first, second, caller.waiter) end
  local reply = require('lib.hand_over').to_best_waiter(lock, queue, first, second)
  if not reply.err then reply[5], reply[6] = caller.time[1], caller.time[2] end
  return reply
end

return {parse = parse, refuse = refuse, refuse_frozen = refuse_frozen, ask_free = ask_free}
