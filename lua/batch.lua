-- Runs several calls in order, with the effects and replies of acquire.lua, set_nx.lua and release.lua. The uncontended calls share one
-- look at the queues, one at the clock and one write of the fence counter. The others run the code of a single call.
-- KEYS: the lock of each call, the queue of each call, fence counter
-- ARGV: fence floor, context (lib/lock.lua), one letter for each call, one line for each call with its position (lib/caller.lua; up to the
--   owner's length if the call waits; empty for R, or if the last one applies), and then for each call
--   A, an acquire: head, lease in ms, tail     S, a SET NX: value, lease     R, a release: owner, terms
--   F is like A, for an acquire that is skipped unless the call before it has got a lock that was free
--   K is like R, for a hold that the node knows: its value, with the terms in the call's line. Comparing costs less than parsing.
-- Returns: an array with the reply of each call, or {'skipped'}. An error ends only its own call.
local FOLLOWER, KNOWN_RELEASE, RELEASE, SET_NX = ('FKRS'):byte(1, 4)
-- Locals are faster than globals in the loop.
local keys, args, redis_pcall = KEYS, ARGV, redis.pcall
local floor, context, letters = args[1], args[2], args[3]
local count = #letters
local counter = keys[2 * count + 1]

-- Only a refused acquire creates a queue, and no later call of the batch is on its lock.
local has_no_queues = redis_pcall('EXISTS', unpack(keys, count + 1, 2 * count)) == 0

-- Redis ignores maxmemory once a script has written, so a release would let later calls take locks that they are refused alone. A SET
-- that changes nothing finds out beforehand.
local oom_error, is_memory_checked
local function check_memory(call)
  is_memory_checked = true
  if not letters:find('[AS]', call) then return end
  local existing = redis_pcall('EXISTS', keys[count + 1])
  local probe = type(existing) == 'number' and redis_pcall('SET', keys[count + 1], '', existing == 0 and 'XX' or 'NX')
  if probe and probe.err and probe.err:sub(1, 4) == 'OOM ' then oom_error = probe end
end

-- Raises the counter by `wanted` fences and returns the first and the last. Returns nil, with the counter as it was, if it is ahead of the clock,
-- unusable, or of another epoch, which lib/fence.lua deals with.
local function reserve_fences(wanted)
  local ahead_us, clock_estimate = context:match('^(%d+)\31(%d*)')
  local time = clock_estimate == '' and redis_pcall('TIME') or {0, clock_estimate}
  if time.err then return nil end
  local first = math.max(time[1] * 1000000 + time[2] + ahead_us, floor)
  local highest = first + wanted - 1
  local low = highest % 100000000
  local last = redis_pcall('SET', counter, string.format('%d%08d', (highest - low) / 100000000, low), 'GET')
  if type(last) == 'table' then return nil end
  local is_known = last and #last == 16 and last >= (args.terms or ''):sub(1, 16)
  if (tonumber(last or 0) or 0) < first and (is_known or not require('lib.epoch').check(last, args)) then return first, highest end
  if last then redis_pcall('SET', counter, last) else redis_pcall('DEL', counter) end
end

-- The next reserved fence. Formatting a number is slow, so the text of all but its last digit is kept.
local fence, highest_reserved, tens, tens_text, digits

-- The next three functions serve a lock without a queue. They return nil if the call needs lib/batch_call.lua.
local function acquire_free(call, head, lease_ms, tail)
  -- A refused call writes nothing, so fences are reserved only once a lock is known to be free.
  if not fence then
    if redis_pcall('EXISTS', keys[call]) == 0 then fence, highest_reserved = reserve_fences(count - call + 1) end
    if not fence then return nil end
  end
  local digit = fence % 10
  if tens ~= fence - digit then
    tens = fence - digit
    tens_text = string.format('%d%07d', (tens - tens % 100000000) / 100000000, tens % 100000000 / 10)
    digits = digits or {'0', '1', '2', '3', '4', '5', '6', '7', '8', '9'}
  end
  local written = redis_pcall('SET', keys[call], head .. tens_text .. digits[digit + 1] .. tail, 'NX', 'PX', lease_ms)
  if not written or written.err then return nil end
  fence = fence + 1
  return fence - 1
end

local last_lease, last_lease_ms
local function set_if_free(key, value, lease)
  if lease ~= last_lease then last_lease, last_lease_ms = lease, lease:match('^P(%d+)$') end
  local written
  if last_lease_ms then
    written = redis_pcall('SET', key, value, 'NX', 'PX', last_lease_ms)
  else
    written = redis_pcall('SET', key, value, 'NX', require('lib.lock').expiry(lease))
  end
  if not written then return 0 end
  if not written.err then return 1 end
end

local is_master
local function release_own(key, owner, terms)
  local value = redis_pcall('GET', key)
  if not value then
    local reply = is_master and -1 or require('lib.holder').deny(key, false, -1)
    is_master = reply == -1
    return reply
  end
  -- The pattern is that of `fence_of_owner` in lib/value.lua.
  local held_fence = not value.err and value:find(owner, 1, true) == 1 and value:match('^\31(%d+)\31[0-3]\31%d+\31[^\31?]*\31', #owner + 1)
  if not held_fence then return nil end
  if terms ~= '\0311\0310' and terms ~= '\0310\0310' and terms:match('^(%d+)\31[01]\0310$') ~= held_fence then return nil end
  if redis_pcall('DEL', key) == 1 then return value end
end

-- Each reply takes the place of its call's letter, so the array never has to grow.
local replies = {letters:byte(1, -1)}
local at, has_changed = 5, false
for call = 1, count do
  local kind = replies[call]
  local queues = has_no_queues and 0 or redis_pcall('EXISTS', keys[count + call])
  local reply
  if kind == KNOWN_RELEASE then
    if not is_memory_checked then check_memory(call) end
    local key, value = keys[call], args[at]
    reply = queues == 0 and redis_pcall('GET', key) == value and redis_pcall('DEL', key) == 1 and value
  elseif kind == RELEASE then
    if not is_memory_checked then check_memory(call) end
    reply = queues == 0 and release_own(keys[call], args[at], args[at + 1])
  elseif kind == FOLLOWER and type(replies[call - 1]) ~= 'number' then
    reply = {'skipped'}
  elseif queues ~= 0 or oom_error then
    reply = type(queues) == 'table' and queues
  elseif kind == SET_NX then
    reply = set_if_free(keys[call], args[at], args[at + 1])
  else
    reply = acquire_free(call, args[at], args[at + 1], args[at + 2])
  end
  if not reply then
    local has_run
    has_run, reply = pcall(require('lib.batch_call').run, keys, args, call, at, oom_error)
    if not has_run and type(reply) ~= 'table' then reply = {err = tostring(reply)} end
    -- Unless the call was refused, it may have issued a fence above the reserved ones.
    if reply ~= 0 and (type(reply) ~= 'table' or reply[1] ~= 'held') then fence = nil end
  end
  replies[call] = reply
  has_changed = has_changed or (reply ~= 0 and reply ~= -1 and (type(reply) ~= 'table' or not (reply[1] == 'held' or reply.err)))
  at = at + (kind == KNOWN_RELEASE and 1 or (kind == RELEASE or kind == SET_NX) and 2 or 3)
end
replies.needs_number = has_changed
-- The counter is still at the highest reserved fence, so that is the number of the whole batch.
replies.number = has_changed and fence and highest_reserved
return replies
