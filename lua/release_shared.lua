-- Ends a hold in any mode, of a lock that may have a group, and admits the waiters that then fit. A forced release ends all holds.
-- KEYS: lock, fence counter, queue, the group's sorted set, the owner's guard key. While the slot is moving there may be only the lock,
--   and the script then does what release.lua does.
-- ARGV: fence floor, context, owner and terms as for release.lua, how many waiters may be admitted together, this node's best waiters
-- Returns: what release.lua does. If a group remains, what follows the time is that of lib/admit.lua.
local Group = require('lib.group')

local key, queue = KEYS[1], KEYS[3]
local floor, context, owner, terms, admissible, first = unpack(ARGV, 1, 6)
if not queue then
  local value = redis.pcall('GET', key)
  if type(value) == 'table' then return value end
  return require('lib.release').run(require('lib.lock').open(key, nil, nil, floor, context), owner, terms, value, {})
end

local clock_estimate, node = context:match('^%d+\31(%d*)\31[0-4]\31([^\31]*)')
local fence, forced = terms:match('^(%d*)\31[01]\31([01])$')
local group = Group.open(key, KEYS[4], KEYS[5], node, clock_estimate)
if group.err then return group end
if type(group.stored) == 'table' then return group.stored end
local marker = group.marker

local hold = forced == '0' and Group.find(group, owner)
local is_holder = hold and (fence == '' or fence == hold.fence)
if is_holder then
  Group.leave(group, hold)
  if not first and redis.call('EXISTS', queue) == 0 then return hold.value end
elseif marker and forced == '1' then
  Group.discard(group)
end

-- The marker may be gone now, and later fences must still be above the group's.
local lock = require('lib.lock').open(key, KEYS[2], queue, marker and math.max(floor, marker.latest + 1) or floor, context)
local waiters = {unpack(ARGV, 6)}
local function hand_over(_, _, previous_fence)
  return require('lib.admit').hand_over(lock, group, waiters, tonumber(admissible), previous_fence, {})
end
local Release = require('lib.release')
if is_holder then return Release.finish(lock, hold.value, nil, waiters, hand_over(lock, waiters, nil)) end
return Release.run(lock, owner, terms, group.stored, waiters, hand_over)
