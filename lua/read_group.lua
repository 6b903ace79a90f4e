-- Reads holds of a group. Writes nothing.
-- KEYS: lock, the group's sorted set, the owner's guard key. While the slot is moving there may be only the lock.
-- ARGV: owner, this node, clock estimate (lib/clock.lua), which holds: '' for the owner's, 'f' and a fence, or 'n' and how many
-- Returns: 'free' | 'held', value, pttl for a lock without a group | 'group', marker, pttl, holders, permits in use, then the value and
--   remaining lease of each hold | only 'group' if its keys are missing
local Group = require('lib.group')

local owner, node, clock_estimate, selection = unpack(ARGV)
local group = Group.read(KEYS[1], KEYS[2], KEYS[3], node, clock_estimate)
local marker, now_ms = group.marker, group.now_ms
if type(group.stored) == 'table' then return group.stored end
if not group.stored then return {'free'} end
if not marker then return {'held', group.stored, redis.call('PTTL', KEYS[1])} end
if not KEYS[2] then return {'group'} end

local reply = {'group', group.stored, math.max(marker.last_end - now_ms, 0), marker.count, marker.used}
local function report(hold)
  if not hold or hold.owner == '' or tonumber(hold.ends) < now_ms then return end
  reply[#reply + 1], reply[#reply + 2] = hold.value, hold.ends - now_ms
end

local kind, number = selection:sub(1, 1), selection:sub(2)
if kind == 'f' then
  local member = Group.members(group, 'f' .. number .. '\31', 'f' .. number .. '\32', '1')[1]
  local hold = member and Group.find(group, member:sub(#number + 3))
  report(hold and hold.fence == number and hold)
elseif kind == 'n' then
  -- Holds that have expired stay in the group until its next change.
  local expired = tonumber(marker.first_end) < now_ms and Group.members(group, 't', 't' .. Group.after(group, 0), '-1') or {}
  for _, member in ipairs(expired) do
    local hold = Group.find(group, member:sub(18))
    if hold then reply[4], reply[5] = reply[4] - 1, reply[5] - hold.permits end
  end
  for _, member in ipairs(Group.members(group, 'o', 'p', string.format('%.0f', number + #expired))) do report(Group.parse_member(member)) end
else
  report(Group.find(group, owner))
end
return reply
