-- Raises the highest version that has asked for a lock with SUPERSEDE. A call with that version also keeps it for its lifetime again.
-- KEYS: version, lock. The lock is named so that the upstream checks the caller's permission for it.
-- ARGV: the caller's version, its lifetime in ms
-- Returns: the version before, or -1 if there was none
local version, lifetime_ms = ARGV[1], ARGV[2]
local stored = redis.pcall('GET', KEYS[1])
if type(stored) == 'table' and not stored.err:find('WRONGTYPE', 1, true) then return stored end
-- The key is Lockgate's own, so whatever is no version is overwritten.
local before = type(stored) == 'string' and #stored <= 16 and stored:find('^%d+$') and tonumber(stored) or -1
if before > tonumber(version) then return before end
local written = redis.pcall('SET', KEYS[1], version, 'PX', lifetime_ms)
return written.err and written or before
