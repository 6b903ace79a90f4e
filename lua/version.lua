-- Raises the highest version that has asked for a lock with SUPERSEDE. A call with that version also keeps it for its lifetime again.
-- KEYS: version, lock. The lock is named so that the upstream checks the caller's permission for it.
-- ARGV: the caller's version, its lifetime in ms, the fence that the caller is about to report or ''
-- Returns: the version before, and the version and the fence of the last grant; each is -1 if there was none
local version, lifetime_ms, fence = ARGV[1], ARGV[2], ARGV[3]
local stored = redis.pcall('GET', KEYS[1])
if type(stored) == 'table' and not stored.err:find('WRONGTYPE', 1, true) then return stored end
-- The key is Lockgate's own, so whatever is no version is overwritten.
local highest, last_grant = (type(stored) == 'string' and stored or ''):match('^(%d+)(.*)$')
local granted_version, granted_fence = (last_grant or ''):match('^ (%d+) (%d+)$')
if not highest or #highest > 16 or (last_grant ~= '' and not granted_fence) then highest, last_grant, granted_fence = -1, '', nil end
local before = {tonumber(highest), granted_fence and tonumber(granted_version) or -1, tonumber(granted_fence or -1)}
if before[1] > tonumber(version) then return before end
if fence ~= '' then last_grant = ' ' .. version .. ' ' .. fence end
local written = redis.pcall('SET', KEYS[1], version .. last_grant, 'PX', lifetime_ms)
return written.err and written or before
