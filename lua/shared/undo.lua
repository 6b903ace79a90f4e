-- Begins the shared form of hand_over.lua: takes back the subject's hold if it has the expected value, or else leaves it in `kept`.
-- luacheck: read globals change find group save subject
-- luacheck: globals ARGV
-- luacheck: ignore 311/kept
-- include shared/changes.lua
local kept = group and subject ~= '' and find(subject)
if kept and kept.value == ARGV[4] then
  ARGV[1] = string.format('%.0f', math.max(ARGV[1], group.latest + 1))
  change(kept)
  save()
  kept = nil
end
