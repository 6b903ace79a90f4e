-- Sets the lease of the owner who holds the lock; never brings an expired one back.
-- KEYS: lock   ARGV: owner, fence ('' for any), lease in ms, '1' where a rule takes the key for a lock, '1' to get the value
-- Returns: 1, or the lock's value; 0 when another holds it (or another fence); -1 when nobody does; {'no lock'} for data;
--   {'group'} where the shared form is needed
-- shared: include shared/view.lua
local lock, owner, fence, lease_ms, is_rule_key = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local value = redis.pcall('GET', lock)
if type(value) == 'table' then return value end
local function refuse(outcome)
  -- include lib/demoted.lua
  return outcome
end
if not value then return refuse(-1) end
-- plain: if Value.is_marker(value) then return {'group'} end
-- A claim is nobody's lock before it is confirmed, and its short lease is what keeps the dead from holding anybody up.
-- bug extend-lengthens-claim:
if Value.is_claim(value) then return refuse(0) end
-- include lib/holds.lua
local outcome = holds(lock, value, owner, fence, is_rule_key)
if outcome == 'no lock' then return {outcome} end
if outcome == 0 then return refuse(0) end
local extended = redis.pcall('PEXPIRE', lock, lease_ms)
return extended == 1 and ARGV[5] == '1' and value or extended
