-- Takes a number from a counter that may be missing, damaged or too low, without INCR, and also from a server that is out of memory.
local Fence = require('lib.fence')

-- `terms` has these fields, separated by spaces: the highest number that the node knows (16 digits), how far fences run ahead of the
-- upstream's clock in µs, and the clock estimate (lib/clock.lua). The known promotions may follow (lib/epoch.lua).
-- Returns the number, or the upstream's error.
local function take(counter, terms)
  local highest, ahead_us, clock_estimate = terms:match('^(%d+) (%d+) (%d*)')
  local lock = {counter = counter, floor = highest + 1, ahead_us = ahead_us, clock_estimate = clock_estimate}
  local issued = Fence.issue(lock)
  if issued.err and issued.err:find('OOM ', 1, true) then
    -- A release runs on a full server, and must outrank its grant. Redis lets a script that has deleted something write again.
    local last = redis.pcall('GET', counter)
    redis.call('DEL', counter)
    issued = Fence.issue(lock, type(last) == 'string' and tonumber(last) or nil)
  end
  return issued.err and issued or issued.number
end

return {take = take}
