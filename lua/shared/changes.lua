-- Included by the scripts that change a group. Ends the holds that have expired, and repairs a sorted set that disagrees with the marker.
-- A change takes effect in `save`, which leaves the lock's value in `stored`.
-- luacheck: read globals find guard_key holds_key members members_of now_ms parse_member this_node to_hold
-- luacheck: globals group is_changed stored
-- luacheck: ignore 211/change 211/discard
-- include shared/group.lua

local function add(hold)
  if not group then
    -- The holds of a marker that was deleted or overwritten have ended.
    -- bug group-adopts-old-holds:
    redis.call('DEL', holds_key)
    group = {since = hold.since, turn = '', count = 0, used = 0, latest = hold.fence, revision = '0', turn_end = '0'}
  end
  local by_owner, by_end, by_fence = members_of(hold)
  redis.call('ZADD', holds_key, '0', by_owner, '0', by_end, '0', by_fence)
  if group.count == 0 then group.limit, group.first_end, group.last_end = hold.limit, hold.ends, hold.ends end
  if hold.ends < group.first_end then group.first_end = hold.ends end
  if group.last_end and hold.ends > group.last_end then group.last_end = hold.ends end
  if tonumber(hold.fence) > tonumber(group.latest) then group.latest = hold.fence end
  group.count, group.used, is_changed = group.count + 1, group.used + hold.permits, true
end

local function remove(hold)
  redis.call('ZREM', holds_key, members_of(hold))
  if hold.ends == group.last_end then group.last_end = nil end
  group.count, group.used, is_changed = group.count - 1, group.used - hold.permits, true
end

-- Ends the subject's `hold` before its time, or replaces it with `successor`.
local function change(hold, successor)
  local is_foreign = hold.is_foreign == '1' or Value.node(hold.grantor) ~= this_node
  local is_cut_short = not successor or successor.fence ~= hold.fence or successor.ends < hold.ends
  if is_cut_short then
    redis.call('DEL', guard_key)
    -- A new revision tells the nodes that have leases in this group to read them again.
    if is_foreign then group.revision = group.revision + 1 end
  end
  remove(hold)
  if not successor then return end
  if is_foreign then successor.is_foreign = '1' end
  add(successor)
end

-- Ends all holds. The caller deletes or overwrites the marker.
local function discard()
  redis.call('DEL', holds_key, guard_key)
  group, is_changed = nil, false
end

local function save()
  if not is_changed then return end
  is_changed = false
  if group.count == 0 then
    redis.call('DEL', KEYS[1], holds_key)
    group, stored = nil, false
    return
  end
  if not group.last_end then
    local last = redis.call('ZRANGE', holds_key, '(u', '[t', 'BYLEX', 'REV', 'LIMIT', '0', '1')[1]
    group.last_end = last and last:match('^t(' .. ('%d'):rep(16) .. ')') or stored:match('(%d+) %d+$')
  end
  local g, left_ms = group, string.format('%.0f', math.max(group.last_end - now_ms, 1))
  stored = Value.encode_marker(g.since, g.turn, g.limit, g.count, g.used, g.latest, g.revision, g.first_end, g.last_end, g.turn_end)
  redis.call('SET', KEYS[1], stored, 'PX', left_ms)
  redis.call('PEXPIRE', holds_key, left_ms)
end

if group then
  -- Keeps the holds that are intact. The others' permits stay in use, by a hold without an owner, until every lease has ended.
  local function rebuild()
    local found, used = members('o', 'p', '-1'), group.used
    local last_end, has_owner = stored:match('(%d+) %d+$'), {}
    redis.call('DEL', holds_key)
    group.count, group.used, group.revision, is_changed = 0, 0, group.revision + 1, true
    for _, member in ipairs(found) do
      local hold = parse_member(member)
      if hold and hold.limit == group.limit and hold.owner ~= '' and not has_owner[hold.owner] then
        has_owner[hold.owner] = true
        add(hold)
      end
    end
    -- bug damage-frees-permits: if false then
    if used > group.used then
      add(to_hold(Value.encode('', '0', '1', '0', Value.with_mode(':0', group.limit, used - group.used), ''), last_end, '0'))
    end
  end

  local size = redis.pcall('ZCARD', holds_key)
  if size ~= 3 * group.count then
    if type(size) == 'table' and not size.err:find('WRONGTYPE', 1, true) then return size end
    rebuild()
  end
  while group.count > 0 and tonumber(group.first_end) < now_ms do
    local first = members('t', 'u', '1')[1] or ''
    local hold = find(first:sub(18))
    if not hold or hold.ends ~= first:sub(2, 17) then
      rebuild()
    elseif tonumber(hold.ends) < now_ms then
      remove(hold)
    else
      group.first_end, is_changed = hold.ends, true
    end
  end
  save()
end
