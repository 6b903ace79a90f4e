-- The whole content of a library's lock in a hash or a sorted set, as one string. crates/core/src/reclaim/snapshot.rs has the layout.
local PREFIX = '\0lockgate:'
local MEMBERS_MAX, BYTES_MAX, TOKEN_BYTES_MIN = 256, 16384, 16

-- Returns nil unless the key is a hash or sorted set within the limits, which expires and has a member that can be a token.
local function read(key)
  local kind = redis.call('TYPE', key).ok
  local is_hash = kind == 'hash'
  if not (is_hash or kind == 'zset') or redis.call('PTTL', key) < 0 then return nil end
  local names = is_hash and redis.call('HRANDFIELD', key, MEMBERS_MAX + 1) or redis.call('ZRANGE', key, 0, MEMBERS_MAX)
  local has_token = false
  for _, name in ipairs(names) do has_token = has_token or #name >= TOKEN_BYTES_MIN end
  if not has_token or #names > MEMBERS_MAX then return nil end
  table.sort(names)
  local text = PREFIX .. kind
  for _, name in ipairs(names) do
    local value = redis.call(is_hash and 'HGET' or 'ZSCORE', key, name)
    text = text .. ' ' .. #name .. ':' .. name .. ' ' .. #value .. ':' .. value
    if #text > BYTES_MAX then return nil end
  end
  return text
end

-- Replaces the key. Returns nil if `text` is no snapshot, and otherwise a table, which has `err` if the upstream refuses.
local function write(key, text, lease_ms)
  local kind, at = text:match('^%zlockgate:(%l+)()')
  if kind ~= 'hash' and kind ~= 'zset' then return nil end
  local parts = {}
  while at <= #text do
    local length, start = text:match('^ (%d+):()', at)
    at = start + length
    table.insert(parts, text:sub(start, at - 1))
  end
  -- ZADD takes each score before its member.
  for i = 1, kind == 'zset' and #parts or 0, 2 do parts[i], parts[i + 1] = parts[i + 1], parts[i] end
  local command = kind == 'hash' and 'HSET' or 'ZADD'
  -- The key must not be deleted if the write would then be denied.
  local written = redis.pcall(command, key, parts[1], parts[2])
  if type(written) == 'table' and not written.err:find('WRONGTYPE', 1, true) then return written end
  redis.call('DEL', key)
  redis.call(command, key, unpack(parts))
  redis.call('PEXPIRE', key, lease_ms)
  return {}
end

return {read = read, write = write}
