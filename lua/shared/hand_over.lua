-- Included behind turn.lua in the shared form of hand_over.lua. Behind the number of waiters to admit, the options name the owners whose
-- calls a lost reply may have granted; their holds are reported.
-- luacheck: read globals admit_waiters find group kept me options report
-- luacheck: globals take_turns
-- include shared/admit.lua
if group then
  if kept then report(kept) end
  for owner in options:gmatch('\31([^\31]+)') do
    local hold = find(owner)
    if hold and Value.node(hold.grantor) == me then report(hold) end
  end
  return admit_waiters(8)
end
local give_alone = take_turns
function take_turns(first, second, held) return admit_waiters(8, held) or give_alone(first, second, held) end
