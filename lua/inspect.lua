-- Reads locks on which this node has a lease. Fails on a replica, whose data may lack leases that are yet to be written back.
-- KEYS: lock 1 … n
-- After a single lock, the group arguments of lib/group_hold.lua may follow.
-- Returns, for each lock: 0 it is free, -1 it has no value, or {value, pttl}. The value of a hash or sorted set is its snapshot
--   (lib/snapshot.lua). Only the start of a long value is returned.
local VALUE_BYTES_MAX = 1048577

local group_hold = #ARGV > 0 and require('lib.group_hold').open(KEYS, ARGV)
if group_hold and group_hold.err then return group_hold end
local demoted = require('lib.holder').deny(KEYS[1], redis.pcall('EXISTS', KEYS[1]) ~= 0, nil)
if demoted then return demoted end

local replies = {}
for i = 1, group_hold and 1 or #KEYS do
  local target = group_hold or require('lib.key_hold').open(KEYS[i])
  local found = target:read()
  if type(found) == 'table' and not found.err:find('WRONGTYPE', 1, true) then return found end
  if type(found) == 'table' then found = require('lib.snapshot').read(target.key) or found end
  if type(found) == 'string' then
    replies[i] = {found:sub(1, VALUE_BYTES_MAX), target:left_ms()}
  else
    replies[i] = found and -1 or 0
  end
end
return replies
