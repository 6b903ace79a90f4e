-- One master's part in a step on a lock that several independent masters decide about. It ends a hold if that is the one that is meant, and
-- writes the next value if the lock is then free. A value that is to replace a whole value is written only where that stood.
-- KEYS: lock, fence counter, life, low fence, and optionally turns
-- ARGV:
--    1  what ends: '' nothing | 'owner' | 'anybody' | 'value'
--    2  whose hold, or which whole value
--    3  under which fence ('' for any)
--    4  1 if a rule declares the key a lock
--    5  the next value
--    6  its lease (lib/lock.lua), or '' if nothing is written
--    7  its fence (0 if it has none)
--    8  the life of this server as the node knows it
--    9  for how many ms the server's vote does not count after it has started empty
--   10  for the hold of an owner or of anybody, the node that asks
--   11  the highest fence that this node knew then
--   12  1 if a majority has shown the next fence to be high enough
--   13  for how many ms the server's vote does not count if it has kept its data from another life
--   14  1 if what ends is only to be replaced
--   With turns (lib/turns.lua): this node, the rank of the waiter that the write is for, the rank to register if the value is written, the
--   one if it is not, this node's clock
-- The group arguments of lib/group_hold.lua may follow.
-- Returns: 1 ended, 0 another hold stands, -1 there was none, -2 it is data; the value that stood there and its pttl (-2 for none);
--   1 if the next value stands now; the highest fence before; in how many ms this server's vote counts; its life if it has never counted,
--   and '' otherwise or if nothing was to be written; what lib/turns.lua appends
local ENDED, OTHER, FREE, DATA = 1, 0, -1, -2
local counter, life_key, low_fence_key = KEYS[2], KEYS[3], KEYS[4]
local ends, whom, fence, rule_key, next_value, lease, next_fence_text, life, empty_guard_ms, asking_node, known_fence, fence_is_proven,
  restored_guard_ms, only_replaces, node, rank, rank_if_written, rank_otherwise, node_clock = unpack(ARGV)
local next_fence = tonumber(next_fence_text)
local has_group_args = #KEYS > 5
local has_turns = #ARGV > (has_group_args and 18 or 14)
local target = has_group_args and require('lib.group_hold').open(KEYS, ARGV) or require('lib.key_hold').open(KEYS[1])
if target.err then return target end

-- Whether `value` is the hold that is to end.
local function classify(value)
  if ends == '' then return OTHER end
  local Value = require('lib.value')
  local hold = Value.parse(value)
  if ends == 'value' then
    if value ~= whom then return OTHER end
    -- A fence that was too low here must not become a grant through a repeat.
    local kept_fence = next_fence == 0 and Value.fence_of(next_value)
    if kept_fence and redis.pcall('GET', low_fence_key) == kept_fence then return OTHER end
  elseif ends == 'anybody' then
    if not hold and rule_key ~= '1' then return DATA end
  else
    local holder = require('lib.holder').classify(target.key, value, hold, whom, fence, rule_key == '1')
    if holder ~= 'own' then return holder == 'data' and DATA or OTHER end
  end
  -- This ballot may have come late, and what was granted since is not meant. Another node's grant ends only by its fence.
  local granting_node = hold and asking_node ~= '' and Value.node_of(hold.grantor)
  if not granting_node or hold.fence == fence then return ENDED end
  return fence == '' and granting_node == asking_node and tonumber(hold.fence) <= tonumber(known_fence) and ENDED or OTHER
end

-- A server that has restarted may have forgotten locks, and must not say that they are free. The life key has its life, until when its vote
-- does not count (Unix ms), whether it has never counted, and what found.lua keeps there.
-- Returns in how many ms its vote counts, and its life if it has never counted; or nil and the upstream's error.
local function check_life(now_ms)
  local record = redis.pcall('GET', life_key)
  local recorded_life, until_ms, is_new, founders = (type(record) == 'string' and record or ''):match('^(%S+) (%d+) ([01])(.*)$')
  local is_changed = recorded_life ~= life
  if is_changed then
    until_ms = now_ms + (recorded_life and restored_guard_ms or empty_guard_ms)
    is_new, founders = is_new or '1', founders or ''
  end
  until_ms = tonumber(until_ms)
  if is_new == '1' and until_ms <= now_ms then is_new, is_changed = '0', true end
  if is_changed then
    local written = redis.pcall('SET', life_key, life .. ' ' .. string.format('%.0f', until_ms) .. ' ' .. is_new .. founders)
    if written.err then return nil, written end
  end
  return math.max(until_ms - now_ms, 0), is_new == '1' and life or ''
end

-- Raises the counter to the next fence. Returns the highest fence before, or nil and the upstream's error.
local function raise_counter(now_us)
  local last = redis.pcall('GET', counter)
  last = type(last) == 'string' and #last <= 16 and last:find('^%d+$') and tonumber(last)
  -- No fence is that far ahead of the clock; see lib/fence.lua.
  local has_forgotten = not last or last >= now_us + 4503599627370496
  -- A server that has forgotten its fences knows only that clocks differ by less than an hour, and continues above that.
  if has_forgotten then last = now_us + 4294967296 end
  if has_forgotten or next_fence > last then
    local stored = redis.pcall('SET', counter, next_fence > last and next_fence_text or string.format('%.0f', last))
    if stored.err then return nil, stored end
  end
  return last
end

local value = target:read()
if type(value) == 'table' then return value end
local left_ms = value and target:left_ms() or -2
local outcome = value and classify(value) or FREE
local turns = has_turns and require('lib.turns').read(KEYS[5], node, rank)
local counts_in_ms, new_life = 0, ''

local function vote(is_written, last_fence)
  local reply = {outcome, value or '', left_ms, is_written and 1 or 0, last_fence, counts_in_ms, new_life}
  if turns then require('lib.turns').finish(turns, is_written and rank_if_written or rank_otherwise, node_clock, reply) end
  return reply
end

local function vote_without_write()
  local deleted = outcome == ENDED and target:delete(low_fence_key)
  return type(deleted) == 'table' and deleted or vote(false, 0)
end

if lease == '' then return vote_without_write() end
local time = redis.call('TIME')
local now_us = time[1] * 1000000 + time[2]
counts_in_ms, new_life = check_life(math.floor(now_us / 1000))
if not counts_in_ms then return new_life end
-- A value takes the place of another only where that stood, so that an expired hold does not come back.
local may_write = outcome == ENDED or (outcome == FREE and ends ~= 'value')
if not may_write or (turns and turns.must_yield) then return vote_without_write() end

-- The counter is written before the lock: a vote for a fence that is not stored would let the next one be lower.
local Lock = require('lib.lock')
local last_fence, failure = 0, nil
if next_fence > 0 then last_fence, failure = raise_counter(now_us) end
local written = failure or target:write(next_value, Lock.expiry(lease))
if written.err then
  -- A holder can release even if the server is out of memory. One whose repeat or transfer fails still has the lock.
  return outcome == ENDED and only_replaces ~= '1' and vote_without_write() or written
end
-- The node raises a low fence in a second round, but it may die before that.
if next_fence > 0 and next_fence <= last_fence and fence_is_proven ~= '1' then
  redis.pcall('SET', low_fence_key, next_fence_text, Lock.expiry(lease))
elseif outcome == ENDED then
  redis.pcall('DEL', low_fence_key)
end
return vote(true, last_fence)
