-- Sets the lease of the owner that holds the lock. It never brings an expired hold back.
--
-- The owner now relies on the hold, even if its grant has not reached it. So the value is marked as a repeat, and the undo of that grant,
-- which compares the whole value, leaves it alone. The mark comes after the lease, because only a script that has written may go on writing
-- at maxmemory.
--
-- KEYS: lock
-- ARGV: owner, fence ('' for any), lease in ms, 1 if a rule declares the key a lock, 1 to get the value,
--   a fence whose grant has reached its client, so that its hold needs no mark ('' for none)
-- The group arguments of lib/group_hold.lua may follow. While the slot is moving their keys may be missing, and they are then ignored.
-- Returns: 1, or the value; 0 if another owner or fence holds the lock; -1 if it is free; {'no lock'} for data; {'group'} if the group
--   arguments are needed
local Value = require('lib.value')

local owner, fence, lease_ms, rule_key, wants_value, delivered_fence = unpack(ARGV, 1, 6)
local has_group_args = #KEYS > 1

-- The usual case loads no further module, because Redis creates a module's functions anew on every call.
local stored = not has_group_args and redis.pcall('GET', KEYS[1])
local own_fence = type(stored) == 'string' and owner ~= '' and Value.fence_of_owner(stored, owner)
if own_fence and (fence == '' or fence == own_fence) then
  local extended = redis.pcall('PEXPIRE', KEYS[1], lease_ms)
  if extended ~= 1 then return extended end
  local marked = own_fence ~= delivered_fence and Value.to_repeat(stored)
  if marked and redis.pcall('SET', KEYS[1], marked, 'KEEPTTL').ok then stored = marked end
  return wants_value == '1' and stored or 1
end

local Holder = require('lib.holder')
local target = has_group_args and require('lib.group_hold').open(KEYS, ARGV) or require('lib.key_hold').open(KEYS[1])
if target.err then return target end

local value = target:read()
if type(value) == 'table' then return value end
if not value then return Holder.deny(target.key, target.stored, -1) end
local hold = Value.parse(value)
if hold and hold.is_marker and not has_group_args then return {'group', needs_number = false} end
-- A claim is not a hold yet, and its short lease is what keeps a dead node from blocking the lock.
if hold and hold.is_claim then return Holder.deny(target.key, true, 0) end
local holder = Holder.classify(target.key, value, hold, owner, fence, rule_key == '1')
if holder == 'data' then return {'no lock'} end
if holder == 'other' then return Holder.deny(target.key, true, 0) end
local extended = target:set_lease(lease_ms)
if extended ~= 1 then return extended end
local marked = hold and hold.owner == owner and hold.fence ~= delivered_fence and not hold.is_marker and Value.to_repeat(value)
if marked and target:write(marked, 'KEEPTTL').ok then value = marked end
return wants_value == '1' and value or 1
