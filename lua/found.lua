-- Tells one master of a quorum that has never counted what is known of the others.
-- KEYS: life
-- ARGV: the lives of all masters at a moment when none had ever counted, '' where others have; the ms left of its guard if it has restarted
-- Returns: in how many ms its word counts, -1 where it has no record
local told = redis.pcall('GET', KEYS[1])
local life, until_ms, rest = (type(told) == 'string' and told or ''):match('^(%S+) (%d+) (.*)$')
if not life then return -1 end
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)
local is_founder = (' ' .. ARGV[1] .. ' '):find(' ' .. life .. ' ', 1, true)
if is_founder then
  -- It has forgotten nothing since that moment, and no lock was given before, whatever was said of it meanwhile.
  until_ms, rest = '0', '0 ' .. ARGV[1]
elseif rest == '1' then
  -- The quorum is older than this life. That must be known here if the other masters lose their data next.
  until_ms, rest = string.format('%.0f', math.min(until_ms, now_ms + ARGV[2])), '0'
end
local written = redis.pcall('SET', KEYS[1], life .. ' ' .. until_ms .. ' ' .. rest)
if written.err then return written end
return math.max(until_ms - now_ms, 0)
