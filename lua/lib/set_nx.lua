-- SET NX on a lock key, in any state of the lock. set_nx.lua describes the request and the replies.

-- `request` has value, lease and position. `first` and `second` are this node's offered waiters.
local function run(lock, request, first, second)
  local value = redis.pcall('GET', lock.key)
  if type(value) == 'table' then return value.err:find('WRONGTYPE', 1, true) and 0 or value end
  -- The position of a caller that does not wait ends with its rank.
  if value and request.position:find('^%d*\31%d\31%d\31%d+\31%d+$') then return 0 end
  local Caller = require('lib.caller')
  local caller = Caller.parse(lock, request.position)
  if value then return Caller.refuse(lock, caller, value) end
  local function take()
    local Lock = require('lib.lock')
    return Lock.write(lock, request.value, Lock.expiry(request.lease)) or {number = 0}
  end
  return Caller.ask_free(lock, caller, nil, first, second, take)
end

return {run = run}
