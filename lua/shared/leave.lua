-- Begins the shared form of release.lua: ends the owner's hold in the group, and leaves its value in `ended`. A forced release ends all.
-- luacheck: read globals change discard find group save subject
-- luacheck: globals ARGV
-- luacheck: ignore 231/ended
-- include shared/changes.lua
local ended
if group then
  local fence, is_forced = ARGV[4]:match('^(%d*)\31%d\31(%d)$')
  local hold = is_forced == '0' and find(subject)
  ARGV[1] = string.format('%.0f', math.max(ARGV[1], group.latest + 1))
  if is_forced == '1' then
    discard()
  elseif hold and (fence == '' or fence == hold.fence) then
    ended = hold.value
    change(hold)
    save()
  end
end
