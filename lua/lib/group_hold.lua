-- One owner's hold in a group, with the methods of lib/key_hold.lua. If the owner has none, they act on the lock key: `read` returns the
-- marker or the exclusive hold, and a write in another mode ends the group.
--
-- A script that may meet a group gets the group arguments after its own:
-- KEYS: the group's sorted set, the owner's guard key
-- ARGV: the owner, this node, the clock estimate (lib/clock.lua), the room that a new hold needs: '' | 'limit,permits' | 'limit,any'
local Grant = require('lib.grant')
local Group = require('lib.group')
local KeyHold = require('lib.key_hold')

-- To an owner without a hold, a group that has the wanted room is a free lock.
local function has_room(self)
  local marker = self.group.marker
  local limit, permits = self.room:match('^(%d+),(%w+)$')
  if not marker or not limit then return false end
  if permits == 'any' and tonumber(limit) == marker.limit then return true end
  return Grant.is_allowed(marker, {limit = tonumber(limit), permits = tonumber(permits) or 0}, false)
end

local function read(self)
  self.stored = self.group.stored
  if self.hold then return self.hold.value end
  return not has_room(self) and self.stored
end

local function exists(self)
  if self.group.marker then return read(self) ~= false end
  return self.whole:exists()
end

local function left_ms(self)
  if self.hold then return self.hold.ends - self.group.now_ms end
  return has_room(self) and -2 or self.whole:left_ms()
end

local function put(self, successor)
  local group = self.group
  if successor.owner ~= self.owner and Group.find(group, successor.owner) then
    return {err = 'ERR the new owner has a hold of this lock already; release one of the two'}
  end
  if group.marker and not self.hold and group.marker.limit ~= successor.limit then Group.discard(group) end
  if self.hold then Group.replace(group, self.hold, successor) else Group.add(group, successor) end
  self.hold = successor
  Group.save(group)
  return {ok = 'OK'}
end

local function set_lease(self, ms)
  if not self.hold then return self.whole:set_lease(ms) end
  put(self, Group.to_hold(self.hold.value, Group.after(self.group, ms)))
  return 1
end

local function write(self, value, ...)
  local group = self.group
  local option, ms = ...
  local successor = Group.to_hold(value, option == 'KEEPTTL' and self.hold and self.hold.ends or Group.after(group, ms or 0))
  if successor then return put(self, successor) end
  if self.hold and group.marker.count > 1 then return {err = 'ERR the lock has other holders'} end
  if group.marker then Group.discard(group) end
  return self.whole:write(value, ...)
end

local function delete(self, ...)
  if not self.hold then
    if self.group.marker then Group.discard(self.group) end
    return self.whole:delete(...)
  end
  Group.leave(self.group, self.hold)
  self.hold = nil
  if ... then redis.call('DEL', ...) end
  return 1
end

-- Returns the hold of the lock `keys[1]` that the group arguments name, or the upstream's error.
local function open(keys, args)
  local owner, node, clock_estimate, room = unpack(args, #args - 3)
  local group = Group.open(keys[1], keys[#keys - 1], keys[#keys], node, clock_estimate)
  if group.err then return group end
  return {
    key = keys[1], whole = KeyHold.open(keys[1]), group = group, owner = owner, room = room, hold = owner ~= '' and Group.find(group, owner),
    read = read, exists = exists, left_ms = left_ms, set_lease = set_lease, write = write, delete = delete,
  }
end

return {open = open}
