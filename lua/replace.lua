-- A holder's repeated SET under `set_acquires`. It runs only if the lock still has the value whose owner the node has compared.
-- KEYS: lock   ARGV: that value, the new value, the expiry options of SET
-- Returns: {} if the value has changed, or else {pttl}
local lock = KEYS[1]
local found = redis.pcall('GET', lock)
if type(found) == 'table' then return found end
if found ~= ARGV[1] then return require('lib.holder').deny(lock, found ~= false, {}) end
local written = redis.pcall('SET', lock, unpack(ARGV, 2))
return written.err and written or {redis.call('PTTL', lock)}
