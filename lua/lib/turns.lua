-- Included by ballot.lua: the order in which the nodes of a quorum get a free lock. It can only keep a master from voting for a write.
--
-- KEYS[5] has one line for each node with a waiter: the node, the rank of its best waiter, the node's clock (Unix µs), and when the line
-- expires (Unix ms on this server). A node refreshes its line with every ballot, so a dead node delays the others for TURN_MS at most.
-- ARGV from 15: this node; the rank of the waiter that the write is for ('' if the write never yields); the rank to register if the value
--   is written, and the one if it is not ('' for none); this node's clock. Without them, the ballot ignores turns.
-- luacheck: ignore 211/with_turns
local TURN_MS = 1500
local turns, me, rank = KEYS[5], ARGV[15], ARGV[16]

local function server_ms()
  local time = redis.pcall('TIME')
  return not time.err and time[1] * 1000 + math.floor(time[2] / 1000)
end

local other_lines, is_registered, rival, rival_rank, rival_clock = '', false, nil, nil, nil
local registrations = me and redis.pcall('GET', turns)
local read_ms = type(registrations) == 'string' and server_ms()
if read_ms then
  for line, node, its_rank, clock, expiry in registrations:gmatch('((%S+) (%d+) (%d+) (%d+)\n)') do
    -- The upper bound drops a line from before the server's clock was set back.
    local left_ms = expiry - read_ms
    if node == me then
      is_registered = true
    elseif left_ms > 0 and left_ms <= TURN_MS then
      other_lines = other_lines .. line
      if not rival or its_rank < rival_rank then rival, rival_rank, rival_clock = node, its_rank, clock end
    end
  end
end
-- bug ballot-ignores-turns: local must_yield = false
local must_yield = rival and rank ~= '' and rival_rank < rank

-- Updates this node's line, and appends the best other node to the ballot's reply: its name, its clock, and 1 unless `rank` is ahead of it.
-- Runs last, because a write would exempt the rest of the script from `maxmemory`. A failure only costs this node its turn.
local function with_turns(reply)
  if not me then return reply end
  local own_rank = reply[4] == 1 and ARGV[17] or ARGV[18]
  local now_ms = own_rank ~= '' and server_ms()
  if now_ms then
    local line = table.concat({me, own_rank, ARGV[19], string.format('%.0f\n', now_ms + TURN_MS)}, ' ')
    redis.pcall('SET', turns, other_lines .. line, 'PX', TURN_MS)
  elseif is_registered and rival then
    redis.pcall('SET', turns, other_lines, 'PX', TURN_MS)
  elseif is_registered then
    redis.pcall('DEL', turns)
  end
  if rival then reply[8], reply[9], reply[10] = rival, rival_clock, (must_yield or rank == '') and 1 or 0 end
  return reply
end
