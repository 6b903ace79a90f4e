-- Reads a lock of any type, and looks for tokens in it. Writes nothing.
-- KEYS: lock
-- ARGV: the largest number of fields or members to return, then the tokens
-- Returns: type, number of fields or members (1 for other types), pttl, a bit for each token that is stored, the fields or members,
--   or the value of a string that is no longer than a token
local lock, wanted = KEYS[1], tonumber(ARGV[1])
local TOKEN_BYTES_MAX = 1024
local kind = redis.call('TYPE', lock).ok
local size, members, has_token = 1, {}, function() return false end
if kind == 'none' then
  size = 0
elseif kind == 'string' then
  local length = redis.call('STRLEN', lock)
  if length <= TOKEN_BYTES_MAX then members = {redis.call('GET', lock)} end
  has_token = function(token) return token == members[1] end
elseif kind == 'hash' then
  size = redis.call('HLEN', lock)
  has_token = function(token) return redis.call('HEXISTS', lock, token) == 1 end
  if wanted > 0 then members = redis.call('HRANDFIELD', lock, wanted) end
  -- Redisson's read/write lock is known by this field, which a sample of its readers can lack.
  if wanted > 1 and size > wanted and has_token('mode') then
    local at = 1
    for i, member in ipairs(members) do
      if member == 'mode' then at = i end
    end
    members[at] = 'mode'
  end
elseif kind == 'zset' then
  size = redis.call('ZCARD', lock)
  has_token = function(token) return redis.call('ZSCORE', lock, token) end
  if wanted > 0 then members = redis.call('ZRANGE', lock, 0, wanted - 1) end
end
local stored = 0
for i = #ARGV, 2, -1 do
  stored = 2 * stored + (has_token(ARGV[i]) and 1 or 0)
end
local reply = {kind, size, redis.call('PTTL', lock), stored}
-- A member can be large, and one that long is no token.
for _, member in ipairs(members) do reply[#reply + 1] = member:sub(1, TOKEN_BYTES_MAX + 1) end
return reply
