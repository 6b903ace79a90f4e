-- Asks for a hold in any mode, of a lock that may have a group. It is a script of its own to keep acquire.lua short and cheap.
-- KEYS: lock, fence counter, queue, the group's sorted set, the owner's guard key
-- ARGV: as for acquire.lua. The tail of the new value names the mode.
-- Returns: what acquire.lua does, or 'conflict', a reason and its number (lib/join.lua)
local Grant = require('lib.grant')
local Group = require('lib.group')

local key, counter, queue = KEYS[1], KEYS[2], KEYS[3]
local floor, context, head, lease_ms, tail, position, first, second = unpack(ARGV, 1, 8)
local ahead_us, clock_estimate, min_level, node = context:match('^(%d+)\31(%d*)\31([0-4])\31([^\31]*)')
local group = Group.open(key, KEYS[4], KEYS[5], node, clock_estimate)
if group.err then return group end
if type(group.stored) == 'table' then return group.stored end

-- The requested hold, as yet with a fence of 0. It is nil if the request is exclusive.
local wanted = Group.to_hold(head .. '0' .. tail, Group.after(group, lease_ms))
local own = group.marker and Group.find(group, (wanted or require('lib.value').parse(head .. '0' .. tail)).owner)
local holders = group.marker or (group.stored and {})
local is_frozen = min_level ~= '0' and require('lib.value').parse(head .. '0' .. tail).level < min_level
local is_allowed = Grant.is_allowed(holders, wanted, is_frozen)

-- The uncontended case needs none of the modules for waiters.
if is_allowed and not own and not first and redis.call('EXISTS', queue) == 0 then
  local fences = {counter = counter, floor = floor, ahead_us = ahead_us, now_us = group.now_us}
  local fence = require('lib.fence').issue(fences, group.marker and group.marker.latest)
  if fence.err then return fence end
  local value = head .. fence.text .. tail
  if not wanted then
    local written = redis.pcall('SET', key, value, 'PX', lease_ms)
    return written.err and written or fence.number
  end
  wanted.fence, wanted.value = fence.text, value
  Group.add(group, wanted)
  Group.save(group)
  return fence.number
end

local lock = require('lib.lock').open(key, counter, queue, floor, context)
local request = {head = head, lease_ms = lease_ms, tail = tail, position = position, wanted = wanted, own = own, is_allowed = is_allowed}
if not wanted and not group.marker then return require('lib.acquire').run(lock, request, first, second) end
return require('lib.join').run(lock, group, request, first, second)
