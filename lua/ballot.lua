-- One master's part in a step on a lock that several independent masters decide about: ends a hold if it is the one that is meant, and
-- writes the next one where the lock is free then; in the place of a whole value only where that stood.
-- KEYS: lock, fence counter, life, low fence, and optionally turns
-- ARGV: what ends ('' nothing | 'owner' | 'anybody' | 'value'), whose hold or which whole value, under which fence ('' for any), '1' where a rule
--   takes the key for a lock; the next value, its lease (L or P and ms, A and Unix ms, N for none; '' where nothing is written), its fence
--   (0 where it has none); the life of this server as the node knows it, for how many ms its word does not count after it has begun
--   anew; for the hold of an owner or of anybody the node that asks, and the highest fence that it knew then; '1' where a
--   majority has shown the next fence to be high enough; for how many ms its word does not count if it has kept its data from another life;
--   '1' where what ends is only to be replaced; optionally those of lib/turns.lua
-- Returns: 1 ended, 0 another hold stands, -1 there was none, -2 it is data; the value that stood there and its pttl (-2 for none);
--   1 where the next value stands now; the highest fence before; in how many ms this server's word counts; its life where it has
--   never counted, '' otherwise, or where nothing was to be written; what lib/turns.lua appends
-- shared: include shared/view.lua
local lock, counter, life, low = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local ends, whom, fence, is_rule_key = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local next_value, lease, next_fence = ARGV[5], ARGV[6], tonumber(ARGV[7])
local value = redis.pcall('GET', lock)
if type(value) == 'table' then return value end
local ended, left = -1, -2
if value then
  ended, left = 0, redis.call('PTTL', lock)
  local is_long = Value.is_lock(value)
  if ends == 'value' then
    if value == whom then ended = 1 end
    -- A fence that was too low here must not become a grant through a repeat.
    local kept = ended == 1 and next_fence == 0 and Value.fence(next_value)
    if kept and redis.pcall('GET', low) == kept then ended = 0 end
  elseif ends == 'anybody' then
    ended = (is_long or is_rule_key == '1') and 1 or -2
  elseif ends == 'owner' then
    -- include lib/holds.lua
    ended = holds(lock, value, whom, fence, is_rule_key)
    if ended == 'no lock' then ended = -2 end
  end
  -- This may have come late: what was granted since then is not meant. Another node's grant ends only by its fence.
  -- bug late-release-ends-newer-grant: if false then
  if ended == 1 and is_long and ARGV[10] ~= '' then
    local _, given, _, _, grantor = Value.parse(value)
    local node = Value.node(grantor)
    local is_known = fence == '' and node == ARGV[10] and tonumber(given) <= tonumber(ARGV[11])
    if node and given ~= fence and not is_known then ended = 0 end
  end
end
-- include lib/turns.lua
if lease == '' then
  if ended == 1 then
    -- bug release-keeps-low-fence-marker: local deleted = redis.pcall('DEL', lock)
    local deleted = redis.pcall('DEL', lock, low)
    if type(deleted) == 'table' then return deleted end
  end
  return with_turns({ended, value or '', left, 0, 0, 0, ''})
end
-- A server that has begun anew may have forgotten locks, and must not say of them that they are free. What it was told last stands beside
-- the locks: its life, until when its word does not count (Unix ms), whether it never counted, and what found.lua keeps there.
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)
local told = redis.pcall('GET', life)
local lived, until_ms, is_new, founders = (type(told) == 'string' and told or ''):match('^(%S+) (%d+) ([01])(.*)$')
local is_told = false
if lived ~= ARGV[8] then
  -- bug empty-master-votes-at-once: until_ms, is_new, founders, is_told = now_ms, is_new or '1', founders or '', true
  until_ms, is_new, founders, is_told = now_ms + ARGV[9], is_new or '1', founders or '', true
  -- bug restored-master-votes-at-once: if lived then until_ms = now_ms end
  if lived then until_ms = now_ms + ARGV[13] end
end
until_ms = tonumber(until_ms)
-- bug stay-new-at-guard-end: if is_new == '1' and until_ms < now_ms then is_new, is_told = '0', true end
if is_new == '1' and until_ms <= now_ms then is_new, is_told = '0', true end
if is_told then
  local written = redis.pcall('SET', life, ARGV[8] .. ' ' .. string.format('%.0f', until_ms) .. ' ' .. is_new .. founders)
  if written.err then return written end
end
local counts_in_ms, newborn = math.max(until_ms - now_ms, 0), is_new == '1' and ARGV[8] or ''
-- A value takes the place of another only where that stood: an expired hold must not come back.
-- bug replace-expired-value: if ended == 0 or ended == -2 then
if ended == 0 or ended == -2 or (ends == 'value' and ended ~= 1) then
  return with_turns({ended, value or '', left, 0, 0, counts_in_ms, newborn})
end
if must_yield then
  local deleted = ended == 1 and redis.pcall('DEL', lock, low)
  if type(deleted) == 'table' then return deleted end
  return with_turns({ended, value or '', left, 0, 0, counts_in_ms, newborn})
end
local kind, ms = lease:sub(1, 1), lease:sub(2)
local function set_leased(key, text)
  if kind == 'N' then return redis.pcall('SET', key, text) end
  return redis.pcall('SET', key, text, kind == 'A' and 'PXAT' or 'PX', ms)
end
local function not_written(failure)
  -- A holder whose repeat or transfer fails still has the lock.
  -- bug failed-repeat-deletes-lock: if ended ~= 1 then return failure end
  if ended ~= 1 or ARGV[14] == '1' then return failure end
  -- Out of memory, say: the holder can let go all the same.
  local deleted = redis.pcall('DEL', lock, low)
  if type(deleted) == 'table' then return deleted end
  return with_turns({ended, value, left, 0, 0, counts_in_ms, newborn})
end
local last = 0
if next_fence > 0 then
  local now_us = time[1] * 1000000 + time[2]
  last = redis.pcall('GET', counter)
  last = type(last) == 'string' and #last <= 16 and last:find('^%d+$') and tonumber(last)
  -- What is so far ahead of the clock has never been given out, see fence.lua.
  local has_forgotten = not last or last >= now_us + 4503599627370496
  -- A server that has forgotten what was given out knows only that clocks differ by less than an hour, and goes on above that.
  if has_forgotten then last = now_us + 4294967296 end
  -- bug master-forgets-highest-fence: if false then
  if has_forgotten or next_fence > last then
    -- Before the lock: a vote for a fence that is not stored would let the next one be lower.
    local stored = redis.pcall('SET', counter, string.format('%.0f', math.max(next_fence, last)))
    if stored.err then return not_written(stored) end
  end
end
local written = set_leased(lock, next_value)
if written.err then return not_written(written) end
-- The node raises a low fence in a second round, but it may die before that.
-- bug accept-fence-equal-to-counter: if next_fence > 0 and next_fence < last and ARGV[12] ~= '1' then
if next_fence > 0 and next_fence <= last and ARGV[12] ~= '1' then
  set_leased(low, ARGV[7])
elseif ended == 1 then
  redis.pcall('DEL', low)
end
return with_turns({ended, value or '', left, 1, last, counts_in_ms, newborn})
