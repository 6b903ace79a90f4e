-- Looks for the reason why a counter is below what the node knows. A master can follow another server and be promoted again, and a slot
-- can leave it and return, while every connection stays open. Either can lose locks.
local EPOCH_CHANGED = {err = 'UNAVAILABLE the master has changed its epoch'}
local ID_DIGITS = 6

-- The reply to a command that the user may be denied; empty then.
local function ask(...)
  local reply = not (redis.acl_check_cmd and not redis.acl_check_cmd(...)) and redis.pcall(...)
  return type(reply) == 'string' and reply or ''
end

-- Matches `pattern` behind `name`. A plain search for the name costs a tenth of a search with a pattern.
local function match_field(text, name, pattern)
  local _, name_end = text:find(name, 1, true)
  return name_end and text:match(pattern, name_end + 1)
end

-- `last` is the counter's value before this script, or false. `call` is ARGV, in which numbered.lua leaves its `terms`.
-- They end with `=` and the last digits of the replication IDs of the promoted masters that the node has recovered, and in a cluster with
-- the config epochs that the node has seen, each between semicolons.
-- Returns an error if the master is in another epoch. If it has taken slots since the node's last poll, the script may go on, and
-- `call.unverified` is set to a table with `last`.
local function check(last, call)
  if not call.terms or call.is_checked or (type(last) == 'string' and #last == 16 and last >= call.terms:sub(1, 16)) then return nil end
  local promotions, config_epochs = call.terms:match('=([^;]*)(.*)$')
  if not promotions then return nil end
  local info = ask('INFO', 'replication')
  -- Only a promoted master has a second replication ID.
  local id = match_field(info, 'master_replid2:', '^0*[1-9a-f]') and match_field(info, 'master_replid:', '^%x+')
  if id and not promotions:find(id:sub(-ID_DIGITS), 1, true) then return EPOCH_CHANGED end
  local config_epoch = config_epochs ~= '' and match_field(ask('CLUSTER', 'INFO'), 'cluster_my_epoch:', '^%d+')
  call.unverified = config_epoch and not config_epochs:find(';' .. config_epoch .. ';', 1, true) and {last = last}
  call.is_checked = true
  return nil
end

return {check = check}
