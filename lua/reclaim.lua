-- Writes leases back to a master that may have lost them, and deletes holds that have ended. A key changes only if it is absent, or has
-- the value that is to be written, or has the expected value.
-- KEYS: lock 1 … n
-- ARGV: for each lock: '=' and the expected value ('' for none), the value to write, its lease in ms (0 to delete the expected value,
--   '' for a string without an expiry)
-- The value of a hash or sorted set is its snapshot (lib/snapshot.lua).
-- After a single lock, the group arguments of lib/group_hold.lua may follow.
-- Returns, for each lock: 0 nothing was missing, 1 it was written, lengthened or deleted, -1 the key has no such value, or
--   {value, pttl} if it has another value. Only the start of a long value is returned and compared.
local VALUE_BYTES_MAX = 1048577
-- A node knows the end of a lease only to within a round trip, so a small difference does not count as a lost extension.
local LOST_LEASE_MIN_MS = 100
-- Up to half that difference, a key is left as it is if it ends within the part of the lease by which clocks may drift.
local CLOCK_DRIFT_DIVISOR = 2000

local function apply(target, expected, value, lease_ms)
  local found = target:read()
  if type(found) == 'table' then
    if not found.err:find('WRONGTYPE', 1, true) then return found end
    found = require('lib.snapshot').read(target.key)
    if not found then return -1 end
  end
  local is_expected = found and expected == '=' .. found:sub(1, VALUE_BYTES_MAX)
  if lease_ms == '0' then
    if not found then return 0 end
    if is_expected then return target:delete() end
  elseif lease_ms == '' then
    if found == value and target:left_ms() < 0 then return 0 end
    if not found or is_expected or found == value then
      local written = target:write(value)
      return written.err and written or 1
    end
  elseif found == value then
    local left_ms = target:left_ms()
    local drift_ms = math.min(math.floor(lease_ms / CLOCK_DRIFT_DIVISOR), LOST_LEASE_MIN_MS / 2)
    if left_ms < 0 or left_ms + drift_ms >= tonumber(lease_ms) then return 0 end
    local extended = target:set_lease(lease_ms)
    if type(extended) == 'table' then return extended end
    return lease_ms - left_ms >= LOST_LEASE_MIN_MS and 1 or 0
  elseif not found or is_expected then
    local written = value:byte(1) == 0 and require('lib.snapshot').write(target.key, value, lease_ms) or target:write(value, 'PX', lease_ms)
    return written.err and written or 1
  end
  return {found:sub(1, VALUE_BYTES_MAX), target:left_ms()}
end

local group_hold = #ARGV ~= 3 * #KEYS and require('lib.group_hold').open(KEYS, ARGV)
if group_hold and group_hold.err then return group_hold end
local replies = {}
for i = 1, group_hold and 1 or #KEYS do
  local target = group_hold or require('lib.key_hold').open(KEYS[i])
  local reply = apply(target, ARGV[3 * i - 2], ARGV[3 * i - 1], ARGV[3 * i])
  if type(reply) == 'table' and reply.err then return reply end
  replies[i] = reply
end
return replies
