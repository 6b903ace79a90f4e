-- One lock as a script sees it: its keys, and the context that the calling node has sent.

-- `floor` is the lowest fence that may be issued. `context` has these fields, separated by 0x1F:
--   ahead_us            how far fences run ahead of the upstream's clock, which grows with each failover
--   clock_estimate      see lib/clock.lua
--   min_level           the lowest priority level that may get a new hold: 0 unless the lock is frozen, and 4 if none may
--   node                the calling node
--   sent_us             when the node sent the script, by its clock
--   queue_ttl_ms        how long the queue must last, if the script registers a waiter
--   known_until_us      the node had the replies to all attempts that it sent until then
--   stale_call          a call that an earlier run of the node has left in the queue, or ''
--   min_trusted_fence   a hold with a lower fence may have been brought back by a failover
--   current_fence       a lower fence whose hold the node has granted and not seen end, or ''
-- A batch may add `oom_error`, the error with which every write that needs memory must then fail.
local function open(key, counter, queue, floor, context)
  local ahead_us, clock_estimate, min_level, node, sent_us, queue_ttl_ms, known_until_us, stale_call, min_trusted_fence, current_fence =
    context:match('^(%d+)\31(%d*)\31([0-4])\31([^\31]*)\31(%d+)\31(%d+)\31(%d+)\31([^\31]*)\31(%d+)\31(%d*)$')
  return {
    key = key, counter = counter, queue = queue, floor = floor, ahead_us = ahead_us, clock_estimate = clock_estimate,
    min_level = min_level, node = node, sent_us = sent_us, queue_ttl_ms = queue_ttl_ms, known_until_us = known_until_us,
    stale_call = stale_call, min_trusted_fence = min_trusted_fence, current_fence = current_fence,
  }
end

-- Sets the lock key, with the given options of SET. Returns nil, or the upstream's error.
local function write(lock, value, ...)
  local written = lock.oom_error or redis.pcall('SET', lock.key, value, ...)
  return written.err and written
end

-- Returns the options of SET for a lease, which is L (of LOCK.*) or P (of SET NX) and ms, A and Unix ms, or N for none.
local function expiry(lease)
  local kind = lease:sub(1, 1)
  if kind ~= 'N' then return kind == 'A' and 'PXAT' or 'PX', lease:sub(2) end
end

return {open = open, write = write, expiry = expiry}
