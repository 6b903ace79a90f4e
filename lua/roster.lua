-- Changes the roster of the nodes that keep leases, if every named field has the expected value, and reads it.
-- KEYS: roster, notes
-- ARGV: what to do with the notes: '' | 'post' | 'delete' | 'exempt' (nothing, and ignore maxmemory), this node, its notes,
--   then for each field: its name, the expected value and the new one ('' for no field)
-- Returns: 1 changed or 0 not, followed by the roster's fields and values
local roster, notes = KEYS[1], KEYS[2]
local NOTES_LIFETIME_MS = 600000

-- Both keys are Lockgate's own, so a value of another type is removed.
local function on_hash(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) == 'table' and reply.err and reply.err:find('WRONGTYPE', 1, true) then
    redis.call('DEL', key)
    reply = redis.pcall(command, key, ...)
  end
  return reply
end

local function is_error(reply) return type(reply) == 'table' and reply.err end

local function change()
  for i = 4, #ARGV, 3 do
    local found = on_hash('HGET', roster, ARGV[i])
    if is_error(found) then return found end
    if (found or '') ~= ARGV[i + 1] then return 0 end
  end
  if ARGV[1] == 'post' then
    local posted = on_hash('HSET', notes, ARGV[2], ARGV[3])
    if is_error(posted) then return posted end
    redis.call('PEXPIRE', notes, NOTES_LIFETIME_MS)
  elseif ARGV[1] == 'delete' then
    local deleted = redis.pcall('DEL', notes)
    if is_error(deleted) then return deleted end
  elseif ARGV[1] == 'exempt' then
    -- Redis lets a script that has tried a deletion write at maxmemory.
    redis.pcall('HDEL', roster, '')
  end
  for i = 4, #ARGV, 3 do
    local field, expected, new = ARGV[i], ARGV[i + 1], ARGV[i + 2]
    if new ~= expected then
      local written = new == '' and redis.pcall('HDEL', roster, field) or redis.pcall('HSET', roster, field, new)
      if is_error(written) then return written end
    end
  end
  return 1
end

local outcome = change()
if is_error(outcome) then return outcome end
local reply = on_hash('HGETALL', roster)
if is_error(reply) then return reply end
table.insert(reply, 1, outcome)
return reply
