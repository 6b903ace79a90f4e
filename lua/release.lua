-- Ends an exclusive hold, and gives the lock to the best waiter of all nodes in the same step, so that the key is never free in between.
-- KEYS: lock, fence counter, queue. While the slot is moving there may be only the lock, which is then not handed over.
-- ARGV: fence floor, context (lib/lock.lua), owner, terms, this node's best waiters (0 to 2; lib/queue.lua)
--   The terms are separated by 0x1F: the fence ('' for any), 1 if a rule declares the key a lock, 1 to end the hold of any owner
-- Returns: the outcome, which is the value that has ended, 0 if another owner or fence holds the lock, or -1 if it was free; {'no lock'} for
--   data; {'group'} if release_shared.lua is needed. If somebody waits, or a hold was ended by force, the reply is one of
--   outcome, time, 'handed', fence, call, registered     (lib/hand_over.lua)
--   outcome, time, 'claimed', value, call, registered
--   outcome, time, 'free', registered
--   0, time
-- followed by the value that was ended by force. `time` is seconds and microseconds, both '' unless other nodes have waiters.
local key, queue = KEYS[1], KEYS[3]
local owner, terms, first = ARGV[3], ARGV[4], queue and ARGV[5]

local value = redis.pcall('GET', key)
if type(value) == 'table' then return value end

-- The uncontended case loads no module, because Redis creates a module's functions anew on every call. The pattern is that of
-- `fence_of_owner` in lib/value.lua.
local fence = value and value:find(owner, 1, true) == 1 and value:match('^\31(%d+)\31[0-3]\31%d+\31[^\31?]*\31', #owner + 1)
local is_holder = fence and (terms == '\0311\0310' or terms == '\0310\0310' or terms:match('^(%d+)\31[01]\0310$') == fence)
if is_holder and not first and (not queue or redis.call('EXISTS', queue) == 0) then
  local deleted = redis.pcall('DEL', key)
  return type(deleted) == 'table' and deleted or value
end

local Release = require('lib.release')
local lock = require('lib.lock').open(key, KEYS[2], queue, ARGV[1], ARGV[2])
local waiters = {first, first and ARGV[6]}
if is_holder then return Release.finish(lock, value, value, waiters, require('lib.hand_over').run(lock, waiters, fence)) end
return Release.run(lock, owner, terms, value, waiters)
