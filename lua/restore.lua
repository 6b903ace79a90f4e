-- Restores records on a master that may have lost them. crates/recovery/src/logic/restore/decision.rs decides what to write.
-- KEYS: lock 1 … n, and last their counter if there is one. After a single lock, the keys of lib/group_hold.lua may follow.
-- ARGV: 1 if there is a counter, then for each lock:
--   its record's number, so that nothing happens once the counter has reached it (0 for no such limit)
--   the condition: '*' always, '' if the key is free, or '=' and the content that it must have
--   the content to write: a string, or the snapshot of a hash or sorted set (lib/snapshot.lua)
--   its lease in ms: '' for no expiry, 0 to delete the key instead
-- After a single lock, the arguments of lib/group_hold.lua may follow.
-- Returns, for each lock: 0 nothing was missing, 1 it was written or deleted, 2 it has replaced other content, or what it found instead:
--   {} no key, {pttl} content that cannot be compared, {pttl, content}
local VALUE_BYTES_MAX = 1048576
-- A node knows the end of a lease only to within a round trip, so a smaller difference does not count as a lost write.
local LOST_LEASE_MIN_MS = 100
-- Up to half that difference, a key is left as it is if it ends within the part of the lease by which clocks may drift.
local CLOCK_DRIFT_DIVISOR = 2000

local function write(target, content, lease_ms)
  local written = content:byte(1) == 0 and require('lib.snapshot').write(target.key, content, lease_ms)
  if written then return written end
  -- The owner's earlier hold may be in a group of another mode. That group has ended as a whole, and the write replaces it.
  local restored = target.hold and require('lib.group').to_hold(content, 0)
  if restored and restored.limit ~= target.hold.limit then target.hold = nil end
  if lease_ms == '' then return target:write(content) end
  return target:write(content, 'PX', lease_ms)
end

-- Gives a key that has the right content the right expiry. Only the latest record may shorten it.
local function correct_expiry(target, content, left_ms, lease_ms, may_shorten)
  if left_ms < 0 and (lease_ms == '' or not may_shorten) then return 0 end
  local missing_ms = (lease_ms == '' or left_ms < 0) and math.huge or lease_ms - left_ms
  local drift_ms = math.min(math.floor((tonumber(lease_ms) or 0) / CLOCK_DRIFT_DIVISOR), LOST_LEASE_MIN_MS / 2)
  if missing_ms <= drift_ms and not (may_shorten and -missing_ms >= LOST_LEASE_MIN_MS) then return 0 end
  local is_string = content:byte(1) ~= 0
  local written = is_string and lease_ms ~= '' and target:set_lease(lease_ms) or write(target, content, lease_ms)
  if type(written) == 'table' and written.err then return written end
  return math.abs(missing_ms) >= LOST_LEASE_MIN_MS and 1 or 0
end

local function restore(target, condition, content, lease_ms)
  local found = target:read()
  local exists, left_ms = found ~= false, found and target:left_ms()
  if type(found) == 'table' then
    if not found.err:find('WRONGTYPE', 1, true) then return found end
    local snapshot, snapshot_left_ms = require('lib.snapshot').read(target.key, redis.call('TYPE', target.key).ok, left_ms)
    found, left_ms = snapshot, snapshot_left_ms or left_ms
  end
  if found and #found > VALUE_BYTES_MAX then found = nil end
  local is_met = condition == '*' or condition == (found and '=' .. found or not exists and '')
  if lease_ms == '0' then
    if not exists then return 0 end
    if is_met then return target:delete() end
  elseif found == content then
    return correct_expiry(target, content, left_ms, lease_ms, condition == '*')
  elseif is_met then
    local written = write(target, content, lease_ms)
    return written.err and written or exists and condition == '*' and 2 or 1
  end
  return exists and {left_ms, found or nil} or {}
end

local count = math.floor((#ARGV - 1) / 4)
local counter = 0
if ARGV[1] == '1' then
  local stored = redis.pcall('GET', table.remove(KEYS))
  counter = type(stored) == 'string' and tonumber(stored) or 0
end
local group_hold = count ~= #KEYS and require('lib.group_hold').open(KEYS, ARGV)
if group_hold and group_hold.err then return group_hold end
local replies = {}
for i = 1, group_hold and 1 or count do
  local number, condition, content, lease_ms = unpack(ARGV, 4 * i - 2, 4 * i + 1)
  local reply
  if number ~= '0' and counter - number >= 0 then
    reply = 0
  elseif condition == '*' and not group_hold and content:byte(1) ~= 0 and lease_ms ~= '' then
    -- An empty master needs one command for each lock.
    local written = redis.pcall('SET', KEYS[i], content, 'NX', 'PX', lease_ms)
    reply = written and (written.err and written or 1)
  end
  reply = reply or restore(group_hold or require('lib.key_hold').open(KEYS[i]), condition, content, lease_ms)
  if type(reply) == 'table' and reply.err then return reply end
  replies[i] = reply
end
return replies
