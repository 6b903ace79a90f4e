-- Writes a lock that was exported, or kept elsewhere, if its key is free. Later fences are above its fence.
-- KEYS: lock, fence counter
-- ARGV: fence floor, lease in ms ('' for none), fence ('' for a new one, 'none' for a lock of SET NX), owner, tail of the value
--   (lib/value.lua), and optionally the clock estimate (lib/clock.lua)
-- The group arguments of lib/group_hold.lua may follow.
-- Returns: an array of the fence (0 for a lock of SET NX), -1 if the key is taken, or -2 for a fence that cannot have been issued
local Fence = require('lib.fence')

local floor, lease_ms, wanted_fence, owner, tail = unpack(ARGV, 1, 5)
local fences = {counter = KEYS[2], floor = floor, ahead_us = 0, clock_estimate = ARGV[6] or ''}
local target = #KEYS > 2 and require('lib.group_hold').open(KEYS, ARGV) or require('lib.key_hold').open(KEYS[1])
if target.err then return target end
if target:exists() then return -1 end

local fence, value = 0, owner
if wanted_fence ~= 'none' then
  local kept_fence = tonumber(wanted_fence)
  if kept_fence then
    if kept_fence >= require('lib.clock').read(fences.clock_estimate) + Fence.AHEAD_MAX_US then return -2 end
    -- The counter is raised to it.
    fences.floor = kept_fence
  end
  local issued = Fence.issue(fences)
  if issued.err then return issued end
  fence = kept_fence or issued.number
  value = require('lib.value').head(owner) .. string.format('%.0f', fence) .. tail
end
local written = lease_ms == '' and target:write(value) or target:write(value, 'PX', lease_ms)
-- An old fence must not be taken for the number of this write.
return written.err and written or {fence, needs_number = true}
