-- Begins the shared form of a script. The shared or counted holds of a lock are its group: the lock key has a marker with their totals,
-- and a sorted set has three members for each hold, which find it by owner, by the end of its lease and by fence.
-- Takes from the end of KEYS: the sorted set, the guard key of the owner (see guard.lua)
-- Takes from the end of ARGV: the owner that the call is about, this node, options that depend on the script
-- Times are Unix ms as 16 digits, and a limit of 0 stands for a shared lock.
-- luacheck: ignore 211/after 211/find 211/fits 211/guard_key 211/is_changed 211/members_of 211/options 211/subject 211/this_node
local HOLDERS_MAX = 20000
local guard_key, holds_key = table.remove(KEYS), table.remove(KEYS)
local options, this_node, subject = table.remove(ARGV), table.remove(ARGV), table.remove(ARGV)

local stored = redis.pcall('GET', KEYS[1])
local clock = redis.call('TIME')
local now_ms = clock[1] * 1000 + math.floor(clock[2] / 1000)
local group, is_changed = nil, false
if type(stored) == 'string' then
  local since, turn, limit, count, used, latest, revision, first_end, last_end, turn_end = Value.parse_marker(stored)
  group = since and {
    since = since, turn = turn, limit = tonumber(limit), count = tonumber(count), used = tonumber(used), latest = latest,
    revision = revision, first_end = first_end, last_end = last_end, turn_end = turn_end
  }
  -- Without TIME each node has its own estimate, but the marker's expiry is on the server's clock.
  if group and clock.is_estimate then now_ms = last_end - math.max(redis.call('PTTL', KEYS[1]), 0) end
end

local function after(ms) return string.format('%016.0f', now_ms + ms) end

-- The members from `from` up to, but without, `to`. A key of another type has none.
local function members(from, to, count)
  local found = redis.pcall('ZRANGE', holds_key, '[' .. from, '(' .. to, 'BYLEX', 'LIMIT', '0', count)
  if found.err and not found.err:find('WRONGTYPE', 1, true) then redis.call('ZCARD', holds_key) end
  return found
end

-- Returns nil unless `value` is that of a shared or counted hold. `is_foreign` is '1' once another node than its own has changed the hold.
local function to_hold(value, ends, is_foreign)
  local owner, fence, _, since, grantor = Value.parse(value)
  local limit, permits = Value.mode(grantor or '')
  return limit and {
    value = value, owner = owner, fence = fence, since = since, grantor = grantor, limit = tonumber(limit), permits = tonumber(permits),
    ends = ends, is_foreign = is_foreign
  }
end

local function parse_member(member)
  local ends, is_foreign = member:sub(-17):match('^(%d+)([01])$')
  return ends and #ends == 16 and to_hold(member:sub(2, -18), ends, is_foreign)
end

local function members_of(hold)
  return 'o' .. hold.value .. hold.ends .. hold.is_foreign, 't' .. hold.ends .. hold.owner, 'f' .. hold.fence .. '\31' .. hold.owner
end

local function find(owner)
  local member = members('o' .. owner .. '\31', 'o' .. owner .. '\32', '1')[1]
  return member and parse_member(member)
end

-- The grant rule: whether a request has room beside the present holds. crates/core/src/mode.rs is the same rule in Rust.
local function fits(limit, permits)
  if not group or group.count == 0 then return true end
  -- bug group-ignores-limit: return group.limit == limit
  return group.limit == limit and group.count < HOLDERS_MAX and (limit == 0 or group.used + permits <= limit)
end
