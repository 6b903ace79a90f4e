-- Reads holds of a group. Writes nothing.
-- KEYS: lock   Options (see shared/group.lua): '' for the subject's hold, 'f' and a fence, or 'n' and how many holds to list
-- Returns: 'free' | 'held', value, pttl for a lock without a group | 'group', marker, pttl, holders, permits in use, then the value and
--   remaining lease of each hold
-- luacheck: read globals after find group members now_ms options parse_member stored subject
-- include shared/group.lua
if type(stored) == 'table' then return stored end
if not stored then return {'free'} end
if not group then return {'held', stored, redis.call('PTTL', KEYS[1])} end
local reply = {'group', stored, math.max(group.last_end - now_ms, 0), group.count, group.used}
local function report(hold)
  if not hold or hold.owner == '' or tonumber(hold.ends) < now_ms then return end
  reply[#reply + 1], reply[#reply + 2] = hold.value, hold.ends - now_ms
end

local kind, number = options:sub(1, 1), options:sub(2)
if kind == 'f' then
  local member = members('f' .. number .. '\31', 'f' .. number .. '\32', '1')[1]
  local hold = member and find(member:sub(#number + 3))
  report(hold and hold.fence == number and hold)
elseif kind == 'n' then
  -- Holds that have expired stay in the group until its next change.
  local expired = tonumber(group.first_end) < now_ms and members('t', 't' .. after(0), '-1') or {}
  for _, member in ipairs(expired) do
    local hold = find(member:sub(18))
    if hold then reply[4], reply[5] = reply[4] - 1, reply[5] - hold.permits end
  end
  for _, member in ipairs(members('o', 'p', string.format('%.0f', number + #expired))) do report(parse_member(member)) end
else
  report(find(subject))
end
return reply
