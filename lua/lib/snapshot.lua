-- The whole content of a library's lock in a hash or a sorted set, as one string. crates/core/src/recovery/snapshot.rs has the layout.
local PREFIX = '\0lockgate:'
local MEMBERS_MAX, BYTES_MAX = 256, 16384

-- The expiry of each field in Unix ms, or nil if none has one. Redis has such expiries from 7.4 on, and Valkey from 9.
local function field_expiries(key, names)
  local is_supported = (redis.VALKEY_VERSION_NUM or 0) >= 0x090000 or (redis.REDIS_VERSION_NUM or 0) >= 0x070400
  if not is_supported or not redis.acl_check_cmd('HPEXPIRETIME', key, 'FIELDS', '1', '') then return nil end
  local expiries = redis.call('HPEXPIRETIME', key, 'FIELDS', #names, unpack(names))
  return math.max(unpack(expiries)) > 0 and expiries or nil
end

-- `kind` and `left_ms` are the key's TYPE and PTTL. Returns nil unless it is a hash or sorted set within the limits. A hash whose fields
-- all expire ends with the last of them, so the time that is left follows.
local function read(key, kind, left_ms)
  local is_hash = kind == 'hash'
  if not (is_hash or kind == 'zset') or redis.call(is_hash and 'HLEN' or 'ZCARD', key) > MEMBERS_MAX then return nil end
  local flat = is_hash and redis.call('HGETALL', key) or redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
  local names, values = {}, {}
  for i = 1, #flat, 2 do names[#names + 1], values[flat[i]] = flat[i], flat[i + 1] end
  if #names == 0 then return nil end
  table.sort(names)
  local expiries = is_hash and field_expiries(key, names)
  local parts, bytes = {PREFIX .. kind}, 0
  local function add(part)
    parts[#parts + 1], bytes = ' ' .. #part .. ':' .. part, bytes + #part
  end
  if expiries then parts[1] = PREFIX .. 'hashx 0: 0: 1:' .. (left_ms >= 0 and '1' or '0') end
  for i, name in ipairs(names) do
    add(name)
    add(values[name])
    if expiries then add(expiries[i] > 0 and string.format('%.0f', expiries[i]) or '') end
    if bytes > BYTES_MAX then return nil end
  end
  if expiries and left_ms < 0 and math.min(unpack(expiries)) > 0 then
    left_ms = math.max(unpack(redis.call('HPTTL', key, 'FIELDS', #names, unpack(names))))
  end
  return table.concat(parts), left_ms
end

-- Removes the members that are not in `is_kept`. Returns false if the key is too large for that, or the user may not.
local function trim(key, is_hash, is_kept)
  local size = redis.pcall(is_hash and 'HLEN' or 'ZCARD', key)
  if type(size) == 'table' or size > 2 * MEMBERS_MAX then return false end
  local flat = is_hash and redis.pcall('HGETALL', key) or redis.pcall('ZRANGE', key, 0, -1, 'WITHSCORES')
  for i = 1, #flat, 2 do
    if not is_kept[flat[i]] and type(redis.pcall(is_hash and 'HDEL' or 'ZREM', key, flat[i])) == 'table' then return false end
  end
  return not flat.err
end

-- Replaces the key. `lease_ms` is '' for no expiry. Returns nil if `text` is no snapshot, and otherwise a table, which has `err` if the
-- upstream refuses.
local function write(key, text, lease_ms)
  local kind, at = text:match('^%zlockgate:(%l+)()')
  if kind ~= 'hash' and kind ~= 'hashx' and kind ~= 'zset' then return nil end
  local parts = {}
  while at <= #text do
    local length, start = text:match('^ (%d+):()', at)
    at = start + length
    table.insert(parts, text:sub(start, at - 1))
  end
  local has_expiries, members, is_kept = kind == 'hashx', {}, {}
  for i = has_expiries and 4 or 1, #parts, has_expiries and 3 or 2 do
    is_kept[parts[i]] = true
    -- ZADD takes each score before its member.
    table.insert(members, parts[kind == 'zset' and i + 1 or i])
    table.insert(members, parts[kind == 'zset' and i or i + 1])
  end
  local command = kind == 'zset' and 'ZADD' or 'HSET'
  local needs_key_expiry = not has_expiries or parts[3] == '1'
  local written = redis.pcall(command, key, unpack(members))
  if type(written) == 'table' and not written.err:find('WRONGTYPE', 1, true) then return written end
  -- The key is changed in place if possible, because a master that is migrating its slot refuses to create it again.
  local is_changed = type(written) ~= 'table' and trim(key, kind ~= 'zset', is_kept)
  if is_changed and (lease_ms == '' or not needs_key_expiry) and redis.call('PTTL', key) >= 0 then
    is_changed = redis.pcall('PERSIST', key) == 1
  end
  if not is_changed then
    redis.call('DEL', key)
    redis.call(command, key, unpack(members))
  end
  for i = 4, has_expiries and #parts or 0, 3 do
    local expired = parts[i + 2] ~= '' and redis.pcall('HPEXPIREAT', key, parts[i + 2], 'FIELDS', 1, parts[i])
    -- A lock must not become permanent.
    needs_key_expiry = needs_key_expiry or (expired and expired.err)
  end
  if needs_key_expiry and lease_ms ~= '' then redis.call('PEXPIRE', key, lease_ms) end
  return {}
end

return {read = read, write = write}
