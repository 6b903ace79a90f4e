-- LOCK.RELEASE and LOCK.FORCE, in any state of the lock. release.lua describes the request and the replies.

-- The other nodes need the time of a release if they have waiters: calls of this owner that arrived before it end with the hold.
local function time_for_other_nodes(lock, have_waiters)
  if not have_waiters then return '', '' end
  local _, time = require('lib.clock').read(lock.clock_estimate)
  return time[1], time[2]
end

local function has_waiters(lock, waiters)
  return waiters[1] or (lock.queue and redis.call('EXISTS', lock.queue) == 1)
end

-- Returns 0, for a lock that another holds.
local function refuse(lock, waiters)
  if not has_waiters(lock, waiters) then return 0 end
  if not require('lib.queue').read(lock.queue, lock.node).rival then return 0 end
  return {0, time_for_other_nodes(lock, true)}
end

-- A claim for a waiter of another node has removed that node's registration, so only that node knows who is next there. The claim becomes
-- one for no call, which that node hands on. If it does not, the claim expires.
local function return_claim(lock, claim, node, waiters)
  local Queue = require('lib.queue')
  local Value = require('lib.value')
  local own = Queue.read(lock.queue, lock.node).own
  local value = Value.encode('', '0', claim.level, claim.acquired_at, Value.encode_grantor(node, '0', true), '')
  local failure = require('lib.lock').write(lock, value, 'KEEPTTL')
  if failure then return failure end
  local best = Queue.best_two(lock, waiters[1], waiters[2], own)
  Queue.register(lock, best, own)
  return {'claimed', value, '', Queue.call_of(best)}
end

-- Completes a release after its hand-over, which returned `given` and `others_wait`. If nobody got the lock, it deletes `value`, which is
-- what the lock key still has, if anything. A hand-over that fails, for lack of memory for example, must not keep the holder from releasing.
local function finish(lock, outcome, value, waiters, given, others_wait)
  if not given or given.err then
    local deleted = value and redis.pcall('DEL', lock.key)
    if type(deleted) == 'table' then return deleted end
    given = {'free', waiters[1] and require('lib.queue').call_of(waiters[1]) or ''}
  end
  local secs, micros = time_for_other_nodes(lock, others_wait)
  return {outcome, secs, micros, unpack(given)}
end

-- Releases what is in the lock key, which is `value` or nothing. `hand_over` is given by a script that knows groups, and takes the place
-- of `run` in lib/hand_over.lua.
local function run(lock, owner, terms, value, waiters, hand_over)
  local Holder = require('lib.holder')
  local Value = require('lib.value')
  local fence, rule_key, forced = terms:match('^(%d*)\31([01])\31([01])$')
  local hold = value and Value.parse(value)
  if hold and hold.is_marker and not hand_over then return {'group', needs_number = false} end
  if not value then
    local demoted = Holder.deny(lock.key, false, nil)
    if demoted then return demoted end
    -- The owner's calls then keep waiting, and a hand-over would pass them, because they are not among `waiters`.
    if fence ~= '' then return -1 end
  elseif forced == '1' then
    -- A string that is like a lock only in having an expiry may be a session, for example.
    if not hold and rule_key == '0' then return {'no lock'} end
  else
    local holder = Holder.classify(lock.key, value, hold, owner, fence, rule_key == '1')
    if holder == 'data' then return {'no lock'} end
    if holder == 'other' then return Holder.deny(lock.key, true, nil) or refuse(lock, waiters) end
  end

  local outcome = value or -1
  local forced_value = forced == '1' and value
  local claimant = hold and hold.is_claim and Value.node_of(hold.grantor)
  local reply
  if claimant and claimant ~= lock.node and redis.call('PTTL', lock.key) >= 0 then
    reply = finish(lock, outcome, value, waiters, return_claim(lock, hold, claimant, waiters), true)
  elseif has_waiters(lock, waiters) then
    hand_over = hand_over or require('lib.hand_over').run
    reply = finish(lock, outcome, value, waiters, hand_over(lock, waiters, value and Value.fence_of(value)))
  else
    reply = finish(lock, outcome, value, waiters, nil, false)
    if not reply.err and not forced_value then return outcome end
  end
  if forced_value and not reply.err then table.insert(reply, forced_value) end
  return reply
end

return {finish = finish, run = run}
