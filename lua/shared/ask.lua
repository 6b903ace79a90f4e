-- Included behind ask.lua in the shared form of acquire.lua: places a request that join.lua has left open. An exclusive request for a lock
-- without a group goes on in acquire.lua.
-- luacheck: read globals ask_free ask_held asker call_of first goes_before group is_next is_waiting join may_join pass_turn read_queue
-- luacheck: read globals register registration second stored value wanted with_newcomer
-- include shared/admit.lua
if group then
  read_queue()
  local own_best = with_newcomer(first, second, registration)
  if may_join and not goes_before(own_best, asker) and is_next(asker, wanted.limit) then
    local fence = join()
    if type(fence) == 'table' then return fence end
    register(own_best, registration)
    pass_turn(own_best)
    return {'granted', fence, call_of(own_best)}
  end
  pass_turn(is_waiting and goes_before(asker, own_best) and asker or own_best)
  -- frozen: do return ask_free() end
  return ask_held(stored)
end
if wanted and value then return ask_held(value) end
if wanted then
  local function take()
    local fence = join()
    if type(fence) == 'number' then
      read_queue()
      pass_turn((with_newcomer(first, second, registration)))
    end
    return fence
  end
  return ask_free(take, first, second)
end
