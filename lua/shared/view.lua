-- Begins the shared form of a script that acts on one hold. The script then sees the subject's hold in the group as the lock: it reads,
-- extends, replaces and deletes it with the commands that it uses for an exclusive one. Without such a hold it sees the marker, or a free
-- lock if the options name a limit and permits (or 'any') for which there is room.
-- luacheck: read globals add after change discard find fits group now_ms options save stored subject to_hold
-- luacheck: ignore 211/redis
-- include shared/changes.lua
local server, hold = redis, group and subject ~= '' and find(subject)
local wanted_limit, wanted_permits = options:match('^(%d+),(%w+)$')

local function seen()
  if hold then return hold.value end
  local limit = group and tonumber(wanted_limit)
  local has_room = limit and (wanted_permits == 'any' and limit == group.limit or fits(limit, tonumber(wanted_permits) or 0))
  return not has_room and stored
end

local function put(successor)
  if successor.owner ~= subject and group and find(successor.owner) then
    return {err = 'ERR the new owner has a hold of this lock already; release one of the two'}
  end
  if group and not hold and group.limit ~= successor.limit then discard() end
  if hold then change(hold, successor) else add(successor) end
  hold = successor
  save()
  return {ok = 'OK'}
end

-- Each returns nil where the server's own command does the right thing.
local commands = {}
function commands.GET() if group then return seen() end end
function commands.EXISTS() if group then return seen() and 1 or 0 end end
function commands.PTTL() return hold and hold.ends - now_ms or (group and not seen() and -2) or nil end
function commands.PEXPIRE(ms) return hold and put(to_hold(hold.value, after(ms), '0')) and 1 or nil end

function commands.DEL(other_key)
  if not hold then return group and discard() or nil end
  change(hold)
  hold = nil
  save()
  if other_key then server.call('DEL', other_key) end
  return 1
end

function commands.SET(value, option, ms)
  -- A write that is meant to change nothing, see lib/demoted.lua.
  if option == 'NX' or option == 'XX' then return server.pcall('SET', KEYS[1], '', stored and 'NX' or 'XX') end
  local successor = to_hold(value, option == 'KEEPTTL' and hold and hold.ends or after(ms or 0), '0')
  if successor then return put(successor) end
  if hold and group.count > 1 then return {err = 'ERR the lock has other holders'} end
  return group and discard() or nil
end

local function through(run)
  return function(name, key, ...)
    local reply
    if key == KEYS[1] and commands[name] then reply = commands[name](...) end
    if reply ~= nil then return reply end
    if key then return run(name, key, ...) end
    return run(name)
  end
end
local redis = {call = through(server.call), pcall = through(server.pcall)}
