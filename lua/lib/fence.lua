-- Issues fences.
local Clock = require('lib.clock')

-- No fence is this far ahead of the clock (2^52 µs, which is more than a million failovers), so a counter above that is ignored.
local AHEAD_MAX_US = 4503599627370496

-- `..` would round 16 digits, `%.0f` is slower, and a single `%d` overflows on a 32-bit server.
local function to_text(fence)
  local low = fence % 100000000
  return string.format('%d%08d', (fence - low) / 100000000, low)
end

-- Issues a fence above the counter and above `previous`, which is optional. It is never below `lock.floor`, or below the upstream's clock
-- plus `lock.ahead_us`, so fences also grow where the counter was deleted, overwritten or copied from another database.
-- `lock` needs counter, floor, ahead_us and clock_estimate (lib/lock.lua), and may have the upstream's time in `now_us`.
-- Returns the fence as `number` and `text`, or the upstream's error.
local function issue(lock, previous)
  if lock.oom_error then return lock.oom_error end
  local now_us = lock.now_us or Clock.read(lock.clock_estimate)
  local fence = math.max(now_us + lock.ahead_us, lock.floor)
  if previous and previous - now_us < AHEAD_MAX_US and previous - fence >= 0 then fence = previous + 1 end
  local text = to_text(fence)
  local last = redis.pcall('SET', lock.counter, text, 'GET')
  if type(last) == 'table' then
    -- A key of another type is overwritten below.
    if not last.err:find('WRONGTYPE', 1, true) then return last end
  else
    local terms = ARGV.terms
    local is_low = terms and not (last and #last == 16 and last >= terms:sub(1, 16))
    local changed = is_low and require('lib.epoch').check(last, ARGV)
    if changed then
      -- A raised counter would hide from the recovery what the master has lost.
      if last then redis.call('SET', lock.counter, last) else redis.call('DEL', lock.counter) end
      return changed
    end
    -- A text that is no longer and sorts lower is not a higher number.
    local is_ahead = last and (#last > #text or last >= text) and #last <= 16 and last:find('^%d+$') and last - fence >= 0
    if not is_ahead or last - now_us >= AHEAD_MAX_US then return {number = fence, text = text} end
    -- The counter is ahead if the clock was set back, or if two fences are issued in one microsecond.
    fence = last + 1
    text = to_text(fence)
  end
  local written = redis.pcall('SET', lock.counter, text)
  if written.err then return written end
  return {number = fence, text = text}
end

return {issue = issue, AHEAD_MAX_US = AHEAD_MAX_US}
