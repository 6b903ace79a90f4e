-- Asks the ACL whether this connection's user may run some commands. Runs none of them, and leaves no entry in the ACL LOG.
-- KEYS: a key of Lockgate's own   ARGV: the commands, each with spaces between its arguments
-- Returns, for each command: 1 it is allowed, 0 it is denied, or the server's error as text. Nil on a server that cannot be asked.
if not redis.acl_check_cmd then return false end
local verdicts = {}
for at, command in ipairs(ARGV) do
  local words = {}
  for word in command:gmatch('%S+') do words[#words + 1] = word end
  local has_run, result = pcall(redis.acl_check_cmd, unpack(words))
  if has_run then
    verdicts[at] = result and 1 or 0
  else
    verdicts[at] = tostring(type(result) == 'table' and result.err or result)
  end
end
return verdicts
