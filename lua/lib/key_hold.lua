-- The exclusive hold of a lock, which is the lock key itself. lib/group_hold.lua has the same methods for one hold in a group, so that a
-- script about one hold serves every mode. The methods return what the commands do, and errors as tables.

-- Returns the value, or false. Also leaves the lock key's value in `stored`.
local function read(self)
  self.stored = redis.pcall('GET', self.key)
  return self.stored
end

local function exists(self)
  return redis.call('EXISTS', self.key) == 1
end

local function left_ms(self)
  return redis.call('PTTL', self.key)
end

local function set_lease(self, ms)
  return redis.pcall('PEXPIRE', self.key, ms)
end

-- Takes the options of SET.
local function write(self, value, ...)
  return redis.pcall('SET', self.key, value, ...)
end

-- Also deletes the given further keys.
local function delete(self, ...)
  return redis.pcall('DEL', self.key, ...)
end

local function open(key)
  return {key = key, stored = false, read = read, exists = exists, left_ms = left_ms, set_lease = set_lease, write = write, delete = delete}
end

return {open = open}
