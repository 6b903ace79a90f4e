-- Reads the state of keys for a node's ledger, inside numbered.lua. Fails on a replica, which may lack locks that are yet to be restored.
-- KEYS: key 1 … n
-- ARGV: the longest string to return, 1 if absent keys need a number too, 1 to ask whether the user may send the same reads as commands
-- After a single key, the group arguments of lib/group_hold.lua may follow.
-- Returns, for each key: 0 if it is absent, or {type, pttl, 1 if the content is complete, content}. The content of a hash or sorted set is
--   its snapshot (lib/snapshot.lua), and that of a longer string is its start. If it was asked for, 1 or 0 follows.
local STRING_START_BYTES = 1025
local bytes_max, numbers_absence, asks_permission = tonumber(ARGV[1]), ARGV[2] == '1', ARGV[3] == '1'

local function read(key)
  local kind = redis.call('TYPE', key).ok
  if kind == 'none' then return 0 end
  local left_ms = redis.call('PTTL', key)
  if kind == 'string' then
    if redis.call('STRLEN', key) <= bytes_max then return {kind, left_ms, 1, redis.call('GET', key)} end
    return {kind, left_ms, 0, redis.call('GETRANGE', key, 0, STRING_START_BYTES - 1)}
  end
  local snapshot, snapshot_left_ms = require('lib.snapshot').read(key, kind, left_ms)
  return {kind, snapshot_left_ms or left_ms, snapshot and 1 or 0, snapshot or ''}
end

local replies = {needs_number = numbers_absence}
if #ARGV > 3 then
  local target = require('lib.group_hold').open(KEYS, ARGV)
  if target.err then return target end
  replies[1] = target.hold and {'string', target:left_ms(), 1, target.hold.value} or 0
else
  for i = 1, #KEYS do replies[i] = read(KEYS[i]) end
end
for _, state in ipairs(replies) do replies.needs_number = replies.needs_number or state ~= 0 end

local demoted = require('lib.holder').deny(KEYS[1], redis.call('EXISTS', KEYS[1]) == 1, nil)
if demoted then return demoted end
if asks_permission then
  local may_run = redis.acl_check_cmd
  table.insert(replies, may_run and may_run('INCR', 'lockgate:fence') and may_run('MGET', KEYS[1]) and 1 or 0)
end
return replies
