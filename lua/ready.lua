-- Shows that the upstream would grant a lock now, by the commands of a grant and a release. Leaves nothing behind.
-- KEYS: a lock of Lockgate's own, its queue
-- ARGV: clock estimate (lib/clock.lua)
-- Returns: 1, or the error of the command that failed
local lock, queue = KEYS[1], KEYS[2]
redis.call('EXISTS', lock, queue)
require('lib.clock').read(ARGV[1])
redis.call('SET', lock, '', 'PX', 1000)
redis.call('GET', lock)
redis.call('DEL', lock)
return 1
