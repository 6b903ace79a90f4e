-- The shared or counted holds of a lock, which are its group. The lock key has a marker with their totals (lib/value.lua). A sorted set
-- has three members for each hold, which find it by owner (o), by the end of its lease (t) and by fence (f).
--
-- A group has `stored`, the reply to GET of the lock key, and `marker`, its parsed form, which is nil while there are no such holds.
-- A hold is a parsed value with limit, permits, `ends` (Unix ms as 16 digits) and `is_foreign`, which is '1' once another node than its
-- own has changed it. Changes of the marker take effect in `save`.
local Clock = require('lib.clock')
local Value = require('lib.value')

-- `guard_key` belongs to the owner that the script is about; see guard.lua.
local function read(key, holds_key, guard_key, node, clock_estimate)
  local stored = redis.pcall('GET', key)
  local marker = type(stored) == 'string' and Value.parse_marker(stored) or nil
  local now_us = Clock.read(clock_estimate)
  local now_ms = math.floor(now_us / 1000)
  -- Each node has its own estimate of the time, but the marker expires by the server's clock.
  if marker and clock_estimate ~= '' then now_ms = marker.last_end - math.max(redis.call('PTTL', key), 0) end
  return {
    key = key, holds_key = holds_key, guard_key = guard_key, node = node, now_us = now_us, now_ms = now_ms, stored = stored, marker = marker,
    is_changed = false,
  }
end

-- The end of a lease of `ms` that begins now.
local function after(group, ms)
  return string.format('%016.0f', group.now_ms + ms)
end

-- Up to `count` members, from `from` up to but without `to`. A key of another type has none.
local function members(group, from, to, count)
  local found = redis.pcall('ZRANGE', group.holds_key, '[' .. from, '(' .. to, 'BYLEX', 'LIMIT', '0', count)
  if found.err and not found.err:find('WRONGTYPE', 1, true) then redis.call('ZCARD', group.holds_key) end
  return found
end

-- Returns nil unless `value` is that of a shared or counted hold.
local function to_hold(value, ends, is_foreign)
  local hold = Value.parse(value)
  if not hold then return nil end
  local limit, permits = Value.mode_of(hold.grantor)
  if not limit then return nil end
  hold.limit, hold.permits, hold.ends, hold.is_foreign = limit + 0, permits + 0, ends, is_foreign or '0'
  return hold
end

local function parse_member(member)
  local ends, is_foreign = member:sub(-17):match('^(%d+)([01])$')
  return ends and #ends == 16 and to_hold(member:sub(2, -18), ends, is_foreign)
end

local function members_of(hold)
  return 'o' .. hold.value .. hold.ends .. hold.is_foreign, 't' .. hold.ends .. hold.owner, 'f' .. hold.fence .. '\31' .. hold.owner
end

local function find(group, owner)
  local member = group.marker and members(group, 'o' .. owner .. '\31', 'o' .. owner .. '\32', '1')[1]
  return member and parse_member(member)
end

local function add(group, hold)
  if not group.marker then
    -- The holds of a marker that was deleted or overwritten have ended.
    redis.call('DEL', group.holds_key)
    group.marker = {
      since = hold.acquired_at, turn = '', limit = hold.limit, count = 0, used = 0, latest = hold.fence, revision = '0',
      first_end = hold.ends, last_end = hold.ends, turn_end = '0',
    }
  end
  local marker = group.marker
  local by_owner, by_end, by_fence = members_of(hold)
  redis.call('ZADD', group.holds_key, '0', by_owner, '0', by_end, '0', by_fence)
  if marker.count == 0 then marker.limit, marker.first_end, marker.last_end = hold.limit, hold.ends, hold.ends end
  if hold.ends < marker.first_end then marker.first_end = hold.ends end
  if marker.last_end and hold.ends > marker.last_end then marker.last_end = hold.ends end
  if hold.fence - marker.latest > 0 then marker.latest = hold.fence end
  marker.count = marker.count + 1
  marker.used = marker.used + hold.permits
  group.is_changed = true
end

local function remove(group, hold)
  local marker = group.marker
  redis.call('ZREM', group.holds_key, members_of(hold))
  -- `save` looks up the new last end.
  if hold.ends == marker.last_end then marker.last_end = nil end
  marker.count = marker.count - 1
  marker.used = marker.used - hold.permits
  group.is_changed = true
