-- Included behind turn.lua in the shared form: gives a group the longest prefix of the queue that fits. A script admits only waiters of
-- its own node. If another node's waiter is next, the marker names that node as having the turn, for as long as a claim would last.
--
-- A shared or counted waiter is registered like a SET NX without expiry, so every script and version gives it a claim on a free lock.
-- Digits follow the N: its lease (16), limit (9) and permits (9), and a rank up to which all of its node's waiters are shared.
-- luacheck: read globals RANK add after call_of change find fits goes_before me next_fence now_ms options register save sent_us stored
-- luacheck: read globals to_hold waiters_in with_newcomer
-- luacheck: globals group is_changed others_wait
-- luacheck: ignore 211/admit_waiters

local function request_of(waiter)
  local sent, claim_ms, terms, level, call, length, rest = waiter:match('^\31(%d+)\31(%d+)\31N(%d+)\31(%d)\31([^\31]*)\31(%d+)\31(.*)$', RANK + 1)
  return terms and #terms >= 34 and {
    is_known = sent == '0', claim_ms = claim_ms, level = level, call = call, owner = rest:sub(1, tonumber(length)),
    meta = rest:sub(length + 1), lease_ms = terms:sub(1, 16), limit = tonumber(terms:sub(17, 25)), permits = tonumber(terms:sub(26, 34)),
    horizon = terms:sub(35)
  }
end

-- This node's registration, the best waiter of the other nodes and its node, and the rank before which they have only shared waiters.
local registration, rival, rival_node, shared_until
local function read_queue()
  if group and group.turn ~= '' and group.turn ~= me and tonumber(group.turn_end) < now_ms then
    -- bug turn-never-lapses:
    redis.pcall('HDEL', KEYS[3], group.turn)
    group.turn, group.turn_end, is_changed = '', '0', true
  end
  local waiters = waiters_in(KEYS[3])
  registration, rival, rival_node, shared_until = nil, nil, nil, nil
  for i = 1, #waiters, 2 do
    local node, waiter = waiters[i], waiters[i + 1]
    if node == me then
      registration = waiter
    else
      local request = request_of(waiter)
      local horizon = request and request.limit == 0 and #request.horizon == RANK and request.horizon or waiter:sub(1, RANK)
      if not shared_until or horizon < shared_until then shared_until = horizon end
      if goes_before(waiter, rival) then rival, rival_node = waiter, node end
    end
  end
  others_wait = rival ~= nil
end

-- Whether no other node has a waiter that must be served before `waiter`. Shared requests keep nothing from each other.
local function is_next(waiter, limit)
  -- bug reader-passes-writer: return limit == 0 or not goes_before(rival, waiter)
  return not goes_before(rival, waiter) or (limit == 0 and waiter:sub(1, RANK) < shared_until)
end

-- Notes in the group which node's waiter is next, if it fits, and saves the group.
local function pass_turn(own_best)
  local is_own = own_best and not goes_before(rival, own_best)
  local request = (is_own or rival) and request_of(is_own and own_best or rival)
  local turn = request and fits(request.limit, request.permits) and (is_own and me or rival_node) or ''
  -- frozen: turn = ''
  if turn ~= group.turn or (turn == me and (is_changed or tonumber(group.turn_end) < now_ms)) then
    group.turn, group.turn_end, is_changed = turn, turn == '' and '0' or after(request.claim_ms), true
  end
  save()
end

-- The values and remaining leases of this node's holds that the script has granted or found.
local reported = {}
local function report(hold)
  reported[#reported + 1], reported[#reported + 2] = hold.value, hold.ends - now_ms
end

-- Grants `request` its hold, under a fence above `last`. Returns the highest fence so far, or nil if there is no room.
local function admit(request, last, has_fence)
  local grantor = Value.with_mode(Value.grantor(me, request.call, false), request.limit, request.permits)
  local own = group and find(request.owner)
  if own and own.grantor == grantor then
    report(own)
    return last, has_fence
  end
  local is_repeat = own and own.limit == request.limit and own.permits == request.permits
  if not is_repeat and (own or not fits(request.limit, request.permits)) then return nil end
  local fence, since = own and own.fence, own and own.since or string.format('%.0f', math.floor(sent_us / 1000))
  if not is_repeat then
    -- bug admitted-share-a-fence: last = has_fence and last or next_fence(last)
    last = has_fence and last + 1 or next_fence(last)
    if type(last) == 'table' then return nil end
    fence, has_fence = string.format('%.0f', last), true
  end
  if is_repeat then grantor = Value.mark_repeat(grantor) end
  local hold = to_hold(Value.encode(request.owner, fence, request.level, since, grantor, request.meta), after(request.lease_ms), '0')
  if own then change(own, hold) else add(hold) end
  report(hold)
  return last, has_fence
end

-- Admits this node's waiters, which begin at ARGV[at], up to the number in the options. Returns nil if the lock stays without a group,
-- and otherwise 'group', the marker, its pttl, the registered call, and `reported`.
local function admit_waiters(at, held)
  read_queue()
  local allowed, newcomer = tonumber(options:match('^%d+')), registration
  local last, has_fence = math.max(held or 0, group and group.latest or 0), false
  -- frozen: allowed = 0
  local best = with_newcomer(ARGV[at], ARGV[at + 1], newcomer)
  for _ = 1, allowed do
    local request = best and request_of(best)
    if not request or not request.is_known or not is_next(best, request.limit) then break end
    local fence, is_issued = admit(request, last, has_fence)
    if not fence then break end
    if newcomer and request.call == call_of(newcomer) then newcomer = nil end
    last, has_fence, at = fence, is_issued, at + 1
    best = with_newcomer(ARGV[at], ARGV[at + 1], newcomer)
  end
  if not group then return nil end
  -- Only the first fence has raised the counter.
  if has_fence and #reported > 2 then next_fence(last) end
  register(best, registration)
  pass_turn(best)
  -- frozen: do return {'group', 'lockgate:frozen', 1000, call_of(best), unpack(reported)} end
  return {'group', stored, group.last_end - now_ms, call_of(best), unpack(reported)}
end
