-- The order in which the nodes of a quorum get a free lock. It can only keep a master from voting for a write.
--
-- The key has one line for each node with a waiter: the node, the rank of its best waiter, the node's clock (Unix µs), and when the line
-- expires (Unix ms on this server). A node refreshes its line with every ballot, so a dead node delays the others for TURN_MS at most.
local TURN_MS = 1500

local function server_ms()
  local time = redis.pcall('TIME')
  return not time.err and time[1] * 1000 + math.floor(time[2] / 1000)
end

-- `rank` is that of the waiter that the write is for, or '' if the write never yields. The result has `must_yield`.
local function read(key, node, rank)
  local turns = {key = key, node = node, rank = rank, other_lines = ''}
  local lines = redis.pcall('GET', key)
  local now_ms = type(lines) == 'string' and server_ms()
  if not now_ms then return turns end
  for line, its_node, its_rank, clock, expiry in lines:gmatch('((%S+) (%d+) (%d+) (%d+)\n)') do
    -- The upper bound drops a line from before the server's clock was set back.
    local left_ms = expiry - now_ms
    if its_node == node then
      turns.is_registered = true
    elseif left_ms > 0 and left_ms <= TURN_MS then
      turns.other_lines = turns.other_lines .. line
      if not turns.rival or its_rank < turns.rival.rank then turns.rival = {node = its_node, rank = its_rank, clock = clock} end
    end
  end
  turns.must_yield = turns.rival and rank ~= '' and turns.rival.rank < rank
  return turns
end

-- Sets this node's line to `own_rank` ('' for none), and appends the best other node to `reply`: its name, its clock, and 1 unless the
-- write's waiter is ahead of it. This must run last, because a write would exempt the rest of the script from `maxmemory`. A failure only
-- costs this node its turn.
local function finish(turns, own_rank, clock, reply)
  local rival = turns.rival
  local now_ms = own_rank ~= '' and server_ms()
  if now_ms then
    local line = table.concat({turns.node, own_rank, clock, string.format('%.0f\n', now_ms + TURN_MS)}, ' ')
    redis.pcall('SET', turns.key, turns.other_lines .. line, 'PX', TURN_MS)
  elseif turns.is_registered and rival then
    redis.pcall('SET', turns.key, turns.other_lines, 'PX', TURN_MS)
  elseif turns.is_registered then
    redis.pcall('DEL', turns.key)
  end
  if rival then reply[8], reply[9], reply[10] = rival.node, rival.clock, (turns.must_yield or turns.rank == '') and 1 or 0 end
end

return {read = read, finish = finish}