end

-- Ends `hold` before its time, or replaces it with `successor`.
local function replace(group, hold, successor)
  local is_foreign = hold.is_foreign == '1' or Value.node_of(hold.grantor) ~= group.node
  local is_cut_short = not successor or successor.fence ~= hold.fence or successor.ends < hold.ends
  if is_cut_short then
    redis.call('DEL', group.guard_key)
    -- A new revision tells the nodes that have leases in this group to read them again.
    if is_foreign then group.marker.revision = group.marker.revision + 1 end
  end
  remove(group, hold)
  if not successor then return end
  if is_foreign then successor.is_foreign = '1' end
  add(group, successor)
end

-- Ends all holds. The caller deletes or overwrites the marker.
local function discard(group)
  redis.call('DEL', group.holds_key, group.guard_key)
  group.marker, group.is_changed = nil, false
end

local function save(group)
  if not group.is_changed then return end
  group.is_changed = false
  local marker = group.marker
  if marker.count == 0 then
    redis.call('DEL', group.key, group.holds_key)
    group.marker, group.stored = nil, false
    return
  end
  if not marker.last_end then
    local last = redis.call('ZRANGE', group.holds_key, '(u', '[t', 'BYLEX', 'REV', 'LIMIT', '0', '1')[1]
    marker.last_end = last and last:match('^t(' .. ('%d'):rep(16) .. ')') or Value.parse_marker(group.stored).last_end
  end
  local left_ms = string.format('%.0f', math.max(marker.last_end - group.now_ms, 1))
  group.stored = Value.encode_marker(marker)
  redis.call('SET', group.key, group.stored, 'PX', left_ms)
  redis.call('PEXPIRE', group.holds_key, left_ms)
end

-- Ends `hold` before its time, and saves the group.
local function leave(group, hold)
  if group.marker.count > 1 then
    replace(group, hold, nil)
    save(group)
  else
    redis.call('DEL', group.key, group.holds_key, group.guard_key)
    group.marker, group.stored = nil, false
  end
end

-- Keeps the holds that are intact. The permits of the others stay in use, by a hold without an owner, until every lease has ended.
local function rebuild(group)
  local marker = group.marker
  local found = members(group, 'o', 'p', '-1')
  local used = marker.used
  redis.call('DEL', group.holds_key)
  marker.count, marker.used, marker.revision = 0, 0, marker.revision + 1
  group.is_changed = true
  local has_hold = {}
  for _, member in ipairs(found) do
    local hold = parse_member(member)
    if hold and hold.limit == marker.limit and hold.owner ~= '' and not has_hold[hold.owner] then
      has_hold[hold.owner] = true
      add(group, hold)
    end
  end
  if used > marker.used then
    local grantor = Value.encode_grantor('', '0', false, marker.limit, used - marker.used)
    add(group, to_hold(Value.encode('', '0', '1', '0', grantor, ''), Value.parse_marker(group.stored).last_end))
  end
end

-- Like `read`, for a script that changes the group: ends the holds that have expired, and repairs a sorted set that disagrees with the
-- marker. Returns the group, or the upstream's error.
local function open(key, holds_key, guard_key, node, clock_estimate)
  local group = read(key, holds_key, guard_key, node, clock_estimate)
  local marker = group.marker
  if not marker then return group end
  local size = redis.pcall('ZCARD', holds_key)
  if type(size) == 'table' and not size.err:find('WRONGTYPE', 1, true) then return size end
  if size ~= 3 * marker.count then rebuild(group) end
  while marker.count > 0 and marker.first_end - group.now_ms < 0 do
    local first = members(group, 't', 'u', '1')[1] or ''
    local hold = find(group, first:sub(18))
    if not hold or hold.ends ~= first:sub(2, 17) then
      rebuild(group)
    elseif tonumber(hold.ends) < group.now_ms then
      remove(group, hold)
    else
      marker.first_end, group.is_changed = hold.ends, true
    end
  end
  save(group)
  return group
end

return {
  read = read, open = open, after = after, members = members, to_hold = to_hold, parse_member = parse_member, find = find, add = add,
  replace = replace, leave = leave, discard = discard, save = save,
}
