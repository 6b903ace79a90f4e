-- Checks that the master is still in an epoch that the node has opened. It can follow another server, lose its data and be promoted again
-- while every connection stays open. A script calls this before it writes, if the counter is below what the node knows.
local CHANGED = {err = 'UNAVAILABLE the master has changed its epoch'}
local ID_DIGITS = 6

local function has_changed(promotions)
  if redis.acl_check_cmd and not redis.acl_check_cmd('INFO', 'replication') then return false end
  local info = redis.pcall('INFO', 'replication')
  -- Only a promoted master has a second replication ID.
  local id = type(info) == 'string' and info:find('master_replid2:0*[1-9a-f]') and info:match('master_replid:(%x+)')
  return id and not promotions:find(id:sub(1, ID_DIGITS), 1, true)
end

-- `last` is the counter's value before this script, or false. `terms` are those of lib/number.lua, which numbered.lua leaves in
-- `ARGV.terms`. Returns an error if the epoch has changed.
local function check(last, terms)
  if not terms or (type(last) == 'string' and #last == 16 and last >= terms:sub(1, 16)) then return nil end
  local promotions = terms:match('=(.*)$')
  return promotions and has_changed(promotions) and CHANGED or nil
end

return {check = check}
