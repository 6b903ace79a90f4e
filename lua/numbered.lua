-- Runs a script, which the loader supplies as the module `script`, and gives its effect a number from the fence counter.
-- KEYS: those of the script, then the counter. While the slot is moving there may be only the lock.
-- ARGV: those of the script, then the terms of lib/number.lua
-- Returns: an error as it is, or {number, the script's reply}. The number is 0 if nothing has changed, and 1 if none could be taken, or if the
--   node has to look at the cluster first (lib/epoch.lua). A reply that is a new fence is its own number, and is returned as it is.
local UNCHANGED, NO_NUMBER = 0, 1
local FENCE_MIN, AHEAD_MAX_US = 1e15, 2 ^ 52

local keys, args = KEYS, ARGV
local terms, counter = args[#args], keys[2] and keys[#keys]
args[#args] = nil -- luacheck: ignore 122
if counter then keys[#keys] = nil end -- luacheck: ignore 122
-- A script that issues a fence has to check the counter before it raises it.
args.terms = terms -- luacheck: ignore 122
local reply = require('script')

if args.unverified then
  -- The counter stays low, so that every call in this slot finds out the same.
  local before = args.unverified.last
  if before then redis.pcall('SET', counter, before) else redis.pcall('DEL', counter) end
  return type(reply) == 'table' and reply.err and reply or {NO_NUMBER, reply}
end

local reply_type, is_unchanged = type(reply), nil
if reply_type == 'table' then
  if reply.err then return reply end
  -- A script whose reply has one element for each key says itself whether it has a number, or needs one.
  if reply.number then return {reply.number, reply} end
  local needs_number, status = reply.needs_number, reply[1]
  if needs_number == nil then
    needs_number = not (status == 'held' or status == 0 or status == 'in the way' or status == 'no lock' or status == nil)
  end
  if not needs_number and status == 'held' then return {UNCHANGED, reply} end
  is_unchanged = not needs_number
elseif reply_type == 'number' then
  if reply > FENCE_MIN then return reply end
  is_unchanged = reply <= 0
end

-- The usual case loads no module, because Redis creates a module's functions anew on every call.
local last = false
if counter and not is_unchanged and redis.acl_check_cmd and redis.acl_check_cmd('INCR', counter) then
  local number = redis.pcall('INCR', counter)
  local lead = type(number) == 'number' and number - terms:sub(1, 16)
  if lead and lead > 0 and lead <= AHEAD_MAX_US then return {number, reply} end
elseif counter then
  last = redis.pcall('GET', counter)
  if is_unchanged and type(last) == 'string' and #last == 16 and last >= terms:sub(1, 16) then return {UNCHANGED, reply} end
end
-- On a master that has lost its data, a holder must not hear that its lock is gone.
local changed = require('lib.epoch').check(last, args)
if changed then return changed end
if args.unverified and not (is_unchanged and redis.pcall('EXISTS', keys[1]) == 1) then return {NO_NUMBER, reply} end
if is_unchanged then return {UNCHANGED, reply} end
if not counter then return {NO_NUMBER, reply} end
-- The script may have written, so this must not fail.
local has_run, number = pcall(require('lib.number').take, counter, terms)
return {has_run and type(number) == 'number' and number or NO_NUMBER, reply}
