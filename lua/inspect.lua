-- Reads locks on which this node has a lease. Fails on a replica, whose data may lack leases that are yet to be written back.
-- KEYS: lock 1 … n
-- Returns, for each lock: 0 it is free, -1 it is not a string, or {value, pttl}. Only the start of a long value is returned.
-- shared: include shared/view.lua
local VALUE_BYTES_MAX = 65536
-- Only a write shows that a master was demoted under an open link. This one changes nothing.
local probe = redis.pcall('SET', KEYS[1], '', redis.pcall('EXISTS', KEYS[1]) == 0 and 'XX' or 'NX')
if probe and probe.err and probe.err:find('READONLY', 1, true) then return probe end

local replies = {}
for i = 1, #KEYS do
  local found = redis.pcall('GET', KEYS[i])
  if type(found) == 'table' and not found.err:find('WRONGTYPE', 1, true) then return found end
  if type(found) == 'string' then
    replies[i] = {found:sub(1, VALUE_BYTES_MAX), redis.call('PTTL', KEYS[i])}
  else
    replies[i] = found and -1 or 0
  end
end
return replies
